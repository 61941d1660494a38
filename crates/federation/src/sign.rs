//! The trait for signing outgoing envelopes.

use std::error::Error;
use std::fmt;

use mesh_core::json::RawJson;
use mesh_core::mx::{Decoded, Envelope, decode};
use mesh_core::time::Timestamp;

/// Creates the `auth` field of an MXENV/1 envelope (MXSEC/1, protocol §8).
pub trait Sign: Send + Sync + fmt::Debug {
    /// Returns the token for an envelope that is otherwise ready to send.
    ///
    /// # Errors
    /// If signing fails, the envelope is not sent.
    fn sign(&self, envelope: &Envelope<'_>, now: Timestamp) -> Result<RawJson<'static>, SignError>;

    /// Adds a token to an encoded envelope.
    ///
    /// # Errors
    /// Fails if signing fails or the envelope is not MXENV/1.
    fn sign_encoded(&self, envelope: &[u8], now: Timestamp) -> Result<Vec<u8>, SignError> {
        let Decoded::MxEnv(mut envelope) = decode(envelope, usize::MAX).map_err(SignError::new)?
        else {
            return Err(SignError::new("only MXENV/1 envelopes can be signed"));
        };
        envelope.auth = Some(self.sign(&envelope, now)?);
        envelope.encode().map_err(SignError::new)
    }
}

/// An error from signing an envelope.
#[derive(Debug, thiserror::Error)]
#[error("failed to sign the message")]
pub struct SignError(#[source] Box<dyn Error + Send + Sync>);

impl SignError {
    /// Wraps a cause, which must not contain secrets.
    #[must_use]
    pub fn new(cause: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self(cause.into())
    }
}
