//! Recovery from outages, bad events and rate limits, with default settings on tokio's paused time.
//!
//! The scenarios pull in different directions, so a change to the retry rules must pass all of them.

use std::collections::BTreeMap;
use std::ops::Range;

use mesh_core::event::DeliverySettings;
use mesh_core::time::Timestamp;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::*;
use crate::MemoryDedupStore;

const MINUTE: Duration = Duration::from_secs(60);
/// The duration of a successful run.
const WORK: Duration = Duration::from_millis(20);
const KEYS: u32 = 20;

#[derive(Debug)]
struct PausedClock(Instant);

#[async_trait::async_trait]
impl Clock for PausedClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_millis(0).saturating_add(self.monotonic())
    }

    fn monotonic(&self) -> Duration {
        self.0.elapsed()
    }

    async fn sleep(&self, duration: Duration) {
        sleep(duration).await;
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Nats,
    Ordered,
    /// No ack wait. The adapter's tests show that renewals give it the same window.
    Rabbit,
    OrderedRabbit,
}

const UNORDERED: [Kind; 2] = [Kind::Nats, Kind::Rabbit];
const ORDERED: [Kind; 2] = [Kind::Ordered, Kind::OrderedRabbit];
const ALL: [Kind; 4] = [Kind::Nats, Kind::Rabbit, Kind::Ordered, Kind::OrderedRabbit];

impl Kind {
    fn is_rabbit(self) -> bool {
        matches!(self, Self::Rabbit | Self::OrderedRabbit)
    }
}

/// Decides the result of a run from the event's number and the time.
type Rule = dyn Fn(u32, Duration) -> HandlerResult + Send + Sync;

struct Scenario {
    kind: Kind,
    rule: Arc<Rule>,
    /// The duration of a failing run.
    failure_time: Duration,
    clock: Arc<dyn Clock>,
    broker: InMemoryDurableBroker,
    controller: Connection,
    mail: Broker,
    channel_lost: Arc<Notify>,
    /// The time from the publishing of each handled event to its success.
    latencies: Arc<Mutex<BTreeMap<u32, Duration>>>,
}

impl Scenario {
    async fn new(
        kind: Kind,
        rule: impl Fn(u32, Duration) -> HandlerResult + Send + Sync + 'static,
    ) -> Self {
        let clock: Arc<dyn Clock> = Arc::new(PausedClock(Instant::now()));
        let broker = InMemoryDurableBroker::builder(Arc::clone(&clock)).seed(1).build();
        let controller = broker.connect(controller(), Permissions::allow_all()).unwrap();
        configure(&controller, |spec| {
            spec.config.ordered = ORDERED.contains(&kind);
            if kind.is_rabbit() {
                spec.config.ack_wait = 24 * 60 * MINUTE;
            }
            if kind == Kind::OrderedRabbit {
                spec.config.max_ack_pending = DeliverySettings::FIXED_PREFETCH;
            }
        })
        .await;
        Self {
            kind,
            rule: Arc::new(rule),
            failure_time: Duration::ZERO,
            mail: mail_builder(&broker).build().unwrap(),
            clock,
            broker,
            controller,
            channel_lost: Arc::default(),
            latencies: Arc::default(),
        }
    }

    async fn start(&self) -> Broker {
        self.start_with(|builder| builder).await
    }

    async fn start_with(&self, change: impl FnOnce(BrokerBuilder) -> BrokerBuilder) -> Broker {
        let connection = self.broker.connect(module("n1", "audit"), Permissions::allow_all());
        let mut transport = FakeTransport::new(connection.unwrap());
        transport.channel_lost = Arc::clone(&self.channel_lost);
        let mut options = SubscribeOptions::new(filter("mail.>"));
        if ORDERED.contains(&self.kind) {
            options = options.ordered_by(|event| event.decode::<u32>().unwrap() % KEYS);
        }
        if self.kind.is_rabbit() {
            transport = transport.without(&[Capability::AckWait]);
        }
        let shared = (Arc::clone(&self.rule), Arc::clone(&self.clock), Arc::clone(&self.latencies));
        let failure_time = self.failure_time;
        let handler = move |received: ReceivedEvent| {
            let (rule, clock, latencies) = shared.clone();
            async move {
                let number = received.decode()?;
                let result = rule(number, clock.monotonic());
                sleep(if result.is_ok() { WORK } else { failure_time }).await;
                result?;
                latencies
                    .lock()
                    .insert(number, clock.now().saturating_since(received.event.time()));
                Ok(())
            }
        };
        let audit = change(transport.builder()).build().unwrap();
        audit.subscribe(options, handler).await.unwrap();
        audit
    }

    async fn publish(&self, numbers: impl IntoIterator<Item = u32>) {
        for number in numbers {
            self.mail.publish("sent", &number).await.unwrap();
        }
    }

    async fn publish_at_rate(&self, numbers: Range<u32>, per_second: u32) {
        for first in numbers.step_by(per_second as usize) {
            self.publish(first..first + per_second).await;
            sleep(SECOND).await;
        }
    }

    /// Waits until `time` after the start, and returns the numbers of successes and dead letters.
    async fn counts_at(&self, time: Duration) -> (u32, u64) {
        sleep(time.checked_sub(self.clock.monotonic()).unwrap()).await;
        let dead = self.controller.require_log().unwrap().inspect(StreamName::EventsDead).await;
        (self.latencies.lock().len().try_into().unwrap(), dead.unwrap().unwrap().messages)
    }

    fn max_latency(&self, first: u32) -> Duration {
        self.latencies.lock().range(first..).map(|(_, latency)| *latency).max().unwrap()
    }
}

fn fail_if(condition: bool) -> HandlerResult {
    if condition { Err(retry()) } else { Ok(()) }
}

#[tokio::test(start_paused = true)]
#[ignore = "full tier"]
async fn full_tier_backlog_clears_within_seconds_of_a_short_outage() {
    for kind in ALL {
        let scenario = Scenario::new(kind, |_, now| fail_if(now < 13 * SECOND)).await;
        scenario.publish(0..2000).await;
        let _audit = scenario.start().await;
        assert_eq!(scenario.counts_at(19 * SECOND).await, (2000, 0), "{kind:?}");
    }
}

async fn outage_leaves_no_dead_letter(seconds: u32) {
    for kind in ALL {
        let end = seconds * SECOND;
        let scenario =
            Scenario::new(kind, move |_, now| fail_if((SECOND..end).contains(&now))).await;
        let audit = scenario.start().await;
        scenario.publish_at_rate(0..3 * seconds - 3, 3).await;
        assert!(audit.health().outage && !audit.health().is_healthy());
        assert_eq!(scenario.counts_at(end + 61 * SECOND).await, (3 * seconds - 3, 0), "{kind:?}");
        assert!(audit.health().is_healthy());
    }
}

#[tokio::test(start_paused = true)]
async fn outage_of_eight_minutes_leaves_no_dead_letter() {
    outage_leaves_no_dead_letter(8 * 60).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "full tier"]
async fn full_tier_outage_of_thirty_minutes_leaves_no_dead_letter() {
    outage_leaves_no_dead_letter(30 * 60).await;
}

#[tokio::test(start_paused = true)]
async fn restart_during_an_outage_leaves_no_dead_letter() {
    let scenario = Scenario::new(Kind::Nats, |_, now| fail_if(now < 20 * MINUTE)).await;
    let store = Arc::new(MemoryDedupStore::new(Arc::clone(&scenario.clock)));
    scenario.publish(0..20).await;
    for _ in 0..3 {
        let audit = scenario.start_with(|builder| builder.dedup_store(store.clone())).await;
        sleep(8 * MINUTE).await;
        audit.close(SECOND).await;
    }
    assert_eq!(scenario.counts_at(25 * MINUTE).await, (20, 0));
}

#[tokio::test(start_paused = true)]
#[ignore = "full tier"]
async fn full_tier_thousands_of_bad_events_do_not_delay_healthy_ones() {
    let scenario = Scenario::new(Kind::Nats, |number, _| fail_if(number < 3000)).await;
    scenario.publish(0..3000).await;
    let _audit = scenario.start().await;
    scenario.publish_at_rate(3000..3360, 1).await;
    assert_eq!(scenario.counts_at(370 * SECOND).await, (360, 3000));
    assert_eq!(scenario.max_latency(0), WORK);
}

#[tokio::test(start_paused = true)]
#[ignore = "full tier"]
async fn full_tier_slow_bad_events_delay_healthy_ones_only_with_their_first_attempts() {
    for kind in UNORDERED {
        let mut scenario = Scenario::new(kind, |number, _| fail_if(number < 3000)).await;
        scenario.failure_time = 200 * MILLISECOND;
        scenario.publish(0..3000).await;
        let _audit = scenario.start().await;
        scenario.publish_at_rate(3000..3600, 1).await;
        assert_eq!(scenario.counts_at(12 * MINUTE).await, (600, 3000));
        assert!(scenario.max_latency(0) < 75 * SECOND, "{:?}", scenario.max_latency(0));
        assert_eq!(scenario.max_latency(3100), WORK);
    }
}

#[tokio::test(start_paused = true)]
async fn only_many_bad_events_look_like_an_outage() {
    for (kind, events, max_attempts, minutes) in [
        (Kind::Nats, 7, None, 6),
        (Kind::Nats, 20, None, 44),
        (Kind::Nats, 20, Some(12), 6),
        (Kind::Rabbit, 20, None, 44),
        // The retry times of each key's five events do not add up.
        (Kind::Ordered, 100, None, 44),
        (Kind::OrderedRabbit, 100, None, 44),
    ] {
        let scenario = Scenario::new(kind, |_, _| Err(retry())).await;
        let policy = RetryPolicy { max_attempts, ..RetryPolicy::default() };
        let audit = scenario.start_with(|builder| builder.retry(policy)).await;
        scenario.publish(0..events).await;
        assert_eq!(scenario.counts_at(minutes * MINUTE).await, (0, 0));
        assert_eq!(scenario.counts_at(minutes * MINUTE + 5 * SECOND).await, (0, events.into()));
        assert!(audit.health().is_healthy());
    }
}

#[tokio::test(start_paused = true)]
async fn backlog_passes_at_the_rate_limit_of_another_service() {
    for kind in ALL {
        let calls = Mutex::new(BTreeMap::new());
        let twenty_per_second = move |_, now: Duration| {
            let count = *calls.lock().entry(now.as_secs()).and_modify(|it| *it += 1).or_insert(1);
            if count > 20 { Err(HandlerError::retry_after("busy", SECOND)) } else { Ok(()) }
        };
        let scenario = Scenario::new(kind, twenty_per_second).await;
        scenario.publish(0..600).await;
        let _audit = scenario.start().await;
        assert_eq!(scenario.counts_at(31 * SECOND).await, (600, 0), "{kind:?}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "full tier"]
async fn full_tier_steady_failures_do_not_delay_the_other_events() {
    for kind in UNORDERED {
        let scenario = Scenario::new(kind, |number, _| fail_if(number % 2 == 0)).await;
        let _audit = scenario.start().await;
        scenario.publish_at_rate(0..6 * 480, 6).await;
        // Each bad event leaves after 363 s, so they never fill the window.
        assert_eq!(scenario.counts_at(480 * SECOND + WORK).await, (3 * 480, 3 * 118));
        assert_eq!(scenario.max_latency(0), WORK);
    }
}

#[tokio::test(start_paused = true)]
async fn replicas_with_separate_stores_give_up_within_the_delivery_limit() {
    let scenario = Scenario::new(Kind::Nats, |_, _| Err(retry())).await;
    let _replicas = [scenario.start().await, scenario.start().await, scenario.start().await];
    scenario.publish(0..100).await;
    assert_eq!(scenario.counts_at(44 * MINUTE).await, (0, 0));
    assert_eq!(scenario.counts_at(100 * MINUTE).await, (0, 100));
    for sequence in 1..=100 {
        let admin = scenario.controller.require_log().unwrap();
        let stored = admin.read(StreamName::EventsDead, Position::Sequence(sequence)).await;
        let letter = DeadLetter::parse(&stored.unwrap().unwrap().message).unwrap();
        assert_eq!(letter.reason, DeadLetterReason::MaxAttempts);
    }
}

/// Returns the numbers of the first `count` events of key 0.
fn of_one_key(count: u32) -> impl Iterator<Item = u32> {
    (0..count).map(|index| index * KEYS)
}

#[tokio::test(start_paused = true)]
async fn bad_events_of_one_key_share_their_retry_time() {
    for kind in ORDERED {
        for (has_traffic, minutes) in [(true, 6), (false, 44)] {
            let is_bad = |number| number % KEYS == 0 && number < 100 * KEYS;
            let scenario = Scenario::new(kind, move |number, _| fail_if(is_bad(number))).await;
            scenario.publish(of_one_key(101)).await;
            let _audit = scenario.start().await;
            sleep(MINUTE).await;
            scenario.publish(has_traffic.then_some(1)).await;
            assert_eq!(scenario.counts_at((minutes + 1) * MINUTE).await.1, 100, "{kind:?}");
            assert_eq!(scenario.max_latency(0).as_secs() / 60, u64::from(minutes), "{kind:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "full tier"]
async fn full_tier_key_that_fails_only_sometimes_clears_a_window_in_six_minutes() {
    for (kind, windows) in ORDERED.into_iter().zip([1, 2]) {
        let is_bad = |number| number % (2 * KEYS) == 0;
        let scenario = Scenario::new(kind, move |number, _| fail_if(is_bad(number))).await;
        scenario.publish(of_one_key(600).flat_map(|first| first..first + 3)).await;
        let _audit = scenario.start().await;
        assert_eq!(scenario.counts_at(windows * 7 * MINUTE).await, (1500, 300), "{kind:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn retry_time_is_shared_only_behind_an_exhausted_event() {
    let busy = || Err(HandlerError::retry_after("busy", 10 * SECOND));
    // Each row has the results of one key's events, and the dead letters after seven minutes.
    for (results, max_attempts, dead) in [
        (vec![Err(retry()), Err(retry())], None, 2),
        (vec![Err(retry()), Err(retry())], Some(12), 1),
        (vec![Err(retry()), Ok(()), Err(retry())], None, 2),
        (vec![Err(retry()), busy()], None, 1),
        (vec![Err(HandlerError::reject("invalid")), Err(retry())], None, 1),
    ] {
        let row = format!("{results:?}");
        let events = of_one_key(results.len().try_into().unwrap());
        let rule = move |number, now| {
            fail_if(now < 6 * MINUTE)?;
            results[(number / KEYS) as usize].clone()
        };
        let scenario = Scenario::new(Kind::Ordered, rule).await;
        scenario.publish(events).await;
        let policy = RetryPolicy { max_attempts, ..RetryPolicy::default() };
        let _audit = scenario.start_with(|builder| builder.retry(policy)).await;
        assert_eq!(scenario.counts_at(7 * MINUTE).await.1, dead, "{row}");
    }
}

#[tokio::test(start_paused = true)]
async fn key_that_fails_briefly_a_day_later_gets_no_dead_letter() {
    let day = 24 * 60 * MINUTE;
    let scenario = Scenario::new(Kind::Ordered, move |_, now| fail_if(now < day + MINUTE)).await;
    let _audit = scenario.start().await;
    scenario.publish(of_one_key(3)).await;
    assert_eq!(scenario.counts_at(day).await, (0, 3));
    scenario.publish(of_one_key(10)).await;
    assert_eq!(scenario.counts_at(day + 2 * MINUTE).await, (10, 3));
}

#[tokio::test(start_paused = true)]
async fn lost_channel_does_not_restart_the_retry_time_of_a_key() {
    let scenario = Scenario::new(Kind::OrderedRabbit, |_, _| Err(retry())).await;
    scenario.publish(of_one_key(100)).await;
    let _audit = scenario.start().await;
    assert_eq!(scenario.counts_at(30 * MINUTE).await, (0, 7));
    scenario.channel_lost.notify_waiters();
    assert_eq!(scenario.counts_at(45 * MINUTE).await, (0, 100));
}

#[tokio::test(start_paused = true)]
#[ignore = "full tier"]
async fn full_tier_ordered_module_dead_letters_only_events_older_than_the_retry_time() {
    // The dead letters are those on NATS and on RabbitMQ, whose smaller window shields later events.
    for (failing_keys, minutes, dead) in
        [(1, 8, [18, 18]), (1, 30, [216, 216]), (18, 8, [312, 312]), (KEYS, 60, [2868, 1024])]
    {
        for (kind, dead) in ORDERED.into_iter().zip(dead) {
            let end = minutes * MINUTE;
            let rule = move |number, now| fail_if(number % KEYS < failing_keys && now < end);
            let scenario = Scenario::new(kind, rule).await;
            let _audit = scenario.start().await;
            let events = 3 * 60 * minutes;
            scenario.publish_at_rate(0..events, 3).await;
            let counts = scenario.counts_at(end + 2 * MINUTE).await;
            assert_eq!(counts, (events - dead, u64::from(dead)), "{kind:?}");
        }
    }
}
