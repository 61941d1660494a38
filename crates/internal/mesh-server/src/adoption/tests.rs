use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use mesh_manifest::{Bus, MeshFile};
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
            "server_id": "NA", "auth_required": true, "trusted_operators_jwt": [],
            // As reported by a server without a configuration file.
            "config_digest": "",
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
        storage: 900,
        duplicate_window: Duration::from_secs(120),
        max_ack_pending: 256,
    };
    assert_eq!(check_shared_server(&snapshot(&[]), &accounts(), required), []);
    for (code, pointer, value) in [
        ("anonymous", "/server/auth_required", json!(false)),
        ("operator-mode", "/server/trusted_operators_jwt", json!(["jwt"])),
        ("insufficient-storage", "/server/jetstream/stats/storage", json!(101)),
        ("max-ack-pending", "/server/jetstream/limits/max_ack_pending", json!(255)),
        ("duplicate-window", "/server/jetstream/limits/max_duplicate_window", json!(30)),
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
fn revision_has_its_own_account_and_login_and_keeps_the_mode_of_its_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = AccountsFile::new(dir.path().join("accounts.conf"));
    let mode = || fs::metadata(file.path()).unwrap().permissions().mode() & 0o777;
    let [first, second] = [1, 2].map(|it| Revision::new("M {}\n", it, "", &bus("").limits));
    file.write(&first.render()).unwrap();
    assert_eq!(mode(), 0o600);
    let before = file.account_names();

    fs::set_permissions(file.path(), fs::Permissions::from_mode(0o644)).unwrap();
    file.write(&second.render()).unwrap();
    assert_eq!(mode(), 0o644);
    assert_eq!(Vec::from_iter(file.account_names().intersection(&before)), ["M"]);
    let text = file.read().unwrap();
    assert_eq!(Revision::parse(&text), Some(second.clone()));
    assert_eq!(second.generation(), 2);
    assert!(!text.contains(&second.password()));
}

#[test]
fn user_jwt_without_permissions_is_scoped_only_if_a_signing_key_has_issued_it() {
    use base64::Engine as _;
    let parse = |nats: Value| {
        let claims = json!({ "iss": "ISSUER", "exp": 7, "nats": nats }).to_string();
        let claims = base64::prelude::BASE64_URL_SAFE_NO_PAD.encode(claims);
        UserJwt::from_creds(&format!("-----BEGIN NATS USER JWT-----\nhead.{claims}.sig\n")).unwrap()
    };
    let unrestricted = parse(json!({ "pub": {}, "sub": {} }));
    assert!(unrestricted.account() == "ISSUER" && unrestricted.permissions().is_some());
    let scoped = parse(json!({ "issuer_account": "ACCOUNT" }));
    assert!(scoped.account() == "ACCOUNT" && scoped.permissions().is_none());
    let has_expired = |millis| scoped.has_expired(mesh_core::time::Timestamp::from_millis(millis));
    assert!(!has_expired(6_999) && has_expired(7_000));
}
