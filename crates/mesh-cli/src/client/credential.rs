//! Reads a credential, decrypts it if it is sealed, and connects with it.

use std::io;
use std::path::{self, Path, PathBuf};

use mesh_core::credential::Credential;
use mesh_core::identity::Principal;
use mesh_core::port::Connection;
use mesh_deploy::connect;
use mesh_sdk::{CredentialProvider, Endpoint};
use mesh_secrets::{Identity, decrypt};
use mesh_transport_util::{credential_error, read_credential_file};
use serde::{Deserialize, Serialize};

use crate::shell::secret_file::{read_identity, warn_if_exposed};
use crate::shell::{Failure, input};

/// How an armoured and a binary age file start.
const AGE_PREFIXES: [&[u8]; 2] = [b"-----BEGIN AGE ", b"age-encryption.org/"];

/// The kind of credential that a command needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Person,
    Module,
}

impl Role {
    pub(crate) fn accepts(self, principal: &Principal) -> bool {
        match self {
            Self::Person => matches!(principal, Principal::Person { .. }),
            Self::Module => matches!(principal, Principal::Module { .. }),
        }
    }

    /// Checks that the files hold a usable credential of this kind.
    pub(crate) fn check(self, files: &CredentialFiles) -> Result<(), Failure> {
        let principal = files.read()?.principal().clone();
        if !self.accepts(&principal) {
            return Err(self.mismatch(&principal).with_location(files.credential.display()));
        }
        if !files.is_sealed() {
            warn_if_exposed(&files.credential);
        }
        Ok(())
    }

    pub(super) fn mismatch(self, found: &Principal) -> Failure {
        Failure::new(format!("this command cannot use the credential of {found}"), self.hint())
    }

    pub(crate) fn hint(self) -> &'static str {
        match self {
            Self::Person => {
                "pass a person's credential, from `mesh operator issue`, with --credential or --context"
            }
            Self::Module => {
                "pass a module's credential, such as .mesh/credentials/NODE.MODULE.json, to --credential"
            }
        }
    }
}

/// The paths of a credential and its key. Both files are read again for every connection attempt.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct CredentialFiles {
    pub(crate) credential: PathBuf,
    pub(crate) identity: Option<PathBuf>,
}

impl CredentialFiles {
    /// Makes the paths absolute. Symbolic links are kept, so that their targets can change.
    pub(crate) fn absolute(credential: &Path, identity: Option<&Path>) -> Result<Self, Failure> {
        let absolute = |path: &Path| {
            path::absolute(path)
                .map_err(|error| input::read_error(&input::display_name(path), &error))
        };
        let identity = identity.map(absolute).transpose()?;
        Ok(Self { credential: absolute(credential)?, identity })
    }

    /// Reads the credential. A sealed one is decrypted in memory.
    pub(crate) fn read(&self) -> Result<Credential, Failure> {
        let invalid = |message: String, hint: &str| {
            Failure::new(message, hint).with_location(self.credential.display())
        };
        let bytes = read_credential_file(&self.credential)
            .map_err(|error| connect::explain(&error.into(), &self.credential))?;
        if mesh_core::text::decode(&bytes).is_ok_and(|text| Identity::parse(text).is_ok()) {
            let hint = "pass it to --identity, and the sealed credential to --credential";
            return Err(invalid("the file is a key, not a credential".to_owned(), hint));
        }
        let parsed = match &self.identity {
            _ if !is_age_file(&bytes) => Credential::parse(bytes),
            Some(identity) => {
                let hint = "check that the file is complete and that --identity is its key";
                let document = decrypt(&bytes, &read_identity(identity)?);
                let document = document.map_err(|error| invalid(error.to_string(), hint))?;
                Credential::parse(document.expose())
            }
            None => {
                let hint = "pass it to --credential, and its key file to --identity";
                return Err(invalid("the credential is sealed".to_owned(), hint));
            }
        };
        parsed.map_err(|error| invalid(error.to_string(), "check that this is a credential file"))
    }

    /// Connects without opening a deduplication store. A plain credential follows a cutover.
    pub(crate) async fn connect(&self) -> Result<Connection, Failure> {
        let connection = if self.is_sealed() {
            let files = self.clone();
            let provider = CredentialProvider::from_fn(move || match files.read() {
                Ok(credential) => Endpoint::from_credential_at(&credential, &files.credential),
                Err(failure) => Err(credential_error(io::Error::other(failure.message()))),
            });
            mesh_sdk::connect_endpoint(provider).await
        } else {
            mesh_sdk::connect_without_store(&self.credential).await
        };
        connection.map_err(|error| connect::explain(&error, &self.credential).into())
    }

    fn is_sealed(&self) -> bool {
        read_credential_file(&self.credential).is_ok_and(|bytes| is_age_file(&bytes))
    }
}

fn is_age_file(bytes: &[u8]) -> bool {
    let bytes = mesh_core::text::decode(bytes).map_or(bytes, str::as_bytes);
    AGE_PREFIXES.iter().any(|prefix| bytes.trim_ascii_start().starts_with(prefix))
}
