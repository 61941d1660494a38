//! Connection options.

use std::num::NonZeroUsize;
use std::time::Duration;

/// Options for [`connect`](crate::connect()). The defaults suit a broker on a local network.
///
/// The servers, TLS settings and authentication belong to the [`Endpoint`](crate::Endpoint).
///
/// ```
/// use std::time::Duration;
/// use mesh_transport_amqp::AmqpOptions;
///
/// let options = AmqpOptions { heartbeat: Duration::from_secs(5), ..AmqpOptions::default() };
/// assert!(options.validate().is_ok());
/// let invalid = AmqpOptions { heartbeat: Duration::ZERO, ..AmqpOptions::default() };
/// assert_eq!(invalid.validate().unwrap_err().field(), "heartbeat");
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "callers name fields and take the rest from Default")]
pub struct AmqpOptions {
    /// Timeout for connecting to each server, from DNS lookup to authentication. Default: 10 s.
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
    /// process can move to NATS without a restart. Set it only for the source of a
    /// `mesh_sdk::CutoverConnection`. Default: `false`.
    pub cutover: bool,
    /// Whether [`connect`](crate::connect) succeeds although the broker is unreachable or refuses the
    /// login, and keeps trying in the background. Default: `false`.
    pub retry_on_initial_connect: bool,
}

const fn nonzero(value: usize) -> NonZeroUsize {
    match NonZeroUsize::new(value) {
        Some(value) => value,
        None => NonZeroUsize::MIN,
    }
}

impl Default for AmqpOptions {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(10),
            heartbeat: Duration::from_secs(10),
            reconnect_min: Duration::from_millis(100),
            reconnect_max: Duration::from_secs(10),
            publish_window: nonzero(256),
            consumer_timeout: Duration::from_secs(30 * 60),
            cutover: false,
            retry_on_initial_connect: false,
        }
    }
}

/// An invalid value in [`AmqpOptions`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OptionsError {
    /// A duration is zero or exceeds [`AmqpOptions::MAX_DURATION`].
    #[error("{field} is {found:?}; it must be above 0 and at most {:?}", AmqpOptions::MAX_DURATION)]
    InvalidDuration {
        /// The name of the option.
        field: &'static str,
        /// The invalid value.
        found: Duration,
    },
    /// The heartbeat is not a whole number of seconds from 1 to 65,535, as AMQP requires.
    #[error("heartbeat is {found:?}; it must be a whole number of seconds from 1 to 65535")]
    InvalidHeartbeat {
        /// The invalid value.
        found: Duration,
    },
    /// A window exceeds [`AmqpOptions::MAX_WINDOW`].
    #[error("{field} is {found}; the maximum is {}", AmqpOptions::MAX_WINDOW)]
    WindowTooLarge {
        /// The name of the option.
        field: &'static str,
        /// The invalid value.
        found: usize,
    },
    /// `reconnect_min` is greater than `reconnect_max`.
    #[error("reconnect_min is {min:?}, above reconnect_max ({max:?})")]
    ReconnectMinAboveMax {
        /// The value of `reconnect_min`.
        min: Duration,
        /// The value of `reconnect_max`.
        max: Duration,
    },
}

impl OptionsError {
    /// Returns the name of the invalid option.
    #[must_use]
    pub const fn field(&self) -> &'static str {
        match self {
            Self::InvalidDuration { field, .. } | Self::WindowTooLarge { field, .. } => field,
            Self::InvalidHeartbeat { .. } => "heartbeat",
            Self::ReconnectMinAboveMax { .. } => "reconnect_min",
        }
    }
}

impl AmqpOptions {
    /// The maximum value of a duration option: one day.
    pub const MAX_DURATION: Duration = Duration::from_secs(24 * 60 * 60);
    /// The maximum value of `publish_window`: 65,536.
    pub const MAX_WINDOW: usize = 1 << 16;

    /// Checks that all options are in range. [`connect`](crate::connect()) calls this first.
    ///
    /// # Errors
    /// Returns an error for the first invalid option.
    pub fn validate(&self) -> Result<(), OptionsError> {
        for (field, found) in [
            ("connect_timeout", self.connect_timeout),
            ("reconnect_min", self.reconnect_min),
            ("reconnect_max", self.reconnect_max),
            ("consumer_timeout", self.consumer_timeout),
        ] {
            if found.is_zero() || found > Self::MAX_DURATION {
                return Err(OptionsError::InvalidDuration { field, found });
            }
        }
        if self.heartbeat_seconds().is_none() {
            return Err(OptionsError::InvalidHeartbeat { found: self.heartbeat });
        }
        let found = self.publish_window.get();
        if found > Self::MAX_WINDOW {
            return Err(OptionsError::WindowTooLarge { field: "publish_window", found });
        }
        if self.reconnect_min > self.reconnect_max {
            let (min, max) = (self.reconnect_min, self.reconnect_max);
            return Err(OptionsError::ReconnectMinAboveMax { min, max });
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
    fn defaults_are_valid() {
        assert_eq!(AmqpOptions::default().validate(), Ok(()));
    }

    #[test]
    fn validation_names_the_invalid_option() {
        let error_for = |change: fn(&mut AmqpOptions)| {
            let mut options = AmqpOptions::default();
            change(&mut options);
            options.validate().unwrap_err()
        };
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
            let error = error_for(change);
            assert_eq!(error.field(), field);
            assert!(error.to_string().starts_with(field), "{error}");
        }
    }
}
