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
//! let problems = Mesh::resolve(&mesh, &[mail]).unwrap_err();
//! assert_eq!(
//!     problems[0].to_string(),
//!     "mail.toml:5:14: error: calls[0]: no module has the tool ledger.balance \
//!      (let its module list it under `tools`, or leave it out)"
//! );
//! assert_eq!(
//!     problems[1].to_string(),
//!     "mesh.toml:3:72: error: assignments[0].nodes[0]: no node is named n2 (list it under `nodes`)"
//! );
//! ```

mod bus;
mod document;
mod field;
mod mesh;
mod mesh_file;
mod module;
mod pattern;
mod problem;
mod realms;
mod resolve;
mod source;

#[cfg(test)]
mod tests;

pub use bus::{Bus, ConfigText, Events, Isolation, Limits, ONE_ACCOUNT_SENTENCE, SecretKind, Tls};
pub use document::{FileKind, from_toml};
pub use mesh::{AssignedModule, Mesh};
pub use mesh_file::{Access, Assignment, Enrolment, MeshFile, Person};
pub use module::{
    DEFAULT_TIMEOUT, MAX_TIMEOUT, ModuleManifest, Provision, Requirement, SchemaError, Tool,
    ToolRef, ToolRefError,
};
pub use pattern::{EventPattern, PatternError};
pub use problem::{Problem, ProblemKind, Problems, Severity};
pub use realms::{Component, Realm};

/// The maximum size of a manifest or mesh file, in bytes.
pub const MAX_FILE_BYTES: usize = 1024 * 1024;
