//! Changes a broker's streams and consumers without genesis and its policies.

use mesh_core::port::{Administration, Drift, TransportError};
use mesh_core::topology::Topology;

/// Creates what is missing, tries to reconcile all drift, and returns that drift.
pub async fn converge(
    admin: &dyn Administration,
    topology: &Topology,
) -> Result<Vec<Drift>, TransportError> {
    let drift = admin.assert(topology).await?;
    if drift.is_empty() { Ok(drift) } else { admin.reconcile(topology, &drift).await }
}
