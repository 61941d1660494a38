//! The mesh's queues and bindings on RabbitMQ. An import adds them, but never removes one.

use std::collections::BTreeSet;

use fancy_regex::Regex;
use mesh_admin::genesis::{Alarm, AlarmKind};
use mesh_core::identity::Principal;
use mesh_core::name::{ConsumerName, NodeName};
use mesh_core::port::{BrokerAccounts as _, Connection};
use mesh_core::topology::{AmqpExchange, ConsumerRef, StreamName};
use mesh_policy::compose::rabbit::Definitions;
use mesh_secrets::SecretStore;
use serde_json::Value;

use super::Amqp;
use super::export::Export;
use super::management::{Management, api_error};
use crate::change::Change;
use crate::error::{Error, Result};
use crate::project::BrokerKind;

pub(super) const EVENTS: &str = AmqpExchange::Events.as_str();

/// The queue in which services that run with a URL list their consumers (protocol §2).
const REGISTRY: &str = "mesh.consumers";

/// Compares the modules' event queues with the broker. `old` has the files that were last applied.
pub(super) async fn changes(
    old: Option<&Amqp>,
    new: &Amqp,
    export: &Export,
    controller: Option<&Connection>,
) -> Result<Vec<Change>> {
    let management = new.management()?;
    let store = new.context.project.store_dir(BrokerKind::Amqp);
    let legacy = new.context.files.file().legacy_modules();
    let old = old.map(Amqp::layout).transpose()?.unwrap_or_default();
    let new = new.layout()?;

    let mut changes = Vec::new();
    let wanted = names(new.rows("queues"));
    let existing = names(export.rows("queues"));
    for queue in wanted.symmetric_difference(&existing) {
        let Some(consumer) = consumer_of(queue) else { continue };
        // A queue belongs to the mesh only if the mesh has managed its user at some time.
        let is_ours = store.join(queue).with_extension("json").exists();
        if wanted.contains(queue) {
            changes.push(Change::Create { name: consumer.to_string() });
        } else if is_ours {
            let backlog = backlog(&management, &consumer, controller).await?;
            changes.push(Change::Delete {
                broker: BrokerKind::Amqp,
                consumer,
                backlog,
                dead_letters: None,
            });
        }
    }

    let was_declared = bindings(old.rows("bindings"));
    let is_declared = bindings(new.rows("bindings"));
    for binding @ &(queue, key) in
        is_declared.symmetric_difference(&bindings(export.rows("bindings")))
    {
        let is_kept = wanted.contains(queue) && existing.contains(queue);
        let owner = consumer_of(queue).and_then(|it| it.consumer.module()).filter(|_| is_kept);
        let Some((_, module)) = owner else { continue };
        let is_foreign = !was_declared.contains(binding);
        // A legacy module binds its own queue.
        let is_self_made = is_foreign && legacy.contains(&module);
        if is_declared.contains(binding) {
            changes.push(Change::Bind { queue: queue.into(), key: key.into() });
        } else if !is_self_made {
            changes.push(Change::Unbind { queue: queue.into(), key: key.into(), is_foreign });
        }
    }
    Ok(changes)
}

/// Reports the queues for calls, locks and subscriptions that a user may read, but that are missing or
/// lack a binding. The topology has only the durable queues, so its checks omit these.
pub(super) fn missing_transient(layout: &Definitions, export: &Export) -> Option<Alarm> {
    let missing = layout.difference(&export.json);
    // A queue that exists with other arguments, such as a tool's on a cluster, also differs.
    let absent = &names(missing.rows("queues")) - &names(export.rows("queues"));
    let unbound = missing.rows("bindings").iter().filter_map(|row| row["destination"].as_str());
    let mut queues = BTreeSet::from_iter(absent.into_iter().chain(unbound));
    queues.retain(|queue| {
        ["serve.", "reply.", "lock.", "live."].iter().any(|it| queue.starts_with(it))
    });
    if queues.is_empty() {
        return None;
    }
    // A user without a secret has no queues. The controller may read any.
    let users = layout.rows("permissions").iter().filter(|row| row["configure"] != ".*");
    let users = users.filter(|row| export.rows("permissions").any(|actual| actual == *row));
    let patterns = users.filter_map(|row| row["read"].as_str().filter(|read| !read.is_empty()));
    let readers = Vec::from_iter(patterns.filter_map(|pattern| Regex::new(pattern).ok()));
    queues.retain(|queue| readers.iter().any(|reader| reader.is_match(*queue).unwrap_or(false)));
    (!queues.is_empty()).then(|| {
        let message =
            format!("these queues are missing, or lack a binding: {}", abbreviate(queues));
        Alarm::new(AlarmKind::Missing, message, "run `mesh apply`")
    })
}

/// Returns whether services have consumed events from the virtual host with only a URL.
pub(super) fn was_standalone(export: &Export) -> bool {
    names(export.rows("queues")).contains(REGISTRY)
}

/// Refuses a second queue for a service that has run with a URL. Until its restart, both queues would
/// receive each event, and the old one's backlog would then be stranded.
pub(super) fn check_standalone(new: &Amqp, export: &Export, store: &SecretStore) -> Result<()> {
    let existing = names(export.rows("queues"));
    let standalone = NodeName::standalone();
    for module in new.context.files.mesh().modules().filter(|it| !it.manifest.consumes.is_empty()) {
        let name = &module.manifest.name;
        let has_queue = |node: &NodeName| existing.contains(&*format!("{node}.{name}.events"));
        // Moving a module that the mesh already manages is checked like any other move.
        let is_managed = module.nodes.contains(&standalone)
            || store.record(&format!("{standalone}.{name}")).is_some();
        if has_queue(&standalone)
            && !is_managed
            && let Some(node) = module.nodes.iter().find(|node| !has_queue(node))
        {
            let message = format!(
                "cannot create {node}.{name}.events beside {standalone}.{name}.events: {name} \
                 would handle some events twice, and others never"
            );
            let hint = "name its node `standalone` in the mesh file, which keeps the queue; see \
                docs/guides/from-url.md";
            return Err(Error::refused(message, hint));
        }
    }
    Ok(())
}

/// Counts a queue's events. AMQP omits unacknowledged ones, and the statistics are seconds old.
pub(super) async fn backlog(
    management: &Management<'_>,
    consumer: &ConsumerRef,
    controller: Option<&Connection>,
) -> Result<u64> {
    let Some(statistics) = management.api.queue(consumer).await.map_err(api_error)? else {
        return Ok(0);
    };
    let Some(controller) = controller else { return Ok(statistics.messages) };
    let admin = controller.administration().map_err(api_error)?;
    Ok(match admin.inspect_consumer(consumer).await.map_err(api_error)? {
        Some(state) if state.has_subscriber == Some(true) => {
            state.pending + statistics.unacknowledged
        }
        Some(state) => state.pending,
        None => 0,
    })
}

/// Returns the queues of removed tools, callers and nodes. None of them holds events.
pub(super) fn obsolete(old: &Definitions, new: &Definitions) -> Vec<String> {
    let removed = &names(old.rows("queues")) - &names(new.rows("queues"));
    removed.into_iter().filter(|queue| consumer_of(queue).is_none()).map(str::to_owned).collect()
}

impl Amqp {
    /// Returns the mesh's queues whose messages are worthless after a cutover, as `<vhost>/<queue>`.
    /// Declarations have been sent again, and requests, replies and at-most-once messages soon expire.
    pub(crate) fn disposable_queues(&self) -> Result<BTreeSet<String>> {
        let vhost = self.vhost();
        let layout = self.layout()?;
        let mut queues = names(layout.rows("queues"));
        queues.retain(|queue| {
            let prefix = queue.split('.').next();
            matches!(prefix, Some("node" | "serve" | "reply" | "live"))
                && consumer_of(queue).is_none()
        });
        queues.insert(REGISTRY);
        Ok(queues.into_iter().map(|queue| format!("{vhost}/{queue}")).collect())
    }
}

/// Returns the consumer of a queue that is named `<node>.<module>.events`.
fn consumer_of(queue: &str) -> Option<ConsumerRef> {
    let Principal::Module { node, module } =
        Principal::from_amqp_user(queue.strip_suffix(".events")?)?
    else {
        return None;
    };
    Some(ConsumerRef::new(StreamName::Events, ConsumerName::for_module(&node, &module)))
}

/// Lists the first few queues, and counts the others.
pub(super) fn abbreviate<'a>(queues: impl IntoIterator<Item = &'a str>) -> String {
    let mut queues = queues.into_iter();
    let first = Vec::from_iter(queues.by_ref().take(5)).join(", ");
    match queues.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

pub(super) fn names<'a>(queues: impl IntoIterator<Item = &'a Value>) -> BTreeSet<&'a str> {
    queues.into_iter().filter_map(|row| row["name"].as_str()).collect()
}

/// Returns the queue and the routing key of each binding to the exchange of the events.
fn bindings<'a>(rows: impl IntoIterator<Item = &'a Value>) -> BTreeSet<(&'a str, &'a str)> {
    let rows = rows
        .into_iter()
        .filter(|row| row["source"] == EVENTS && row["destination_type"] == "queue");
    rows.filter_map(|row| row["destination"].as_str().zip(row["routing_key"].as_str())).collect()
}

/// Returns a document that creates only the event queues and what they need.
pub(super) fn event_queues(layout: &Definitions) -> Value {
    let only_events = |section, key: &str| {
        let is_event_queue = |row: &&Value| row[key].as_str().and_then(consumer_of).is_some();
        Vec::from_iter(layout.rows(section).iter().filter(is_event_queue))
    };
    serde_json::json!({
        "vhosts": layout.rows("vhosts"),
        "exchanges": layout.rows("exchanges"),
        "queues": only_events("queues", "name"),
        "bindings": only_events("bindings", "destination"),
    })
}
