//! Signed declarations, which a node can authenticate and order on any broker (protocol §2, §6).
//!
//! The controller signs the node name, epoch, version and content together. A node verifies the
//! signature and compares the epoch and version with those of the last declaration that it applied.
//! Ordering does not rely on stream sequences or headers, so it also works on RabbitMQ, which has
//! no sequence numbers.
//!
//! ```
//! use mesh_control::signed::{Declaration, SigningKey, VerifyError};
//! use mesh_core::declaration::{DeclarationRevision, Freshness};
//! use mesh_core::json::JsonText;
//! use mesh_core::name::NodeName;
//!
//! let key = SigningKey::generate();
//! let node = NodeName::new("n1")?;
//! let trusted = [key.verifying_key()];
//!
//! // The controller signs a declaration and appends it to the stream.
//! let revision = DeclarationRevision { epoch: 1_000, version: 2 };
//! let content = JsonText::new(r#"{"modules":["mail"]}"#)?;
//! let message = Declaration { node: node.clone(), revision, content }.sign(&key)?;
//!
//! // The node applies it only if it is newer than the last one.
//! let applied = Some(DeclarationRevision { epoch: 1_000, version: 1 });
//! let declaration = Declaration::verify(&message, &node, &trusted)?;
//! assert_eq!(declaration.revision.compare_to(applied), Freshness::Newer);
//!
//! let result = Declaration::verify(&message, &NodeName::new("n2")?, &trusted);
//! assert_eq!(result, Err(VerifyError::WrongNode(node)));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod declaration;
pub(crate) mod key;
#[cfg(test)]
mod tests;

use mesh_core::name::NodeName;
use mesh_secrets::format::UnsupportedFormat;

pub use declaration::Declaration;
pub use key::{KeyError, SigningKey, VerifyingKey};

/// The error returned by [`Declaration::verify`]. The node must ignore the message and keep its
/// last applied revision.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum VerifyError {
    /// The message has no `x-signature` header.
    #[error("cannot verify message: missing x-signature header")]
    Unsigned,
    /// The header is repeated, or is not of the form `<key id>.<base64url>`.
    #[error("cannot verify message: expected one x-signature of the form <key id>.<base64url>")]
    MalformedSignature,
    /// The key ID does not belong to a trusted key.
    #[error("cannot verify message: the signing key is not trusted")]
    UnknownKey,
    /// The signature does not match the body, or was made for another kind of message.
    #[error("cannot verify message: invalid signature")]
    BadSignature,
    /// The signature is valid, but the controller runs another version.
    #[error("cannot read the declaration: {0}")]
    Format(UnsupportedFormat),
    /// The signature is valid, but the body is not a declaration.
    #[error("invalid declaration: expected an object with node, epoch, version and content")]
    MalformedBody,
    /// The signature is valid, but the declaration is addressed to this other node.
    #[error("the declaration is addressed to another node: {0}")]
    WrongNode(NodeName),
}

/// The error returned by [`Declaration::sign`].
#[derive(Debug, thiserror::Error)]
#[error("cannot sign message: {0}")]
pub struct SignError(Box<dyn std::error::Error + Send + Sync>);

impl SignError {
    pub(crate) fn new(error: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self(Box::new(error))
    }
}
