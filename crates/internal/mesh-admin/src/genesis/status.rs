//! A read-only health report of a mesh's streams and consumers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mesh_core::name::NodeName;
use mesh_core::port::{AckFloor, Administration, Connection, Resource, TransportError};
use mesh_core::time::Timestamp;
use mesh_core::topology::{StreamName, Topology};
use serde::{Deserialize, Serialize};

use super::alarm::{Alarm, AlarmKind};
use super::alarms::progress::Progress;
use super::alarms::{capacity, dead_letters};
use super::replication::Replication;
use super::resources::{CONCURRENT_REQUESTS, ConsumerStatus, DeadLetters, StreamStatus};
use super::run::{Genesis, GenesisError, Mode, Report};

/// How often a consumer is read to find out whether it is retrying, and the pause in between.
const RETRY_READINGS: u32 = 4;
const RETRY_READING_INTERVAL: Duration = Duration::from_millis(100);

/// The state of a bus. It is gathered by separate requests and is not an atomic snapshot.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Status {
    /// The product and version that the broker reports.
    pub broker: Option<String>,
    /// The streams, in topology order.
    pub streams: Vec<StreamStatus>,
    /// The consumers, in topology order.
    pub consumers: Vec<ConsumerStatus>,
    /// The leaders and lagging replicas, if the broker is a cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication: Option<Replication>,
    /// A summary of the dead letters.
    pub dead_letters: DeadLetters,
    /// The result of a genesis dry run.
    pub genesis: Report,
    /// The conditions that an operator should know of.
    pub alarms: Vec<Alarm>,
}

impl Status {
    /// Inspects the bus on the controller's connection. Dead letters from before
    /// `ignore_dead_letters_before` raise no alarm.
    ///
    /// # Errors
    /// Fails if a request to the broker fails.
    pub fn inspect<'a>(
        genesis: &'a Genesis<'_>,
        connection: &'a Connection,
        ignore_dead_letters_before: Option<Timestamp>,
    ) -> BoxFuture<'a, Result<Self, GenesisError>> {
        Box::pin(async move {
            let mut report = genesis.run(connection, Mode::DryRun).await;
            if let Some(error) = report.error {
                return Err(error);
            }
            let admin = &**connection.administration()?;
            let missing: BTreeSet<&Resource> = report.missing.iter().collect();
            let mut streams = Vec::new();
            for spec in genesis.topology.streams() {
                let exists = !missing.contains(&Resource::Stream(spec.name));
                streams.push(StreamStatus::inspect(admin, spec, exists).await?);
            }
            let dead_letters = DeadLetters::inspect(connection, ignore_dead_letters_before).await?;
            let has_events =
                streams.iter().any(|stream| stream.stream == StreamName::Events && stream.exists);
            let listed = match connection.log() {
                Some(log) if has_events => Some(log.ack_floors(StreamName::Events).await?),
                _ => None,
            };
            let floors: BTreeMap<&Resource, &AckFloor> =
                listed.iter().flatten().map(|floor| (&floor.consumer, floor)).collect();
            let now = connection.clock().now();
            let mut requests = Vec::new();
            for spec in genesis.topology.consumers() {
                let resource = Resource::Consumer(spec.reference.clone());
                let exists = !missing.contains(&resource);
                let floor = floors.get(&resource).copied();
                requests.push(ConsumerStatus::inspect(
                    connection,
                    &spec.reference,
                    exists,
                    floor,
                    now,
                ));
            }
            let mut consumers: Vec<ConsumerStatus> =
                stream::iter(requests).buffered(CONCURRENT_REQUESTS).try_collect().await?;
            for status in &mut consumers {
                status.dead_letters = dead_letters.count_for(&status.consumer);
            }

            let mut alarms: Vec<Alarm> = report.missing.iter().map(Alarm::missing).collect();
            alarms.extend(unanswered_queues(&streams, &consumers));
            alarms.extend(lost_subscribers(admin, genesis.topology, &consumers).await?);
            let replication = match connection.log() {
                Some(log) => Replication::inspect(&**log, genesis.topology).await?,
                None => None,
            };
            alarms.extend(replication.iter().flat_map(Replication::alarms));
            alarms.extend(streams.iter().filter_map(capacity::stream_usage));
            let max_age = genesis.topology.stream(StreamName::Events).and_then(|spec| spec.max_age);
            alarms.extend(check_progress(genesis, connection, &mut consumers, &floors, now).await?);
            alarms.extend(consumers.iter().filter_map(|status| capacity::expiry(status, max_age)));
            if let Some(listed) = listed {
                alarms.extend(capacity::trimming(genesis, connection, listed).await?);
            }
            if let Some(log) = connection.log() {
                alarms.extend(dead_letters::waiting_records(&**log, &dead_letters, now).await?);
            } else if dead_letters.count.is_some() {
                alarms.extend(dead_letters::queue_limits(admin, genesis.topology).await?);
            }
            alarms.extend(dead_letters::new_letters(&dead_letters));
            alarms.extend(dead_letters::exchanges(admin, genesis.topology, &mut report).await?);
            alarms.extend(report.drift.iter().map(Alarm::drift));
            let broker = connection.broker().map(str::to_owned);
            Ok(Self {
                broker,
                streams,
                consumers,
                replication,
                dead_letters,
                genesis: report,
                alarms,
            })
        })
    }
}

/// Returns the alarms about late consumers, and marks those that are failing.
///
/// The broker shows retries only while the module asks for more events, which it does not do between
/// two requests. A consumer that may be failing is therefore read several times.
async fn check_progress(
    genesis: &Genesis<'_>,
    connection: &Connection,
    consumers: &mut [ConsumerStatus],
    floors: &BTreeMap<&Resource, &AckFloor>,
    now: Timestamp,
) -> Result<Vec<Alarm>, GenesisError> {
    let mut all = Vec::new();
    for (status, spec) in consumers.iter().zip(genesis.topology.consumers()) {
        let floor = floors.get(&Resource::Consumer(spec.reference.clone()));
        all.push(Progress {
            status,
            config: spec.config,
            since_ack: floor.and_then(|floor| Some(now.saturating_since(floor.last_ack?))),
            is_retrying: floor.is_some_and(|floor| floor.retrying),
            delivery: genesis.delivery.get(&spec.reference.consumer).copied(),
        });
    }
    for _ in 1..RETRY_READINGS {
        if !all.iter().any(|it| it.may_be_failing() && !it.is_retrying) {
            break;
        }
        connection.clock().sleep(RETRY_READING_INTERVAL).await;
        let floors = connection.require_log()?.ack_floors(StreamName::Events).await?;
        let retrying =
            BTreeSet::from_iter(floors.into_iter().filter(|it| it.retrying).map(|it| it.consumer));
        for progress in &mut all {
            progress.is_retrying |=
                retrying.contains(&Resource::Consumer(progress.status.consumer.clone()));
        }
    }
    let alarms = all.iter().filter_map(Progress::alarm).collect();
    let failing = Vec::from_iter(all.iter().map(Progress::is_failing));
    consumers.iter_mut().zip(failing).for_each(|(status, failing)| status.failing = failing);
    Ok(alarms)
}

/// Reports the ordered consumers whose events wait for a subscriber that seems to be gone.
async fn lost_subscribers(
    admin: &dyn Administration,
    topology: &Topology,
    consumers: &[ConsumerStatus],
) -> Result<Vec<Alarm>, TransportError> {
    let mut checks = Vec::new();
    for (spec, status) in topology.consumers().iter().zip(consumers) {
        // On AMQP, the topology of a standalone bus does not show which consumers are ordered.
        let module = spec.reference.consumer.module();
        let may_be_ordered =
            spec.config.ordered || module.is_some_and(|(node, _)| node == NodeName::standalone());
        let is_waiting = status.pending > Some(0) && status.has_subscriber == Some(true);
        if may_be_ordered && is_waiting && !spec.legacy {
            checks.push(async move {
                let is_lost = admin.awaits_lost_subscriber(&spec.reference).await?;
                Ok::<_, TransportError>(is_lost.then(|| spec.reference.display_name()))
            });
        }
    }
    let lost: Vec<_> = stream::iter(checks).buffered(CONCURRENT_REQUESTS).try_collect().await?;
    let alarm = |name: String| {
        let message = format!(
            "{name} has events waiting, but its consumer is not known to be a live replica"
        );
        let hint = "if a RabbitMQ node has crashed, start it, or remove it with `rabbitmqctl \
            forget_cluster_node`; otherwise stop the other client that consumes the queue";
        Alarm::new(AlarmKind::Stalled, message, hint).about(name)
    };
    Ok(lost.into_iter().flatten().map(alarm).collect())
}

/// Reports the AMQP queues that exist, but whose length is unknown. No message in them is delivered.
fn unanswered_queues(streams: &[StreamStatus], consumers: &[ConsumerStatus]) -> Vec<Alarm> {
    let alarm = |stream, queue: &str| {
        let message = format!("the queue {queue} does not answer, so its length is unknown");
        let hint = match stream {
            StreamName::Events | StreamName::EventsDead => {
                format!("start its nodes, which `rabbitmq-queues quorum_status {queue}` lists")
            }
            _ => "start the RabbitMQ nodes that `rabbitmqctl cluster_status` lists as not running"
                .to_owned(),
        };
        Alarm::new(AlarmKind::Server, message, hint)
    };
    let mut alarms = Vec::new();
    for ConsumerStatus { consumer, .. } in consumers.iter().filter(|it| it.is_unanswered) {
        let queue = consumer.amqp_queues().join(" or ");
        alarms.push(alarm(consumer.stream, &queue).about(consumer.display_name()));
    }
    // The other streams consist of the queues of their consumers.
    let dead = StreamName::EventsDead;
    if streams.iter().any(|it| it.stream == dead && it.is_unanswered) {
        alarms.push(alarm(dead, "mesh.events.dead").about(dead));
    }
    alarms
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mesh_core::permissions::Permissions;
    use mesh_core::port::{ConsumerState, Drift, ErrorKind, Operation, StreamState};
    use mesh_core::topology::ConsumerRef;
    use mesh_testkit::clock::ManualClock;
    use mesh_testkit::fixtures::controller;
    use mesh_transport_mem::InMemoryDurableBroker;

    use super::*;

    type Result<T> = std::result::Result<T, TransportError>;

    /// A broker of queues on which the consumers of one stream do not answer.
    #[derive(Debug)]
    struct NodeDown(Arc<dyn Administration>, StreamName);

    #[async_trait::async_trait]
    impl Administration for NodeDown {
        async fn inspect_consumer(&self, consumer: &ConsumerRef) -> Result<Option<ConsumerState>> {
            if consumer.stream == self.1 {
                return Err(TransportError::new(ErrorKind::Unavailable, Operation::Inspect));
            }
            self.0.inspect_consumer(consumer).await
        }

        async fn assert(&self, topology: &Topology) -> Result<Vec<Drift>> {
            self.0.assert(topology).await
        }

        async fn compare(&self, topology: &Topology) -> Result<Vec<Drift>> {
            self.0.compare(topology).await
        }

        async fn list(&self) -> Result<Vec<Resource>> {
            self.0.list().await
        }

        async fn inspect(&self, stream: StreamName) -> Result<Option<StreamState>> {
            self.0.inspect(stream).await
        }

        async fn retire(&self, consumer: &ConsumerRef) -> Result<bool> {
            self.0.retire(consumer).await
        }
    }

    #[tokio::test]
    async fn every_queue_that_does_not_answer_raises_an_alarm() {
        let broker = InMemoryDurableBroker::builder(Arc::new(ManualClock::new())).build();
        let healthy = broker.connect(controller(), Permissions::allow_all()).unwrap();
        let [node, module] = ["n1", "mail"];
        let topology = Topology::new().with_node(&node.parse().unwrap());
        let consumes = ["shop.>".parse().unwrap()];
        let topology = topology
            .with_module(&node.parse().unwrap(), &module.parse().unwrap(), &consumes)
            .unwrap();
        let admin = healthy.administration().unwrap();
        admin.assert(&topology).await.unwrap();
        let genesis = Genesis::new(&topology);
        for ConsumerRef { stream, .. } in topology.consumers().iter().map(|spec| &spec.reference) {
            let down =
                healthy.clone().with_administration(Arc::new(NodeDown(Arc::clone(admin), *stream)));
            let status = Status::inspect(&genesis, &down, None).await.unwrap();
            let alarms =
                status.alarms.iter().filter(|alarm| alarm.message.contains("does not answer"));
            assert_eq!(alarms.count(), 1, "{stream}: {:?}", status.alarms);
        }
    }
}
