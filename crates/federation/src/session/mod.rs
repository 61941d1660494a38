//! Sessions: the realms in which a principal is present (protocol §8, SessionDirectory).
//!
//! Each such realm is called a *tab*, as in a browser tab. [`SessionDirectory`] tracks and
//! optionally persists sessions. [`SessionsFacade`] serves the session commands and pushes events
//! to all tabs of a principal.

mod directory;
pub(crate) mod facade;
mod table;

#[cfg(test)]
mod tests;

pub use directory::{DirectoryStatus, SessionDirectory, SessionError};
pub use facade::{PushError, PushResult, SessionsFacade, codes};
pub use table::{Session, SessionLimits, SessionRefusal};
