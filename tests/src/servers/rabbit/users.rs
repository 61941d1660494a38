//! Tracks node-wide users, so that two tests cannot give one user different passwords.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;

use super::Definitions;
use super::account::verify_password;
use crate::servers::ServerError;

/// The password hashes that this process has set on a node, by user name.
#[derive(Clone, Debug, Default)]
pub(super) struct Users {
    hashes: Arc<Mutex<HashMap<String, String>>>,
    update_lock: Arc<tokio::sync::Mutex<()>>,
}

impl Users {
    pub(super) fn from_definitions(definitions: &Definitions) -> Self {
        let hashes = definitions.rows("users").iter().filter_map(|row| {
            Some((row["name"].as_str()?.to_owned(), row["password_hash"].as_str()?.to_owned()))
        });
        Self { hashes: Arc::new(Mutex::new(hashes.collect())), update_lock: Arc::default() }
    }

    /// Serialises user updates, because the node rejects one of two concurrent updates.
    pub(super) async fn lock_updates(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.update_lock.lock().await
    }

    /// Records a user and returns the row to send. If the user already exists with the same
    /// password, the row reuses the existing hash.
    pub(super) fn register(
        &self,
        mut row: Value,
        password: Option<&str>,
    ) -> Result<Value, ServerError> {
        let name = row["name"].as_str().unwrap_or_default().to_owned();
        let hash = row["password_hash"].as_str().unwrap_or_default().to_owned();
        let mut hashes = self.hashes.lock();
        let existing = hashes.entry(name).or_insert_with(|| hash.clone());
        if *existing != hash
            && !password.is_some_and(|password| verify_password(existing, password))
        {
            let message = format!("user {} already exists with a different password", row["name"]);
            return Err(ServerError::Rejected(message));
        }
        row["password_hash"] = existing.clone().into();
        Ok(row)
    }
}
