//! The cases in the `fixtures` directory. `docs/reference/conformance.md` describes the format.

use std::collections::BTreeMap;

use mesh_manifest::SdkCapability;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::sdk::impostor::Impostor;
use crate::sdk::test_mesh::BrokerKind;
use crate::sdk::wire::Mode;

/// The values of placeholders such as `<node>`, by name.
pub(crate) type Variables = BTreeMap<String, Value>;

/// The cases of one capability, and the messages that their steps name with `like`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Fixture {
    #[serde(default)]
    messages: Map<String, Value>,
    pub(crate) cases: Vec<Case>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Case {
    pub(crate) name: String,
    pub(crate) rule: String,
    /// The only broker to which the rule applies.
    pub(crate) broker: Option<BrokerKind>,
    /// Additional environment variables.
    pub(crate) env: BTreeMap<String, String>,
    /// Changes to the credential's fields.
    pub(crate) credential: Map<String, Value>,
    /// Text replacements in the driver's manifest. The permissions do not change.
    pub(crate) manifest: BTreeMap<String, String>,
    /// The files in `MESH_PROVISIONS`, by provision.
    pub(crate) grants: BTreeMap<String, Value>,
    /// The server to which the credential's URL leads instead of the broker.
    pub(crate) impostor: Option<Impostor>,
    /// Whether the credential's URL leads to a proxy, which `stall` and `impersonate` need.
    pub(crate) proxy: bool,
    /// Added to each step's limit, for a driver that may wait for a timeout of its own.
    pub(crate) extra_seconds: u64,
    /// The number of final steps that need the broker to deny a subject or routing key.
    pub(crate) denial_steps: usize,
    pub(crate) steps: Vec<Step>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Step {
    /// Sends `connect` and expects `ok`.
    Connect,
    /// Sends a command to the driver.
    Send(Value),
    /// Compares the driver's next line. A list matches in any order.
    Expect(Value),
    /// Publishes a message `from` the module `peer` or the `controller`.
    Inject(Value),
    /// On NATS, has one of `peer`'s events delivered to this subject.
    Redirect(Value),
    /// Compares the next message `on` `events`, `requests`, `replies` or `dead-letters`.
    Observe(Value),
    /// Waits until this many events are unacknowledged.
    Backlog(u64),
    /// Reconfigures the broker until the next `mode` or the end of the case.
    Mode(Mode),
    /// Stops all traffic between the driver and the broker, without closing a connection.
    Stall,
    /// Disconnects the driver, which must reconnect and refuse a server with another certificate.
    Impersonate,
    /// Ends the driver's input.
    Stop,
    /// Kills the driver.
    Kill,
}

impl Fixture {
    pub(crate) fn load(capability: SdkCapability) -> serde_json::Result<Self> {
        serde_json::from_str(match capability {
            SdkCapability::Connection => include_str!("../../fixtures/connection.json"),
            SdkCapability::Events => include_str!("../../fixtures/events.json"),
            SdkCapability::Tools => include_str!("../../fixtures/tools.json"),
            SdkCapability::Provisioning => include_str!("../../fixtures/provisioning.json"),
        })
    }

    /// Returns a step's message for `broker`: the message that it is `like`, with its own changes.
    pub(crate) fn message(&self, step: &Value, broker: BrokerKind) -> Value {
        let form = if broker == BrokerKind::Nats { "nats" } else { "amqp" };
        let base = step["like"].as_str().and_then(|name| self.messages.get(name));
        let mut message = base.map_or(Value::Null, |base| self.message(base, broker));
        merge(&mut message, step);
        if let Some(fields) = step.get(form) {
            merge(&mut message, fields);
        }
        if let Some(fields) = message.as_object_mut() {
            fields.retain(|name, _| !["like", "nats", "amqp"].contains(&name.as_str()));
        }
        message
    }
}

/// Overwrites the fields of `target` that `changes` has, at any depth.
pub(crate) fn merge(target: &mut Value, changes: &Value) {
    match (target, changes) {
        (Value::Object(target), Value::Object(changes)) => {
            for (name, change) in changes {
                merge(target.entry(name).or_insert(Value::Null), change);
            }
        }
        (target, _) => *target = changes.clone(),
    }
}

/// Removes `null` fields at any depth.
pub(crate) fn remove_nulls(value: &mut Value) {
    if let Value::Object(fields) = value {
        fields.retain(|_, field| !field.is_null());
        fields.values_mut().for_each(remove_nulls);
    }
}

/// Replaces the variables in every string. A string that is one variable takes its JSON type.
pub(crate) fn substitute(value: &Value, variables: &Variables) -> Value {
    match value {
        Value::String(text) => {
            let mut text = text.clone();
            for (name, value) in variables {
                let placeholder = format!("<{name}>");
                if text == placeholder {
                    return value.clone();
                }
                text = text.replace(&placeholder, value.as_str().unwrap_or_default());
            }
            text.into()
        }
        Value::Array(items) => items.iter().map(|item| substitute(item, variables)).collect(),
        Value::Object(fields) => {
            fields.iter().map(|(name, field)| (name, substitute(field, variables))).collect()
        }
        other => other.clone(),
    }
}
