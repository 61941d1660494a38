#![doc = include_str!("../README.md")]
//!
//! A [`SecretStore`] is a directory with one file per user. Each file holds the user's *verifier*:
//! the password hash that a broker checks a login against. The secret itself is
//! returned only once, as a [`Minted`] value, and goes into a credential document that is
//! [encrypted](encrypt) or [written](write_private) with mode 600. [`Rotation`] replaces secrets in
//! a crash-safe order.
//!
//! ```
//! use mesh_secrets::{Endpoint, Identity, Method, SecretStore, decrypt};
//! use mesh_core::credential::{Credential, Fingerprint};
//! use mesh_core::identity::Principal;
//! use mesh_core::time::Timestamp;
//!
//! # let dir = tempfile::tempdir()?;
//! let mut store = SecretStore::create(dir.path().join("store"), "example")?;
//! let method = Method::Bcrypt { cost: 4 };
//! let minted = store.mint(&"person.ada".parse()?, method, Timestamp::UNIX_EPOCH)?;
//!
//! let pin: Fingerprint = "ab".repeat(32).parse()?;
//! let url = "tls://bus.example:4222".parse()?;
//! let bus = Endpoint {
//!     url,
//!     servers: vec![],
//!     trust: pin.into(),
//!     legacy: Default::default(),
//!     consumers: Default::default(),
//!     successors: Default::default(),
//!     creds_files: Default::default(),
//! };
//! let ada = Principal::Person { name: "ada".parse()? };
//! let key = Identity::generate();
//! let encrypted = minted.document(&ada, &bus, &[key.recipient()])?;
//! store.mark_delivered(minted.user(), &[key.recipient()])?;
//!
//! let document = decrypt(encrypted.expose().as_bytes(), &key)?;
//! assert_eq!(Credential::parse(document.expose())?.principal(), &ada);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

// Every crate that operates a mesh depends on this one, so their build stops here.
#[cfg(not(any(target_os = "linux", target_os = "macos")))]
compile_error!("the `mesh` command and `mesh-deploy` need Linux or macOS; on Windows, use WSL");

pub mod atomic_write;
pub mod digest;
mod encryption;
mod error;
mod files;
pub mod format;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod mint;
mod record;
mod rotation;
mod store;
#[cfg(test)]
mod tests;

pub use encryption::{Identity, Recipient, decrypt, encrypt};
pub use error::{CryptoError, ReadError, StoreError};
pub use files::{
    Overwrite, check_writable, prepare_dir, read_credential, remove_stale_files, write_private,
};
pub use mint::{Endpoint, Method, Minted, certificate_fingerprint};
pub use record::{Record, State, StoredVerifier};
pub use rotation::{Rotation, RotationOptions, RotationTarget};
pub use store::{CorruptFile, SecretStore};
