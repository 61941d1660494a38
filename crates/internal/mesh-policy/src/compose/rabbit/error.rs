use mesh_core::text::Printable;
use mesh_core::topology::DurableQueueError;

/// The error returned for invalid RabbitMQ definitions.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DefinitionsError {
    /// The input is not a JSON object. Holds the parser's message.
    #[error("invalid definitions: {0}")]
    Json(String),
    /// The section name is unknown.
    #[error("invalid definitions: unknown section {}", Printable(.0))]
    UnknownSection(String),
    /// The section is not an array.
    #[error("invalid definitions: section {} is not an array", Printable(.0))]
    NotAnArray(String),
    /// A row lacks one of the fields that identify it.
    #[error("invalid definitions: a row of {section} has no {field}")]
    MissingField {
        /// The section.
        section: &'static str,
        /// The field that is missing or is not a string.
        field: &'static str,
    },
}

/// An error from building the definitions of a virtual host.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum VhostError {
    /// The virtual host name is empty, too long, or contains a control character.
    #[error("invalid virtual host name {0:?}: expected 1 to 255 bytes without control characters")]
    InvalidName(String),
    /// Two users have the same name.
    #[error("duplicate user name {0}")]
    DuplicateUser(String),
    /// A queue name exceeds the AMQP limit.
    #[error("queue name {name} is {found} bytes long, but the limit is 255")]
    QueueNameTooLong {
        /// The queue name.
        name: String,
        /// Its length in bytes.
        found: usize,
    },
    /// The topology cannot be represented on AMQP.
    #[error(transparent)]
    Topology(#[from] DurableQueueError),
}

/// An error from composing the RabbitMQ definitions of a mesh.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RabbitError {
    /// These users have no password hash.
    #[error("no password hash for {}", .0.join(", "))]
    MissingHashes(Vec<String>),
    /// The virtual host cannot be built.
    #[error(transparent)]
    Vhost(#[from] VhostError),
}
