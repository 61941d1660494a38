//! Loads the credential for each connection attempt.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use mesh_core::credential::{Credential, InsecureFileMode, MAX_DOCUMENT_BYTES};
use mesh_core::identity::Principal;
use mesh_core::port::{ErrorKind, Operation, TransportError};

/// The broker address and login that an adapter derives from a credential.
pub trait BrokerEndpoint: Clone + Send + Sync + 'static {
    /// Builds the endpoint from `credential`.
    ///
    /// # Errors
    /// `Invalid` if the credential is for another kind of broker or has no login.
    fn from_credential(credential: &Credential) -> Result<Self, TransportError>;

    /// Returns the principal that connects.
    fn principal(&self) -> &Principal;
}

/// Provides the endpoint for each connection attempt, so that a rotated credential takes effect at
/// the next reconnect.
pub struct CredentialProvider<T>(Arc<dyn Fn() -> Result<T, TransportError> + Send + Sync>);

impl<T: BrokerEndpoint> CredentialProvider<T> {
    /// Creates a provider that reads the credential file at `path` for each attempt (protocol §5).
    ///
    /// A replacement file must be for the same principal. Replace it with an atomic rename, because
    /// a partly written file cannot be parsed.
    ///
    /// If other users can access the file, a warning is logged. The file is still used, because
    /// container runtimes often mount secrets with such modes.
    pub fn from_file(path: impl Into<PathBuf>) -> Self {
        let path = path.into();
        let warned_mode = AtomicU32::new(0);
        Self::from_fn(move || {
            let insecure = insecure_file_mode(&path);
            let mode = insecure.map_or(0, InsecureFileMode::mode);
            // Warn once for each mode, not on every attempt.
            if let Some(insecure) =
                insecure.filter(|_| warned_mode.swap(mode, Ordering::Relaxed) != mode)
            {
                tracing::warn!(file = %path.display(), "insecure credential file: {insecure}");
            }
            let read = || {
                T::from_credential(
                    &Credential::parse(read_credential_file(&path)?).map_err(credential_error)?,
                )
            };
            read().map_err(|error| error.with_subject(path.to_string_lossy()))
        })
    }

    /// Creates a provider that calls `read` for each attempt.
    ///
    /// `read` must not block for long, and must always return the same principal.
    pub fn from_fn(read: impl Fn() -> Result<T, TransportError> + Send + Sync + 'static) -> Self {
        Self(Arc::new(read))
    }

    /// Returns the current endpoint and checks that it still belongs to `principal`.
    ///
    /// # Errors
    /// The errors of [`read`](Self::read), and `Invalid` if the principal has changed.
    pub fn read_for(&self, principal: &Principal) -> Result<T, TransportError> {
        let endpoint = self.read()?;
        if endpoint.principal() == principal {
            return Ok(endpoint);
        }
        Err(TransportError::new(ErrorKind::Invalid, Operation::Connect).with_detail(format!(
            "the credential is now for {}, but this connection belongs to {principal}",
            endpoint.principal()
        )))
    }

    /// Returns the current endpoint.
    ///
    /// A panic in the application's callback is converted to an error, so that it does not stop the
    /// reconnect loop.
    ///
    /// # Errors
    /// The callback's error, or `Invalid` if it panics.
    pub fn read(&self) -> Result<T, TransportError> {
        catch_unwind(AssertUnwindSafe(|| (self.0)())).unwrap_or_else(|_| {
            Err(TransportError::new(ErrorKind::Invalid, Operation::Connect)
                .with_detail("the credential provider panicked"))
        })
    }
}

/// Reads the credential file at `path`.
///
/// An oversized file is truncated to one byte more than the limit, so that the parser rejects it.
///
/// # Errors
/// `Invalid` if the file cannot be read or is not a regular file (reading a pipe could block). The
/// error names the path.
pub fn read_credential_file(path: &Path) -> Result<Vec<u8>, TransportError> {
    let mut bytes = Vec::new();
    let limit = u64::try_from(MAX_DOCUMENT_BYTES).unwrap_or(u64::MAX).saturating_add(1);
    let mut read_file = || {
        if !fs::metadata(path)?.is_file() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
        }
        File::open(path)?.take(limit).read_to_end(&mut bytes)
    };
    read_file().map_err(|error| credential_error(error).with_subject(path.to_string_lossy()))?;
    Ok(bytes)
}

/// Returns the mode of the file at `path` if users other than its owner can access it.
///
/// Returns `None` if the mode cannot be read or the platform has no Unix file modes.
#[must_use]
pub fn insecure_file_mode(path: &Path) -> Option<InsecureFileMode> {
    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt as _;
        InsecureFileMode::from_mode(fs::metadata(path).ok()?.permissions().mode())
    }
    #[cfg(not(unix))]
    {
        let _ = path;
        None
    }
}

/// Creates a provider that always returns the same endpoint.
impl<T: BrokerEndpoint> From<T> for CredentialProvider<T> {
    fn from(endpoint: T) -> Self {
        Self(Arc::new(move || Ok(endpoint.clone())))
    }
}

impl<T> Clone for CredentialProvider<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> fmt::Debug for CredentialProvider<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CredentialProvider").finish_non_exhaustive()
    }
}

/// Returns the error for a credential that cannot be read, for use in
/// [`CredentialProvider::from_fn`].
pub fn credential_error(error: impl std::error::Error + Send + Sync + 'static) -> TransportError {
    TransportError::new(ErrorKind::Invalid, Operation::Connect)
        .with_detail(format!("cannot read the credential: {error}"))
        .with_source(error)
}
