//! The output that several commands share.

pub(crate) mod changes;
pub(crate) mod nodes;
pub(crate) mod permissions;
pub(crate) mod progress;
