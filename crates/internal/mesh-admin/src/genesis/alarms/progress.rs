//! The alarm about a consumer that is not making progress.

use std::time::Duration;

use mesh_core::event::{DeliverySettings, Rate, RetryPolicy};
use mesh_core::topology::{ConsumerConfig, ConsumerRef, StreamName};

use crate::genesis::alarm::{Alarm, AlarmKind as Kind};
use crate::genesis::resources::{ConsumerStatus, percent};

/// How long an event may wait before its consumer is examined.
const STALL_TIME: Duration = Duration::from_secs(30);
/// The broker cannot tell a long job from a hung one. These are the times after which it counts as
/// hung: if other events wait for it, and otherwise.
const BLOCKING_TIME: Duration = Duration::from_secs(5 * 60);
const OVERDUE_TIME: Duration = Duration::from_secs(15 * 60);
/// The number of events that must be affected before the module is suspected rather than the events.
/// The SDK recognises an outage by the same number.
const OUTAGE_EVENTS: u64 = 8;
/// The times without a success after which such retries are a warning, and then critical.
const FAILING_TIME: Duration = Duration::from_secs(60);
const OUTAGE_TIME: Duration = Duration::from_secs(5 * 60);
/// How much longer than its settings allow for one event a module must be silent to count as stalled.
const STALL_MARGIN: Duration = Duration::from_secs(60);
pub(super) const PAUSED_HINT: &str =
    "mesh pauses no consumer; resume it with `nats consumer resume`";

/// Describes the process that receives from a consumer.
pub(super) fn subscriber(reference: &ConsumerRef) -> String {
    match reference.stream {
        // The name of an event consumer need not be that of its current module or node.
        StreamName::Events => format!("the module that reads {}", reference.display_name()),
        StreamName::Nodes => format!("the host of {}", reference.consumer),
        StreamName::Builds => "a builder".to_owned(),
        _ => "the controller".to_owned(),
    }
}

/// The inputs for deciding whether a consumer is making progress.
pub(crate) struct Progress<'a> {
    pub(crate) status: &'a ConsumerStatus,
    pub(crate) config: ConsumerConfig,
    /// The time since the latest acknowledgement, if the broker reports one.
    pub(crate) since_ack: Option<Duration>,
    /// See [`AckFloor::retrying`](mesh_core::port::AckFloor::retrying).
    pub(crate) is_retrying: bool,
    /// The module's settings, if its manifest is known.
    pub(crate) delivery: Option<DeliverySettings>,
}

impl Progress<'_> {
    pub(crate) fn alarm(&self) -> Option<Alarm> {
        let mut alarm = self.condition()?;
        if let Some(event) = &self.status.oldest_event {
            alarm.message += &format!("; the oldest is {event}");
        }
        Some(alarm.about(self.status.consumer.display_name()))
    }

    fn condition(&self) -> Option<Alarm> {
        let status = self.status;
        let consumer = status.consumer.display_name();
        let subscriber = subscriber(&status.consumer);
        let pending = status.pending.filter(|pending| *pending > 0)?;
        if status.paused {
            return Some(Alarm::new(
                Kind::NoSubscriber,
                format!("consumer {consumer} has {pending} pending messages and is paused"),
                PAUSED_HINT,
            ));
        }
        // A host may still be starting. If it stays away, the controller reports a quiet node.
        if status.has_subscriber == Some(false) && status.consumer.stream != StreamName::Nodes {
            return Some(Alarm::new(
                Kind::NoSubscriber,
                format!("consumer {consumer} has {pending} pending messages and no subscriber"),
                format!(
                    "check that {subscriber} is running and connected, and not paused by a slow broker"
                ),
            ));
        }
        let (kind, condition) = self.describe(self.delay(pending)?, pending);
        let hint = match kind {
            Kind::SlowEvent => {
                format!("unless its jobs take that long, check the log of {subscriber}")
            }
            _ if self.config.ordered => format!(
                "check the log of {subscriber} for a slow or failing key; a larger `max_in_flight` \
                 lets other keys pass a longer burst"
            ),
            _ => format!(
                "check the log of {subscriber} for slow, failing or crashing handlers, and that it runs the \
                 current manifest"
            ),
        };
        Some(Alarm::new(kind, format!("consumer {consumer} {condition}"), hint))
    }

    /// Returns whether the module only retries events, and has finished none for a while.
    pub(crate) fn is_failing(&self) -> bool {
        self.is_retrying && self.may_be_failing()
    }

    /// Like [`is_failing`](Self::is_failing), apart from what the broker shows only at some moments.
    pub(crate) fn may_be_failing(&self) -> bool {
        // Jobs that a restart has interrupted look like retries, so a module with long ones is exempt.
        let has_long_jobs = self.delivery.is_some_and(|it| it.handler_timeout > OUTAGE_TIME);
        !has_long_jobs
            && self.status.redelivered >= Some(OUTAGE_EVENTS)
            && self.stalled_for() >= STALL_TIME
    }

    /// The age of the oldest unfinished event, which is zero if the broker does not report it.
    fn age(&self) -> Duration {
        Duration::from_secs(self.status.oldest_unsettled_seconds.unwrap_or(0))
    }

    /// The time for which events have waited, and none has been finished, beyond what a rate explains.
    fn stalled_for(&self) -> Duration {
        let silence = self.since_ack.map_or(self.age(), |elapsed| elapsed.min(self.age()));
        silence.saturating_sub(self.rate().map_or(Duration::ZERO, Rate::interval))
    }

    fn rate(&self) -> Option<Rate> {
        self.delivery?.rate
    }

    /// Finds out why a consumer that has a subscriber is late.
    fn delay(&self, pending: u64) -> Option<Delay> {
        let Self { status, config, delivery, .. } = self;
        let in_flight = status.in_flight.unwrap_or(0);
        let has_waiting = pending > in_flight;
        // This alone proves no failure, because a busy process hands back events that it cannot start.
        let redelivered = status.redelivered.unwrap_or(0);
        // A process refills its window in batches, so a full one is rarely at its limit.
        let is_full = has_waiting && percent(in_flight, config.max_ack_pending as u64) >= 50;
        // Events in flight can be waiting too: for their key, for a handler or for a retry.
        let is_blocking = has_waiting || in_flight > 1 && (config.ordered || redelivered > 0);
        let stalled_for = self.stalled_for();
        // A backlog is the purpose of a rate.
        if self.rate().is_some() && stalled_for < STALL_TIME {
            return None;
        }
        let is_overdue =
            delivery.is_some_and(|it| stalled_for >= longest_silence(&it) + STALL_MARGIN);

        let rules = [
            (Delay::Failing, self.is_failing() && stalled_for >= FAILING_TIME),
            (Delay::Overdue, is_overdue && pending >= OUTAGE_EVENTS),
            (Delay::BusyKey, is_full && config.ordered && stalled_for < STALL_TIME),
            (Delay::FullWindow, is_full && (config.ordered || redelivered * 2 > in_flight)),
            (Delay::Blocked, is_blocking && stalled_for >= STALL_TIME),
            (Delay::OldEvent, self.age() >= STALL_TIME * 2),
        ];
        let first = rules.into_iter().find_map(|(delay, applies)| applies.then_some(delay));
        first.filter(|_| self.age() >= STALL_TIME)
    }

    fn describe(&self, delay: Delay, pending: u64) -> (Kind, String) {
        let in_flight = self.status.in_flight.unwrap_or(0);
        let waiting = pending.saturating_sub(in_flight);
        let full =
            format!("has a full `max_in_flight` window: {waiting} events wait behind {in_flight}");
        let stalled_for = self.stalled_for();
        let unfinished =
            format!("has finished none of its {pending} events for {} s", stalled_for.as_secs());
        let retried = self.status.redelivered.unwrap_or(0);
        let failing = format!("is failing: it {unfinished}, and keeps retrying {retried}");
        let old = format!("has not finished an event from {} s ago", self.age().as_secs());
        match delay {
            Delay::Failing if stalled_for < OUTAGE_TIME => (Kind::Backlog, failing),
            Delay::Failing => (Kind::Stalled, failing),
            Delay::Overdue => (Kind::Stalled, unfinished),
            Delay::BusyKey => {
                (Kind::Backlog, format!("{full}, so one busy key can delay all others"))
            }
            Delay::FullWindow => (Kind::Backlog, full),
            Delay::Blocked if stalled_for < BLOCKING_TIME => (Kind::SlowEvent, unfinished),
            Delay::Blocked => (Kind::Backlog, unfinished),
            Delay::OldEvent if self.age() < OVERDUE_TIME => (Kind::SlowEvent, old),
            Delay::OldEvent => (Kind::Backlog, old),
        }
    }
}

/// Why a consumer is late, once its oldest event has waited for 30 s. The first row that applies wins.
///
/// | Delay | Evidence | Alarm |
/// |---|---|---|
/// | `Failing` | Eight events are retried, and none is finished for 1 min | Warning, and critical after 5 min |
/// | `Overdue` | Eight events wait for longer than the module's settings explain | Critical |
/// | `BusyKey` | An ordered module's window is full, but it finishes events | Warning |
/// | `FullWindow` | The window is full of retries, or of an ordered module's events | Warning |
/// | `Blocked` | Events wait for others, and none is finished for 30 s | Note, and a warning after 5 min |
/// | `OldEvent` | One event is 1 min old | Note, and a warning after 15 min |
///
/// `Overdue` finds the modules whose retries the broker does not see: ordered ones, and those that
/// fail slowly.
#[derive(Clone, Copy)]
enum Delay {
    Failing,
    Overdue,
    BusyKey,
    FullWindow,
    Blocked,
    OldEvent,
}

/// Returns for how long one event can keep a working module from finishing any: as a long job, or by
/// holding up an ordered module's only key while it is retried.
fn longest_silence(delivery: &DeliverySettings) -> Duration {
    let attempts = delivery.retry.max_attempts.unwrap_or(RetryPolicy::DEFAULT_ATTEMPTS);
    let retries = (1..attempts).map(|attempt| delivery.retry.delay_after(attempt));
    let blocked = if delivery.ordered { retries.sum() } else { Duration::ZERO };
    blocked.max(delivery.handler_timeout).max(OUTAGE_TIME)
}

#[cfg(test)]
mod tests {
    use mesh_testkit::fixtures::consumer;

    use super::*;
    use crate::genesis::Severity::{Critical, Info, Warning};

    fn status(pending: u64, in_flight: u64, redelivered: u64, age: u64) -> ConsumerStatus {
        ConsumerStatus {
            consumer: consumer(StreamName::Events, "n1_mail"),
            exists: true,
            pending: Some(pending),
            in_flight: Some(in_flight),
            redelivered: Some(redelivered),
            deliveries: None,
            oldest_event: Some("e1".to_owned()),
            is_unanswered: false,
            has_subscriber: Some(in_flight > 0),
            paused: false,
            failing: false,
            dead_letters: None,
            oldest_unsettled_seconds: Some(age),
        }
    }

    fn progress(status: &ConsumerStatus, ordered: bool) -> Progress<'_> {
        let config = ConsumerConfig { ordered, ..ConsumerConfig::for_stream(StreamName::Events) };
        Progress { status, config, since_ack: None, is_retrying: false, delivery: None }
    }

    #[test]
    fn backlog_of_a_module_with_a_rate_is_reported_only_if_it_stops_moving() {
        let status = status(5000, 1, 0, 3600);
        let mut delivery = DeliverySettings::default();
        delivery.rate = Some(Rate::per_minute(1));
        for (since_ack, is_reported) in [(0, false), (89, false), (90, true)] {
            let since_ack = Some(Duration::from_secs(since_ack));
            let progress =
                Progress { delivery: Some(delivery), since_ack, ..progress(&status, false) };
            assert_eq!(progress.alarm().is_some(), is_reported, "{since_ack:?}");
        }
    }

    #[test]
    fn module_that_finishes_nothing_becomes_critical_unless_one_event_or_a_long_job_explains_it() {
        let default = DeliverySettings::default();
        let [mut long, mut ordered] = [default; 2];
        long.handler_timeout = Duration::from_secs(3600);
        ordered.ordered = true;
        let mut patient = ordered;
        patient.retry.max_attempts = Some(30);
        // Events, whether the broker sees retries, the settings, and seconds since the last ack.
        for (events, is_retrying, delivery, since_ack, expected) in [
            (8, true, default, 59, Info),
            (8, true, default, 60, Warning),
            (8, true, default, 300, Critical),
            (1, true, default, 500, Info),
            (8, true, long, 500, Warning),
            (8, false, default, 299, Info),
            (8, false, default, 360, Critical),
            (8, false, ordered, 422, Warning),
            (8, false, ordered, 423, Critical),
            (8, false, patient, 500, Warning),
        ] {
            let status = status(events, events, events, 500);
            let progress = Progress {
                is_retrying,
                delivery: Some(delivery),
                since_ack: Some(Duration::from_secs(since_ack)),
                ..progress(&status, false)
            };
            let alarm = progress.alarm().unwrap();
            assert_eq!(alarm.severity, expected, "{alarm:?}");
            assert_eq!(progress.is_failing(), is_retrying && events == 8 && delivery == default);
        }
    }

    #[test]
    fn progress_alarm_distinguishes_stalled_from_busy_consumers() {
        // Ordered, pending, in flight, redelivered, oldest event's age, seconds since the last ack.
        for (ordered, pending, in_flight, redelivered, age, since_ack, expected) in [
            (false, 900, 0, 0, 5, Some(1), Some((Critical, "no subscriber"))),
            (false, 9000, 4096, 0, 59, Some(1), None),
            (false, 9000, 4096, 0, 29, None, None),
            (false, 9000, 4096, 4000, 30, Some(1), Some((Warning, "`max_in_flight`"))),
            (true, 9000, 4000, 0, 30, Some(0), Some((Warning, "one busy key"))),
            (true, 9000, 4096, 0, 30, None, Some((Warning, "4904 events wait behind 4096"))),
            (false, 900, 70, 0, 500, Some(150), Some((Info, "none of its 900 events for 150 s"))),
            (false, 900, 70, 0, 500, Some(300), Some((Warning, "none of its 900"))),
            (true, 2, 2, 2, 300, None, Some((Warning, "none of its 2"))),
            (false, 1, 1, 0, 150, Some(1), Some((Info, "from 150 s ago"))),
            (false, 1, 1, 0, 900, None, Some((Warning, "from 900 s ago"))),
            (false, 18, 18, 14, 400, Some(100), Some((Info, "none of its 18"))),
            (false, 2, 2, 2, 300, None, Some((Warning, "for 300 s; the oldest is e1"))),
        ] {
            let status = status(pending, in_flight, redelivered, age);
            let since_ack = since_ack.map(Duration::from_secs);
            let alarm = Progress { since_ack, ..progress(&status, ordered) }.alarm();
            assert_eq!(alarm.as_ref().map(|it| it.severity), expected.map(|it| it.0), "{status:?}");
            if let Some((alarm, (_, part))) = alarm.zip(expected) {
                assert!(alarm.message.contains(part), "{alarm:?}");
            }
        }
    }
}
