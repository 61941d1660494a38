//! The state that adoption stores on the server.

use std::fmt;

use mesh_core::identity::Instance;
use mesh_core::name::SeatName;
use mesh_core::time::Timestamp;
use serde::{Deserialize, Serialize};

/// The holder of a seat, as stored on the server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    seat: SeatName,
    mesh: String,
    module: String,
    node: String,
    since: String,
}

impl Claim {
    /// Creates a claim on the broker seat for `holder`. `mesh` is the name of the mesh's bus.
    #[must_use]
    pub fn new(mesh: &str, holder: &Instance, now: Timestamp) -> Self {
        let module = holder.module.to_string();
        let node = holder.node.to_string();
        Self {
            seat: SeatName::broker(),
            mesh: mesh.to_owned(),
            module,
            node,
            since: now.to_string(),
        }
    }

    /// Parses a stored claim.
    #[must_use]
    pub fn parse(json: &str) -> Option<Self> {
        serde_json::from_str(json).ok()
    }

    /// Returns whether both claims name the same mesh, module and node.
    #[must_use]
    pub fn has_same_holder(&self, other: &Self) -> bool {
        (&self.mesh, &self.module, &self.node) == (&other.mesh, &other.module, &other.node)
    }
}

impl fmt::Display for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { mesh, module, node, since, .. } = self;
        write!(f, "{module} on {node} of mesh {mesh}, since {since}")
    }
}
