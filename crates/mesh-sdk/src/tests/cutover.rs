//! Rules of the connection decorator that a complete cutover does not exercise.

use mesh_core::cutover::{UserPhase, marker, marker_subject};
use mesh_core::port::{AckKind, ConsumeOptions};
use mesh_core::topology::{ConsumerConfig, ConsumerSpec, DeliverFrom};
use mesh_manifest::ModuleManifest;
use mesh_testkit::fixtures::permissions;

use super::*;
use crate::CutoverConnection;

/// Returns a module that starts on a source without ack waits, and a second broker as the target.
async fn start(name: &str) -> (Fixture, Fixture, CutoverConnection, Broker) {
    let source = Fixture::new().await;
    let target = Fixture::on_clock(source.clock.clone()).await;
    let fake = source.fake(name).without(&[Capability::AckWait, Capability::ScopedReplies]);
    let cutover = CutoverConnection::new(fake.connection());
    let broker = Broker::builder(cutover.connection()).consumes([filter("mail.>")]);
    (source, target, cutover, broker.build().unwrap())
}

async fn create_marker(target: &Fixture) {
    let topology = Topology::new().with_consumer(ConsumerSpec {
        reference: marker(),
        filters: vec![marker_subject().into()],
        config: ConsumerConfig::for_stream(StreamName::Events),
        deliver_from: DeliverFrom::New,
        legacy: false,
    });
    let admin = target.controller.administration().unwrap();
    admin.assert(&topology).await.unwrap();
}

fn deny_all(fixture: &Fixture, name: &str) {
    let principal = module("n1", name);
    fixture.broker.set_permissions(&principal, &permissions(&principal, &[], &[]));
}

fn ordered_audit(cutover: &CutoverConnection) -> Broker {
    let text = "name = 'audit'\nversion = '1'\nconsumes = ['mail.>']\ndelivery.ordered = true";
    let manifest = ModuleManifest::parse("module.toml", text).unwrap();
    Broker::builder(cutover.connection()).manifest(&manifest).build().unwrap()
}

/// An ordered `audit` after a switch: the marker exists, and the source denies its queue.
struct Switched {
    source: Fixture,
    target: Fixture,
    on_target: FakeTransport,
    /// The handler finishes one event each time that this is opened.
    handler: Gate,
    runs: Recorder,
    _audit: Broker,
}

impl Switched {
    async fn new() -> Self {
        let (source, target, cutover, _) = start("audit").await;
        source.make_ordered().await;
        target.make_ordered().await;
        deny_all(&source, "audit");
        create_marker(&target).await;
        let on_target = target.fake("audit");
        cutover.arm(on_target.connection()).unwrap();

        let audit = ordered_audit(&cutover);
        let one_key = SubscribeOptions::new(filter("mail.sent")).ordered_by(|_| 0);
        let handler = Gate::default();
        let runs = listen(&audit, one_key, data, handler.handler()).await;
        source.advance(SECOND).await;
        Self { source, target, on_target, handler, runs, _audit: audit }
    }

    /// Deletes the marker and allows the queue. The module notices both within 3 s.
    async fn roll_back(&self) {
        self.target.controller.administration().unwrap().retire(&marker()).await.unwrap();
        self.source.broker.set_permissions(&module("n1", "audit"), &Permissions::allow_all());
    }
}

#[tokio::test]
async fn rollback_keeps_queued_events_of_the_target_while_attaching_to_the_source_is_slow() {
    let mesh = Switched::new().await;
    for number in [1, 2] {
        mesh.target.publish(number).await;
    }
    // Until this subscriber leaves, the module is a standby, as it is during a slow election.
    let rival = mesh.source.controller.streams().unwrap();
    let queue = consumer(StreamName::Events, "n1_audit");
    let mut rival = rival.consume(queue, ConsumeOptions::default()).await.unwrap();
    mesh.source.publish(0).await;
    rival.next().await.unwrap().unwrap().settle(AckKind::Ack).await.unwrap();

    mesh.roll_back().await;
    mesh.source.advance(10 * SECOND).await;
    assert_eq!(mesh.on_target.calls.count("dropped"), 0);

    drop(rival);
    mesh.source.publish(3).await;
    for _ in 0..3 {
        mesh.source.advance(5 * SECOND).await;
        mesh.handler.open();
    }
    let runs = mesh.runs.wait(3).await;
    assert_eq!(Vec::from_iter(runs.iter().map(|run| &run[..1])), ["1", "2", "3"]);
}

#[tokio::test]
async fn rollback_waits_for_a_silent_target_even_if_the_phase_is_outdated() {
    let mesh = Switched::new().await;
    let queue = consumer(StreamName::Events, "n1_audit");
    mesh.on_target.faults.lock().unanswered_backlog = Some(queue);
    mesh.source.publish(1).await;
    mesh.roll_back().await;
    mesh.source.advance(60 * SECOND).await;
    assert_eq!(mesh.runs.read(), [""; 0]);
    mesh.on_target.faults.lock().unanswered_backlog = None;
    mesh.source.advance(SECOND).await;
    assert_eq!(mesh.runs.read(), ["1 #1"]);
}

#[tokio::test]
async fn replica_without_the_target_yields_its_queue_after_a_reconnection() {
    let (source, target, ..) = start("audit").await;
    source.make_ordered().await;
    let on_source = source.fake("audit");
    let cutover = CutoverConnection::new(on_source.connection());
    cutover.arm(target.connect("audit")).unwrap();
    let audit = ordered_audit(&cutover);
    let runs = listen(&audit, "mail.sent", data, hang).await;
    let reconnect = async || {
        on_source.faults.lock().reconnections += 1;
        source.advance(SECOND).await;
        ["consume", "dropped"].map(|call| on_source.calls.count(call))
    };
    source.advance(SECOND).await;
    assert_eq!(reconnect().await, [1, 0]);
    target.broker.disconnect(&module("n1", "audit"));
    assert_eq!(reconnect().await, [1, 1]);

    // No other replica has taken the queue, so this one returns to it.
    source.publish(1).await;
    source.advance(3 * SECOND).await;
    assert_eq!(runs.read(), ["1 #1"]);
}

#[tokio::test]
async fn busy_module_drains_the_target_first_in_a_rollback() {
    let (source, target, cutover, _) = start("audit").await;
    cutover.arm(target.connect("audit")).unwrap();
    cutover.set_phase(Some(UserPhase::RollingBack));
    for (broker, id) in [(&target, "1"), (&target, "2"), (&source, "3"), (&source, "4")] {
        broker.append(broker.event("mail", id)).await;
    }
    let audit = Broker::builder(cutover.connection()).consumes([filter("mail.>")]).build().unwrap();
    let runs = listen(&audit, "mail.sent", |it| it.event.id().to_string(), hang).await;
    assert_eq!(runs.wait(4).await, ["1", "2", "3", "4"]);
}

#[tokio::test]
async fn denied_publish_waits_only_for_an_expected_target() {
    let (source, target, cutover, mail) = start("mail").await;
    deny_all(&source, "mail");
    assert_error(mail.publish("sent", &1).await, "denied");
    cutover.set_phase(Some(UserPhase::Armed));
    let (published, ()) = tokio::join!(mail.publish("sent", &2), async {
        source.advance(SECOND).await;
        cutover.arm(target.connect("mail")).unwrap();
        source.advance(SECOND).await;
    });
    assert_eq!(published.unwrap().sequence, Some(1));
    deny_all(&target, "mail");
    assert_error(mail.publish("sent", &4).await, "denied");
}

#[tokio::test]
async fn election_on_the_target_is_not_a_rollback() {
    let (source, target, cutover, mail) = start("mail").await;
    let fake = target.fake("mail");
    create_marker(&target).await;
    cutover.arm(fake.connection()).unwrap();
    let publish = async |refusals| {
        fake.faults.lock().append_errors = vec![ErrorKind::NotFound; refusals].into();
        let (result, ()) = tokio::join!(mail.publish("sent", &1), source.advance(20 * SECOND));
        result.unwrap();
        (source.stored_events().await, target.stored_events().await)
    };
    assert_eq!(publish(1).await, (1, 0), "the target has not been opened yet");
    assert_eq!(publish(0).await, (1, 1));
    assert_eq!(publish(750).await, (1, 2), "an election of about 15 s");
    target.controller.administration().unwrap().retire(&marker()).await.unwrap();
    assert_eq!(publish(1).await, (2, 2));
}

#[tokio::test]
async fn slow_handler_on_the_target_runs_once_while_the_source_denies() {
    let (source, target, cutover, audit) = start("audit").await;
    deny_all(&source, "audit");
    cutover.set_phase(Some(UserPhase::Armed));
    let runs = listen(&audit, "mail.sent", attempt, hang).await;
    create_marker(&target).await;
    let fake = target.fake("audit");
    cutover.arm(fake.connection()).unwrap();
    target.publish(()).await;
    source.advance(100 * SECOND).await;
    assert_eq!((runs.read().len(), audit.health().is_healthy()), (1, true));
    assert_eq!(fake.calls.count("progress"), 30);
    cutover.set_phase(None);
    tokio::spawn(async move { cutover.disarm().await });
    source.run_until_idle().await;
    assert!(!audit.health().is_healthy());
}

#[tokio::test]
async fn outage_of_the_idle_broker_keeps_the_module_healthy() {
    let (source, target, cutover, mail) = start("mail").await;
    cutover.arm(target.connect("mail")).unwrap();
    target.broker.disconnect(mail.principal());
    let health = mail.health();
    assert!(health.is_healthy() && !health.cutover.unwrap().target.unwrap().is_connected());
    source.broker.disconnect(mail.principal());
    assert!(!mail.health().is_healthy());
}

#[tokio::test]
async fn fenced_consumer_that_has_never_reached_the_target_is_unhealthy() {
    let (source, _, cutover, audit) = start("audit").await;
    deny_all(&source, "audit");
    cutover.set_phase(Some(UserPhase::Armed));
    listen(&audit, "mail.sent", attempt, hang).await;
    assert!(!audit.health().is_healthy());
}

#[tokio::test]
async fn publisher_that_has_never_reached_the_target_is_unhealthy_while_it_is_fenced() {
    let source = Fixture::new().await;
    let fake = source.fake("mail");
    let cutover = CutoverConnection::new(fake.connection());
    let mail = Broker::builder(cutover.connection()).build().unwrap();
    cutover.set_phase(Some(UserPhase::Armed));
    fake.faults.lock().append_errors = vec![ErrorKind::Denied].into();
    let (published, ()) = tokio::join!(mail.publish("sent", &1), async {
        source.run_until_idle().await;
        assert!(!mail.health().is_healthy());
        source.advance(SECOND).await;
    });
    published.unwrap();
    assert!(mail.health().is_healthy());
}

#[tokio::test]
async fn removed_broker_finishes_its_calls_before_closing() {
    let (source, target, cutover, mail) = start("mail").await;
    let gate = Gate::default();
    mail.handle("send", gate.handler()).await.unwrap();
    cutover.arm(target.connect("mail")).unwrap();
    let finished = tokio::spawn(async move { cutover.finish().await });
    source.advance(2 * SECOND).await;
    let call = spawn_request(&source.audit().build().unwrap(), "send", (), 60 * SECOND);
    source.advance(10 * SECOND).await;
    assert!(!finished.is_finished());
    gate.open();
    call.await.unwrap().unwrap();
    finished.await.unwrap();
}

#[tokio::test]
async fn call_on_a_target_with_a_younger_clock_has_not_expired() {
    let (source, _, cutover, mail) = start("mail").await;
    mail.handle("send", |_| async { Ok(()) }).await.unwrap();
    source.advance(100 * SECOND).await;
    let target = Fixture::new().await;
    cutover.arm(target.connect("mail")).unwrap();
    source.run_until_idle().await;
    spawn_request(&target.audit().build().unwrap(), "send", (), SECOND).await.unwrap().unwrap();
}

#[tokio::test]
async fn calls_avoid_the_idle_broker_unless_the_other_has_no_responder() {
    let (source, target, cutover, audit) = start("audit").await;
    source.mail.handle("send", |_| async { Ok("source") }).await.unwrap();
    target.mail.handle("send", |_| async { Ok("target") }).await.unwrap();
    cutover.arm(target.connect("audit")).unwrap();
    let call = async || spawn_request(&audit, "send", (), SECOND).await.unwrap().unwrap();
    assert_eq!(call().await, "source");
    create_marker(&target).await;
    source.advance(3 * SECOND).await;
    assert_eq!(call().await, "target");
    cutover.set_phase(Some(UserPhase::Unordered));
    assert_eq!(call().await, "source");
    source.mail.close(SECOND).await;
    assert_eq!(call().await, "target");
}

#[tokio::test]
async fn calls_of_a_person_follow_the_phase() {
    let (source, target, ..) = start("audit").await;
    source.mail.handle("send", |_| async { Ok("source") }).await.unwrap();
    target.mail.handle("send", |_| async { Ok("target") }).await.unwrap();
    let connect = |fixture: &Fixture| {
        let alice = Principal::Person { name: "alice".parse().unwrap() };
        fixture.broker.connect(alice, Permissions::allow_all()).unwrap()
    };
    let cutover = CutoverConnection::new(connect(&source));
    cutover.arm(connect(&target)).unwrap();
    let alice = Broker::builder(cutover.connection()).build_scoped::<crate::RequestOnly>().unwrap();
    for (phase, expected) in [(UserPhase::Armed, "source"), (UserPhase::Switched, "target")] {
        cutover.set_phase(Some(phase));
        let reply = spawn_request(&alice, "send", (), SECOND).await.unwrap().unwrap();
        assert_eq!(reply, expected);
    }
}

#[tokio::test]
async fn route_change_does_not_cancel_a_running_consume() {
    let source = Fixture::new().await;
    let fake = source.fake("audit");
    let cutover = CutoverConnection::new(fake.connection());
    let audit = Broker::builder(cutover.connection()).consumes([filter("mail.>")]).build().unwrap();
    deny_all(&source, "audit");
    cutover.set_phase(Some(UserPhase::Armed));
    listen(&audit, "mail.sent", attempt, hang).await;
    fake.faults.lock().hang = Some(Operation::Consume);
    source.advance(SECOND).await;
    cutover.set_phase(None);
    source.run_until_idle().await;
    assert_eq!(fake.calls.count("consume"), 2);
}
