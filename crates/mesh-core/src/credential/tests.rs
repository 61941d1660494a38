use proptest::prelude::*;

use super::*;
use crate::identity::Principal;
use crate::json::JsonErrorKind;

const HASH: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";

fn parse_url(text: &str) -> Result<BrokerUrl, (UrlErrorKind, usize)> {
    text.parse().map_err(|e: UrlError| (e.kind, e.offset))
}

fn parts(text: &str) -> (String, u16, Option<(String, String)>) {
    let url = parse_url(text).unwrap();
    let server = url.server().unwrap();
    let login = |login: &Login| (login.user().into(), login.password().expose().into());
    (server.host().to_string(), server.port(), server.login().map(login))
}

fn login(user: &str, password: &str) -> Option<(String, String)> {
    Some((user.into(), password.into()))
}

fn module(url: &str) -> Result<Credential, CredentialError> {
    Credential::parse(format!(
        r#"{{"url":"{url}","fingerprint":"{HASH}","node":"n1","module":"mail"}}"#
    ))
}

fn token(url: &str, secret: &str) -> Result<EnrolmentToken, CredentialError> {
    EnrolmentToken::new(
        "t0".parse().unwrap(),
        Secret::new(secret),
        "n3".parse().unwrap(),
        url.parse().unwrap(),
        Fingerprint::from_bytes([7; 32]).into(),
        ControllerKey::from_bytes([9; 32]),
    )
}

fn parse_error(document: &str) -> (&'static str, CredentialErrorKind) {
    let error = Credential::parse(document).unwrap_err();
    (error.field, error.kind)
}

#[test]
fn nats_urls_decode_user_and_password() {
    let expected = ("127.0.0.1".into(), 4222, login("host-a", "p@ss"));
    assert_eq!(parts("tls://host-a:p%40ss@127.0.0.1:4222"), expected);
    assert_eq!(parts("NATS://host-a:p%40ss@127.0.0.1"), expected);
    assert_eq!(
        parts("tls://u:p:q@[2001:db8::1]"),
        ("[2001:db8::1]".into(), 4222, login("u", "p:q"))
    );
}

#[test]
fn amqp_urls_parse() {
    let vhost = |text: &str| match parse_url(text) {
        Ok(BrokerUrl::Amqps { vhost, .. }) => vhost.as_str().to_owned(),
        other => panic!("{other:?}"),
    };
    let text = "amqps://m:a%23b@h/v%2Fw";
    assert_eq!(parts(text), ("h".into(), 5671, login("m", "a#b")));
    assert_eq!(vhost(text), "v/w");
    assert_eq!(vhost("amqps://m:p@h/"), "/", "an empty path selects the default virtual host");
    assert_eq!(vhost("amqps://m:p@h"), "/");
    assert_eq!(vhost("amqps://m:p@h/%2F"), "/");
    assert_eq!(parse_url("amqps://m:p@h/%zz"), Err((UrlErrorKind::Escape, 14)));
    assert_eq!(parse_url("amqps://m:p@h/a/b"), Err((UrlErrorKind::VirtualHost, 14)));
    assert_eq!(parse_url("amqps://m:p@h//"), Err((UrlErrorKind::VirtualHost, 14)));
}

#[test]
fn incomplete_logins_are_rejected() {
    let error_for = |text: &str| match module(text).unwrap_err() {
        CredentialError { field: "url", kind: CredentialErrorKind::Url(error) } => {
            (error.kind, error.offset)
        }
        other => panic!("{other:?}"),
    };
    assert_eq!(error_for("amqps://m:@h/x"), (UrlErrorKind::Password, 10));
    assert_eq!(error_for("amqps://m@h/x"), (UrlErrorKind::Password, 9));
    assert_eq!(error_for("amqps://h/x"), (UrlErrorKind::User, 0));
    assert_eq!(error_for("tls://:p@h"), (UrlErrorKind::User, 6));
    assert_eq!(error_for("tls://@h"), (UrlErrorKind::User, 6));
    assert_eq!(error_for("tls://a%00b:p@h"), (UrlErrorKind::Control, 6));
    assert!(module("mem:").is_ok(), "an in-process broker needs no password");
    assert!(Bootstrap::parse("amqps://h/x").is_err());
}

#[test]
fn url_errors_report_kind_and_offset() {
    use UrlErrorKind::*;
    for (text, expected) in [
        ("", (Scheme, 0)),
        ("amqp://m:p@h/x", (Scheme, 0)),
        ("amqps:m:p@h/x", (Scheme, 0)),
        ("tls://u:p@h path", (Character, 11)),
        ("tls://u:é@h", (Character, 8)),
        ("amqps://m:a#b@h/v", (Reserved, 11)),
        ("amqps://m:a/b@h/v", (Reserved, 11)),
        ("tls://u:a@b@h", (Reserved, 9)),
        ("tls://u:%ff@h", (Utf8, 8)),
        ("tls://u:p@", (Host, 10)),
        ("tls://u:p@a..b", (Host, 10)),
        ("tls://u:p@1.2.3", (Host, 10)),
        ("tls://u:p@[::1", (Host, 10)),
        ("tls://u:p@[::1]x", (Host, 10)),
        ("tls://u:p@::1", (Host, 10)),
        ("tls://u:p@h:", (Port, 12)),
        ("tls://u:p@h:0", (Port, 12)),
        ("tls://u:p@h:65536", (Port, 12)),
        ("tls://u:p@h:+1", (Port, 12)),
        ("tls://u:p@h/x", (Path, 12)),
        ("amqps://m:p@h/x?heartbeat=1", (Query, 15)),
        ("tls://u:p@h#x", (Query, 11)),
        ("mem://x", (Name, 4)),
    ] {
        assert_eq!(parse_url(text), Err(expected), "{text}");
    }
}

#[test]
fn explicit_kind_selects_required_fields() {
    let document = |fields| format!(r#"{{"url":"mem:","fingerprint":"{HASH}",{fields}}}"#);
    let module = Credential::parse(document(r#""kind":"module","node":"n1","module":"mail""#));
    assert_eq!(Principal::from(&module.unwrap()).to_string(), "module mail on n1");
    assert_eq!(
        parse_error(&document(r#""kind":"person""#)),
        ("name", CredentialErrorKind::Missing)
    );
}

#[test]
fn bootstrap_and_scoped_documents_are_distinct() {
    for text in
        ["\u{feff}tls://u:p@h", " tls://u:p@h\n", "\"tls://u:p@h\"", r#"{"url":"tls://u:p@h"}"#]
    {
        assert!(Bootstrap::parse(text).is_ok(), "{text}");
        assert_eq!(parse_error(text), ("document", CredentialErrorKind::Unscoped));
    }
    let scoped = module("tls://u:p@h").unwrap().to_document().unwrap();
    let error = Bootstrap::parse(scoped.expose()).unwrap_err();
    assert_eq!(error.kind, CredentialErrorKind::Scoped);
    Credential::parse(format!("\u{feff}{}", scoped.expose())).unwrap();
    assert!(Credential::parse(b"\xff\xfe{\0}\0").unwrap_err().to_string().contains("not UTF-8"));
}

#[test]
fn document_errors_report_field_and_offset() {
    let expected = |expected, offset| CredentialErrorKind::Expected { expected, offset };
    assert_eq!(parse_error(r#"{"node":1}"#), ("node", expected("a string", 8)));
    assert_eq!(
        parse_error(r#"{"kind":"root"}"#),
        ("kind", expected("module, host, builder, person, controller or gateway", 8))
    );
    let empty_list = r#"{"url":"mem:","node":"n1","module":"mail","fingerprint":[]}"#;
    assert_eq!(parse_error(empty_list), ("fingerprint", expected("1 to 8 fingerprints", 56)));
    let (field, CredentialErrorKind::Json(error)) = parse_error(r#"{"node":"a","node":"b"}"#)
    else {
        panic!();
    };
    assert_eq!((field, error.kind, error.offset), ("document", JsonErrorKind::DuplicateKey, 12));
    assert!(matches!(parse_error(r#"{"node":"a.*"}"#), ("node", CredentialErrorKind::Name(_))));
    let (_, large) = parse_error(&" ".repeat(MAX_DOCUMENT_BYTES + 1));
    assert!(matches!(large, CredentialErrorKind::TooLarge { .. }));
}

#[test]
fn fingerprints_parse_in_common_formats() {
    let plain: Fingerprint = HASH.parse().unwrap();
    let colons: Vec<String> = (0..32).map(|i| HASH[2 * i..2 * i + 2].to_uppercase()).collect();
    for text in [HASH.to_uppercase(), format!("SHA256:{HASH}"), colons.join(":")] {
        assert_eq!(text.parse(), Ok(plain), "{text}");
    }
    let error_for = |text: &str| text.parse::<Fingerprint>().unwrap_err();
    assert_eq!(error_for(""), FingerprintError::TooShort(0));
    assert_eq!(error_for(&HASH[..63]), FingerprintError::TooShort(63));
    assert_eq!(error_for(&format!("{HASH}0")), FingerprintError::TooLong(64));
    assert_eq!(error_for("0:0"), FingerprintError::Character(1));
    assert_eq!(error_for(&format!("sha1:{HASH}")), FingerprintError::Character(0));
}

#[test]
fn tokens_round_trip_and_invalid_ones_are_rejected() {
    let token = token("tls://bus.example", "hunter2").unwrap();
    let text = token.to_text().unwrap();
    assert!(!text.expose().contains('='));
    assert_eq!(EnrolmentToken::parse(&format!(" {}\n", text.expose())).unwrap(), token);
    assert_eq!(Principal::from(&token).inbox_tokens(), ("enrol", "t0"));
    assert!(!format!("{token:?}").contains("hunter2"));
    let error_for = |text: &str| EnrolmentToken::parse(text).unwrap_err();
    assert_eq!(error_for("ab$d").kind, CredentialErrorKind::Base64 { offset: 2 });
    assert_eq!(error_for("e30").field, "controllerKey");
}

#[test]
fn url_login_overrides_token_secret() {
    let login = |url: &str| {
        let token = token(url, "hunter2").unwrap();
        let login = token.login();
        (login.user().to_owned(), login.password().expose().to_owned())
    };
    assert_eq!(login("tls://bus.example"), ("enrol.t0".to_owned(), "hunter2".to_owned()));
    assert_eq!(login("tls://u:p%40ss@bus.example"), ("u".to_owned(), "p@ss".to_owned()));
    let error_for = |secret: &str| token("tls://bus.example", secret).unwrap_err();
    assert_eq!((error_for("").field, error_for("").kind), ("secret", CredentialErrorKind::Missing));
    assert!(matches!(error_for("a\0b").kind, CredentialErrorKind::Expected { .. }));
}

#[test]
fn errors_and_debug_output_omit_passwords() {
    let bad = [
        "tls://u:s3cr3t@h:99999",
        "tls://u:s3cr3t@h/x",
        "tls://u:s3cr3t @h",
        "tls://u:s3cr3t@x@h",
        "s3cr3t",
    ];
    for text in bad {
        for document in [text.to_owned(), format!("\"{text}\""), format!(r#"{{"url":"{text}"}}"#)] {
            let error = Document::parse(&document).unwrap_err();
            assert!(!format!("{error} {error:?}").contains("s3cr3t"), "{document}");
        }
    }
    for text in [r#"{"url" "s3cr3t"}"#, r#"{"url":["s3cr3t"]}"#, r#""s3cr3t"#] {
        let error = Document::parse(text).unwrap_err();
        assert!(!format!("{error} {error:?}").contains("s3cr3t"), "{text}");
    }
    let credential = module("tls://u:s3cr3t@h").unwrap();
    assert!(!format!("{credential:?} {}", credential.url()).contains("s3cr3t"));
    assert_eq!(credential.url().to_string(), "tls://u:[redacted]@h:4222");
}

#[test]
fn servers_round_trip_and_must_be_plain_addresses() {
    let servers = ["a:1", "[::1]:4222"].map(|text| text.parse().unwrap()).to_vec();
    let token = token("tls://a:1", "s").unwrap().with_servers(servers.clone());
    assert_eq!(EnrolmentToken::parse(token.to_text().unwrap().expose()), Ok(token));
    let single = module("tls://u:p@a:1").unwrap();
    assert!(!single.to_document().unwrap().expose().contains("servers"));
    let credential = single.with_servers(servers);
    let document = credential.to_document().unwrap();
    assert_eq!(Credential::parse(document.expose()), Ok(credential));
    for invalid in ["b", "b:0", "b:+1", "::1:2", "u:p@b:1", "tls://b:1", "b:1/"] {
        assert_eq!(parse_error(&document.expose().replace("[::1]:4222", invalid)).0, "servers");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn url_parsing_never_panics_and_round_trips(
        text in "(amqps|tls|nats|mem|x):(//)?[a%:@/?#\\[\\].0-9é -]{0,24}",
    ) {
        if let Ok(url) = text.parse::<BrokerUrl>() {
            prop_assert_eq!(url.expose().parse(), Ok(url));
        }
    }

    #[test]
    fn document_parsing_never_panics(
        bytes in proptest::collection::vec(any::<u8>(), 0..64),
        text in "[{\":,a-z\\[\\]}]{0,48}",
    ) {
        let _ = Document::parse(&bytes);
        let _ = Document::parse(&text);
        let _ = EnrolmentToken::parse(&text);
        let _ = text.parse::<Fingerprint>();
    }
}

#[test]
fn credential_has_either_pins_or_a_ca_and_either_a_login_or_a_creds_file() {
    let parse = |url: &str, fields: &str| {
        Credential::parse(format!(r#"{{"url":"{url}",{fields},"node":"n1","module":"mail"}}"#))
    };
    let pem = format!(r#""ca":"{}\nAA==\n""#, ServerTrust::PEM_BEGIN);
    let creds = r#""ca":"system","creds":"mail.creds""#;
    for (url, fields) in [("tls://u:p@h", &*pem), ("tls://h", creds)] {
        let credential = parse(url, fields).unwrap();
        assert_eq!(credential.trust().pins(), None);
        assert_eq!(Credential::parse(credential.to_document().unwrap().expose()), Ok(credential));
    }
    for (url, fields, invalid) in [
        ("tls://u:p@h", &*format!(r#"{pem},"fingerprint":"{HASH}""#), "ca"),
        ("tls://u:p@h", r#""ca":"ca.pem""#, "ca"),
        ("tls://h", r#""creds":"mail.creds""#, "fingerprint"),
        ("tls://u:p@h", creds, "url"),
        ("amqps://h/v", creds, "url"),
    ] {
        assert_eq!(parse(url, fields).unwrap_err().field, invalid, "{fields}");
    }
}
