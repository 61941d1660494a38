use std::fmt;

use super::{PasswordHash, Verifier};

/// What a broker checks a log-in against. The secret can't be had from it.
///
/// `Debug` shows the kind alone: a hash is nobody's business who may not read the store.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kept {
    /// A bcrypt hash in modular crypt format, 60 characters, for a nats-server.
    Bcrypt(String),
    /// The public key of a user (`U…`, 56 characters), for a nats-server.
    NKey(String),
    /// base64 of a salt of 4 bytes and SHA-256 over salt and password, for RabbitMQ (its default algorithm).
    Rabbit(String),
    /// Nothing: of who was revoked without a secret that could be given back.
    Nothing,
}

impl Kept {
    /// What the store's files and `mesh operator list` call it.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Bcrypt(_) => "bcrypt",
            Self::NKey(_) => "nkey",
            Self::Rabbit(_) => "rabbit",
            Self::Nothing => "none",
        }
    }

    /// As the broker's configuration has it.
    #[must_use]
    pub fn as_str(&self) -> &str {
        match self {
            Self::Bcrypt(text) | Self::NKey(text) | Self::Rabbit(text) => text,
            Self::Nothing => "",
        }
    }

    /// The cost of a bcrypt hash.
    #[must_use]
    pub fn cost(&self) -> Option<u32> {
        match self {
            Self::Bcrypt(hash) => Some(hash.parse::<bcrypt::HashParts>().ok()?.get_cost()),
            Self::NKey(_) | Self::Rabbit(_) | Self::Nothing => None,
        }
    }

    /// Nothing, where the text is none of that kind, or none that the composer takes.
    pub(super) fn read(kind: &str, text: &str) -> Option<Self> {
        let text = text.to_owned();
        match kind {
            "bcrypt" if Verifier::bcrypt(&text).is_ok() => {
                text.parse::<bcrypt::HashParts>().is_ok().then_some(Self::Bcrypt(text))
            }
            "nkey" if Verifier::nkey(&text).is_ok() => {
                nkeys::KeyPair::from_public_key(&text).is_ok().then_some(Self::NKey(text))
            }
            "rabbit" => PasswordHash::new(&*text).is_ok().then_some(Self::Rabbit(text)),
            "none" if text.is_empty() => Some(Self::Nothing),
            _ => None,
        }
    }
}

impl fmt::Debug for Kept {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Kept({})", self.kind())
    }
}
