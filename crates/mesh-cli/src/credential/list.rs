//! `mesh credential list`.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;

use clap::Args;
use mesh_bus::secrets::{Method, SecretStore, State};
use mesh_core::name::UserName;
use mesh_core::text::Printable;
use serde::Serialize;

use super::deploy::{rabbitmq_commands, write_rabbitmq_commands};
use crate::perm::files::LoadedMesh;
use crate::project::Project;
use crate::shell::style::{FAINT, STRONG, WARNING};
use crate::shell::{CommandOutput, Exit, Failure, Shell};

/// List the users in the secret store. Exits with 1 if the store has corrupt files.
#[derive(Debug, Args)]
pub(super) struct List {
    /// The secret store. Default: .mesh/secrets.
    #[arg(long, value_name = "DIR")]
    store: Option<PathBuf>,
    /// Compare the store with this mesh file, to show missing users and outdated secrets. Default:
    /// the nearest mesh.toml, unless --store is given.
    #[arg(long, value_name = "FILE")]
    mesh: Option<PathBuf>,
}

pub(super) fn run(args: &List, shell: &mut Shell) -> Result<Exit, Failure> {
    let (store, loaded) = match (&args.store, args.mesh.as_deref()) {
        (Some(store), None) => (store.clone(), None),
        (store, mesh) => {
            let project = Project::locate(mesh)?;
            let hint = "pass `--store .mesh/rabbitmq/secrets`, or `--store .mesh/secrets` for NATS";
            let store = store.clone().map_or_else(|| project.default_store(hint), Ok)?;
            let loaded = LoadedMesh::new(project.read_for(&store, shell)?)?;
            (store, Some(loaded))
        }
    };
    let store = SecretStore::open(store, "mesh credential list")?;
    let absent: BTreeSet<_> =
        loaded.iter().flat_map(|loaded| store.absent(&loaded.files.file)).collect();
    let nats_mesh = loaded.as_ref().map(|loaded| &loaded.mesh).filter(|_| !store.is_rabbitmq());
    let outdated: BTreeSet<_> =
        nats_mesh.iter().flat_map(|mesh| store.outdated(Method::from_bus(mesh.bus()))).collect();
    let users = store.records().map(|(user, record)| User {
        user: user.clone(),
        state: match (record.state, nats_mesh) {
            (State::Revoked, _) => "revoked",
            (State::Deactivated, _) => "deactivated",
            _ if absent.contains(user) => "absent",
            (State::Minted, _) => "undelivered",
            (_, None) => "delivered",
            (_, Some(mesh)) if mesh.user(user.as_str()).is_some() => "live",
            _ => "invalid-manifest",
        },
        kind: record.verifier.kind(),
        cost: record.verifier.cost(),
        created: record.created.to_string(),
        recipients: record.recipients.iter().map(ToString::to_string).collect(),
        outdated: outdated.contains(user),
        rotating: record.next.is_some() || record.document.is_some(),
    });
    let people = loaded
        .iter()
        .flat_map(|loaded| &loaded.files.file.people)
        .map(|person| format!("person.{}", person.name));
    let corrupt = store
        .corrupt_files()
        .iter()
        .map(|file| format!("{}: {}", file.path.display(), file.reason));
    let output = Output {
        users: users.collect(),
        without_credential: people.filter(|user| store.record(user).is_none()).collect(),
        corrupt: corrupt.collect(),
        rabbitmq_commands: rabbitmq_commands(&store, store.inactive()),
    };
    shell.print(&output)?;
    Ok(if output.corrupt.is_empty() { Exit::Success } else { Exit::Failed })
}

#[derive(Debug, Serialize)]
struct Output {
    users: Vec<User>,
    without_credential: Vec<String>,
    corrupt: Vec<String>,
    rabbitmq_commands: Vec<String>,
}

#[derive(Debug, Serialize)]
struct User {
    user: UserName,
    state: &'static str,
    kind: &'static str,
    cost: Option<u32>,
    created: String,
    recipients: Vec<String>,
    /// Whether the mesh file configures a different authentication method or bcrypt cost than the
    /// secret uses.
    outdated: bool,
    /// Whether a rotation was interrupted.
    rotating: bool,
}

impl CommandOutput for Output {
    const SCHEMA: &'static str = "mesh.credential.list/2";
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for User { user, state, kind, cost, created, recipients, outdated, rotating } in &self.users
        {
            let cost = cost.map(|cost| format!(" cost {cost}")).unwrap_or_default();
            writeln!(f, "{STRONG}{user}{STRONG:#}: {state}, {kind}{cost}, created {created}")?;
            recipients
                .iter()
                .try_for_each(|key| writeln!(f, "  {FAINT}encrypted to {key}{FAINT:#}"))?;
            for (applies, warning) in [
                (outdated, "the hashing or key settings are outdated"),
                (rotating, "a rotation was interrupted"),
            ] {
                if *applies {
                    writeln!(f, "  {WARNING}warning{WARNING:#}: {warning}; rotate this user")?;
                }
            }
        }
        if self.users.is_empty() {
            writeln!(f, "the store has no users")?;
        }
        self.without_credential
            .iter()
            .try_for_each(|user| writeln!(f, "{STRONG}{user}{STRONG:#}: no credential"))?;
        self.corrupt
            .iter()
            .try_for_each(|file| writeln!(f, "{WARNING}corrupt{WARNING:#}: {}", Printable(file)))?;
        write_rabbitmq_commands(f, &self.rabbitmq_commands)
    }
}
