use std::ops::Deref;

use mesh_policy::compose::rabbit as composed;
use serde_json::Value;

use super::Account;
use crate::servers::ServerError;

/// The contents of a definitions file: users, virtual hosts, permissions, policies, queues,
/// exchanges and bindings. Wraps the `mesh-policy` type and adds support for accounts with
/// plaintext passwords.
///
/// A row is one entry in a section of the file, such as one user or one queue. RabbitMQ stops
/// importing at the first invalid row but still reports success, and a missing topic permission
/// allows everything. After every import, each row must therefore be checked against what the node
/// actually holds.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Definitions(composed::Definitions);

impl From<composed::Definitions> for Definitions {
    fn from(composed: composed::Definitions) -> Self {
        Self(composed)
    }
}

impl Deref for Definitions {
    type Target = composed::Definitions;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl Definitions {
    /// Creates empty definitions.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Parses a definitions file. Scalar fields, such as the RabbitMQ version, are ignored.
    ///
    /// # Errors
    /// Returns [`ServerError::Rejected`] if the input is not a JSON object, a section is unknown or
    /// not an array, or a row lacks its identifying fields.
    pub fn parse(json: &str) -> Result<Self, ServerError> {
        composed::Definitions::parse(json)
            .map(Self)
            .map_err(|error| ServerError::Rejected(error.to_string()))
    }

    /// Adds a virtual host.
    #[must_use]
    pub fn vhost(self, name: &str) -> Self {
        Self(self.0.vhost(name))
    }

    /// Adds an account with its permissions in `vhost`.
    #[must_use]
    pub fn account(self, vhost: &str, account: &Account) -> Self {
        Self(self.0.merge(account.definitions(vhost)))
    }

    /// Adds a durable exchange. `kind` is `topic`, `direct`, `fanout` or `headers`.
    #[must_use]
    pub fn exchange(self, vhost: &str, name: &str, kind: &str) -> Self {
        Self(self.0.exchange(vhost, name, kind))
    }

    /// Adds a durable queue with arguments such as `{"x-queue-type": "quorum"}`, or `{}` for none.
    #[must_use]
    pub fn queue(self, vhost: &str, name: &str, arguments: &Value) -> Self {
        Self(self.0.queue(vhost, name, arguments))
    }

    /// Binds a queue to an exchange.
    #[must_use]
    pub fn binding(self, vhost: &str, exchange: &str, queue: &str, key: &str) -> Self {
        Self(self.0.binding(vhost, exchange, queue, key))
    }

    /// Adds a policy for the queues whose names match `pattern`.
    #[must_use]
    pub fn policy(self, vhost: &str, name: &str, pattern: &str, definition: &Value) -> Self {
        Self(self.0.policy(vhost, name, pattern, definition))
    }

    /// Returns the rows of `first` followed by these rows.
    pub(super) fn prepend(&self, first: Self) -> Self {
        Self(first.0.merge(self.0.clone()))
    }
}
