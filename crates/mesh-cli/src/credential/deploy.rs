//! Applies a change of the secret store to the server's configuration and waits for the reload.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args};
use mesh_bus::cluster::{Cluster, MemberState, MemberStatus};
use mesh_bus::digest::Digest;
use mesh_bus::dir::{BusDir, FileError, Outcome, ReloadStatus};
use mesh_bus::secrets::{Overwrite, SecretStore, StoreError};
use mesh_core::name::UserName;
use mesh_core::port::Clock as _;
use mesh_core::time::{Timestamp, parse_duration};
use mesh_policy::compose::{ComposeError, ComposeOptions, ServerOverrides, Verifiers};
use mesh_transport_util::SystemClock;
use serde::Serialize;

use super::local::wait_for_store;
use crate::bus::cluster;
use crate::mesh_files::{MeshArgs, MeshFiles};
use crate::project::Project;
use crate::shell::style::WARNING;
use crate::shell::{Exit, Failure, Shell};

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("target").args(["bus", "store_only"]))]
pub(super) struct StoreArgs {
    /// The secret store: a directory of mode 700 that holds password hashes.
    /// Default: .mesh/secrets.
    #[arg(long, value_name = "DIR", requires = "target")]
    store: Option<PathBuf>,
    /// The bus directory, which contains nats-server.conf. Default: .mesh/bus.
    #[arg(long, value_name = "DIR")]
    bus: Option<PathBuf>,
    /// Change only the secret store, for RabbitMQ or an adopted server.
    #[arg(long)]
    store_only: bool,
    /// Do not wait for the server to reload.
    #[arg(long)]
    no_wait: bool,
    /// How long to wait for the server to reload.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration, conflicts_with = "no_wait")]
    timeout: Duration,
}

impl StoreArgs {
    /// Returns the store's path and the bus directory. `project` is called only for a default.
    /// `hint` is for [`Project::default_store`].
    pub(super) fn paths(
        &self,
        project: impl Fn() -> Result<Project, Failure>,
        hint: &str,
    ) -> Result<(PathBuf, Option<BusDir>), Failure> {
        let store = self.store.clone().map_or_else(|| project()?.default_store(hint), Ok)?;
        if self.store_only {
            return Ok((store, None));
        }
        let bus = self.bus.clone().map_or_else(|| project().map(|it| it.bus_dir()), Ok)?;
        // Otherwise a typo would leave revoked users connected.
        if !bus.is_dir() {
            let hint = "check --bus, run `mesh up` first, or pass --store-only for another broker";
            return Err(Failure::new("no such directory", hint).with_location(bus.display()));
        }
        let dir = BusDir::new(bus);
        if cluster::open(&dir)?.is_some() && self.no_wait {
            let hint = "omit it: the command itself sends the change to the members";
            return Err(Failure::new("--no-wait is not available on a cluster", hint));
        }
        Ok((store, Some(dir)))
    }

    pub(super) fn wait(&self, dir: &BusDir, file: Option<Digest>) -> Result<ApplyStatus, Failure> {
        if self.no_wait && file.is_some() {
            Ok(ApplyStatus::NotAwaited)
        } else {
            wait_for_reload(dir, file, self.timeout)
        }
    }
}

#[derive(Debug, Args)]
pub(super) struct DeployArgs {
    #[command(flatten)]
    pub(super) mesh: MeshArgs,
    #[command(flatten)]
    pub(super) store: StoreArgs,
    /// Update the configuration even if some manifests are invalid. Their modules lose access.
    #[arg(long)]
    skip_invalid: bool,
    /// Reuse a secret store that was created for another mesh. Users not listed in the mesh file
    /// lose access.
    #[arg(long)]
    rebind_store: bool,
}

/// How far a change has been applied.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ApplyStatus {
    Live,
    NoServer,
    NotAwaited,
    #[default]
    StoreOnly,
    /// These members of a cluster may still run with an earlier configuration.
    Unconfirmed(Vec<MemberStatus>),
}

impl ApplyStatus {
    pub(crate) fn unconfirmed(&self) -> &[MemberStatus] {
        if let Self::Unconfirmed(members) = self { members } else { &[] }
    }

    /// Fails unless two members of a cluster have confirmed, which a new credential needs.
    pub(crate) fn require_quorum(self) -> Result<Self, Failure> {
        cluster::require(self.unconfirmed(), 1).map(|()| self)
    }

    /// Returns the exit code for a change that removes access, which every member must confirm.
    pub(crate) fn removal_exit(&self) -> Exit {
        if self.unconfirmed().is_empty() { Exit::Success } else { Exit::Failed }
    }

    /// Names the unconfirmed members on stderr, for a command whose stdout is passed on.
    pub(crate) fn print_unconfirmed(&self, shell: &mut Shell) {
        for member in self.unconfirmed() {
            shell.print_note(&format!("{member}, and may still admit old secrets"));
        }
    }
}

impl fmt::Display for ApplyStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
            Self::Live => "the change is live",
            Self::NoServer => "no server is running: the change takes effect when one starts",
            Self::NotAwaited => "did not wait for the reload: check it with `mesh status`",
            Self::StoreOnly => "only the store was changed: compose and apply the configuration",
            Self::Unconfirmed(members) => {
                let risk = "old secrets and permissions may still work on these members";
                writeln!(f, "{WARNING}warning{WARNING:#}: the change is incomplete; {risk}:")?;
                members.iter().try_for_each(|member| writeln!(f, "  {member}"))?;
                if members.iter().any(|member| member.state == MemberState::NeedsRestart) {
                    cluster::RESTART_HINT
                } else {
                    "a running controller retries; `mesh status` warns until each member has confirmed"
                }
            }
        };
        f.write_str(text)
    }
}

/// The mesh files, store and bus directory of one command.
pub(super) struct Deployment<'a> {
    args: &'a DeployArgs,
    pub(super) files: MeshFiles,
    pub(super) store: SecretStore,
    pub(super) dir: Option<BusDir>,
    /// The directory with the server's certificate.
    pub(super) bus_path: PathBuf,
}

impl<'a> Deployment<'a> {
    pub(super) fn open(
        args: &'a DeployArgs,
        purpose: &str,
        rabbitmq_hint: &str,
        shell: &mut Shell,
    ) -> Result<Self, Failure> {
        let (store, dir) = args.store.paths(|| args.mesh.project(), rabbitmq_hint)?;
        let store = wait_for_store(&store, purpose, shell)?;
        let project = args.mesh.project()?;
        let files = project.read_for(store.path(), shell)?;
        if let Some(dir) = &dir {
            cluster::check_members(&project, dir, &files.file.bus)?;
        }
        let bus_path = match &dir {
            Some(dir) => dir.path().to_owned(),
            None if args.store.store.is_none() && project.bus_dir().is_dir() => project.bus_dir(),
            None => PathBuf::new(),
        };
        Ok(Self { args, files, store, dir, bus_path })
    }

    /// Checks, before anything changes, that [`apply`](Self::apply) can succeed for these users.
    pub(super) fn check(&self, changed: &[UserName]) -> Result<(), Failure> {
        let Some(dir) = &self.dir else { return Ok(()) };
        if !self.args.rebind_store {
            self.store.check_mesh(&self.files.file)?;
        }
        let mut options = self.store.compose_options(&self.files.file);
        options.revoked.extend(changed.iter().map(ToString::to_string));
        self.compose(&self.store, &options)?;
        let absent = self.store.absent(&self.files.file);
        Ok(dir.check_writable(&stale_users(&self.store, changed.iter().chain(absent)))?)
    }

    /// Writes a new server configuration and waits for the reload. The configuration uses the
    /// password hashes in `verifiers` (default: the store's), and includes the
    /// `rotated` users even if they were revoked. Also returns the users that were deactivated
    /// because they are no longer in the mesh files.
    ///
    /// If the reload fails, the configuration is rewritten with the store's active secrets.
    pub(super) fn apply(
        &mut self,
        verifiers: Option<&dyn Verifiers>,
        rotated: &[UserName],
    ) -> Result<(ApplyStatus, Vec<UserName>), Failure> {
        let Some(dir) = &self.dir else { return Ok((ApplyStatus::StoreOnly, Vec::new())) };
        let file = &self.files.file;
        let mut options = self.store.compose_options(file);
        options.revoked.retain(|name| !rotated.iter().any(|user| user.as_str() == name));
        let text = self.compose(verifiers.unwrap_or(&self.store), &options)?;
        if self.args.rebind_store {
            self.store.bind(file)?;
        }
        let deactivated = self.store.deactivate_absent(file)?;
        dir.write(&text)?;
        dir.remove_from_fallback(&stale_users(&self.store, rotated))?;
        Cluster::create(&file.bus, dir)?;
        let applied = self.args.store.wait(dir, Some(Digest::compute(&text)));
        let applied = applied.and_then(ApplyStatus::require_quorum).inspect_err(|_| {
            // Roll back, unless another process has rewritten the file in the meantime. If the
            // rollback fails, the next `mesh perm compose` corrects the file.
            if dir.read().is_ok_and(|current| current.as_deref() == Some(text.as_bytes()))
                && let Ok(previous) = self.compose(&self.store, &self.store.compose_options(file))
            {
                let _ = dir.write(&previous);
            }
        })?;
        Ok((applied, deactivated))
    }

    fn compose(
        &self,
        verifiers: &dyn Verifiers,
        options: &ComposeOptions,
    ) -> Result<String, Failure> {
        let mesh = self.files.compose(options)?;
        // Issuing a credential must not disconnect a module whose manifest is being edited.
        let invalid = self.files.manifest_errors(&mesh);
        if !invalid.is_empty() && !self.args.skip_invalid {
            let hint = "fix them, or pass --skip-invalid to remove those modules' accounts";
            return Err(Failure::new(format!("invalid manifests:\n{}", invalid.join("\n")), hint));
        }
        mesh.render_nats(verifiers, &ServerOverrides::default())
            .map_err(|error| compose_failure(&error, &self.store))
    }
}

/// Returns the users whose old secrets must be removed from the fallback configuration, which the
/// supervisor starts with if the composed file is invalid.
pub(super) fn stale_users<'a>(
    store: &'a SecretStore,
    changed: impl IntoIterator<Item = &'a UserName>,
) -> BTreeSet<UserName> {
    store.inactive().chain(changed).cloned().collect()
}

/// Waits until the server has loaded the composed `file`, which is `None` if there is none. On a
/// cluster, the caller decides how many confirmations it needs.
pub(super) fn wait_for_reload(
    dir: &BusDir,
    file: Option<Digest>,
    timeout: Duration,
) -> Result<ApplyStatus, Failure> {
    if let Some(cluster) = cluster::open(dir)? {
        return Ok(match cluster::sync(&cluster, timeout)? {
            members if members.is_empty() => ApplyStatus::Live,
            members => ApplyStatus::Unconfirmed(members),
        });
    }
    let Some(file) = file else { return Ok(ApplyStatus::NoServer) };
    let mut hint = "check `mesh status`, then run the command again to resume".to_owned();
    let reason = match dir.wait(file, timeout)? {
        ReloadStatus::Unsupervised => return Ok(ApplyStatus::NoServer),
        ReloadStatus::Reported(report) if report.outcome == Outcome::Live => {
            return Ok(ApplyStatus::Live);
        }
        ReloadStatus::Reported(report) => {
            format!("{}: {}", report.outcome, report.error.unwrap_or_default())
        }
        ReloadStatus::Replaced => "another process overwrote the file".to_owned(),
        ReloadStatus::TimedOut => format!("the supervisor reported no reload within {timeout:?}"),
        ReloadStatus::Orphaned(pid) => {
            let server =
                pid.map_or_else(|| "the server".to_owned(), |pid| format!("process {pid}"));
            hint = format!("stop {server}, then start `mesh up` or `mesh bus run` again");
            "the supervisor was killed, and its server keeps the old configuration".to_owned()
        }
    };
    Err(Failure::new(format!("the new configuration is not live: {reason}"), hint)
        .with_location(dir.path().display()))
}

pub(crate) fn now() -> Timestamp {
    SystemClock::new().now()
}

pub(super) fn overwrite(replace: bool) -> Overwrite {
    if replace { Overwrite::Replace } else { Overwrite::Never }
}

/// Returns the commands that remove users from RabbitMQ. They are needed because importing
/// definitions never deletes a user.
///
/// Deleting comes first so that a disconnected user cannot reconnect. User names need no quoting.
pub(crate) fn rabbitmq_commands<'a>(
    store: &SecretStore,
    users: impl IntoIterator<Item = &'a UserName>,
) -> Vec<String> {
    let commands = |user| {
        [
            format!("rabbitmqctl delete_user {user}"),
            format!("rabbitmqctl close_all_user_connections {user} revoked"),
        ]
    };
    if store.is_rabbitmq() { users.into_iter().flat_map(commands).collect() } else { Vec::new() }
}

pub(super) fn write_rabbitmq_commands(
    f: &mut fmt::Formatter<'_>,
    commands: &[String],
) -> fmt::Result {
    if !commands.is_empty() {
        writeln!(f, "{WARNING}warning{WARNING:#}: RabbitMQ accepts these users until you run:")?;
    }
    commands.iter().try_for_each(|command| writeln!(f, "  {command}"))
}

pub(crate) fn write_deactivated(f: &mut fmt::Formatter<'_>, users: &[UserName]) -> fmt::Result {
    users.iter().try_for_each(|user| {
        writeln!(f, "{WARNING}deactivated{WARNING:#} {user}: no longer in the mesh files")
    })
}

pub(crate) fn compose_failure(error: &ComposeError, store: &SecretStore) -> Failure {
    let ComposeError::MissingVerifiers(users) = error else {
        return Failure::new(error.to_string(), "run `mesh check` for details");
    };
    match users.iter().try_for_each(|user| store.check_record(user)) {
        Err(corrupt) => corrupt.into(),
        Ok(()) => Failure::new(error.to_string(), "run `mesh perm compose --credentials DIR`"),
    }
}

/// Converts an error for a command that has the `--replace` flag.
pub(super) fn suggest_replace(error: StoreError) -> Failure {
    match error {
        StoreError::FileExists(_) => {
            Failure::new(error.to_string(), "pass --replace to overwrite it")
        }
        error => error.into(),
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        let hint = match error {
            StoreError::NoDirectory(_) => {
                "check the path; `mesh up` or `mkdir -m 700` creates a store"
            }
            StoreError::InsecureDirectory(..) => "run as the store's owner, and use `chmod 700`",
            StoreError::Locked(..) => "try again when that process has finished",
            StoreError::Corrupt(..) => "restore the file, or remove it and issue a new credential",
            StoreError::MeshMismatch { .. } => {
                "check --mesh; if the bus or all nodes were renamed, pass --rebind-store"
            }
            StoreError::AlreadyIssued(_) | StoreError::Revoked(_) => {
                "pass --rotate to issue a new secret"
            }
            StoreError::NoVerifier(_) => "run `mesh credential rotate` to issue a new secret",
            StoreError::UnknownUser(_) => {
                "NATS users are named MODULE.NODE; see `mesh credential list`"
            }
            StoreError::FileExists(_) | StoreError::NotAFile(_) => "choose another path",
            StoreError::Credential(_) => "check the broker's URL",
            _ => "check the path, its permissions and the free disk space",
        };
        Self::new(error.to_string(), hint)
    }
}

impl From<FileError> for Failure {
    fn from(error: FileError) -> Self {
        let hint = match error.source.kind() {
            _ if error.path.ends_with("running.conf") => {
                "run as the supervisor's user, or remove the file while no server is running"
            }
            std::io::ErrorKind::NotFound if error.path.ends_with("cluster.json") => {
                "run `mesh perm compose` to recreate the list, then run this command again"
            }
            std::io::ErrorKind::InvalidData => {
                "run `mesh perm compose` to rewrite nats-server.conf"
            }
            _ => "check the bus directory's permissions and the free disk space",
        };
        Self::new(error.to_string(), hint)
    }
}
