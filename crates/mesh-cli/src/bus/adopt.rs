//! `mesh bus adopt`.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use mesh_bus::adoption::{self, AdoptionDir, Claim, Finding, ManagedAccounts, ServerRequirements};
use mesh_bus::dir::BusDir;
use mesh_bus::monitor::{Monitor, MonitorError};
use mesh_bus::secrets::SecretStore;
use mesh_core::manifest::DiagnosticKind;
use mesh_core::name::{SeatName, UserName};
use mesh_core::port::Clock as _;
use mesh_core::text::Printable;
use mesh_policy::compose::{ComposeOptions, Composition};
use mesh_transport_nats::{
    CredentialProvider, NatsOptions, NatsSeats, ReleaseOutcome, TakeOutcome,
};
use mesh_transport_util::SystemClock;
use serde::Serialize;

use crate::bus::cluster;
use crate::credential::certificate::PIN_HINT;
use crate::credential::{compose_failure, issued, write_deactivated};
use crate::mesh_files::MeshFiles;
use crate::project::ControllerArgs;
use crate::runtime;
use crate::shell::style::{ERROR, FAINT, GOOD, HINT, WARNING};
use crate::shell::{CommandOutput, Exit, Failure, Shell, secret_file};

const AFTER_HELP: &str = "\
A new server for the mesh:
  mesh bus certificate .mesh/bus/tls
  mesh bus adopt --prepare
  mesh up
  mesh bus adopt

A shared server with its configuration in DIR and its monitoring port at 127.0.0.1:8222:
  mesh perm compose --out unused.conf --url URL --certificate FILE
  (only the credentials are needed; discard unused.conf)
  mesh bus adopt --prepare --dir DIR --into 127.0.0.1:8222 --store .mesh/secrets
  (the owner adds the printed include line and reloads the server twice)
  mesh bus adopt --dir DIR --into 127.0.0.1:8222
  mesh bus genesis
  mesh bus maintain

Exit codes:
  0  success
  1  a check failed
  2  the server could not be inspected";

const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Record on an unused NATS server which module provides the bus.
///
/// The registration is stored on the server and is called the `mesh-broker` seat. Only one module
/// can hold it. The bus must be unused: only the controller (the administrative user) is connected,
/// and the streams have never received a message.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Adopt {
    /// Only check that the server is suitable. With --into, also write a file of the mesh's
    /// accounts for the server's owner to include in its configuration.
    #[arg(long, conflicts_with = "verify")]
    prepare: bool,
    /// Check that the seat is claimed and the bus is unused.
    #[arg(long)]
    verify: bool,
    /// Release the seat if this mesh holds it. Accounts and streams are kept.
    #[arg(long, conflicts_with_all = ["prepare", "verify", "digest"])]
    release: bool,
    #[command(flatten)]
    controller: ControllerArgs,
    /// The bus directory or, with --into, the directory of the shared server's configuration.
    /// Default: .mesh/bus.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Use an existing, shared nats-server, given by the address of its monitoring port.
    #[arg(long, value_name = "ADDRESS", requires = "dir")]
    into: Option<SocketAddr>,
    /// The directory of password hashes. Required for --prepare with --into.
    #[arg(long, value_name = "DIR")]
    store: Option<PathBuf>,
    /// Check that the server has loaded the configuration with this digest, from `nats-server -t`.
    #[arg(long, value_name = "SHA256", requires = "into")]
    digest: Option<String>,
}

pub(super) fn run(args: &Adopt, shell: &mut Shell) -> Result<Exit, Failure> {
    let mut adoption = Adoption::new(args)?;
    let phase = runtime::new()?.block_on(async {
        match args {
            Adopt { prepare: true, .. } => adoption.prepare().await.map(|()| "prepare"),
            Adopt { verify: true, .. } => adoption.verify().await.map(|()| "verify"),
            Adopt { release: true, .. } => adoption.release().await.map(|()| "release"),
            _ => adoption.claim().await.map(|()| "claim"),
        }
    })?;
    let ok = adoption.output.findings.is_empty();
    shell.print(&Output { ok, phase, ..adoption.output })?;
    Ok(if ok { Exit::Success } else { Exit::Failed })
}

struct Adoption<'a> {
    args: &'a Adopt,
    files: MeshFiles,
    mesh: Composition,
    store: Option<SecretStore>,
    accounts: ManagedAccounts,
    claim: Claim,
    path: PathBuf,
    dir: AdoptionDir,
    /// The monitoring ports of a cluster.
    members: Vec<Monitor>,
    output: Output,
}

impl<'a> Adoption<'a> {
    fn new(args: &'a Adopt) -> Result<Self, Failure> {
        let files = args.controller.mesh.read()?;
        let store = args
            .store
            .as_ref()
            .map(|path| SecretStore::open(path, "mesh bus adopt"))
            .transpose()?;
        let mut options = ComposeOptions::default();
        if let Some(store) = &store {
            store.check_mesh(&files.file)?;
            options = store.compose_options(&files.file);
        }
        let mesh = files.compose(&options)?;
        let mut warnings = mesh.warnings().iter();
        if let Some(clash) = warnings.find(|it| matches!(it.kind, DiagnosticKind::SeatTaken { .. }))
        {
            return Err(Failure::new(clash.to_string(), "keep only the current holder's claim"));
        }
        let holder = mesh.mesh().holder_of(&SeatName::broker()).ok_or_else(|| {
            Failure::new(
                "no assigned module claims the broker seat",
                "add `claims = [\"mesh-broker\"]` to the manifest of the module that runs the broker",
            )
        })?;
        let claim = Claim::new(mesh.bus().name.as_str(), &holder, SystemClock::new().now());
        let accounts = ManagedAccounts::new(mesh.bus(), mesh.users());
        let path = args.dir.clone().unwrap_or(args.controller.mesh.project()?.bus_dir());
        let mut members = Vec::new();
        if !mesh.bus().servers.is_empty() {
            if args.prepare || args.into.is_some() {
                let hint = "start the cluster with `mesh up`, and omit both options";
                return Err(Failure::new("--prepare and --into are for a single server", hint));
            }
            let cluster = cluster::open(&BusDir::new(&path))?;
            members = cluster.ok_or_else(|| cluster::not_set_up(&path))?.monitors();
        }
        Ok(Self {
            args,
            files,
            mesh,
            store,
            accounts,
            claim,
            dir: AdoptionDir::new(&path),
            path,
            members,
            output: Output::default(),
        })
    }

    fn monitor(&self) -> Monitor {
        let single = || Monitor::new(self.args.into.unwrap_or(self.mesh.bus().monitor));
        self.members.first().cloned().unwrap_or_else(single)
    }

    /// Returns the arguments that all suggested `mesh bus adopt` commands have in common.
    fn common_args(&self) -> String {
        let into = self.args.into.map(|address| format!(" --into {address}")).unwrap_or_default();
        format!("--mesh {} --dir {}{into}", self.files.file.file(), self.path.display())
    }

    async fn prepare(&mut self) -> Result<(), Failure> {
        let (bus, adopt) = (self.mesh.bus(), format!("mesh bus adopt {}", self.common_args()));
        let Some(into) = self.args.into else {
            self.output.findings = adoption::check_new_server(bus, &self.path);
            let start = match &self.args.dir {
                None => "mesh up".to_owned(),
                Some(dir) => format!(
                    "mesh perm compose --out {0}, then mesh bus run --dir {0} and mesh bus genesis",
                    dir.display()
                ),
            };
            self.output.next = vec![start, adopt];
            return Ok(());
        };
        let snapshot = self.monitor().snapshot().await?;
        let store = self.store.as_mut().ok_or_else(|| {
            Failure::new("writing the accounts needs the secret store", "pass --store DIR")
        })?;
        let text = self
            .mesh
            .render_nats_accounts(store)
            .map_err(|error| compose_failure(&error, store))?;
        // Once the server has loaded the mesh's accounts, running --prepare again updates only the
        // accounts file and keeps the snapshot from the first run.
        let is_included = ManagedAccounts::new(bus, &[]).exist_in(&snapshot);
        let before = self.dir.load_snapshot()?.filter(|_| is_included);
        let topology = self.mesh.topology();
        let windows = topology.streams().iter().map(|stream| stream.deduplication_window);
        let in_flight = topology.consumers().iter().map(|consumer| consumer.config.max_ack_pending);
        let required = ServerRequirements {
            max_payload: bus.limits.max_payload.into(),
            storage: topology.streams().iter().map(|stream| stream.max_bytes).sum(),
            duplicate_window: windows.max().unwrap_or_default(),
            max_ack_pending: in_flight.max().unwrap_or_default() as u64,
        };
        self.output.findings = match &before {
            Some(before) => adoption::check_new_accounts(
                &snapshot,
                before,
                self.dir.account_names().as_ref(),
                &self.accounts,
            ),
            None => adoption::check_shared_server(&snapshot, &self.accounts, required),
        };
        let findings = &mut self.output.findings;
        if before.is_some() {
            findings.extend(adoption::check_limits(&snapshot, required));
        }
        findings.extend(adoption::check_greeting(&snapshot, into.ip()));
        // The reload that follows also makes the server reread its certificate.
        let certificate = self.path.join(bus.tls.cert.as_str());
        let credential = self.args.controller.credential().ok();
        if credential.is_some_and(|credential| issued::rejects(&credential, &certificate)) {
            let message = format!("the credentials do not pin {}", certificate.display());
            findings.push(Finding::new("certificate-not-pinned", message, PIN_HINT));
        }
        self.output.warnings.extend(adoption::sync_warning(&snapshot));
        if !findings.is_empty() {
            return Ok(());
        }
        if before.is_none() {
            self.dir.save_snapshot(&snapshot)?;
            self.output.files.push(self.dir.snapshot_file());
            self.output.next.push(format!(
                "add to the server's `accounts` block: {}",
                AdoptionDir::INCLUDE_LINE
            ));
        }
        self.output.deactivated = store.deactivate_absent(&self.files.file)?;
        self.dir.write_accounts(&text)?;
        self.output.files.push(self.dir.accounts_file());
        self.output.next.extend([
            "get the configuration's digest: nats-server -t -c FILE".to_owned(),
            "reload the server: nats-server --signal reload=PID".to_owned(),
            "reload it again, which activates the imports of new accounts".to_owned(),
            format!("{adopt} --digest DIGEST"),
        ]);
        Ok(())
    }

    /// Runs the checks that `claim` and `verify` share, and records the seat's holder.
    async fn check_server(&mut self) -> Result<(), Failure> {
        let missing = || {
            Failure::new(
                "no snapshot of the server was saved",
                "run the command with --prepare first",
            )
            .with_location(self.dir.snapshot_file().display())
        };
        let before = match self.args.into {
            Some(_) => Some(self.dir.load_snapshot()?.ok_or_else(missing)?),
            None => None,
        };
        let now = self.monitor().snapshot().await?;
        if self.accounts.exist_in(&now) {
            let subscriptions = self.monitor().subscriptions(&self.accounts.modules).await?;
            self.output.findings.extend(adoption::check_imports(&subscriptions, &self.accounts));
        }
        let findings = &mut self.output.findings;
        if let Some(before) = &before {
            findings.extend(adoption::check_unchanged(before, &now, &self.accounts));
            let loaded =
                now.server.config_digest.map(|digest| digest.to_string()).unwrap_or_default();
            let hex = |digest: &str| digest.trim_start_matches("sha256:").to_ascii_lowercase();
            let is_stale = match &self.args.digest {
                Some(expected) => hex(expected) != hex(&loaded),
                None => before.server.config_digest == now.server.config_digest,
            };
            if is_stale {
                let message =
                    format!("the server has not loaded the new configuration; it has {loaded}");
                findings.push(Finding::new(
                    "digest",
                    message,
                    "reload the server and check its log",
                ));
            }
        }
        findings.extend(adoption::check_idle(&now, &self.accounts));
        for member in self.members.iter().skip(1) {
            // Each member has its own clients, but reports the same streams.
            let mut own = adoption::check_idle(&member.snapshot().await?, &self.accounts);
            own.retain(|finding| !findings.contains(finding));
            findings.extend(own);
        }
        for (account, claim) in adoption::seat_claims(&now) {
            if account == self.accounts.streams {
                self.output.seat = Some(describe(claim));
            } else {
                let message =
                    format!("the seat is held in account {account} by {}", describe(claim));
                findings.push(Finding::new(
                    "seat-taken",
                    message,
                    "run a separate server for this mesh",
                ));
            }
        }
        Ok(())
    }

    async fn verify(&mut self) -> Result<(), Failure> {
        self.check_server().await?;
        if self.output.seat.is_none() {
            self.output.findings.push(Finding::new(
                "no-seat",
                "the seat is not claimed",
                "run `mesh bus adopt`",
            ));
        }
        Ok(())
    }

    async fn claim(&mut self) -> Result<(), Failure> {
        // A missing argument is reported before the server is contacted.
        self.args.controller.credential()?;
        self.check_server().await?;
        if self.output.seat.is_none() && self.output.findings.is_empty() {
            let claim = serde_json::to_string(&self.claim).map_err(seat_failure)?;
            let seats = self.connect().await?;
            let result =
                seats.take(&SeatName::broker(), &claim, self.mesh.topology().replicas()).await;
            let _ = seats.close(CLOSE_TIMEOUT).await;
            match result.map_err(seat_failure)? {
                TakeOutcome::AlreadyHeld(other) => self.output.seat = Some(describe(&other)),
                TakeOutcome::Acquired => {
                    self.output.seat = Some(self.claim.to_string());
                    self.output
                        .next
                        .push(format!("mesh bus adopt --verify {}", self.common_args()));
                    return Ok(());
                }
            }
        }
        if self.output.seat.is_some() {
            self.output.findings.push(Finding::new(
                "seat-taken",
                "the seat is already claimed",
                "use --verify to check the bus",
            ));
        }
        Ok(())
    }

    async fn release(&mut self) -> Result<(), Failure> {
        let seats = self.connect().await?;
        let is_ours = |stored: &str| {
            Claim::parse(stored).is_some_and(|claim| claim.has_same_holder(&self.claim))
        };
        let released = seats.release(&SeatName::broker(), is_ours).await;
        let _ = seats.close(CLOSE_TIMEOUT).await;
        if let ReleaseOutcome::HeldByOther(other) = released.map_err(seat_failure)? {
            self.output.seat = Some(describe(&other));
            self.output.findings.push(Finding::new(
                "seat-taken",
                "the seat has another holder",
                "pass the mesh file of the mesh that holds the seat",
            ));
        }
        Ok(())
    }

    async fn connect(&self) -> Result<NatsSeats, Failure> {
        let credential = self.args.controller.credential()?;
        secret_file::warn_if_exposed(&credential);
        let seats =
            NatsSeats::connect(CredentialProvider::from_file(&credential), NatsOptions::default())
                .await;
        seats.map_err(|error| {
            Failure::new(error.to_string(), "use the controller's credential for this server")
                .with_location(credential.display())
        })
    }
}

impl From<MonitorError> for Failure {
    fn from(error: MonitorError) -> Self {
        let hint = "check that the server is running and its monitoring port is reachable";
        Self::new(format!("cannot inspect the server: {error}"), hint)
    }
}

fn describe(stored: &str) -> String {
    Claim::parse(stored).map_or_else(|| stored.to_owned(), |claim| claim.to_string())
}

fn seat_failure(error: impl fmt::Display) -> Failure {
    Failure::new(
        format!("cannot update the seat: {error}"),
        "use --verify to check whether the update took effect",
    )
}

#[derive(Debug, Default, Serialize)]
struct Output {
    ok: bool,
    phase: &'static str,
    findings: Vec<Finding>,
    warnings: Vec<&'static str>,
    /// The seat's holder.
    seat: Option<String>,
    deactivated: Vec<UserName>,
    /// The files that were written.
    files: Vec<PathBuf>,
    /// The steps that follow a successful phase.
    next: Vec<String>,
}

impl CommandOutput for Output {
    const SCHEMA: &'static str = "mesh.bus.adopt/2";
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Finding { code, message, hint } in &self.findings {
            writeln!(
                f,
                "{ERROR}{code}{ERROR:#}: {}\n  {HINT}hint{HINT:#}: {hint}",
                Printable(message)
            )?;
        }
        self.warnings
            .iter()
            .try_for_each(|text| writeln!(f, "{WARNING}warning{WARNING:#}: {text}"))?;
        write_deactivated(f, &self.deactivated)?;
        for file in &self.files {
            writeln!(f, "{FAINT}wrote{FAINT:#} {}", Printable(&file.to_string_lossy()))?;
        }
        if let Some(holder) = &self.seat {
            writeln!(f, "the seat mesh-broker is held by {}", Printable(holder))?;
        }
        if !self.ok {
            return writeln!(f, "{ERROR}{} failed{ERROR:#}", self.phase);
        }
        writeln!(f, "{GOOD}{} succeeded{GOOD:#}", self.phase)?;
        self.next
            .iter()
            .zip(1..)
            .try_for_each(|(step, number)| writeln!(f, "{number}. {}", Printable(step)))
    }
}
