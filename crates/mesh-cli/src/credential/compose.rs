//! `mesh perm compose`.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, io};

use clap::Args;
use mesh_bus::cluster::Cluster;
use mesh_bus::digest::Digest;
use mesh_bus::dir::BusDir;
use mesh_bus::secrets::{
    Overwrite, SecretStore, State, StoreError, StoredVerifier, check_writable,
    credential_file_name, prepare_dir, write_private,
};
use mesh_core::credential::Secret;
use mesh_core::identity::Principal;
use mesh_core::manifest::MeshFile;
use mesh_core::name::UserName;
use mesh_core::text::Printable;
use mesh_policy::compose::rabbit::{PasswordHash, RabbitError};
use mesh_policy::compose::{ComposeError, ComposeOptions, Composition, ServerOverrides, User};
use serde::Serialize;

use super::accounts::{CredentialArgs, Format};
use super::deploy::{
    ApplyStatus, compose_failure, now, overwrite, rabbitmq_commands, stale_users, suggest_replace,
    wait_for_reload, write_deactivated, write_rabbitmq_commands,
};
use super::issued::check_pinned;
use super::local::lock_store;
use super::rabbit::{Vhost, update_credentials};
use crate::bus::cluster;
use crate::mesh_files::{MeshArgs, MeshFiles};
use crate::perm::files::write_manifest_errors;
use crate::shell::style::{ERROR, FAINT, GOOD, WARNING};
use crate::shell::{CommandOutput, Exit, Failure, Shell, input};

const AFTER_HELP: &str = "\
Exit codes:
  0  the file was written; with --check, it is up to date
  1  the file was written, but omits modules with invalid manifests, or a cluster member has not
     confirmed it; with --check, it is out of date
  2  nothing was written, or the server did not reload the written file";

const MAX_FILE_BYTES: usize = 256 * 1024 * 1024;
pub(super) const RELOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// Generate the broker's configuration from the mesh files.
///
/// Generates a secret for each user that has none, and writes the new credentials after the server
/// has reloaded. On NATS, people get their credentials from `mesh operator issue` instead. A module
/// with an invalid manifest gets no user. Users that were removed from the mesh files are
/// deactivated, unless --out names a file.
///
/// In a mesh that `mesh up` has started, this uses the files as last applied, unless --out names a
/// file.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Compose {
    #[command(flatten)]
    mesh: MeshArgs,
    /// The secret store: a directory of mode 700 that holds password hashes.
    /// Default: .mesh/secrets.
    #[arg(long, value_name = "DIR", requires = "out")]
    store: Option<PathBuf>,
    /// The bus directory, or a file name ending in .conf (NATS) or .json (RabbitMQ). Default:
    /// .mesh/bus, or .mesh for RabbitMQ.
    #[arg(long, value_name = "DIR|FILE")]
    out: Option<PathBuf>,
    /// The broker to compose for.
    #[arg(long, value_name = "FORMAT", value_enum, default_value_t = Format::Nats)]
    format: Format,
    /// The RabbitMQ virtual host. Default: the one in --url or in the existing file, or `mesh`.
    #[arg(long, value_name = "NAME")]
    vhost: Option<String>,
    /// Only check whether the existing file is up to date.
    #[arg(long, conflicts_with_all = ["credentials", "recipient", "replace"])]
    check: bool,
    /// The directory for new credential files, which get mode 600. Default: .mesh/credentials,
    /// unless --store is given.
    #[arg(long, value_name = "DIR")]
    credentials: Option<PathBuf>,
    /// Replace existing credential files of users who get a new secret.
    #[arg(long)]
    replace: bool,
    /// Reuse a secret store that was created for another mesh. Users not listed in the mesh file
    /// lose access.
    #[arg(long)]
    rebind_store: bool,
    #[command(flatten)]
    credential: CredentialArgs,
}

pub(crate) fn run(args: &Compose, shell: &mut Shell) -> Result<Exit, Failure> {
    let project = args.mesh.project()?;
    let default_out =
        if args.format == Format::Nats { project.bus_dir() } else { project.state_dir() };
    let default_credentials = args.store.is_none().then(|| project.credentials_dir());
    let composer = Composer {
        out: args.out.clone().unwrap_or(default_out),
        credentials: args.credentials.clone().or(default_credentials),
        format: args.format,
        vhost: args.vhost.as_deref(),
        replace: args.replace,
        rebind_store: args.rebind_store,
        credential: &args.credential,
    };
    if args.format == Format::Rabbit && !args.check && !composer.is_preview() {
        project.refuse_during_cutover("compose RabbitMQ definitions")?;
    }
    let mut store = match &args.store {
        Some(path) => SecretStore::open(path, "mesh perm compose")?,
        None => lock_store(&project, "mesh perm compose", shell)?,
    };
    let files = if composer.is_preview() {
        args.mesh.read()?
    } else {
        project.read_for(store.path(), shell)?
    };
    if args.check {
        return check(&composer, &files, &store, shell);
    }
    if args.format == Format::Nats && !composer.is_preview() {
        cluster::check_members(&project, &BusDir::new(&composer.out), &files.file.bus)?;
    }
    // No member can be running before its directory exists.
    let is_first = !composer.out.join("members").exists();
    let report = composer.write(&files, &mut store)?;
    shell.print(&report)?;
    let is_confirmed = is_first || report.applied.iter().all(|it| it.unconfirmed().is_empty());
    Ok(if report.invalid_manifests.is_empty() && is_confirmed {
        Exit::Success
    } else {
        Exit::Failed
    })
}

/// The options of [`Compose`], with the defaults filled in.
pub(super) struct Composer<'a> {
    pub(super) out: PathBuf,
    pub(super) credentials: Option<PathBuf>,
    pub(super) format: Format,
    pub(super) vhost: Option<&'a str>,
    pub(super) replace: bool,
    pub(super) rebind_store: bool,
    pub(super) credential: &'a CredentialArgs,
}

impl Composer<'_> {
    /// Returns whether the output is a file that is named directly, which deactivates no user.
    fn is_preview(&self) -> bool {
        let extension = if self.format == Format::Nats { "conf" } else { "json" };
        self.out.extension().is_some_and(|found| found == extension) && !self.out.is_dir()
    }

    pub(super) fn file(&self) -> PathBuf {
        match self.format {
            _ if self.is_preview() => self.out.clone(),
            Format::Nats => BusDir::new(&self.out).composed_file(),
            Format::Rabbit => self.out.join("rabbitmq-definitions.json"),
        }
    }

    /// Returns the name of the virtual host to compose, and the virtual host in the existing file.
    fn vhost(&self) -> Result<(String, Option<Vhost>), Failure> {
        let existing = input::read_regular(&self.file(), MAX_FILE_BYTES).ok();
        let previous = existing.and_then(|bytes| Vhost::parse(&bytes));
        Ok((
            Vhost::select(self.vhost, self.credential.url().as_ref(), previous.as_ref())?,
            previous,
        ))
    }

    /// Writes the configuration, waits for the reload, and then writes the new credentials.
    pub(super) fn write(
        &self,
        files: &MeshFiles,
        store: &mut SecretStore,
    ) -> Result<ComposeReport, Failure> {
        let recipients = self.credential.recipients()?;
        let mesh = files.compose(&self.options(store, &files.file)?)?;
        let (file, is_preview) = (self.file(), self.is_preview());
        let bus = (self.format == Format::Nats && !is_preview).then(|| BusDir::new(&self.out));
        let dir = file.parent().unwrap_or(Path::new(""));

        // Everything that can be checked is checked before the store changes.
        let vhost = (self.format == Format::Rabbit).then(|| self.vhost()).transpose()?;
        let new_users = self.new_users(&mesh, store, !recipients.is_empty())?;
        let endpoint = self.credential.endpoint_for(self.format, &files.file, dir);
        if let (Ok(endpoint), Some(credentials)) = (&endpoint, &self.credentials) {
            check_pinned(credentials, &endpoint.url, &endpoint.fingerprints)?;
        }
        let endpoint = (!new_users.is_empty()).then_some(endpoint).transpose()?;
        let names: Vec<_> = new_users.iter().map(|new| new.name.clone()).collect();
        if !is_preview && !self.rebind_store {
            store.check_mesh(&files.file)?;
        }
        if let Some(bus) = &bus {
            bus.check_writable(&stale_users(store, names.iter().chain(store.absent(&files.file))))?;
        }

        let mut secrets = Vec::new();
        for new in &new_users {
            secrets.push(store.mint(&new.name, self.format.method(&mesh), now())?);
        }
        let text = self
            .render(&mesh, store)?
            .map_err(|users| compose_failure(&ComposeError::MissingVerifiers(users), store))?;
        if self.rebind_store && !is_preview {
            store.bind(&files.file)?;
        }
        let deactivated =
            if is_preview { Vec::new() } else { store.deactivate_absent(&files.file)? };
        let mut warnings = Vec::new();
        if let Some((vhost, previous)) = vhost {
            let changed = match previous {
                None => !files.file.legacy_modules().is_empty(),
                previous => previous != Vhost::parse(text.as_bytes()),
            };
            let is_existing = |name: &_| !names.contains(name);
            warnings = update_credentials(
                &mesh,
                (&vhost, changed),
                self.credentials.as_deref(),
                is_existing,
            )?;
        }
        let digest = Digest::compute(&text);
        let (changed, applied) = if let Some(bus) = &bus {
            let changed = bus.write(&text)?;
            bus.remove_from_fallback(&stale_users(store, names.iter()))?;
            Cluster::create(&files.file.bus, bus)?;
            (changed, Some(wait_for_reload(bus, Some(digest), RELOAD_TIMEOUT)?))
        } else {
            if !dir.as_os_str().is_empty() {
                prepare_dir(dir)?;
            }
            (write_private(&file, &Secret::new(text), Overwrite::Replace)?, None)
        };

        let mut issued = Vec::new();
        for ((new, secret), endpoint) in
            new_users.into_iter().zip(&secrets).zip(endpoint.iter().cycle())
        {
            write_private(
                &new.file,
                &secret.document(new.principal, endpoint, &recipients)?,
                overwrite(self.replace),
            )?;
            store.mark_delivered(&new.name, &recipients)?;
            issued.push(IssuedFile { user: new.name, file: new.file.display().to_string() });
        }
        let outdated = store
            .outdated(self.format.method(&mesh))
            .filter(|user| !user.as_str().starts_with("enrol."));
        warnings.extend(outdated.map(|user| {
            format!(
                "the secret of {user} does not use the configured authentication method or cost"
            )
        }));
        warnings.extend(
            mesh.warnings()
                .iter()
                .map(|warning| warning.to_string().replacen(": warning: ", ": ", 1)),
        );
        Ok(ComposeReport {
            file: file.display().to_string(),
            users: mesh.users().len(),
            rabbitmq_commands: rabbitmq_commands(store, &deactivated),
            digest,
            changed,
            applied,
            issued,
            deactivated,
            warnings,
            invalid_manifests: files.manifest_errors(&mesh),
        })
    }

    /// Checks that the store is for this broker, and returns the users to exclude.
    fn options(&self, store: &SecretStore, file: &MeshFile) -> Result<ComposeOptions, Failure> {
        let is_foreign = |verifier: &StoredVerifier| {
            *verifier != StoredVerifier::None
                && matches!(verifier, StoredVerifier::Rabbit(_)) != (self.format == Format::Rabbit)
        };
        if store.records().any(|(_, record)| is_foreign(&record.verifier)) {
            return Err(Failure::new(
                "the store has secrets for another kind of broker",
                "use one store per broker",
            ));
        }
        if self.format == Format::Nats {
            return Ok(store.compose_options(file));
        }
        let revoked = store.records().filter(|(_, record)| record.state == State::Revoked);
        let revoked =
            revoked.filter_map(|(name, _)| match Principal::from_amqp_user(name.as_str())? {
                Principal::Controller { .. } => Some("controller".to_owned()),
                principal => {
                    let (kind, name) = principal.inbox_tokens();
                    Some(format!("{kind}.{name}"))
                }
            });
        Ok(ComposeOptions { revoked: revoked.collect(), ..ComposeOptions::default() })
    }

    /// Returns the users that need a secret, after checking that their files can be written.
    fn new_users<'m>(
        &self,
        mesh: &'m Composition,
        store: &SecretStore,
        encrypted: bool,
    ) -> Result<Vec<NewUser<'m>>, Failure> {
        let needs_secret = |(name, user): &(UserName, &User)| {
            let is_issued = self.format == Format::Nats
                && matches!(
                    user.principal(),
                    Principal::Person { .. } | Principal::Enrolment { .. }
                )
                && !user.account().is_federation();
            let state = store.state(name.as_str());
            !is_issued
                && (matches!(state, None | Some(State::Deactivated))
                    || (state == Some(State::Minted) && self.credentials.is_some()))
        };
        let users: Vec<_> = self.format.users(mesh).filter(needs_secret).collect();
        users.iter().try_for_each(|(name, _)| store.check_record(name.as_str()))?;
        let Some((first, _)) = users.first() else { return Ok(Vec::new()) };
        let Some(dir) = &self.credentials else {
            let others = if users.len() > 1 {
                format!(" and {} other users", users.len() - 1)
            } else {
                String::new()
            };
            let hint = "pass --credentials DIR, or reactivate a removed user with `mesh credential restore`";
            return Err(Failure::new(format!("no secret for {first}{others}"), hint));
        };
        prepare_dir(dir)?;
        let new_user = |(name, user): (UserName, &'m User)| {
            let principal = user.principal();
            let file = dir.join(credential_file_name(&name, principal, encrypted));
            check_writable(&file, overwrite(self.replace)).map_err(suggest_replace)?;
            Ok(NewUser { name, principal, file })
        };
        users.into_iter().map(new_user).collect()
    }

    /// Returns the configuration, or the users that have no secret.
    fn render(
        &self,
        mesh: &Composition,
        store: &SecretStore,
    ) -> Result<Result<String, Vec<String>>, Failure> {
        if self.format == Format::Nats {
            return match mesh.render_nats(store, &ServerOverrides::default()) {
                Err(ComposeError::MissingVerifiers(users)) => Ok(Err(users)),
                text => text.map(Ok).map_err(|error| compose_failure(&error, store)),
            };
        }
        let login = |user: &str| self.format.login_name(mesh.user(user)?);
        match mesh.rabbit_definitions(&self.vhost()?.0, &|user| {
            PasswordHash::new(store.active(login(user)?.as_str())?.as_str()).ok()
        }) {
            Ok(definitions) => Ok(Ok(definitions.render())),
            Err(RabbitError::MissingHashes(users)) => {
                Ok(Err(users.iter().filter_map(|user| Some(login(user)?.to_string())).collect()))
            }
            Err(error) => Err(Failure::new(error.to_string(), "check the mesh file and --vhost")),
        }
    }
}

struct NewUser<'m> {
    name: UserName,
    principal: &'m Principal,
    file: PathBuf,
}

fn check(
    composer: &Composer<'_>,
    files: &MeshFiles,
    store: &SecretStore,
    shell: &mut Shell,
) -> Result<Exit, Failure> {
    let mesh = files.compose(&composer.options(store, &files.file)?)?;
    let (file, invalid_manifests) = (&composer.file(), files.manifest_errors(&mesh));
    let rendered = composer.render(&mesh, store)?;
    let expected = rendered.as_ref().ok().map(Digest::compute);
    let found = match input::read_regular(file, MAX_FILE_BYTES) {
        Ok(bytes) => Some(Digest::compute(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => return Err(StoreError::Io(file.to_owned(), error).into()),
    };
    let (ok, without_secret) =
        (expected.is_some() && expected == found, rendered.err().unwrap_or_default());
    shell.print(&CheckReport {
        ok,
        file: file.display().to_string(),
        found,
        expected,
        without_secret,
        invalid_manifests,
    })?;
    Ok(if ok { Exit::Success } else { Exit::Failed })
}

#[derive(Debug, Serialize)]
pub(crate) struct ComposeReport {
    file: String,
    digest: Digest,
    users: usize,
    changed: bool,
    /// `None` for a file that no supervisor reads.
    pub(crate) applied: Option<ApplyStatus>,
    pub(crate) issued: Vec<IssuedFile>,
    pub(crate) deactivated: Vec<UserName>,
    rabbitmq_commands: Vec<String>,
    pub(crate) warnings: Vec<String>,
    invalid_manifests: Vec<String>,
}

#[derive(Debug, Serialize)]
pub(crate) struct IssuedFile {
    user: UserName,
    file: String,
}

impl fmt::Display for IssuedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "issued {}: {}", self.user, Printable(&self.file))
    }
}

impl CommandOutput for ComposeReport {
    const SCHEMA: &'static str = "mesh.perm.composed/2";
}

impl fmt::Display for ComposeReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (style, label) = if self.invalid_manifests.is_empty() {
            (GOOD, "composed")
        } else {
            (ERROR, "partly composed")
        };
        let unchanged = if self.changed { "" } else { " (unchanged)" };
        writeln!(
            f,
            "{style}{label}{style:#}: {} users in {}{unchanged}",
            self.users,
            Printable(&self.file)
        )?;
        writeln!(f, "{FAINT}{}{FAINT:#}", self.digest)?;
        self.issued.iter().try_for_each(|issued| writeln!(f, "{issued}"))?;
        self.applied.iter().try_for_each(|applied| writeln!(f, "{applied}"))?;
        write_deactivated(f, &self.deactivated)?;
        write_rabbitmq_commands(f, &self.rabbitmq_commands)?;
        self.warnings.iter().try_for_each(|warning| {
            writeln!(f, "{WARNING}warning{WARNING:#}: {}", Printable(warning))
        })?;
        write_manifest_errors(f, &self.invalid_manifests)
    }
}

#[derive(Debug, Serialize)]
struct CheckReport {
    ok: bool,
    file: String,
    found: Option<Digest>,
    expected: Option<Digest>,
    without_secret: Vec<String>,
    invalid_manifests: Vec<String>,
}

impl CommandOutput for CheckReport {
    const SCHEMA: &'static str = "mesh.perm.checked/2";
}

impl fmt::Display for CheckReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (style, label) = match self.found {
            _ if self.ok => (GOOD, "up to date"),
            Some(_) => (ERROR, "out of date"),
            None => (ERROR, "missing"),
        };
        writeln!(f, "{style}{label}{style:#}: {}", Printable(&self.file))?;
        if !self.without_secret.is_empty() {
            writeln!(f, "no secret for {}", self.without_secret.join(", "))?;
        }
        write_manifest_errors(f, &self.invalid_manifests)
    }
}
