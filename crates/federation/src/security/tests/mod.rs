mod forged;
mod guard;
mod keys;
mod properties;
mod rotation;
mod signer;

use std::sync::LazyLock;

use mesh_core::json::RawJson;
use mesh_core::mx::{Address, Envelope, ErrorBody, MsgType, MxPath, MxRealm, Party};
use mesh_core::name::RealmName;
use mesh_core::time::Timestamp;
use serde_json::{Value, json};

use super::*;
use crate::Sign as _;
use crate::test_network::realm;

/// 2026-01-01, the initial time of the manual clock.
const NOW: Timestamp = Timestamp::from_millis(1_767_225_600_000);
const NOW_SECONDS: u64 = 1_767_225_600;

/// A signing key of the realm `shop`.
struct TestKey {
    signer: Signer,
    jwk: String,
    kid: String,
}

fn generate_key(algorithm: Algorithm) -> TestKey {
    let generated = generate(algorithm).unwrap();
    let signer = match algorithm {
        Algorithm::EdDsa => Signer::eddsa_pem(realm("shop"), generated.kid(), generated.pem()),
        Algorithm::Es256 => Signer::es256_pem(realm("shop"), generated.kid(), generated.pem()),
    };
    TestKey {
        signer: signer.unwrap(),
        jwk: generated.jwk().to_owned(),
        kid: generated.kid().to_owned(),
    }
}

static EDDSA: LazyLock<TestKey> = LazyLock::new(|| generate_key(Algorithm::EdDsa));
static ES256: LazyLock<TestKey> = LazyLock::new(|| generate_key(Algorithm::Es256));

fn jwks(test_keys: &[&TestKey]) -> Keys {
    let keys: Vec<_> = test_keys.iter().map(|key| key.jwk.as_str()).collect();
    Keys::from_jwks(&format!(r#"{{"keys":[{}]}}"#, keys.join(","))).unwrap()
}

/// Returns the guard of `acme.com`, which trusts both keys of `shop` and one issuer.
fn guard() -> MxSec {
    let keys = StaticKeys::new().with(realm("shop"), jwks(&[&EDDSA, &ES256]));
    MxSec::new(realm("acme.com"), keys).with_issuers(realm("shop"), ["https://id"])
}

/// Returns a command with every signed field except `error`.
fn command() -> Envelope<'static> {
    let path = |text: &'static str| MxPath::new(text).unwrap();
    let shop = || MxRealm::new("shop").unwrap();
    let to = Address::new(MxRealm::new("acme.com").unwrap(), path("mail.accepts.send"));
    let from = Party::new(shop(), Some(path("till.accepts.open")));
    let mut envelope = Envelope::new(MsgType::Cmd, from, to);
    envelope.reply_to = Some(Party::new(shop(), Some(path("till.accepts.done"))));
    envelope.msg_id = Some("m-1".into());
    envelope.correlation_id = Some("c-1".into());
    envelope.principal = Some(RawJson::new(r#"{"iss":"https://id","sub":"ada"}"#).unwrap());
    envelope.body = Some(RawJson::new(r#"{"big": 1e400, "a": 1}"#).unwrap());
    envelope
}

fn error_reply() -> Envelope<'static> {
    let mut envelope = command();
    envelope.kind = MsgType::Nack;
    envelope.body = None;
    envelope.error = Some(ErrorBody::new("MX.X", "no"));
    envelope
}

fn signed(key: &TestKey) -> Envelope<'static> {
    let mut envelope = command();
    key.signer.sign_in_place(&mut envelope, NOW).unwrap();
    envelope
}

/// Returns the header and claims of a valid token, for tests to modify.
fn valid_token_parts(key: &TestKey) -> (Value, Value) {
    let token = key.signer.sign(&command(), NOW).unwrap();
    let token = token.as_string().unwrap();
    let mut parts = token.split('.').map(|part| {
        use base64::Engine as _;
        base64::engine::general_purpose::URL_SAFE_NO_PAD.decode(part).unwrap()
    });
    let mut part = || serde_json::from_slice(&parts.next().unwrap()).unwrap();
    (part(), part())
}

/// Returns the command with an arbitrary header and claims, signed by `key`.
fn with_token(key: &TestKey, header: &Value, claims: &Value) -> Envelope<'static> {
    let mut envelope = command();
    let token = key.signer.compact(header, claims).unwrap();
    envelope.auth = Some(RawJson::string(&token));
    envelope
}

async fn authenticate(envelope: &Envelope<'_>) -> Result<(), AuthError> {
    guard().authenticate(envelope, NOW).await
}

#[tokio::test]
async fn both_algorithms_authenticate_commands_and_error_replies() {
    for key in [&*EDDSA, &*ES256] {
        assert_eq!(authenticate(&signed(key)).await, Ok(()));
        let mut nack = error_reply();
        key.signer.sign_in_place(&mut nack, NOW).unwrap();
        assert_eq!(authenticate(&nack).await, Ok(()));
    }
}

#[tokio::test]
async fn token_survives_encoding_round_trip() {
    let bytes = signed(&EDDSA).encode().unwrap();
    let decoded = mesh_core::mx::decode(&bytes, 1 << 20).unwrap();
    let mesh_core::mx::Decoded::MxEnv(decoded) = decoded else { panic!("not MXENV/1") };
    assert_eq!(authenticate(&decoded).await, Ok(()));

    let bytes = command().encode().unwrap();
    let bytes = EDDSA.signer.sign_encoded(&bytes, NOW).unwrap();
    let decoded = mesh_core::mx::decode(&bytes, 1 << 20).unwrap();
    let mesh_core::mx::Decoded::MxEnv(decoded) = decoded else { panic!("not MXENV/1") };
    assert_eq!(authenticate(&decoded).await, Ok(()));
}

#[tokio::test]
async fn ttl_trace_id_and_timestamp_are_not_signed() {
    let mut envelope = signed(&EDDSA);
    envelope.ttl = Some(3);
    envelope.trace_id = Some("t-1".into());
    envelope.timestamp = Some(5);
    assert_eq!(authenticate(&envelope).await, Ok(()));
}

#[test]
fn token_claims_match_protocol() {
    let (header, claims) = valid_token_parts(&EDDSA);
    assert_eq!(header, json!({"alg": "EdDSA", "typ": "mx+jwt", "kid": EDDSA.kid}));
    assert_eq!(
        claims,
        json!({
            "iss": "shop",
            "aud": "acme.com",
            "jti": "m-1",
            "iat": NOW_SECONDS,
            "exp": NOW_SECONDS + 60,
            "mx": {
                "type": "Cmd",
                "to": "mail.accepts.send",
                "from": "till.accepts.open",
                "replyTo": "shop/till.accepts.done",
                "correlationId": "c-1",
                // printf '%s' '{"iss":"https://id","sub":"ada"}' | sha256sum, and so on.
                "principal": "4jO5JeotS3aD0cTYQSdGhn4wKxgxJkPEbbO-8dTL6Es",
                "body": "a1s2Otsr4xBgZpBeVEpe7OAsix4Z89T8ZYcbbd_eNvo",
            },
        })
    );
}

#[test]
fn error_claim_hashes_each_part() {
    let nack = error_reply();
    let token = EDDSA.signer.sign(&nack, NOW).unwrap();
    use base64::Engine as _;
    let text = token.as_string().unwrap();
    let payload = text.split('.').nth(1).unwrap();
    let payload = base64::engine::general_purpose::URL_SAFE_NO_PAD.decode(payload).unwrap();
    let claims: Value = serde_json::from_slice(&payload).unwrap();
    assert_eq!(claims["mx"]["error"], "1stHcVp_odpgs88KDW1xhwDucmK8szRJVbObtWEPbUM");
    assert_eq!(claims["mx"].get("body"), None);
}
