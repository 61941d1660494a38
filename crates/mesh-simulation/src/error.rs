use mesh_core::name::{ModuleName, NameError, NodeName, RealmName};
use mesh_core::port::TransportError;
use mesh_core::subject::SubjectError;

/// Why a world can't be made, or is told nonsense.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SimulationError {
    /// The runtime that it runs on can't be made.
    #[error("the runtime: {0}")]
    Runtime(#[from] std::io::Error),
    /// The broker refuses the mesh.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// Names that are too long together.
    #[error(transparent)]
    Subject(#[from] SubjectError),
    /// An invalid name.
    #[error(transparent)]
    Name(#[from] NameError),
    /// No such module in the mesh.
    #[error("the mesh has no module {0}")]
    UnknownModule(ModuleName),
    /// No such node in the mesh.
    #[error("the mesh has no node {0}")]
    UnknownNode(NodeName),
    /// That module is not on that node.
    #[error("{module} is not on {node}")]
    NotThere {
        /// The module.
        module: ModuleName,
        /// The node.
        node: NodeName,
    },
    /// A body that can't be written.
    #[error("the body: {0}")]
    Body(#[source] mesh_core::json::EmitError),
    /// A fault plan that makes no sense.
    #[error("the fault plan: {0}")]
    Plan(String),
    /// No such realm in the world.
    #[error("the world has no realm {0}")]
    UnknownRealm(RealmName),
    /// A realm can't be made.
    #[error("a realm: {0}")]
    Realm(String),
    /// That time has passed.
    #[error("{at:?} has passed, it is {now:?}")]
    Past {
        /// What was asked for.
        at: std::time::Duration,
        /// What it is.
        now: std::time::Duration,
    },
    /// A rate that is none.
    #[error("{field}: {found} is no rate from 0 to 1")]
    Rate {
        /// Of what.
        field: &'static str,
        /// What was said.
        found: f64,
    },
}
