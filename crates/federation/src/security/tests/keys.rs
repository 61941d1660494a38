use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use super::*;

fn parse_keys(keys: &[Value]) -> Result<Keys, KeysError> {
    Keys::from_jwks(&json!({ "keys": keys }).to_string())
}

fn jwk(key: &TestKey) -> Value {
    serde_json::from_str(&key.jwk).unwrap()
}

fn is_usable(change: impl FnOnce(&mut Value)) -> bool {
    let mut jwk = jwk(&ES256);
    change(&mut jwk);
    parse_keys(&[jwk]).unwrap().ids().count() == 1
}

/// Uses the test vectors from RFC 8037 A.4 and RFC 7515 A.3.
#[test]
fn rfc_example_signatures_verify() {
    let keys = parse_keys(&[
        json!({"kty": "OKP", "crv": "Ed25519", "kid": "a",
            "x": "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}),
        json!({"kty": "EC", "crv": "P-256", "kid": "b",
            "x": "f83OJ3D2xF1Bg8vub9tLe1gHMzV76e8Tus9uPHvRVEU",
            "y": "x_FEzRu9m36HLN_tue659LNpXW6pCyStikYjKIWI5a0"}),
    ])
    .unwrap();
    for (kid, message, signature) in [
        (
            "a",
            "eyJhbGciOiJFZERTQSJ9.RXhhbXBsZSBvZiBFZDI1NTE5IHNpZ25pbmc",
            "hgyY0il_MGCjP0JzlnLWG1PPOt7-09PGcvMg3AIbQR6dWbhijcNR4ki4iylGjg5BhVsPt9g7sVvpAr_MuM0KAg",
        ),
        (
            "b",
            "eyJhbGciOiJFUzI1NiJ9.eyJpc3MiOiJqb2UiLA0KICJleHAiOjEzMDA4MTkzODAsDQogImh0dHA6Ly9leGFtcGxlLmNvbS9pc19yb290Ijp0cnVlfQ",
            "DtEhU3ljbEg8L38VWAfUAqOyKAM6-Xx-F4GawxaepmXFCgfTjDxw5djxLa8ISlSApmWQxfKTUJqPP3-Kg6NU1Q",
        ),
    ] {
        let key = keys.find(kid).unwrap();
        let signature = URL_SAFE_NO_PAD.decode(signature).unwrap();
        assert!(key.algorithm.verify(&key.point, message.as_bytes(), &signature));
        assert!(!key.algorithm.verify(&key.point, b"another", &signature));
    }
}

#[test]
fn ed25519_key_may_name_its_algorithm_after_its_curve() {
    let mut key = jwk(&EDDSA);
    key["alg"] = json!("Ed25519");
    assert_eq!(parse_keys(&[key]), parse_keys(&[jwk(&EDDSA)]));
    assert!(!is_usable(|k| k["alg"] = json!("Ed25519")));
}

#[test]
fn key_must_allow_signature_verification() {
    assert!(is_usable(|_| {}));
    assert!(is_usable(|k| k["key_ops"] = json!(["verify"])));
    assert!(!is_usable(|k| k["use"] = json!("enc")));
    assert!(!is_usable(|k| k["key_ops"] = json!(["encrypt"])));
    assert!(!is_usable(|k| k["alg"] = json!("EdDSA")));
    assert!(!is_usable(|k| k["alg"] = json!("ES384")));
    assert!(!is_usable(|k| k["crv"] = json!("P-384")));
    assert!(!is_usable(|k| k["kid"] = json!(null)));
    assert!(!is_usable(|k| k["kid"] = json!("")));
    assert!(!is_usable(|k| k["kid"] = json!("k".repeat(129))));
    assert!(!is_usable(|k| k["x"] = json!("AAAA")));
    assert!(!is_usable(|k| k["y"] = json!("!")));
    assert!(!is_usable(|k| k["kty"] = json!("OKP")));
}

#[test]
fn unsupported_keys_are_ignored() {
    let keys = parse_keys(&[
        json!({"kty": "RSA", "kid": "r", "n": "AQAB", "e": "AQAB"}),
        json!({"kty": "LMS", "kid": "q", "pub": "x"}),
        json!("not a key"),
        jwk(&EDDSA),
    ]);
    assert_eq!(keys.unwrap().ids().collect::<Vec<_>>(), [EDDSA.kid.as_str()]);
}

#[test]
fn nested_raw_values_do_not_overflow_stack() {
    let open = "[".repeat(120);
    let close = "]".repeat(120);
    let nested = (0..100).fold("0".to_owned(), |inner, _| {
        let inner = inner.replace('\\', r"\u005c").replace('"', r"\u0022");
        format!(r#"{open}{{"$serde_json::private::RawValue":"{inner}"}}{close}"#)
    });
    let text = format!(r#"{{"keys":[{nested},{{"a":{nested}}},{}]}}"#, EDDSA.jwk);
    assert_eq!(Keys::from_jwks(&text).err(), Some(KeysError::Malformed));
}

#[test]
fn invalid_key_sets_are_rejected() {
    assert_eq!(parse_keys(&[jwk(&EDDSA), jwk(&EDDSA)]), Err(KeysError::Duplicate));
    let mut same = jwk(&ES256);
    same["kid"] = EDDSA.kid.as_str().into();
    assert_eq!(parse_keys(&[jwk(&EDDSA), same]), Err(KeysError::Duplicate));
    let mut private = jwk(&EDDSA);
    private["d"] = "AAAA".into();
    assert_eq!(parse_keys(&[private]), Err(KeysError::Secret));
    assert_eq!(
        parse_keys(&[json!({"kty": "oct", "kid": "s", "k": "c2VjcmV0"})]),
        Err(KeysError::Secret)
    );
    assert_eq!(parse_keys(&vec![json!({}); 33]), Err(KeysError::TooMany));
    for text in ["", "[]", "{}", r#"{"keys":{}}"#, r#"{"keys":[]}x"#] {
        assert_eq!(Keys::from_jwks(text), Err(KeysError::Malformed), "{text}");
    }
}

#[test]
fn debug_shows_only_key_ids() {
    let output = format!("{:?}", jwks(&[&EDDSA]));
    assert_eq!(output, format!("{{{:?}: EdDsa}}", EDDSA.kid));
}
