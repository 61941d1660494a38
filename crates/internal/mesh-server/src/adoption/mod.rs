//! Putting a mesh on a NATS server that is shared with other applications.
//!
//! The mesh describes its accounts to the server's owner in an [`AccountsFile`]: either as a
//! [`Revision`] that the owner includes in the server's configuration, or as claims for the owner's
//! JWTs ([`UserJwt`]).
//!
//! With access to the server's monitoring port, [`check_shared_server`] verifies beforehand that the
//! accounts harm nobody else, and [`check_unchanged`] afterwards that they have not. A [`Claim`]
//! records which module holds the `mesh-broker` seat. It is stored on the server, at a
//! [`SeatAddress`](mesh_core::topology::SeatAddress).

mod checks;
mod claim;
mod file;
mod jwt;
#[cfg(test)]
mod tests;

pub use checks::{
    Finding, ManagedAccounts, ServerRequirements, check_idle, check_limits, check_new_accounts,
    check_shared_server, check_unchanged, sync_warning,
};
pub use claim::Claim;
pub use file::{AccountsFile, Revision};
pub use jwt::UserJwt;
