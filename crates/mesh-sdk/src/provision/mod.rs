#![doc = include_str!("README.md")]

mod client;
mod consumer;
mod decode;
mod directory;
mod error;
mod provider;
mod store;

#[cfg(test)]
mod tests;

pub use client::ProvisioningClient;
pub use consumer::{PROVISIONS_ENV_VAR, Provisions};
pub use decode::CredentialDecodeError;
pub use directory::{remove_credential, write_credential};
pub use error::{OpenProvisionsError, ProvideError, ProvisioningError, ReadProvisionError};
pub use provider::{GrantContext, Provider, Provisioner};
pub use store::{GrantStore, MemoryGrantStore};
