//! The output that several commands share.

#[cfg(unix)]
pub(crate) mod changes;
#[cfg(unix)]
pub(crate) mod nodes;
pub(crate) mod permissions;
#[cfg(unix)]
pub(crate) mod progress;
