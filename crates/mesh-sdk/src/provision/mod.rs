#![doc = include_str!("README.md")]

mod client;
mod consumer;
mod decode;
mod error;
mod provider;
mod store;

#[cfg(test)]
mod tests;

pub use client::ProvisioningClient;
pub use consumer::Provisions;
pub use decode::CredentialDecodeError;
pub use error::{OpenProvisionsError, ProvideError, ProvisioningError, ReadProvisionError};
pub use provider::{GrantContext, Provider, Provisioner};
pub use store::{GrantStore, MemoryGrantStore};
