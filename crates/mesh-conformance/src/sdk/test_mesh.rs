//! The mesh in which the cases run. The driver is the module `sample`, and the runner is the module
//! `peer` and the controller.

use std::net::SocketAddr;
use std::path::PathBuf;

use mesh_core::name::NodeName;
pub use mesh_manifest::BrokerKind;

/// The manifest of the driver's module.
pub(crate) const SAMPLE_MANIFEST: &str = include_str!("../../fixtures/mesh/sample.toml");

/// Returns the name and text of each file of the test mesh, starting with `mesh.toml`.
#[must_use]
pub fn files(node: &NodeName, broker: BrokerKind) -> [(&'static str, String); 3] {
    let mesh = include_str!("../../fixtures/mesh/mesh.toml");
    // On RabbitMQ, this only adds the lock queue that the ordered cases need.
    let ordered = if broker == BrokerKind::Amqp { "ordered = true\n" } else { "" };
    [
        ("mesh.toml", mesh.replace("\"n1\"", &format!("\"{node}\""))),
        ("sample.toml", SAMPLE_MANIFEST.to_owned() + ordered),
        ("peer.toml", include_str!("../../fixtures/mesh/peer.toml").to_owned()),
    ]
}

/// A broker that has the users, streams and queues of the test mesh. No controller or maintenance
/// may be running, because they would consume the messages that the cases observe.
#[derive(Debug, Clone)]
pub struct Environment {
    /// The broker's protocol.
    pub broker: BrokerKind,
    /// Whether the broker can deny a single subject or routing key. LavinMQ cannot.
    pub denies_subjects: bool,
    /// The monitoring address of nats-server, or `None` for RabbitMQ.
    pub monitor: Option<SocketAddr>,
    /// The node that was passed to [`files`].
    pub node: NodeName,
    /// The credential file of the module `sample`.
    pub sample: PathBuf,
    /// The credential file of the module `peer`.
    pub peer: PathBuf,
    /// The credential file of the controller that manages the streams or queues.
    pub controller: PathBuf,
    /// The credential file of the controller that calls the provisioning tools. On NATS, this is the
    /// user in the outer account. On RabbitMQ, it is the same as `controller`.
    pub controller_edge: PathBuf,
}
