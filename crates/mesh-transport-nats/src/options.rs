//! Connection options.

use std::num::NonZeroUsize;
use std::time::Duration;

use mesh_core::port::{ErrorKind, Operation, TransportError};

const MAX_DURATION: Duration = Duration::from_secs(24 * 60 * 60);
const MAX_CAPACITY: usize = 1 << 24;

/// Options for [`connect`](crate::connect()).
///
/// Durations must be greater than zero and at most one day, and capacities at most 2²⁴. TLS and
/// authentication are set in the [`Endpoint`](crate::Endpoint).
///
/// ```
/// use std::time::Duration;
/// use mesh_transport_nats::NatsOptions;
///
/// let options = NatsOptions { ping_interval: Duration::from_secs(5), ..NatsOptions::default() };
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NatsOptions {
    /// Timeout for connecting to one server, from DNS lookup to authentication. Default: 15 s,
    /// because a restarted server verifies the passwords of all its clients sequentially.
    pub connect_timeout: Duration,
    /// Idle time before the client sends a `PING`. The connection is dropped after two unanswered
    /// pings, or when a flush makes no progress for two intervals. Default: 10 s.
    ///
    /// A member of a cluster is pinged four times as often, and so is left after 7.5 s of silence.
    /// If this process was suspended for longer than one interval, the server has half of one to answer.
    pub ping_interval: Duration,
    /// Initial reconnect delay. Doubles with each attempt, with jitter. Default: 100 ms.
    pub reconnect_min: Duration,
    /// Maximum reconnect delay. Default: 10 s.
    pub reconnect_max: Duration,
    /// Number of outgoing commands that the client buffers before senders wait. Default: 2,048.
    pub client_capacity: NonZeroUsize,
    /// Number of messages that the client buffers for each subscription, allocated on demand. On
    /// overflow, messages are dropped and subscribers receive
    /// [`Interrupted`](mesh_core::port::ReceiveError::Interrupted). Must exceed what the client
    /// reads from the socket in one poll (about 8 MiB). Values below 128 count as 128.
    /// Default: 524,288.
    pub subscription_capacity: NonZeroUsize,
    /// Maximum number of JetStream publishes awaiting acknowledgement. Default: 256.
    pub append_window: NonZeroUsize,
}

impl Default for NatsOptions {
    fn default() -> Self {
        let capacity = |value| NonZeroUsize::new(value).unwrap_or(NonZeroUsize::MIN);
        Self {
            connect_timeout: Duration::from_secs(15),
            ping_interval: Duration::from_secs(10),
            reconnect_min: Duration::from_millis(100),
            reconnect_max: Duration::from_secs(10),
            client_capacity: capacity(2048),
            subscription_capacity: capacity(1 << 19),
            append_window: capacity(256),
        }
    }
}

impl NatsOptions {
    /// Returns an `Invalid` error for the first option that is out of range.
    pub(crate) fn validate(&self) -> Result<(), TransportError> {
        let invalid = |detail: String| {
            Err(TransportError::new(ErrorKind::Invalid, Operation::Connect).with_detail(detail))
        };
        for (name, value) in [
            ("connect_timeout", self.connect_timeout),
            ("ping_interval", self.ping_interval),
            ("reconnect_min", self.reconnect_min),
            ("reconnect_max", self.reconnect_max),
        ] {
            if value.is_zero() || value > MAX_DURATION {
                return invalid(format!("{name} is {value:?}; it must be above 0 and at most 24h"));
            }
        }
        for (name, value) in [
            ("client_capacity", self.client_capacity),
            ("subscription_capacity", self.subscription_capacity),
            ("append_window", self.append_window),
        ] {
            if value.get() > MAX_CAPACITY {
                return invalid(format!("{name} is {value}; the maximum is {MAX_CAPACITY}"));
            }
        }
        let min = self.reconnect_min;
        let max = self.reconnect_max;
        if min > max {
            return invalid(format!("reconnect_min is {min:?}, above reconnect_max ({max:?})"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validation_names_the_invalid_option() {
        NatsOptions::default().validate().unwrap();
        for (change, name) in [
            ((|o| o.connect_timeout = Duration::ZERO) as fn(&mut NatsOptions), "connect_timeout"),
            (|o| o.ping_interval = Duration::MAX, "ping_interval"),
            (|o| o.reconnect_min = Duration::ZERO, "reconnect_min"),
            (|o| o.reconnect_max = Duration::MAX, "reconnect_max"),
            (|o| o.client_capacity = NonZeroUsize::MAX, "client_capacity"),
            (|o| o.subscription_capacity = NonZeroUsize::MAX, "subscription_capacity"),
            (|o| o.append_window = NonZeroUsize::MAX, "append_window"),
            (|o| o.reconnect_max = Duration::from_millis(1), "reconnect_min"),
        ] {
            let mut options = NatsOptions::default();
            change(&mut options);
            let error = options.validate().unwrap_err();
            assert!(error.to_string().contains(&format!("({name} is")), "{error}");
        }
    }
}
