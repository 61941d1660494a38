//! The port for delivering envelopes without the backbone.

use std::borrow::Cow;
use std::error::Error;
use std::fmt;

use async_trait::async_trait;
use bytes::Bytes;
use mesh_core::name::RealmName;

/// A direct route to other realms, such as an endpoint published with MXDISC/1 (protocol §8).
///
/// The direct route is tried first. After any error except [`InDoubt`](DirectErrorKind::InDoubt),
/// the same bytes are sent over the backbone.
///
/// An implementation should use a timeout well below that of its callers, and return
/// [`NoRoute`](DirectErrorKind::NoRoute) immediately for an endpoint that failed recently.
#[async_trait]
pub trait DirectRoute: Send + Sync + fmt::Debug {
    /// Sends an encoded envelope to `realm`. If the future is dropped, the envelope may have been
    /// delivered.
    ///
    /// # Errors
    /// The error's kind states whether the envelope may have been delivered.
    async fn send(&self, realm: &RealmName, envelope: Bytes) -> Result<(), DirectError>;
}

/// An error from [`DirectRoute::send`].
#[derive(Debug, thiserror::Error)]
#[error("{kind}{}{detail}", if detail.is_empty() { "" } else { ": " })]
pub struct DirectError {
    kind: DirectErrorKind,
    detail: Cow<'static, str>,
    source: Option<Box<dyn Error + Send + Sync>>,
}

/// The cause of a [`DirectError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
pub enum DirectErrorKind {
    /// No endpoint is known or usable, so nothing was sent.
    #[error("no direct route")]
    NoRoute,
    /// The endpoint has no receiver.
    #[error("no responders at the endpoint")]
    NoResponders,
    /// The endpoint is unreachable or rejected the message.
    #[error("direct delivery failed")]
    Failed,
    /// The endpoint rejected the message because of its size.
    #[error("message too large for the endpoint")]
    TooLarge,
    /// The message was sent but not confirmed. It must not be sent again.
    #[error("direct delivery unconfirmed")]
    InDoubt,
}

impl DirectError {
    /// Creates an error of the given kind.
    #[must_use]
    pub const fn new(kind: DirectErrorKind) -> Self {
        Self { kind, detail: Cow::Borrowed(""), source: None }
    }

    /// Adds a description, which must not contain secrets.
    #[must_use]
    pub fn with_detail(mut self, description: impl Into<Cow<'static, str>>) -> Self {
        self.detail = description.into();
        self
    }

    /// Attaches the underlying error.
    #[must_use]
    pub fn with_source(mut self, source: impl Error + Send + Sync + 'static) -> Self {
        self.source = Some(Box::new(source));
        self
    }

    /// Returns the kind of error.
    #[must_use]
    pub const fn kind(&self) -> DirectErrorKind {
        self.kind
    }
}
