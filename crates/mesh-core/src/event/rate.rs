//! The limit for starting event handlers.

use std::fmt;
use std::time::Duration;

/// How many event handlers one process may start in a second, a minute or an hour. The starts are
/// evenly spaced. A manifest writes it as `10/s`, `600/min` or `100/h`.
///
/// ```
/// use mesh_core::event::Rate;
///
/// assert_eq!(Rate::parse("600/min"), Some(Rate::per_minute(600)));
/// assert_eq!(Rate::per_minute(600).interval().as_millis(), 100);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rate {
    count: u32,
    unit: &'static str,
    period: Duration,
}

impl Rate {
    /// The longest valid [`interval`](Self::interval). RabbitMQ takes back an event that has waited for
    /// 30 minutes.
    pub const MAX_INTERVAL: Duration = Duration::from_mins(5);

    /// Allows `count` starts in a second.
    #[must_use]
    pub const fn per_second(count: u32) -> Self {
        Self { count, unit: "s", period: Duration::from_secs(1) }
    }

    /// Allows `count` starts in a minute.
    #[must_use]
    pub const fn per_minute(count: u32) -> Self {
        Self { count, unit: "min", period: Duration::from_mins(1) }
    }

    /// Allows `count` starts in an hour.
    #[must_use]
    pub const fn per_hour(count: u32) -> Self {
        Self { count, unit: "h", period: Duration::from_hours(1) }
    }

    /// Reads a manifest's form. Returns `None` if that is invalid, or the rate is too low.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (count, unit) = text.split_once('/')?;
        let rates = [Self::per_second, Self::per_minute, Self::per_hour];
        let count = count.parse().ok()?;
        let rate = rates.into_iter().map(|rate| rate(count)).find(|rate| rate.unit == unit)?;
        (rate.interval() <= Self::MAX_INTERVAL).then_some(rate)
    }

    /// Returns the shortest time between two starts.
    #[must_use]
    pub fn interval(self) -> Duration {
        self.period.checked_div(self.count).unwrap_or(Duration::MAX)
    }

    /// Returns how many events may wait in a process, so that RabbitMQ takes none of them back.
    pub(super) fn backlog(self) -> usize {
        let count = Self::MAX_INTERVAL.as_secs() * u64::from(self.count) / self.period.as_secs();
        usize::try_from(count).unwrap_or(usize::MAX).max(2)
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.count, self.unit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_rates_are_written_as_they_were_read() {
        for text in ["1/s", "4294967295/s", "1/min", "12/h"] {
            assert_eq!(Rate::parse(text).unwrap().to_string(), text);
        }
        for text in ["", "10", "0/s", "-1/s", "0.5/s", "10/m", "10/2s", "11/h"] {
            assert_eq!(Rate::parse(text), None, "{text}");
        }
    }
}
