//! Forwarding, trimming and the floor file, on the memory broker and on nats-server.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mesh_admin::genesis::{FloorFile, Genesis, Mode, Pending, Report, Status};
use mesh_admin::maintenance::Maintenance;
use mesh_core::dead_letter::{DeadLetter, FailureRecord};
use mesh_core::message::Message;
use mesh_core::permissions::Permissions;
use mesh_core::port::{
    AppendOptions, Connection, ConsumeOptions, ErrorKind, LogAdministration, Position, Reason,
    StoredMessage,
};
use mesh_core::topology::StreamName::{Advisories, Events, EventsDead};
use mesh_core::topology::{StreamName, StreamSpec, Topology};
use mesh_manifest::{Mesh, MeshFile, ModuleManifest};
use mesh_testkit::clock::ManualClock;
use mesh_testkit::fixtures::{
    consumer, consumer_spec, controller, filter, message, module_name, node, with_stream,
};
use mesh_tests::schedule::{self, Weight};
use mesh_tests::wait::wait_until;
use mesh_transport_mem::InMemoryDurableBroker;
use tokio::task::JoinSet;

use crate::admin::fixture::{TIMEOUT, TestBus, mail_consumer, publish};
use crate::admin::interrupted::{Fault, Faulty};

const SOLD: &str = "mesh.events.shop.sold";
const CLOSED: &str = "mesh.events.shop.closed";
/// A subject without a consumer.
const UNREAD: &str = "mesh.events.crm.created";

/// Returns a topology in which `mail` consumes `shop.sold` and `log` consumes `shop.closed`.
fn topology(change: impl FnOnce(&mut StreamSpec)) -> Topology {
    let mut topology = with_stream(Topology::new(), Events, change);
    for (name, event) in [("mail", "shop.sold"), ("log", "shop.closed")] {
        topology = topology.with_module(&node("n1"), &module_name(name), &[filter(event)]).unwrap();
    }
    topology
}

/// A memory broker with a manual clock. By default, EVENTS has room for 20 events of 1,000 bytes.
struct Bus {
    clock: ManualClock,
    controller: Connection,
    topology: Topology,
    dir: tempfile::TempDir,
    tasks: JoinSet<()>,
}

impl Bus {
    async fn new() -> Self {
        Self::with(topology(|events| events.max_bytes = 20_000)).await
    }

    async fn with(topology: Topology) -> Self {
        let clock = ManualClock::new();
        let broker = InMemoryDurableBroker::builder(Arc::new(clock.clone())).build();
        let controller = broker.connect(controller(), Permissions::allow_all()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let bus = Self { clock, controller, topology, dir, tasks: JoinSet::new() };
        assert!(bus.apply().await.is_converged());
        bus
    }

    fn admin(&self) -> &dyn LogAdministration {
        &**self.controller.require_log().unwrap()
    }

    fn floors(&self) -> FloorFile {
        FloorFile::new(self.dir.path().join("floors.json"))
    }

    fn genesis(&self) -> Genesis<'_> {
        Genesis::new(&self.topology).with_floors(self.floors())
    }

    async fn apply(&self) -> Report {
        self.genesis().run(&self.controller, Mode::Reconcile).await
    }

    fn start_on(&mut self, controller: Connection) -> Arc<Maintenance> {
        let task = Maintenance::new(controller, self.topology.clone()).unwrap();
        let task = Arc::new(task.with_floors(self.floors()));
        let running = Arc::clone(&task);
        self.tasks.spawn(async move { running.run().await });
        task
    }

    fn start(&mut self) -> Arc<Maintenance> {
        self.start_on(self.controller.clone())
    }

    async fn wait(&self, seconds: u64) {
        self.clock.advance(Duration::from_secs(seconds)).await;
    }

    async fn append(&self, message: Message) {
        let streams = self.controller.streams().unwrap();
        streams.append(message, AppendOptions::default()).await.unwrap();
    }

    async fn publish(&self, subject: &str, count: usize) {
        for _ in 0..count {
            self.append(message(subject, &"x".repeat(1000 - subject.len()))).await;
        }
    }

    /// Acknowledges the consumer's next events and returns their sequence numbers.
    async fn ack(&self, name: &str, count: usize) -> Vec<u64> {
        let streams = self.controller.streams().unwrap();
        let options = ConsumeOptions::default();
        let mut deliveries = streams.consume(consumer(Events, name), options).await.unwrap();
        let mut sequences = Vec::new();
        for _ in 0..count {
            let next = tokio::time::timeout(TIMEOUT, deliveries.next()).await;
            let delivery = next.unwrap().unwrap().unwrap();
            sequences.extend(delivery.info().sequence);
            delivery.ack().await.unwrap();
        }
        sequences
    }

    /// Receives the consumer's next events, and acknowledges all but those in `failing`.
    async fn handle(&self, name: &str, count: usize, failing: &[u64]) {
        let streams = self.controller.streams().unwrap();
        let options = ConsumeOptions::default();
        let mut deliveries = streams.consume(consumer(Events, name), options).await.unwrap();
        let mut held = Vec::new();
        for _ in 0..count {
            let delivery = deliveries.next().await.unwrap().unwrap();
            if failing.contains(&delivery.info().sequence.unwrap()) {
                held.push(delivery);
            } else {
                delivery.ack().await.unwrap();
            }
        }
    }

    async fn fail(&self, name: &str, sequence: u64) {
        let consumer = name.parse().unwrap();
        let reason = Some(Reason::max_attempts("failed"));
        self.append(FailureRecord { consumer, sequence, deliveries: 1, reason }.to_message()).await;
    }

    async fn read(&self, stream: StreamName) -> Vec<StoredMessage> {
        let mut all = Vec::new();
        let mut from = 1;
        while let Some(stored) =
            self.admin().read(stream, Position::Next { from, filter: None }).await.unwrap()
        {
            from = stored.sequence + 1;
            all.push(stored);
        }
        all
    }

    async fn sequences(&self, stream: StreamName) -> Vec<u64> {
        self.read(stream).await.iter().map(|stored| stored.sequence).collect()
    }

    /// Describes the dead letters, in sorted order.
    async fn letters(&self) -> Vec<String> {
        let describe = |stored: &StoredMessage| {
            let letter = DeadLetter::parse(&stored.message).unwrap();
            let body = if stored.message.payload().is_empty() { "reference" } else { "copy" };
            let name = letter.consumer.consumer;
            let sequence = letter.sequence.unwrap();
            format!("{name} {sequence} {} {body}", letter.reason)
        };
        let mut letters: Vec<_> = self.read(EventsDead).await.iter().map(describe).collect();
        letters.sort();
        letters
    }

    async fn status(&self) -> Status {
        Status::inspect(&self.genesis(), &self.controller, None).await.unwrap()
    }

    /// Returns the hint of the alarm whose message contains `part`.
    async fn alarm(&self, part: &str) -> Option<String> {
        let mut alarms = self.status().await.alarms.into_iter();
        alarms.find(|alarm| alarm.message.contains(part)).map(|alarm| alarm.hint)
    }
}

fn starting_from(name: &str, start: &str) -> Topology {
    let manifest = "name = 'a'\nversion = '1'\nconsumes = ['shop.sold']";
    let manifests = [ModuleManifest::parse("a", manifest).unwrap()];
    let file = format!(
        "nodes = [{{ name = 'n1' }}]\n[[assignments]]\nmodule = 'a'\nmanifest = 'a'\n\
         nodes = ['n1']\nconsumer = '{name}'\nstart_from = '{start}'"
    );
    let mesh = Mesh::resolve(&MeshFile::parse("mesh.toml", &file).unwrap(), &manifests);
    mesh.unwrap().topology().unwrap()
}

#[tokio::test]
async fn new_consumer_is_told_when_trimmed_history_begins() {
    let mut bus = Bus::with(Topology::new()).await;
    bus.publish(SOLD, 1).await;
    bus.wait(60).await;
    let time = bus.controller.clock().now();
    let exact = time.to_string();
    bus.publish(SOLD, 3).await;
    bus.wait(60).await;
    for (deleted, start, expected) in [
        (vec![], "oldest", None),
        (vec![1], "oldest", Some((Some(time), false))),
        (vec![], &exact, None),
        (vec![3], &exact, Some((Some(time), true))),
        (vec![2, 4], "new", None),
        (vec![], "2200-01-01T00:00:00Z", None),
        (vec![], "oldest", Some((None, false))),
    ] {
        for sequence in deleted {
            bus.admin().delete(Events, sequence).await.unwrap();
        }
        bus.topology = starting_from("n1_a", start);
        let report = bus.genesis().run(&bus.controller, Mode::DryRun).await;
        assert_eq!(report.trimmed.first().map(|it| (it.begins, it.has_gaps)), expected, "{start}");
    }
    assert!(bus.apply().await.trimmed[0].to_string().starts_with("n1.a may not"));
    bus.admin().retire(&consumer(Events, "n1_a")).await.unwrap();
    assert!(bus.apply().await.trimmed.is_empty());
}

#[tokio::test]
async fn trimmed_history_ignores_an_older_event_of_another_subject() {
    let mut bus = Bus::with(Topology::new()).await;
    bus.publish(CLOSED, 1).await;
    bus.wait(60).await;
    let time = bus.controller.clock().now();
    bus.publish(SOLD, 2).await;
    bus.topology = starting_from("n1_a", "oldest");
    for (deleted, expected) in [(2, Some(time)), (3, None)] {
        bus.admin().delete(Events, deleted).await.unwrap();
        let report = bus.genesis().run(&bus.controller, Mode::DryRun).await;
        assert_eq!(report.trimmed[0].begins, expected);
    }
}

#[tokio::test]
async fn new_consumer_starts_where_its_assignment_says() {
    let mut bus = Bus::with(Topology::new()).await;
    bus.publish(SOLD, 2).await;
    bus.wait(60).await;
    let time = bus.controller.clock().now().to_string();
    bus.publish(SOLD, 2).await;

    // The last row shows that the setting does not move an existing consumer.
    for (name, start, first) in
        [("a", "new", 5), ("b", "oldest", 1), ("c", &time, 3), ("a", "oldest", 6)]
    {
        bus.topology = starting_from(name, start);
        assert!(bus.apply().await.is_converged());
        bus.publish(SOLD, 1).await;
        assert_eq!(bus.ack(name, 1).await, [first], "{start}");
    }
}

#[tokio::test]
async fn genuine_records_become_dead_letters_and_forged_ones_are_deleted() {
    let mut bus = Bus::new().await;
    bus.publish(SOLD, 2).await;
    bus.publish(CLOSED, 1).await;
    bus.admin().delete(Events, 2).await.unwrap();
    bus.admin().retire(&consumer(Events, "n1_log")).await.unwrap();
    bus.append(message("mesh.failed.n1_mail", "not a record")).await;
    for sequence in [0, 1, 1, 2, 3, 4] {
        bus.fail("n1_mail", sequence).await;
    }
    bus.fail("n1_log", 3).await;
    bus.fail("n1_unknown", 3).await;
    assert!(bus.alarm("9 failure records").await.unwrap().contains("mesh up"));

    let task = bus.start();
    bus.wait(1).await;
    assert_eq!(
        bus.letters().await,
        [
            "n1_log 3 max-attempts copy",
            "n1_mail 1 max-attempts copy",
            "n1_mail 2 aged-out reference"
        ]
    );
    assert_eq!((bus.sequences(Advisories).await, task.last_error()), (vec![], None));
    let consumers = bus.status().await.consumers;
    let mail = consumers.iter().find(|status| status.consumer == mail_consumer()).unwrap();
    assert_eq!((mail.dead_letters, mail.oldest_unsettled_seconds), (Some(2), Some(1)));

    bus.controller.transport().close(TIMEOUT).await;
    tokio::time::timeout(TIMEOUT, bus.tasks.join_next()).await.unwrap().unwrap().unwrap();
}

#[tokio::test]
async fn record_and_floors_of_an_earlier_stream_do_not_apply() {
    let earlier = Bus::new().await;
    let mut bus = Bus::with(topology(|_| {}).without_stream(Events)).await;
    bus.fail("n1_mail", 1).await;
    bus.wait(1).await;
    bus.topology = topology(|_| {});
    bus.admin().assert(&bus.topology).await.unwrap();
    bus.publish(SOLD, 1).await;
    bus.fail("n1_mail", 1).await;
    bus.start();
    bus.wait(1).await;
    assert_eq!(
        bus.letters().await,
        ["n1_mail 1 aged-out reference", "n1_mail 1 max-attempts copy"]
    );

    bus.dir = earlier.dir;
    bus.admin().retire(&mail_consumer()).await.unwrap();
    assert!(bus.apply().await.is_converged());
    bus.publish(SOLD, 1).await;
    assert_eq!(bus.ack("n1_mail", 1).await, [2]);
}

#[tokio::test]
async fn consumer_over_its_share_is_held_without_blocking_others() {
    let topology = topology(|events| events.max_bytes = 20_000);
    let mut bus = Bus::with(with_stream(topology, EventsDead, |dead| dead.max_bytes = 7000)).await;
    bus.publish(SOLD, 10).await;
    bus.publish(CLOSED, 9).await;
    for sequence in 1..=10 {
        bus.fail("n1_mail", sequence).await;
    }
    bus.ack("n1_mail", 10).await;
    bus.ack("n1_log", 9).await;
    let (counter, connection) = Faulty::wrap(&bus.controller, None, Fault::Pause, usize::MAX);
    bus.start_on(connection);
    bus.wait(1).await;
    bus.fail("n1_log", 11).await;
    bus.wait(9).await;
    let letters = bus.letters().await;
    assert_eq!((letters.len(), &*letters[0]), (4, "n1_log 11 max-attempts copy"));
    assert_eq!(bus.sequences(Events).await, [4, 5, 6, 7, 8, 9, 10]);
    assert!(bus.alarm("7 failure records").await.is_some());

    let before = counter.calls();
    bus.wait(10).await;
    assert!(counter.calls() - before < 100, "{} calls", counter.calls() - before);

    let mut copied = 0;
    for _ in 0..4 {
        copied += bus.letters().await.iter().filter(|letter| letter.ends_with("copy")).count();
        for sequence in bus.sequences(EventsDead).await {
            bus.admin().delete(EventsDead, sequence).await.unwrap();
        }
        bus.wait(5).await;
    }
    assert_eq!((copied, bus.sequences(Advisories).await), (11, vec![]));
}

#[tokio::test]
async fn trimming_starts_at_half_of_the_size_and_keeps_backlog_and_history() {
    let mut bus = Bus::new().await;
    bus.start();
    bus.publish(CLOSED, 1).await;
    bus.publish(UNREAD, 1).await;
    bus.publish("mesh.replay.n1_mail.shop.sold", 1).await;
    bus.publish(SOLD, 6).await;
    bus.ack("n1_mail", 7).await;
    bus.wait(10).await;
    assert_eq!(bus.sequences(Events).await.len(), 9);
    bus.publish(SOLD, 2).await;
    bus.wait(10).await;
    assert_eq!(bus.sequences(Events).await, [1, 7, 8, 9, 10, 11]);
}

#[tokio::test]
async fn subject_is_trimmed_at_half_of_its_limit() {
    let mut bus = Bus::with(topology(|events| events.max_messages_per_subject = Some(8))).await;
    bus.publish(UNREAD, 1).await;
    bus.publish(SOLD, 8).await;
    assert!(bus.alarm("shop.sold is at 100%").await.is_some());
    let hint = bus.alarm("n1.mail prevents").await.unwrap();
    assert!(hint.contains("reads n1.mail") && hint.contains("mesh apply --prune"), "{hint}");
    bus.ack("n1_mail", 8).await;
    assert_eq!(bus.alarm("prevents").await, None);
    bus.start();
    bus.wait(10).await;
    assert_eq!(bus.sequences(Events).await, [8, 9]);
}

/// Purging one subject makes nats-server load the whole stream.
#[tokio::test]
async fn full_subject_is_purged_only_if_dropping_the_start_is_not_enough() {
    for (earlier, remaining) in [(5, vec![6, 7, 8, 9]), (1, vec![2, 8, 9])] {
        let mut bus = Bus::with(topology(|events| events.max_messages_per_subject = Some(8))).await;
        bus.publish(SOLD, earlier).await;
        // `log` is stopped, so this event is still needed.
        bus.publish(CLOSED, 1).await;
        bus.publish(SOLD, 8 - earlier).await;
        bus.ack("n1_mail", 8).await;
        bus.start();
        bus.wait(10).await;
        assert_eq!(bus.sequences(Events).await, remaining);
    }
}

/// Publishers wait while nats-server purges.
#[tokio::test]
async fn start_of_a_long_stream_is_dropped_in_parts() {
    let limit = Some(24_000);
    let mut bus = Bus::with(topology(|events| events.max_messages_per_subject = limit)).await;
    bus.publish(UNREAD, 21_000).await;
    let (observer, connection) = Faulty::wrap(&bus.controller, None, Fault::Pause, usize::MAX);
    bus.start_on(connection);
    bus.wait(3).await;
    assert_eq!(bus.sequences(Events).await, Vec::from_iter(15_001..=21_000));
    assert!(observer.largest_purge.load(Ordering::SeqCst) <= 10_000);
}

/// The order limits the server's memory. `CLOSED` comes first by name, but last in the stream.
#[tokio::test]
async fn subjects_are_purged_in_stream_order() {
    for paused_call in 0..100 {
        let mut bus = Bus::new().await;
        // This event stays, so that the start of the stream cannot be dropped.
        let stopped = consumer_spec(consumer(Events, "n1_old"), &[UNREAD], TIMEOUT);
        bus.topology = bus.topology.with_consumer(stopped);
        bus.apply().await;
        bus.publish(UNREAD, 1).await;
        bus.publish(SOLD, 3).await;
        bus.publish(CLOSED, 9).await;
        bus.ack("n1_mail", 2).await;
        bus.ack("n1_log", 9).await;
        bus.start_on(Faulty::wrap(&bus.controller, None, Fault::Pause, paused_call).1);
        bus.wait(3).await;
        let remaining = bus.sequences(Events).await;
        if remaining.len() < 13 {
            return assert_eq!(remaining[1..], Vec::from_iter(4..=13));
        }
    }
    panic!("nothing was purged");
}

#[tokio::test]
async fn records_and_consumers_that_appear_during_the_grace_period_are_respected() {
    let mut bus = Bus::new().await;
    bus.publish(SOLD, 10).await;
    bus.publish(UNREAD, 9).await;
    bus.ack("n1_mail", 10).await;
    bus.start();
    bus.wait(1).await;
    bus.fail("n1_mail", 1).await;
    let unmanaged = consumer_spec(consumer(Events, "n1_old"), &[UNREAD], TIMEOUT);
    let topology = bus.topology.clone().with_consumer(unmanaged);
    bus.admin().assert(&topology).await.unwrap();
    bus.wait(10).await;
    assert_eq!(bus.letters().await, ["n1_mail 1 max-attempts copy"]);
    assert_eq!(bus.sequences(Events).await, Vec::from_iter(11..=19));

    bus.publish(UNREAD, 9).await;
    assert!(bus.alarm("n1.old prevents").await.unwrap().contains("mesh apply --prune"));
    let old = consumer(Events, "n1_old");
    bus.genesis().retire(&bus.controller, &old, Pending::Discard).await.unwrap();
    bus.wait(10).await;
    assert_eq!(bus.sequences(Events).await, Vec::from_iter(24..=28));
}

#[tokio::test]
async fn missing_consumer_holds_its_events_until_genesis_recreates_or_forgets_it() {
    let mut bus = Bus::new().await;
    let task = bus.start();
    bus.publish(SOLD, 2).await;
    bus.publish(UNREAD, 1).await;
    bus.ack("n1_mail", 2).await;
    bus.wait(5).await;
    // `crm` is declared but not recorded. `mail` and `log` are recorded, but `log` is not declared.
    let crm = [filter("crm.>")];
    let declared = Topology::new().with_module(&node("n1"), &module_name("crm"), &crm).unwrap();
    let declared = declared
        .with_stream(bus.topology.stream(Events).unwrap().clone())
        .with_consumer(bus.topology.consumer(&mail_consumer()).unwrap().clone());
    task.set_topology(declared.clone());
    for name in ["n1_mail", "n1_log"] {
        bus.admin().retire(&consumer(Events, name)).await.unwrap();
    }
    bus.publish(CLOSED, 1).await;
    bus.publish(SOLD, 12).await;
    bus.wait(10).await;
    assert_eq!(bus.sequences(Events).await, Vec::from_iter(3..=16));

    bus.topology = declared;
    assert!(bus.apply().await.is_converged());
    bus.wait(10).await;
    assert_eq!(bus.sequences(Events).await, Vec::from_iter(5..=16));
    assert_eq!(bus.ack("n1_mail", 12).await, Vec::from_iter(5..=16));
}

#[tokio::test]
async fn corrupt_floor_file_stops_trimming_and_recreation_but_not_forwarding() {
    let mut bus = Bus::new().await;
    std::fs::write(bus.dir.path().join("floors.json"), "{").unwrap();
    bus.admin().retire(&consumer(Events, "n1_log")).await.unwrap();
    bus.publish(SOLD, 1).await;
    bus.publish(UNREAD, 15).await;
    bus.fail("n1_mail", 1).await;
    let task = bus.start();
    bus.wait(10).await;
    assert_eq!((bus.letters().await.len(), bus.sequences(Events).await.len()), (1, 16));
    assert!(task.last_error().unwrap().contains("cannot parse the floor file"));
    assert!(bus.alarm("cannot parse the floor file").await.is_some());
    let report = bus.apply().await;
    assert_eq!((report.error.is_some(), report.missing.len()), (true, 1));

    std::fs::remove_file(bus.dir.path().join("floors.json")).unwrap();
    bus.wait(10).await;
    assert_eq!((task.last_error(), bus.sequences(Events).await.len()), (None, 6));
}

#[tokio::test]
async fn unread_events_are_reported_before_and_after_they_age_out() {
    for stops in [false, true] {
        let max_age = Some(Duration::from_secs(200));
        let mut bus = Bus::with(topology(|events| events.max_age = max_age)).await;
        bus.publish(SOLD, 50).await;
        bus.publish(CLOSED, 1).await;
        bus.start();
        bus.wait(10).await;
        bus.publish(SOLD, 3).await;
        bus.wait(5).await;
        if stops {
            bus.tasks.shutdown().await;
        }
        bus.ack("n1_log", 1).await;
        bus.wait(144).await;
        assert_eq!(bus.alarm("age out").await, None);
        bus.wait(1).await;
        assert!(bus.alarm("n1.mail start to age out in 40 s").await.is_some());
        bus.wait(100).await;
        if stops {
            bus.start();
        }
        bus.wait(1).await;
        let counts = bus.read(EventsDead).await.into_iter().map(|stored| {
            let error = DeadLetter::parse(&stored.message).unwrap().error.unwrap();
            error.as_str().split(' ').nth(1).unwrap().parse::<u64>().unwrap()
        });
        assert_eq!(Vec::from_iter(counts), if stops { vec![53] } else { vec![50, 3] });
        assert!(bus.alarm("aged out before consumer n1.mail").await.is_some());
    }
}

/// Returns a bus with room for 100 events, in the stream or on a subject.
async fn bus_for_100(per_subject: bool) -> Bus {
    Bus::with(topology(|events| {
        if per_subject {
            events.max_messages_per_subject = Some(100);
        } else {
            events.max_bytes = 100_000;
        }
    }))
    .await
}

#[tokio::test]
async fn old_failing_events_are_evicted_at_80_percent_and_get_one_dead_letter() {
    for per_subject in [false, true] {
        let mut bus = bus_for_100(per_subject).await;
        bus.publish(CLOSED, 1).await;
        bus.publish(SOLD, 78).await;
        bus.handle("n1_mail", 78, &[2, 30, 60]).await;
        bus.start();
        bus.wait(10).await;
        assert!(bus.letters().await.is_empty());
        bus.publish(SOLD, 2).await;
        bus.wait(10).await;
        let expected = ["n1_mail 2 evicted copy", "n1_mail 30 evicted copy"];
        assert_eq!(bus.letters().await, expected);
        assert_eq!(bus.sequences(Events).await[..2], [1, 57]);

        // The handler gives up after the broker has forgotten the dead letter's ID.
        bus.tasks.shutdown().await;
        bus.wait(300).await;
        bus.fail("n1_mail", 2).await;
        bus.start();
        bus.wait(1).await;
        assert_eq!(bus.letters().await, expected);
        assert!(bus.sequences(Advisories).await.is_empty());
    }
}

#[tokio::test]
async fn nothing_is_evicted_that_would_be_lost_reordered_or_kept_anyway() {
    for case in ["real backlog", "ordered", "stopped reader", "no room for dead letters"] {
        let mut topology = topology(|events| events.max_bytes = 100_000);
        let mut mail = topology.consumer(&mail_consumer()).unwrap().clone();
        let mut delivered = 90;
        match case {
            "real backlog" => delivered = 80,
            "ordered" => mail.config.ordered = true,
            "stopped reader" => mail.reference = consumer(Events, "n2_mail"),
            _ => topology = with_stream(topology, EventsDead, |dead| dead.max_bytes = 100),
        }
        let mut bus = Bus::with(topology.with_consumer(mail)).await;
        bus.publish(SOLD, 90).await;
        bus.handle("n1_mail", delivered, &[1]).await;
        bus.start();
        bus.wait(20).await;
        let counts = (bus.letters().await.len(), bus.sequences(Events).await.len());
        assert_eq!(counts, (0, 90), "{case}");
    }
}

#[tokio::test]
async fn failing_event_is_spared_when_another_backlog_fills_the_stream() {
    let mut bus = Bus::with(topology(|events| events.max_bytes = 200_000)).await;
    bus.publish(SOLD, 12).await;
    bus.publish(CLOSED, 170).await;
    bus.handle("n1_mail", 12, &[1]).await;
    bus.start();
    bus.wait(20).await;
    assert_eq!(bus.letters().await, [""; 0]);
}

#[tokio::test]
async fn idle_consumer_does_not_cause_a_purge_of_each_subject() {
    let mut bus = bus_for_100(false).await;
    for number in 0..100 {
        bus.publish(&format!("{UNREAD}{number}"), 1).await;
    }
    let (counter, connection) = Faulty::wrap(&bus.controller, None, Fault::Pause, usize::MAX);
    bus.start_on(connection);
    bus.wait(3).await;
    assert_eq!(bus.sequences(Events).await, Vec::from_iter(76..=100));
    assert!(counter.calls() < 50, "{} calls", counter.calls());
}

/// At each call in turn, the task fails, is killed, or stalls while a second task does its work.
#[tokio::test]
async fn interrupted_maintenance_loses_no_event_or_dead_letter() {
    use Fault::{DropReply, DropRequest, Pause};
    for (fault, kills) in [(DropRequest, false), (DropReply, false), (Pause, true), (Pause, false)]
    {
        for target in 0.. {
            let mut bus = Bus::new().await;
            bus.publish(CLOSED, 1).await;
            bus.publish(SOLD, 15).await;
            bus.fail("n1_mail", 2).await;
            bus.ack("n1_mail", 9).await;
            let (faulty, connection) = Faulty::wrap(&bus.controller, None, fault, target);
            bus.start_on(connection);
            bus.wait(1).await;
            bus.fail("n1_mail", 3).await;
            bus.wait(2).await;
            if faulty.calls() <= target {
                assert!(target > 30 && bus.sequences(Events).await.len() == 7, "{faulty:?}");
                break;
            }
            if kills {
                bus.tasks.shutdown().await;
            }
            if fault == Pause {
                bus.start();
                bus.wait(3).await;
                faulty.resume.notify_one();
            }
            bus.wait(8).await;
            let expected = ["n1_mail 2 max-attempts copy", "n1_mail 3 max-attempts copy"];
            assert_eq!(bus.letters().await, expected, "{faulty:?}");
            assert_eq!(bus.sequences(Events).await, [1, 11, 12, 13, 14, 15, 16], "{faulty:?}");
            assert!(bus.sequences(Advisories).await.is_empty(), "{faulty:?}");
        }
    }
}

#[tokio::test]
async fn standalone_maintenance_slows_down_until_the_next_event() {
    let mut bus = Bus::with(topology(|_| ()).without_stream(StreamName::Control)).await;
    let (counter, controller) = Faulty::wrap(&bus.controller, None, Fault::Pause, usize::MAX);
    bus.start_on(controller);
    let count_requests = async || {
        let before = counter.calls();
        bus.wait(8).await;
        counter.calls() - before
    };
    bus.wait(20).await;
    let idle = count_requests().await;
    bus.publish(SOLD, 1).await;
    bus.wait(2).await;
    let active = count_requests().await;
    assert!((1..active / 2).contains(&idle), "{idle} requests while idle, and then {active}");
}

#[tokio::test]
async fn nats_carries_more_than_the_stream_holds_beside_an_offline_consumer() {
    schedule::declare(Weight::Normal);
    let (mebibytes, count, grace) = mesh_tests::by_tier((8, 30, 100), (64, 300, 2000));
    let bus = TestBus::empty().await;
    let topology = topology(|events| events.max_bytes = mebibytes << 20);
    assert!(Genesis::new(&topology).run(&bus.controller, Mode::Create).await.is_converged());
    let task = Maintenance::new(bus.controller.clone(), topology).unwrap();
    let task = task.with_grace(Duration::from_millis(grace));
    let shop = bus.connect("shop.n1").await;
    let body = "x".repeat(900_000);
    let publisher = async {
        for _ in 0..count {
            let attempt = async || match publish(&shop, &body).await {
                Err(error) if error.kind() == ErrorKind::Full => None,
                result => Some(result),
            };
            // The SDK retries for this long.
            let published = tokio::time::timeout(Duration::from_secs(10), wait_until(attempt));
            published.await.unwrap().unwrap();
        }
    };
    let paused = consumer(Events, "n1_log");
    bus.controller.require_log().unwrap().set_paused(&paused, true).await.unwrap();
    let closed = message(CLOSED, "kept");
    shop.streams().unwrap().append(closed, AppendOptions::default()).await.unwrap();
    tokio::select! {
        () = task.run() => panic!("maintenance stopped"),
        _ = async { tokio::join!(publisher, bus.receive(count)) } => {}
    }
    let kept = bus.controller.require_log().unwrap().read(Events, Position::Sequence(1)).await;
    assert_eq!(kept.unwrap().unwrap().message.subject().as_str(), CLOSED);
    assert_eq!(bus.info("EVENTS/n1_log").await["num_pending"], 1);
}

/// On nats-server 2.12, these steps change the stream's creation time.
#[tokio::test]
async fn records_and_floors_survive_an_update_between_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let apply = async |bus: &TestBus, max_bytes| {
        let topology = topology(|events| events.max_bytes = max_bytes);
        let genesis = Genesis::new(&topology).with_floors(FloorFile::new(dir.path().join("f")));
        assert!(genesis.run(&bus.controller, Mode::Reconcile).await.is_converged());
    };
    let restart = async |bus: TestBus| {
        bus.server.server().restart().await.unwrap();
        TestBus::attach(bus.server).await
    };
    let bus = TestBus::empty().await;
    apply(&bus, 8 << 20).await;
    publish(&bus.connect("shop.n1").await, "kept").await.unwrap();
    let consumer = mail_consumer().consumer;
    let record = FailureRecord { consumer, sequence: 1, deliveries: 1, reason: None }.to_message();
    let mail = bus.connect("mail.n1").await;
    mail.streams().unwrap().append(record, AppendOptions::default()).await.unwrap();
    let bus = restart(bus).await;
    apply(&bus, 16 << 20).await;
    let bus = restart(bus).await;

    let admin = bus.controller.require_log().unwrap();
    admin.retire(&mail_consumer()).await.unwrap();
    apply(&bus, 16 << 20).await;
    assert_eq!(bus.receive(1).await, ["kept"]);
    let task = Maintenance::new(bus.controller.clone(), topology(|_| ())).unwrap();
    let letter = tokio::select! {
        () = task.run() => panic!("maintenance stopped"),
        letter = wait_until(async || admin.read(EventsDead, Position::Sequence(1)).await.unwrap()) => letter,
    };
    assert_eq!(letter.message.payload().as_ref(), b"kept");
}
