//! The effect of each injected fault on the caller and on the message.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use libtest_mimic::Trial;
use mesh_conformance::adapter::suite::{Harness, TestBroker};
use mesh_core::identity::Responder;
use mesh_core::message::{Headers, Message, PublishId};
use mesh_core::port::ErrorKind::{Disconnected, TimedOut};
use mesh_core::port::{
    AppendOptions, Connection, ConnectionState, ConsumeOptions, Deliveries, Delivery, ErrorKind,
    Incoming, PublishOptions, ReceiveError, ServeOptions, SubscribeOptions, Subscription,
};
use mesh_core::topology::{ConsumerSpec, StreamName, Topology};
use mesh_testkit::faults::InjectionPoint::{self, Append, Publish, Reply, Request, Settle};
use mesh_testkit::faults::{Fault, Faults, Plan, Rate, Rule};
use mesh_testkit::fixtures::{consumer, consumer_spec, filter, message, module, module_name};

const EVENT: &str = "mesh.events.shop.sold";
const TOOL: &str = "mesh.tools.mail.send";
const ACK_WAIT: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_millis(500);
const DUPLICATE: Fault = Fault::Duplicate { copies: 1 };

macro_rules! trials {
    ($prefix:ident, $harness:ident: $($test:ident),* $(,)?) => {
        vec![$(Trial::test(format!("{}::{}", $prefix, stringify!($test)), move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on($test($harness));
            Ok(())
        })),*]
    };
}

/// Returns the tests that hold on every broker.
pub(crate) fn portable(prefix: &str, harness: &'static dyn Harness) -> Vec<Trial> {
    trials!(prefix, harness:
        dropped_publish_succeeds_but_is_lost,
        dropped_append_times_out_and_is_not_stored,
        unconfirmed_append_times_out_but_is_stored,
        duplicated_publish_and_append_arrive_twice,
        delay_preserves_order,
        partition_interrupts_and_recovers,
        dropped_ack_redelivers_after_ack_wait,
        dropped_request_and_reply_time_out,
        crash_before_ack_requeues,
    )
}

/// Returns the tests that need a manual clock and deduplication.
pub(crate) fn manual_clock(prefix: &str, harness: &'static dyn Harness) -> Vec<Trial> {
    trials!(prefix, harness:
        repeated_append_with_id_is_stored_once,
        settling_a_duplicate_has_no_effect,
        reordered_message_is_overtaken_or_released_after_its_limit,
        slow_subscriber_lags,
        restart_requeues_and_calls_hook,
        crash_before_confirmation_stores_the_message,
        partition_holds_deliveries_until_ack_wait,
        outage_affects_new_connections,
        rule_respects_window_subject_and_principal,
        rules_have_independent_random_sequences,
    )
}

/// Returns a plan with one rule per fault, each with probability zero.
pub(crate) fn inactive_plan() -> Plan {
    let faults = [
        Fault::Drop,
        Fault::Unconfirmed,
        DUPLICATE,
        Fault::Delay { by: TIMEOUT, jitter: TIMEOUT },
        Fault::Reorder { behind: 1, within: TIMEOUT },
        Fault::Slow { by: TIMEOUT },
        Fault::Partition { duration: Some(TIMEOUT) },
        Fault::Restart { duration: TIMEOUT },
        Fault::Crash,
    ];
    let rules = faults.map(|fault| Rule::new(fault).rate(Rate::percent(0)));
    rules.into_iter().try_fold(Plan::new(1), Plan::with).unwrap()
}

struct Fixture {
    backend: Arc<dyn TestBroker>,
    faults: Faults,
    shop: Connection,
    mail: Connection,
    /// A second connection of `mail`, without faults.
    direct: Connection,
}

fn mail_consumer() -> ConsumerSpec {
    consumer_spec(consumer(StreamName::Events, "n1_mail"), &[EVENT], ACK_WAIT)
}

impl Fixture {
    async fn new(harness: &dyn Harness, rules: impl IntoIterator<Item = Rule>) -> Self {
        let faults = Faults::new(rules.into_iter().try_fold(Plan::new(1), Plan::with).unwrap());
        let backend = harness.start(&Topology::new().with_consumer(mail_consumer())).await.unwrap();
        let connect = async |name| backend.connect(module("n1", name), None).await.unwrap();
        let shop = faults.wrap(connect("shop").await);
        let mail = faults.wrap(connect("mail").await);
        let direct = connect("mail").await;
        assert_eq!((mail.broker(), mail.system()), (direct.broker(), direct.system()));
        Self { backend, faults, shop, mail, direct }
    }

    /// Awaits `future` while advancing time.
    async fn run<F: Future>(&self, future: F) -> F::Output {
        let mut future = std::pin::pin!(future);
        for _ in 0..200 {
            tokio::select! {
                biased;
                output = &mut future => return output,
                () = self.backend.advance_time(TIMEOUT / 4) => {}
            }
        }
        panic!("the operation never completed");
    }

    async fn publish(&self, connection: &Connection, body: &str) -> Result<(), ErrorKind> {
        let publish =
            connection.transport().publish(message(TOOL, body), PublishOptions::default());
        self.run(publish).await.map_err(|error| error.kind())
    }

    async fn publish_all(&self, bodies: &[&str]) {
        for body in bodies {
            self.publish(&self.shop, body).await.unwrap();
        }
    }

    /// Returns whether the append was a duplicate.
    async fn append(&self, body: &str, id: Option<&str>) -> Result<bool, ErrorKind> {
        let id = id.map(|id| PublishId::new(id).unwrap());
        let options = AppendOptions { timeout: ACK_WAIT, id, ..AppendOptions::default() };
        let result =
            self.run(self.shop.streams().unwrap().append(message(EVENT, body), options)).await;
        result.map(|appended| appended.duplicate).map_err(|error| error.kind())
    }

    async fn next<T: Send>(&self, incoming: &mut Incoming<T>) -> Result<T, ReceiveError> {
        self.run(incoming.next()).await.unwrap()
    }

    async fn expect_messages(&self, subscription: &mut Subscription, bodies: &[&str]) {
        for expected in bodies {
            assert_eq!(body(&self.next(subscription).await.unwrap()), *expected);
        }
    }

    async fn expect_delivery(
        &self,
        deliveries: &mut Deliveries,
        expected: &str,
        count: u32,
    ) -> Delivery {
        let delivery = self.next(deliveries).await.unwrap();
        assert_eq!((body(delivery.message()), delivery.info().delivery_count), (expected, count));
        delivery
    }

    /// Checks the first messages in the stream, without faults.
    async fn expect_stored(&self, bodies: &[&str]) {
        let mut deliveries = consume(&self.direct).await;
        for body in bodies {
            self.expect_delivery(&mut deliveries, body, 1).await.ack().await.unwrap();
        }
    }

    async fn expect_interrupted<T: Send>(&self, incoming: &mut Incoming<T>) {
        assert!(matches!(self.next(incoming).await, Err(ReceiveError::Interrupted)));
    }

    fn now(&self) -> Duration {
        self.mail.clock().monotonic()
    }
}

async fn subscribe(connection: &Connection) -> Subscription {
    connection.transport().subscribe(filter(TOOL), SubscribeOptions::default()).await.unwrap()
}

async fn consume(connection: &Connection) -> Deliveries {
    let spec = mail_consumer();
    let options = ConsumeOptions { config: Some(spec.config), ..ConsumeOptions::default() };
    connection.streams().unwrap().consume(spec.reference, options).await.unwrap()
}

fn body(message: &Message) -> &str {
    std::str::from_utf8(message.payload()).unwrap()
}

fn once(fault: Fault, point: InjectionPoint) -> Rule {
    Rule::new(fault).on([point]).times(1)
}

async fn dropped_publish_succeeds_but_is_lost(harness: &dyn Harness) {
    let fixture = Fixture::new(harness, [once(Fault::Drop, Publish)]).await;
    let mut subscription = subscribe(&fixture.direct).await;
    fixture.publish_all(&["lost", "delivered"]).await;
    fixture.expect_messages(&mut subscription, &["delivered"]).await;
    let log = fixture.faults.injected();
    assert_eq!((log.count, log.first[0].subject.as_str()), (1, TOOL));
}

async fn dropped_append_times_out_and_is_not_stored(harness: &dyn Harness) {
    let fixture = Fixture::new(harness, [once(Fault::Drop, Append)]).await;
    assert_eq!(fixture.append("lost", Some("1")).await, Err(TimedOut));
    assert_eq!(fixture.append("retried", Some("1")).await, Ok(false));
    fixture.expect_stored(&["retried"]).await;
}

async fn unconfirmed_append_times_out_but_is_stored(harness: &dyn Harness) {
    let fixture = Fixture::new(harness, [once(Fault::Unconfirmed, Append)]).await;
    assert_eq!(fixture.append("stored", Some("1")).await, Err(TimedOut));
    fixture.expect_stored(&["stored"]).await;
}

async fn duplicated_publish_and_append_arrive_twice(harness: &dyn Harness) {
    let fixture = Fixture::new(harness, [once(DUPLICATE, Publish), once(DUPLICATE, Append)]).await;
    let mut subscription = subscribe(&fixture.direct).await;
    fixture.publish_all(&["twice", "once"]).await;
    fixture.expect_messages(&mut subscription, &["twice", "twice", "once"]).await;
    fixture.append("twice", None).await.unwrap();
    fixture.append("once", None).await.unwrap();
    fixture.expect_stored(&["twice", "twice", "once"]).await;
}

async fn delay_preserves_order(harness: &dyn Harness) {
    let delay = Fault::Delay { by: 2 * TIMEOUT, jitter: TIMEOUT };
    let fixture = Fixture::new(harness, [once(delay, InjectionPoint::Message)]).await;
    let mut subscription = subscribe(&fixture.mail).await;
    let start = fixture.now();
    fixture.publish_all(&["delayed", "next"]).await;
    fixture.expect_messages(&mut subscription, &["delayed", "next"]).await;
    assert!(fixture.now() - start >= 2 * TIMEOUT);
}

async fn partition_interrupts_and_recovers(harness: &dyn Harness) {
    let partition = once(Fault::Partition { duration: Some(ACK_WAIT) }, Publish);
    let fixture = Fixture::new(harness, [partition.principal(filter("mail.*"))]).await;
    let mut states = fixture.mail.transport().states();
    let mut subscription = subscribe(&fixture.mail).await;
    let mut deliveries = consume(&fixture.mail).await;
    assert!(states.next().await.unwrap().is_connected());

    assert_eq!(fixture.publish(&fixture.mail, "not sent").await, Err(Disconnected));
    assert!(matches!(states.next().await, Some(ConnectionState::Disconnected(_))));
    // The publisher is still connected: its at-most-once message is lost, and its event is stored.
    fixture.publish_all(&["lost"]).await;
    fixture.append("stored", None).await.unwrap();
    fixture.expect_interrupted(&mut subscription).await;

    assert!(states.next().await.unwrap().is_connected());
    fixture.expect_interrupted(&mut deliveries).await;
    assert_eq!(body(fixture.next(&mut deliveries).await.unwrap().message()), "stored");
    fixture.publish_all(&["delivered"]).await;
    fixture.expect_messages(&mut subscription, &["delivered"]).await;
}

async fn dropped_ack_redelivers_after_ack_wait(harness: &dyn Harness) {
    let fixture = Fixture::new(harness, [once(Fault::Drop, Settle)]).await;
    fixture.append("event", None).await.unwrap();
    let start = fixture.now();
    let mut deliveries = consume(&fixture.mail).await;
    fixture.expect_delivery(&mut deliveries, "event", 1).await.ack().await.unwrap();
    let second = fixture.expect_delivery(&mut deliveries, "event", 2).await;
    assert!(second.info().ack_wait.is_none() || fixture.now() - start >= ACK_WAIT - TIMEOUT);
}

async fn dropped_request_and_reply_time_out(harness: &dyn Harness) {
    let fixture =
        Fixture::new(harness, [once(Fault::Drop, Request), once(Fault::Drop, Reply)]).await;
    let requests = fixture.mail.requests().unwrap();
    let mut calls = requests.serve(filter(TOOL), ServeOptions::default()).await.unwrap();
    let serve = async {
        for _ in 0..2 {
            let call = calls.next().await.unwrap().unwrap();
            call.reply(Headers::default(), "yes".into()).await.unwrap();
        }
    };
    let request = async {
        for expected in [Some(TimedOut), Some(TimedOut), None] {
            let mail = Responder::Module(module_name("mail"));
            let request =
                fixture.shop.requests().unwrap().request(mail, message(TOOL, ""), ACK_WAIT);
            assert_eq!(fixture.run(request).await.err().map(|error| error.kind()), expected);
        }
    };
    tokio::join!(serve, request);
}

async fn crash_before_ack_requeues(harness: &dyn Harness) {
    let fixture = Fixture::new(harness, [once(Fault::Crash, Settle)]).await;
    fixture.append("event", None).await.unwrap();
    let mut deliveries = consume(&fixture.mail).await;
    let error = fixture.expect_delivery(&mut deliveries, "event", 1).await.ack().await.unwrap_err();
    assert_eq!((error.kind(), error.is_retryable()), (Disconnected, false));
    assert!(matches!(fixture.next(&mut deliveries).await, Err(ReceiveError::Ended(_))));
    assert_eq!(fixture.publish(&fixture.mail, "not sent").await, Err(Disconnected));
    let redelivery = fixture.next(&mut consume(&fixture.direct).await).await.unwrap();
    // If the broker is slow to notice that the reader crashed, it sends that reader one more
    // delivery, which raises the count.
    assert!((2..=3).contains(&redelivery.info().delivery_count), "{redelivery:?}");
}

async fn repeated_append_with_id_is_stored_once(harness: &dyn Harness) {
    let rules = [once(DUPLICATE, Append), once(Fault::Unconfirmed, Append).skip(1)];
    let fixture = Fixture::new(harness, rules).await;
    assert_eq!(fixture.append("duplicated", Some("1")).await, Ok(false));
    assert_eq!(fixture.append("retried", Some("2")).await, Err(TimedOut));
    assert_eq!(fixture.append("retried", Some("2")).await, Ok(true));
    fixture.expect_stored(&["duplicated", "retried"]).await;
}

async fn settling_a_duplicate_has_no_effect(harness: &dyn Harness) {
    let fixture = Fixture::new(harness, [once(DUPLICATE, InjectionPoint::Delivery)]).await;
    fixture.append("event", None).await.unwrap();
    let mut deliveries = consume(&fixture.mail).await;
    let original = fixture.expect_delivery(&mut deliveries, "event", 1).await;
    fixture.expect_delivery(&mut deliveries, "event", 1).await.ack().await.unwrap();
    original.nak(None).await.unwrap();
    fixture.expect_delivery(&mut deliveries, "event", 2).await;
}

async fn reordered_message_is_overtaken_or_released_after_its_limit(harness: &dyn Harness) {
    let reorder = once(Fault::Reorder { behind: 2, within: TIMEOUT }, InjectionPoint::Message);
    let fixture = Fixture::new(harness, [reorder.clone(), reorder.skip(4)]).await;
    let mut subscription = subscribe(&fixture.mail).await;
    fixture.publish_all(&["1", "2", "3", "4", "5"]).await;
    let start = fixture.now();
    fixture.expect_messages(&mut subscription, &["2", "3", "1", "4", "5"]).await;
    assert!(fixture.now() - start >= TIMEOUT);
}

async fn slow_subscriber_lags(harness: &dyn Harness) {
    let fixture =
        Fixture::new(harness, [once(Fault::Slow { by: TIMEOUT }, InjectionPoint::Message)]).await;
    let options = SubscribeOptions { buffer: NonZeroUsize::new(2).unwrap(), ..Default::default() };
    let mut subscription = fixture.mail.transport().subscribe(filter(TOOL), options).await.unwrap();
    fixture.publish_all(&["0"]).await;
    let start = fixture.now();
    fixture.expect_messages(&mut subscription, &["0"]).await;
    fixture.publish_all(&["1", "2", "3", "4", "5"]).await;
    fixture.expect_messages(&mut subscription, &["1", "2"]).await;
    assert!(fixture.now() - start >= TIMEOUT);
    assert!(matches!(fixture.next(&mut subscription).await, Err(ReceiveError::Lagged { lost: 3 })));
}

async fn restart_requeues_and_calls_hook(harness: &dyn Harness) {
    let fixture =
        Fixture::new(harness, [once(Fault::Restart { duration: TIMEOUT }, Append).skip(1)]).await;
    static RESTARTS: AtomicU32 = AtomicU32::new(0);
    fixture.faults.on_restart(|| _ = RESTARTS.fetch_add(1, Ordering::Relaxed));
    fixture.append("event", None).await.unwrap();
    let mut deliveries = consume(&fixture.mail).await;
    let unacked = fixture.expect_delivery(&mut deliveries, "event", 1).await;
    assert_eq!(fixture.append("not sent", None).await, Err(Disconnected));
    assert_eq!(RESTARTS.load(Ordering::Relaxed), 1);
    assert_eq!(unacked.ack().await.unwrap_err().kind(), Disconnected);
    fixture.expect_interrupted(&mut deliveries).await;
    fixture.expect_delivery(&mut deliveries, "event", 2).await;
}

async fn crash_before_confirmation_stores_the_message(harness: &dyn Harness) {
    let fixture = Fixture::new(harness, [once(Fault::Crash, Append)]).await;
    assert_eq!(fixture.append("stored", None).await, Err(Disconnected));
    assert_eq!(fixture.append("not sent", None).await, Err(Disconnected));
    fixture.expect_stored(&["stored"]).await;
}

async fn partition_holds_deliveries_until_ack_wait(harness: &dyn Harness) {
    let fixture =
        Fixture::new(harness, [once(Fault::Partition { duration: Some(TIMEOUT) }, Settle)]).await;
    fixture.append("event", None).await.unwrap();
    let start = fixture.now();
    let mut deliveries = consume(&fixture.mail).await;
    let unacked = fixture.expect_delivery(&mut deliveries, "event", 1).await;
    assert_eq!(unacked.ack().await.unwrap_err().kind(), Disconnected);
    fixture.expect_interrupted(&mut deliveries).await;
    fixture.expect_delivery(&mut deliveries, "event", 2).await;
    assert!(fixture.now() - start >= ACK_WAIT);
}

#[expect(clippy::future_not_send, reason = "runs on a current-thread runtime")]
async fn outage_affects_new_connections(harness: &dyn Harness) {
    let fixture = Fixture::new(harness, []).await;
    let partition = || fixture.faults.partition(&filter("mail.*"), TIMEOUT);
    for start_outage in [&partition as &dyn Fn(), &|| fixture.faults.restart(TIMEOUT)] {
        fixture.publish_all(&["sent"]).await;
        start_outage();
        let new = fixture.faults.wrap(fixture.direct.clone());
        assert_eq!(fixture.publish(&new, "not sent").await, Err(Disconnected));
        fixture.backend.advance_time(TIMEOUT).await;
        fixture.publish(&new, "sent").await.unwrap();
    }
}

async fn rule_respects_window_subject_and_principal(harness: &dyn Harness) {
    let rule = Rule::new(Fault::Drop).from(TIMEOUT).to(2 * TIMEOUT);
    let fixture =
        Fixture::new(harness, [rule.principal(filter("shop.*")).subject(filter(TOOL))]).await;
    let mut subscription = subscribe(&fixture.direct).await;
    fixture.publish_all(&["before"]).await;
    fixture.backend.advance_time(TIMEOUT).await;
    fixture.publish_all(&["lost"]).await;
    fixture.publish(&fixture.mail, "other principal").await.unwrap();
    fixture.append("other subject", None).await.unwrap();
    fixture.backend.advance_time(TIMEOUT).await;
    fixture.publish_all(&["after"]).await;
    fixture.expect_messages(&mut subscription, &["before", "other principal", "after"]).await;
}

async fn rules_have_independent_random_sequences(harness: &dyn Harness) {
    let dropped = async |rules: Vec<Rule>| {
        let fixture = Fixture::new(harness, rules).await;
        for _ in 0..100 {
            fixture.publish_all(&["message"]).await;
            fixture.backend.advance_time(TIMEOUT).await;
        }
        let log = fixture.faults.injected().first.into_iter();
        log.filter(|entry| entry.fault == Fault::Drop).map(|entry| entry.at).collect::<Vec<_>>()
    };
    let drop = |id| Rule::new(Fault::Drop).rate(Rate::percent(20)).with_id(id);
    let alone = dropped(vec![drop(7)]).await;
    assert!((5..50).contains(&alone.len()), "{alone:?}");
    assert_eq!(dropped(vec![Rule::new(DUPLICATE).rate(Rate::percent(50)), drop(7)]).await, alone);
    assert_ne!(dropped(vec![drop(8)]).await, alone);
}
