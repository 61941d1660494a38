use std::env;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use mesh_core::identity::{Instance, Principal};
use mesh_core::name::ProvisionName;
use mesh_core::provision::{GrantedCredential, Handover, MAX_HANDOVER_BYTES, ProvisionKey};
use mesh_manifest::ModuleManifest;
use serde::de::DeserializeOwned;

use super::{OpenProvisionsError, ReadProvisionError, decode};
use crate::broker::Broker;
use crate::scope::Scope;

/// The environment variable that holds the path of a module's provisions directory.
pub(super) const PROVISIONS_ENV_VAR: &str = "MESH_PROVISIONS";

/// Reads the credentials that were granted to this module. See the [module documentation](super)
/// for how they are delivered.
///
/// Nothing is cached. Every call reads a small file with blocking I/O.
#[derive(Debug, Clone)]
pub struct Provisions {
    dir: PathBuf,
    consumer: Instance,
    requires: Vec<ProvisionName>,
}

impl Provisions {
    /// Reads from the directory in `MESH_PROVISIONS`. `broker` must have been built with the
    /// module's manifest.
    ///
    /// # Errors
    /// Returns an [`OpenProvisionsError`] if the variable is not set or the principal is not a
    /// module.
    pub fn from_env<S: Scope>(broker: &Broker<S>) -> Result<Self, OpenProvisionsError> {
        Self::from_dir(broker, dir_from_env()?)
    }

    /// Like [`from_env`](Self::from_env), for a module that has not connected yet.
    ///
    /// # Errors
    /// Fails like `from_env`.
    pub fn for_module(
        principal: &Principal,
        manifest: &ModuleManifest,
    ) -> Result<Self, OpenProvisionsError> {
        let requires = manifest.requires.iter().map(|required| required.provision.clone());
        Self::new(dir_from_env()?, principal, requires.collect())
    }

    /// Reads from `dir`. `broker` must have been built with the module's manifest.
    ///
    /// # Errors
    /// Returns [`OpenProvisionsError::NotAModule`] if the principal is not a module.
    pub fn from_dir<S: Scope>(
        broker: &Broker<S>,
        dir: impl Into<PathBuf>,
    ) -> Result<Self, OpenProvisionsError> {
        Self::new(dir.into(), broker.principal(), broker.0.settings.requires.clone())
    }

    fn new(
        dir: PathBuf,
        principal: &Principal,
        requires: Vec<ProvisionName>,
    ) -> Result<Self, OpenProvisionsError> {
        let consumer = match principal.clone() {
            Principal::Module { node, module } => Instance { node, module },
            principal => return Err(OpenProvisionsError::NotAModule { principal }),
        };
        Ok(Self { dir, consumer, requires })
    }

    /// Reads and deserializes the current credential for `provision`. Use
    /// [`Secret`](mesh_core::credential::Secret) for fields that must not appear in `Debug` output.
    ///
    /// # Errors
    /// Returns a [`ReadProvisionError`]. `NotGranted` means that the credential has not been
    /// delivered yet or was withdrawn.
    pub fn read<T, N>(&self, provision: N) -> Result<T, ReadProvisionError>
    where
        T: DeserializeOwned,
        N: TryInto<ProvisionName>,
        ReadProvisionError: From<N::Error>,
    {
        let provision = provision.try_into()?;
        let granted = self.open(&provision)?;
        decode::decode(&granted).map_err(|error| ReadProvisionError::Decode { provision, error })
    }

    fn open(&self, provision: &ProvisionName) -> Result<GrantedCredential, ReadProvisionError> {
        let provision = provision.clone();
        if !self.requires.contains(&provision) {
            return Err(ReadProvisionError::NotRequired { provision });
        }
        let path = self.dir.join(format!("{provision}.json"));
        let document = match read_limited(&path) {
            Ok(document) if document.len() > MAX_HANDOVER_BYTES => {
                return Err(ReadProvisionError::TooLarge { path });
            }
            Ok(document) => document,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(ReadProvisionError::NotGranted { provision, path });
            }
            Err(error) => return Err(ReadProvisionError::Io { path, error }),
        };
        let handover = match Handover::decode(&document) {
            Ok(handover) => handover,
            Err(error) => return Err(ReadProvisionError::Malformed { path, error }),
        };
        let expected = ProvisionKey { provision, consumer: self.consumer.clone() };
        if *handover.key() != expected {
            return Err(ReadProvisionError::KeyMismatch { path, key: handover.key().clone() });
        }
        Ok(handover.into_granted())
    }
}

fn dir_from_env() -> Result<PathBuf, OpenProvisionsError> {
    let dir = env::var_os(PROVISIONS_ENV_VAR).filter(|dir| !dir.is_empty());
    dir.map(PathBuf::from).ok_or(OpenProvisionsError::EnvNotSet)
}

/// Reads at most one byte more than the size limit, so that the caller can detect an oversized
/// file.
fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    // Opening a FIFO would block.
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
    }
    let mut document = Vec::new();
    let limit = u64::try_from(MAX_HANDOVER_BYTES).unwrap_or(u64::MAX).saturating_add(1);
    File::open(path)?.take(limit).read_to_end(&mut document)?;
    Ok(document)
}
