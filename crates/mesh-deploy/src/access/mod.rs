//! Who may use the brokers: accounts, credentials, nodes and keys.

pub(crate) mod accounts;
pub(crate) mod certificate;
pub(crate) mod credentials;
mod delivery;
pub(crate) mod keys;
pub(crate) mod list;
pub(crate) mod nodes;
