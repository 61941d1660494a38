#![doc = include_str!("README.md")]

#[cfg(feature = "discovery")]
mod discovered;
mod guard;
mod keys;
mod refused;
mod signer;
mod source;
mod token;

#[cfg(test)]
mod tests;

#[cfg(feature = "discovery")]
pub use discovered::DiscoveredKeys;
pub use guard::{MxSec, Required};
pub use keys::{Algorithm, Keys, KeysError};
pub use refused::Refused;
pub use signer::{GenerateError, Generated, Signer, SignerError, generate};
pub use source::{KeySource, KeysUnavailable, StaticKeys};
pub use token::{Lifetimes, LifetimesError};
