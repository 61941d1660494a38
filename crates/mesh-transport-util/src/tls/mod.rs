//! TLS client configuration that trusts a certificate pinned by its SHA-256 fingerprint.

mod config;
mod handshake;
mod verifier;

#[cfg(test)]
mod tests;

pub use config::{PinnedConfig, TlsError, client_config};
pub use handshake::{LastHandshake, VerifyError};
pub use verifier::PinnedVerifier;
