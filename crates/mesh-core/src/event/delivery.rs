//! How a module's events are delivered and retried.

use std::time::Duration;

use super::Rate;
use crate::time::Backoff;
use crate::topology::{ConsumerConfig, StreamName};

/// A standby waits this long for the events of a process that was killed.
const ORDERED_ACK_WAIT: Duration = Duration::from_secs(5);

/// How a module's events are delivered and retried (protocol §3). A manifest sets these in its
/// `[delivery]` table, in which all keys are optional.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeliverySettings {
    /// The keys `max_attempts`, `initial_delay` and `max_delay`.
    pub retry: RetryPolicy,
    /// The maximum number of events that are delivered and not yet settled, including those that
    /// wait for a retry. From 1 to 10,000.
    ///
    /// The limit applies to the consumer on NATS, and to each process on AMQP. Default: 4,096, or
    /// 1,024 for an ordered module on AMQP, whose process keeps that many events in memory. A low
    /// [`rate`](Self::rate) reduces the latter to the events of five minutes.
    pub max_in_flight: Option<usize>,
    /// Whether one process handles the events while the others stand by. Ordering by key requires
    /// this. Default: `false`.
    pub ordered: bool,
    /// Whether every process of the module uses the same durable deduplication store. An ordered key
    /// then need not wait until NATS has confirmed an acknowledgement. A PostgreSQL store implies
    /// this. Default: `false`.
    pub shared_store: bool,
    /// How many event handlers one process may start in a period. Default: no limit.
    pub rate: Option<Rate>,
    /// How long a handler may run before it is cancelled, which counts as a failure. From 10 ms to
    /// 24 hours. Default: 5 minutes.
    pub handler_timeout: Duration,
    /// How long a shutdown waits for running handlers before it cancels them. Up to 24 hours.
    /// Default: 8 s, which is within Docker's grace period.
    pub shutdown_timeout: Duration,
}

impl DeliverySettings {
    /// The upper limit of `max_in_flight`.
    pub const MAX_IN_FLIGHT: u16 = 10_000;

    /// The default `max_in_flight` of an ordered module on AMQP. It is fixed, because a process with
    /// a smaller one takes only some of its predecessor's events, and returns those behind the others.
    #[doc(hidden)]
    pub const FIXED_PREFETCH: usize = 1024;

    /// Returns how many events RabbitMQ sends ahead to a process that wants `wanted`. Its consumer
    /// timeout runs while they wait, so a low rate allows fewer. An ordered module gets a fixed number.
    #[doc(hidden)]
    #[must_use]
    pub fn prefetch(&self, wanted: usize) -> usize {
        let limit = self.rate.map_or(usize::MAX, Rate::backlog);
        match (self.ordered, self.max_in_flight) {
            (true, Some(max_in_flight)) => max_in_flight,
            (true, None) => Self::FIXED_PREFETCH.min(limit),
            (false, _) => wanted.min(limit),
        }
    }

    /// Returns the settings of the module's consumer.
    #[must_use]
    pub fn consumer_config(&self) -> ConsumerConfig {
        let default = ConsumerConfig::for_stream(StreamName::Events);
        ConsumerConfig {
            ack_wait: if self.ordered { ORDERED_ACK_WAIT } else { default.ack_wait },
            max_ack_pending: self.max_in_flight.unwrap_or(default.max_ack_pending),
            ordered: self.ordered,
            ..default
        }
    }
}

impl Default for DeliverySettings {
    fn default() -> Self {
        Self {
            retry: RetryPolicy::default(),
            max_in_flight: None,
            ordered: false,
            shared_store: false,
            rate: None,
            handler_timeout: Duration::from_secs(5 * 60),
            shutdown_timeout: Duration::from_secs(8),
        }
    }
}

/// The number of attempts of an event, and the exponential backoff between them.
///
/// An attempt is a run of the handler. With the defaults, an event that keeps failing is
/// dead-lettered after about six minutes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryPolicy {
    /// The number of failed runs after which an event is dead-lettered, from 1 to
    /// [`MAX_ATTEMPTS`](Self::MAX_ATTEMPTS).
    ///
    /// The default, `None`, allows [`DEFAULT_ATTEMPTS`](Self::DEFAULT_ATTEMPTS). It allows the
    /// maximum while the handler chooses the delay, or while every event fails (protocol §3).
    pub max_attempts: Option<u32>,
    /// The delay after the first attempt. Default: 1 s.
    pub initial_delay: Duration,
    /// The maximum delay, at most [`MAX_DELAY`](Self::MAX_DELAY). Default: 1 minute.
    pub max_delay: Duration,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            max_attempts: None,
            initial_delay: Duration::from_secs(1),
            max_delay: Duration::from_secs(60),
        }
    }
}

impl RetryPolicy {
    /// The usual number of attempts if `max_attempts` is not set.
    pub const DEFAULT_ATTEMPTS: u32 = 12;

    /// The upper limit of `max_attempts`. Each retry is a delivery, so this is half of the broker's
    /// delivery limit.
    pub const MAX_ATTEMPTS: u32 = 50;

    /// The upper limit of any retry delay: 15 minutes. On RabbitMQ the subscriber holds the event
    /// for the whole delay, and the broker can close a channel that holds a delivery for 30 minutes.
    pub const MAX_DELAY: Duration = Duration::from_secs(15 * 60);

    /// Returns the delay after attempt number `attempt`, counted from 1.
    ///
    /// ```
    /// use mesh_core::event::RetryPolicy;
    /// use std::time::Duration;
    ///
    /// let policy = RetryPolicy::default();
    /// assert_eq!(policy.delay_after(1), Duration::from_secs(1));
    /// assert_eq!(policy.delay_after(4), Duration::from_secs(8));
    /// assert_eq!(policy.delay_after(99), Duration::from_secs(60));
    /// ```
    #[must_use]
    pub fn delay_after(&self, attempt: u32) -> Duration {
        Backoff { min: self.initial_delay, max: self.max_delay }
            .max_delay(attempt.saturating_sub(1))
    }
}
