//! Declarations that a node can believe and put in order, whatever the broker does (protocol §2, §6).
//!
//! The controller signs node, epoch, version and content together. A node verifies that, and compares the
//! [`Edition`](mesh_core::declaration::Edition) with the last one it applied. No sequence and no header has a say,
//! so it is the same on RabbitMQ, which numbers nothing.
//!
//! ```
//! use mesh_control::signed::{Declaration, SigningKey, Unverifiable};
//! use mesh_core::declaration::{Edition, Standing};
//! use mesh_core::json::JsonText;
//! use mesh_core::name::NodeName;
//!
//! let key = SigningKey::generate();
//! let (node, trusted) = (NodeName::new("n1")?, [key.verifying_key()]);
//!
//! // The controller appends this.
//! let edition = Edition { epoch: 1_000, version: 2 };
//! let content = JsonText::new(r#"{"modules":["mail"]}"#)?;
//! let message = Declaration { node: node.clone(), edition, content }.sign(&key)?;
//!
//! // The node applies what is newer, and then keeps its edition.
//! let applied = Some(Edition { epoch: 1_000, version: 1 });
//! let declaration = Declaration::verify(&message, &node, &trusted)?;
//! assert_eq!(declaration.edition.against(applied), Standing::Newer);
//!
//! let elsewhere = Declaration::verify(&message, &NodeName::new("n2")?, &trusted);
//! assert_eq!(elsewhere, Err(Unverifiable::OtherNode(node)));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod declaration;
mod key;
#[cfg(test)]
mod tests;

use mesh_core::name::NodeName;

pub use declaration::Declaration;
pub use key::{KeyError, SigningKey, VerifyingKey};

/// Why a message is not believed. Nothing of it is applied, and the node's mark stays where it is.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Unverifiable {
    /// It has no `x-signature`.
    #[error("unverifiable: it has no x-signature")]
    Unsigned,
    /// It has several, or one that is not `<key id>.<base64url>`.
    #[error("unverifiable: x-signature is not one <key id>.<base64url>")]
    MalformedSignature,
    /// It names none of the trusted keys.
    #[error("unverifiable: x-signature names no trusted key")]
    UnknownKey,
    /// That key has not signed this body as this kind of message.
    #[error("unverifiable: the signature does not hold")]
    BadSignature,
    /// The signature holds, over something else than a declaration.
    #[error("unverifiable: what is signed is no object of node, epoch, version and content")]
    MalformedBody,
    /// The signature holds, and the declaration is for this other node.
    #[error("unverifiable: it is the declaration of the node {0}")]
    OtherNode(NodeName),
}

/// Why no message could be made.
#[derive(Debug, thiserror::Error)]
#[error("not signed: {0}")]
pub struct SignError(Box<dyn std::error::Error + Send + Sync>);

impl SignError {
    fn of(error: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self(Box::new(error))
    }
}
