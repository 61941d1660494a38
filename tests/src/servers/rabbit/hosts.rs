use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use super::users::Users;
use super::{Account, Definitions, Management};
use crate::servers::ServerError;

/// The sections in the export of a single virtual host.
const VHOST_SECTIONS: &[&str] = &["parameters", "policies", "queues", "exchanges", "bindings"];

/// A virtual host for one test on a shared node. Dropping it deletes its resources and closes its
/// connections.
///
/// Users are node-wide, so tests that use the same user name must use the same password.
/// Permissions are per virtual host.
pub struct VirtualHost {
    name: String,
    address: SocketAddr,
    management: Management,
    users: Users,
    removed: bool,
}

impl VirtualHost {
    pub(super) async fn create(
        address: SocketAddr,
        management: Management,
        users: Users,
    ) -> Result<Self, ServerError> {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        let name = format!("test-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        // Construct the value first, so that `Drop` cleans up if this future is cancelled.
        let host = Self { name, address, management, users, removed: false };
        host.management.put(&["vhosts", &host.name], &json!({})).await?;
        Ok(host)
    }

    /// Returns the unique name of the virtual host.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the `amqps://` URL of this virtual host, with a percent-encoded login.
    #[must_use]
    pub fn url_for(&self, user: &str, password: &str) -> String {
        url(self.address, user, password, &self.name)
    }

    /// Returns the management API client.
    #[must_use]
    pub fn management(&self) -> &Management {
        &self.management
    }

    /// Adds an account to this virtual host, or updates its permissions.
    ///
    /// # Errors
    /// Returns [`ServerError::Rejected`] if the user exists with a different password, and
    /// [`ServerError::Status`] if the node rejects a row.
    pub async fn account(&self, account: &Account) -> Result<(), ServerError> {
        for (section, row) in account.rows(&self.name) {
            self.put_row(section, row, Some(account.password())).await?;
        }
        Ok(())
    }

    /// Imports the definitions into this virtual host, even if they name a different one, and
    /// verifies the result. Definitions of virtual hosts and global parameters are skipped.
    ///
    /// # Errors
    /// Returns [`ServerError::Rejected`] if rows are missing after the import or a user exists with
    /// a different password, and [`ServerError::Status`] if the node rejects a row.
    pub async fn import(&self, definitions: &Definitions) -> Result<(), ServerError> {
        let moved = Definitions::from(definitions.with_vhost_replaced(&self.name));
        for section in ["users", "permissions", "topic_permissions"] {
            for row in moved.rows(section) {
                self.put_row(section, row.clone(), None).await?;
            }
        }
        let mut body = moved.to_json();
        if let Some(sections) = body.as_object_mut() {
            sections.retain(|section, _| VHOST_SECTIONS.contains(&section.as_str()));
        }
        self.management.post(&["definitions", &self.name], &body).await?;
        self.verify(&moved).await
    }

    async fn verify(&self, expected: &Definitions) -> Result<(), ServerError> {
        let mut exported = self.management.get(&["definitions", &self.name]).await?;
        // The export of a single virtual host omits its name from most rows.
        for section in VHOST_SECTIONS {
            for row in exported[*section].as_array_mut().into_iter().flatten() {
                row["vhost"] = self.name.as_str().into();
            }
        }
        let permission_sections =
            [("permissions", "permissions"), ("topic_permissions", "topic-permissions")];
        for (section, path) in permission_sections {
            exported[section] = self.management.get(&["vhosts", &self.name, path]).await?;
        }
        let sections = [VHOST_SECTIONS, &["permissions", "topic_permissions"]].concat();
        let missing = expected.missing_in(&exported, &sections);
        if missing.is_empty() {
            return Ok(());
        }
        Err(ServerError::Rejected(format!("not imported: {}", missing.join("; "))))
    }

    async fn put_row(
        &self,
        section: &str,
        row: Value,
        password: Option<&str>,
    ) -> Result<(), ServerError> {
        let user = row["user"].as_str().unwrap_or_default().to_owned();
        let management = &self.management;
        match section {
            "users" => {
                let row = self.users.register(row, password)?;
                let name = row["name"].as_str().unwrap_or_default();
                let _guard = self.users.lock_updates().await;
                management.put(&["users", name], &row).await?;
            }
            "permissions" => {
                management.put(&["permissions", &self.name, &user], &row).await?;
            }
            _ => {
                let path = ["topic-permissions", &self.name, &user];
                match management.put(&path, &row).await {
                    // Recent releases need the exchange first.
                    Err(ServerError::Status { body, .. }) if body.contains("no_such_exchange") => {
                        let exchange = ["exchanges", &self.name, row["exchange"].as_str().unwrap()];
                        management
                            .put(&exchange, &json!({ "type": "topic", "durable": true }))
                            .await?;
                        management.put(&path, &row).await?
                    }
                    result => result?,
                };
            }
        }
        Ok(())
    }

    /// Deletes the virtual host.
    ///
    /// # Errors
    /// Returns [`ServerError::Io`] if the node is down.
    pub async fn remove(mut self) -> Result<(), ServerError> {
        self.management.delete(&["vhosts", &self.name]).await?;
        self.removed = true;
        Ok(())
    }
}

impl Drop for VirtualHost {
    fn drop(&mut self) {
        if !self.removed {
            self.management.delete_blocking(&["vhosts", &self.name]);
        }
    }
}

impl fmt::Debug for VirtualHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VirtualHost").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Formats `amqps://user:password@address/vhost` with percent-encoding.
pub(super) fn url(address: SocketAddr, user: &str, password: &str, vhost: &str) -> String {
    let encoded = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
    format!("amqps://{}:{}@{address}/{}", encoded(user), encoded(password), encoded(vhost))
}
