//! Checks for adopting a NATS bus while the mesh still runs on another broker.
//!
//! The bus is either a new server ([`check_new_server`]) or a set of accounts on a server that is
//! shared with other applications ([`check_shared_server`]). In the second case the mesh's accounts
//! are written to a separate file, which the server's owner includes in the server's configuration.
//! The owner's configuration file is never modified.
//!
//! Afterwards, [`check_unchanged`] verifies that the other accounts were not affected, and
//! [`check_idle`] that no traffic is routed to the bus yet. A [`Claim`] records which module holds
//! the `mesh-broker` seat. It is stored on the server, at a
//! [`SeatAddress`](mesh_core::topology::SeatAddress).

mod checks;
mod state;
#[cfg(test)]
mod tests;

pub use checks::{
    Finding, ManagedAccounts, ServerRequirements, check_greeting, check_idle, check_imports,
    check_limits, check_new_accounts, check_new_server, check_shared_server, check_unchanged,
    seat_claims, sync_warning,
};
pub use state::{AdoptionDir, Claim};
