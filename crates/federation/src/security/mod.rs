#![doc = include_str!("README.md")]

#[cfg(feature = "discovery")]
mod discovered;
mod error;
mod guard;
mod keys;
mod signer;
mod source;
mod token;

#[cfg(test)]
mod tests;

#[cfg(feature = "discovery")]
pub use discovered::DiscoveredKeys;
pub use error::AuthError;
pub use guard::{AuthRequirement, MxSec};
pub use keys::{Algorithm, Keys, KeysError};
pub use signer::{GenerateError, GeneratedKey, Signer, SignerError, generate};
pub use source::{KeySource, KeySourceError, StaticKeys};
