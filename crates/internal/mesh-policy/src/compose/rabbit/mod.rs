//! Least-privilege RabbitMQ definitions for a mesh (protocol §7).
//!
//! Each principal gets its own user without the `configure` permission. RabbitMQ applies one
//! regular expression to both queue and exchange names, and a user that can declare an exchange can
//! forge any event through an exchange-to-exchange binding. The definitions therefore also contain
//! all queues, bindings and policies. Legacy modules are the exception: they declare their own
//! queues, so their users can forge events.
//!
//! Permission patterns are anchored, and the names in them are escaped. Every user has topic
//! permissions for every topic exchange, because RabbitMQ allows all routing keys if there are
//! none.
//!
//! Importing definitions into RabbitMQ never removes anything. An import also stops at the first
//! row that RabbitMQ rejects, yet still reports success. Afterwards, compare the definitions with
//! those that RabbitMQ exports, using [`Definitions::missing_in`].
//!
//! ```
//! use mesh_policy::compose::rabbit::{PasswordHash, VhostBuilder, VhostUser};
//! use mesh_manifest::{Mesh, ModuleManifest};
//! use mesh_core::identity::Principal;
//!
//! let mail = "name = 'mail'\nversion = '1'\nemits = ['sent']";
//! let mesh = Mesh::on_one_node(&"n1".parse()?, [ModuleManifest::parse("mail.toml", mail)?])?;
//! let mail = Principal::Module { node: "n1".parse()?, module: "mail".parse()? };
//! let permissions = mesh.permissions(&mail)?;
//! let hash = PasswordHash::new("kI3GCqW5JLMJa4iX1lo7X4D6XbYqlLgxIs30+P6tENUV2POR")?;
//! let definitions = VhostBuilder::new("mesh")?
//!     .user(VhostUser::new(mail, permissions, hash))?
//!     .topology(&mesh.topology()?)?
//!     .definitions();
//! let rows = definitions.rows("permissions");
//! assert_eq!(rows[0]["configure"], "");
//! assert_eq!(rows[0]["write"], r"^(?:mesh\.events)\z");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod definitions;
mod error;
mod hash;
mod pattern;
mod permissions;
mod vhost;

pub use definitions::Definitions;
pub use error::{DefinitionsError, RabbitError, VhostError};
pub use hash::{HashError, PasswordHash};
pub use permissions::{DeclarePolicy, TopicPermissions, UserPermissions};
pub use vhost::{VhostBuilder, VhostUser};

#[cfg(test)]
mod tests;
