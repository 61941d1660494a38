//! Per-test nats-server processes, a raw protocol client and a fake server.

mod cluster;
mod config;
mod fake;
mod layout;
mod mesh_cluster;
mod mesh_server;
mod message;
mod monitor;
mod operator;
mod paths;
mod raw;
mod reload;
mod server;
mod wire;

pub use super::install::find_nats_server as find_program;
pub use cluster::Cluster;
pub use config::{HandshakeFirst, NatsConfig};
pub use fake::{ClientActivity, FakeConfig, FakeNats};
pub use layout::{Account, Layout, User};
pub use mesh_cluster::{ClusterFiles, MeshCluster};
pub use mesh_server::MeshServer;
pub use message::RawMessage;
pub use operator::Operator;
pub use paths::ServerPaths;
pub use raw::{FlushOutput, RawNats};
pub use server::NatsServer;
