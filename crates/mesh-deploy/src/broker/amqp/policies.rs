//! Finds other people's RabbitMQ policies that would harm the mesh's queues.
//!
//! A queue has at most one policy: the matching one with the highest priority. An operator policy is
//! chosen in the same way, and applies in addition. For a limit, the lowest value wins, even over
//! the queue's own argument.
//!
//! This module repeats that choice on the exported definitions. It can therefore also warn about
//! queues that `apply` has yet to create, and about ties, which RabbitMQ resolves arbitrarily.

use std::collections::{BTreeMap, BTreeSet};

use fancy_regex::Regex;
use mesh_admin::genesis::{Alarm, AlarmKind};
use mesh_core::topology::{AmqpArgument, ConsumerRef};
use mesh_policy::compose::rabbit::Definitions;
use serde_json::Value;

use super::export::Export;
use super::queues::{abbreviate, names};

/// The client's default for `consumer_timeout`, in milliseconds.
const CONSUMER_TIMEOUT: u64 = 30 * 60 * 1000;

/// RabbitMQ skips a whole policy if the queue's type does not support one of its keys.
const QUORUM_ONLY: [&str; 5] = [
    "dead-letter-strategy",
    "delivery-limit",
    "max-in-memory-bytes",
    "max-in-memory-length",
    "target-group-size",
];
const CLASSIC_ONLY: [&str; 4] = ["ha-mode", "max-priority", "queue-master-locator", "queue-mode"];
const STREAM_ONLY: [&str; 3] = ["initial-cluster-size", "max-age", "stream-max-segment-size-bytes"];

struct Policy<'a> {
    name: &'a str,
    /// `None` for a pattern that cannot be compiled, which is assumed to match.
    pattern: Option<Regex>,
    row: &'a Value,
}

impl<'a> Policy<'a> {
    /// An operator policy has its name in the `outer` row of a parameter.
    fn new(outer: &'a Value, row: &'a Value) -> Self {
        let pattern = Regex::new(row["pattern"].as_str().unwrap_or_default()).ok();
        Self { name: outer["name"].as_str().unwrap_or_default(), pattern, row }
    }

    fn priority(&self) -> i64 {
        self.row["priority"].as_i64().unwrap_or(0)
    }

    fn definition(&self) -> &'a Value {
        &self.row["definition"]
    }

    fn matches(&self, queue: &Queue<'_>) -> bool {
        let has_any = |keys: &[&str]| keys.iter().any(|key| !self.definition()[key].is_null());
        let apply_to = self.row["apply-to"].as_str().unwrap_or("all");
        let is_supported = match (apply_to, queue.kind) {
            ("all" | "queues", Kind::LavinMq) => true,
            ("all" | "queues" | "classic_queues", Kind::Classic) => !has_any(&QUORUM_ONLY),
            ("all" | "queues" | "quorum_queues", Kind::Quorum) => !has_any(&CLASSIC_ONLY),
            _ => false,
        };
        let is_match = |pattern: &Regex| pattern.is_match(queue.name).unwrap_or(true);
        is_supported && !has_any(&STREAM_ONLY) && self.pattern.as_ref().is_none_or(is_match)
    }
}

/// Returns the matching policies with the highest priority.
fn candidates<'a>(policies: &'a [Policy<'a>], queue: &Queue<'_>) -> Vec<&'a Policy<'a>> {
    let mut matching = Vec::from_iter(policies.iter().filter(|policy| policy.matches(queue)));
    let highest = matching.iter().map(|policy| policy.priority()).max();
    matching.retain(|policy| Some(policy.priority()) == highest);
    matching
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Classic,
    Quorum,
    /// LavinMQ has one type, which supports every key.
    LavinMq,
}

struct Queue<'a> {
    name: &'a str,
    kind: Kind,
    arguments: &'a Value,
}

impl Queue<'_> {
    /// Describes how a policy's `definition` harms the queue. `own` is that of the mesh's policy.
    fn hazards(&self, definition: &Value, own: &Value) -> Vec<String> {
        let argument = |key: &str| &self.arguments[format!("x-{key}")];
        let intended = |key: &str| if argument(key).is_null() { &own[key] } else { argument(key) };
        let lowers = |key: &str| {
            let limit = intended(key).as_u64().unwrap_or(AmqpArgument::UNLIMITED_DELIVERIES);
            definition[key].as_u64().is_some_and(|value| value < limit)
        };
        let has = |key: &str| !definition[key].is_null();
        let holds_events = ConsumerRef::from_amqp_event_queue(self.name).is_some();
        // Requests, replies and at-most-once messages may be dropped.
        let is_durable =
            !["serve.", "reply.", "live.", "lock."].iter().any(|it| self.name.starts_with(it));
        let shortens_ttl = definition["message-ttl"].as_u64().is_some_and(|ttl| {
            intended("message-ttl").as_u64().is_none_or(|intended| ttl < intended)
        });
        // On a classic queue, the argument takes precedence.
        let drops_head = definition["overflow"] == "drop-head"
            && intended("overflow") == "reject-publish"
            && (self.kind != Kind::Classic || argument("overflow").is_null());
        let times_out =
            definition["consumer-timeout"].as_u64().is_some_and(|limit| limit < CONSUMER_TIMEOUT);
        let redeliveries = if holds_events {
            "cuts the retries of events short"
        } else {
            "lets listings destroy dead letters"
        };
        let hazards = [
            ("expires", has("expires"), "deletes an idle queue with its messages"),
            ("message-ttl", is_durable && shortens_ttl, "expires messages that are still needed"),
            ("overflow", drops_head, "can drop the oldest messages and dead letters"),
            ("delivery-limit", is_durable && lowers("delivery-limit"), redeliveries),
            (
                "dead-letter-routing-key",
                holds_events && has("dead-letter-routing-key"),
                "makes dead letters impossible to replay",
            ),
            ("consumer-timeout", holds_events && times_out, "interrupts events that are retried"),
        ];
        let found = hazards.into_iter().filter(|(_, applies, _)| *applies);
        found
            .map(|(key, _, effect)| format!("sets `{key}` to {}, which {effect}", definition[key]))
            .collect()
    }
}

/// Returns an alarm for each way in which another policy harms the queues of `mesh`.
pub(super) fn alarms(mesh: &Definitions, export: &Export) -> Vec<Alarm> {
    let policy = |row| Policy::new(row, row);
    let own = Vec::from_iter(mesh.rows("policies").iter().map(policy));
    let own_names = names(mesh.rows("policies"));
    let mut others = Vec::from_iter(export.rows("policies").map(policy));
    others.retain(|policy| !own_names.contains(policy.name));
    let operator = export.rows("parameters").filter(|row| row["component"] == "operator_policy");
    let operator = Vec::from_iter(operator.map(|row| Policy::new(row, &row["value"])));
    let existing: BTreeMap<_, _> =
        export.rows("queues").map(|row| (row["name"].as_str(), row)).collect();

    // The affected queues, by whether the policy is an operator's, its name and its effect.
    let mut found = BTreeMap::<(bool, &str, String), BTreeSet<&str>>::new();
    for wanted in mesh.rows("queues") {
        let name = wanted["name"].as_str();
        let arguments = &existing.get(&name).unwrap_or(&wanted)["arguments"];
        let kind = match arguments[AmqpArgument::TYPE].as_str() {
            _ if export.is_lavinmq() => Kind::LavinMq,
            Some("quorum") => Kind::Quorum,
            _ => Kind::Classic,
        };
        let queue = Queue { name: name.unwrap_or_default(), kind, arguments };
        let own = candidates(&own, &queue).pop();
        let own_definition = own.map_or(&Value::Null, Policy::definition);
        for other in candidates(&others, &queue) {
            if own.is_some_and(|own| own.priority() > other.priority()) {
                continue;
            }
            let mut effects = queue.hazards(other.definition(), own_definition);
            let mut own_keys = own_definition.as_object().into_iter().flatten();
            if own_keys.any(|(key, value)| other.definition()[key] != *value) {
                effects.push("can displace the mesh's own policies".to_owned());
            }
            for effect in effects {
                found.entry((false, other.name, effect)).or_default().insert(queue.name);
            }
        }
        for policy in candidates(&operator, &queue) {
            for effect in queue.hazards(policy.definition(), own_definition) {
                found.entry((true, policy.name, effect)).or_default().insert(queue.name);
            }
        }
    }
    let alarm = |((is_operator, name, effect), queues): ((bool, &str, String), BTreeSet<&str>)| {
        let (noun, hint) = if is_operator {
            (
                "operator policy",
                "ask the broker's owner to exempt these queues; no other policy can",
            )
        } else {
            ("policy", "exempt these queues, as docs/reference/brokers.md shows")
        };
        // The queues with events and dead letters matter most.
        let (first, rest): (Vec<_>, Vec<_>) = queues.iter().partition(|it| it.contains(".events"));
        let queues = abbreviate(first.into_iter().chain(rest));
        Alarm::new(AlarmKind::Configuration, format!("{noun} {name:?} {effect}: {queues}"), hint)
    };
    found.into_iter().map(alarm).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the messages about a catch-all policy, for a mesh with one queue of each kind.
    fn messages(is_operator: bool, priority: i64, definition: &Value) -> String {
        let quorum = |limit: u64| json!({ "x-queue-type": "quorum", "x-delivery-limit": limit, "x-overflow": "reject-publish" });
        let mesh = Definitions::new()
            .queue("v", "n1.m.events", &quorum(99))
            .queue("v", "mesh.events.dead", &quorum(AmqpArgument::UNLIMITED_DELIVERIES))
            .queue("v", "control", &json!({ "x-overflow": "reject-publish" }))
            .queue("v", "serve.m.t", &json!({}))
            .policy("v", "mesh-serve", r"^serve\.", &json!({ "message-ttl": 30_000 }));
        let row = json!({ "vhost": "v", "name": "p", "pattern": "", "priority": priority, "definition": definition });
        let json = if is_operator {
            json!({ "parameters": [{ "vhost": "v", "name": "p", "component": "operator_policy", "value": row }] })
        } else {
            json!({ "policies": [row] })
        };
        let found = alarms(&mesh, &Export { json, vhost: "v".to_owned() });
        Vec::from_iter(found.into_iter().map(|alarm| alarm.message)).join("\n")
    }

    #[test]
    fn harmful_keys_are_reported_for_the_queues_that_they_reach() {
        for (definition, ending) in [
            (json!({ "expires": 9 }), "messages: mesh.events.dead, n1.m.events, control"),
            (json!({ "expires": 9, "ha-mode": "all" }), "messages: control"),
            (json!({ "message-ttl": 9 }), "needed: mesh.events.dead, n1.m.events, control"),
            (json!({ "overflow": "drop-head" }), "letters: mesh.events.dead, n1.m.events"),
            (json!({ "delivery-limit": 5 }), "letters: mesh.events.dead"),
            (json!({ "dead-letter-routing-key": "k" }), "replay: n1.m.events"),
            (json!({ "consumer-timeout": 60_000 }), "retried: n1.m.events"),
        ] {
            let found = messages(false, -1, &definition);
            assert!(found.ends_with(ending), "{definition}: {found}");
        }
        for harmless in [json!({ "delivery-limit": -1 }), json!({ "max-length": 9 })] {
            assert_eq!(messages(false, -1, &harmless), "");
        }
    }

    #[test]
    fn policy_displaces_the_meshs_own_unless_it_repeats_it_or_is_an_operators() {
        let lazy = json!({ "queue-mode": "lazy" });
        assert!(messages(false, 0, &lazy).ends_with("own policies: serve.m.t"));
        assert_eq!(messages(false, -1, &lazy), "");
        assert!(!messages(false, 9, &json!({ "message-ttl": 30_000 })).contains("displace"));

        let found = messages(true, -9, &json!({ "expires": 9 }));
        assert!(found.starts_with("operator policy") && found.ends_with("serve.m.t"), "{found}");
        assert!(!found.contains("displace"), "{found}");
    }
}
