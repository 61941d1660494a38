//! How a client authenticates the broker.

use super::{Fingerprint, Fingerprints};

/// The server certificates that a credential accepts (protocol §5).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServerTrust {
    /// The certificates with these fingerprints, whatever their issuer, names and validity. This
    /// is the field `fingerprint`.
    Pinned(Fingerprints),
    /// Any valid certificate for the host from one of these authorities, in PEM format. This is the
    /// field `ca`.
    Authorities(String),
    /// Any valid certificate for the host from an authority that the operating system trusts. This
    /// is the field `ca` with the value [`SYSTEM`](Self::SYSTEM).
    SystemRoots,
}

impl ServerTrust {
    /// The value of `ca` that stands for [`SystemRoots`](Self::SystemRoots).
    pub const SYSTEM: &str = "system";
    /// The line with which each certificate in `ca` begins.
    pub const PEM_BEGIN: &str = "-----BEGIN CERTIFICATE-----";

    /// Returns the pinned certificates, or `None` if an authority is trusted instead.
    #[must_use]
    pub fn pins(&self) -> Option<&Fingerprints> {
        if let Self::Pinned(pins) = self { Some(pins) } else { None }
    }

    /// Returns whether the certificate with this fingerprint is pinned.
    #[must_use]
    pub fn is_pinned(&self, certificate: &Fingerprint) -> bool {
        self.pins().is_some_and(|pins| pins.contains(certificate))
    }

    /// Returns the value of the field `ca`, or `None` if certificates are pinned instead.
    #[must_use]
    pub fn ca(&self) -> Option<&str> {
        match self {
            Self::Pinned(_) => None,
            Self::Authorities(pem) => Some(pem),
            Self::SystemRoots => Some(Self::SYSTEM),
        }
    }

    /// Returns the value of the field `fingerprint`.
    pub(super) fn fingerprint_field(&self) -> Option<serde_json::Value> {
        Some(self.pins()?.iter().map(ToString::to_string).collect())
    }
}

impl From<Fingerprints> for ServerTrust {
    fn from(pins: Fingerprints) -> Self {
        Self::Pinned(pins)
    }
}

impl From<Fingerprint> for ServerTrust {
    fn from(pin: Fingerprint) -> Self {
        Self::Pinned(pin.into())
    }
}
