use proptest::prelude::*;

use super::*;
use crate::name::NodeName;

const CURRENT_FORMAT: &str =
    r#"{"provision":"db","consumer":{"node":"n1","module":"mail"},"contributed":{"a":1.50}}"#;

fn request_error(body: &str) -> String {
    GrantRequest::decode(body.as_bytes()).unwrap_err().to_string()
}

#[test]
fn grants_round_trip_with_their_contribution() {
    let request = GrantRequest::decode(CURRENT_FORMAT.as_bytes()).unwrap();
    assert_eq!(request.contributed().as_str(), r#"{"a":1.50}"#);
    assert_eq!(request.encode().as_str(), CURRENT_FORMAT);
    let withdrawal = WithdrawRequest::new(request.key().clone());
    let text = withdrawal.encode();
    assert_eq!(text.as_str(), r#"{"provision":"db","consumer":{"node":"n1","module":"mail"}}"#);
    assert_eq!(WithdrawRequest::decode(text.as_bytes()).unwrap(), withdrawal);
}

#[test]
fn undeclared_field_names_are_escaped() {
    let field = ("a\u{1b}[2J\nb".to_owned(), JsonText::from_value(&1).unwrap());
    let error = GrantedCredential::new([field].into(), &[""; 0]).unwrap_err();
    assert_eq!(
        error.to_string(),
        r"provision: credential.a\u{1b}[2J\nb: not declared by the provision"
    );
}

#[test]
fn request_errors_report_field_and_offset() {
    assert_eq!(request_error("[]"), "provision: body: JSON: expected an object at offset 0");
    assert_eq!(request_error("{}"), "provision: consumer: missing");
    assert_eq!(
        request_error(r#"{"consumer":"mail"}"#),
        "provision: consumer: expected an object {node, module} at offset 12"
    );
    assert_eq!(request_error(r#"{"consumer":{"node":"n1"}}"#), "provision: module: missing");
    assert_eq!(
        request_error(r#"{"consumer":{"node":5}}"#),
        "provision: node: expected a string at offset 20"
    );
    assert_eq!(
        request_error(r#"{"consumer":{"node":"n1","node":"n2"}}"#),
        "provision: body: JSON: duplicate key at offset 25"
    );
    assert_eq!(
        request_error(r#"{"provision":"d.b","consumer":{"node":"n1","module":"m"}}"#),
        "provision: provision: provision name: character '.' at offset 1 is not allowed"
    );
    assert_eq!(
        request_error(&CURRENT_FORMAT.replace("{\"a\":1.50}", "[]")),
        "provision: contributed: JSON: expected an object at offset 0"
    );
}

#[test]
fn legacy_shapes_are_read_but_never_written() {
    let n1: NodeName = "n1".parse().unwrap();
    let expected = GrantRequest::decode(CURRENT_FORMAT.as_bytes()).unwrap();
    let object = r#""consumer":{"node":"n1","module":"mail"}"#;
    for shape in [
        object,
        r#""consumer":"mail""#,
        r#""consumer":"mail","node":"n1""#,
        r#""consumer":"n1","from":"mail""#,
        r#""node":"n1","from":"mail""#,
    ] {
        let body = CURRENT_FORMAT.replace(object, shape);
        let request = GrantRequest::decode_legacy(body.as_bytes(), Some(&n1)).unwrap();
        assert_eq!(request, expected, "{shape}");
        assert_eq!(request.encode().as_str(), CURRENT_FORMAT);
        let withdrawal = WithdrawRequest::decode_legacy(body.as_bytes(), Some(&n1)).unwrap();
        assert_eq!(withdrawal.key(), expected.key());
    }
    let without_node = CURRENT_FORMAT.replace(object, r#""consumer":"mail""#);
    let error = GrantRequest::decode_legacy(without_node.as_bytes(), None).unwrap_err();
    assert_eq!(error.to_string(), "provision: node: missing", "a node is never guessed");
}

#[test]
fn reply_has_exactly_declared_fields() {
    let reply = br#"{"credential":{"user":"u","password":"s3cr3t"},"x":1}"#;
    let granted = GrantedCredential::decode(reply, &["password", "user"]).unwrap();
    assert_eq!(format!("{granted:?}"), r#"{"password": [redacted], "user": [redacted]}"#);
    let text = granted.encode();
    assert_eq!(text.as_str(), r#"{"credential":{"password":"s3cr3t","user":"u"}}"#);
    let error_for =
        |declared: &[&str]| GrantedCredential::decode(reply, declared).unwrap_err().to_string();
    assert_eq!(
        error_for(&["user"]),
        "provision: credential.password: not declared by the provision"
    );
    assert_eq!(error_for(&["user", "password", "url"]), "provision: credential.url: missing");
    let error = GrantedCredential::decode(br#"{"credential":"s3cr3t"}"#, &["user"]).unwrap_err();
    assert!(!format!("{error} {error:?}").contains("s3cr3t"));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn decoding_never_panics(body in "(\\{\"(consumer|provision|from|credential)\":)?[{}\":,a-z0-9]{0,32}") {
        let _ = GrantRequest::decode(body.as_bytes());
        let _ = GrantRequest::decode_legacy(body.as_bytes(), None);
        let _ = GrantedCredential::decode(body.as_bytes(), &["a"]);
    }
}
