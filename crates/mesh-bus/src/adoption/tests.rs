use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use mesh_core::manifest::{Bus, MeshFile};
use serde_json::{Value, json};

use super::*;
use crate::monitor::Snapshot;

fn bus(table: &str) -> Bus {
    MeshFile::parse("mesh.toml", &format!("nodes = []\n[bus]\n{table}")).unwrap().bus
}

fn accounts() -> ManagedAccounts {
    ManagedAccounts::new(&bus("account_prefix = 'M_'"), &[])
}

fn stream(name: &str, sequence: u64) -> Value {
    let position = json!({ "consumer_seq": sequence });
    json!({
        "name": name, "created": "monday", "config": {},
        "state": { "messages": sequence, "last_seq": sequence },
        "consumer_detail": [
            { "name": "till", "created": "monday", "delivered": position, "ack_floor": position },
        ],
    })
}

fn client(user: &str, account: &str) -> Value {
    json!({ "cid": 4, "authorized_user": user, "account": account })
}

/// Returns a server with one foreign account, after replacing the values at these JSON pointers.
fn snapshot(changes: &[(&str, Value)]) -> Snapshot {
    let mut snapshot = json!({
        "server": {
            "server_id": "NA", "version": "2.15.1", "auth_required": true, "tls_required": true,
            "max_payload": 1000, "cluster": {}, "trusted_operators_jwt": [], "tls_verify": false,
            "jetstream": {
                "config": { "max_storage": 1000 }, "stats": { "storage": 10 },
                "limits": { "max_ack_pending": 256, "max_duplicate_window": 0 },
            },
        },
        "accounts": ["SHOP", "$SYS", "$G"],
        "streams": { "SHOP": [stream("ORDERS", 7)] },
        "connections": [client("shop", "SHOP")],
        "closed": [],
    });
    for (pointer, value) in changes {
        *snapshot.pointer_mut(pointer).unwrap() = value.clone();
    }
    serde_json::from_value(snapshot).unwrap()
}

fn messages(findings: Vec<Finding>) -> Vec<String> {
    findings.into_iter().map(|finding| finding.message).collect()
}

#[test]
fn shared_server_check_reports_each_finding() {
    let required = ServerRequirements {
        max_payload: 1000,
        storage: 900,
        duplicate_window: Duration::from_secs(120),
        max_ack_pending: 256,
    };
    assert_eq!(check_shared_server(&snapshot(&[]), &accounts(), required), []);
    for (code, pointer, value) in [
        ("version", "/server/version", json!("2.10.26")),
        ("version", "/server/version", json!("?")),
        ("anonymous", "/server/auth_required", json!(false)),
        ("no-tls", "/server/tls_required", json!(false)),
        ("operator-mode", "/server/trusted_operators_jwt", json!(["jwt"])),
        ("clustered", "/server/cluster", json!({ "name": "c" })),
        ("no-jetstream", "/server/jetstream", json!({})),
        ("insufficient-storage", "/server/jetstream/stats/storage", json!(101)),
        ("max-payload", "/server/max_payload", json!(999)),
        ("max-ack-pending", "/server/jetstream/limits/max_ack_pending", json!(255)),
        ("duplicate-window", "/server/jetstream/limits/max_duplicate_window", json!(30)),
        ("client-certificates", "/server/tls_verify", json!(true)),
        ("account-exists", "/accounts/0", json!("M_EDGE")),
        ("global-clients", "/connections/0/account", json!("$G")),
        ("global-data", "/streams", json!({ "$G": [stream("ORDERS", 7)] })),
        ("seat-taken", "/streams/SHOP/0/name", json!("SEAT_mesh-broker")),
    ] {
        let findings = check_shared_server(&snapshot(&[(pointer, value)]), &accounts(), required);
        assert_eq!(findings.iter().map(|finding| finding.code).collect::<Vec<_>>(), [code]);
    }
}

#[test]
fn unchanged_check_allows_traffic_and_reports_each_change() {
    let check =
        |changes: &[_]| messages(check_unchanged(&snapshot(&[]), &snapshot(changes), &accounts()));
    let closed = |reason| {
        [("/connections", json!([])), ("/closed", json!([{ "cid": 4, "reason": reason }]))]
    };
    assert_eq!(check(&[("/streams/SHOP/0", stream("ORDERS", 12))]), [""; 0]);
    assert_eq!(check(&closed("Client Closed")), [""; 0]);
    assert_eq!(check(&closed("Revoked")), ["connection 4 of \"shop\" was closed: Revoked"]);
    for (expected, pointer, value) in [
        ("restarted", "/server/server_id", json!("NB")),
        ("account SHOP was removed", "/accounts", json!(["$SYS", "$G"])),
        ("ORDERS was removed", "/streams", json!({})),
        ("ORDERS was removed", "/streams/SHOP/0/created", json!("tuesday")),
        ("ORDERS was reconfigured", "/streams/SHOP/0/config", json!({ "sealed": true })),
        ("ORDERS was rewound", "/streams/SHOP/0/state/last_seq", json!(6)),
        ("till was removed", "/streams/SHOP/0/consumer_detail", json!([])),
        ("unknown reason", "/connections", json!([])),
    ] {
        let found = check(&[(pointer, value)]);
        assert!(found.len() == 1 && found[0].contains(expected), "{expected}: {found:?}");
    }
}

#[test]
fn idle_check_allows_only_the_controller_and_unused_streams() {
    let accounts = accounts();
    assert_eq!(check_idle(&snapshot(&[]), &accounts).len(), 2);
    let check = |user, sequence| {
        let snapshot = snapshot(&[
            ("/accounts", json!(["M_BUS", "M_EDGE"])),
            (
                "/streams",
                json!({ "M_BUS": [stream("CONTROL", sequence), stream("SEAT_mesh-broker", 1)] }),
            ),
            ("/connections/0", client(user, "M_EDGE")),
        ]);
        messages(check_idle(&snapshot, &accounts))
    };
    assert_eq!([check("controller-edge", 0), check("controller", 0)].concat(), [""; 0]);
    assert_eq!(check("mail.n1", 0), ["user \"mail.n1\" is connected to M_EDGE (connection 4)"]);
    assert_eq!(check("controller", 1).len(), 2);
}

#[test]
fn shared_config_lists_the_users_of_the_owner_but_not_of_the_mesh() {
    let dir = tempfile::tempdir().unwrap();
    let config = SharedConfig::new(dir.path().join("main.conf"));
    let main = "# user: old\naccounts { include 'a.conf'\ninclude mesh-accounts.conf }";
    fs::write(config.path(), main).unwrap();
    fs::set_permissions(config.path(), fs::Permissions::from_mode(0o640)).unwrap();
    let included = "A { users = [{user: ann}, {\"User\": \"bo.b\"}] }\ninclude ./main.conf";
    fs::write(dir.path().join("a.conf"), included).unwrap();
    config.write_accounts("M { users: [{ user: \"own\" }] }\n").unwrap();
    assert_eq!(Vec::from_iter(config.values(&["user"]).unwrap()), ["ann", "bo.b"]);
    assert_eq!(fs::metadata(config.accounts_file()).unwrap().permissions().mode() & 0o777, 0o640);

    let before = config.account_names();
    config.write_accounts("M {}\n").unwrap();
    assert_eq!(Vec::from_iter(config.account_names().intersection(&before)), ["M"]);
}
