use std::sync::{Arc, Mutex, PoisonError};

use mesh_core::credential::{Fingerprint, Fingerprints};

/// The reason why a server failed verification. It contains no secrets.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum VerifyError {
    /// The server's certificate is not pinned.
    #[error(
        "the server's certificate has fingerprint {presented}, expected {}",
        join_fingerprints(pinned)
    )]
    Fingerprint {
        /// The SHA-256 fingerprint of the server's certificate.
        presented: Fingerprint,
        /// The accepted fingerprints.
        pinned: Fingerprints,
    },
    /// The server presented a pinned certificate but did not prove that it holds the private key.
    #[error(
        "the server presented the pinned certificate {presented} but does not hold its key: {reason}"
    )]
    Signature {
        /// The SHA-256 fingerprint of the server's certificate.
        presented: Fingerprint,
        /// The signature verification error.
        reason: rustls::Error,
    },
}

fn join_fingerprints(pinned: &Fingerprints) -> String {
    let texts: Vec<_> = pinned.iter().map(ToString::to_string).collect();
    texts.join(" or ")
}

/// The result of the most recent handshake with one configuration. Clones share the same state.
///
/// Concurrent handshakes overwrite each other's results. Create a configuration for each handshake
/// whose result you need.
#[derive(Debug, Clone, Default)]
pub struct LastHandshake(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    presented: Option<Fingerprint>,
    error: Option<VerifyError>,
}

impl LastHandshake {
    /// Returns the verification error, or `None` if the server was accepted or there was no
    /// handshake.
    #[must_use]
    pub fn error(&self) -> Option<VerifyError> {
        self.with_state(|state| state.error.clone())
    }

    /// Returns the fingerprint of the server's certificate, even if it was rejected. Returns `None`
    /// if no server has presented one.
    #[must_use]
    pub fn presented(&self) -> Option<Fingerprint> {
        self.with_state(|state| state.presented)
    }

    /// Records the certificate of a new handshake and clears the previous error.
    pub(crate) fn record_certificate(&self, presented: Fingerprint) {
        self.with_state(|state| *state = State { presented: Some(presented), error: None });
    }

    pub(crate) fn record_error(&self, error: VerifyError) {
        self.with_state(|state| state.error = Some(error));
    }

    fn with_state<T>(&self, update: impl FnOnce(&mut State) -> T) -> T {
        // Poisoning is harmless, because each update is a single assignment.
        update(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
