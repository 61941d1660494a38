//! Token parsing and validation (protocol §8). This module performs no I/O.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Header, decode_header};
use mesh_core::json::{JsonKind, RawJson};
use mesh_core::mx::{Envelope, ErrorBody, Party};
use mesh_core::name::RealmName;
use mesh_core::time::Timestamp;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::error::AuthError;
use super::keys::{Algorithm, Key, Keys, MAX_KID_BYTES};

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
    pub(super) fn parse(auth: &'t RawJson<'_>) -> Result<Self, AuthError> {
        if auth.kind() != JsonKind::String {
            return Err(AuthError::Malformed);
        }
        if auth.as_str().len() > MAX_BYTES {
            return Err(AuthError::TooLong);
        }
        let text = auth.as_string().ok_or(AuthError::Malformed)?;
        let (header, _) = text.split_once('.').ok_or(AuthError::Malformed)?;
        let header = decode_part(header)?;
        // This parser rejects nested JSON that would overflow the stack in `decode_header`.
        let Alg { alg } = mesh_core::json::from_slice(&header).map_err(|_| AuthError::Malformed)?;
        let algorithm = Algorithm::from_name(&alg).ok_or(AuthError::Algorithm)?;
        let header = decode_header(text.as_bytes()).map_err(|_| AuthError::Malformed)?;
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
    ) -> Result<(), AuthError> {
        let payload = self.text.split('.').nth(1).ok_or(AuthError::Malformed)?;
        let payload = decode_part(payload)?;
        let claims: Claims<'_> =
            serde_json::from_slice(&payload).map_err(|_| AuthError::Malformed)?;
        if claims.iss != envelope.from.realm.as_str() {
            return Err(AuthError::Issuer);
        }
        if claims.aud != local.as_str() {
            return Err(AuthError::Audience);
        }
        if Some(claims.jti.as_ref()) != envelope.msg_id.as_deref() {
            return Err(AuthError::MessageId);
        }
        check_times(&claims, now)?;
        claims.mx.check(envelope)
    }

    /// Finds the key that the token names.
    pub(super) fn key<'k>(&self, keys: &'k Keys) -> Result<&'k Key, AuthError> {
        keys.find(&self.kid).ok_or(AuthError::UnknownKey)
    }

    /// Checks the signature.
    pub(super) fn verify(&self, key: &Key) -> Result<(), AuthError> {
        // The key determines the algorithm, and the header must agree.
        if key.algorithm != self.algorithm {
            return Err(AuthError::KeyType);
        }
        let (message, signature) = self.text.rsplit_once('.').ok_or(AuthError::Malformed)?;
        let signature = decode_part(signature)?;
        if key.algorithm.verify(&key.point, message.as_bytes(), &signature) {
            Ok(())
        } else {
            Err(AuthError::Signature)
        }
    }
}

/// Rejects forbidden header fields and returns the key ID.
fn validate_header(header: Header) -> Result<String, AuthError> {
    let key_references = [&header.jku, &header.x5u, &header.x5t, &header.x5t_s256];
    let names_key = key_references.iter().any(|field| field.is_some());
    let embeds_key = header.jwk.is_some() || header.x5c.is_some();
    if names_key || embeds_key {
        return Err(AuthError::ForeignKey);
    }
    let changes_encoding =
        header.enc.is_some() || header.zip.is_some() || header.extras.inner().contains_key("b64");
    if header.crit.is_some() || changes_encoding {
        return Err(AuthError::Critical);
    }
    if header.typ.as_deref() != Some(TYPE) {
        return Err(AuthError::Type);
    }
    header.kid.filter(|kid| (1..=MAX_KID_BYTES).contains(&kid.len())).ok_or(AuthError::KeyId)
}

fn decode_part(part: &str) -> Result<Vec<u8>, AuthError> {
    URL_SAFE_NO_PAD.decode(part).map_err(|_| AuthError::Malformed)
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

/// The envelope fields that a token covers. Each claim is present if and only if the envelope has
/// the corresponding field, so a field cannot be changed, added or removed.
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
    pub(super) fn from_envelope(envelope: &'a Envelope<'_>) -> Self {
        let path = |party: &'a Party<'_>| party.path.as_ref().map(|path| path.as_str());
        let hash_json =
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
            principal: hash_json(&envelope.principal),
            body: hash_json(&envelope.body),
            error: envelope.error.as_ref().map(|error| hash_error(error).into()),
        }
    }

    fn check(&self, envelope: &Envelope<'_>) -> Result<(), AuthError> {
        let actual = EnvelopeClaims::from_envelope(envelope);
        let require = |matches: bool, error| if matches { Ok(()) } else { Err(error) };
        require(self.kind == actual.kind, AuthError::Kind)?;
        require(self.to == actual.to && self.from == actual.from, AuthError::Path)?;
        require(self.reply_to == actual.reply_to, AuthError::ReplyTo)?;
        require(self.correlation_id == actual.correlation_id, AuthError::CorrelationId)?;
        require(self.principal == actual.principal, AuthError::Principal)?;
        require(self.body == actual.body && self.error == actual.error, AuthError::Body)
    }
}

/// Returns the SHA-256 hash in unpadded base64url.
fn hash(text: &str) -> String {
    URL_SAFE_NO_PAD.encode(digest(&SHA256, text.as_bytes()))
}

/// Hashes an error's code, message and details separately and then hashes the results, so that text
/// cannot be moved from one field to another.
fn hash_error(error: &ErrorBody<'_>) -> String {
    let details = error.details.as_ref().map_or("", |details| details.as_str());
    let parts = [error.code.as_ref(), error.message.as_ref(), details]
        .map(|part| digest(&SHA256, part.as_bytes()));
    let parts: Vec<u8> = parts.iter().flat_map(|part| part.as_ref()).copied().collect();
    URL_SAFE_NO_PAD.encode(digest(&SHA256, &parts))
}

/// The replay window in seconds (protocol §8).
const REPLAY_WINDOW: u64 = 300;

/// The longest accepted lifetime of a token, in seconds.
const MAX_LIFETIME: u64 = 240;

/// The tolerated clock skew, in seconds.
const LEEWAY: u64 = 30;

// A token is accepted from `iat − LEEWAY` to `exp + LEEWAY`, and must not outlive its replay entry.
const _: () = assert!(MAX_LIFETIME + 2 * LEEWAY <= REPLAY_WINDOW);

fn check_times(claims: &Claims<'_>, now: Timestamp) -> Result<(), AuthError> {
    let now = u64::try_from(now.as_millis()).unwrap_or(0) / 1000;
    let latest = now.saturating_add(LEEWAY);
    if claims.iat > latest || claims.nbf.is_some_and(|nbf| nbf > latest) {
        return Err(AuthError::NotYetValid);
    }
    if now >= claims.exp.saturating_add(LEEWAY) {
        return Err(AuthError::Expired);
    }
    if claims.exp.saturating_sub(claims.iat) > MAX_LIFETIME {
        return Err(AuthError::Lifetime);
    }
    Ok(())
}
