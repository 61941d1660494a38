//! Decides when to pull events, and when the subscriber of an ordered consumer may start. No I/O.
//!
//! One pull is outstanding at a time. Events are pulled only while the application is waiting for
//! one, so a busy process leaves the backlog to its replicas. Such a process sends a *keep-alive*
//! instead: a pull whose byte limit is too small for any event. The answer shows that the consumer is
//! still served. After a pull without events, an unordered subscriber is *idle*, and its pulls wait
//! longer.
//!
//! # Ordered consumers (protocol §3)
//!
//! The server *pins* one subscriber, and delivers only to that one while it keeps pulling. The pin
//! alone does not keep order. If a subscriber dies while it holds event 1, its successor can receive
//! event 2 at once, but receives 1 only when the ack wait has expired.
//!
//! A new subscriber therefore *collects* events in its buffer, and passes none to the application. When
//! the size of the buffer equals the consumer's `num_ack_pending`, no other process holds an event. The
//! subscriber then sorts the buffer by stream sequence, and becomes active.
//!
//! ```text
//!                  first delivery                buffer == num_ack_pending
//!   standing by ──────────────────▶ collecting ────────────────────────────▶ active
//!        ▲                           │      ▲                                │    │
//!        │  buffer > num_ack_pending │      └── gap in consumer sequences ───┘    │
//!        ├───────────────────────────┘                                            │
//!        └────────── status 423, 3 s without an answer, or a lost ack ────────────┘
//! ```
//!
//! In the code, standing by is collecting with an empty buffer. The other transitions mean:
//!
//! - A buffer larger than `num_ack_pending` contains events that the predecessor has since settled. The
//!   server does not say which, so the subscriber requeues them all.
//! - A gap in the consumer sequences shows that a delivery was lost, or went to another subscriber.
//! - Status 423 rejects an outdated pin. After 3 s without an answer, the pin may have expired.
//! - An event whose acknowledgement is lost would be redelivered after later ones.
//!
//! Leaving `active` revokes the application's deliveries, so that it starts none of those that wait.
//!
//! Equal numbers can mislead. Suppose that the predecessor holds events 1 and 2, and settles 2 after a
//! copy has reached the buffer. Both numbers are then one, although event 1 is missing. [`Tally`]
//! detects that possibility, and the subscriber then requeues the buffer and collects again.
//!
//! Each loss of the pin requeues the subscriber's events, which counts towards their delivery limit.
//! While the server answers too slowly to keep a pin, a subscriber that is standing by therefore sends
//! only keep-alives.

use std::cmp::Ordering;
use std::time::Duration;

use mesh_core::topology::AckMetadata;
use serde::Serialize;
use tokio::time::Instant;

/// How long a pull waits on the server, and the interval between keep-alives.
pub(super) const EXPIRY: Duration = Duration::from_secs(1);
/// How long an idle subscriber's pull waits. Until it expires, it can take an event for a dead client.
pub(super) const IDLE_EXPIRY: Duration = Duration::from_secs(4);
/// How long the server keeps a pin without a pull.
pub(crate) const PIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay after a refused pull, and between pulls that collect only new events.
pub(super) const PACE: Duration = Duration::from_millis(250);
/// An empty pull is answered after [`EXPIRY`] plus a round trip, which must stay within the pin.
const MAX_ROUND_TRIP: Duration = PIN_TIMEOUT.saturating_sub(EXPIRY).saturating_sub(PROMPT);
const MAX_BATCH: usize = 256;
/// Keeps a batch of large events from outlasting its pull.
const MAX_BATCH_BYTES: usize = 4 << 20;
/// An event that stays in the buffer for longer shows that the batch is too large.
const PROMPT: Duration = Duration::from_millis(50);
/// The statuses of a pull that has waited for [`EXPIRY`], and of one with an outdated pin.
const EXPIRED: u16 = 408;
const PIN_REJECTED: u16 = 423;
/// The description of a status, up to the limit that the pull has exceeded.
const BATCH_REFUSED: &str = "Exceeded MaxRequestBatch of ";

/// The body of a pull request.
#[derive(Debug, Serialize)]
pub(super) struct Pull {
    /// The last token of the reply address.
    #[serde(skip)]
    pub(super) number: u64,
    batch: usize,
    /// In nanoseconds.
    expires: u128,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_bytes: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    group: Option<String>,
    #[serde(rename = "id", skip_serializing_if = "Option::is_none")]
    pin: Option<String>,
}

/// The deliveries that the subscriber holds.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Held {
    pub(super) buffered: usize,
    pub(super) by_application: usize,
    /// How many more the application accepts, or 0 if it is not waiting for a delivery.
    pub(super) wanted: usize,
}

/// What the subscriber must do after a change of state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Sort the buffer by stream sequence, and pass it to the application.
    Start,
    /// Revoke the application's deliveries, and keep the buffer.
    Revoke,
    /// Revoke the application's deliveries, and requeue the buffer.
    StandBy,
    /// Read the consumer's settings again.
    Refresh,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// `credit` is the size of the next pull. Each count of the unacknowledged events allows one.
    Collecting { credit: usize },
    /// The only phase of an unordered consumer.
    Active,
}

/// What the server did with the latest pull that has an outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// It refused or lost the pull, or the session is new.
    Unserved,
    Served,
    /// The pull asked for events, and expired without any.
    Empty,
}

/// Tracks whether every buffered event is certain to be unacknowledged.
#[derive(Debug, Default)]
struct Tally {
    /// What `num_ack_pending` is if nothing has been settled since the last count. Unknown after a
    /// gap in the consumer sequences.
    expected: Option<usize>,
    has_redelivery: bool,
    may_be_stale: bool,
}

#[derive(Debug)]
pub(super) struct Puller {
    /// The priority group, if the consumer is ordered.
    group: Option<String>,
    pin: Option<String>,
    /// The number of the first pull that carries `pin`.
    pinned_from: u64,
    latency: Latency,
    phase: Phase,
    tally: Tally,
    /// Grows while the application keeps up, so that only a fast subscriber reads ahead.
    batch: usize,
    /// The server's `max_request_batch`, once it has refused a larger pull.
    max_batch: usize,
    last_delivery: Option<AckMetadata>,

    /// The number of the latest pull, and the time at which it was sent.
    number: u64,
    sent_at: Instant,
    expiry: Duration,
    /// The number of events that the latest pull asked for, and how many it may still deliver.
    requested: usize,
    remaining: usize,
    outcome: Outcome,
    paused_until: Instant,
    answered_at: Instant,
}

/// Decides from pings whether the server is too slow for a pin. Each relapse makes it wait for more
/// fast pings, so that a latency that comes and goes does not use up deliveries.
#[derive(Debug, Default)]
struct Latency {
    is_slow: bool,
    was_last_ping_slow: bool,
    /// The number of consecutive fast pings, and how many end the slow state.
    fast: u32,
    required: u32,
}

impl Latency {
    const MAX_REQUIRED: u32 = 30;
    /// The number of consecutive fast pings after which the server is stable.
    const STABLE: u32 = 120;

    fn record(&mut self, round_trip: Duration) {
        let is_fast = round_trip <= MAX_ROUND_TRIP;
        let follows_slow_ping = std::mem::replace(&mut self.was_last_ping_slow, !is_fast);
        if is_fast {
            self.fast += 1;
            self.is_slow &= self.fast < self.required;
            if self.fast == Self::STABLE {
                *self = Self::default();
            }
            return;
        }
        self.fast = 0;
        // One slow ping is only a pause.
        if follows_slow_ping && !self.is_slow {
            self.is_slow = true;
            self.required = (self.required * 4).clamp(1, Self::MAX_REQUIRED);
        }
    }
}

impl Puller {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            group: None,
            pin: None,
            pinned_from: 0,
            latency: Latency::default(),
            phase: Phase::Active,
            tally: Tally::default(),
            batch: 1,
            max_batch: usize::MAX,
            last_delivery: None,
            number: 0,
            sent_at: now,
            expiry: EXPIRY,
            requested: 0,
            remaining: 0,
            outcome: Outcome::Unserved,
            paused_until: now,
            answered_at: now,
        }
    }

    /// Returns whether the application may receive the buffered events.
    pub(super) fn is_active(&self) -> bool {
        self.phase == Phase::Active
    }

    /// Returns whether events may still arrive for the latest pull.
    pub(super) fn is_outstanding(&self) -> bool {
        self.remaining > 0
    }

    /// Returns whether the latest pull is part of a steady flow of events.
    pub(super) fn is_receiving(&self, now: Instant) -> bool {
        self.batch > 1 && self.silence(now) < PROMPT
    }

    /// Returns whether the latest answer shows that the consumer exists and has a leader.
    pub(super) fn is_served(&self) -> bool {
        self.outcome != Outcome::Unserved
    }

    /// Returns how long the latest pull waits on the server.
    pub(super) fn expiry(&self) -> Duration {
        self.expiry
    }

    pub(super) fn pin(&self) -> Option<&str> {
        self.pin.as_deref()
    }

    pub(super) fn last_delivery(&self) -> Option<AckMetadata> {
        self.last_delivery
    }

    /// Returns the time since the server last served a pull.
    pub(super) fn silence(&self, now: Instant) -> Duration {
        now.duration_since(self.answered_at)
    }

    /// Records how long a round trip to the consumer took.
    pub(super) fn pinged(&mut self, time: Duration) {
        self.latency.record(time);
    }

    /// Returns whether an ordered subscriber waits for a faster server.
    pub(super) fn is_too_slow(&self) -> bool {
        !self.is_active() && self.latency.is_slow
    }

    /// Follows the consumer's settings.
    pub(super) fn set_group(&mut self, group: Option<String>) -> Option<Action> {
        if self.group == group {
            return None;
        }
        self.group = group;
        self.pin = None;
        self.phase = Phase::Active;
        self.stand_by().or(Some(Action::Start))
    }

    /// Gives up the turn of an ordered subscriber. The pin is kept until the server rejects it.
    pub(super) fn stand_by(&mut self) -> Option<Action> {
        self.group.as_ref()?;
        self.phase = Phase::Collecting { credit: 0 };
        self.tally = Tally { expected: self.tally.expected, ..Tally::default() };
        Some(Action::StandBy)
    }

    /// Returns the keep-alive with which a session starts. Earlier pulls ended with their session.
    pub(super) fn restart(&mut self, now: Instant) -> Pull {
        self.answered_at = now;
        self.outcome = Outcome::Unserved;
        self.pull(0, now)
    }

    /// Returns the pull that is due, if any.
    pub(super) fn next_pull(&mut self, held: Held, now: Instant) -> Option<Pull> {
        let is_awaiting_answer = self.is_outstanding() && now < self.lost_at();
        if is_awaiting_answer || now < self.paused_until {
            return None;
        }
        // A lost keep-alive shows only in the silence.
        if self.is_outstanding() || self.silence(now) > PIN_TIMEOUT {
            self.outcome = Outcome::Unserved;
        }
        let batch = match self.phase {
            Phase::Active if held.buffered == 0 => self.batch.min(held.wanted),
            Phase::Active => 0,
            // A copy of a running event would be counted even after its acknowledgement.
            Phase::Collecting { .. } if held.by_application > 0 => 0,
            Phase::Collecting { .. } if held.buffered == 0 && self.is_too_slow() => {
                // A replica may have a faster connection.
                self.pin = None;
                0
            }
            Phase::Collecting { .. } if held.buffered == 0 => held.wanted.min(1),
            Phase::Collecting { credit } => {
                self.phase = Phase::Collecting { credit: 0 };
                credit
            }
        };
        let needs_keep_alive = now >= self.sent_at + EXPIRY;
        (batch > 0 || needs_keep_alive).then(|| self.pull(batch.min(self.max_batch), now))
    }

    /// Returns when a pull is due, unless the state changes before.
    pub(super) fn next_deadline(&self, now: Instant) -> Instant {
        if self.is_outstanding() {
            self.lost_at()
        } else if now < self.paused_until {
            self.paused_until
        } else {
            self.sent_at + EXPIRY
        }
    }

    /// Returns when an unfinished pull counts as lost, as it is after a change of leader.
    fn lost_at(&self) -> Instant {
        (self.sent_at + self.expiry).max(self.answered_at) + EXPIRY
    }

    /// Records a pull for `batch` events, or a keep-alive for 0.
    fn pull(&mut self, batch: usize, now: Instant) -> Pull {
        self.number += 1;
        self.sent_at = now;
        self.requested = batch;
        self.remaining = batch;
        // An ordered subscriber would lose its pin.
        let is_idle = self.outcome == Outcome::Empty && batch > 0 && self.group.is_none();
        self.expiry = if is_idle { IDLE_EXPIRY } else { EXPIRY };
        Pull {
            number: self.number,
            batch: batch.max(1),
            expires: self.expiry.as_nanos(),
            max_bytes: match batch {
                0 => Some(1),
                1 => None,
                _ => Some(MAX_BATCH_BYTES),
            },
            group: self.group.clone(),
            pin: self.pin.clone(),
        }
    }

    /// Records a delivery with the given `Nats-Pin-Id`.
    pub(super) fn delivered(
        &mut self,
        metadata: AckMetadata,
        pin: Option<&str>,
        now: Instant,
    ) -> Option<Action> {
        self.answered_at = now;
        self.outcome = Outcome::Served;
        self.remaining = self.remaining.saturating_sub(1);
        let previous = self.last_delivery.replace(metadata);
        self.group.as_ref()?;
        if self.pin.is_none() {
            self.pin = pin.map(str::to_owned);
            self.pinned_from = self.number + 1;
        }
        let expected = previous.and_then(|previous| previous.consumer_sequence.checked_add(1));
        let is_next = expected == Some(metadata.consumer_sequence);
        let is_new = metadata.delivered == 1;
        self.tally.has_redelivery |= !is_new;
        self.tally.expected =
            self.tally.expected.filter(|_| is_next).map(|count| count + usize::from(is_new));
        if !self.is_active() || is_next {
            return None;
        }
        // A delivery was lost, or went to another subscriber.
        self.phase = Phase::Collecting { credit: 0 };
        Some(Action::Revoke)
    }

    /// Records that the application took an event that had been buffered for `waited`.
    pub(super) fn taken(&mut self, waited: Duration) {
        let batch = if waited < PROMPT { self.batch + 1 } else { self.batch - 1 };
        self.batch = batch.clamp(1, MAX_BATCH);
    }

    /// Records the status with which the server ended the pull `number`.
    pub(super) fn ended(
        &mut self,
        number: u64,
        status: u16,
        description: &str,
        now: Instant,
    ) -> Option<Action> {
        if let Some(Ok(limit @ 1..)) = description.strip_prefix(BATCH_REFUSED).map(str::parse) {
            self.max_batch = limit;
        }
        let is_size_limit = description.contains("Exceeds MaxBytes");
        let was_served = matches!(status, EXPIRED | PIN_REJECTED) || is_size_limit;
        if was_served {
            self.answered_at = now;
        }
        // A slow server's answers all arrive after the next pull.
        let rejects_pin =
            status == PIN_REJECTED && self.pin.is_some() && number >= self.pinned_from;
        let is_superseded = number != self.number && !rejects_pin;
        // A filled pull ends with its last delivery. This status can arrive before that, because a
        // cluster holds each delivery back until the consumer's replicas have recorded it.
        let is_filled = description == "Batch Completed";
        if is_superseded || is_filled {
            return None;
        }
        self.outcome = match status {
            EXPIRED if self.is_outstanding() && self.remaining == self.requested => Outcome::Empty,
            _ if was_served => Outcome::Served,
            _ => Outcome::Unserved,
        };
        // The batch was not filled, so the next one starts small.
        if std::mem::take(&mut self.remaining) > 0 {
            self.batch = 1;
        }
        if status == PIN_REJECTED {
            self.pin = None;
            return self.stand_by();
        }
        if was_served {
            return None;
        }
        self.paused_until = now + PACE;
        Some(Action::Refresh)
    }

    /// Compares the buffer with the server's `num_ack_pending`. No delivery may have arrived since
    /// that number was requested.
    pub(super) fn counted(&mut self, ack_pending: usize, held: Held) -> Option<Action> {
        if self.is_active() || held.buffered == 0 || held.by_application > 0 {
            return None;
        }
        let is_unchanged = self.tally.expected.replace(ack_pending) == Some(ack_pending);
        self.tally.may_be_stale |= self.tally.has_redelivery && !is_unchanged;
        // Requeuing uses up a delivery of each event, so a larger buffer is requeued only at the end.
        if self.tally.may_be_stale && (held.buffered == 1 || held.buffered == ack_pending) {
            return self.stand_by();
        }
        match held.buffered.cmp(&ack_pending) {
            Ordering::Equal => {
                self.tally.expected = None;
                self.phase = Phase::Active;
                Some(Action::Start)
            }
            // The predecessor has settled some of these events, and the server does not say which.
            Ordering::Greater => self.stand_by(),
            // Redeliveries come first, so more may be ready.
            Ordering::Less if self.last_delivery.is_some_and(|last| last.delivered > 1) => {
                let credit = (ack_pending - held.buffered).min(MAX_BATCH);
                self.phase = Phase::Collecting { credit };
                None
            }
            Ordering::Less => {
                self.phase = Phase::Collecting { credit: 1 };
                self.paused_until = self.sent_at + PACE;
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn buffered(buffered: usize) -> Held {
        Held { buffered, by_application: 0, wanted: 1000 }
    }

    fn delivery(consumer_sequence: u64, delivered: u64) -> AckMetadata {
        AckMetadata { delivered, stream_sequence: 1, consumer_sequence, time: 0, pending: 0 }
    }

    /// Returns an ordered subscriber that has received one new event.
    fn collecting(now: Instant) -> Puller {
        let mut puller = Puller::new(now);
        puller.set_group(Some("ordered".to_owned()));
        puller.next_pull(buffered(0), now).unwrap();
        puller.delivered(delivery(1, 1), Some("pin"), now);
        puller
    }

    #[test]
    fn batch_stays_within_a_limit_that_the_server_has_named() {
        let now = Instant::now();
        let mut puller = Puller::new(now);
        puller.ended(0, 409, "Exceeded MaxRequestBatch of 2", now);
        (0..5).for_each(|_| puller.taken(Duration::ZERO));
        assert_eq!(puller.next_pull(buffered(0), now + PACE).unwrap().batch, 2);
    }

    #[test]
    fn batch_follows_the_speed_of_the_application() {
        let now = Instant::now();
        let mut puller = Puller::new(now);
        (0..7).for_each(|_| puller.taken(Duration::ZERO));
        puller.taken(PROMPT);
        let pull = puller.next_pull(buffered(0), now).unwrap();
        assert_eq!(pull.batch, 7);
        assert!(puller.next_pull(buffered(0), now).is_none());

        puller.ended(pull.number, 408, "Request Timeout", now);
        assert!(puller.next_pull(Held::default(), now).is_none());
        assert_eq!(puller.next_pull(Held::default(), now + EXPIRY).unwrap().max_bytes, Some(1));
        assert_eq!(puller.next_pull(buffered(0), now + EXPIRY).unwrap().batch, 1);
    }

    #[test]
    fn only_an_unordered_pull_that_follows_an_empty_one_waits_longer() {
        let now = Instant::now();
        let expiry = |puller: &mut Puller, at| {
            puller.next_pull(buffered(0), at).map(|pull| pull.expires / 1_000_000_000)
        };
        let after_empty_pull = |group| {
            let mut puller = Puller::new(now);
            puller.set_group(group);
            assert_eq!(expiry(&mut puller, now), Some(1));
            puller.ended(1, EXPIRED, "", now);
            puller
        };
        assert_eq!(expiry(&mut after_empty_pull(Some("ordered".into())), now), Some(1));

        let mut puller = after_empty_pull(None);
        assert_eq!(expiry(&mut puller, now), Some(4));
        puller.delivered(delivery(1, 1), None, now);
        assert_eq!(expiry(&mut puller, now), Some(1));

        // A pull is lost one second after its expiry.
        let mut puller = after_empty_pull(None);
        assert_eq!(expiry(&mut puller, now), Some(4));
        assert_eq!(expiry(&mut puller, now + IDLE_EXPIRY + PACE), None);
        assert!(puller.is_served());
        assert_eq!(expiry(&mut puller, now + IDLE_EXPIRY + EXPIRY), Some(1));
        assert!(!puller.is_served());
    }

    #[test]
    fn completion_that_overtakes_its_deliveries_does_not_delay_the_next_pull() {
        let now = Instant::now();
        let mut puller = Puller::new(now);
        puller.taken(Duration::ZERO);
        let pull = puller.next_pull(buffered(0), now).unwrap();
        puller.delivered(delivery(1, 1), None, now);
        assert_eq!(puller.ended(pull.number, 409, "Batch Completed", now), None);
        assert!(puller.is_outstanding());

        puller.delivered(delivery(2, 1), None, now);
        assert_eq!(puller.next_pull(buffered(0), now).unwrap().batch, 2);
    }

    #[test]
    fn takeover_waits_for_every_unacknowledged_event() {
        let now = Instant::now();
        let mut puller = collecting(now);
        assert_eq!(puller.counted(10, buffered(1)), None);
        assert!(puller.next_pull(buffered(1), now).is_none());
        assert_eq!(puller.next_pull(buffered(1), now + PACE).unwrap().batch, 1);

        puller.delivered(delivery(2, 2), Some("forged"), now + PACE);
        assert_eq!(puller.counted(10, buffered(2)), None);
        let pull = puller.next_pull(buffered(2), now + PACE).unwrap();
        assert_eq!((pull.batch, pull.pin.as_deref()), (8, Some("pin")));

        assert_eq!(puller.counted(10, Held { by_application: 1, ..buffered(10) }), None);
        assert_eq!(puller.counted(9, buffered(10)), Some(Action::StandBy));
        assert_eq!(puller.counted(9, buffered(9)), Some(Action::Start));
    }

    #[test]
    fn late_ack_of_a_buffered_event_does_not_hide_a_missing_one() {
        let now = Instant::now();
        let mut puller = collecting(now);
        puller.counted(3, buffered(1));
        puller.delivered(delivery(2, 2), None, now);
        assert_eq!(puller.counted(2, buffered(2)), Some(Action::StandBy));

        puller.delivered(delivery(3, 2), None, now);
        assert_eq!(puller.counted(2, buffered(1)), None);
        puller.delivered(delivery(4, 2), None, now);
        assert_eq!(puller.counted(2, buffered(2)), Some(Action::Start));
    }

    #[test]
    fn subscriber_that_loses_its_turn_to_a_slow_server_takes_no_more_events() {
        let now = Instant::now();
        let mut puller = collecting(now);
        let rejected = puller.next_pull(buffered(1), now + EXPIRY).unwrap();
        puller.next_pull(buffered(1), now + 2 * EXPIRY).unwrap();
        assert_eq!(puller.ended(rejected.number, 423, "", now), Some(Action::StandBy));

        puller.pinged(PIN_TIMEOUT);
        puller.pinged(PIN_TIMEOUT);
        assert_eq!(puller.next_pull(buffered(0), now + 3 * EXPIRY).unwrap().max_bytes, Some(1));
        puller.pinged(EXPIRY);
        assert_eq!(puller.next_pull(buffered(0), now + 3 * EXPIRY).unwrap().max_bytes, None);
    }

    #[test]
    fn each_relapse_requires_more_fast_pings_until_the_server_is_stable() {
        let mut latency = Latency::default();
        for (calm, required) in [(0, 1), (0, 4), (0, 16), (0, 30), (Latency::STABLE, 1)] {
            (0..calm).for_each(|_| latency.record(PROMPT));
            (0..2).for_each(|_| latency.record(PIN_TIMEOUT));
            for _ in 0..required {
                assert!(latency.is_slow);
                latency.record(PROMPT);
            }
            assert!(!latency.is_slow);
        }
    }

    #[test]
    fn gap_or_rejected_pin_ends_the_turn() {
        let now = Instant::now();
        let mut puller = collecting(now);
        puller.counted(1, buffered(1));
        assert_eq!(puller.delivered(delivery(2, 1), None, now), None);
        assert_eq!(puller.delivered(delivery(4, 1), None, now), Some(Action::Revoke));
        assert!(!puller.is_active());

        puller.counted(2, buffered(2));
        assert_eq!(puller.ended(puller.number, 423, "", now), Some(Action::StandBy));
        assert!(!puller.is_active() && puller.pin().is_none());
    }
}
