//! A module process is killed repeatedly under load. With a durable store no event is lost, and a
//! handler runs twice only if it was running at a kill, in which case the event is marked as
//! interrupted.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::StreamExt as _;
use mesh_core::message::Message;
use mesh_core::port::{
    AppendAck, AppendOptions, ConsumeOptions, Deliveries, Streams, TransportError,
};
use mesh_core::topology::{ConsumerConfig, ConsumerRef, ConsumerSpec, StreamName};
use mesh_sdk::{Broker, ReceivedEvent};
use mesh_store::{OpenError, Store, StoreOptions};
use mesh_tests::amqp::{TIMEOUT, events_of, wait};
use mesh_transport_util::SystemClock;
use serde::{Deserialize, Serialize};

use crate::backend::{Backend, Kind};
use crate::{AUDIT, MAIL, child_process, manifest};

/// The environment variable that holds the child process's [`Config`] as JSON.
const CONFIG: &str = "MESH_TEST_KILLED_MODULE";

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Plan {
    events: u64,
    kills: u64,
    concurrency: usize,
    /// Whether the module keeps its handled events in a file.
    durable: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct Config {
    plan: Plan,
    dir: PathBuf,
    short_ack_wait: bool,
    /// The number of this process, from 1.
    process: u64,
    /// The handler run that never finishes.
    stuck: Option<u64>,
}

/// A journal entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Record {
    Started { event: u64, interrupted: bool },
    Stuck { event: u64 },
    Finished { event: u64 },
    Closed { interrupted_events: u64 },
}

/// A consumer configuration in which NATS redelivers a killed reader's events after 3 s instead of
/// 30 s.
fn short_ack_wait() -> ConsumerConfig {
    let config = ConsumerConfig::for_stream(StreamName::Events);
    ConsumerConfig { ack_wait: Duration::from_secs(3), max_ack_pending: 200, ..config }
}

#[derive(Debug)]
struct ShortAckWait(Arc<dyn Streams>);

#[async_trait]
impl Streams for ShortAckWait {
    async fn append(
        &self,
        message: Message,
        options: AppendOptions,
    ) -> Result<AppendAck, TransportError> {
        self.0.append(message, options).await
    }

    async fn consume(
        &self,
        consumer: ConsumerRef,
        options: ConsumeOptions,
    ) -> Result<Deliveries, TransportError> {
        self.0.consume(consumer, ConsumeOptions { config: Some(short_ack_wait()), ..options }).await
    }
}

async fn open_store(dir: &Path) -> Result<Store, OpenError> {
    Store::open(dir.join("store"), Arc::new(SystemClock::new()), StoreOptions::default()).await
}

/// The module that is killed. It handles events until its standard input ends. Without a
/// configuration, as in a normal test run, it does nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn child() {
    let Ok(config) = std::env::var(CONFIG) else { return };
    let Config { plan, dir, short_ack_wait, process, stuck } =
        serde_json::from_str(&config).unwrap();
    let journal = Arc::new(OpenOptions::new().append(true).open(dir.join("journal")).unwrap());
    // A single write per line keeps the journal intact across a kill.
    let write = move |record: Record| {
        let line = serde_json::to_string(&(process, record)).unwrap() + "\n";
        (&*journal).write_all(line.as_bytes()).unwrap();
    };
    let mut connection = mesh_sdk::connect(dir.join("audit.json")).await.unwrap();
    if short_ack_wait {
        let streams = ShortAckWait(Arc::clone(connection.streams().unwrap()));
        connection = connection.with_streams(Arc::new(streams));
    }
    let mut builder = Broker::builder(connection).manifest(&manifest(AUDIT));
    let store = if plan.durable { Some(open_store(&dir).await.unwrap()) } else { None };
    if let Some(store) = &store {
        builder = builder.dedup_store(Arc::new(store.clone()));
    }
    let broker = builder.concurrency(plan.concurrency).build().unwrap();
    let (runs, shared) = (AtomicU64::new(0), write.clone());
    let handler = move |received: ReceivedEvent| {
        let (write, run) = (shared.clone(), runs.fetch_add(1, Ordering::Relaxed) + 1);
        async move {
            let event = received.decode()?;
            write(Record::Started { event, interrupted: received.interrupted });
            if stuck == Some(run) {
                write(Record::Stuck { event });
                std::future::pending::<()>().await;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
            write(Record::Finished { event });
            Ok(())
        }
    };
    broker.subscribe("mail.sent", handler).await.unwrap();
    let input = tokio::task::spawn_blocking(|| std::io::stdin().read_to_end(&mut Vec::new()));
    input.await.unwrap().unwrap();
    broker.close(TIMEOUT).await;
    if let Some(store) = store {
        store.close().await;
    }
    write(Record::Closed { interrupted_events: broker.health().interrupted_events });
}

/// A child process, which is killed on drop.
struct Module(Child);

impl Drop for Module {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct Journal {
    file: File,
    partial_line: String,
    /// Each record with the number of the process that wrote it.
    records: Vec<(u64, Record)>,
}

impl Journal {
    fn read(&mut self) {
        self.file.read_to_string(&mut self.partial_line).unwrap();
        let end = self.partial_line.rfind('\n').map_or(0, |newline| newline + 1);
        for line in self.partial_line.drain(..end).as_str().lines() {
            self.records.push(serde_json::from_str(line).unwrap());
        }
    }

    /// Waits until `condition` holds. The module must keep running.
    #[expect(clippy::future_not_send, reason = "an `AsyncFn` future cannot be bound by `Send`")]
    async fn wait(&mut self, module: &mut Module, condition: impl AsyncFn(&Self) -> bool) {
        wait(async {
            while !condition(self).await {
                assert_eq!(module.0.try_wait().unwrap(), None, "the module exited");
                tokio::time::sleep(Duration::from_millis(2)).await;
                self.read();
            }
        })
        .await;
    }

    fn count(&self, process: u64, matches: fn(Record) -> bool) -> u64 {
        self.records
            .iter()
            .filter(|(writer, record)| *writer == process && matches(*record))
            .count() as u64
    }

    fn finished(&self) -> u64 {
        let finished = self.records.iter().filter_map(|(_, record)| match record {
            Record::Finished { event } => Some(event),
            _ => None,
        });
        finished.collect::<BTreeSet<_>>().len() as u64
    }

    /// Returns every violation of the guarantee described at the top of this file.
    fn violations(&self, plan: Plan) -> Vec<String> {
        let is_interrupted = |record| matches!(record, Record::Started { interrupted: true, .. });
        let mut violations = Vec::new();
        // The process that last started each event, and how many runs of each process were repeated.
        let (mut last_run, mut repeated) = (BTreeMap::new(), BTreeMap::<u64, usize>::new());
        let mut stuck = BTreeSet::new();
        for &(process, record) in &self.records {
            match record {
                Record::Started { event, interrupted } => {
                    let Some(earlier) = last_run.insert(event, process) else { continue };
                    *repeated.entry(earlier).or_default() += 1;
                    stuck.remove(&event);
                    if !interrupted {
                        violations.push(format!("event {event} was repeated without notice"));
                    }
                    if earlier == process || earlier > plan.kills {
                        violations.push(format!("event {event} was repeated without a kill"));
                    }
                }
                Record::Stuck { event } => {
                    stuck.insert(event);
                }
                Record::Closed { interrupted_events }
                    if interrupted_events != self.count(process, is_interrupted) =>
                {
                    violations.push(format!("process {process} miscounted interrupted events"));
                }
                Record::Closed { .. } | Record::Finished { .. } => {}
            }
        }
        let interrupted = self.records.iter().filter(|(_, record)| is_interrupted(*record)).count();
        if repeated.values().any(|count| *count > plan.concurrency)
            || interrupted as u64 > plan.concurrency as u64 * plan.kills
        {
            violations.push(format!("{interrupted} interrupted runs; repeats: {repeated:?}"));
        }
        violations.extend(stuck.iter().map(|event| format!("stuck event {event} never ran again")));
        violations
    }
}

/// Runs the plan until every event has been handled, and returns the violations.
async fn run(kind: Kind, plan: Plan) -> Vec<String> {
    let backend = Backend::without_topology(kind, "n1", &[MAIL, AUDIT]).await;
    let (consumer, mut topology) = (events_of("n1_audit"), backend.mesh.topology().unwrap());
    if kind == Kind::Nats {
        let spec = topology.consumer(&consumer).unwrap().clone();
        topology = topology.with_consumer(ConsumerSpec { config: short_ack_wait(), ..spec });
    }
    let controller = backend.declare(&topology).await;
    let is_settled = async || {
        let state = controller.administration().unwrap().inspect_consumer(&consumer).await;
        state.unwrap().unwrap().backlog() == 0
    };
    let dir = backend.dir.path();
    backend.write("audit", &backend.credential("audit"));
    let file = File::create_new(dir.join("journal")).unwrap();
    let mut journal = Journal { file, partial_line: String::new(), records: Vec::new() };
    let start = |process, stuck| {
        let short_ack_wait = kind == Kind::Nats;
        let config = Config { plan, dir: dir.into(), short_ack_wait, process, stuck };
        let mut command = child_process("kill::child");
        command.env(CONFIG, serde_json::to_string(&config).unwrap());
        Module(command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap())
    };
    let mail = &backend.builder("mail").await.publish_timeout(TIMEOUT).build().unwrap();
    let publish = |events: std::ops::Range<u64>| {
        futures_util::stream::iter(events).for_each_concurrent(32, move |event| async move {
            mail.publish("sent", &event).await.unwrap();
        })
    };

    // Each process gets a new batch of events and is killed near the end of that batch.
    // Odd-numbered processes are killed while a handler is stuck, and even-numbered ones at an
    // arbitrary point. The backlog must stay small, because every kill counts as a delivery attempt
    // for all prefetched events.
    let batch = plan.events / (plan.kills + 1);
    for process in 1..=plan.kills {
        let runs = batch - 20 + process * 7 % 13;
        let stuck = (process % 2 == 1).then_some(runs);
        publish((process - 1) * batch..process * batch).await;
        let mut module = start(process, stuck);
        let is_due = async |journal: &Journal| match stuck {
            Some(_) => journal.count(process, |record| matches!(record, Record::Stuck { .. })) > 0,
            None => {
                journal.count(process, |record| matches!(record, Record::Started { .. })) >= runs
            }
        };
        journal.wait(&mut module, is_due).await;
        if plan.durable {
            assert!(matches!(open_store(dir).await, Err(OpenError::InUse { .. })));
        }
    }
    publish(plan.kills * batch..plan.events).await;
    let mut module = start(plan.kills + 1, None);
    let is_done = async |journal: &Journal| journal.finished() == plan.events && is_settled().await;
    journal.wait(&mut module, is_done).await;
    drop(module.0.stdin.take());
    assert!(module.0.wait().unwrap().success());
    journal.read();
    journal.violations(plan)
}

/// Like `on_backends!`, but for NATS and RabbitMQ only. It uses a multi-threaded runtime, because
/// the proxy must keep running while the test blocks on a child process.
macro_rules! on_servers {
    ($test:ident) => {
        mod $test {
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn nats() {
                super::$test(super::Kind::Nats).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn amqp() {
                super::$test(super::Kind::Amqp).await;
            }
        }
    };
}

on_servers!(only_interrupted_runs_are_repeated);
async fn only_interrupted_runs_are_repeated(kind: Kind) {
    let plan = Plan { events: 300, kills: 2, concurrency: 16, durable: true };
    assert_eq!(run(kind, plan).await, [""; 0]);
}

on_servers!(full_tier_ten_kills_under_load);
async fn full_tier_ten_kills_under_load(kind: Kind) {
    for concurrency in [1, 16] {
        let plan = Plan { events: 5000, kills: 10, concurrency, durable: true };
        assert_eq!(run(kind, plan).await, [""; 0]);
    }
}

on_servers!(full_tier_in_memory_store_violates_the_guarantee);
async fn full_tier_in_memory_store_violates_the_guarantee(kind: Kind) {
    let violations =
        run(kind, Plan { events: 1000, kills: 3, concurrency: 16, durable: false }).await;
    assert!(violations.iter().any(|text| text.contains("without notice")), "{violations:?}");
}
