//! The commands that issue, rotate, revoke and restore credentials.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use mesh_bus::secrets::{
    Method, Overwrite, Rotation, RotationOptions, RotationTarget, SecretStore, State, StoreError,
    StoredVerifier, credential_file_name, prepare_dir,
};
use mesh_core::credential::{Credential, MAX_DOCUMENT_BYTES};
use mesh_core::identity::Principal;
use mesh_core::name::{NameError, NodeName, PersonName, UserName};
use mesh_core::text::Printable;
use mesh_policy::compose::{ComposeOptions, Composition};
use serde::Serialize;

use super::accounts::{CredentialArgs, Format};
use super::deploy::{
    ApplyStatus, DeployArgs, Deployment, StoreArgs, now, overwrite, rabbitmq_commands,
    suggest_replace, write_deactivated, write_rabbitmq_commands,
};
use super::local::wait_for_store;
use crate::project::Project;
use crate::shell::style::WARNING;
use crate::shell::{CommandOutput, Exit, Failure, Shell, input};

const ROTATE_HELP: &str = "\
The new credentials are written to FILE.next and replace the old files after the server has
reloaded. Clients that use an old secret are disconnected and reconnect with the new file. If the
reload fails, the old secrets stay valid. With --no-wait or --store-only, the old files are kept as
FILE.before. Running the command again resumes an interrupted rotation.

Enrolled nodes receive the credentials that are written unencrypted to .mesh/credentials.";

const RABBITMQ_ISSUE_HINT: &str = "\
`mesh apply` writes each person's credential to .mesh/rabbitmq/credentials; for the NATS credential \
that a cutover needs, pass `--store .mesh/secrets --bus .mesh/bus`";
const RABBITMQ_ROTATE_HINT: &str = "\
pass `--store .mesh/rabbitmq/secrets --store-only --credentials .mesh/rabbitmq/credentials` with \
RabbitMQ's --url and --fingerprint, name modules NODE.MODULE, and then run `mesh apply`; for NATS, \
pass `--store .mesh/secrets --bus .mesh/bus`";
const RABBITMQ_STATE_HINT: &str = "\
pass `--store .mesh/rabbitmq/secrets --store-only`, name modules NODE.MODULE, and then run \
`mesh apply`; repeat it with `--store .mesh/secrets --bus .mesh/bus` and MODULE.NODE, or a cutover \
undoes the change";

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("selection").required(true).args(["users", "node"]))]
struct UserArgs {
    /// Login names, such as mail.n1, host.n1, person.ada or controller.
    #[arg(value_name = "USER")]
    users: Vec<UserName>,
    /// Select every user of the mesh on this node.
    #[arg(long, value_name = "NODE")]
    node: Option<NodeName>,
}

impl UserArgs {
    /// Returns the named users, or all users of the node, including those with corrupt records.
    fn resolve(&self, store: &SecretStore) -> BTreeSet<UserName> {
        let Some(node) = &self.node else { return self.users.iter().cloned().collect() };
        let on_node = |user: &&UserName| match store.principal(user) {
            // An attacker who controls the node may also have its enrolment token.
            Some(Principal::Enrolment { token }) => token.is_for_node(node),
            _ => store.node(user).as_ref() == Some(node),
        };
        store.users().filter(on_node).cloned().collect()
    }
}

fn format_of(store: &SecretStore) -> Format {
    if store.is_rabbitmq() { Format::Rabbit } else { Format::Nats }
}

fn unknown_user(user: &UserName) -> Failure {
    Failure::new(
        format!("the mesh has no user {user}"),
        "`mesh credential list` shows the names; `mesh check` validates the user's manifest",
    )
}

/// Issue a credential to a person in the mesh file.
///
/// The credential is handed out only after the server has reloaded its configuration. It is
/// encrypted to the person's key from `mesh operator keygen`, unless --plain is given. An
/// unencrypted credential is never printed.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("form").required(true).args(["recipient", "plain"]))]
pub(super) struct Issue {
    /// The person's name in the mesh file, without the `person.` prefix.
    #[arg(value_name = "PERSON")]
    person: PersonName,
    #[command(flatten)]
    deploy: DeployArgs,
    #[command(flatten)]
    credential: CredentialArgs,
    /// Write an unencrypted file of mode 600.
    #[arg(long, requires = "out")]
    plain: bool,
    /// The file for the credential. Default: stdout.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Replace an existing file.
    #[arg(long, requires = "out")]
    replace: bool,
    /// Replace the person's existing or revoked secret.
    #[arg(long)]
    rotate: bool,
}

pub(super) fn issue(args: &Issue, shell: &mut Shell) -> Result<Exit, Failure> {
    let (name, recipients) = (&args.person, args.credential.recipients()?);
    let purpose = format!("mesh operator issue {name}");
    let deployment = Deployment::open(&args.deploy, &purpose, RABBITMQ_ISSUE_HINT, shell)?;
    let file = &deployment.files.file;
    if !file.people.iter().any(|person| person.name == *name) {
        let entry = format!("people = [{{ name = \"{name}\", tools = […] }}]");
        let hint = format!("add {entry} at the top of the mesh file, and run `mesh apply`");
        return Err(
            Failure::new(format!("the mesh has no person {name}"), hint).with_location(file.file())
        );
    }
    let user = format!("person.{name}")
        .parse()
        .map_err(|error: NameError| Failure::new(error.to_string(), "use a shorter name"))?;
    let target = RotationTarget {
        user,
        principal: Principal::Person { name: name.clone() },
        file: args.out.clone(),
    };
    let format = format_of(&deployment.store);
    let options = RotationOptions {
        method: if format == Format::Rabbit { Method::Rabbit } else { Method::from_bus(&file.bus) },
        endpoint: &args.credential.endpoint_for(format, file, &deployment.bus_path)?,
        recipients: &recipients,
        replace_secret: args.rotate,
        overwrite: overwrite(args.replace),
    };
    run_rotation(deployment, vec![target], options, Report::new("issued"), shell)
}

/// Replace the secrets of users. A revoked user who is named explicitly is reactivated.
#[derive(Debug, Args)]
#[command(after_help = ROTATE_HELP)]
pub(super) struct Rotate {
    #[command(flatten)]
    users: UserArgs,
    #[command(flatten)]
    deploy: DeployArgs,
    /// The directory for the credential files, which get mode 600. Default: .mesh/credentials.
    #[arg(long, value_name = "DIR")]
    credentials: Option<PathBuf>,
    #[command(flatten)]
    credential: CredentialArgs,
}

pub(super) fn rotate(args: &Rotate, shell: &mut Shell) -> Result<Exit, Failure> {
    let (recipients, project) = (args.credential.recipients()?, args.deploy.mesh.project()?);
    project.refuse_during_cutover("rotate credentials")?;
    let deployment =
        Deployment::open(&args.deploy, "mesh credential rotate", RABBITMQ_ROTATE_HINT, shell)?;
    let (store, format) = (&deployment.store, format_of(&deployment.store));
    if format == Format::Rabbit && deployment.dir.is_some() {
        let hint =
            "use --store-only, then run `mesh perm compose --format rabbit` and import the result";
        return Err(Failure::new("a RabbitMQ store has no bus directory", hint));
    }
    // Revoked users are included, because a rotation reactivates them.
    let enrolments = store.compose_options(&deployment.files.file).enrolments;
    let mesh = deployment.files.compose(&ComposeOptions { enrolments, ..Default::default() })?;
    let credentials = args.credentials.clone().unwrap_or_else(|| project.credentials_dir());
    let mut report = Report::new("rotated");
    let mut targets = Vec::new();
    for (user, principal) in select_for_rotation(&args.users, store, &mesh, &mut report)? {
        if matches!(principal, Principal::Enrolment { .. }) {
            return Err(Failure::new(
                format!("{user} is a single-use token"),
                "issue a new one with `mesh node token`",
            ));
        }
        if let Principal::Host { node } = &principal
            && project.controller_dir().exists()
        {
            let hint = format!("use `mesh node token {node} --replace`, or name only modules");
            return Err(Failure::new(format!("a rotation would lock out {user}"), hint));
        }
        if let Some(key) = store.record(user.as_str()).and_then(|record| record.recipients.first())
            && recipients.is_empty()
        {
            let message =
                format!("the credential of {user} is encrypted and would become plain text");
            return Err(Failure::new(message, format!("pass --recipient {key}")));
        }
        let file =
            credentials.join(credential_file_name(&user, &principal, !recipients.is_empty()));
        check_owner(&file, &principal)?;
        targets.push(RotationTarget { user, principal, file: Some(file) });
    }
    let options = RotationOptions {
        method: format.method(&mesh),
        endpoint: &args.credential.endpoint_for(
            format,
            mesh.mesh().file(),
            &deployment.bus_path,
        )?,
        recipients: &recipients,
        replace_secret: true,
        overwrite: Overwrite::Replace,
    };
    prepare_dir(&credentials)?;
    run_rotation(deployment, targets, options, report, shell)
}

fn select_for_rotation(
    args: &UserArgs,
    store: &SecretStore,
    mesh: &Composition,
    report: &mut Report,
) -> Result<Vec<(UserName, Principal)>, Failure> {
    let users: Vec<_> = format_of(store).users(mesh).collect();
    let find = |name: &UserName| {
        users
            .iter()
            .find(|(other, _)| other == name)
            .map(|(_, user)| (name.clone(), user.principal().clone()))
    };
    let Some(node) = &args.node else {
        return args
            .resolve(store)
            .iter()
            .map(|user| find(user).ok_or_else(|| unknown_user(user)))
            .collect();
    };
    let file = mesh.mesh().file();
    if !file.nodes.contains(node) {
        return Err(Failure::new(format!("the mesh has no node {node}"), "check the mesh file"));
    }
    // Otherwise the secret of a module with an invalid manifest would silently stay valid.
    let absent: BTreeSet<_> = store.absent(file).collect();
    let is_missed = |user: &&UserName| {
        store.active(user.as_str()).is_some() && find(user).is_none() && !absent.contains(user)
    };
    if let Some(user) = args.resolve(store).iter().find(is_missed) {
        let hint = "fix its manifest, or revoke it with `mesh credential revoke`";
        return Err(Failure::new(format!("{user} has an active secret but no account"), hint));
    }
    let mut selected = Vec::new();
    for (name, user) in users.iter().filter(|(_, user)| !user.account().is_federation()) {
        let on_node = matches!(user.principal(), Principal::Module { node: own, .. } | Principal::Host { node: own } | Principal::Builder { node: own } if own == node);
        match store.state(name.as_str()) {
            _ if !on_node => {}
            Some(State::Revoked) => report.skip(name, "it is revoked"),
            _ => selected.push((name.clone(), user.principal().clone())),
        }
    }
    Ok(selected)
}

/// Checks that an existing file is not the credential of another principal.
fn check_owner(file: &Path, principal: &Principal) -> Result<(), Failure> {
    let existing = input::read_truncated(file, MAX_DOCUMENT_BYTES)
        .ok()
        .and_then(|bytes| Credential::parse(bytes).ok());
    match (existing.as_ref().map(Credential::principal), principal) {
        // All instances of the controller share its users.
        (Some(Principal::Controller { .. }), Principal::Controller { .. }) => Ok(()),
        (Some(owner), _) if owner != principal => Err(Failure::new(
            format!("contains the credential of {owner}"),
            "move it, or use another directory",
        )
        .with_location(file.display())),
        _ => Ok(()),
    }
}

fn run_rotation(
    mut deployment: Deployment<'_>,
    targets: Vec<RotationTarget>,
    options: RotationOptions<'_>,
    mut report: Report,
    shell: &mut Shell,
) -> Result<Exit, Failure> {
    let users: Vec<UserName> = targets.iter().map(|target| target.user.clone()).collect();
    deployment.check(&users)?;
    let replaces_secrets = options.replace_secret;
    let mut rotation =
        Rotation::stage(&mut deployment.store, targets, options, now()).map_err(suggest_replace)?;
    let verifiers = rotation.verifiers(&deployment.store);
    (report.applied, report.deactivated) = deployment.apply(Some(&verifiers), &users)?;
    let unconfirmed = matches!(report.applied, ApplyStatus::NotAwaited | ApplyStatus::StoreOnly);
    for issued in rotation.commit(&mut deployment.store, unconfirmed, now())? {
        let RotationTarget { user, file, .. } = issued.target;
        // The arguments guarantee that a credential without a file is encrypted.
        report.encrypted = file.is_none().then(|| issued.document.expose().to_owned());
        report.users.push(UserChange { user, changed: true, file, previous: issued.previous });
    }
    shell.print(&report)?;
    if report.encrypted.is_some() {
        report.applied.print_unconfirmed(shell);
    }
    rotation.finish(&mut deployment.store)?;
    Ok(report.exit(replaces_secrets))
}

/// Revoke credentials and close their connections.
///
/// --node also revokes the node's enrolment tokens.
///
/// The users are removed directly from the server's configuration, so invalid mesh files and
/// corrupt store records cannot block a revocation. They stay revoked until `restore` or `rotate`
/// names them. On a cluster, the exit code is 1 unless every member has confirmed the revocation.
#[derive(Debug, Args)]
pub(super) struct Revoke {
    #[command(flatten)]
    users: UserArgs,
    #[command(flatten)]
    store: StoreArgs,
}

pub(super) fn revoke(args: &Revoke, shell: &mut Shell) -> Result<Exit, Failure> {
    let (store, dir) = args.store.paths(|| Project::locate(None), RABBITMQ_STATE_HINT)?;
    let mut store = wait_for_store(&store, "mesh credential revoke", shell)?;
    let users = args.users.resolve(&store);
    if let Some(user) = users
        .iter()
        .find(|user| matches!(store.principal(user), None | Some(Principal::Controller { .. })))
    {
        let hint = match store.principal(user) {
            Some(_) => "the controller can only be rotated; use `mesh credential rotate`",
            None => "users are MODULE.NODE, host.NODE, builder.NODE and person.NAME",
        };
        return Err(Failure::new(format!("cannot revoke {user}"), hint));
    }

    // The store is updated first, so that a later `mesh perm compose` cannot bring the users back.
    let mut report = Report::new("revoked");
    let mut unknown = BTreeSet::new();
    for user in &users {
        let changed = match store.revoke(user, args.users.node.as_ref()) {
            Err(StoreError::UnknownUser(_)) => unknown.insert(user),
            Err(StoreError::Corrupt(..)) => store.force_revoke(user, now()).map(|()| true)?,
            result => result?,
        };
        report.push(user, changed);
    }
    if let Some(dir) = dir {
        let removal = dir.remove_users(&users)?;
        // Record these users as revoked, or the next `mesh perm compose` would generate new secrets
        // for them.
        for user in removal.removed.iter().filter(|user| unknown.remove(*user)) {
            store.force_revoke(user, now())?;
        }
        report.reverted = removal.reverted;
        report.applied = args.store.wait(&dir, removal.file)?;
    }
    if let Some(user) = unknown.pop_first() {
        report.applied.print_unconfirmed(shell);
        return Err(StoreError::UnknownUser(user.clone()).into());
    }
    report.rabbitmq_commands = rabbitmq_commands(&store, &users);
    shell.print(&report).map(|()| report.exit(true))
}

/// Reactivate the old credentials of users that were revoked or removed from the mesh file.
///
/// --node skips users who were revoked individually rather than with their node. If a credential
/// may have leaked, rotate it instead of restoring it.
#[derive(Debug, Args)]
pub(super) struct Restore {
    #[command(flatten)]
    users: UserArgs,
    #[command(flatten)]
    deploy: DeployArgs,
}

pub(super) fn restore(args: &Restore, shell: &mut Shell) -> Result<Exit, Failure> {
    let mut deployment =
        Deployment::open(&args.deploy, "mesh credential restore", RABBITMQ_STATE_HINT, shell)?;
    let (store, mesh) = (&deployment.store, deployment.files.compose(&ComposeOptions::default())?);
    let listed: BTreeSet<UserName> = format_of(store).users(&mesh).map(|(name, _)| name).collect();
    let (mut report, mut users) = (Report::new("restored"), Vec::new());
    // Every user is checked before the first is restored.
    for user in args.users.resolve(store) {
        let record = store.record(user.as_str());
        let has_verifier = record.is_some_and(|record| record.verifier != StoredVerifier::None);
        match &args.users.node {
            None if !listed.contains(&user) => return Err(unknown_user(&user)),
            None if !has_verifier => return Err(StoreError::NoVerifier(user).into()),
            Some(_) if record.is_none_or(|record| record.state.is_active()) => {}
            Some(_) if !listed.contains(&user) => report.skip(&user, "it is not in the mesh files"),
            Some(_) if !has_verifier => report.skip(&user, "no verifier is stored"),
            Some(node) if !store.is_restorable_with(&user, node) => {
                report.skip(&user, "it was revoked by name");
            }
            _ => users.push(user),
        }
    }
    deployment.check(&users)?;
    for user in &users {
        report.push(user, deployment.store.restore(user)?);
    }
    (report.applied, report.deactivated) = deployment.apply(None, &[])?;
    shell.print(&report).map(|()| report.exit(false))
}

/// The output of all commands in this module, and of `mesh node remove`.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    action: &'static str,
    pub(crate) users: Vec<UserChange>,
    skipped: Vec<SkippedUser>,
    /// The encrypted credential, if it was not written to a file.
    encrypted: Option<String>,
    pub(crate) applied: ApplyStatus,
    /// Whether nats-server.conf was reset to the running configuration, because the server had not
    /// loaded it.
    reverted: bool,
    deactivated: Vec<UserName>,
    pub(crate) rabbitmq_commands: Vec<String>,
}

#[derive(Debug, Serialize)]
pub(crate) struct UserChange {
    user: UserName,
    changed: bool,
    file: Option<PathBuf>,
    previous: Option<PathBuf>,
}

#[derive(Debug, Serialize)]
struct SkippedUser {
    user: UserName,
    reason: &'static str,
}

impl Report {
    pub(crate) fn new(action: &'static str) -> Self {
        Self { action, ..Self::default() }
    }

    pub(crate) fn push(&mut self, user: &UserName, changed: bool) {
        self.users.push(UserChange { user: user.clone(), changed, file: None, previous: None });
    }

    /// Returns the exit code. Deactivating a user removes access, whatever the command.
    fn exit(&self, removes_access: bool) -> Exit {
        let needs_all = removes_access || !self.deactivated.is_empty();
        if needs_all { self.applied.removal_exit() } else { Exit::Success }
    }

    fn skip(&mut self, user: &UserName, reason: &'static str) {
        self.skipped.push(SkippedUser { user: user.clone(), reason });
    }
}

impl CommandOutput for Report {
    const SCHEMA: &'static str = "mesh.credential.change/1";
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Printed alone, so that the output can be passed on as it is.
        if let Some(encrypted) = &self.encrypted {
            return f.write_str(encrypted);
        }
        for UserChange { user, changed, file, previous } in &self.users {
            write!(f, "{} {user}{}", self.action, if *changed { "" } else { " (unchanged)" })?;
            for (label, path) in [(":", file), ("; the old credential is in", previous)] {
                path.iter().try_for_each(|path| {
                    write!(f, "{label} {}", Printable(&path.to_string_lossy()))
                })?;
            }
            writeln!(f)?;
        }
        self.skipped
            .iter()
            .try_for_each(|SkippedUser { user, reason }| writeln!(f, "skipped {user}: {reason}"))?;
        if self.users.is_empty() {
            writeln!(f, "no user was {}", self.action)?;
        }
        if self.reverted {
            writeln!(
                f,
                "{WARNING}warning{WARNING:#}: the server had not loaded the composed file, so it was reverted"
            )?;
        }
        writeln!(f, "{}", self.applied)?;
        write_deactivated(f, &self.deactivated)?;
        write_rabbitmq_commands(f, &self.rabbitmq_commands)
    }
}
