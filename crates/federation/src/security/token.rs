//! Token parsing and validation (protocol §8). This module performs no I/O.

use std::borrow::Cow;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Header, decode_header};
use mesh_core::json::{JsonKind, RawJson};
use mesh_core::mx::{Envelope, Fault, Party};
use mesh_core::name::RealmName;
use mesh_core::time::Timestamp;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::keys::{Algorithm, Key, Keys, MAX_KID_BYTES};
use super::refused::Refused;

/// The maximum size of a token.
const MAX_BYTES: usize = 4096;
/// The `typ` header, which prevents the use of tokens issued for other purposes.
pub(super) const TYPE: &str = "mx+jwt";

/// A token with a valid header.
#[derive(Debug)]
pub(super) struct Token<'t> {
    text: Cow<'t, str>,
    algorithm: Algorithm,
    kid: String,
}

/// Parsed first, so that an unsupported algorithm is not reported as a malformed header.
#[derive(Deserialize)]
struct Alg {
    alg: String,
}

impl<'t> Token<'t> {
    /// Parses `auth` and validates the header.
    pub(super) fn read(auth: &'t RawJson<'_>) -> Result<Self, Refused> {
        if auth.kind() != JsonKind::String {
            return Err(Refused::Malformed);
        }
        if auth.as_str().len() > MAX_BYTES {
            return Err(Refused::TooLong);
        }
        let text = auth.as_string().ok_or(Refused::Malformed)?;
        let (header, _) = text.split_once('.').ok_or(Refused::Malformed)?;
        let header = decode_part(header)?;
        // This parser rejects nested JSON that would overflow the stack in `decode_header`.
        let Alg { alg } = mesh_core::json::from_slice(&header).map_err(|_| Refused::Malformed)?;
        let algorithm = Algorithm::from_name(&alg).ok_or(Refused::Algorithm)?;
        let header = decode_header(text.as_bytes()).map_err(|_| Refused::Malformed)?;
        let kid = validate_header(header)?;
        Ok(Self { text, algorithm, kid })
    }

    /// Compares the claims with `envelope`, which the realm `local` received at `now`.
    ///
    /// This runs before [`verify`](Self::verify), so that an invalid token cannot cause a key fetch.
    pub(super) fn check(
        &self,
        envelope: &Envelope<'_>,
        local: &RealmName,
        now: Timestamp,
        lifetimes: Lifetimes,
    ) -> Result<(), Refused> {
        let payload = self.text.split('.').nth(1).ok_or(Refused::Malformed)?;
        let payload = decode_part(payload)?;
        let claims: Claims<'_> =
            serde_json::from_slice(&payload).map_err(|_| Refused::Malformed)?;
        if claims.iss != envelope.from.realm.as_str() {
            return Err(Refused::Issuer);
        }
        if claims.aud != local.as_str() {
            return Err(Refused::Audience);
        }
        if Some(claims.jti.as_ref()) != envelope.msg_id.as_deref() {
            return Err(Refused::MessageId);
        }
        lifetimes.check(&claims, now)?;
        claims.mx.check(envelope)
    }

    /// Finds the key that the token names.
    pub(super) fn key<'k>(&self, keys: &'k Keys) -> Result<&'k Key, Refused> {
        keys.find(&self.kid).ok_or(Refused::UnknownKey)
    }

    /// Checks the signature.
    pub(super) fn verify(&self, key: &Key) -> Result<(), Refused> {
        // The key determines the algorithm, and the header must agree.
        if key.algorithm != self.algorithm {
            return Err(Refused::KeyType);
        }
        let (message, signature) = self.text.rsplit_once('.').ok_or(Refused::Malformed)?;
        let signature = decode_part(signature)?;
        if key.algorithm.verifies(&key.point, message.as_bytes(), &signature) {
            Ok(())
        } else {
            Err(Refused::Signature)
        }
    }
}

/// Rejects forbidden header fields and returns the key ID.
fn validate_header(header: Header) -> Result<String, Refused> {
    let foreign = [&header.jku, &header.x5u, &header.x5t, &header.x5t_s256];
    if header.jwk.is_some() || header.x5c.is_some() || foreign.iter().any(|field| field.is_some()) {
        return Err(Refused::ForeignKey);
    }
    let b64 = header.extras.inner().contains_key("b64");
    if header.crit.is_some() || header.enc.is_some() || header.zip.is_some() || b64 {
        return Err(Refused::Critical);
    }
    if header.typ.as_deref() != Some(TYPE) {
        return Err(Refused::Type);
    }
    header.kid.filter(|kid| (1..=MAX_KID_BYTES).contains(&kid.len())).ok_or(Refused::KeyId)
}

fn decode_part(part: &str) -> Result<Vec<u8>, Refused> {
    URL_SAFE_NO_PAD.decode(part).map_err(|_| Refused::Malformed)
}

/// The claims of a token. Times are whole seconds since the Unix epoch.
#[derive(Serialize, Deserialize)]
pub(super) struct Claims<'a> {
    #[serde(borrow)]
    pub(super) iss: Cow<'a, str>,
    pub(super) aud: Cow<'a, str>,
    pub(super) jti: Cow<'a, str>,
    pub(super) iat: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) nbf: Option<u64>,
    pub(super) exp: u64,
    pub(super) mx: EnvelopeClaims<'a>,
}

/// The envelope fields that a token covers. A claim is present exactly if its field is, so a field
/// cannot be changed, added or removed.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct EnvelopeClaims<'a> {
    #[serde(rename = "type", borrow)]
    kind: Cow<'a, str>,
    to: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    from: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reply_to: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    correlation_id: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    principal: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<Cow<'a, str>>,
}

impl<'a> EnvelopeClaims<'a> {
    pub(super) fn of(envelope: &'a Envelope<'_>) -> Self {
        let path = |party: &'a Party<'_>| party.path.as_ref().map(|path| path.as_str());
        let exact =
            |json: &Option<RawJson<'_>>| json.as_ref().map(|json| hash(json.as_str()).into());
        Self {
            kind: envelope.kind.as_str().into(),
            to: envelope.to.path.as_str().into(),
            from: path(&envelope.from).map(Cow::Borrowed),
            reply_to: envelope.reply_to.as_ref().map(|party| {
                // Realm names cannot contain `/`, so this is unambiguous.
                format!("{}/{}", party.realm, path(party).unwrap_or_default()).into()
            }),
            correlation_id: envelope.correlation_id.as_deref().map(Cow::Borrowed),
            principal: exact(&envelope.principal),
            body: exact(&envelope.body),
            error: envelope.error.as_ref().map(|fault| hash_error(fault).into()),
        }
    }

    fn check(&self, envelope: &Envelope<'_>) -> Result<(), Refused> {
        let actual = EnvelopeClaims::of(envelope);
        let same = |same: bool, refused| if same { Ok(()) } else { Err(refused) };
        same(self.kind == actual.kind, Refused::Kind)?;
        same(self.to == actual.to && self.from == actual.from, Refused::Path)?;
        same(self.reply_to == actual.reply_to, Refused::ReplyTo)?;
        same(self.correlation_id == actual.correlation_id, Refused::CorrelationId)?;
        same(self.principal == actual.principal, Refused::Principal)?;
        same(self.body == actual.body && self.error == actual.error, Refused::Body)
    }
}

/// Returns the SHA-256 hash in unpadded base64url.
fn hash(text: &str) -> String {
    URL_SAFE_NO_PAD.encode(digest(&SHA256, text.as_bytes()))
}

/// Hashes the hashes of code, message and details, so that text cannot be moved between them.
fn hash_error(fault: &Fault<'_>) -> String {
    let details = fault.details.as_ref().map_or("", |details| details.as_str());
    let parts = [fault.code.as_ref(), fault.message.as_ref(), details]
        .map(|part| digest(&SHA256, part.as_bytes()));
    let parts: Vec<u8> = parts.iter().flat_map(|part| part.as_ref()).copied().collect();
    URL_SAFE_NO_PAD.encode(digest(&SHA256, &parts))
}

/// The replay window in seconds (protocol §8).
const REPLAY_WINDOW: u64 = 300;

/// The maximum token lifetime and the tolerated clock skew. Default: 4 min and 30 s.
///
/// A token is accepted from `iat − leeway` to `exp + leeway`. This period cannot exceed the replay
/// window of five minutes, so a token never outlives its replay entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lifetimes {
    longest: u64,
    leeway: u64,
}

/// An error from [`Lifetimes::new`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LifetimesError {
    /// The leeway exceeds 30 s.
    #[error("the leeway must not exceed 30 s")]
    Leeway,
    /// The lifetime is under 1 s, or the lifetime plus twice the leeway exceeds 5 min.
    #[error("the token lifetime plus twice the leeway must be between 1 s and 5 min")]
    Longest,
}

impl Lifetimes {
    /// Creates limits, rounded down to whole seconds.
    ///
    /// # Errors
    /// See [`LifetimesError`].
    pub fn new(longest: Duration, leeway: Duration) -> Result<Self, LifetimesError> {
        let (longest, leeway) = (longest.as_secs(), leeway.as_secs());
        if leeway > 30 {
            return Err(LifetimesError::Leeway);
        }
        if longest == 0 || longest.saturating_add(2 * leeway) > REPLAY_WINDOW {
            return Err(LifetimesError::Longest);
        }
        Ok(Self { longest, leeway })
    }

    fn check(self, claims: &Claims<'_>, now: Timestamp) -> Result<(), Refused> {
        let now = u64::try_from(now.as_millis()).unwrap_or(0) / 1000;
        let latest = now.saturating_add(self.leeway);
        if claims.iat > latest || claims.nbf.is_some_and(|nbf| nbf > latest) {
            return Err(Refused::NotYet);
        }
        if now >= claims.exp.saturating_add(self.leeway) {
            return Err(Refused::Expired);
        }
        if claims.exp.saturating_sub(claims.iat) > self.longest {
            return Err(Refused::Lifetime);
        }
        Ok(())
    }
}

impl Default for Lifetimes {
    fn default() -> Self {
        Self { longest: 240, leeway: 30 }
    }
}
