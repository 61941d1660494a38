//! Publish and subscribe permissions (protocol §4).
//!
//! Unlike in a nats-server configuration, an empty allow list here allows nothing.
//!
//! ```
//! use mesh_core::permissions::Rules;
//! use mesh_core::subject::{Filter, Subject};
//!
//! let tools = Rules::allow([Filter::new("mesh.tools.>")?])
//!     .with_denied([Filter::new("mesh.tools.*.provision_grant")?]);
//! assert!(tools.permits(&Subject::new("mesh.tools.mail.send")?));
//! assert!(!tools.permits(&Subject::new("mesh.tools.mail.provision_grant")?));
//! assert!(!Rules::deny_all().permits(&Subject::new("a")?));
//! # Ok::<(), mesh_core::subject::SubjectError>(())
//! ```

mod annotated;
mod principals;
mod rules;

#[cfg(test)]
mod tests;

pub use annotated::Origin;
#[doc(hidden)]
pub use annotated::{AnnotatedPermissions, AnnotatedRule};
pub use principals::{ModuleGrants, PersonGrants, RealmGrants};
pub use rules::{
    AccessDecision, Direction, Effect, Permissions, ReplyMode, ResponseBudget, Rule, Rules,
};
