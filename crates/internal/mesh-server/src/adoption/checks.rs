//! The checks that need the server's monitoring port. Each returns its findings, so an empty result
//! is a pass.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use mesh_core::name::SeatName;
use mesh_core::topology::{SeatAddress, StreamName};
use mesh_manifest::{Bus, Isolation};
use mesh_policy::compose::{Account, User};
use serde::Serialize;

use crate::monitor::{ConnectionInfo, ConsumerInfo, Snapshot, StreamInfo};

/// A failed check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// A stable identifier, such as `no-tls`.
    pub code: &'static str,
    /// A description of the failure. It may contain text from the server.
    pub message: String,
    /// The operator's next step.
    pub hint: &'static str,
}

impl Finding {
    /// Creates a finding.
    #[must_use]
    pub fn new(code: &'static str, message: impl Into<String>, hint: &'static str) -> Self {
        Self { code, message: message.into(), hint }
    }
}

/// The accounts of a server that belong to the mesh.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ManagedAccounts {
    /// The account names, including the prefix.
    pub names: BTreeSet<String>,
    /// The account that holds the streams.
    pub streams: String,
    controllers: [String; 2],
}

impl ManagedAccounts {
    /// Returns the accounts of the bus, plus the realm accounts that `users` belong to.
    #[must_use]
    pub fn new(bus: &Bus, users: &[User]) -> Self {
        let name = |account: Account| format!("{}{account}", bus.account_prefix.as_str());
        let own = match bus.isolation {
            Isolation::Split => [Account::Bus, Account::Edge],
            Isolation::OneAccount => [Account::Mesh; 2],
        };
        Self {
            names: own.into_iter().chain(users.iter().map(User::account)).map(name).collect(),
            streams: name(own[0]),
            controllers: [bus.controller_user(), bus.controller_edge_user()],
        }
    }
}

/// The limits that a shared server must support.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerRequirements {
    /// The combined size limit of the streams, in bytes.
    pub storage: u64,
    /// The longest deduplication window of a stream.
    pub duplicate_window: Duration,
    /// The largest number of unacknowledged deliveries of a consumer.
    pub max_ack_pending: u64,
}

/// Checks that the mesh's accounts can be added to a server that does not have them yet.
#[must_use]
pub fn check_shared_server(
    snapshot: &Snapshot,
    accounts: &ManagedAccounts,
    required: ServerRequirements,
) -> Vec<Finding> {
    const OWN_SERVER: &str = "run a separate server for the mesh";
    let server = &snapshot.server;
    let mut findings = Vec::new();
    let mut fail = |code, message: &str, hint| findings.push(Finding::new(code, message, hint));

    if let Some(global) = snapshot.streams.get("$G").filter(|streams| !streams.is_empty()) {
        let messages: u64 = global.iter().map(|stream| stream.state.messages).sum();
        let message =
            format!("the global account $G has {} streams with {messages} messages", global.len());
        let hint =
            "move those streams to a named account, or they will be lost at the next restart";
        fail("global-data", &message, hint);
    }
    let clients =
        snapshot.connections.iter().filter(|client| matches!(&*client.account, "$G" | "")).count();
    let hint = "create users for these clients in a named account, or they will lose access";
    if clients > 0 {
        fail("global-clients", &format!("the global account $G has {clients} clients"), hint);
    }
    if !server.auth_required {
        fail("anonymous", "authentication is not required", hint);
    }
    if !server.trusted_operators_jwt.is_empty() || !server.trusted_operators_claim.is_empty() {
        fail("operator-mode", "the server uses JWT accounts", "set `creds` under `[bus.adopted]`");
    }

    if let Some(total) = server.jetstream["config"]["max_storage"].as_u64() {
        let statistic = |key: &str| server.jetstream["stats"][key].as_u64().unwrap_or(0);
        let free = total.saturating_sub(statistic("storage").max(statistic("reserved_storage")));
        if free < required.storage {
            let message =
                format!("the streams need {} bytes, but {free} are free", required.storage);
            fail("insufficient-storage", &message, "raise JetStream's storage limit");
        }
    }
    for name in accounts.names.iter().filter(|name| snapshot.accounts.contains(name)) {
        let hint = "choose another `account_prefix` under `[bus]`";
        fail("account-exists", &format!("account {name} already exists"), hint);
    }
    for (account, claim) in seat_claims(snapshot) {
        let message = format!("account {account} already hosts a mesh's bus: {claim}");
        fail("seat-taken", &message, OWN_SERVER);
    }
    findings.extend(check_limits(snapshot, required));
    findings
}

/// Checks the server's limits on streams and consumers, except for storage.
#[must_use]
pub fn check_limits(snapshot: &Snapshot, required: ServerRequirements) -> Vec<Finding> {
    let server = &snapshot.server;
    let limit = |key: &str| server.jetstream["limits"][key].as_u64().filter(|limit| *limit > 0);
    let exceeded = |code, name: &str, actual: String, needed: String| {
        let message = format!("{name} is {actual}, but the mesh needs {needed}");
        Finding::new(code, message, "raise this limit in the server's configuration")
    };
    let mut findings = Vec::new();
    if let Some(actual) = limit("max_ack_pending").filter(|it| *it < required.max_ack_pending) {
        let needed = required.max_ack_pending.to_string();
        findings.push(exceeded("max-ack-pending", "max_ack_pending", actual.to_string(), needed));
    }
    let window = limit("max_duplicate_window");
    let needed = required.duplicate_window;
    findings.extend(window.map(Duration::from_nanos).filter(|it| *it < needed).map(|actual| {
        exceeded(
            "duplicate-window",
            "duplicate_window",
            format!("{actual:?}"),
            format!("{needed:?}"),
        )
    }));
    findings
}

/// Returns a warning if the server confirms messages before they are on disk.
#[must_use]
pub fn sync_warning(snapshot: &Snapshot) -> Option<&'static str> {
    (snapshot.server.jetstream["config"]["sync_always"] != true)
        .then_some("sync_interval is not `always`, so a power failure can lose confirmed events")
}

/// Checks that rewriting the accounts file would not take over another application's account.
///
/// `written` has the names of the accounts that the mesh has written so far.
#[must_use]
pub fn check_new_accounts(
    now: &Snapshot,
    written: &BTreeSet<String>,
    accounts: &ManagedAccounts,
) -> Vec<Finding> {
    let is_foreign = |name: &&String| now.accounts.contains(name) && !written.contains(*name);
    let hint = "rename that account or, if it is one that the mesh no longer uses, reload the server and retry";
    let finding = |name| {
        Finding::new(
            "account-exists",
            format!("account {name} already exists and does not belong to the mesh"),
            hint,
        )
    };
    accounts.names.iter().filter(is_foreign).map(finding).collect()
}

/// Returns each account that holds the broker seat, with its stored claim.
fn seat_claims(snapshot: &Snapshot) -> impl Iterator<Item = (&str, &str)> {
    let seat = SeatAddress::new(SeatName::broker()).stream();
    streams(snapshot).filter(move |(_, stream)| stream.name == seat).map(|(account, stream)| {
        (account, stream.config["description"].as_str().unwrap_or("unknown"))
    })
}

/// Checks that the mesh's accounts exist, have no client except the controller, and have never
/// stored or delivered a message.
#[must_use]
pub fn check_idle(snapshot: &Snapshot, accounts: &ManagedAccounts) -> Vec<Finding> {
    let missing = accounts.names.iter().filter(|name| !snapshot.accounts.contains(name));
    let hint = "include the mesh's accounts and reload the server";
    let mut findings: Vec<_> = missing
        .map(|name| Finding::new("account-missing", format!("account {name} does not exist"), hint))
        .collect();
    let mut report_traffic = |message| {
        findings.push(Finding::new(
            "not-idle",
            message,
            "keep the mesh on its current broker for now",
        ));
    };
    for ConnectionInfo { cid, authorized_user: user, account, .. } in &snapshot.connections {
        let is_controller = accounts.controllers.contains(user);
        if accounts.names.contains(account) && !is_controller {
            report_traffic(format!("user {user:?} is connected to {account} (connection {cid})"));
        }
    }
    for (account, StreamInfo { name, state, consumer_detail, .. }) in streams(snapshot) {
        // The controller keeps its declarations on both brokers.
        let is_prepared =
            name == StreamName::Nodes.as_str() || SeatAddress::from_stream_name(name).is_some();
        if !accounts.names.contains(account) || is_prepared {
            continue;
        }
        for consumer in
            consumer_detail.iter().filter(|consumer| consumer.delivered.consumer_seq > 0)
        {
            report_traffic(format!(
                "{account}/{name}/{} has delivered {} messages",
                consumer.name, consumer.delivered.consumer_seq
            ));
        }
        if state.last_seq > 0 {
            report_traffic(format!("{account}/{name} has received {} messages", state.last_seq));
        }
    }
    findings
}

/// Checks that no account, stream, consumer or connection of another application was recreated,
/// reconfigured, rewound or closed by the server. Ordinary traffic and clients that disconnect are
/// allowed.
#[must_use]
pub fn check_unchanged(
    before: &Snapshot,
    after: &Snapshot,
    accounts: &ManagedAccounts,
) -> Vec<Finding> {
    const CLOSED_BY_CLIENT: [&str; 4] =
        ["Client Closed", "Read Error", "Write Error", "Stale Connection"];
    let is_foreign = |account: &str| !accounts.names.contains(account);
    let mut changes = Vec::new();
    if before.server.server_id != after.server.server_id {
        changes.push("the server was restarted".to_owned());
    }
    let removed =
        before.accounts.iter().filter(|name| is_foreign(name) && !after.accounts.contains(name));
    changes.extend(removed.map(|name| format!("account {name} was removed")));

    let current: HashMap<_, _> = streams(after)
        .map(|(account, stream)| ((account, &stream.name, &stream.created), stream))
        .collect();
    for (account, old) in streams(before).filter(|(account, _)| is_foreign(account)) {
        let name = format!("{account}/{}", old.name);
        let Some(new) = current.get(&(account, &old.name, &old.created)) else {
            changes.push(format!("stream {name} was removed or recreated"));
            continue;
        };
        if new.config != old.config {
            changes.push(format!("stream {name} was reconfigured"));
        }
        if new.state.last_seq < old.state.last_seq {
            changes.push(format!("stream {name} was rewound"));
        }
        for old in &old.consumer_detail {
            let continues = |new: &ConsumerInfo| {
                (&new.name, &new.created) == (&old.name, &old.created)
                    && new.delivered.consumer_seq >= old.delivered.consumer_seq
                    && new.ack_floor.consumer_seq >= old.ack_floor.consumer_seq
            };
            if !new.consumer_detail.iter().any(continues) {
                changes.push(format!(
                    "consumer {name}/{} was removed, recreated or rewound",
                    old.name
                ));
            }
        }
    }

    let open: HashSet<u64> = after.connections.iter().map(|client| client.cid).collect();
    let reasons: HashMap<u64, &str> =
        after.closed.iter().map(|client| (client.cid, &*client.reason)).collect();
    for ConnectionInfo { cid, authorized_user: user, account, .. } in &before.connections {
        let reason = reasons.get(cid).copied().unwrap_or("unknown reason");
        if is_foreign(account) && !open.contains(cid) && !CLOSED_BY_CLIENT.contains(&reason) {
            changes.push(format!("connection {cid} of {user:?} was closed: {reason}"));
        }
    }
    let hint = "find out what caused this change; the mesh's users cannot access other accounts";
    changes.into_iter().map(|message| Finding::new("foreign-change", message, hint)).collect()
}

fn streams(snapshot: &Snapshot) -> impl Iterator<Item = (&str, &StreamInfo)> {
    snapshot
        .streams
        .iter()
        .flat_map(|(account, streams)| streams.iter().map(move |stream| (account.as_str(), stream)))
}
