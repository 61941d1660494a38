//! Runs a broker, maintenance and the module's processes, and checks the journal.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read as _;
use std::os::unix::process::ExitStatusExt as _;
use std::time::Duration;

use futures_util::StreamExt as _;
use mesh_admin::dead_letters::{self, Selection};
use mesh_admin::maintenance::Maintenance;
use mesh_core::dead_letter::DeadLetter;
use mesh_core::port::Connection;
use mesh_core::topology::{ConsumerConfig, ConsumerSpec, StreamName};
use mesh_sdk::Broker;
use mesh_tests::amqp::{TIMEOUT, events_of};
use mesh_tests::servers::Proxy;
use mesh_tests::servers::rabbit::RabbitServer;
use mesh_tests::wait::{wait, wait_until};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::module::{ACK_WAIT, Config, Job, KEYS, Module, Options, Record, Work};
use crate::sdk::backend::{Backend, Kind, Server, through_proxies};
use crate::sdk::{AUDIT, MAIL};

/// How a test differs from the defaults.
#[derive(Default)]
pub(super) struct Setup<'a> {
    /// The `[delivery]` table of the module's manifest.
    pub(super) delivery: &'a str,
    /// The size of EVENTS on NATS.
    pub(super) stream_bytes: Option<u64>,
    /// A RabbitMQ node to use instead of the shared one.
    pub(super) rabbit: Option<&'a RabbitServer>,
}

pub(super) struct Fixture {
    /// The running processes, oldest first.
    modules: Vec<Module>,
    _maintenance: JoinSet<()>,
    pub(super) backend: Backend,
    pub(super) controller: Connection,
    pub(super) mail: Broker,
    pub(super) journal: Journal,
    /// The processes that were killed, by the test or by an event.
    pub(super) killed: BTreeSet<u64>,
    /// The connections of the module pass through these.
    proxies: Vec<Proxy>,
    manifest: String,
    processes: u64,
}

impl Fixture {
    pub(super) async fn start(kind: Kind, setup: Setup<'_>) -> Self {
        let manifest = format!("{AUDIT}[delivery]\n{}", setup.delivery);
        let backend = Backend::without_topology(kind, "n1", &[MAIL, &manifest], setup.rabbit).await;
        let mut topology = backend.mesh.topology().unwrap();
        let spec = topology.consumer(&events_of("n1_audit")).unwrap().clone();
        if !spec.config.ordered {
            let config = ConsumerConfig { ack_wait: ACK_WAIT, ..spec.config };
            topology = topology.with_consumer(ConsumerSpec { config, ..spec });
        }
        if kind == Kind::Cluster {
            topology = topology.with_replicas(3);
        }
        if let Some(max_bytes) = setup.stream_bytes {
            let mut events = topology.stream(StreamName::Events).unwrap().clone();
            events.max_bytes = max_bytes;
            topology = topology.with_stream(events);
        }
        let controller = backend.declare(&topology).await;
        let mut tasks = JoinSet::new();
        if kind != Kind::Amqp {
            let maintenance = Maintenance::new(controller.clone(), topology).unwrap();
            tasks.spawn(async move { maintenance.run().await });
        }
        let (credential, proxies) = through_proxies(&backend.credential("audit")).await;
        backend.write("audit", &credential);
        let file = File::create_new(backend.dir.path().join("journal")).unwrap();
        Self {
            modules: Vec::new(),
            _maintenance: tasks,
            mail: backend.builder("mail").await.publish_timeout(TIMEOUT).build().unwrap(),
            backend,
            controller,
            journal: Journal::new(file),
            killed: BTreeSet::new(),
            proxies,
            manifest,
            processes: 0,
        }
    }

    /// Returns a future that publishes the events `0..count`, those of each key in order.
    pub(super) fn publish(
        &self,
        count: u64,
        padding: usize,
        work: fn(u64) -> Work,
    ) -> impl Future<Output = ()> + Send + use<> {
        let mail = self.mail.clone();
        futures_util::stream::iter(0..KEYS).for_each_concurrent(None, move |key| {
            let mail = mail.clone();
            async move {
                for number in (0..count).filter(|number| number % KEYS == key) {
                    let job = Job { number, work: work(number), padding: "x".repeat(padding) };
                    mail.publish("sent", &job).await.unwrap();
                }
            }
        })
    }

    /// Cuts the connections of all processes.
    pub(super) async fn cut(&self) {
        for proxy in &self.proxies {
            proxy.cut().await;
        }
    }

    /// Makes `stop` and `kill` apply to the process that wrote the latest record.
    pub(super) fn select_active(&mut self) {
        let active = self.journal.records.last().map(|(process, _)| *process);
        self.modules.sort_by_key(|module| Some(module.process) != active);
    }

    /// Replaces the module's RabbitMQ queue with one that has the given arguments.
    pub(super) async fn replace_queue(&self, mut arguments: Value) {
        let Server::Amqp(host, _) = &self.backend.server else { panic!("not RabbitMQ") };
        arguments["x-dead-letter-exchange"] = "mesh.events.dead".into();
        host.delete("queues", "n1.audit.events").await;
        host.queue("n1.audit.events", arguments).await;
        host.bind("mesh.events", "n1.audit.events", "mail.sent").await;
    }

    /// Starts a process and returns its number.
    pub(super) fn spawn(&mut self, options: Options) -> u64 {
        self.processes += 1;
        let dir = self.backend.dir.path().into();
        let manifest = self.manifest.clone();
        self.modules.push(Module::spawn(&Config {
            options,
            dir,
            manifest,
            process: self.processes,
        }));
        self.processes
    }

    /// Kills the oldest process.
    pub(super) fn kill(&mut self) {
        self.killed.insert(self.modules.remove(0).process);
    }

    /// Shuts down the oldest process cleanly and returns its last record, unless an event kills it
    /// first.
    pub(super) async fn stop(&mut self) -> Option<Record> {
        let mut module = self.modules.remove(0);
        drop(module.child.stdin.take());
        wait_until(async || self.has_exited(&mut module)).await;
        self.journal.read();
        let last = self.journal.records.iter().rfind(|(process, _)| *process == module.process);
        last.map(|(_, record)| *record).filter(|record| matches!(record, Record::Closed { .. }))
    }

    fn has_exited(&mut self, module: &mut Module) -> bool {
        let Some(status) = module.child.try_wait().unwrap() else { return false };
        if !status.success() {
            assert_eq!(status.signal(), Some(9), "process {} failed: {status}", module.process);
            self.killed.insert(module.process);
        }
        true
    }

    /// Restarts the processes that have crashed, and reads the journal.
    async fn supervise(&mut self) {
        sleep(Duration::from_millis(5)).await;
        for mut module in std::mem::take(&mut self.modules) {
            if self.has_exited(&mut module) {
                self.spawn(module.options);
            } else {
                self.modules.push(module);
            }
        }
        self.journal.read();
    }

    /// Supervises the processes until `condition` holds. Fails if no event finishes for a long time.
    pub(super) async fn run_until(&mut self, condition: impl Fn(&Journal) -> bool + Send) {
        let mut finished = 0;
        let mut since = Instant::now();
        while !condition(&self.journal) {
            self.supervise().await;
            if self.journal.finished.len() > finished {
                (finished, since) = (self.journal.finished.len(), Instant::now());
            }
            assert!(since.elapsed() < TIMEOUT, "no progress after {finished} events");
        }
    }

    /// Runs until `process` has started a handler.
    pub(super) async fn run_until_started(&mut self, process: u64) {
        self.run_until(|journal| journal.started_by.contains_key(&process)).await;
    }

    /// Runs until each of `count` events is handled or dead-lettered, and stops the processes.
    /// Checks that the dead letters are exactly the events in `bad`, and returns them.
    pub(super) async fn finish(&mut self, count: u64, bad: &[u64]) -> Vec<DeadLetter> {
        let healthy = usize::try_from(count).unwrap() - bad.len();
        self.run_until(|journal| journal.finished.len() >= healthy).await;
        let letters = self.drain(bad.len()).await;
        assert_eq!(Vec::from_iter(letters.keys().copied()), bad);
        let expected = (0..count).filter(|number| !bad.contains(number));
        assert!(self.journal.finished.iter().copied().eq(expected));
        letters.into_values().collect()
    }

    /// Runs until there is no backlog and at least `dead` dead letters, and stops the processes.
    /// Returns the dead letter of each event that has one.
    pub(super) async fn drain(&mut self, dead: usize) -> BTreeMap<u64, DeadLetter> {
        let admin = std::sync::Arc::clone(self.controller.administration().unwrap());
        let stored = async |stream| match admin.inspect(stream).await {
            Ok(Some(state)) => state.messages,
            // RabbitMQ has no ADVISORIES.
            _ => 0,
        };
        let has_backlog = async || match admin.inspect_consumer(&events_of("n1_audit")).await {
            // After several broker restarts, the controller may still be waiting to reconnect.
            Err(error) if error.is_retryable() => true,
            state => state.unwrap().unwrap().backlog() > 0,
        };
        wait(async {
            while has_backlog().await
                || stored(StreamName::Advisories).await > 0
                || stored(StreamName::EventsDead).await < dead as u64
            {
                self.supervise().await;
            }
        })
        .await;
        while !self.modules.is_empty() {
            self.stop().await;
        }
        let mut letters = BTreeMap::new();
        dead_letters::list(&self.controller, &Selection::default(), |entry| {
            let job: Job = serde_json::from_slice(entry.message.payload()).unwrap();
            assert!(letters.insert(job.number, entry.letter.unwrap()).is_none(), "{}", job.number);
        })
        .await
        .unwrap();
        letters
    }

    /// Returns the events whose handler ran again without having failed, unless the earlier run was
    /// killed and the handler was told so.
    pub(super) fn unexpected_repeats(&self) -> Vec<u64> {
        let mut last_runs = BTreeMap::new();
        let repeats = self.journal.records.iter().filter_map(|&(process, record)| {
            let Record::Started { event, attempt, interrupted } = record else { return None };
            let (earlier_process, earlier_attempt) = last_runs.insert(event, (process, attempt))?;
            let was_killed = self.killed.contains(&earlier_process);
            (attempt != earlier_attempt + 1 && !(was_killed && interrupted)).then_some(event)
        });
        repeats.collect()
    }
}

pub(super) struct Journal {
    file: File,
    partial_line: String,
    /// Each record with the number of the process that wrote it.
    records: Vec<(u64, Record)>,
    pub(super) finished: BTreeSet<u64>,
    /// The number of handler runs of each process.
    pub(super) started_by: BTreeMap<u64, usize>,
}

impl Journal {
    fn new(file: File) -> Self {
        let (finished, started_by) = Default::default();
        Self { file, partial_line: String::new(), records: Vec::new(), finished, started_by }
    }

    fn read(&mut self) {
        self.file.read_to_string(&mut self.partial_line).unwrap();
        let end = self.partial_line.rfind('\n').map_or(0, |newline| newline + 1);
        for line in self.partial_line.drain(..end).as_str().lines() {
            let (process, record) = serde_json::from_str(line).unwrap();
            match record {
                Record::Started { .. } => *self.started_by.entry(process).or_default() += 1,
                Record::Finished { event } => drop(self.finished.insert(event)),
                Record::Closed { .. } => {}
            }
            self.records.push((process, record));
        }
    }

    /// Returns the events that started before the previous event of their key had finished. An event
    /// in `bad` never finishes, and need only have started.
    pub(super) fn out_of_order(&self, bad: &[u64]) -> Vec<u64> {
        let mut done = BTreeSet::new();
        let mut early = Vec::new();
        for &(_, record) in &self.records {
            match record {
                Record::Started { event, .. } => {
                    early.extend(
                        (event >= KEYS && !done.contains(&(event - KEYS))).then_some(event),
                    );
                    done.extend(bad.contains(&event).then_some(event));
                }
                Record::Finished { event } => drop(done.insert(event)),
                Record::Closed { .. } => {}
            }
        }
        early
    }

    /// Returns the events that started again after the next event of their key.
    pub(super) fn overtaken(&self) -> Vec<u64> {
        let mut started = BTreeSet::new();
        let is_overtaken = |&(_, record): &(_, Record)| {
            let Record::Started { event, .. } = record else { return None };
            started.insert(event);
            started.contains(&(event + KEYS)).then_some(event)
        };
        self.records.iter().filter_map(is_overtaken).collect()
    }

    /// Returns the total number of handler runs.
    pub(super) fn runs(&self) -> usize {
        self.started_by.values().sum()
    }
}
