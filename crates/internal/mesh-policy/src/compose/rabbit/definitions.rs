use std::collections::BTreeMap;
use std::fmt;

use mesh_core::topology::{AmqpArgument, AmqpExchange};
use serde_json::{Map, Value, json};

use super::pattern::{Alternation, escape_regex};
use super::{DefinitionsError, PasswordHash, UserPermissions};

/// The sections of a definitions file, each with the fields that identify a row in it.
const SECTIONS: &[(&str, &[&str])] = &[
    ("users", &["name"]),
    ("vhosts", &["name"]),
    ("permissions", &["user", "vhost"]),
    ("topic_permissions", &["user", "vhost", "exchange"]),
    ("parameters", &["vhost", "component", "name"]),
    ("global_parameters", &["name"]),
    ("policies", &["vhost", "name"]),
    ("queues", &["vhost", "name"]),
    ("exchanges", &["vhost", "name"]),
    ("bindings", &["vhost", "source", "destination_type", "destination", "routing_key"]),
];

/// A RabbitMQ definitions file: users, virtual hosts, permissions, policies, queues, exchanges and
/// bindings.
///
/// Each section is an array of *rows*, which are JSON objects in the format of the management API.
/// The [rendered](Self::render) file does not depend on the order in which rows were added.
#[derive(Clone, Default, PartialEq)]
pub struct Definitions {
    sections: BTreeMap<&'static str, Vec<Value>>,
}

impl Definitions {
    /// Creates empty definitions.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Parses a definitions file, such as one exported by RabbitMQ. Top-level scalars, such as
    /// `rabbit_version`, are ignored.
    ///
    /// # Errors
    /// Fails if the input is not a JSON object, a section is unknown or not an array, or a row
    /// lacks an identifying field.
    pub fn parse(json: &str) -> Result<Self, DefinitionsError> {
        let document: Map<String, Value> = mesh_core::json::from_slice(json.as_bytes())
            .map_err(|error| DefinitionsError::Json(error.to_string()))?;
        let mut definitions = Self::new();
        for (section, rows) in document {
            match rows {
                Value::Array(rows) => {
                    for row in rows {
                        definitions = definitions.row(&section, row)?;
                    }
                }
                Value::Object(_) => return Err(DefinitionsError::NotAnArray(section)),
                _ => {}
            }
        }
        Ok(definitions)
    }

    /// Adds a row, which must have the identifying fields of a known section.
    fn row(mut self, section: &str, row: Value) -> Result<Self, DefinitionsError> {
        let Some((section, fields)) = SECTIONS.iter().find(|(name, _)| *name == section) else {
            return Err(DefinitionsError::UnknownSection(section.to_owned()));
        };
        if let Some(field) = fields.iter().find(|field| !row[**field].is_string()) {
            return Err(DefinitionsError::MissingField { section, field });
        }
        self.sections.entry(section).or_default().push(row);
        Ok(self)
    }

    /// Adds a virtual host.
    #[must_use]
    pub fn vhost(self, name: &str) -> Self {
        self.push("vhosts", json!({ "name": name }))
    }

    /// Adds a virtual host in which a queue without arguments is classic, whatever the node's
    /// default queue type is.
    pub(super) fn mesh_vhost(self, name: &str, description: &str) -> Self {
        let metadata = json!({ "description": description, "default_queue_type": "classic" });
        self.push("vhosts", json!({ "name": name, "metadata": metadata }))
    }

    /// Adds a user. `tags` controls access to the management API: `administrator`, `monitoring`, or
    /// empty.
    #[must_use]
    pub fn user(self, name: &str, hash: &PasswordHash, tags: &str) -> Self {
        let row = json!({
            "name": name,
            "password_hash": hash.as_str(),
            "hashing_algorithm": PasswordHash::ALGORITHM,
            "tags": tags,
        });
        self.push("users", row)
    }

    /// Adds a user's permissions and topic permissions in a virtual host.
    #[must_use]
    pub fn permissions(mut self, vhost: &str, user: &str, permissions: &UserPermissions) -> Self {
        let UserPermissions { configure, write, read, topics } = permissions;
        let row = json!({
            "user": user, "vhost": vhost, "configure": configure, "write": write, "read": read,
        });
        self = self.push("permissions", row);
        for topic in topics {
            self = self.topic_permissions(vhost, user, topic.exchange, &topic.write, &topic.read);
        }
        self
    }

    /// Adds topic permissions. `write` and `read` are regular expressions over routing keys.
    #[must_use]
    pub fn topic_permissions(
        self,
        vhost: &str,
        user: &str,
        exchange: &str,
        write: &str,
        read: &str,
    ) -> Self {
        let row = json!({
            "user": user, "vhost": vhost, "exchange": exchange, "write": write, "read": read,
        });
        self.push("topic_permissions", row)
    }

    /// Adds a durable exchange of type `topic`, `direct`, `fanout` or `headers`.
    #[must_use]
    pub fn exchange(self, vhost: &str, name: &str, exchange_type: &str) -> Self {
        let row = json!({
            "vhost": vhost, "name": name, "type": exchange_type,
            "durable": true, "auto_delete": false, "internal": false, "arguments": {},
        });
        self.push("exchanges", row)
    }

    /// Adds a durable queue with arguments such as `{"x-queue-type": "quorum"}` or `{}`.
    #[must_use]
    pub fn queue(self, vhost: &str, name: &str, arguments: &Value) -> Self {
        let row = json!({
            "vhost": vhost, "name": name,
            "durable": true, "auto_delete": false, "arguments": arguments,
        });
        self.push("queues", row)
    }

    /// Binds a queue to an exchange.
    #[must_use]
    pub fn binding(self, vhost: &str, exchange: &str, queue: &str, key: &str) -> Self {
        let row = json!({
            "vhost": vhost, "source": exchange, "destination": queue,
            "destination_type": "queue", "routing_key": key, "arguments": {},
        });
        self.push("bindings", row)
    }

    /// Adds a policy for the queues whose names match `pattern`.
    #[must_use]
    pub fn policy(self, vhost: &str, name: &str, pattern: &str, definition: &Value) -> Self {
        let row = json!({
            "vhost": vhost, "name": name, "pattern": pattern,
            "apply-to": "queues", "priority": 0, "definition": definition,
        });
        self.push("policies", row)
    }

    /// Adds a policy that applies only to queues that have no other policy.
    pub(super) fn fallback_policy(
        self,
        vhost: &str,
        name: &str,
        pattern: &str,
        definition: &Value,
    ) -> Self {
        let mut definitions = self.policy(vhost, name, pattern, definition);
        if let Some(row) = definitions.sections.entry("policies").or_default().last_mut() {
            row["priority"] = json!(-1);
        }
        definitions
    }

    /// Keeps the policies away from these queues of other applications.
    #[must_use]
    pub fn sparing(mut self, queues: &[&str]) -> Self {
        let mut names = Alternation::default();
        queues.iter().for_each(|queue| names.add(escape_regex(queue)));
        let names = names.to_list();
        for policy in
            self.sections.get_mut("policies").filter(|_| !queues.is_empty()).into_iter().flatten()
        {
            let pattern = policy["pattern"].as_str().unwrap_or_default();
            policy["pattern"] = format!(r"^(?!(?:{names})\z).*?(?:{pattern})").into();
        }
        self
    }

    /// Removes all policies.
    #[must_use]
    pub fn without_policies(mut self) -> Self {
        self.sections.remove("policies");
        self
    }

    /// Replaces each row of `permissions` with the result of `change`.
    #[must_use]
    pub fn map_permissions(mut self, change: impl Fn(&Value) -> Value) -> Self {
        for row in self.sections.get_mut("permissions").into_iter().flatten() {
            *row = change(row);
        }
        self
    }

    /// Makes the selected queues quorum queues that deliver each message at most once.
    #[must_use]
    pub fn replicating(mut self, is_selected: impl Fn(&str) -> bool) -> Self {
        for queue in self.sections.get_mut("queues").into_iter().flatten() {
            if queue["name"].as_str().is_some_and(&is_selected) {
                queue["arguments"] =
                    json!({ AmqpArgument::TYPE: "quorum", AmqpArgument::DELIVERY_LIMIT: 0 });
            }
        }
        self
    }

    /// Adapts composed definitions to LavinMQ, which has no topic permissions.
    #[must_use]
    pub fn for_lavinmq(mut self) -> Self {
        self.sections.remove("topic_permissions");
        // It compares all arguments, so an existing queue without this one would conflict.
        let queues = self.sections.get_mut("queues").into_iter().flatten();
        for arguments in queues.filter_map(|queue| queue["arguments"].as_object_mut()) {
            arguments.remove(AmqpArgument::CONSUMER_TIMEOUT);
        }
        // LavinMQ destroys a dead letter that a full queue refuses.
        if let Some(arguments) =
            self.table("queues", AmqpExchange::EventsDead.as_str(), "arguments")
        {
            arguments.remove(AmqpArgument::MAX_BYTES);
        }
        // It has one queue type, so `mesh-events` also wins on the queues of legacy modules.
        if let Some(limits) = self.table("policies", "mesh-classic-events", "definition").cloned()
            && let Some(policy) = self.table("policies", "mesh-events", "definition")
        {
            policy.extend(limits);
        }
        self
    }

    /// Returns the object in a field of the row with this name.
    fn table(&mut self, section: &str, name: &str, field: &str) -> Option<&mut Map<String, Value>> {
        let row = self.sections.get_mut(section)?.iter_mut().find(|row| row["name"] == name)?;
        row.get_mut(field)?.as_object_mut()
    }

    /// Adds all rows of `other`.
    #[must_use]
    pub fn merge(mut self, other: Self) -> Self {
        for (section, rows) in other.sections {
            self.sections.entry(section).or_default().extend(rows);
        }
        self
    }

    fn push(mut self, section: &'static str, row: Value) -> Self {
        self.sections.entry(section).or_default().push(row);
        self
    }

    /// Returns the names of all sections, in the order in which RabbitMQ imports them.
    #[must_use]
    pub fn sections() -> Vec<&'static str> {
        SECTIONS.iter().map(|(section, _)| *section).collect()
    }

    /// Returns the rows of a section.
    #[must_use]
    pub fn rows(&self, section: &str) -> &[Value] {
        self.sections.get(section).map_or(&[], Vec::as_slice)
    }

    /// Returns a copy in which every row refers to `vhost`. Users are kept, and the `vhosts`
    /// section is removed.
    #[must_use]
    pub fn with_vhost_replaced(&self, vhost: &str) -> Self {
        let mut moved = self.clone();
        moved.sections.remove("vhosts");
        for row in moved.sections.values_mut().flatten() {
            if row.get("vhost").is_some() {
                row["vhost"] = vhost.into();
            }
        }
        moved
    }

    /// Returns the definitions as JSON. It contains salted password hashes but no passwords.
    #[must_use]
    pub fn to_json(&self) -> Value {
        json!(self.sections)
    }

    /// Renders the file for import, with one row per line.
    #[must_use]
    pub fn render(&self) -> String {
        let mut text = String::from("{");
        for (index, (section, _)) in SECTIONS.iter().enumerate() {
            let rows = self.rows(section);
            text.push_str(if index == 0 { "\n" } else { ",\n" });
            text.push_str(&format!(" \"{section}\": ["));
            let mut lines: Vec<String> = rows.iter().map(Value::to_string).collect();
            lines.sort_unstable();
            for (index, line) in lines.iter().enumerate() {
                text.push_str(if index == 0 { "\n  " } else { ",\n  " });
                text.push_str(line);
            }
            text.push_str(if lines.is_empty() { "]" } else { "\n ]" });
        }
        text + "\n}\n"
    }

    /// Returns the rows of `sections` that are missing from, or different in, the definitions that
    /// RabbitMQ exported.
    ///
    /// A partial import reports success, and missing topic permissions allow every routing key, so
    /// check this after each import.
    #[must_use]
    pub fn missing_in(&self, exported: &Value, sections: &[&str]) -> Vec<String> {
        let missing = self.difference(exported);
        let mut names = Vec::new();
        for (section, fields) in SECTIONS.iter().filter(|(name, _)| sections.contains(name)) {
            let name = |row| format!("{section} {}", row_id(row, fields));
            names.extend(missing.rows(section).iter().map(name));
        }
        names
    }

    /// Returns the rows that are missing from, or different in, the definitions that RabbitMQ
    /// exported.
    #[must_use]
    pub fn difference(&self, exported: &Value) -> Self {
        let mut missing = Self::new();
        for (section, fields) in SECTIONS {
            let exported_rows = exported[section].as_array().map_or(&[][..], Vec::as_slice);
            let mut rows_by_id: BTreeMap<String, Vec<&Value>> = BTreeMap::new();
            for row in exported_rows {
                rows_by_id.entry(row_id(row, fields)).or_default().push(row);
            }
            for row in self.rows(section) {
                let rows = rows_by_id.get(&row_id(row, fields)).map_or(&[][..], Vec::as_slice);
                if !rows.iter().any(|other| row_matches(section, other, row)) {
                    missing = missing.push(section, row.clone());
                }
            }
        }
        missing
    }

    /// Returns whether there are no rows.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.sections.values().all(Vec::is_empty)
    }
}

/// Formats the identifying fields of a row for use in messages.
fn row_id(row: &Value, fields: &[&str]) -> String {
    let values: Vec<_> = fields.iter().map(|field| row[field].to_string()).collect();
    values.join(" ")
}

/// Returns whether an exported row contains all the expected values. Users and virtual hosts are
/// exported in a different format, so only their essential fields are compared.
fn row_matches(section: &str, actual: &Value, expected: &Value) -> bool {
    let same = |field: &str| actual[field] == expected[field];
    match section {
        "users" => same("name") && same("password_hash"),
        "vhosts" => same("name"),
        // RabbitMQ 4.4 does not export `internal`.
        "exchanges" => ["type", "durable", "auto_delete", "arguments"].into_iter().all(same),
        "queues" => expected.as_object().is_some_and(|fields| {
            fields.keys().all(|field| match field.as_str() {
                "arguments" => queue_arguments(actual) == queue_arguments(expected),
                field => same(field),
            })
        }),
        _ => expected.as_object().is_some_and(|expected| expected.keys().all(|field| same(field))),
    }
}

/// Returns the arguments that must match, with an explicit queue type. RabbitMQ 4 exports
/// `x-queue-type` for a classic queue that was declared without it, and RabbitMQ 3 does not.
fn queue_arguments(queue: &Value) -> Map<String, Value> {
    let mut arguments = queue["arguments"].as_object().cloned().unwrap_or_default();
    arguments.entry("x-queue-type").or_insert_with(|| "classic".into());
    arguments.remove(AmqpArgument::CONSUMER_TIMEOUT);
    arguments
}

/// Prints only row counts, because rows contain password hashes.
impl fmt::Debug for Definitions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = self.sections.iter().map(|(section, rows)| (section, rows.len()));
        f.debug_map().entries(counts).finish()
    }
}

#[cfg(test)]
mod tests;
