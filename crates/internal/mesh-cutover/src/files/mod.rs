//! Adapters that keep the journal and the credentials in local files.

mod credentials;
mod journal;

pub use credentials::FileCredentials;
pub use journal::FileJournal;
