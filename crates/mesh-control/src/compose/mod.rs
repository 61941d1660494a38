//! Composition of a mesh's files into least-privilege accounts and a broker configuration.
//!
//! [`Composition::new`] derives the users and their grants from a mesh file and its manifests, and
//! records the line that each grant comes from. An invalid manifest affects only its own module.
//! [`Composition::render_nats`] renders a deterministic nats-server configuration, which contains a
//! [`Verifier`] for each user and no secrets.
//!
//! ```
//! use mesh_control::compose::{Composition, ComposeOptions, Source};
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
//! let composed = Composition::new(mesh, &[mail], &ComposeOptions::default())?;
//! let names: Vec<&str> = composed.users().iter().map(|user| user.name()).collect();
//! assert_eq!(names, ["controller", "controller-edge", "host.n1", "mail.n1"]);
//!
//! let mail = composed.user("mail.n1").unwrap();
//! let event = mail.grants().iter().find(|g| g.rule.filter.as_str() == "mesh.events.mail.sent");
//! assert_eq!(event.unwrap().source.to_string(), "mail.toml:4:14: emits[0]");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod composition;
mod model;
mod nats;
pub mod rabbit;
#[cfg(test)]
mod tests;
mod users;
mod verifier;

pub use composition::Composition;
pub use model::{
    Account, ComposeOptions, FieldLocation, Gateway, Grant, GrantSource, RejectedManifest, Source,
    User,
};
pub use nats::{Accounts, ComposeError, ServerOverrides, UnsafeConfig};
#[cfg(all(feature = "secrets", unix))]
pub(crate) use users::{REALM_SUFFIX, STATE_KIND, realm_user_names, user_names};
pub use verifier::{Verifier, VerifierError, Verifiers};
