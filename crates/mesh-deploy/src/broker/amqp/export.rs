//! What a broker's exported definitions show.

use std::collections::BTreeSet;

use mesh_policy::compose::rabbit::{Definitions, PasswordHash};
use mesh_secrets::{SecretStore, State, StoredVerifier};
use mesh_transport_amqp::management::Release;
use serde_json::Value;

use super::Amqp;
use crate::broker::context::{Account, Context};
use crate::broker::interface::Loaded;
use crate::error::Result;

/// The policy whose pattern holds the ID of the latest change. Unlike a global parameter, a policy
/// disappears with its virtual host.
pub(super) const CHANGE_POLICY: &str = "mesh-change";
pub(super) const CHANGE_PATTERN: &str = "^mesh-change-";

/// The definitions that a broker has exported, seen from one virtual host.
pub(crate) struct Export {
    pub(super) json: Value,
    pub(super) vhost: String,
}

impl Export {
    pub(super) fn is_lavinmq(&self) -> bool {
        self.json["lavinmq_version"].is_string()
    }

    /// Returns `None` unless the broker is RabbitMQ.
    pub(super) fn release(&self) -> Option<Release> {
        Release::parse(self.json["rabbitmq_version"].as_str()?)
    }

    pub(super) fn max_pattern_bytes(&self) -> Option<usize> {
        self.release()?.max_pattern_bytes()
    }

    pub(super) fn disconnects_on_permission_change(&self) -> bool {
        self.release().is_some_and(Release::disconnects_on_permission_change)
    }

    /// Returns `definitions` in the form that this broker needs.
    pub(super) fn adapt(&self, definitions: Definitions) -> Definitions {
        if self.is_lavinmq() { definitions.for_lavinmq() } else { definitions }
    }

    /// Returns the rows of a section that are in the virtual host.
    pub(super) fn rows(&self, section: &str) -> impl Iterator<Item = &Value> {
        self.json[section].as_array().into_iter().flatten().filter(|row| row["vhost"] == self.vhost)
    }

    pub(super) fn user(&self, login: &str) -> Option<&Value> {
        self.json["users"].as_array()?.iter().find(|row| row["name"] == login)
    }

    pub(super) fn latest_change(&self) -> Option<&str> {
        let policy = self.rows("policies").find(|row| row["name"] == CHANGE_POLICY)?;
        policy["pattern"].as_str()?.strip_prefix(CHANGE_PATTERN)
    }

    pub(crate) fn has_access(&self, login: &str) -> bool {
        self.rows("permissions").any(|row| row["user"] == login)
    }

    /// Returns the other queues whose names the mesh's policies could match. A policy would make their
    /// messages expire.
    pub(super) fn foreign_queues(&self, mesh: &Definitions) -> Vec<&str> {
        let own: BTreeSet<_> =
            mesh.rows("queues").iter().filter_map(|row| row["name"].as_str()).collect();
        let is_similar = |name: &str| {
            name.ends_with(".events")
                || ["serve.", "reply.", "lock.", "live.", "node."]
                    .iter()
                    .any(|it| name.starts_with(it))
        };
        let names: BTreeSet<_> =
            self.rows("queues").filter_map(|row| row["name"].as_str()).collect();
        names.into_iter().filter(|name| is_similar(name) && !own.contains(name)).collect()
    }

    /// Returns the active users that the broker has lost, for example to `mesh cutover finish`.
    pub(super) fn missing_users(&self, context: &Context, store: &SecretStore) -> Vec<String> {
        let mut accounts = context.accounts();
        accounts.retain(|it| store.active(it.login.as_str()).is_some());
        accounts.retain(|it| !self.has_access(it.login.as_str()));
        accounts.into_iter().map(|account| account.name).collect()
    }

    /// Returns the active users that lack the permissions of the mesh files.
    pub(super) fn drifted_users(&self, amqp: &Amqp) -> Result<Vec<String>> {
        let layout = self.adapt(amqp.layout()?);
        let missing = layout.missing_in(&self.json, &["permissions", "topic_permissions"]);
        let mut users = Vec::new();
        for Account { name, login, .. } in amqp.context.accounts() {
            let own_rows = format!("permissions \"{login}\"");
            let differs = missing.iter().any(|row| row.contains(&own_rows));
            if differs
                && amqp.context.secret(login.as_str())?.is_some_and(|it| it.state.is_active())
            {
                users.push(name);
            }
        }
        Ok(users)
    }

    /// Returns whether the user has management tags, or access to another virtual host.
    pub(super) fn is_shared(&self, login: &str) -> bool {
        let tags = self.user(login).and_then(|user| user["tags"].as_array());
        let mut permissions = self.json["permissions"].as_array().into_iter().flatten();
        tags.is_some_and(|tags| !tags.is_empty())
            || permissions.any(|row| row["user"] == login && row["vhost"] != self.vhost)
    }

    /// Returns whether a user of this name exists, whose password the mesh may not replace.
    pub(super) fn is_foreign(&self, login: &str, store: &SecretStore) -> bool {
        let is_ours = store.record(login).zip(self.hash(login)).is_some_and(|(record, hash)| {
            let was_left_to_others = record.state == State::Deactivated && self.is_shared(login);
            !was_left_to_others && (record.verifier == hash || record.next == Some(hash))
        });
        !is_ours && self.user(login).is_some()
    }

    /// Returns whether the user can log in to the virtual host with its active secret.
    pub(crate) fn admits(&self, login: &str, store: &SecretStore) -> bool {
        self.has_access(login)
            && self.hash(login).is_some_and(|it| store.active(login) == Some(&it))
    }

    /// Returns the users that have access to the virtual host.
    pub(super) fn accounts(&self) -> Loaded {
        let logins =
            BTreeSet::from_iter(self.rows("permissions").filter_map(|it| it["user"].as_str()));
        let users = self.json["users"].as_array().into_iter().flatten().filter_map(|user| {
            let login = logins.get(user["name"].as_str()?)?;
            Some((
                (*login).to_owned(),
                user["password_hash"].as_str().unwrap_or_default().to_owned(),
            ))
        });
        users.collect()
    }

    /// Returns the user's password hash, if it is of the kind that the secret store holds.
    pub(super) fn hash(&self, login: &str) -> Option<StoredVerifier> {
        let hash = PasswordHash::new(self.user(login)?["password_hash"].as_str()?).ok()?;
        Some(StoredVerifier::Rabbit(hash.as_str().to_owned()))
    }
}
