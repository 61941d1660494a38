//! Credentials taken away, whosever they are.

use std::collections::BTreeSet;
use std::fmt;

use mesh_control::folder::{BusFolder, FolderError, TakenOut};
use mesh_control::secrets::{SecretStore, StoreError};
use mesh_core::identity::Principal;
use mesh_core::name::{NodeName, UserName};
use mesh_core::port::Clock as _;
use mesh_transport_util::SystemClock;
use serde::Serialize;

use super::arguments::Kept;
use super::bus::{Reached, untold, wait};
use super::failure::store_failure;
use super::people;
use crate::shell::style::WARNING;
use crate::shell::{Answer, Failure};

/// Takes the credentials of these users away, all of a node's or alone: from the store first, so that nobody composes them again, then from the
/// composed file.
///
/// Rights are only ever taken away: what else stands in the mesh's files by now is not read, and a damaged file of the
/// store stands in nobody's way.
pub(crate) fn take(
    users: &BTreeSet<UserName>,
    with: Option<&NodeName>,
    store: &mut SecretStore,
    kept: &Kept,
) -> Result<Revoked, Failure> {
    kept.bus_is_there()?;
    if let Some(user) = users.iter().find(|user| is_controllers(store, user)) {
        let hint = "`mesh credential rotate` gives the controller another secret, and the one before counts no more";
        return Err(Failure::new(format!("the mesh has no bus without {user}"), hint));
    }
    let now = SystemClock::new().now();
    let (mut changed, mut unknown) = (BTreeSet::new(), BTreeSet::new());
    for user in users {
        match store.revoke(user, with) {
            Ok(counted) => drop(counted.then(|| changed.insert(user.clone()))),
            Err(StoreError::Unknown { .. }) => drop(unknown.insert(user.clone())),
            // It is not known whether it counted. From now on it does not.
            Err(StoreError::Damaged { .. }) => {
                store.write_off(user, now).map_err(|error| store_failure(&error))?;
                changed.insert(user.clone());
            }
            Err(error) => return Err(store_failure(&error)),
        }
    }
    let (reached, gave_way) = match kept.bus() {
        None => (Reached::StoreOnly, false),
        Some(bus) => {
            let folder = BusFolder::at(bus);
            let taken = folder.take_out(users).map_err(|error| not_taken_out(&error, &folder))?;
            // Whom the store knows nothing of would be given a secret when it is composed next.
            for user in taken.found.iter().filter(|user| unknown.contains(*user)) {
                store.write_off(user, now).map_err(|error| store_failure(&error))?;
                changed.insert(user.clone());
            }
            unknown.retain(|user| !taken.found.contains(user));
            (reached(&folder, &taken, kept)?, taken.gave_way)
        }
    };
    if let Some(user) = unknown.first() {
        let what = format!("{} has no credential", shown(user));
        return Err(Failure::new(what, "`mesh credential list` says who has one"));
    }
    let by_hand = if store.is_rabbits() { by_hand(users) } else { Vec::new() };
    let users =
        users.iter().map(|user| One { user: user.to_string(), changed: changed.contains(user) });
    Ok(Revoked { users: users.collect(), reached, gave_way, by_hand })
}

fn reached(folder: &BusFolder, taken: &TakenOut, kept: &Kept) -> Result<Reached, Failure> {
    let Some(written) = taken.written else { return Ok(Reached::NoBus) };
    match kept.patience() {
        None => Ok(Reached::NotWaited),
        Some(patience) => wait(folder, written.digest, patience),
    }
}

/// What takes these users away from a RabbitMQ, which an import never does. It has no rights of a user that is not there:
/// whoever is connected is disconnected after that, so that nobody comes back.
pub(crate) fn by_hand<'u>(users: impl IntoIterator<Item = &'u UserName>) -> Vec<String> {
    // A name has small letters, digits, `-` and `.`: nothing in it means something to a shell.
    let commands = users.into_iter().flat_map(|user| {
        [
            format!("rabbitmqctl delete_user {user}"),
            format!("rabbitmqctl close_all_user_connections {user} revoked"),
        ]
    });
    commands.collect()
}

/// For people.
pub(crate) fn told_by_hand(f: &mut fmt::Formatter<'_>, commands: &[String]) -> fmt::Result {
    if commands.is_empty() {
        return Ok(());
    }
    writeln!(
        f,
        "{WARNING}by hand{WARNING:#}: RabbitMQ takes nobody away by an import; until these were run there, they are let in:"
    )?;
    commands.iter().try_for_each(|command| writeln!(f, "  {command}"))
}

/// The controller's users: without them nothing of the mesh can be changed.
fn is_controllers(store: &SecretStore, user: &UserName) -> bool {
    matches!(store.principal(user), None | Some(Principal::Controller { .. }))
}

/// As people type it.
fn shown(user: &UserName) -> &str {
    user.as_str().strip_prefix("person.").unwrap_or(user.as_str())
}

fn not_taken_out(error: &FolderError, folder: &BusFolder) -> Failure {
    let composed = folder.composed_file();
    match error {
        FolderError::Unreadable { path, .. } if *path == composed => {
            let hint = "the store has noted it: `mesh perm compose` composes the file without them";
            Failure::new(error.to_string(), hint)
        }
        error => untold(error),
    }
}

/// Who was revoked.
#[derive(Debug, Serialize)]
pub(crate) struct Revoked {
    users: Vec<One>,
    reached: Reached,
    /// Whether the composed file was not in force, and gave way to the one that the server runs with.
    gave_way: bool,
    /// What has to be run where RabbitMQ runs, until which they are let in; nothing for a nats-server.
    by_hand: Vec<String>,
}

#[derive(Debug, Serialize)]
struct One {
    user: String,
    /// Whether it counted until now.
    changed: bool,
}

impl Answer for Revoked {
    const SCHEMA: &'static str = "mesh.credential.revoked/1";
}

impl fmt::Display for Revoked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for One { user, changed } in &self.users {
            let already = if *changed { "" } else { " already" };
            writeln!(f, "{user} is revoked{already}")?;
        }
        if self.users.is_empty() {
            writeln!(f, "nobody there has a credential")?;
        }
        if self.gave_way {
            writeln!(
                f,
                "{WARNING}warning{WARNING:#}: the composed file was not in force, and gave way to the one that the server \
                 runs with; `mesh perm compose` composes it again"
            )?;
        }
        writeln!(f, "{}", people::told(self.reached))?;
        told_by_hand(f, &self.by_hand)
    }
}
