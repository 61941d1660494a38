use std::fmt;
use std::time::Duration;

use mesh_core::json::RawJson;
use mesh_core::mx::{Profile, Shard};
use mesh_core::name::RealmName;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// The maximum size of a document.
pub(super) const MAX_BYTES: usize = 64 * 1024;
/// The maximum number of elements in each list of a document.
const MAX_LIST_LEN: usize = 256;
/// The cache lifetime of a document without `maxAgeMs`.
const DEFAULT_MAX_AGE: Duration = Duration::from_secs(3600);

/// The MXDISC/1 discovery document that a realm serves at `/.well-known/mx` (protocol §8).
///
/// ```
/// use mesh_core::name::RealmName;
/// use mesh_federation::discovery::{Document, EndpointKind};
///
/// let acme = RealmName::new("acme.com")?;
/// let document = Document::new(acme).with_endpoint("https://gw.acme.com/mx/1/in");
/// let text = document.to_json();
/// assert!(text.starts_with(r#"{"version":1,"realm":"acme.com","profiles":["mxenv1"],"shards":["00"],"#));
///
/// let parsed = Document::from_slice(text.as_bytes())?;
/// assert_eq!(parsed.endpoints(EndpointKind::Https).next(), Some("https://gw.acme.com/mx/1/in"));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Document {
    realm: RealmName,
    profiles: Vec<Profile>,
    shards: Vec<Shard>,
    endpoints: Vec<(EndpointKind, String)>,
    jwks_uri: Option<String>,
    jwks: Option<String>,
    max_age: Duration,
}

/// The protocol of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum EndpointKind {
    /// Each envelope is sent as the body of an HTTPS POST request.
    Https,
}

/// An error from parsing a [`Document`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DocumentError {
    /// The input is not strict JSON (protocol §8), lacks the required structure, or exceeds 64 KiB.
    #[error("invalid discovery document: expected MXDISC/1 JSON of at most 64 KiB")]
    Malformed,
    /// The version is not 1.
    #[error("invalid discovery document: unsupported version {0}, expected 1")]
    UnsupportedVersion(u64),
    /// A list has more than 256 elements.
    #[error("invalid discovery document: a list has more than {MAX_LIST_LEN} elements")]
    ListTooLong,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct WireDocument {
    version: u64,
    realm: String,
    #[serde(default)]
    profiles: Vec<String>,
    #[serde(default)]
    shards: Vec<String>,
    #[serde(default)]
    endpoints: Vec<WireEndpoint>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    jwks_uri: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    jwks: Option<Box<RawValue>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    max_age_ms: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct WireEndpoint {
    kind: String,
    url: String,
}

impl Document {
    /// Creates a document for a realm that accepts MXENV/1 on shard `00`. It has no endpoints or
    /// keys, and a maximum age of one hour.
    #[must_use]
    pub fn new(realm: RealmName) -> Self {
        Self {
            realm,
            profiles: vec![Profile::MxEnv1],
            shards: vec![Shard::default()],
            endpoints: Vec::new(),
            jwks_uri: None,
            jwks: None,
            max_age: DEFAULT_MAX_AGE,
        }
    }

    /// Sets the accepted profiles, in order of preference.
    #[must_use]
    pub fn with_profiles(mut self, profiles: &[Profile]) -> Self {
        self.profiles = profiles.to_vec();
        self
    }

    /// Sets the mailbox shards.
    #[must_use]
    pub fn with_shards(mut self, shards: &[Shard]) -> Self {
        self.shards = shards.to_vec();
        self
    }

    /// Adds an HTTPS endpoint.
    #[must_use]
    pub fn with_endpoint(mut self, url: impl Into<String>) -> Self {
        self.endpoints.push((EndpointKind::Https, url.into()));
        self
    }

    /// Embeds the realm's public keys as a JWKS.
    #[must_use]
    pub fn with_jwks(mut self, jwks: &RawJson<'_>) -> Self {
        self.jwks = Some(jwks.as_str().to_owned());
        self
    }

    /// Sets the URL of the realm's JWKS.
    #[must_use]
    pub fn with_jwks_uri(mut self, url: impl Into<String>) -> Self {
        self.jwks_uri = Some(url.into());
        self
    }

    /// Sets how long the document may be cached, in whole milliseconds. Clients clamp the value to
    /// between 1 min and 24 h.
    #[must_use]
    pub const fn with_max_age(mut self, max_age: Duration) -> Self {
        self.max_age = max_age;
        self
    }

    /// Parses a document, ignoring unknown fields, profiles and endpoint kinds.
    ///
    /// # Errors
    /// See [`DocumentError`].
    pub fn from_slice(bytes: &[u8]) -> Result<Self, DocumentError> {
        let text = RawJson::from_slice(bytes, MAX_BYTES).map_err(|_| DocumentError::Malformed)?;
        let wire: WireDocument = text.decode().map_err(|_| DocumentError::Malformed)?;
        if wire.version != 1 {
            return Err(DocumentError::UnsupportedVersion(wire.version));
        }
        let lists = [wire.profiles.len(), wire.shards.len(), wire.endpoints.len()];
        if lists.iter().any(|length| *length > MAX_LIST_LEN) {
            return Err(DocumentError::ListTooLong);
        }
        let parse_endpoint = |endpoint: WireEndpoint| {
            EndpointKind::from_name(&endpoint.kind).map(|kind| (kind, endpoint.url))
        };
        let shards: Option<Vec<_>> = wire.shards.iter().map(|text| parse_shard(text)).collect();
        Ok(Self {
            realm: RealmName::new(wire.realm).map_err(|_| DocumentError::Malformed)?,
            profiles: wire.profiles.iter().filter_map(|name| Profile::from_name(name)).collect(),
            shards: shards.ok_or(DocumentError::Malformed)?,
            endpoints: wire.endpoints.into_iter().filter_map(parse_endpoint).collect(),
            jwks_uri: wire.jwks_uri,
            jwks: wire.jwks.map(|jwks| Box::<str>::from(jwks).into()),
            max_age: wire.max_age_ms.map_or(DEFAULT_MAX_AGE, Duration::from_millis),
        })
    }

    /// Serialises the document as JSON.
    #[must_use]
    pub fn to_json(&self) -> String {
        let endpoint = |(kind, url): &(EndpointKind, String)| WireEndpoint {
            kind: kind.as_str().to_owned(),
            url: url.clone(),
        };
        let wire = WireDocument {
            version: 1,
            realm: self.realm.as_str().to_owned(),
            profiles: self.profiles.iter().map(|profile| profile.name().to_owned()).collect(),
            shards: self.shards.iter().map(ToString::to_string).collect(),
            endpoints: self.endpoints.iter().map(endpoint).collect(),
            jwks_uri: self.jwks_uri.clone(),
            // The JWKS was validated as JSON when it was set.
            jwks: self.jwks.clone().and_then(|jwks| RawValue::from_string(jwks).ok()),
            max_age_ms: Some(u64::try_from(self.max_age.as_millis()).unwrap_or(u64::MAX)),
        };
        // Serialising strings and integers cannot fail.
        serde_json::to_string(&wire).unwrap_or_default()
    }

    /// Returns the realm that the document describes.
    #[must_use]
    pub const fn realm(&self) -> &RealmName {
        &self.realm
    }

    /// Returns the known profiles that the realm accepts, in order of preference.
    #[must_use]
    pub fn profiles(&self) -> &[Profile] {
        &self.profiles
    }

    /// Returns the shards of the realm's mailboxes on the backbone.
    #[must_use]
    pub fn shards(&self) -> &[Shard] {
        &self.shards
    }

    /// Returns the URLs of the endpoints of one kind, in order of preference.
    ///
    /// The URLs are untrusted. Check them with [`Egress`](super::Egress) before connecting.
    pub fn endpoints(&self, kind: EndpointKind) -> impl Iterator<Item = &str> {
        self.endpoints
            .iter()
            .filter(move |(candidate, _)| *candidate == kind)
            .map(|(_, url)| url.as_str())
    }

    /// Returns the embedded JWKS, if any.
    #[must_use]
    pub fn jwks(&self) -> Option<&str> {
        self.jwks.as_deref()
    }

    /// Returns the URL of the JWKS, if any.
    #[must_use]
    pub fn jwks_uri(&self) -> Option<&str> {
        self.jwks_uri.as_deref()
    }

    /// Returns how long the document may be cached.
    #[must_use]
    pub const fn max_age(&self) -> Duration {
        self.max_age
    }
}

impl fmt::Debug for Document {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Document")
            .field("realm", &self.realm)
            .field("endpoints", &self.endpoints)
            .field("max_age", &self.max_age)
            .finish_non_exhaustive()
    }
}

impl EndpointKind {
    /// Returns the name used in documents, such as `https`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Https => "https",
        }
    }

    fn from_name(name: &str) -> Option<Self> {
        (name == Self::Https.as_str()).then_some(Self::Https)
    }
}

fn parse_shard(text: &str) -> Option<Shard> {
    let is_hex = text.len() == 2 && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    is_hex.then(|| u8::from_str_radix(text, 16).ok().map(Shard)).flatten()
}
