//! A declaration as a message, and back.

use mesh_core::declaration::Edition;
use mesh_core::json::JsonText;
use mesh_core::message::{HeaderValue, Message, names};
use mesh_core::name::NodeName;
use mesh_core::topology::MeshSubject;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::{SignError, SigningKey, Unverifiable, VerifyingKey, key};

const KIND: &str = "declaration";

/// What a node is told to be. See the [module](super) for an example.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Declaration {
    /// Whom it is for.
    pub node: NodeName,
    /// Where it stands among that node's.
    pub edition: Edition,
    /// What is declared: any JSON. It arrives as it is written, without white space around it.
    pub content: JsonText,
}

#[derive(Serialize, Deserialize)]
struct Body<'a> {
    node: NodeName,
    epoch: u64,
    version: u64,
    #[serde(borrow)]
    content: &'a RawValue,
}

impl Declaration {
    /// The message to append: to `mesh.node.<node>.declare`, with the body `{node, epoch, version, content}`.
    ///
    /// # Errors
    /// [`SignError`] if subject, body or header can't be written; no legal name or content is known to cause it.
    pub fn sign(&self, key: &SigningKey) -> Result<Message, SignError> {
        let Edition { epoch, version } = self.edition;
        let content = serde_json::from_str(self.content.as_str()).map_err(SignError::of)?;
        let body = Body { node: self.node.clone(), epoch, version, content };
        let body = serde_json::to_vec(&body).map_err(SignError::of)?;
        let subject = MeshSubject::Declare { node: self.node.clone() }.to_subject();
        let message = Message::new(subject.map_err(SignError::of)?, body)
            .with_header(names::CONTENT_TYPE, HeaderValue::json())
            .with_header(names::EPOCH, epoch.into());
        key.sign(KIND, message)
    }

    /// What `message` declares for `node`, if one of `trusted` has signed it: the controller's key, and while that
    /// is changed the next one too. The body is not read before its signature holds.
    ///
    /// Anybody who has seen it can bring it again: apply it only if [`Edition::against`] finds it newer.
    ///
    /// # Errors
    /// [`Unverifiable`], with the reason.
    pub fn verify(
        message: &Message,
        node: &NodeName,
        trusted: &[VerifyingKey],
    ) -> Result<Self, Unverifiable> {
        key::verify(KIND, message, trusted)?;
        let declaration = Self::read(message.payload()).ok_or(Unverifiable::MalformedBody)?;
        if declaration.node != *node {
            return Err(Unverifiable::OtherNode(declaration.node));
        }
        Ok(declaration)
    }

    fn read(body: &[u8]) -> Option<Self> {
        // serde would take a list for a struct, too.
        let body = Some(body).filter(|body| body.trim_ascii_start().starts_with(b"{"))?;
        let Body { node, epoch, version, content } = serde_json::from_slice(body).ok()?;
        let content = JsonText::new(content.get().to_owned()).ok()?;
        Some(Self { node, edition: Edition { epoch, version }, content })
    }
}
