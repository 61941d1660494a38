//! Composition of a mesh's files into least-privilege accounts and a broker configuration.
//!
//! [`Composition::new`] derives the users and their grants from a mesh file and its manifests, and
//! records the line that each grant comes from. An invalid manifest affects only its own module.
//! [`Composition::render_nats`] renders a deterministic nats-server configuration, which contains a
//! [`Verifier`] for each user and no secrets.
//!
//! The [crate documentation](crate) has an example.

mod composition;
pub mod jwt;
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
pub use nats::{
    Accounts, ComposeError, MAX_SUB_TOKENS, ROUTE_DENY, ServerOverrides, UnsafeConfig,
    max_control_line,
};
pub use users::{REALM_SUFFIX, STATE_KIND, realm_user_names, user_names};
pub use verifier::{Verifier, VerifierError, Verifiers};
