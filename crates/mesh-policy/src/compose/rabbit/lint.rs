//! Detects definitions that are less restrictive than they appear, or that would fail to import.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::Value;

use super::definitions::{SECTIONS, row_id};
use super::{Definitions, PasswordHash};

/// An unsafe or invalid part of RabbitMQ definitions.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Finding {
    /// A row appears twice. Either the last one wins or the import stops at it.
    DuplicateRow {
        /// The section and the row's identifying fields.
        row: String,
    },
    /// A user of the virtual host has no topic permissions for an exchange, which allows all
    /// routing keys.
    MissingTopicPermissions {
        /// The user.
        user: String,
        /// The exchange.
        exchange: String,
    },
    /// A mesh exchange is not a topic exchange, so its routing keys cannot be restricted.
    NotTopicExchange {
        /// The exchange.
        exchange: String,
    },
    /// A row refers to a resource that is not defined.
    UnknownReference {
        /// The section and the row's identifying fields.
        row: String,
        /// The undefined resource, such as `user ann` or `queue q`.
        reference: String,
    },
    /// A pattern can match part of a name. `^…$` is not enough, because `$` also matches before a
    /// trailing newline.
    NotAnchored {
        /// The section and the row's identifying fields.
        row: String,
        /// The permission: `write` or `read`.
        permission: &'static str,
    },
    /// A user has the `configure` permission, so it can declare an exchange and forge any message
    /// through a binding.
    CanConfigure {
        /// The user.
        user: String,
    },
    /// More than one user has full access to a virtual host.
    ExtraUnrestrictedUser {
        /// The user.
        user: String,
    },
    /// A user has no salted SHA-256 password hash.
    InvalidPasswordHash {
        /// The user.
        user: String,
    },
    /// A user has management tags. An administrator can change any user's permissions.
    HasTags {
        /// The user.
        user: String,
        /// The tags.
        tags: String,
    },
    /// The default `guest` user, whose password is well known, is defined.
    GuestUser,
    /// An event queue is not a quorum queue, so it does not count deliveries.
    NotQuorum {
        /// The queue.
        queue: String,
    },
    /// A name exceeds the AMQP limit of 255 bytes.
    NameTooLong {
        /// The section and the row's identifying fields.
        row: String,
    },
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DuplicateRow { row } => write!(f, "{row}: duplicate row"),
            Self::MissingTopicPermissions { user, exchange } => {
                write!(
                    f,
                    "{user} has no topic permissions for {exchange}, so all routing keys are allowed"
                )
            }
            Self::NotTopicExchange { exchange } => {
                write!(f, "{exchange} is not a topic exchange, so routing keys are not checked")
            }
            Self::UnknownReference { row, reference } => write!(f, "{row}: unknown {reference}"),
            Self::NotAnchored { row, permission } => {
                write!(f, r"{row}: {permission} must be empty or anchored as ^(?:…)\z")
            }
            Self::CanConfigure { user } => {
                write!(f, "{user} has the configure permission, so it can forge messages")
            }
            Self::ExtraUnrestrictedUser { user } => {
                write!(f, "{user} is not the only user with full access")
            }
            Self::InvalidPasswordHash { user } => {
                write!(f, "{user} has no salted SHA-256 password hash")
            }
            Self::HasTags { user, tags } => write!(f, "{user} has the tag {tags}"),
            Self::GuestUser => {
                f.write_str("the default user guest is defined, and its password is well known")
            }
            Self::NotQuorum { queue } => {
                write!(f, "{queue} is not a quorum queue, so it has no delivery limit")
            }
            Self::NameTooLong { row } => write!(f, "{row}: name is longer than 255 bytes"),
        }
    }
}

impl Definitions {
    /// Returns all findings, sorted. One user with full access is allowed per virtual host, and is
    /// assumed to be the controller.
    #[must_use]
    pub fn findings(&self) -> Vec<Finding> {
        let mut findings = BTreeSet::new();
        self.check_duplicates(&mut findings);
        self.check_references(&mut findings);
        self.check_users(&mut findings);
        self.check_permissions(&mut findings);
        self.check_topic_permissions(&mut findings);
        self.check_event_queues(&mut findings);
        findings.into_iter().collect()
    }

    fn check_duplicates(&self, findings: &mut BTreeSet<Finding>) {
        for (section, fields) in SECTIONS {
            let mut seen = BTreeSet::new();
            for row in self.rows(section) {
                let name = format!("{section} {}", row_id(row, fields));
                if fields.iter().any(|field| string_field(row, field).len() > 255) {
                    findings.insert(Finding::NameTooLong { row: name.clone() });
                }
                if !seen.insert(name.clone()) {
                    findings.insert(Finding::DuplicateRow { row: name });
                }
            }
        }
    }

    fn check_references(&self, findings: &mut BTreeSet<Finding>) {
        let keys_in = |section: &str, fields: &[&str]| -> BTreeSet<String> {
            let rows = self.rows(section).iter();
            rows.map(|row| row_key(row, fields)).collect()
        };
        let users = keys_in("users", &["name"]);
        let vhosts = keys_in("vhosts", &["name"]);
        let queues = keys_in("queues", &["vhost", "name"]);
        let exchanges = keys_in("exchanges", &["vhost", "name"]);
        let references: [(&str, &str, &[&str], &BTreeSet<String>); 10] = [
            ("permissions", "user", &["user"], &users),
            ("topic_permissions", "user", &["user"], &users),
            ("permissions", "virtual host", &["vhost"], &vhosts),
            ("topic_permissions", "virtual host", &["vhost"], &vhosts),
            ("policies", "virtual host", &["vhost"], &vhosts),
            ("queues", "virtual host", &["vhost"], &vhosts),
            ("exchanges", "virtual host", &["vhost"], &vhosts),
            ("topic_permissions", "exchange", &["vhost", "exchange"], &exchanges),
            ("bindings", "exchange", &["vhost", "source"], &exchanges),
            ("bindings", "queue", &["vhost", "destination"], &queues),
        ];
        for (section, kind, fields, known) in references {
            for row in self.rows(section) {
                let is_exchange_binding =
                    kind == "queue" && string_field(row, "destination_type") != "queue";
                if is_exchange_binding || known.contains(&row_key(row, fields)) {
                    continue;
                }
                let name = fields.last().map_or("", |field| string_field(row, field));
                findings.insert(Finding::UnknownReference {
                    row: describe_row(section, row),
                    reference: format!("{kind} {name}"),
                });
            }
        }
    }

    fn check_users(&self, findings: &mut BTreeSet<Finding>) {
        for row in self.rows("users") {
            let user = string_field(row, "name").to_owned();
            if user == "guest" {
                findings.insert(Finding::GuestUser);
            }
            let has_valid_hash = PasswordHash::new(string_field(row, "password_hash")).is_ok()
                && string_field(row, "hashing_algorithm") == PasswordHash::ALGORITHM;
            if !has_valid_hash {
                findings.insert(Finding::InvalidPasswordHash { user: user.clone() });
            }
            let tags = match &row["tags"] {
                Value::Array(tags) => {
                    tags.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(",")
                }
                other => other.as_str().unwrap_or_default().to_owned(),
            };
            if !tags.is_empty() {
                findings.insert(Finding::HasTags { user, tags });
            }
        }
    }

    fn check_permissions(&self, findings: &mut BTreeSet<Finding>) {
        let mut unrestricted_counts: BTreeMap<&str, usize> = BTreeMap::new();
        let is_unrestricted = |row: &Value| {
            ["configure", "write", "read"]
                .iter()
                .all(|permission| string_field(row, permission) == ".*")
        };
        for row in self.rows("permissions").iter().filter(|row| is_unrestricted(row)) {
            let count = unrestricted_counts.entry(string_field(row, "vhost")).or_default();
            *count += 1;
            if *count > 1 {
                findings.insert(Finding::ExtraUnrestrictedUser {
                    user: string_field(row, "user").to_owned(),
                });
            }
        }
        for row in self.rows("permissions").iter().filter(|row| !is_unrestricted(row)) {
            if !string_field(row, "configure").is_empty() {
                findings
                    .insert(Finding::CanConfigure { user: string_field(row, "user").to_owned() });
            }
            self.check_anchored("permissions", row, findings);
        }
        for row in self.rows("topic_permissions") {
            if !self.rows("permissions").iter().any(|permissions| {
                is_unrestricted(permissions)
                    && permissions["user"] == row["user"]
                    && permissions["vhost"] == row["vhost"]
            }) {
                self.check_anchored("topic_permissions", row, findings);
            }
        }
    }

    fn check_anchored(&self, section: &str, row: &Value, findings: &mut BTreeSet<Finding>) {
        for permission in ["write", "read"] {
            let pattern = string_field(row, permission);
            let is_start_anchored =
                ["^(?:", r"^(?!(?:"].iter().any(|prefix| pattern.starts_with(prefix));
            if !(pattern.is_empty() || is_start_anchored && pattern.ends_with(r")\z")) {
                findings
                    .insert(Finding::NotAnchored { row: describe_row(section, row), permission });
            }
        }
    }

    fn check_topic_permissions(&self, findings: &mut BTreeSet<Finding>) {
        let mut rows = BTreeSet::new();
        for row in self.rows("topic_permissions") {
            rows.insert(row_key(row, &["user", "vhost", "exchange"]));
        }
        for exchange in self.rows("exchanges") {
            let name = string_field(exchange, "name");
            if string_field(exchange, "type") != "topic" {
                if name.starts_with("mesh.") {
                    findings.insert(Finding::NotTopicExchange { exchange: name.to_owned() });
                }
                continue;
            }
            let all_permissions = self.rows("permissions").iter();
            for permissions in
                all_permissions.filter(|permissions| permissions["vhost"] == exchange["vhost"])
            {
                let user = string_field(permissions, "user");
                let row = [user, string_field(permissions, "vhost"), name].join("\0");
                if !rows.contains(&row) {
                    let (user, exchange) = (user.to_owned(), name.to_owned());
                    findings.insert(Finding::MissingTopicPermissions { user, exchange });
                }
            }
        }
    }

    fn check_event_queues(&self, findings: &mut BTreeSet<Finding>) {
        for row in self.rows("queues") {
            let name = string_field(row, "name");
            let is_event_queue =
                mesh_core::topology::ConsumerRef::from_amqp_event_queue(name).is_some();
            if is_event_queue && row["arguments"]["x-queue-type"] != "quorum" {
                findings.insert(Finding::NotQuorum { queue: name.to_owned() });
            }
        }
    }
}

fn string_field<'r>(row: &'r Value, field: &str) -> &'r str {
    row[field].as_str().unwrap_or_default()
}

fn row_key(row: &Value, fields: &[&str]) -> String {
    fields.iter().map(|field| string_field(row, field)).collect::<Vec<_>>().join("\0")
}

fn describe_row(section: &str, row: &Value) -> String {
    let fields =
        SECTIONS.iter().find(|(name, _)| *name == section).map_or(&[][..], |(_, fields)| fields);
    format!("{section} {}", row_id(row, fields))
}

#[cfg(test)]
mod tests;
