//! Checks for putting a mesh on a NATS server that is shared with other applications.
//!
//! After [`check_shared_server`], the mesh's accounts are written to a separate file, which the
//! server's owner includes in the server's configuration ([`SharedConfig`]).
//!
//! Afterwards, [`check_unchanged`] verifies that the other accounts were not affected, and
//! [`check_idle`] that no traffic is routed to the bus yet. A [`Claim`] records which module holds
//! the `mesh-broker` seat. It is stored on the server, at a
//! [`SeatAddress`](mesh_core::topology::SeatAddress).

mod checks;
mod claim;
mod config;
#[cfg(test)]
mod tests;

pub use checks::{
    Finding, ManagedAccounts, ServerRequirements, check_greeting, check_idle, check_imports,
    check_limits, check_new_accounts, check_shared_server, check_unchanged, sync_warning,
};
pub use claim::Claim;
pub use config::SharedConfig;
