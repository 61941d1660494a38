use serde_json::Value;

use super::*;

const MINIMAL: &str = "realm = 'acme.com'\nbackbone = 'memory'\nlocal = 'memory'\n";
const SCHEMA: &str = include_str!("../../../../../docs/schema/gateway.schema.json");

fn parse(extra: &str) -> Result<GatewayConfig, Vec<ConfigError>> {
    GatewayConfig::parse(&format!("{MINIMAL}{extra}"), "")
}

/// Returns the code and the marked text of each error.
fn errors(extra: &str) -> Vec<(&'static str, &str)> {
    let marked = |span: Range<usize>| &extra[span.start - MINIMAL.len()..span.end - MINIMAL.len()];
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
fn durations_use_the_common_syntax() {
    let config = parse("[limits]\nclose_timeout = '1m 30s'").unwrap();
    assert_eq!(config.close_timeout(), Duration::from_secs(90));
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
        ("[limits]\ntimeout = '5'", "invalid", "'5'"),
        ("[limits]\ntimeout = '9000h'", "invalid", "'9000h'"),
        ("[security]\nrequired = 'some'", "invalid", "'some'"),
        ("[peers.'a b']", "invalid", "'a b'"),
        ("mailboxes = ['mx']", "mailboxes", "['mx']"),
        ("[policy]\ndeny = ['a', 'b c']", "bad-path", "'b c'"),
        ("[router]\nparent = 'acme.com'", "bad-route", "'acme.com'"),
        ("[router]\nchildren = ['acme.com.x', 'acme']", "bad-route", "'acme'"),
        ("[security]\nkey = 'k.pem'\nrequired = 'none'", "missing-key", "'k.pem'"),
        ("[security]\nrequired = ['shop']", "no-keys", "['shop']"),
        ("[discovery]\nnetworks = ['10.0.0.0/99']", "bad-network", "'10.0.0.0/99'"),
        ("[peers.shop]\ndocument = 'https://10.0.0.1/mx'", "bad-url", "'https://10.0.0.1/mx'"),
        (serve, "unauthenticated", "'e'"),
        (&format!("{serve}[security]\nrequired = ['shop']"), "unauthenticated", "'e'"),
    ] {
        assert_eq!(errors(extra), [(code, marked)], "{extra}");
    }
    parse(&format!("{serve}[security]")).unwrap();
}

#[test]
fn all_validation_errors_are_reported_together() {
    assert_eq!(
        errors("mailboxes = []\n[policy]\ndeny = ['a b', 'c d']"),
        [("mailboxes", "[]"), ("bad-path", "'a b'"), ("bad-path", "'c d'")]
    );
}

#[test]
fn json_schema_lists_exactly_the_accepted_keys() {
    let schema: Value = serde_json::from_str(SCHEMA).unwrap();
    let check = |table: &str, schema: &Value| {
        assert_eq!(schema["additionalProperties"], false);
        // The error for an unknown key lists the known keys in backticks.
        let errors = parse(&format!("{table}\nunknown = 1")).unwrap_err();
        let accepted: BTreeSet<_> = errors[0].message.split('`').skip(3).step_by(2).collect();
        let listed = schema["properties"].as_object().unwrap().keys().map(String::as_str);
        assert_eq!(accepted, listed.collect(), "{table}");
    };
    let tables = &schema["properties"];
    check("", &schema);
    for name in
        ["limits", "rate", "policy", "leases", "sessions", "router", "security", "discovery"]
    {
        check(&format!("[{name}]"), &tables[name]);
    }
    check("[discovery.serve]", &tables["discovery"]["properties"]["serve"]);
    check("[peers.shop]", &tables["peers"]["additionalProperties"]);
}
