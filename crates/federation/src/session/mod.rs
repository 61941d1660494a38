//! Sessions: the realms in which a principal is present (protocol §8, SessionDirectory).
//!
//! A client such as a browser tab can be a realm of its own. The realm in which a session is
//! present is therefore called its *tab* (`tabRealm` in the wire format).
//!
//! [`SessionDirectory`] tracks and optionally persists sessions. [`SessionsFacade`] serves the
//! session commands and pushes events to all sessions of a principal.

mod directory;
pub(crate) mod facade;
mod table;

#[cfg(test)]
mod tests;

pub use directory::{DirectoryStatus, SessionDirectory, SessionError};
pub use facade::{PushError, PushResult, SessionOptions, SessionsFacade, codes};
pub use table::{Session, SessionLimits, SessionRefusal};
