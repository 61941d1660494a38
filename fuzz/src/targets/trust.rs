//! What another realm says of itself: where it is, its keys, and tokens that prove a message.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use futures_util::FutureExt as _;
use mesh_core::json::RawJson;
use mesh_core::mx::{Address, Decoded, Envelope, MsgType, MxPath, Party, decode};
use mesh_core::name::RealmName;
use mesh_core::time::Timestamp;
use mesh_federation::discovery::{Document, EndpointKind};
use mesh_federation::security::{Keys, MxSec, Refused, Signer, StaticKeys};

use super::check::{parsed, printable};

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

/// RFC 8037, appendix A: everybody has the private half.
const PEM: &str = "-----BEGIN PRIVATE KEY-----\n\
    MC4CAQAwBQYDK2VwBCIEIJ1hsZ3v/VpguoRK9JLsLMREScVpezJpGXA7rAMcrn9g\n\
    -----END PRIVATE KEY-----\n";
const JWKS: &str = r#"{"keys":[{"kty":"OKP","crv":"Ed25519","kid":"k-1",
    "x":"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}]}"#;
const NOW: Timestamp = Timestamp::from_millis(1_767_225_600_000);

/// A message with the token that proves it, and who checks.
struct Proven {
    envelope: Envelope<'static>,
    guard: MxSec,
}

static PROVEN: LazyLock<Proven> = LazyLock::new(|| {
    let (shop, acme) = (realm("shop"), realm("acme.com"));
    let path = |text| MxPath::new(text).expect("a path");
    let from = Party::new(&shop, Some(path("till.accepts.open"))).into_owned();
    let to = Address::new(&acme, path("mail.accepts.send")).into_owned();
    let mut envelope = Envelope::new(MsgType::Cmd, from, to);
    envelope.msg_id = Some("m-1".into());
    envelope.correlation_id = Some("c-1".into());
    envelope.principal = Some(RawJson::string("ada"));
    envelope.body = Some(RawJson::new(r#"{"n":1}"#).expect("JSON"));
    let signer = Signer::eddsa_pem(shop.clone(), "k-1", PEM).expect("a key");
    signer.seal(&mut envelope, NOW).expect("a token");
    let keys = StaticKeys::new().with(shop, Keys::from_jwks(JWKS).expect("keys"));
    Proven { envelope, guard: MxSec::new(acme, keys) }
});

/// Returns the signed envelope that the target expects.
#[cfg(test)]
pub(crate) fn signed_envelope() -> Envelope<'static> {
    PROVEN.envelope.clone()
}

fn realm(name: &str) -> RealmName {
    RealmName::new(name).expect("a realm")
}

fn proves(envelope: &Envelope<'_>) -> Result<(), Refused> {
    PROVEN.guard.prove(envelope, NOW).now_or_never().expect("static keys are always ready")
}

/// Of all texts one alone proves the message.
fn token(text: &str) {
    assert_eq!(proves(&PROVEN.envelope), Ok(()));
    let mut envelope = PROVEN.envelope.clone();
    envelope.auth = Some(RawJson::string(text));
    match proves(&envelope) {
        Ok(()) => assert_eq!(envelope.auth, PROVEN.envelope.auth),
        Err(refused) => printable(&refused, text.as_bytes()),
    }
    envelope.auth = RawJson::new(text).ok();
    if proves(&envelope).is_ok() {
        let expected = PROVEN.envelope.auth.as_ref().and_then(RawJson::as_string);
        assert_eq!(envelope.auth.as_ref().and_then(RawJson::as_string), expected);
    }
}

/// A message that is proven says what was sealed, but for what routers and gateways may change.
fn message(bytes: &[u8]) {
    let Ok(Decoded::MxEnv(envelope)) = decode(bytes, usize::MAX) else { return };
    // Whom it is to is looked at before, by another guard; the token's audience is us.
    if envelope.to.realm.as_str() != "acme.com" || proves(&envelope).is_err() {
        return;
    }
    let sealed = &PROVEN.envelope;
    assert_eq!((envelope.kind, &envelope.msg_id), (sealed.kind, &sealed.msg_id));
    assert_eq!((&envelope.from.realm, &envelope.to.realm), (&sealed.from.realm, &sealed.to.realm));
    assert_eq!((&envelope.from.path, &envelope.to.path), (&sealed.from.path, &sealed.to.path));
    assert_eq!(envelope.correlation_id, sealed.correlation_id);
    assert_eq!((&envelope.principal, &envelope.body), (&sealed.principal, &sealed.body));
    assert!(envelope.reply_to.is_none() && envelope.error.is_none());
}
