use std::io;
use std::path::PathBuf;

use mesh_core::identity::Principal;
use mesh_core::name::{NameError, ProvisionName};
use mesh_core::provision::{MAX_HANDOVER_BYTES, ProvisionError, ProvisionKey};

use super::CredentialDecodeError;
use crate::error::{HandleError, RequestError};

/// An error returned by [`Provider::serve`](super::Provider::serve).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProvideError {
    /// The broker has no manifest, or its manifest has no `provides` entries.
    #[error(
        "cannot serve provisions: the broker was not built with a manifest that has `provides`"
    )]
    NothingProvided,
    /// The provisioning tools could not be served.
    #[error(transparent)]
    Handle(#[from] HandleError),
}

/// An error returned by [`ProvisioningClient`](super::ProvisioningClient). It never contains a
/// credential.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProvisioningError {
    /// The tool call failed. If the provider replied with a failure, this is
    /// [`RequestError::Tool`] with the code
    /// [`NOT_PROVIDED`](mesh_core::tool::codes::NOT_PROVIDED),
    /// [`BAD_CREDENTIAL`](mesh_core::tool::codes::BAD_CREDENTIAL),
    /// [`GRANT_STORE_UNAVAILABLE`](mesh_core::tool::codes::GRANT_STORE_UNAVAILABLE),
    /// [`PANICKED`](mesh_core::tool::codes::PANICKED) or a provisioner-defined code.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The reply is not a credential with the declared fields.
    #[error("invalid reply from the provider: {0}")]
    InvalidReply(ProvisionError),
}

/// An error returned when creating [`Provisions`](super::Provisions).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OpenProvisionsError {
    /// `MESH_PROVISIONS` is unset or empty.
    #[error("MESH_PROVISIONS is not set; set it to the module's provisions directory")]
    EnvNotSet,
    /// The principal is not a module.
    #[error("{principal} is not a module and cannot receive provisions")]
    NotAModule {
        /// The principal of the connection.
        principal: Principal,
    },
}

/// An error returned when reading a credential. It never contains a credential value.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadProvisionError {
    /// The provision name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The provision is not listed in the manifest's `requires`.
    #[error("cannot read provision {provision}: add it to `requires` in the manifest")]
    NotRequired {
        /// The requested provision.
        provision: ProvisionName,
    },
    /// The credential has not been granted yet, or was withdrawn.
    #[error("provision {provision} is not granted: {} does not exist", path.display())]
    NotGranted {
        /// The requested provision.
        provision: ProvisionName,
        /// The expected path of the credential file.
        path: PathBuf,
    },
    /// The file could not be read.
    #[error("cannot read {}: {error}", path.display())]
    Io {
        /// The path of the credential file.
        path: PathBuf,
        /// The I/O error.
        error: io::Error,
    },
    /// The file is larger than [`MAX_HANDOVER_BYTES`].
    #[error("{} exceeds the limit of {MAX_HANDOVER_BYTES} bytes", path.display())]
    TooLarge {
        /// The path of the credential file.
        path: PathBuf,
    },
    /// The file is not a valid credential document.
    #[error("cannot parse {}: {error}", path.display())]
    Malformed {
        /// The path of the credential file.
        path: PathBuf,
        /// The parse error.
        error: ProvisionError,
    },
    /// The file belongs to a different provision or consumer.
    #[error("{} contains the wrong credential: {key}", path.display())]
    KeyMismatch {
        /// The path of the credential file.
        path: PathBuf,
        /// The provision and consumer found in the file.
        key: ProvisionKey,
    },
    /// The credential cannot be deserialized as the requested type.
    #[error("cannot decode credential {provision}: {error}")]
    Decode {
        /// The requested provision.
        provision: ProvisionName,
        /// The deserialization error.
        error: CredentialDecodeError,
    },
}

impl From<!> for ReadProvisionError {
    fn from(never: !) -> Self {
        never
    }
}
