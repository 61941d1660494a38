//! Forged, reused and expired tokens, and the error that each produces.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;

use super::*;

/// Authenticates a correctly signed token with a modified header.
async fn with_changed_header(change: impl FnOnce(&mut Value)) -> Result<(), AuthError> {
    let (mut header, claims) = valid_token_parts(&EDDSA);
    change(&mut header);
    authenticate(&with_token(&EDDSA, &header, &claims)).await
}

/// Authenticates a correctly signed token with modified claims.
async fn with_changed_claims(change: impl FnOnce(&mut Value)) -> Result<(), AuthError> {
    let (header, mut claims) = valid_token_parts(&EDDSA);
    change(&mut claims);
    authenticate(&with_token(&EDDSA, &header, &claims)).await
}

/// Authenticates an envelope that was modified after signing.
async fn with_changed_envelope(
    change: impl FnOnce(&mut Envelope<'static>),
) -> Result<(), AuthError> {
    let mut envelope = signed(&EDDSA);
    change(&mut envelope);
    authenticate(&envelope).await
}

fn with_raw_token(token: &str) -> Envelope<'static> {
    let mut envelope = command();
    envelope.auth = Some(RawJson::string(token));
    envelope
}

fn encoded(value: &Value) -> String {
    URL_SAFE_NO_PAD.encode(value.to_string())
}

#[tokio::test]
async fn unsigned_token_is_rejected() {
    let (mut header, claims) = valid_token_parts(&EDDSA);
    for none in ["none", "None", "nOnE", ""] {
        header["alg"] = none.into();
        let token = format!("{}.{}.", encoded(&header), encoded(&claims));
        assert_eq!(
            authenticate(&with_raw_token(&token)).await,
            Err(AuthError::Algorithm),
            "{none}"
        );
    }
    // A valid header does not make an empty signature acceptable.
    header["alg"] = "EdDSA".into();
    let token = format!("{}.{}.", encoded(&header), encoded(&claims));
    assert_eq!(authenticate(&with_raw_token(&token)).await, Err(AuthError::Signature));
}

#[tokio::test]
async fn public_key_as_hmac_secret_is_rejected() {
    for secret in [EDDSA.jwk.as_bytes(), &jwks(&[&EDDSA]).find(&EDDSA.kid).unwrap().point] {
        let (mut header, claims) = valid_token_parts(&EDDSA);
        header["alg"] = "HS256".into();
        let message = format!("{}.{}", encoded(&header), encoded(&claims));
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), message.as_bytes());
        let token = format!("{message}.{}", URL_SAFE_NO_PAD.encode(tag));
        assert_eq!(authenticate(&with_raw_token(&token)).await, Err(AuthError::Algorithm));
    }
}

#[tokio::test]
async fn unsupported_algorithms_are_rejected() {
    for other in ["RS256", "PS256", "ES384", "ES512", "HS512", "Ed25519", "eddsa", "es256"] {
        assert_eq!(
            with_changed_header(|h| h["alg"] = other.into()).await,
            Err(AuthError::Algorithm),
            "{other}"
        );
    }
    assert_eq!(with_changed_header(|h| h["alg"] = 1.into()).await, Err(AuthError::Malformed));
    assert_eq!(
        with_changed_header(|h| drop(h.as_object_mut().unwrap().remove("alg"))).await,
        Err(AuthError::Malformed)
    );
}

#[tokio::test]
async fn mismatched_key_type_is_rejected() {
    // The header specifies ES256 but names the Ed25519 key. Try signing with each key.
    for key in [&*EDDSA, &*ES256] {
        let (mut header, claims) = valid_token_parts(key);
        header["alg"] = "ES256".into();
        header["kid"] = EDDSA.kid.as_str().into();
        assert_eq!(authenticate(&with_token(key, &header, &claims)).await, Err(AuthError::KeyType));
    }
    let (mut header, claims) = valid_token_parts(&EDDSA);
    header["kid"] = ES256.kid.as_str().into();
    assert_eq!(authenticate(&with_token(&EDDSA, &header, &claims)).await, Err(AuthError::KeyType));
}

#[tokio::test]
async fn token_with_embedded_key_is_rejected() {
    let attacker = generate_key(Algorithm::EdDsa);
    let jwk: Value = serde_json::from_str(&attacker.jwk).unwrap();
    for (name, value) in [
        ("jwk", jwk),
        ("jku", json!("https://evil.example/keys")),
        ("x5u", json!("https://evil.example/cert")),
        ("x5c", json!(["MIIB"])),
        ("x5t", json!("abc")),
        ("x5t#S256", json!("abc")),
    ] {
        let (mut header, claims) = valid_token_parts(&attacker);
        header[name] = value;
        let result = authenticate(&with_token(&attacker, &header, &claims)).await;
        assert_eq!(result, Err(AuthError::ForeignKey), "{name}");
    }
}

#[tokio::test]
async fn critical_header_parameters_are_rejected() {
    for (name, value) in [
        ("crit", json!(["exp"])),
        ("crit", json!([])),
        ("crit", json!(["b64"])),
        ("b64", json!(false)),
        ("b64", json!(true)),
        ("enc", json!("A128GCM")),
        ("zip", json!("DEF")),
    ] {
        assert_eq!(
            with_changed_header(|h| h[name] = value).await,
            Err(AuthError::Critical),
            "{name}"
        );
    }
    // Unknown header parameters are ignored.
    assert_eq!(with_changed_header(|h| h["x-more"] = json!({"a": 1})).await, Ok(()));
}

#[tokio::test]
async fn raw_value_marker_in_header_is_rejected() {
    let nested = json!({"$serde_json::private::RawValue": "[1]"});
    assert_eq!(with_changed_header(|h| h["x-more"] = nested).await, Err(AuthError::Malformed));
}

#[tokio::test]
async fn wrong_type_or_key_id_is_rejected() {
    for typ in [json!("JWT"), json!("at+jwt"), json!("MX+JWT"), json!(null)] {
        assert_eq!(with_changed_header(|h| h["typ"] = typ).await, Err(AuthError::Type));
    }
    for kid in [json!(null), json!(""), json!("k".repeat(129))] {
        assert_eq!(with_changed_header(|h| h["kid"] = kid).await, Err(AuthError::KeyId));
    }
    assert_eq!(
        with_changed_header(|h| h["kid"] = json!("unknown")).await,
        Err(AuthError::UnknownKey)
    );
}

#[tokio::test]
async fn wrong_issuer_audience_or_id_is_rejected() {
    assert_eq!(with_changed_claims(|c| c["iss"] = "acme.com".into()).await, Err(AuthError::Issuer));
    assert_eq!(
        with_changed_claims(|c| c["aud"] = "other.org".into()).await,
        Err(AuthError::Audience)
    );
    assert_eq!(with_changed_claims(|c| c["jti"] = "m-2".into()).await, Err(AuthError::MessageId));
    // The signature is valid, but the key belongs to another realm.
    let keys = StaticKeys::new().with(realm("bank"), jwks(&[&ES256]));
    let mut envelope = signed(&EDDSA);
    envelope.from.realm = MxRealm::new("bank").unwrap();
    let guard = MxSec::new(realm("acme.com"), keys);
    assert_eq!(guard.authenticate(&envelope, NOW).await, Err(AuthError::Issuer));
    // An array is rejected even if it contains the expected value.
    for claim in ["iss", "aud", "jti"] {
        let result = with_changed_claims(|c| c[claim] = json!([c[claim].clone()])).await;
        assert_eq!(result, Err(AuthError::Malformed), "{claim}");
    }
    for missing in ["iss", "aud", "jti", "iat", "exp", "mx"] {
        let result =
            with_changed_claims(|c| drop(c.as_object_mut().unwrap().remove(missing))).await;
        assert_eq!(result, Err(AuthError::Malformed), "{missing}");
    }
}

#[tokio::test]
async fn duplicate_claim_is_rejected() {
    let (header, claims) = valid_token_parts(&EDDSA);
    let duplicated = claims.to_string().replacen('{', r#"{"aud":"other.org","#, 1);
    let message = format!("{}.{}", encoded(&header), URL_SAFE_NO_PAD.encode(duplicated));
    assert_eq!(
        authenticate(&with_raw_token(&format!("{message}.AAAA"))).await,
        Err(AuthError::Malformed)
    );
}

#[tokio::test]
async fn token_is_valid_only_within_its_lifetime() {
    let at = |seconds: i64| Timestamp::from_millis(NOW.as_millis() + seconds * 1000);
    let envelope = signed(&EDDSA);
    for (seconds, result) in [
        (-31, Err(AuthError::NotYetValid)),
        (-30, Ok(())),
        (0, Ok(())),
        (89, Ok(())),
        (90, Err(AuthError::Expired)),
        (1_000_000, Err(AuthError::Expired)),
        (-1_000_000, Err(AuthError::NotYetValid)),
    ] {
        assert_eq!(guard().authenticate(&envelope, at(seconds)).await, result, "{seconds} s");
    }
    assert_eq!(
        with_changed_claims(|c| c["nbf"] = (NOW_SECONDS + 31).into()).await,
        Err(AuthError::NotYetValid)
    );
    assert_eq!(with_changed_claims(|c| c["nbf"] = (NOW_SECONDS + 30).into()).await, Ok(()));
    assert_eq!(with_changed_claims(|c| c["exp"] = (NOW_SECONDS + 240).into()).await, Ok(()));
    assert_eq!(
        with_changed_claims(|c| c["exp"] = (NOW_SECONDS + 241).into()).await,
        Err(AuthError::Lifetime)
    );
    assert_eq!(with_changed_claims(|c| c["exp"] = u64::MAX.into()).await, Err(AuthError::Lifetime));
    for invalid in
        [json!(-1), json!("1767225660"), json!(1_767_225_660.5), json!(null), json!(1e300)]
    {
        assert_eq!(with_changed_claims(|c| c["exp"] = invalid).await, Err(AuthError::Malformed));
    }
}

#[tokio::test]
async fn token_is_bound_to_envelope_fields() {
    let path = |text: &'static str| MxPath::new(text).unwrap();
    assert_eq!(
        with_changed_envelope(|e| e.msg_id = Some("m-2".into())).await,
        Err(AuthError::MessageId)
    );
    assert_eq!(with_changed_envelope(|e| e.kind = MsgType::Sub).await, Err(AuthError::Kind));
    assert_eq!(
        with_changed_envelope(|e| e.to.path = path("mail.accepts.drop")).await,
        Err(AuthError::Path)
    );
    assert_eq!(with_changed_envelope(|e| e.from.path = None).await, Err(AuthError::Path));
    let other = Party::new(MxRealm::new("shop").unwrap(), Some(path("spy.accepts.done")));
    assert_eq!(with_changed_envelope(|e| e.reply_to = Some(other)).await, Err(AuthError::ReplyTo));
    assert_eq!(with_changed_envelope(|e| e.reply_to = None).await, Err(AuthError::ReplyTo));
    let other_realm = Party::new(MxRealm::new("spy").unwrap(), Some(path("till.accepts.done")));
    assert_eq!(
        with_changed_envelope(|e| e.reply_to = Some(other_realm)).await,
        Err(AuthError::ReplyTo)
    );
    let id = AuthError::CorrelationId;
    assert_eq!(with_changed_envelope(|e| e.correlation_id = Some("c-2".into())).await, Err(id));
    assert_eq!(with_changed_envelope(|e| e.correlation_id = None).await, Err(id));
    let eve = || Some(RawJson::string("eve"));
    assert_eq!(with_changed_envelope(|e| e.principal = eve()).await, Err(AuthError::Principal));
    assert_eq!(with_changed_envelope(|e| e.principal = None).await, Err(AuthError::Principal));
    assert_eq!(with_changed_envelope(|e| e.body = None).await, Err(AuthError::Body));
    assert_eq!(
        with_changed_envelope(|e| e.error = Some(ErrorBody::new("a", "b"))).await,
        Err(AuthError::Body)
    );
}

#[tokio::test]
async fn token_is_bound_to_exact_body_bytes() {
    for body in [
        r#"{"big": 1e400,"a": 1}"#,
        r#"{"a": 1, "big": 1e400}"#,
        r#"{"big": 1e400, "a": 1.0}"#,
        r#"{"big": 1e400, "\u0061": 1}"#,
    ] {
        let body = RawJson::new(body).unwrap();
        assert_eq!(with_changed_envelope(|e| e.body = Some(body)).await, Err(AuthError::Body));
    }
}

#[tokio::test]
async fn text_cannot_move_between_error_fields() {
    let mut nack = error_reply();
    nack.error = Some(ErrorBody::new("ab", "c"));
    EDDSA.signer.sign_in_place(&mut nack, NOW).unwrap();
    for (code, message) in [("a", "bc"), ("abc", ""), ("c", "ab")] {
        nack.error = Some(ErrorBody::new(code, message));
        assert_eq!(authenticate(&nack).await, Err(AuthError::Body));
    }
    nack.error = Some(ErrorBody::new("ab", "c"));
    assert_eq!(authenticate(&nack).await, Ok(()));
    nack.error.as_mut().unwrap().details = Some(RawJson::NULL);
    assert_eq!(authenticate(&nack).await, Err(AuthError::Body));
}

#[tokio::test]
async fn signature_by_untrusted_key_is_rejected() {
    for (attacker, trusted) in
        [(generate_key(Algorithm::EdDsa), &*EDDSA), (generate_key(Algorithm::Es256), &*ES256)]
    {
        let (header, claims) = valid_token_parts(trusted);
        let result = authenticate(&with_token(&attacker, &header, &claims)).await;
        assert_eq!(result, Err(AuthError::Signature));
    }
}

#[tokio::test]
async fn malformed_tokens_are_rejected() {
    let valid = signed(&EDDSA).auth.unwrap();
    let valid = valid.as_string().unwrap();
    let parts: Vec<_> = valid.split('.').collect();
    let [header, payload, signature] = parts[..] else { panic!("three parts") };
    for invalid in [
        String::new(),
        "..".into(),
        "a.b.c".into(),
        header.into(),
        format!("{header}.{payload}"),
        format!("{valid}."),
        format!("{valid}.AAAA"),
        format!(" {valid}"),
        format!("{header}=.{payload}.{signature}"),
        format!("{header}.{payload}.{signature}=="),
        format!("{header}.{payload}.+/{}", &signature[2..]),
        format!("{}.{payload}.{signature}", URL_SAFE_NO_PAD.encode("[1]")),
        format!("{header}.{}.{signature}", URL_SAFE_NO_PAD.encode("\u{feff}{}")),
    ] {
        assert_eq!(
            authenticate(&with_raw_token(&invalid)).await,
            Err(AuthError::Malformed),
            "{invalid}"
        );
    }
    let truncated = &signature[..signature.len() - 6];
    let result = authenticate(&with_raw_token(&format!("{header}.{payload}.{truncated}"))).await;
    assert_eq!(result, Err(AuthError::Signature));
    let mut envelope = command();
    assert_eq!(authenticate(&envelope).await, Err(AuthError::NoToken));
    for auth in ["null", "{}", r#"{"jwt":"a.b.c"}"#, "1"] {
        envelope.auth = Some(RawJson::new(auth).unwrap());
        assert_eq!(authenticate(&envelope).await, Err(AuthError::Malformed));
    }
    assert_eq!(authenticate(&with_raw_token(&"a".repeat(4095))).await, Err(AuthError::TooLong));
}
