use mesh_core::name::{ModuleName, NameError, NodeName};
use mesh_core::port::TransportError;
use mesh_core::subject::SubjectError;

/// An error from setting up a simulation or scheduling an input.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SimulationError {
    /// The tokio runtime could not be created.
    #[error("cannot create the runtime: {0}")]
    Runtime(#[from] std::io::Error),
    /// An operation on the in-memory broker failed.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// A subject built from the mesh's names is too long.
    #[error(transparent)]
    Subject(#[from] SubjectError),
    /// An invalid name.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The module is not in the mesh.
    #[error("the mesh has no module {0}")]
    UnknownModule(ModuleName),
    /// The node is not in the mesh.
    #[error("the mesh has no node {0}")]
    UnknownNode(NodeName),
    /// The module is not assigned to the node.
    #[error("module {module} is not assigned to node {node}")]
    NotAssigned {
        /// The module.
        module: ModuleName,
        /// The node.
        node: NodeName,
    },
    /// A message body could not be serialised.
    #[error("cannot serialise the body: {0}")]
    Body(#[source] mesh_core::json::SerializeError),
    /// The fault plan is invalid.
    #[error("invalid fault plan: {0}")]
    Plan(String),
    /// An input was scheduled before the current virtual time.
    #[error("cannot schedule an input at {at:?}: the virtual time is already {now:?}")]
    TimeInPast {
        /// The requested time.
        at: std::time::Duration,
        /// The current virtual time.
        now: std::time::Duration,
    },
    /// A probability is out of range.
    #[error("{field} is {value}, expected 0 to 1")]
    InvalidRate {
        /// The name of the field.
        field: &'static str,
        /// The invalid value.
        value: f64,
    },
}
