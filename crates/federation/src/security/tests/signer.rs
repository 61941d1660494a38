use super::*;

#[test]
fn debug_output_omits_private_key() {
    let generated = generate(Algorithm::EdDsa).unwrap();
    let secret: String = generated.pem().lines().nth(1).unwrap().to_owned();
    let signer = Signer::eddsa_pem(realm("shop"), "k-1", generated.pem()).unwrap();
    for output in [format!("{generated:?}"), format!("{signer:?}"), format!("{signer:#?}")] {
        assert!(!output.contains(&secret[..20]), "{output}");
    }
    assert_eq!(
        format!("{signer:?}"),
        r#"Signer { realm: RealmName("shop"), kid: "k-1", algorithm: EdDsa, .. }"#
    );
}

#[test]
fn invalid_keys_and_key_ids_are_rejected() {
    let ed = generate(Algorithm::EdDsa).unwrap();
    let es = generate(Algorithm::Es256).unwrap();
    let error = |result: Result<Signer, SignerError>| result.unwrap_err();
    assert_eq!(
        error(Signer::es256_pem(realm("shop"), "k", ed.pem())),
        SignerError::Key(Algorithm::Es256)
    );
    assert_eq!(
        error(Signer::eddsa_pem(realm("shop"), "k", es.pem())),
        SignerError::Key(Algorithm::EdDsa)
    );
    assert_eq!(error(Signer::eddsa_pem(realm("shop"), "k", "not PEM")), SignerError::Pem);
    let corrupted = ed.pem().replace("MF", "");
    assert!(Signer::eddsa_pem(realm("shop"), "k", &corrupted).is_err());
    assert_eq!(error(Signer::eddsa_pem(realm("shop"), "", ed.pem())), SignerError::KeyId);
    let long = "k".repeat(129);
    assert_eq!(error(Signer::eddsa_pem(realm("shop"), long, ed.pem())), SignerError::KeyId);
}

/// Checks the thumbprint function against the example in RFC 8037 A.3.
#[test]
fn generated_key_id_is_thumbprint() {
    use base64::Engine as _;
    let generated = generate(Algorithm::EdDsa).unwrap();
    let jwk: Value = serde_json::from_str(generated.jwk()).unwrap();
    let canonical = |x: &str| format!(r#"{{"crv":"Ed25519","kty":"OKP","x":"{x}"}}"#);
    let thumbprint = |x: &str| {
        let hash = ring::digest::digest(&ring::digest::SHA256, canonical(x).as_bytes());
        base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(hash)
    };
    assert_eq!(
        thumbprint("11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"),
        "kPrK_qmxVWaYVA9wwBF6Iuo3vVzz7TxHCTwXBygrS4k"
    );
    assert_eq!(thumbprint(jwk["x"].as_str().unwrap()), generated.kid());
}

#[test]
fn unverifiable_envelopes_are_not_signed() {
    let mut envelope = command();
    envelope.from.realm = MxRealm::new("bank").unwrap();
    assert!(EDDSA.signer.sign_in_place(&mut envelope, NOW).is_err());
    let mut envelope = command();
    envelope.msg_id = None;
    assert!(EDDSA.signer.sign_in_place(&mut envelope, NOW).is_err());
    let legacy = br#"{"correlationId":"c-1","ok":true}"#;
    for bytes in [&legacy[..], b"{}"] {
        assert!(EDDSA.signer.sign_encoded(bytes, NOW).is_err());
    }
}

#[test]
fn token_lifetime_is_clamped() {
    let generated = generate(Algorithm::EdDsa).unwrap();
    for (requested, expected) in [(0, 1), (1, 1), (100, 100), (240, 240), (9999, 240)] {
        let signer = Signer::eddsa_pem(realm("shop"), "k", generated.pem()).unwrap();
        let signer = signer.with_lifetime(std::time::Duration::from_secs(requested));
        let key = TestKey { signer, jwk: String::new(), kid: String::new() };
        let (_, claims) = valid_token_parts(&key);
        let lifetime = claims["exp"].as_u64().unwrap() - claims["iat"].as_u64().unwrap();
        assert_eq!(lifetime, expected);
    }
}

/// EdDSA is deterministic. The expected token was computed independently in Python from the
/// protocol specification.
#[test]
fn token_encoding_is_stable() {
    // The private key of RFC 8037, A.1, without its public key, as `openssl genpkey` writes it.
    let pem = "-----BEGIN PRIVATE KEY-----\n\
               MC4CAQAwBQYDK2VwBCIEIJ1hsZ3v/VpguoRK9JLsLMREScVpezJpGXA7rAMcrn9g\n\
               -----END PRIVATE KEY-----\n";
    let signer = Signer::eddsa_pem(realm("shop"), "k-1", pem).unwrap();
    let token = signer.sign(&command(), NOW).unwrap();
    assert_eq!(
        token.as_string().unwrap(),
        concat!(
            "eyJ0eXAiOiJteCtqd3QiLCJhbGciOiJFZERTQSIsImtpZCI6ImstMSJ9.",
            "eyJpc3MiOiJzaG9wIiwiYXVkIjoiYWNtZS5jb20iLCJqdGkiOiJtLTEiLCJpYXQiOjE3NjcyMjU2MDAsImV4cCI6MTc2NzIyNTY2MCwibXgiOnsidHlwZSI6IkNtZCIsInRvIjoibWFpbC5hY2NlcH",
            "RzLnNlbmQiLCJmcm9tIjoidGlsbC5hY2NlcHRzLm9wZW4iLCJyZXBseVRvIjoic2hvcC90aWxsLmFjY2VwdHMuZG9uZSIsImNvcnJlbGF0aW9uSWQiOiJjLTEiLCJwcmluY2lwYWwiOiI0ak81SmVvdFMzYUQwY1RZUVNkR2huNHdLeGd4SmtQRWJiTy04ZFRMNkVzIiwiYm9keSI6ImExczJPdHNyNHhCZ1pwQmVWRXBlN09Bc2l4NFo4OVQ4WlljYmJkX2VOdm8ifX0.",
            "mgnkqyjakS-gmUTIG6WDQmyyKBNanxoTwa4yE6zrrI48HJeRSUA29niA55v4IU3WFv1RNcuECTq5JChPmYr3Cw",
        )
    );
}
