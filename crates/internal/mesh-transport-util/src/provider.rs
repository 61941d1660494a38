//! Loads the endpoint for each connection attempt.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use mesh_core::credential::{Credential, InsecureFileMode, redact_url};
use mesh_core::identity::Principal;
use mesh_core::port::{ErrorKind, Operation, TransportError};

use crate::{Endpoint, credential_error, insecure_file_mode, read_credential_file};

/// Provides the endpoint for each connection attempt, so that a rotated credential takes effect at
/// the next reconnect.
///
/// An [`Endpoint`] and a URL convert into a provider.
#[derive(Clone)]
pub struct CredentialProvider(Arc<dyn Fn() -> Result<Endpoint, TransportError> + Send + Sync>);

impl CredentialProvider {
    /// Creates a provider that reads the credential file at `path` for each attempt (protocol §5).
    ///
    /// A replacement file must be for the same principal. Replace it with an atomic rename, because
    /// a partly written file cannot be parsed.
    ///
    /// If users outside its group can access the file, a warning is logged. The file is still used,
    /// because container runtimes often mount secrets with such modes.
    pub fn from_file(path: impl Into<PathBuf>) -> Self {
        let path = path.into();
        let warned_mode = AtomicU32::new(0);
        Self::from_fn(move || {
            // A pod that is not root can read a Secret only through its group.
            let insecure = insecure_file_mode(&path).filter(|it| it.mode() & 0o007 != 0);
            let mode = insecure.map_or(0, InsecureFileMode::mode);
            // Warn once for each mode, not on every attempt.
            if let Some(insecure) =
                insecure.filter(|_| warned_mode.swap(mode, Ordering::Relaxed) != mode)
            {
                tracing::warn!(file = %path.display(), "insecure credential file: {insecure}");
            }
            let read = || {
                let credential = Credential::parse(read_credential_file(&path)?);
                Endpoint::from_credential_at(&credential.map_err(credential_error)?, &path)
            };
            read().map_err(|error| error.with_subject(redact_url(&path.to_string_lossy())))
        })
    }

    /// Creates a provider that calls `read` for each attempt.
    ///
    /// `read` must not block for long, and must always return the same principal.
    pub fn from_fn(
        read: impl Fn() -> Result<Endpoint, TransportError> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(read))
    }

    /// Returns the current endpoint and checks that it still belongs to `principal`.
    ///
    /// # Errors
    /// The errors of [`read`](Self::read), and `Invalid` if the principal has changed.
    pub fn read_for(&self, principal: &Principal) -> Result<Endpoint, TransportError> {
        let endpoint = self.read()?;
        if endpoint.principal == *principal {
            return Ok(endpoint);
        }
        Err(TransportError::new(ErrorKind::Invalid, Operation::Connect).with_detail(format!(
            "the credential is now for {}, but this connection belongs to {principal}",
            endpoint.principal
        )))
    }

    /// Returns the current endpoint.
    ///
    /// A panic in the application's callback is converted to an error, so that it does not stop the
    /// reconnect loop.
    ///
    /// # Errors
    /// The callback's error, or `Invalid` if it panics.
    pub fn read(&self) -> Result<Endpoint, TransportError> {
        catch_unwind(AssertUnwindSafe(|| (self.0)())).unwrap_or_else(|_| {
            Err(TransportError::new(ErrorKind::Invalid, Operation::Connect)
                .with_detail("the credential provider panicked"))
        })
    }
}

/// Creates a provider that always returns the same endpoint.
impl From<Endpoint> for CredentialProvider {
    fn from(endpoint: Endpoint) -> Self {
        Self(Arc::new(move || Ok(endpoint.clone())))
    }
}

/// Creates a provider for a URL or a comma-separated list of URLs. An invalid URL is reported when
/// connecting.
impl From<&str> for CredentialProvider {
    fn from(urls: &str) -> Self {
        let endpoint = urls.parse::<Endpoint>();
        Self(Arc::new(move || endpoint.clone()))
    }
}

impl fmt::Debug for CredentialProvider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CredentialProvider").finish_non_exhaustive()
    }
}
