//! Signing and verification of declarations.

use mesh_core::declaration::DeclarationRevision;
use mesh_core::json::JsonText;
use mesh_core::message::{HeaderValue, Message, names};
use mesh_core::name::NodeName;
use mesh_core::topology::MeshSubject;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::{SignError, SigningKey, VerifyError, VerifyingKey, key};
use crate::messages::{FORMAT, check_format};

const KIND: &str = "declaration";

/// The desired state of a node. See the [module documentation](super) for an example.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Declaration {
    /// The node that the declaration is addressed to.
    pub node: NodeName,
    /// The epoch and version, which order the node's declarations.
    pub revision: DeclarationRevision,
    /// The declared state, as arbitrary JSON. It is preserved exactly, except for surrounding
    /// whitespace.
    pub content: JsonText,
}

#[derive(Serialize, Deserialize)]
struct Body<'a> {
    #[serde(skip_deserializing)]
    format: u64,
    node: NodeName,
    epoch: u64,
    version: u64,
    #[serde(borrow)]
    content: &'a RawValue,
}

impl Declaration {
    /// Returns a signed message for `mesh.node.<node>.declare`, with the body
    /// `{format, node, epoch, version, content}`.
    ///
    /// # Errors
    /// Fails if the subject, body or header cannot be encoded, which is not expected for valid
    /// names and content.
    pub fn sign(&self, key: &SigningKey) -> Result<Message, SignError> {
        let DeclarationRevision { epoch, version } = self.revision;
        let content = serde_json::from_str(self.content.as_str()).map_err(SignError::new)?;
        let body = Body { format: FORMAT.0, node: self.node.clone(), epoch, version, content };
        let body = serde_json::to_vec(&body).map_err(SignError::new)?;
        let subject = MeshSubject::Declare { node: self.node.clone() }.to_subject();
        let message = Message::new(subject.map_err(SignError::new)?, body)
            .with_header(names::CONTENT_TYPE, HeaderValue::json())
            .with_header(names::EPOCH, epoch.into());
        key.sign(KIND, message)
    }

    /// Verifies that `message` is a declaration for `node` and is signed by one of the `trusted`
    /// keys.
    ///
    /// Pass the controller's key and, during a key rotation, also its next key. The body is parsed
    /// only after the signature has been verified.
    ///
    /// A valid message can be replayed, so apply it only if its [`revision`](Self::revision) is
    /// newer than the last one applied.
    ///
    /// # Errors
    /// Returns a [`VerifyError`] if the signature, the body or the node is wrong.
    pub fn verify(
        message: &Message,
        node: &NodeName,
        trusted: &[VerifyingKey],
    ) -> Result<Self, VerifyError> {
        key::verify(KIND, message, trusted)?;
        check_format(message.payload()).map_err(VerifyError::Format)?;
        let declaration = Self::from_body(message.payload()).ok_or(VerifyError::MalformedBody)?;
        if declaration.node != *node {
            return Err(VerifyError::WrongNode(declaration.node));
        }
        Ok(declaration)
    }

    fn from_body(body: &[u8]) -> Option<Self> {
        // serde would also deserialize a struct from an array.
        let body = Some(body).filter(|body| body.trim_ascii_start().starts_with(b"{"))?;
        let Body { node, epoch, version, content, .. } = serde_json::from_slice(body).ok()?;
        let content = JsonText::new(content.get().to_owned()).ok()?;
        Some(Self { node, revision: DeclarationRevision { epoch, version }, content })
    }
}
