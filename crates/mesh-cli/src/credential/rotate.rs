//! `mesh credential rotate`.

use std::fmt;
use std::path::{Path, PathBuf};

use clap::Args;
use mesh_control::compose::{Composition, More};
use mesh_control::secrets::{Overwrite, SecretStore, State, document_name};
use mesh_core::credential::{Credential, MAX_DOCUMENT_BYTES};
use mesh_core::identity::Principal;
use mesh_core::name::{NodeName, UserName};
use mesh_core::port::Clock as _;
use mesh_core::text::Printable;
use mesh_transport_util::SystemClock;
use serde::Serialize;

use super::chosen::{Chosen, node_of};
use crate::mesh_files::MeshFiles;
use crate::operator::{self, Handing, Places, Reached, Recomposed};
use crate::perm::{self, Account, Format};
use crate::shell::{Answer, Exit, Failure, Shell, input};

const AFTER_HELP: &str = "\
In this order: other secrets are minted; their credentials are written beside those before (`.next`, mode 600); the
server's file is composed with them, and swapped; the server says that it runs with it. Only then do they take the
place of those before, and it is told here. Whoever is connected with the secret before is disconnected by the reload,
and comes back with the file that is there a moment later. Where the server does not run with it, those before go on
counting. Where nobody waits for a server, the ones before are kept as `.before`. Broken off anywhere, the same
command again goes on.";

/// Give others credentials in the place of those that they have, which count no more.
///
/// Also to who was revoked, if named. A person is named as well: `person.ada`.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Rotate {
    #[command(flatten)]
    chosen: Chosen,
    #[command(flatten)]
    places: Places,
    /// Where the credentials are written, each in a file of mode 600. The ones before are replaced once these count.
    #[arg(long, value_name = "DIR")]
    credentials: PathBuf,
    /// The key that they are sealed to (`age1…`), or several; plain, if not given.
    #[arg(long, value_name = "KEY")]
    recipient: Vec<String>,
    #[command(flatten)]
    at: operator::At,
}

pub(super) fn run(asked: &Rotate, shell: &mut Shell) -> Result<Exit, Failure> {
    let places = &asked.places;
    let recipients = operator::recipients(&asked.recipient)?;
    places.kept.bus_is_there()?;
    let files = places.at.read()?;
    let mut store = places.kept.open(&asked.chosen.told("rotate"))?;
    let format = Format::of_store(&store);
    if format == Format::Rabbit && places.kept.bus().is_some() {
        let hint = "--store-only in place of --bus; then `mesh perm compose --format rabbit`, and import that";
        return Err(Failure::new("the store is RabbitMQ's, which has no such folder", hint));
    }
    let mesh = files.compose(&More::default())?;
    let (accounts, skipped) = chosen(&asked.chosen, format, &mesh, &store, &files)?;
    if let Some(account) = accounts.iter().find(|account| account.enrolment.is_some()) {
        let hint =
            "take it out of the mesh file, and put another token there, with an id of its own";
        return Err(Failure::new(
            format!("{} is a token, which is spent once", account.name),
            hint,
        ));
    }
    if recipients.is_empty() {
        stays_sealed(&accounts, &store)?;
    }
    let home = places.kept.bus().unwrap_or(Path::new(""));
    let endpoint = asked.at.endpoint(&files.file.bus, home)?;
    let file = |account: &Account| {
        asked.credentials.join(document_name(
            &account.name,
            &account.principal,
            !recipients.is_empty(),
        ))
    };
    let to: Vec<PathBuf> = accounts.iter().map(file).collect();
    let handings = accounts.iter().zip(&to).map(|(account, file)| Handing {
        user: &account.name,
        principal: &account.principal,
        file: Some(file),
        recipients: &recipients,
        endpoint: &endpoint,
    });
    let handings: Vec<Handing<'_>> = handings.collect();
    // Before anything changes: a secret that can't be handed over, or not composed, takes no other's place.
    perm::made(&asked.credentials)?;
    mesh_control::secrets::sweep(&asked.credentials);
    for (handing, file) in handings.iter().zip(&to) {
        may_replace(handing, file)?;
    }
    let names: Vec<UserName> = accounts.iter().map(|account| account.name.clone()).collect();
    operator::may_recompose(&files, &store, places, &names)?;
    let (method, now) = (format.method(&mesh), SystemClock::new().now());
    let mut all = Vec::with_capacity(accounts.len());
    for handing in &handings {
        // What was broken off goes on: another secret would be one more disconnection.
        let ready = match handing.begun(&store, method) {
            Some(ready) => ready,
            None => {
                let minted = store.prepare(handing.user, method, now);
                let minted = minted.map_err(|error| operator::store_failure(&error))?;
                handing.write(&mut store, &minted)?
            }
        };
        all.push(ready);
    }
    let Recomposed { reached, gone } = operator::recompose(&files, &mut store, places, &names)?;
    // From here on they count, whoever composes.
    for (handing, ready) in handings.iter().zip(&mut all) {
        handing.note(&mut store, ready)?;
    }
    let mut handed = Vec::new();
    for ((handing, ready), file) in handings.iter().zip(&mut all).zip(&to) {
        let before = handing
            .swap(ready, Overwrite::Replace, reached)?
            .map(|before| before.display().to_string());
        let (user, file) = (handing.user.to_string(), file.display().to_string());
        handed.push(Handed { user, file, before });
    }
    shell.answer(&Rotated { users: handed, skipped, reached, gone })?;
    for (handing, ready) in handings.iter().zip(&all) {
        handing.told(&mut store, ready)?;
    }
    Ok(Exit::Good)
}

/// That nobody's credential that was sealed is written plain, because a key was not named again.
fn stays_sealed(accounts: &[Account], store: &SecretStore) -> Result<(), Failure> {
    for account in accounts {
        let record = store.record(account.name.as_str());
        let Some(key) = record.and_then(|record| record.sealed_to.first()) else { continue };
        let hint = format!(
            "name the keys again: `--recipient {key}`; a person's is made plain by `mesh operator issue --rotate --plain`"
        );
        let what = format!("the credential of {} is sealed, and would be plain", account.name);
        return Err(Failure::new(what, hint));
    }
    Ok(())
}

/// That what is there may go: it is nobody else's credential.
fn may_replace(handing: &Handing<'_>, file: &Path) -> Result<(), Failure> {
    handing.may_write(Overwrite::Replace)?;
    let there = input::upto(file, MAX_DOCUMENT_BYTES).ok();
    let there = there.and_then(|bytes| Credential::parse(bytes).ok());
    match there {
        Some(there) if !is_of(&there, handing.principal) => {
            let what = format!("it is the credential of {}", there.principal());
            Err(Failure::new(what, "name another folder, or move it away").at(file.display()))
        }
        _ => Ok(()),
    }
}

/// Who is given another secret; and who of the node is not, since they are revoked.
fn chosen(
    asked: &Chosen,
    format: Format,
    mesh: &Composition,
    store: &SecretStore,
    files: &MeshFiles,
) -> Result<(Vec<Account>, Vec<String>), Failure> {
    let all = format.everybody(mesh)?;
    if let Some(node) = &asked.node {
        let on_it =
            all.into_iter().filter(|one| !one.inside && node_of(&one.principal) == Some(node));
        let revoked = |one: &Account| {
            store.record(one.name.as_str()).is_some_and(|record| record.state == State::Revoked)
        };
        let (skipped, accounts) = on_it.partition::<Vec<_>, _>(revoked);
        left_out(node, (&accounts, &skipped), store, files)?;
        if !files.file.nodes.contains(node) {
            let what = format!("the mesh has no node {node}");
            return Err(Failure::new(what, "see how the mesh file writes it").at(files.file.file()));
        }
        return Ok((accounts, skipped.into_iter().map(|one| one.name.to_string()).collect()));
    }
    let find = |user: &UserName| {
        let found = all.iter().find(|one| one.name == *user).cloned();
        found.ok_or_else(|| {
            let hint = "`mesh credential list` says who has one; of a module, see that `mesh check` finds nothing in its \
                        manifest";
            Failure::new(format!("the mesh has no user {user}"), hint).at(files.file.file())
        })
    };
    let mut accounts: Vec<Account> = asked.user.iter().map(find).collect::<Result<_, _>>()?;
    accounts.sort_by(|a, b| a.name.cmp(&b.name));
    accounts.dedup();
    Ok((accounts, Vec::new()))
}

/// That nobody of the node has a secret that counts and is not composed, as where a manifest is refused: it would stay
/// good, and whoever rotates all of a node takes it for gone.
fn left_out(
    node: &NodeName,
    (accounts, skipped): (&[Account], &[Account]),
    store: &SecretStore,
    files: &MeshFiles,
) -> Result<(), Failure> {
    let composed = |user: &UserName| accounts.iter().chain(skipped).any(|one| one.name == *user);
    let kept = store.records().filter(|(user, record)| {
        // Of who is revoked or has left nothing counts.
        matches!(record.state, State::Minted | State::Live)
            && store.node(user).as_ref() == Some(node)
            && !composed(user)
            // Who is no longer in the mesh file leaves with what is composed next.
            && !store.absent(&files.file).any(|gone| gone == *user)
    });
    let users: Vec<String> = kept.map(|(user, _)| user.to_string()).collect();
    if users.is_empty() {
        return Ok(());
    }
    let what = format!(
        "of node {node} these have a secret, and no account is composed for them: {}",
        users.join(", ")
    );
    Err(Failure::new(
        what,
        "mend the manifest (`mesh check` shows what is wrong), or `mesh credential revoke` them",
    ))
}

/// Instances of the controller share its users.
fn is_of(credential: &Credential, principal: &Principal) -> bool {
    match (credential.principal(), principal) {
        (Principal::Controller { .. }, Principal::Controller { .. }) => true,
        (one, other) => one == other,
    }
}

#[derive(Debug, Serialize)]
struct Rotated {
    users: Vec<Handed>,
    /// Users of the node that are revoked, and stay so.
    skipped: Vec<String>,
    reached: Reached,
    /// Users whom the mesh's files no longer name: what they had counts no more.
    gone: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Handed {
    user: String,
    file: String,
    /// Where the one before stays, which may still be what the broker takes.
    #[serde(skip_serializing_if = "Option::is_none")]
    before: Option<String>,
}

impl Answer for Rotated {
    const SCHEMA: &'static str = "mesh.credential.rotated/1";
}

impl fmt::Display for Rotated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Handed { user, file, before } in &self.users {
            let file = Printable(file);
            match before {
                None => writeln!(
                    f,
                    "{file}: the credential of {user}, and the one before counts no more"
                )?,
                Some(before) => writeln!(
                    f,
                    "{file}: the credential of {user}; the one before, which may count until then, is {}",
                    Printable(before)
                )?,
            }
        }
        for user in &self.skipped {
            writeln!(f, "{user} stays revoked")?;
        }
        writeln!(f, "{}", operator::told(self.reached))?;
        operator::told_gone(f, &self.gone)
    }
}
