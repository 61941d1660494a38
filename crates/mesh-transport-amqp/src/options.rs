//! Connection options.

use std::num::NonZeroUsize;
use std::time::Duration;

const MAX_DURATION: Duration = Duration::from_secs(24 * 60 * 60);
const MAX_WINDOW: usize = 1 << 16;

/// Options for [`connect`](crate::connect()). The defaults suit a broker on a local network.
///
/// Durations must be greater than zero and at most one day, and `publish_window` at most 65,536.
/// The servers, TLS settings and authentication belong to the [`Endpoint`](crate::Endpoint).
///
/// ```
/// use std::time::Duration;
/// use mesh_transport_amqp::AmqpOptions;
///
/// let options = AmqpOptions { heartbeat: Duration::from_secs(5), ..AmqpOptions::default() };
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AmqpOptions {
    /// Timeout for connecting to each server, from DNS lookup to authentication. Default: 15 s.
    pub connect_timeout: Duration,
    /// Heartbeat interval, in whole seconds from 1 to 65,535. The broker may negotiate a shorter
    /// one. The connection is dropped after two intervals of silence. Default: 10 s.
    pub heartbeat: Duration,
    /// Initial reconnect delay. Doubles with each attempt, with jitter. Default: 100 ms.
    pub reconnect_min: Duration,
    /// Maximum reconnect delay. Default: 10 s.
    pub reconnect_max: Duration,
    /// Maximum number of messages awaiting a publisher confirm. Default: 256.
    pub publish_window: NonZeroUsize,
    /// The value of the broker's `consumer_timeout` setting, after which it closes a channel with
    /// an unacknowledged delivery. A `nak` whose delay would exceed it fails and requeues the
    /// message immediately. Default: 30 min, as on the broker.
    pub consumer_timeout: Duration,
    /// Whether to set the client property `mesh_cutover`, which shows `mesh cutover` that this
    /// process can move to NATS without a restart. Only `mesh_sdk::connect` should set it.
    /// Default: `false`.
    pub cutover: bool,
    /// Whether [`connect`](crate::connect) succeeds although the broker is unreachable or refuses the
    /// login, and keeps trying in the background. Default: `false`.
    pub retry_on_initial_connect: bool,
}

impl Default for AmqpOptions {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(15),
            heartbeat: Duration::from_secs(10),
            reconnect_min: Duration::from_millis(100),
            reconnect_max: Duration::from_secs(10),
            publish_window: NonZeroUsize::new(256).unwrap_or(NonZeroUsize::MIN),
            consumer_timeout: Duration::from_secs(30 * 60),
            cutover: false,
            retry_on_initial_connect: false,
        }
    }
}

impl AmqpOptions {
    /// Describes the first option that is out of range.
    pub(crate) fn validate(&self) -> Result<(), String> {
        for (name, value) in [
            ("connect_timeout", self.connect_timeout),
            ("reconnect_min", self.reconnect_min),
            ("reconnect_max", self.reconnect_max),
            ("consumer_timeout", self.consumer_timeout),
        ] {
            if value.is_zero() || value > MAX_DURATION {
                return Err(format!(
                    "{name} is {value:?}; it must be above 0 and at most {MAX_DURATION:?}"
                ));
            }
        }
        let Self { heartbeat, publish_window, reconnect_min: min, reconnect_max: max, .. } = self;
        if self.heartbeat_seconds().is_none() {
            return Err(format!(
                "heartbeat is {heartbeat:?}; it must be a whole number of seconds from 1 to 65535"
            ));
        }
        if publish_window.get() > MAX_WINDOW {
            return Err(format!("publish_window is {publish_window}; the maximum is {MAX_WINDOW}"));
        }
        if min > max {
            return Err(format!("reconnect_min is {min:?}, above reconnect_max ({max:?})"));
        }
        Ok(())
    }

    /// Returns the heartbeat in seconds, or `None` if AMQP cannot represent it.
    pub(crate) fn heartbeat_seconds(&self) -> Option<u16> {
        let is_whole_seconds = self.heartbeat.subsec_nanos() == 0 && !self.heartbeat.is_zero();
        u16::try_from(self.heartbeat.as_secs()).ok().filter(|_| is_whole_seconds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validation_names_the_invalid_option() {
        AmqpOptions::default().validate().unwrap();
        for (change, field) in [
            ((|o| o.connect_timeout = Duration::ZERO) as fn(&mut AmqpOptions), "connect_timeout"),
            (|o| o.heartbeat = Duration::from_millis(1500), "heartbeat"),
            (|o| o.heartbeat = Duration::from_secs(65_536), "heartbeat"),
            (|o| o.reconnect_min = Duration::ZERO, "reconnect_min"),
            (|o| o.reconnect_max = Duration::MAX, "reconnect_max"),
            (|o| o.consumer_timeout = Duration::ZERO, "consumer_timeout"),
            (|o| o.publish_window = NonZeroUsize::MAX, "publish_window"),
            (|o| o.reconnect_max = Duration::from_millis(1), "reconnect_min"),
        ] {
            let mut options = AmqpOptions::default();
            change(&mut options);
            let error = options.validate().unwrap_err();
            assert!(error.starts_with(field), "{error}");
        }
    }
}
