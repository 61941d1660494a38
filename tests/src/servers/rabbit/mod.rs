//! RabbitMQ test nodes with TLS, either shared or private to one test, and their configuration.

mod account;
mod config;
mod definitions;
mod external;
mod hosts;
mod management;
mod paths;
mod plugins;
mod rules;
mod server;
mod users;

pub use account::{Account, user_hash};
pub use config::RabbitConfig;
pub use definitions::Definitions;
pub(crate) use external::ExternalBroker;
pub use hosts::VirtualHost;
pub use management::Management;
pub use mesh_policy::compose::rabbit::DeclarePolicy;
pub use rules::{Rules, RulesProxy};
pub use server::{MemberChange, RabbitServer, SHARED_NODE_VARIABLE, shared};
