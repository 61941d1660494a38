//! Module manifests and mesh files, written in TOML.
//!
//! A [`ModuleManifest`] declares what a module emits, consumes, calls, serves, provides and
//! requires. A [`MeshFile`] lists the nodes, assignments, people and [`Bus`]. [`Mesh::resolve`]
//! checks them against each other. Unknown keys are errors. All errors are reported together, each
//! with its file, line, column and field.
//!
//! JSON Schemas for both files are in the repository's `docs/schema` directory.
//!
//! ```
//! use mesh_core::manifest::{MeshFile, Mesh, ModuleManifest};
//!
//! let mail = ModuleManifest::parse("mail.toml", r#"
//!     name = "mail"
//!     version = "1.0.0"
//!     emits = ["letter.sent"]
//!     calls = ["ledger.balance"]
//! "#).unwrap();
//! let mesh = MeshFile::parse("mesh.toml", r#"
//!     nodes = [{ name = "n1" }]
//!     assignments = [{ module = "mail", manifest = "mail.toml", nodes = ["n2"] }]
//! "#).unwrap();
//! let diagnostics = Mesh::resolve(&mesh, &[mail]).unwrap_err();
//! assert_eq!(
//!     diagnostics[0].to_string(),
//!     "mail.toml:5:14: error: calls[0]: unknown tool ledger.balance \
//!      (declare it under `tools` in its module, or remove the reference)"
//! );
//! assert_eq!(
//!     diagnostics[1].to_string(),
//!     "mesh.toml:3:72: error: assignments[0].nodes[0]: unknown node n2 (add it to `nodes`)"
//! );
//! ```

mod bus;
mod delivery;
mod diagnostic;
mod document;
mod external;
mod field;
mod mesh;
mod mesh_file;
mod module;
mod pattern;
mod realms;
mod resolve;
mod run;
mod sdk;
mod servers;
mod source;

#[cfg(test)]
mod tests;

pub use bus::{
    Bus, ConfigText, EventLimits, Isolation, ONE_ACCOUNT_SENTENCE, ServerLimits, SyncInterval, Tls,
};
pub use delivery::{DeliverySettings, RetryPolicy};
pub use diagnostic::{Diagnostic, DiagnosticKind, Diagnostics, Severity};
pub use document::{FileKind, from_toml};
pub use external::{AdoptedServer, AmqpBroker, BrokerTrust};
pub use mesh::{AssignedModule, Mesh};
pub use mesh_file::{Access, Assignment, Inspect, MeshFile, Person};
pub use module::{
    DEFAULT_TIMEOUT, MAX_TIMEOUT, ModuleManifest, Provision, Requirement, SchemaError, Tool,
    ToolRef, ToolRefError,
};
pub use pattern::{EventPattern, PatternError};
pub use realms::{Component, Realm};
pub use run::{Artefact, ArtefactError, Readiness, Run, SecretSource};
pub use sdk::{BRIDGE_SDK, BUILT_IN_SDK, BrokerKind, Sdk, SdkCapability};
pub use servers::ClusterMember;

/// The maximum size of a manifest or mesh file, in bytes.
pub const MAX_FILE_BYTES: usize = 1024 * 1024;
