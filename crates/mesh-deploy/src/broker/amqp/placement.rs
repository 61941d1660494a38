//! Keeps tool calls working while one node of a RabbitMQ cluster is down (protocol §7).
//!
//! A call needs its tool's queue and one of the caller's reply queues. By default, an import puts
//! both on the node that handles it, as classic queues.
//!
//! - A tool's queue becomes a quorum queue. Its delivery limit is 0, so that no call runs twice.
//! - Reply queues stay classic, because a quorum queue ignores `exclusive`, and could then give a
//!   reply to another process. Instead, a caller's queues are spread over the nodes, and it uses
//!   one whose node is up.

use std::collections::{BTreeMap, BTreeSet};

use mesh_admin::genesis::{Alarm, AlarmKind};
use mesh_core::credential::LegacyModules;
use mesh_core::topology::{AmqpArgument, AmqpQueue};
use mesh_policy::compose::rabbit::Definitions;
use mesh_transport_amqp::management::ManagementApi;
use serde_json::json;

use super::export::Export;
use super::queues::{abbreviate, names};

/// With fewer nodes, a quorum queue needs all of them.
const MIN_NODES: usize = 3;

/// Whether each node is running, by its name.
pub(super) type Nodes = BTreeMap<String, bool>;

/// Returns whether `queue` is a tool's. A legacy module declares its own, which must stay classic.
fn may_replicate(queue: &str, legacy: &LegacyModules) -> bool {
    let module = queue.strip_prefix("serve.").and_then(|rest| rest.split('.').next()?.parse().ok());
    module.is_some_and(|module| !legacy.contains(&module))
}

/// Gives the tools' new queues the type that suits the broker. An existing queue keeps its type.
pub(super) fn choose_types(
    definitions: Definitions,
    export: &Export,
    nodes: &Nodes,
    legacy: &LegacyModules,
) -> Definitions {
    definitions.replicating(|name| {
        may_replicate(name, legacy)
            && match export.rows("queues").find(|row| row["name"] == name) {
                Some(existing) => existing["arguments"][AmqpArgument::TYPE] == "quorum",
                None => nodes.len() >= MIN_NODES,
            }
    })
}

/// Creates the missing reply queues on each running node in turn.
///
/// A failure must not block a revocation. The import then creates the queues, and [`alarms`] reports
/// that they share a node.
pub(super) async fn spread_replies(
    api: &ManagementApi,
    definitions: &Definitions,
    export: &Export,
    nodes: &Nodes,
) {
    let mut missing = &names(definitions.rows("queues")) - &names(export.rows("queues"));
    missing.retain(|queue| AmqpQueue::reply_queue_owner(queue).is_some());
    if nodes.len() < MIN_NODES || missing.is_empty() {
        return;
    }
    let running = nodes.iter().filter(|(_, is_running)| **is_running);
    let running = running.map(|(node, _)| node.as_str());
    let placed = Vec::from_iter(missing.into_iter().zip(running.cycle()));
    let create = async {
        api.import(&json!({ "vhosts": definitions.rows("vhosts") })).await?;
        api.create_queues_on(&placed).await
    };
    if let Err(error) = create.await {
        tracing::warn!(%error, "cannot spread the reply queues over the nodes");
    }
}

/// Reports the nodes that are down, and the calls that depend on one node. `classic` has the node of
/// each of the mesh's classic queues.
pub(super) fn alarms(
    nodes: &Nodes,
    classic: &BTreeMap<String, String>,
    legacy: &LegacyModules,
) -> Vec<Alarm> {
    // The nodes of each queue. A caller's reply queues count as one, because any of them will do.
    let mut homes = BTreeMap::<String, BTreeSet<&String>>::new();
    for (queue, node) in classic {
        let owner = AmqpQueue::reply_queue_owner(queue);
        let name = owner.map_or(queue.clone(), |owner| format!("reply.{}", owner.amqp_user()));
        homes.entry(name).or_default().insert(node);
    }
    homes.retain(|_, homes| homes.len() == 1);
    let (calls, others): (Vec<_>, Vec<_>) =
        homes.keys().partition(|queue| queue.starts_with("serve.") || queue.starts_with("reply."));

    let mut alarms = Vec::new();
    for (node, _) in nodes.iter().filter(|(_, is_running)| !**is_running) {
        let mut message = format!("RabbitMQ node {node} is down");
        let lost = calls.iter().chain(&others).filter(|queue| homes[**queue].contains(node));
        let lost = abbreviate(lost.map(|queue| queue.as_str()));
        if !lost.is_empty() {
            message += &format!(", so its classic queues are unavailable: {lost}");
        }
        let hint = "start it, and stop no other node until then";
        alarms.push(Alarm::new(AlarmKind::Server, message, hint).about(node));
    }
    let fixable = calls.iter().filter(|it| it.starts_with("reply.") || may_replicate(it, legacy));
    let fixable = abbreviate(fixable.map(|queue| queue.as_str()));
    if nodes.len() >= MIN_NODES && !fixable.is_empty() {
        let message = format!("calls fail while the only node of these queues is down: {fixable}");
        let hint = "replace them, as docs/reference/brokers.md describes";
        alarms.push(Alarm::new(AlarmKind::Notice, message, hint));
    }
    alarms
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(running: &[bool]) -> Nodes {
        ["a", "b", "c"].map(String::from).into_iter().zip(running.iter().copied()).collect()
    }

    #[test]
    fn only_new_tool_queues_on_three_nodes_are_replicated() {
        let wanted = ["serve.m.new", "serve.m.old", "reply.n1.m"]
            .into_iter()
            .fold(Definitions::new(), |all, name| all.queue("v", name, &json!({})));
        let json = Definitions::new().queue("v", "serve.m.old", &json!({})).to_json();
        let export = Export { json, vhost: "v".to_owned() };
        let replicated = |count, legacy| {
            let chosen = choose_types(wanted.clone(), &export, &nodes(&vec![true; count]), &legacy);
            let rows = chosen.rows("queues").iter().filter(|row| row["arguments"] != json!({}));
            abbreviate(names(rows))
        };
        assert_eq!(replicated(3, LegacyModules::default()), "serve.m.new");
        assert_eq!(replicated(2, LegacyModules::default()), "");
        assert_eq!(replicated(3, LegacyModules::All), "");
    }

    #[test]
    fn caller_with_reply_queues_on_several_nodes_is_not_reported() {
        let classic = [
            ("control", "c"),
            ("reply.n1.spread", "c"),
            ("reply.n1.spread.2", "a"),
            ("reply.n1.single", "c"),
            ("reply.n1.single.2", "c"),
            ("serve.m.t", "b"),
        ];
        let classic = classic.map(|(queue, node)| (queue.to_owned(), node.to_owned())).into();
        let found = alarms(&nodes(&[true, true, false]), &classic, &LegacyModules::default());
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].message.ends_with("unavailable: reply.n1.single, control"), "{found:?}");
        assert!(found[1].message.ends_with("down: reply.n1.single, serve.m.t"), "{found:?}");
    }
}
