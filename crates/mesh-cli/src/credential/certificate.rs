//! The steps of `mesh bus certificate` that rotate the server's certificate.
//!
//! The state is three files in the bus directory, each with a certificate and its key. The server
//! uses `active.pem`. `next.pem` exists for the whole rotation, and `previous.pem` after the switch.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fmt, fs, io};

use clap::{ArgGroup, Args};
use mesh_bus::cluster::Cluster;
use mesh_bus::conf::Conf;
use mesh_bus::dir::{BusDir, Outcome};
use mesh_bus::secrets::{
    Overwrite, SecretStore, StoreError, certificate_fingerprint, write_private,
};
use mesh_core::credential::{Credential, Fingerprint, Fingerprints, Secret};
use mesh_core::manifest;
use mesh_core::name::UserName;
use mesh_core::port::ErrorKind;
use mesh_core::text::Printable;
use mesh_sdk::ConnectError;
use mesh_transport_nats::{Endpoint, Tls, Trust};
use serde::Serialize;

use super::accounts::{MAX_CERTIFICATE_BYTES, read_fingerprint, to_pins};
use super::issued::{Document, overlap, read_controller, rejects};
use super::local::wait_for_store;
use crate::bus::certificate::create_default;
use crate::bus::cluster;
use crate::mesh_files::MeshArgs;
use crate::runtime::{self, error_chain};
use crate::shell::style::{HINT, WARNING};
use crate::shell::{CommandOutput, Exit, Failure, Shell, input};

pub(crate) const PIN_HINT: &str = "restore the old certificate, or run `mesh bus certificate --pin \
                                   OLD --pin NEW` and distribute the credentials first";
const NEXT: &str = "next.pem";
const PREVIOUS: &str = "previous.pem";
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("step").args(["stage", "switch", "finish", "rollback", "pin"]))]
#[expect(clippy::struct_excessive_bools, reason = "command-line flags")]
pub(crate) struct RotationArgs {
    /// Step 1: add the fingerprint of the mesh file's certificate to the issued credentials.
    #[arg(long)]
    stage: bool,
    /// With --stage, first replace tls/cert.pem and tls/key.pem if they are the ones in use.
    #[arg(long, conflicts_with_all = ["dir", "switch", "finish", "rollback", "pin"])]
    generate: bool,
    /// Step 2: make the server present the staged certificate.
    #[arg(long)]
    switch: bool,
    /// Step 3: remove the old fingerprint from the issued credentials.
    #[arg(long)]
    finish: bool,
    /// Return to the old certificate, at any time before --finish.
    #[arg(long)]
    rollback: bool,
    /// For RabbitMQ or an adopted server: make the issued credentials pin exactly these PEM
    /// certificates. May be repeated.
    #[arg(long, value_name = "FILE")]
    pin: Vec<PathBuf>,
    #[command(flatten)]
    mesh: MeshArgs,
    /// The secret store. Default: .mesh/secrets.
    #[arg(long, value_name = "DIR")]
    store: Option<PathBuf>,
    /// The bus directory. Default: .mesh/bus.
    #[arg(long, value_name = "DIR")]
    bus: Option<PathBuf>,
    /// The directory of the issued credentials. Default: .mesh/credentials.
    #[arg(long, value_name = "DIR")]
    credentials: Option<PathBuf>,
}

pub(crate) fn run(args: &RotationArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let project = args.mesh.project()?;
    project.refuse_during_cutover("rotate the certificate")?;
    let store = args.store.clone().unwrap_or_else(|| project.store_dir());
    // The lock keeps other commands from issuing credentials with outdated pins.
    let store = wait_for_store(&store, "mesh bus certificate", shell)?;
    let credentials = args.credentials.clone().unwrap_or_else(|| project.credentials_dir());
    let controller = read_controller(&credentials).ok_or_else(|| {
        Failure::new("no unencrypted controller credential", "check --credentials")
            .with_location(credentials.display())
    })?;
    let bus = BusDir::new(args.bus.clone().unwrap_or_else(|| project.bus_dir()));
    let rotation = Rotation { store, credentials, controller, cluster: cluster::open(&bus)?, bus };
    let output = if args.stage {
        let files = project.read_for(rotation.store.path(), shell)?;
        rotation.stage(&files.file.bus.tls, args.generate)?
    } else if args.switch {
        rotation.switch()?
    } else if args.finish {
        rotation.finish()?
    } else if args.rollback {
        rotation.rollback()?
    } else {
        rotation.pin(&args.pin)?
    };
    shell.print(&output).map(|()| Exit::Success)
}

/// Returns the fingerprints for a new credential. Empty if no supervisor has used the directory.
pub(super) fn current_pins(bus: &BusDir) -> Result<Vec<Fingerprint>, Failure> {
    let files = [bus.path().join(PREVIOUS), bus.certificate_file(), bus.path().join(NEXT)];
    files.iter().filter(|file| file.exists()).map(|file| read_fingerprint(file)).collect()
}

/// Fails if the first start would copy a certificate that the issued credentials do not pin. Only
/// the default layout shows where the credentials are.
pub(crate) fn check_first_start(bus: &BusDir) -> Result<(), Failure> {
    let configured = || {
        let conf = Conf::parse(str::from_utf8(&bus.read().ok()??).ok()?).ok()?;
        let tls = conf.root().get("tls")?.value.as_map()?;
        Some(bus.path().join(tls.get("cert_file")?.value.as_str()?))
    };
    let is_first = bus.path().ends_with("bus") && !bus.certificate_file().exists();
    let controller = bus.path().with_file_name("credentials").join("controller.json");
    if is_first && let Some(file) = configured().filter(|file| rejects(&controller, file)) {
        let failure = Failure::new("the issued credentials do not pin this certificate", PIN_HINT);
        return Err(failure.with_location(file.display()));
    }
    Ok(())
}

/// Describes an unfinished rotation, or a configured certificate that the server does not use.
pub(crate) fn pending_step(bus: &BusDir, tls: &manifest::Tls) -> Option<&'static str> {
    let read = |path: &Path| Some(Pem::read(path).ok()??.fingerprint);
    let active = read(&bus.certificate_file())?;
    match read(&bus.path().join(NEXT)) {
        Some(next) if next == active => {
            Some("the old certificate is still pinned; run `mesh bus certificate --finish`")
        }
        Some(_) => Some("a certificate is staged; run `mesh bus certificate --switch`"),
        None => (read(&bus.path().join(tls.cert.as_str()))? != active)
            .then_some("a new certificate is waiting; run `mesh bus certificate --stage`"),
    }
}

/// The content of a PEM file and the fingerprint of its first certificate.
struct Pem {
    text: String,
    fingerprint: Fingerprint,
}

impl Pem {
    fn read(path: &Path) -> Result<Option<Self>, StoreError> {
        match input::read_regular(path, MAX_CERTIFICATE_BYTES) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(StoreError::Io(path.to_owned(), error)),
            Ok(bytes) => Ok(certificate_fingerprint(&bytes).map(|fingerprint| Self {
                text: String::from_utf8_lossy(&bytes).into_owned(),
                fingerprint,
            })),
        }
    }

    /// Reads the mesh file's certificate and key, and checks that they belong together.
    fn read_pair(dir: &Path, tls: &manifest::Tls) -> Result<Self, Failure> {
        let [certificate, key] = [&tls.cert, &tls.key].map(|path| dir.join(path.as_str()));
        let fingerprint = read_fingerprint(&certificate)?;
        let pair = Tls::new(Trust::Pinned(fingerprint.into()));
        pair.with_client_certificate(&certificate, &key).client_config().map_err(|error| {
            Failure::new(error.to_string(), "provide a certificate and its unencrypted key")
        })?;
        let mut bytes = input::read(&certificate, MAX_CERTIFICATE_BYTES)?;
        if key != certificate {
            bytes.push(b'\n');
            bytes.extend(input::read(&key, MAX_CERTIFICATE_BYTES)?);
        }
        Ok(Self { text: String::from_utf8_lossy(&bytes).into_owned(), fingerprint })
    }

    fn write(&self, path: &Path) -> Result<(), StoreError> {
        write_private(path, &Secret::new(&*self.text), Overwrite::Replace).map(drop)
    }
}

struct Rotation {
    store: SecretStore,
    credentials: PathBuf,
    controller: Credential,
    bus: BusDir,
    cluster: Option<Cluster>,
}

impl Rotation {
    fn stage(&self, tls: &manifest::Tls, generate: bool) -> Result<Output, Failure> {
        let (dir, (active, staged)) = (self.bus.path(), self.state()?);
        if generate && staged.is_none() {
            let configured = Pem::read(&dir.join(tls.cert.as_str()))?;
            let is_in_use = configured.is_some_and(|it| it.fingerprint == active.fingerprint);
            if !create_default(dir, tls, is_in_use)? {
                let message = "--generate replaces only tls/key.pem, and only if it is in use";
                let hint = "delete that unused key, or omit --generate to stage the existing files";
                return Err(Failure::new(message, hint).with_location(dir.display()));
            }
        }
        let next = Pem::read_pair(dir, tls)?;
        match staged {
            Some(staged) if staged.fingerprint != next.fingerprint => {
                let message = format!("certificate {} is already staged", staged.fingerprint);
                return Err(Failure::new(message, "end that rotation with --finish or --rollback"));
            }
            None if next.fingerprint == active.fingerprint => {
                let message = format!("the server already uses {}", tls.cert.as_str());
                let hint = "replace it and its key; --generate does that for the default paths";
                return Err(Failure::new(message, hint));
            }
            _ => next.write(&dir.join(NEXT))?,
        }
        let pins = to_pins(current_pins(&self.bus)?)?;
        let message = "replace every copy of these credentials, and wait until `mesh node list` \
                       shows each enrolled node as complete; then use --switch";
        self.update(&pins, message)
    }

    fn switch(&self) -> Result<Output, Failure> {
        let (active, Some(next)) = self.state()? else {
            return Err(Failure::new("no certificate is staged", "use --stage first"));
        };
        if !self.sync_members()? && !self.bus.has_server()? {
            return Err(not_running());
        }
        let mut users = BTreeSet::new();
        for (path, document) in Document::read_all(&self.credentials)? {
            if document.pins().contains(&next.fingerprint) {
                users.extend(document.user().map(str::to_owned));
            } else if document.pins().contains(&active.fingerprint) {
                let failure = Failure::new("does not pin the staged certificate", "repeat --stage");
                return Err(failure.with_location(path.display()));
            }
        }
        if active.fingerprint != next.fingerprint {
            active.write(&self.bus.path().join(PREVIOUS))?;
        }
        if let Err(failure) = self.confirm(&next) {
            // A certificate that the server rejects would block every later reload and start.
            if let Some(old) = Pem::read(&self.bus.path().join(PREVIOUS))? {
                self.activate(&old)?;
            }
            return Err(failure);
        }
        let message = "the server presents the staged certificate and locks out credentials that \
                       do not pin it; use --finish, or --rollback to undo";
        let output = Output::new(&to_pins(current_pins(&self.bus)?)?, message);
        Ok(Output { not_updated: self.users_except(&users), ..output })
    }

    fn finish(&self) -> Result<Output, Failure> {
        match self.state()? {
            (active, None) => {
                Ok(Output::new(&active.fingerprint.into(), "no rotation is in progress"))
            }
            (active, Some(next)) if active.fingerprint == next.fingerprint => {
                self.confirm(&next)?;
                self.keep_only(&next)
            }
            _ => Err(Failure::new("the staged certificate is not in use", "use --switch first")),
        }
    }

    fn rollback(&self) -> Result<Output, Failure> {
        let (active, Some(next)) = self.state()? else {
            return Err(Failure::new("no rotation is in progress", "start one with --stage"));
        };
        let old = Pem::read(&self.bus.path().join(PREVIOUS))?.unwrap_or(active);
        if old.fingerprint == next.fingerprint {
            return Err(Failure::new("the old certificate has been deleted", "repeat --finish"));
        }
        self.activate(&old)?;
        self.keep_only(&old)
    }

    fn pin(&self, certificates: &[PathBuf]) -> Result<Output, Failure> {
        let pins: Result<_, _> = certificates.iter().map(|path| read_fingerprint(path)).collect();
        let pins = to_pins(pins?)?;
        let active = self.bus.certificate_file();
        if Pem::read(&active)?.is_some_and(|active| !pins.contains(&active.fingerprint)) {
            let hint = "pin this file too, or delete it if the mesh has moved to another server";
            let failure = Failure::new("the list omits the certificate in use", hint);
            return Err(failure.with_location(active.display()));
        }
        // Adding a pin locks nobody out, so only a removal is checked against the server.
        let only_adds = self.controller.fingerprints().iter().all(|pin| pins.contains(pin));
        let checked = if only_adds { Ok(()) } else { self.connect(&pins)? };
        let message = match checked {
            Ok(()) => "replace every copy of these credentials",
            Err(ConnectError::Transport(error)) if error.kind() == ErrorKind::Denied => {
                let hint = "also pin the certificate in use; check that the credential is valid";
                return Err(Failure::new(error_chain(&error), hint));
            }
            Err(_) => "replace every copy of these credentials; the server could not be checked",
        };
        self.update(&pins, message)
    }

    /// Returns the active and the staged certificate.
    fn state(&self) -> Result<(Pem, Option<Pem>), Failure> {
        let active = Pem::read(&self.bus.certificate_file())?.ok_or_else(|| {
            let hint = "start the bus once with the certificate that the credentials pin, or use \
                        --pin for RabbitMQ or an adopted server";
            Failure::new("no active certificate", hint).with_location(self.bus.path().display())
        })?;
        Ok((active, Pem::read(&self.bus.path().join(NEXT))?))
    }

    /// Ends the rotation. `next.pem` is removed last, so that an interrupted run can be repeated.
    fn keep_only(&self, certificate: &Pem) -> Result<Output, Failure> {
        let remove = |path: PathBuf| match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(StoreError::Io(path, error))
            }
            _ => Ok(()),
        };
        remove(self.bus.path().join(PREVIOUS))?;
        let message =
            "replace every copy of these credentials to stop trusting the other certificate";
        let output = self.update(&certificate.fingerprint.into(), message)?;
        remove(self.bus.path().join(NEXT))?;
        Ok(output)
    }

    /// Activates a certificate, and fails unless a running server presents it.
    fn confirm(&self, certificate: &Pem) -> Result<(), Failure> {
        self.activate(certificate)?.then_some(()).ok_or_else(not_running)
    }

    /// Replaces the server's copy and waits until a handshake confirms it. Returns `false` if no
    /// server is running.
    fn activate(&self, certificate: &Pem) -> Result<bool, Failure> {
        let (file, read_report) =
            (self.bus.certificate_file(), || self.bus.report().ok().flatten());
        let is_new = Pem::read(&file)?.is_none_or(|active| active.text != certificate.text);
        let (before, started) = (read_report(), Instant::now());
        certificate.write(&file)?;
        if self.sync_members()? {
            return Ok(true);
        }
        while self.bus.has_server()? || self.bus.is_supervised()? {
            let report = read_report();
            let is_last = started.elapsed() >= TIMEOUT || !self.bus.is_supervised()?;
            // A handshake before the reload would fail, and the server would log an error.
            if !is_new || report != before || is_last {
                let Err(error) = self.connect(&certificate.fingerprint.into())? else {
                    return Ok(true);
                };
                let refusal = report.filter(|it| it.outcome != Outcome::Unconfirmed);
                let handshake = is_last.then(|| error_chain(&error));
                if let Some(cause) = refusal.and_then(|it| it.error).or(handshake) {
                    let message = format!("the server has not loaded the certificate: {cause}");
                    return Err(Failure::new(message, "check `mesh status`, then try again"));
                }
            }
            std::thread::sleep(Duration::from_millis(500));
        }
        Ok(false)
    }

    /// Fails unless every member has loaded the active certificate. Returns `false` for a single
    /// server.
    fn sync_members(&self) -> Result<bool, Failure> {
        let Some(cluster) = &self.cluster else { return Ok(false) };
        cluster::require(&cluster::sync(cluster, TIMEOUT)?, 0).map(|()| true)
    }

    /// Logs in as the controller, accepting only these certificates.
    fn connect(&self, pins: &Fingerprints) -> Result<Result<(), ConnectError>, Failure> {
        Ok(runtime::new()?.block_on(async {
            let endpoint = Endpoint::from_credential(&self.controller)?;
            let endpoint = endpoint.with_tls(Tls::new(Trust::Pinned(pins.clone())));
            mesh_sdk::connect_endpoint(endpoint).await?.transport().close(TIMEOUT).await;
            Ok(())
        }))
    }

    /// Sets the pins of every document that trusts this server.
    fn update(&self, pins: &Fingerprints, message: &'static str) -> Result<Output, Failure> {
        let (mut output, mut users) = (Output::new(pins, message), BTreeSet::new());
        for (path, document) in Document::read_all(&self.credentials)? {
            let old = document.pins();
            if overlap(old, pins) || overlap(old, self.controller.fingerprints()) {
                document.write(&path, document.url(), document.servers(), pins)?;
                users.extend(document.user().map(str::to_owned));
                output.files.push(path);
            }
        }
        Ok(Output { not_updated: self.users_except(&users), ..output })
    }

    /// Returns the active users that have none of these logins.
    fn users_except(&self, users: &BTreeSet<String>) -> Vec<UserName> {
        let missed = self.store.records().filter(|(user, record)| {
            let logins = [user.as_str(), record.verifier.as_str()];
            record.state.is_active() && !logins.iter().any(|login| users.contains(*login))
        });
        missed.map(|(user, _)| user.clone()).collect()
    }
}

fn not_running() -> Failure {
    Failure::new("the bus is not running", "start it to confirm the certificate, or use --rollback")
}

#[derive(Debug, Serialize)]
struct Output {
    fingerprints: Vec<String>,
    /// The credentials and tokens to distribute.
    files: Vec<PathBuf>,
    /// The users whose credentials are encrypted or stored elsewhere.
    not_updated: Vec<UserName>,
    message: &'static str,
}

impl Output {
    fn new(pins: &Fingerprints, message: &'static str) -> Self {
        let fingerprints = pins.iter().map(ToString::to_string).collect();
        Self { fingerprints, files: Vec::new(), not_updated: Vec::new(), message }
    }
}

impl CommandOutput for Output {
    const SCHEMA: &'static str = "mesh.bus.certificate.rotation/1";
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.fingerprints.iter().try_for_each(|pin| writeln!(f, "fingerprint {pin}"))?;
        for file in &self.files {
            writeln!(f, "updated {}", Printable(&file.to_string_lossy()))?;
        }
        for user in &self.not_updated {
            let hint = "set `fingerprint` in its credential to this list, or issue a new one";
            writeln!(f, "{WARNING}not updated{WARNING:#} {user}: {hint}")?;
        }
        writeln!(f, "{HINT}note{HINT:#}: {}", self.message)
    }
}
