#![doc = include_str!("../README.md")]

mod bus;
mod delivery;
mod diagnostic;
mod document;
mod external;
mod field;
mod mesh;
mod mesh_file;
mod module;
mod realms;
mod resolve;
mod run;
mod sdk;
mod servers;
mod source;
mod successors;

#[cfg(test)]
mod tests;

pub use bus::{Bus, ConfigText, Isolation, ONE_ACCOUNT_SENTENCE, ServerLimits, SyncInterval, Tls};
pub use diagnostic::{Diagnostic, DiagnosticKind, Diagnostics, Severity};
pub use document::{FileKind, from_toml};
pub use external::{AdoptedServer, AmqpBroker, BrokerTrust};
pub use mesh::{AssignedModule, Mesh};
pub use mesh_file::{Access, Assignment, Inspect, MeshFile, Person};
pub use module::{
    DEFAULT_TIMEOUT, MAX_TIMEOUT, ModuleManifest, Provision, Requirement, SchemaError, Tool,
};
pub use realms::{Component, Realm};
pub use run::{Artefact, ArtefactError, Readiness, Run, SecretSource};
pub use sdk::{BRIDGE_SDK, BUILT_IN_SDK, BrokerKind, Sdk, SdkCapability};
pub use servers::ClusterMember;
pub use successors::successors_toml;

/// The maximum size of a manifest or mesh file, in bytes.
pub const MAX_FILE_BYTES: usize = 1024 * 1024;
