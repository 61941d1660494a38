//! The per-user record and its file format.

use std::fmt;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use mesh_core::credential::Fingerprint;
use mesh_core::name::{NodeName, UserName};
use mesh_core::time::Timestamp;
use mesh_policy::compose::Verifier;
use mesh_policy::compose::rabbit::PasswordHash;
use serde::{Deserialize, Serialize};

use super::encryption::Recipient;
use super::mint::rabbit_hash;

pub(super) const MAX_RECORD_BYTES: usize = 64 * 1024;
const FORMAT: u32 = 1;

/// The value that a broker checks a login against. `Debug` prints only its kind.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum StoredVerifier {
    /// A bcrypt hash in modular crypt format, for nats-server.
    Bcrypt(String),
    /// A [`PasswordHash`], for RabbitMQ.
    Rabbit(String),
    /// No verifier: the user was revoked and cannot be restored.
    None,
}

impl StoredVerifier {
    /// Returns `bcrypt`, `rabbit` or `none`.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Bcrypt(_) => "bcrypt",
            Self::Rabbit(_) => "rabbit",
            Self::None => "none",
        }
    }

    /// Returns the text that goes into the broker's configuration.
    #[must_use]
    pub fn as_str(&self) -> &str {
        match self {
            Self::Bcrypt(text) | Self::Rabbit(text) => text,
            Self::None => "",
        }
    }

    /// Returns whether this is a hash of `password`.
    #[must_use]
    pub fn accepts(&self, password: &str) -> bool {
        match self {
            Self::Bcrypt(hash) => bcrypt::verify(password, hash).unwrap_or(false),
            Self::Rabbit(hash) => {
                let bytes = BASE64_STANDARD.decode(hash).unwrap_or_default();
                bytes.first_chunk().is_some_and(|salt| rabbit_hash(*salt, password) == *self)
            }
            Self::None => false,
        }
    }

    /// Returns the cost of a bcrypt hash.
    pub(super) fn cost(&self) -> Option<u32> {
        let Self::Bcrypt(hash) = self else { return None };
        Some(hash.parse::<bcrypt::HashParts>().ok()?.get_cost())
    }

    /// Returns the hash for a NATS configuration, unless it is of another kind.
    #[must_use]
    pub fn to_nats(&self) -> Option<Verifier> {
        match self {
            Self::Bcrypt(hash) => Verifier::bcrypt(hash).ok(),
            Self::Rabbit(_) | Self::None => None,
        }
    }

    /// Returns `None` if the text is invalid for this kind or the composer would reject it.
    pub(super) fn parse(kind: &str, text: &str) -> Option<Self> {
        let text = text.to_owned();
        match kind {
            "bcrypt" => Some(Self::Bcrypt(text))
                .filter(|hash| hash.to_nats().is_some() && hash.cost().is_some()),
            "rabbit" => PasswordHash::new(&*text).is_ok().then_some(Self::Rabbit(text)),
            "none" if text.is_empty() => Some(Self::None),
            _ => None,
        }
    }
}

impl fmt::Debug for StoredVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StoredVerifier({})", self.kind())
    }
}

/// The lifecycle state of a user's secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum State {
    /// Generated but not known to be delivered, so it can safely be generated again.
    Minted,
    /// Delivered to its owner.
    Live,
    /// Revoked. No replacement is generated unless it is requested explicitly.
    Revoked,
    /// Deactivated because the user was removed from the mesh files. A user who is added again gets
    /// a new secret.
    Deactivated,
}

impl State {
    /// Returns whether the broker should accept the secret.
    #[must_use]
    pub const fn is_active(self) -> bool {
        matches!(self, Self::Minted | Self::Live)
    }
}

/// The stored data of one user.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record {
    /// The verifier of the current secret.
    pub verifier: StoredVerifier,
    /// When the current secret was generated.
    pub created: Timestamp,
    /// The keys that the credential was encrypted to. Empty if it was not encrypted or has not been
    /// delivered.
    pub recipients: Vec<Recipient>,
    /// The state of the current secret.
    pub state: State,
    /// The verifier of the new secret, while a rotation is staged but not yet committed.
    pub next: Option<StoredVerifier>,
    /// The digest of the new credential document, kept until its rotation is finished so that an
    /// interrupted rotation can be resumed.
    pub document: Option<Fingerprint>,
    /// The node, if this user was revoked as part of revoking a whole node. `None` if the user was
    /// revoked individually.
    pub revoked_with: Option<NodeName>,
    /// Whether the user is inside a realm. A name such as `stock-local.n1` is ambiguous: it could
    /// belong to the realm component `stock` or to a module named `stock-local`. `None` until the
    /// mesh files have been composed.
    pub in_realm: Option<bool>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RecordFile {
    format: u32,
    user: UserName,
    kind: String,
    verifier: String,
    created: String,
    recipients: Vec<String>,
    state: State,
    next: Option<NextVerifier>,
    document: Option<String>,
    revoked_with: Option<NodeName>,
    in_realm: Option<bool>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct NextVerifier {
    kind: String,
    verifier: String,
}

impl Record {
    pub(super) fn new(verifier: StoredVerifier, created: Timestamp) -> Self {
        Self {
            verifier,
            created,
            recipients: Vec::new(),
            state: State::Minted,
            next: None,
            document: None,
            revoked_with: None,
            in_realm: None,
        }
    }

    /// Returns whether this record is later than `other`, which another copy of the store has for the
    /// same user. The newer secret wins. A record does not say when its state has changed, so for the
    /// same secret, the state that gives less access wins.
    #[must_use]
    pub fn supersedes(&self, other: &Self) -> bool {
        let order = |record: &Self| {
            let rank = match record.state {
                State::Minted => 0,
                State::Live => 1,
                State::Deactivated => 2,
                State::Revoked if record.revoked_with.is_some() => 3,
                State::Revoked => 4,
            };
            (record.created, rank)
        };
        order(self) > order(other)
    }

    /// Returns a copy in `state`, without a pending rotation.
    pub(super) fn with_state(&self, state: State) -> Self {
        Self { state, next: None, document: None, revoked_with: None, ..self.clone() }
    }

    pub(super) fn to_json(&self, user: &UserName) -> serde_json::Result<String> {
        let file = RecordFile {
            format: FORMAT,
            user: user.clone(),
            kind: self.verifier.kind().to_owned(),
            verifier: self.verifier.as_str().to_owned(),
            created: self.created.to_string(),
            recipients: self.recipients.iter().map(ToString::to_string).collect(),
            state: self.state,
            next: self.next.as_ref().map(|next| NextVerifier {
                kind: next.kind().to_owned(),
                verifier: next.as_str().to_owned(),
            }),
            document: self.document.as_ref().map(ToString::to_string),
            revoked_with: self.revoked_with.clone(),
            in_realm: self.in_realm,
        };
        Ok(serde_json::to_string(&file)? + "\n")
    }

    /// Parses the record of `user`. The error never quotes the file.
    pub(super) fn parse(user: &UserName, bytes: &[u8]) -> Result<Self, String> {
        if bytes.len() > MAX_RECORD_BYTES {
            return Err(format!("larger than {MAX_RECORD_BYTES} bytes"));
        }
        if !bytes.ends_with(b"\n") {
            return Err("truncated: no final newline".to_owned());
        }
        let file: RecordFile = serde_json::from_slice(bytes).map_err(|error| {
            format!("invalid record at line {}, column {}", error.line(), error.column())
        })?;
        if file.format != FORMAT {
            return Err(format!("unsupported format {}: expected {FORMAT}", file.format));
        }
        if file.user != *user {
            return Err(format!("contains the record of {}", file.user));
        }
        let parse =
            |kind: &str, text: &str| StoredVerifier::parse(kind, text).ok_or("invalid verifier");
        let verifier = parse(&file.kind, &file.verifier)?;
        if file.state.is_active() && verifier == StoredVerifier::None {
            return Err("active record without a verifier".to_owned());
        }
        let next = file.next.map(|next| parse(&next.kind, &next.verifier)).transpose()?;
        let document = file.document.map(|digest| digest.parse()).transpose();
        let recipients: Result<_, _> = file.recipients.iter().map(|key| key.parse()).collect();
        Ok(Self {
            verifier,
            next: next.filter(|next| *next != StoredVerifier::None),
            created: file.created.parse().map_err(|_| "invalid timestamp in `created`")?,
            recipients: recipients.map_err(|_| "invalid recipient in `recipients`")?,
            state: file.state,
            document: document.map_err(|_| "invalid digest in `document`")?,
            revoked_with: file.revoked_with,
            in_realm: file.in_realm,
        })
    }
}
