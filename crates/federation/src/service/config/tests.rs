use mesh_core::guard::{Inbound, PolicyDecision};
use serde_json::Value;

use super::*;

const MINIMAL: &str = "realm = 'acme.com'\nbackbone = 'memory'\nlocal = 'memory'\n";
const SCHEMA: &str = include_str!("../../../../../docs/schema/gateway.schema.json");

/// Parses the minimal file with more settings. It is open, unless those define the policy.
fn parse(extra: &str) -> Result<GatewayConfig, Vec<ConfigError>> {
    GatewayConfig::parse(&format!("{}{extra}", start(extra)), "")
}

fn start(extra: &str) -> String {
    let has_policy =
        ["default_access", "[policy]", "policy = "].iter().any(|key| extra.contains(key));
    format!("{MINIMAL}{}", if has_policy { "" } else { "policy.default_access = 'allow'\n" })
}

/// Returns the code and the marked text of each error.
fn errors(extra: &str) -> Vec<(&'static str, &str)> {
    let offset = start(extra).len();
    let marked = |span: Range<usize>| &extra[span.start - offset..span.end - offset];
    parse(extra).unwrap_err().into_iter().map(|error| (error.code, marked(error.span))).collect()
}

#[test]
fn minimal_file_uses_defaults() {
    let config = parse("").unwrap();
    assert_eq!((config.backbone(), config.state()), (&Bus::Memory, &State::Memory));
    assert_eq!(config.close_timeout(), DEFAULT_CLOSE_TIMEOUT);
    assert!(config.file.security.is_none() && !config.file.fetches_discovery());
}

#[test]
fn file_must_state_the_default_access() {
    let text = format!("{MINIMAL}peers.acme.allow = ['stock']");
    let errors = GatewayConfig::parse(&text, "").unwrap_err();
    assert_eq!(Vec::from_iter(errors.iter().map(|error| error.code)), ["no-default-access"]);
    let line = errors[0].hint.split('`').nth(1).unwrap();
    let config = GatewayConfig::parse(&format!("{text}\n[policy]\n{line}"), "").unwrap();
    let policy = config.file.rules(None).message_policy().unwrap();
    for (realm, allowed) in [("acme", true), ("stranger", false)] {
        let mut inbound = Inbound::new(mesh_core::mx::MsgType::Cmd);
        (inbound.from_realm, inbound.to_path) = (Some(realm), Some("stock.accepts.count"));
        assert_eq!(policy.decide(&inbound) == PolicyDecision::Allow, allowed, "{realm}");
    }
}

#[test]
fn durations_use_the_common_syntax() {
    let config = parse("[limits]\nclose_timeout = '1m 30s'").unwrap();
    assert_eq!(config.close_timeout(), Duration::from_secs(90));
}

#[test]
fn every_peer_is_listed_and_max_skew_is_applied() {
    let extra =
        "policy.max_skew = '5s'\npeers.a = {}\npeers.b.rate = { burst = 1, per_second = 1 }";
    let guards = parse(extra).unwrap().guards(HashSecret::new([0; 16]));
    let bursts: Vec<_> = guards.rate.listed.values().map(|quota| quota.burst.get()).collect();
    assert_eq!((bursts, guards.max_skew), (vec![100, 1], Duration::from_secs(5)));
}

#[test]
fn errors_point_at_the_invalid_value() {
    let serve =
        "[discovery.serve]\nlisten = '[::1]:0'\ncertificate = 'c'\nkey = 'k'\nendpoint = 'e'\n";
    for (extra, code, marked) in [
        ("mailbox = ['mx']", "invalid", "mailbox"),
        ("profile = 'new'", "invalid", "'new'"),
        ("state = 'disk'", "invalid", "'disk'"),
        ("policy = []", "invalid", "[]"),
        ("[rate]\ntotal = [1, 2, 3]", "invalid", "[1, 2, 3]"),
        ("[limits]\npending = 0", "invalid", "0"),
        ("[limits]\ninternal_timeout = '5'", "invalid", "'5'"),
        ("[limits]\ninternal_timeout = '9000h'", "invalid", "'9000h'"),
        ("[security]\nrequired = 'some'", "invalid", "'some'"),
        ("[peers.'a b']", "invalid", "'a b'"),
        ("mailboxes = ['mx']", "mailboxes", "['mx']"),
        ("policy.deny = ['a', 'b c']", "bad-path", "'b c'"),
        ("policy.deny = ['stock.*']", "bad-path", "'stock.*'"),
        ("policy.deny = ['matrix://acme.com/a']", "bad-path", "'matrix://acme.com/a'"),
        ("peers.shop.allow = ['/stock']", "bad-path", "'/stock'"),
        ("[router]\nparent = 'acme.com'", "bad-route", "'acme.com'"),
        ("[router]\nchildren = ['acme.com.x', 'acme']", "bad-route", "'acme'"),
        ("[security]\nkey = 'k.pem'\nrequired = 'none'", "missing-key", "'k.pem'"),
        ("[security]\nrequired = ['shop']", "no-keys", "['shop']"),
        ("[discovery]\nnetworks = ['10.0.0.0/99']", "bad-network", "'10.0.0.0/99'"),
        ("[peers.shop]\ndocument = 'https://10.0.0.1/mx'", "bad-url", "'https://10.0.0.1/mx'"),
        ("[peers.shop]\nissuers = ['id']", "unauthenticated", "['id']"),
        (serve, "unauthenticated", "'e'"),
        (&format!("{serve}[security]\nrequired = ['shop']"), "unauthenticated", "'e'"),
    ] {
        assert_eq!(errors(extra), [(code, marked)], "{extra}");
    }
    parse(&format!("{serve}[security]")).unwrap();
}

#[test]
fn policy_closes_sessions_and_exempts_only_active_watches() {
    use mesh_core::mx::MsgType::{Cmd, Evt};
    let deny = "policy.default_access = 'deny'";
    let register = "sessions.accepts.register";
    let subscribe = "_federation.accepts.subscribe";
    for (extra, kind, path, watched, allowed) in [
        ("", Cmd, register, false, false),
        ("policy.open_sessions = true", Cmd, register, false, true),
        (&format!("policy.open_sessions = true\n{deny}"), Cmd, register, false, false),
        ("peers.shop.allow = ['sessions']", Cmd, register, false, true),
        ("peers.shop.allow = ['stock']", Cmd, subscribe, false, true),
        ("peers.shop.allow = ['stock']", Evt, subscribe, false, false),
        ("peers.shop.allow = ['stock']", Cmd, "_federation.accepts.other", false, false),
        ("peers.shop.allow = ['stock']", Cmd, "billing.emits.paid", false, false),
        ("peers.shop.allow = []", Cmd, subscribe, false, false),
        (
            "peers.shop.allow = ['stock']\npolicy.deny = ['_federation']",
            Cmd,
            subscribe,
            false,
            false,
        ),
        (deny, Cmd, subscribe, false, false),
        (deny, Evt, "watch.dog.emits.alarm", false, false),
        (deny, Evt, "watch.1.emits.event", true, true),
    ] {
        let mut inbound = Inbound::new(kind);
        (inbound.from_realm, inbound.to_path, inbound.watched) =
            (Some("shop"), Some(path), watched);
        let policy = parse(extra).unwrap().file.rules(None).message_policy().unwrap();
        let decision = policy.decide(&inbound);
        assert_eq!(decision == PolicyDecision::Allow, allowed, "{extra} {path}");
    }
}

#[test]
fn invalid_endpoints_are_rejected_without_their_password() {
    for (line, expected) in [
        ("local = 'ann:pa55@host'", "expected a URL"),
        ("local = 'http://ann:pa55@host'", "unsupported scheme"),
        ("local = { url = [] }", "broker URL"),
        ("local = { url = ['nats://ann:pa55@host', 1] }", "list of strings"),
        ("local = { credential = 'nats://ann:pa55@host' }", "must not be a URL"),
        ("local = { credential = 'c', tls_first = true }", "excludes"),
        ("local = { url = 'nats://host', password = 'pa55' }", "unknown field"),
        ("local = { url = 'nats://pa55@host', nkey_file = 'n' }", "only one of"),
        ("local = { url = 'amqp://host', token_file = 't' }", "only to NATS"),
        ("local = { url = 'nats://host', user = 'ann' }", "`user` and"),
        ("local = { url = 'tls://host', key = 'k' }", "`certificate` and"),
        ("local = { url = 'tls://host', fingerprints = [] }", "1 to 8"),
        ("state = { nats = 'amqp://ann:pa55@host' }", "needs a nats://"),
        ("state = { nats = 'memory' }", "expected a URL"),
        ("state = { nats = { url = 'nats://host', leases = 'A' } }", "`leases`: bucket name"),
        ("state = { file = 'nats://ann:pa55@host' }", "expected \"memory\""),
        ("profile = 'nats://ann:pa55@host'", "[redacted]@host"),
    ] {
        let errors = GatewayConfig::parse(&format!("realm = 'a'\n{line}"), "").unwrap_err();
        let ConfigError { message, span, .. } = &errors[0];
        assert!(message.contains(expected) && !message.contains("pa55"), "{line}: {message}");
        assert!(span.start > "realm = 'a'".len(), "{line}");
    }
    let valid = parse("state = { nats = { url = 'nats://ann:pa55@host', replay = 'r' } }").unwrap();
    assert!(!format!("{valid:?}").contains("pa55"));
    assert!(matches!(
        valid.state(),
        State::Nats(NatsBuckets { replay: Some(_), leases: None, .. })
    ));
}

#[test]
fn all_validation_errors_are_reported_together() {
    assert_eq!(
        errors("mailboxes = []\npolicy.deny = ['a b', 'c d']"),
        [("mailboxes", "[]"), ("bad-path", "'a b'"), ("bad-path", "'c d'")]
    );
}

#[test]
fn json_schema_lists_exactly_the_accepted_keys() {
    let schema: Value = serde_json::from_str(SCHEMA).unwrap();
    let check = |table: &str, schema: &Value| {
        assert!(schema["additionalProperties"] == false || table == "[state.nats]");
        // The error for an unknown key lists the known keys in backticks.
        let errors = parse(&format!("{table}\nunknown = 1")).unwrap_err();
        let accepted: BTreeSet<_> = errors[0].message.split('`').skip(3).step_by(2).collect();
        let listed = schema["properties"].as_object().unwrap().keys().map(String::as_str);
        assert_eq!(accepted, listed.collect(), "{table}");
    };
    let tables = &schema["properties"];
    check("", &schema);
    check("[state.nats]", &schema["$defs"]["endpoint"]);
    for name in
        ["limits", "rate", "policy", "leases", "sessions", "router", "security", "discovery"]
    {
        check(&format!("[{name}]"), &tables[name]);
    }
    check("[discovery.serve]", &tables["discovery"]["properties"]["serve"]);
    check("[peers.shop]", &tables["peers"]["additionalProperties"]);
}
