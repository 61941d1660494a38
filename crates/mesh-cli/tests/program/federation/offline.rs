//! The `mesh federation` commands that need no broker.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use rustix::process::Signal;
use serde_json::Value;

use super::fixture::Process;
use crate::TestDir;
use crate::snapshots::transcript;

const MINIMAL: &str = "realm = 'acme.com'\nbackbone = 'memory'\nlocal = 'memory'
policy.default_access = 'allow'\n";

#[test]
fn configuration_errors() {
    let dir = TestDir::new("federation-config");
    dir.write("example.toml", include_str!("../../../example/gateway.toml"));
    dir.write("memory.toml", MINIMAL);
    dir.write("state.toml", format!("{MINIMAL}state.file = 'missing/state.db'"));
    dir.write("bad.toml", format!("{MINIMAL}policy.deny = ['a b']\n"));
    dir.write("open.toml", MINIMAL.replace("policy.default_access = 'allow'", ""));
    let commands = [
        "federation serve open.toml --check",
        "federation serve example.toml --check",
        "federation serve memory.toml --check",
        "federation serve state.toml",
        "federation serve bad.toml",
        "federation serve bad.toml --json",
        "federation guards --config memory.toml",
    ];
    insta::assert_snapshot!(transcript(&dir, &commands));
}

#[test]
fn keygen_creates_a_private_file_that_a_gateway_accepts() {
    let dir = TestDir::new("federation-keygen");
    let (_, stdout, _) = dir.run("federation keygen key.pem --json");
    let output: Value = serde_json::from_str(&stdout).unwrap();
    let public = &output["jwks"]["keys"][0];
    assert!(public["kid"] == output["kid"] && public.get("d").is_none(), "{output}");
    let path = dir.0.join("key.pem");
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let pem = fs::read(&path).unwrap();
    assert_eq!(dir.run("federation keygen key.pem").0, 2);
    assert_eq!(fs::read(&path).unwrap(), pem);

    let security =
        format!("[security]\nrequired = 'none'\nkey = 'key.pem'\nkid = {}", output["kid"]);
    dir.write("gateway.toml", format!("{MINIMAL}{security}"));
    let (mut gateway, listening) = Process::serve(&dir, "gateway.toml");
    assert!(listening["topics"].as_array().unwrap().contains(&"mx/in/1/acme.com/00".into()));
    assert_eq!(gateway.signal(Signal::TERM).exit_code(), Some(0));
}

#[test]
fn explain_uses_the_configured_policy() {
    let dir = TestDir::new("federation-explain");
    dir.write(
        "gateway.toml",
        format!("{MINIMAL}policy.deny = ['admin']\n[peers.shop]\nallow = ['stock']"),
    );
    for (path, from, guard) in [
        ("stock.accepts.count", "shop", None),
        ("mail.accepts.send", "shop", Some("policy")),
        ("mail.accepts.send", "other", None),
        ("admin.accepts.stop", "other", Some("policy")),
        ("_operator.accepts.guards", "other", Some("closed")),
    ] {
        dir.write(
            "capture",
            format!(r#"{{"fromRealm":"{from}","toPath":"{path}","correlationId":"c"}}"#),
        );
        let (code, stdout, _) = dir.run("explain envelope capture --config gateway.toml --json");
        let output: Value = serde_json::from_str(&stdout).unwrap();
        assert_eq!(
            (code, output["rejected"]["by"].as_str()),
            (guard.is_some().into(), guard),
            "{output}"
        );
    }
}

#[test]
fn password_in_the_wrong_file_is_not_printed() {
    let dir = TestDir::new("federation-misplaced");
    dir.write("credential", r#"{"url": "tls://ann:pa55@host", "kind": "person"}"#);
    dir.write("bus", MINIMAL.replacen("'memory'", "\"tls://ann:pa55 '@host\"", 1));
    dir.write("state", format!("{MINIMAL}state = {{ nats = 'amqp://ann:pa55@host' }}"));
    dir.write("inline", format!("{MINIMAL}state.nats = {{ url = 'nats://h', password = 'pa55' }}"));
    for file in ["credential", "bus", "state", "inline", "nats://ann:pa55@host"] {
        let guards = "federation guards --realm a --credential";
        for command in
            ["federation serve", "--json federation serve", "check", "--json check", guards]
        {
            let (_, stdout, stderr) = dir.run(&format!("{command} {file}"));
            assert!(!(stdout + &stderr).contains("pa55"), "{command} {file}");
        }
    }
}
