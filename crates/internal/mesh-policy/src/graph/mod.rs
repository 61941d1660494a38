//! Diagrams of a mesh: its events, tool calls and provisions, including those that lack a provider
//! or a user.
//!
//! [`Graph::new`] builds the graph from a [`Composition`](crate::compose::Composition) without
//! contacting a server. It can be rendered as [Mermaid](Graph::to_mermaid) or
//! [Graphviz](Graph::to_dot). [`to_asyncapi`] exports the events and tools with their schemas.
//!
//! Modules are grouped by the nodes that run them. Each event, tool or provision is a *link* between
//! its provider and its users.
//!
//! The output does not depend on the order of files or lists, and all text from the files is
//! escaped.
//!
//! ```
//! use mesh_policy::compose::{Composition, ComposeOptions, Source};
//! use mesh_policy::graph::Graph;
//!
//! let mesh = Source { file: "mesh.toml", text: "
//!     nodes = [{ name = 'n1' }]
//!     assignments = [{ module = 'mail', manifest = 'mail.toml', nodes = ['n1'] }]
//! " };
//! let mail = Source { file: "mail.toml", text: "
//!     name = 'mail'
//!     version = '1'
//!     emits = ['sent']
//! " };
//! let graph = Graph::new(&Composition::new(mesh, &[mail], &ComposeOptions::default())?);
//! assert!(graph.to_dot().contains("mail.sent: no consumers"));
//! assert!(graph.to_mermaid().starts_with("flowchart LR\n"));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod asyncapi;
mod build;
mod dot;
mod flows;
mod mermaid;
mod model;
#[cfg(test)]
mod tests;

pub use asyncapi::to_asyncapi;
pub use flows::{Flow, Flows};
pub use model::Graph;
