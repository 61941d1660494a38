use std::time::Duration;

use mesh_core::permissions::{ReplyMode, ResponseBudget};
use mesh_core::topology::StreamName;

use super::*;
use crate::{Diagnostic, Mesh, MeshFile};

fn parse_bus(lines: &str) -> Result<Bus, Vec<String>> {
    match MeshFile::parse("mesh.toml", &format!("nodes = []\n[bus]\n{lines}")) {
        Ok(file) => Ok(file.bus),
        Err(diagnostics) => Err(diagnostics.iter().map(Diagnostic::to_string).collect()),
    }
}

/// Returns the line, column, field and code of each error.
fn summarise(lines: &str) -> Vec<(usize, usize, String, &'static str)> {
    let diagnostics =
        MeshFile::parse("mesh.toml", &format!("nodes = []\n[bus]\n{lines}")).unwrap_err();
    let diagnostics = diagnostics.into_iter();
    diagnostics
        .map(|error| (error.line, error.column, error.field.clone(), error.kind.code()))
        .collect()
}

#[test]
fn missing_bus_table_uses_safe_defaults() {
    let defaults = MeshFile::parse("mesh.toml", "nodes = []").unwrap().bus;
    assert_eq!(defaults, parse_bus("").unwrap());
    assert_eq!((defaults.isolation, defaults.reply_mode), (Isolation::Split, ReplyMode::Scoped));
    assert_eq!(defaults, parse_bus("sync_interval = 'always'").unwrap());
    assert!(defaults.listen.ip().is_loopback() && defaults.monitor.ip().is_loopback());
    let ServerLimits { connections, edge_connections, subscriptions, edge_subscriptions, .. } =
        defaults.limits;
    assert!(edge_connections < connections && edge_subscriptions < subscriptions);
}

#[test]
fn advertised_address_has_no_port() {
    assert!(parse_bus("advertise = '::1'").is_ok());
    let errors = summarise("advertise = 'bus.example:4222'");
    assert_eq!(errors, [(3, 13, "bus.advertise".to_owned(), "bad-host")]);
}

#[test]
fn every_bus_setting_parses() {
    let bus = parse_bus("
name = 'bus-1'
account_prefix = 'ACME_'
isolation = 'one-account'
accept_one_account = 'any user who may acknowledge a message can delete every stream of this mesh'
reply_mode = 'allow_responses'
responses = { max = 2, expires = '1m 30s' }
bcrypt_cost = 11
listen = '[::]:5222'
advertise = 'bus.example'
monitor = '[::1]:5333'
tls = { cert = 'a \"b\"', key = 'c\\d' }
store_dir = '/var/lib/bus'
sync_interval = '10s'
events = { max_bytes = 2147483648, max_age = '1d 12h' }
limits = { connections = 10, edge_connections = 9, subscriptions = 20, edge_subscriptions = 19, max_payload = 2097152, file_store = 4294967296, memory_store = 0 }
authorization_timeout = '2m'
")
    .unwrap();
    assert_eq!(bus.isolation, Isolation::OneAccount);
    let expires = Duration::from_secs(90);
    assert_eq!(bus.reply_mode, ReplyMode::AllowResponses(ResponseBudget { max: 2, expires }));
    assert_eq!(bus.bcrypt_cost, 11);
    assert_eq!(bus.listen.to_string(), "[::]:5222");
    assert_eq!(bus.advertise.unwrap().to_string(), "bus.example");
    assert_eq!((bus.tls.cert.as_str(), bus.tls.key.as_str()), ("a \"b\"", "c\\d"));
    assert_eq!((bus.limits.connections, bus.limits.edge_subscriptions), (10, 19));
    assert_eq!(bus.authorization_timeout, Duration::from_secs(120));
    assert_eq!(bus.sync_interval, SyncInterval::Every(Duration::from_secs(10)));
    assert_eq!((bus.events.max_bytes, bus.events.max_age.as_secs()), (2 << 30, 36 * 60 * 60));
    assert_eq!((bus.name.as_str(), bus.account_prefix.as_str()), ("bus-1", "ACME_"));
}

#[test]
fn bus_errors_have_locations() {
    let lines = "name = 'Bus'
account_prefix = '1A'
isolation = 'splitt'
reply_mode = 'scoped'
responses = { max = 0, expires = '1d' }
bcrypt_cost = 3
listen = 'localhost:4222'
monitor = '10.0.0.1:8222'
tls = { cert = '', key = \"a\\nb\" }
store_dir = \"\\u0000\"
authorization_timeout = '1h'
limits = { connections = 5, edge_connections = 5, max_payload = 1000, file_store = 1, edge_subscriptions = 2000000 }
";
    let expected = [
        (3, 8, "bus.name", "bad-name"),
        (4, 18, "bus.account_prefix", "bad-account-prefix"),
        (5, 13, "bus.isolation", "bad-choice"),
        (7, 13, "bus.responses", "unused-key"),
        (8, 15, "bus.bcrypt_cost", "bad-number"),
        (9, 10, "bus.listen", "bad-address"),
        (10, 11, "bus.monitor", "not-loopback"),
        (11, 16, "bus.tls.cert", "empty"),
        (11, 26, "bus.tls.key", "bad-config-text"),
        (12, 13, "bus.store_dir", "bad-config-text"),
        (13, 25, "bus.authorization_timeout", "bad-duration"),
        (14, 48, "bus.limits.edge_connections", "bad-number"),
        (14, 65, "bus.limits.max_payload", "bad-number"),
        (14, 84, "bus.limits.file_store", "bad-number"),
        (14, 108, "bus.limits.edge_subscriptions", "bad-number"),
    ];
    let expected = expected.map(|(line, column, field, code)| (line, column, field.into(), code));
    assert_eq!(summarise(lines), expected);
    let lines = "reply_mode = 'allow_responses'\nresponses = { max = 0, expires = '2h' }";
    let expected = [(4, 21, "bad-number"), (4, 34, "bad-duration")];
    assert_eq!(
        summarise(lines).into_iter().map(|error| (error.0, error.1, error.3)).collect::<Vec<_>>(),
        expected
    );
    assert_eq!(summarise("reply_mode = 'allow_responses'")[0].2, "bus.responses");
    assert_eq!(summarise("listen = '127.0.0.1:8222'")[0].3, "same-port");
}

#[test]
fn shared_account_requires_explicit_acknowledgement() {
    let errors = parse_bus("isolation = 'one-account'").unwrap_err();
    assert_eq!(
        errors,
        [
            "mesh.toml:3:13: error: bus.isolation: a single account is unsafe: any user who may acknowledge a \
          message can delete every stream of this mesh (remove `isolation`, or add `accept_one_account \
          = \"any user who may acknowledge a message can delete every stream of this mesh\"`)"
        ]
    );
    let line = errors[0].split('`').nth(3).unwrap();
    assert!(parse_bus(&format!("isolation = 'one-account'\n{line}")).is_ok(), "{line}");
    let other = parse_bus("isolation = 'one-account'\naccept_one_account = 'yes'").unwrap_err();
    assert!(other[0].starts_with("mesh.toml:4:22: error: bus.accept_one_account"), "{other:?}");
    assert_eq!(summarise(line)[0].3, "unused-key");
}

#[test]
fn type_errors_do_not_hide_other_errors() {
    let lines = "bcrypt_cost = 'four'\nlimits = { connections = true }\nnam = 'x'\nresponses = {}";
    let codes: Vec<_> = summarise(lines).into_iter().map(|error| (error.2, error.3)).collect();
    let expected = [
        ("bus.bcrypt_cost", "wrong-type"),
        ("bus.limits.connections", "wrong-type"),
        ("bus.nam", "unknown-key"),
        ("bus.responses.max", "missing-key"),
        ("bus.responses.expires", "missing-key"),
        ("bus.responses", "unused-key"),
    ];
    assert_eq!(codes, expected.map(|(field, code)| (field.to_owned(), code)));
}

#[test]
fn larger_event_limit_requires_more_disk() {
    let large = parse_bus("events = { max_bytes = 17179869184 }").unwrap();
    assert!(large.limits.file_store > 16 << 30, "the default grows with the stream size");
    let errors =
        summarise("events = { max_bytes = 17179869184 }\nlimits = { file_store = 8589934592 }");
    assert_eq!(errors, [(4, 25, "bus.limits.file_store".to_owned(), "bad-number")]);
    let too_small = summarise("events = { max_bytes = 1024 }");
    assert_eq!(too_small, [(3, 24, "bus.events.max_bytes".to_owned(), "bad-number")]);
}

#[test]
fn event_limits_configure_the_stream() {
    let file = mesh_file(
        "nodes = []\n[bus.events]\nmax_bytes = 67108864\nmax_age = '30s'\nmax_messages_per_subject = 9",
    );
    let topology = Mesh::resolve(&file, &[]).unwrap().topology().unwrap();
    let events = topology.stream(StreamName::Events).unwrap();
    assert_eq!((events.max_bytes, events.max_messages_per_subject), (64 << 20, Some(9)));
    let age = Duration::from_secs(30);
    assert_eq!((events.max_age, events.deduplication_window), (Some(age), age));
}

#[test]
fn storage_errors_give_allowed_values() {
    let lines = "sync_interval = 'never'\nevents = { max_age = '91d' }";
    assert_eq!(
        parse_bus(lines).unwrap_err(),
        [
            r#"mesh.toml:3:17: error: bus.sync_interval: "never" is neither "always" nor a duration from 1s to 1h (write it as `always` or `2m`)"#,
            r#"mesh.toml:4:22: error: bus.events.max_age: "91d" is not a duration from 1s to 90d (write it as `30s` or `1m 30s`)"#,
        ]
    );
}

const CLUSTER: &str = "servers = [
    { name = 'a', client = 'a.example:4222', route = '10.0.0.1:6222' },
    { name = 'b', client = '10.0.0.2:4222', route = '10.0.0.2:6222' },
    { name = 'c', client = '10.0.0.3:4222', route = '10.0.0.3:6222' },
]";

#[test]
fn one_listed_server_is_a_single_server_and_three_are_a_cluster() {
    assert_eq!(
        parse_bus("servers = [{ name = 'a', client = 'a.example:5222' }]").unwrap(),
        parse_bus("name = 'a'\nlisten = '0.0.0.0:5222'\nadvertise = 'a.example'").unwrap()
    );
    let bus = parse_bus(CLUSTER).unwrap();
    assert_eq!(bus.servers[2].admin.to_string(), "10.0.0.3:6223");
    assert_eq!(bus.sync_interval, SyncInterval::Always);
}

#[test]
fn invalid_cluster_is_rejected() {
    for (from, to, field, code) in [
        ("{ name = 'c'", "#", "bus.servers", "bad-server-count"),
        ("'c'", "'a'", "bus.servers[2].name", "duplicate"),
        ("10.0.0.3:4222", "0.0.0.0:4222", "bus.servers[2].client", "bad-server-address"),
        ("10.0.0.3:4222", "10.0.0.3:6223", "bus.servers[2].admin", "same-address"),
        ("10.0.0.3:6222", "10.0.0.2:7222", "bus.servers[2].monitor", "same-address"),
        (", route = '10.0.0.3:6222'", "", "bus.servers[2].route", "missing-key"),
        ("servers", "advertise = 'a'\nservers", "bus.advertise", "set-by-servers"),
    ] {
        let errors = summarise(&CLUSTER.replace(from, to));
        assert_eq!((errors.len(), errors[0].2.as_str(), errors[0].3), (1, field, code));
    }
}

#[test]
fn mesh_on_amqp_has_nats_only_once_it_names_a_target() {
    let pin = format!("fingerprint = '{:064}'", 0);
    let amqp = format!("amqp = {{ url = 'amqps://h/v', {pin} }}");
    let adopted = format!("adopted = {{ url = 'tls://h', {pin} }}");
    let parse = |keys: String| MeshFile::parse("mesh.toml", &format!("nodes = []\n[bus]\n{keys}"));
    for (keys, has_nats) in
        [("legacy = true", false), ("listen = '10.0.0.1:1'", true), (&adopted, true)]
    {
        assert_eq!(parse(format!("{amqp}\n{keys}")).unwrap().bus.has_nats, has_nats, "{keys}");
    }
    for (keys, expected) in [
        (amqp.replace("//", "//u:hunter2@"), "without a user or password"),
        (adopted.replace("tls:", "amqps:"), "expected tls://"),
        (adopted.replace("'tls://h'", "[]"), "must not be empty"),
        (adopted.replace(&pin, "replicas = 3"), "either `fingerprint` or `ca`"),
        (adopted.replace(&pin, &format!("{pin}, ca = 'ca.pem'")), "either `fingerprint` or `ca`"),
        (amqp.replace(&pin, "fingerprint = []"), "the current certificate"),
        (format!("{adopted}\nlisten = '10.0.0.1:1'"), "no effect on an adopted server"),
    ] {
        let error = parse(keys).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
    }
}

#[test]
fn dead_letters_get_their_setting_or_what_the_file_store_leaves() {
    for (lines, expected_mib) in [
        (String::new(), 256),
        (format!("events.max_dead_letter_bytes = {}", 1 << 30), 1024),
        (format!("limits.file_store = {}", 1344 << 20), 64),
        (format!("limits.file_store = {}", 1400 << 20), 120),
    ] {
        assert_eq!(parse_bus(&lines).unwrap().events.max_dead_letter_bytes, expected_mib << 20);
    }
}
