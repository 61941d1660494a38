//! Discovery documents, public keys and message tokens from other realms.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use futures_util::FutureExt as _;
use mesh_core::json::RawJson;
use mesh_core::mx::{Address, Decoded, Envelope, MsgType, MxPath, Party, decode};
use mesh_core::name::RealmName;
use mesh_core::time::Timestamp;
use mesh_federation::discovery::{Document, EndpointKind};
use mesh_federation::security::{AuthError, Keys, MxSec, Signer, StaticKeys};

use super::check::{assert_printable, parsed};

/// The first byte selects the parser.
pub(super) fn trust(input: &[u8]) {
    let Some((selector, rest)) = input.split_first() else { return };
    match (selector % 4, str::from_utf8(rest)) {
        (0, _) => discovery_document(rest),
        (1, Ok(text)) => keys(text),
        (2, Ok(text)) => token(text),
        _ => message(rest),
    }
}

fn discovery_document(bytes: &[u8]) {
    let Some(document) = parsed(Document::from_slice(bytes), bytes) else { return };
    assert_eq!(Document::from_slice(document.to_json().as_bytes()).as_ref(), Ok(&document));
    assert!(document.endpoints(EndpointKind::Https).count() <= 256);
    assert!(document.shards().len() <= 256 && document.profiles().len() <= 256);
    document.jwks().into_iter().for_each(keys);
}

fn keys(text: &str) {
    let Some(keys) = parsed(Keys::from_jwks(text), text) else { return };
    let ids: BTreeSet<&str> = keys.ids().collect();
    assert!(ids.len() <= 32 && ids.iter().all(|id| (1..=128).contains(&id.len())));
    assert_eq!(ids.len(), keys.ids().count(), "duplicate key ID");
}

/// The public test key from RFC 8037, appendix A.
const PEM: &str = "-----BEGIN PRIVATE KEY-----\n\
    MC4CAQAwBQYDK2VwBCIEIJ1hsZ3v/VpguoRK9JLsLMREScVpezJpGXA7rAMcrn9g\n\
    -----END PRIVATE KEY-----\n";
const JWKS: &str = r#"{"keys":[{"kty":"OKP","crv":"Ed25519","kid":"k-1",
    "x":"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}]}"#;
const NOW: Timestamp = Timestamp::from_millis(1_767_225_600_000);

/// A signed envelope and the guard that verifies it.
struct SignedFixture {
    envelope: Envelope<'static>,
    guard: MxSec,
}

static SIGNED: LazyLock<SignedFixture> = LazyLock::new(|| {
    let shop = realm("shop");
    let acme = realm("acme.com");
    let path = |text| MxPath::new(text).expect("a path");
    let from = Party::new(&shop, Some(path("till.accepts.open"))).into_owned();
    let to = Address::new(&acme, path("mail.accepts.send")).into_owned();
    let mut envelope = Envelope::new(MsgType::Cmd, from, to);
    envelope.msg_id = Some("m-1".into());
    envelope.correlation_id = Some("c-1".into());
    envelope.principal = Some(RawJson::string("ada"));
    envelope.body = Some(RawJson::new(r#"{"n":1}"#).expect("JSON"));
    let signer = Signer::eddsa_pem(shop.clone(), "k-1", PEM).expect("a key");
    signer.sign_in_place(&mut envelope, NOW).expect("a token");
    let keys = StaticKeys::new().with(shop, Keys::from_jwks(JWKS).expect("keys"));
    SignedFixture { envelope, guard: MxSec::new(acme, keys) }
});

/// Returns the signed envelope that the target expects.
#[cfg(test)]
pub(crate) fn signed_envelope() -> Envelope<'static> {
    SIGNED.envelope.clone()
}

fn realm(name: &str) -> RealmName {
    RealmName::new(name).expect("a realm")
}

fn verify(envelope: &Envelope<'_>) -> Result<(), AuthError> {
    SIGNED.guard.authenticate(envelope, NOW).now_or_never().expect("static keys are always ready")
}

/// The signed envelope passes verification only with its original token.
fn token(text: &str) {
    assert_eq!(verify(&SIGNED.envelope), Ok(()));
    let mut envelope = SIGNED.envelope.clone();
    envelope.auth = Some(RawJson::string(text));
    match verify(&envelope) {
        Ok(()) => assert_eq!(envelope.auth, SIGNED.envelope.auth),
        Err(error) => assert_printable(&error, text.as_bytes()),
    }
    envelope.auth = RawJson::new(text).ok();
    if verify(&envelope).is_ok() {
        let expected = SIGNED.envelope.auth.as_ref().and_then(RawJson::as_string);
        assert_eq!(envelope.auth.as_ref().and_then(RawJson::as_string), expected);
    }
}

/// A verified envelope equals the signed one, except for fields that routers and gateways may
/// change.
fn message(bytes: &[u8]) {
    let Ok(Decoded::MxEnv(envelope)) = decode(bytes, usize::MAX) else { return };
    // Skip envelopes addressed to another realm. In a gateway, an earlier guard rejects them; this
    // guard only checks that the token's audience is the local realm.
    if envelope.to.realm.as_str() != "acme.com" || verify(&envelope).is_err() {
        return;
    }
    let signed = &SIGNED.envelope;
    assert_eq!((envelope.kind, &envelope.msg_id), (signed.kind, &signed.msg_id));
    assert_eq!((&envelope.from.realm, &envelope.to.realm), (&signed.from.realm, &signed.to.realm));
    assert_eq!((&envelope.from.path, &envelope.to.path), (&signed.from.path, &signed.to.path));
    assert_eq!(envelope.correlation_id, signed.correlation_id);
    assert_eq!((&envelope.principal, &envelope.body), (&signed.principal, &signed.body));
    assert!(envelope.reply_to.is_none() && envelope.error.is_none());
}
