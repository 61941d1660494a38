//! The alarms about the broker's nodes, and about the mesh's queues and users.

use std::collections::HashSet;
use std::time::Duration;

use mesh_admin::genesis::{self, Alarm, AlarmKind as Kind, SkippedCheck};
use mesh_core::port::{BrokerAccounts as _, Connection, QueueInfo};
use mesh_core::topology::{AmqpExchange, ConsumerRef, StreamName, is_lavinmq};
use tokio::time::timeout;

use super::export::Export;
use super::management::{Management, api_error};
use super::{Amqp, LAVINMQ_HINT, LAVINMQ_WARNING, limits, placement, policies, probe, queues};
use crate::broker::health::{ConnectionLimit, Inspection, Scope, connections_alarm};
use crate::change::Change;
use crate::connect;
use crate::error::{Error, Result};
use crate::project::BrokerKind;

/// How long an optional check waits for the management API.
pub(super) const API_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks the nodes and the number of connections. [`queues()`] reports an API that does not answer.
pub(super) async fn nodes(amqp: &Amqp) -> Vec<Alarm> {
    timeout(API_TIMEOUT, node_alarms(amqp)).await.ok().and_then(Result::ok).unwrap_or_default()
}

async fn node_alarms(amqp: &Amqp) -> Result<Vec<Alarm>> {
    let api = amqp.management()?.api;
    let mut alarms = Vec::new();
    if let Some(limit) = api.connection_limit().await.map_err(api_error)? {
        let users = api.connected_users().await.map_err(api_error)?;
        let limit = ConnectionLimit(limit, "the virtual host's `max-connections`");
        alarms.extend(connections_alarm(&users, limit));
    }
    let nodes = api.nodes().await.map_err(api_error)?;
    if nodes.len() > 1 {
        let layout = amqp.layout()?;
        let own = queues::names(layout.rows("queues"));
        let mut classic = api.classic_queues().await.map_err(api_error)?;
        classic.retain(|queue, _| own.contains(queue.as_str()));
        let legacy = amqp.context.files.file().legacy_modules();
        alarms.extend(placement::alarms(&nodes, &classic, &legacy));
    }
    Ok(alarms)
}

/// Reads the state of the queues. Without the administrator's login, it has only what AMQP shows.
pub(super) async fn queues(amqp: &Amqp, inspection: &mut Inspection) -> Result<genesis::Status> {
    let project = &amqp.context.project;
    let controller = project.connect_to(BrokerKind::Amqp).await?;
    let mut status = inspection.read_streams_through(&amqp.context, &controller).await?;
    if project.management_file().exists() {
        match through_management(amqp, &controller, inspection.scope, &mut status).await {
            Ok(leftovers) => inspection.leftovers = leftovers,
            Err(error) => {
                status.alarms.push(Alarm::new(Kind::Configuration, error.message, error.hint));
            }
        }
    }
    connect::close(controller).await;
    if status.broker.as_deref().is_some_and(is_lavinmq) {
        inspection.alarms.push(Alarm::new(Kind::Notice, LAVINMQ_WARNING, LAVINMQ_HINT));
    }
    Ok(status)
}

/// Checks what only RabbitMQ's management API shows: users, policies, bindings and other queues.
async fn through_management(
    amqp: &Amqp,
    controller: &Connection,
    scope: Scope,
    status: &mut genesis::Status,
) -> Result<Vec<Change>> {
    let management = amqp.management()?;
    if management.api.has_resource_alarm().await.map_err(api_error)? {
        let message = "the broker blocks publishers because of a memory or disk alarm";
        status.alarms.push(Alarm::new(Kind::Server, message, "see `rabbitmq-diagnostics alarms`"));
    }
    let deliveries = management.deliveries().await?;
    let unacknowledged = management.api.unacknowledged().await.map_err(api_error)?;
    for consumer in &mut status.consumers {
        consumer.deliveries = deliveries.get(&consumer.consumer).copied();
        // AMQP counts only ready events, but a running module can hold thousands for their retries.
        if consumer.consumer.stream == StreamName::Events && consumer.has_subscriber == Some(true) {
            let queues = consumer.consumer.amqp_queues();
            consumer.in_flight = queues.iter().map(|queue| unacknowledged.get(queue)).sum();
            consumer.pending =
                consumer.pending.map(|ready| ready + consumer.in_flight.unwrap_or(0));
        }
    }
    if let Some(events) = status.streams.iter_mut().find(|it| it.stream == StreamName::Events) {
        events.published =
            management.api.published(AmqpExchange::Events.as_str()).await.ok().flatten();
    }
    if scope == Scope::Live {
        // Only the audit reads the policies, which give most queues their dead-letter exchange.
        let consumers = status.consumers.iter().map(|it| it.consumer.to_string());
        let consumers: HashSet<String> = consumers.collect();
        status.alarms.retain(|it| it.doubted_queue().is_none_or(|name| !consumers.contains(name)));
        return Ok(Vec::new());
    }
    check_dead_letter_exchanges(amqp, &management, &mut status.alarms).await?;

    let export = management.export().await?;
    status.alarms.extend(login_alarms(amqp, &export)?);
    // A cutover changes the permissions.
    if !amqp.context.project.cutover_phase()?.is_active() {
        check_permissions(amqp, &management, &export, status).await?;
    }
    status.alarms.extend(policies::alarms(&export.adapt(amqp.layout()?), &export));
    if let Ok(reader) = "controller".parse() {
        let dead = management.api.queue(&ConsumerRef::new(StreamName::EventsDead, reader)).await;
        let alarm = if export.is_lavinmq() { overflow_alarm } else { usage_alarm };
        status.alarms.extend(dead.map_err(api_error)?.as_ref().and_then(alarm));
    }
    let mut leftovers = Vec::new();
    for change in queues::changes(None, amqp, &export, Some(controller)).await? {
        match change {
            Change::Bind { queue, key } => {
                status.alarms.push(Alarm::new(
                    Kind::Missing,
                    format!("{queue} does not receive {key}"),
                    "run `mesh apply`",
                ));
            }
            Change::Delete { .. } | Change::Unbind { .. } => leftovers.push(change),
            _ => {}
        }
    }
    let checked = [SkippedCheck::Policies, SkippedCheck::Listing];
    status.genesis.unsupported.retain(|check| !checked.contains(check));
    Ok(leftovers)
}

/// Replaces the doubts about dead-letter exchanges with what the queues' policies show.
async fn check_dead_letter_exchanges(
    amqp: &Amqp,
    management: &Management<'_>,
    alarms: &mut Vec<Alarm>,
) -> Result<()> {
    for spec in amqp.context.files.composition().topology().consumers() {
        let name = spec.reference.to_string();
        let is_doubt = |alarm: &Alarm| alarm.doubted_queue() == Some(name.as_str());
        if !spec.legacy && !alarms.iter().any(is_doubt) {
            continue;
        }
        let queue = management.api.queue(&spec.reference).await.map_err(api_error)?;
        alarms.retain(|alarm| !is_doubt(alarm));
        let expected = AmqpExchange::EventsDead.as_str();
        if queue.is_some_and(|queue| queue.dead_letter_exchange.as_deref() != Some(expected)) {
            let message =
                format!("{} has no dead-letter exchange {expected}", spec.reference.display_name());
            let hint = "rejected events are lost: run `mesh apply`, and remove other policies from the queue";
            alarms.push(Alarm::new(Kind::Missing, message, hint));
        }
    }
    Ok(())
}

fn usage_alarm(dead: &QueueInfo) -> Option<Alarm> {
    let mut alarm =
        Alarm::dead_letter_usage(dead.bytes.saturating_mul(100).checked_div(dead.max_bytes?)?)?;
    "replay or drop some with `mesh dlq`".clone_into(&mut alarm.hint);
    Some(alarm)
}

/// Warns if LavinMQ's dead-letter queue has a size limit, and has used half of it.
fn overflow_alarm(dead: &QueueInfo) -> Option<Alarm> {
    let used = dead.bytes;
    let limit = dead.max_bytes.filter(|limit| used >= limit / 2)?;
    Some(Alarm::new(
        Kind::StreamFull,
        format!(
            "mesh.events.dead holds {used} of {limit} bytes; LavinMQ destroys what does not fit"
        ),
        "make room with `mesh dlq`, and remove the limit as docs/reference/lavinmq.md describes",
    ))
}

/// Checks that RabbitMQ admits exactly the active users, with their secrets.
fn login_alarms(amqp: &Amqp, export: &Export) -> Result<Vec<Alarm>> {
    let mut alarms = Vec::new();
    for login in export.rows("permissions").filter_map(|row| row["user"].as_str()) {
        let Some(record) = amqp.context.secret(login)? else { continue };
        let is_other = |hash| hash != record.verifier && Some(hash) != record.next;
        if !record.state.is_active() {
            let message = format!("{login} still has access to the broker");
            let hint = format!("run `mesh credential revoke {login}`");
            alarms.push(Alarm::new(Kind::Configuration, message, hint));
        } else if export.hash(login).is_some_and(is_other) && !amqp.context.project.is_restored() {
            let message = format!("the broker has another password for {login}");
            let hint =
                "rotate its credential; if you have changed both on purpose, run `mesh apply`";
            alarms.push(Alarm::new(Kind::Configuration, message, hint));
        }
    }
    Ok(alarms)
}

/// Checks that the users have the permissions of the mesh files, and that those are enough.
async fn check_permissions(
    amqp: &Amqp,
    management: &Management<'_>,
    export: &Export,
    status: &mut genesis::Status,
) -> Result<()> {
    if let Err(error) = limits::check_release(export.release()) {
        status.alarms.push(Alarm::new(Kind::Server, error.message, error.hint));
        return Ok(());
    }
    let drifted = export.drifted_users(amqp)?;
    for user in &drifted {
        let message = format!("the permissions of {user} differ from the mesh files");
        status.alarms.push(Alarm::new(Kind::Configuration, message, "run `mesh apply`"));
    }
    status.alarms.extend(queues::missing_transient(&amqp.layout()?, export));
    probe::check(amqp, &management.api, &drifted, status).await;
    Ok(())
}

impl Amqp {
    /// Fails if the dead-letter queue has a delivery limit, because each listing counts towards it.
    pub(crate) async fn check_listing(&self) -> Result<()> {
        let (Ok(management), Ok(reader)) = (self.management(), "controller".parse()) else {
            return Ok(());
        };
        let dead = ConsumerRef::new(StreamName::EventsDead, reader);
        let Ok(Ok(Some(queue))) = timeout(API_TIMEOUT, management.api.queue(&dead)).await else {
            return Ok(());
        };
        let Some(limit) = queue.delivery_limit else { return Ok(()) };
        let message = format!(
            "mesh.events.dead has a delivery limit of {limit}, so reading its dead letters can \
             destroy them"
        );
        let hint = "exempt the queue from the policy that `mesh status` names, as \
            docs/reference/brokers.md shows; or rescue them with `mesh dlq replay --all`, which \
            says if some need a flag";
        Err(Error::refused(message, hint))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limited_dead_letter_queue_raises_an_alarm_when_half_full() {
        for (max_bytes, expected) in [(None, false), (Some(102), false), (Some(100), true)] {
            let queue = QueueInfo { bytes: 50, max_bytes, ..QueueInfo::default() };
            assert_eq!(overflow_alarm(&queue).is_some(), expected);
            assert_eq!(usage_alarm(&queue).is_some(), expected);
        }
    }
}
