//! Timestamps, durations and backoff (protocol §3).
//!
//! This crate never reads a clock. The current time is passed in.
//!
//! ```
//! use mesh_core::time::Timestamp;
//!
//! let time: Timestamp = "2026-03-01T12:00:00.25+02:00".parse()?;
//! assert_eq!(time.to_string(), "2026-03-01T10:00:00.250Z");
//! assert_eq!(time.as_millis(), 1_772_359_200_250);
//! # Ok::<(), mesh_core::time::TimestampError>(())
//! ```

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use jiff::civil::{DateTime, Time, date};
use jiff::{SignedDuration, Span, SpanRelativeTo};

/// Milliseconds since the Unix epoch, limited to the years 0000–9999 of RFC 3339.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(i64);

impl Timestamp {
    /// 1970-01-01T00:00:00.000Z.
    pub const UNIX_EPOCH: Self = Self(0);
    /// 0000-01-01T00:00:00.000Z.
    pub const MIN: Self = Self(-62_167_219_200_000);
    /// 9999-12-31T23:59:59.999Z.
    pub const MAX: Self = Self(253_402_300_799_999);

    /// Creates a timestamp, clamping to [`MIN`](Self::MIN) and [`MAX`](Self::MAX). Use [`TryFrom`]
    /// to get an error for an out-of-range value instead.
    #[must_use]
    pub const fn from_millis(millis: i64) -> Self {
        if millis < Self::MIN.0 {
            Self::MIN
        } else if millis > Self::MAX.0 {
            Self::MAX
        } else {
            Self(millis)
        }
    }

    /// Returns the milliseconds since the epoch.
    #[must_use]
    pub const fn as_millis(self) -> i64 {
        self.0
    }

    /// Adds the whole milliseconds of `duration`, saturating at [`MAX`](Self::MAX).
    #[must_use]
    pub fn saturating_add(self, duration: Duration) -> Self {
        let duration = i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
        Self::from_millis(self.0.saturating_add(duration))
    }

    /// Subtracts the whole milliseconds of `duration`, saturating at [`MIN`](Self::MIN).
    #[must_use]
    pub fn saturating_sub(self, duration: Duration) -> Self {
        let duration = i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
        Self::from_millis(self.0.saturating_sub(duration))
    }

    /// Returns the time elapsed since `earlier`, or zero if that is later.
    #[must_use]
    pub fn saturating_since(self, earlier: Self) -> Duration {
        Duration::from_millis(u64::try_from(self.0.saturating_sub(earlier.0)).unwrap_or(0))
    }
}

impl TryFrom<i64> for Timestamp {
    type Error = TimestampError;

    fn try_from(millis: i64) -> Result<Self, TimestampError> {
        let clamped = Self::from_millis(millis);
        if clamped.0 == millis { Ok(clamped) } else { Err(TimestampError::Range) }
    }
}

/// The epoch as civil time, because `jiff::Timestamp` ends a day before the end of the year 9999.
const EPOCH: DateTime = date(1970, 1, 1).at(0, 0, 0, 0);

/// The error returned for an invalid [`Timestamp`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TimestampError {
    /// The text does not have the RFC 3339 shape.
    #[error("RFC 3339 time: expected {expected} at offset {offset}")]
    Syntax {
        /// A description of the expected input.
        expected: &'static str,
        /// The byte offset of the unexpected input.
        offset: usize,
    },
    /// The date, time or UTC offset does not exist, or lies outside the years 0000–9999.
    #[error("RFC 3339 time: date, time or offset out of range")]
    Range,
}

impl FromStr for Timestamp {
    type Err = TimestampError;

    /// Parses RFC 3339 text, truncating to milliseconds. A leap second (`:60`) becomes `:59`, a
    /// space may replace the `T`, and a time that its offset moves out of range is clamped.
    fn from_str(text: &str) -> Result<Self, TimestampError> {
        // jiff accepts more than RFC 3339 does, so the shape is checked first.
        let seconds_end = expect_shape(text, 0, "0000-00-00T00:00:00")?;
        let mut zone = seconds_end;
        let mut millis = 0;
        if let Some(fraction) = text[seconds_end..].strip_prefix('.') {
            expect_shape(text, seconds_end, ".0")?;
            let digits = fraction.bytes().take_while(u8::is_ascii_digit);
            zone += 1 + digits.clone().count();
            millis = digits.zip([100, 10, 1]).map(|(d, unit)| i64::from(d - b'0') * unit).sum();
        }
        let (end, offset_minutes) = match text.as_bytes().get(zone) {
            Some(b'Z' | b'z') => (zone + 1, 0),
            Some(&sign @ (b'+' | b'-')) => {
                let end = expect_shape(text, zone + 1, "00:00")?;
                let offset: Time =
                    text[zone + 1..end].parse().map_err(|_| TimestampError::Range)?;
                let minutes = offset.duration_since(Time::midnight()).as_mins();
                (end, if sign == b'-' { -minutes } else { minutes })
            }
            _ => return Err(TimestampError::Syntax { expected: "`Z` or an offset", offset: zone }),
        };
        if end < text.len() {
            return Err(TimestampError::Syntax { expected: "end of input", offset: end });
        }
        let local: DateTime = text[..seconds_end].parse().map_err(|_| TimestampError::Range)?;
        let seconds = local.duration_since(EPOCH).as_secs() - offset_minutes * 60;
        Ok(Self::from_millis(seconds * 1000 + millis))
    }
}

impl serde::Serialize for Timestamp {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> serde::Deserialize<'de> for Timestamp {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// Matches `shape` at offset `start` and returns the end offset. In `shape`, `0` stands for any digit.
fn expect_shape(text: &str, start: usize, shape: &str) -> Result<usize, TimestampError> {
    for (offset, symbol) in (start..).zip(shape.bytes()) {
        let expected = match (symbol, text.as_bytes().get(offset)) {
            (b'0', Some(b'0'..=b'9')) | (b'T', Some(b' ')) => continue,
            (_, Some(found)) if found.eq_ignore_ascii_case(&symbol) => continue,
            (b'-', _) => "`-`",
            (b':', _) => "`:`",
            (b'T', _) => "`T`",
            _ => "a digit",
        };
        return Err(TimestampError::Syntax { expected, offset });
    }
    Ok(start + shape.len())
}

impl fmt::Display for Timestamp {
    /// Formats as UTC with three fractional digits: `2026-03-01T10:00:00.250Z`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The addition cannot overflow between `MIN` and `MAX`.
        let utc = EPOCH.checked_add(SignedDuration::from_millis(self.0)).map_err(|_| fmt::Error)?;
        write!(f, "{utc:.3}Z")
    }
}

/// Parses a non-negative duration such as `250ms`, `30s`, `1m 30s`, `2h`, `7d` or `PT30S`.
///
/// A day is 24 hours, and the largest unit is the week. The grammar is that of [`Span`].
///
/// ```
/// use std::time::Duration;
///
/// use mesh_core::time::parse_duration;
///
/// assert_eq!(parse_duration("1m 30s"), Ok(Duration::from_secs(90)));
/// assert_eq!(parse_duration("7d"), parse_duration("168h"));
/// assert!(parse_duration("30").is_err());
/// assert!(parse_duration("-1s").is_err());
/// ```
///
/// # Errors
/// Returns [`ParseDurationError`] if the text is malformed or the duration is negative.
pub fn parse_duration(text: &str) -> Result<Duration, ParseDurationError> {
    // `SignedDuration` has the wider range, but only `Span` has days.
    let with_days = |_| text.parse::<Span>()?.to_duration(SpanRelativeTo::days_are_24_hours());
    let signed = text.parse::<SignedDuration>().or_else(with_days);
    signed.and_then(Duration::try_from).map_err(|_| ParseDurationError)
}

/// The error returned by [`parse_duration`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid duration: expected a value such as 250ms, 30s, 1m 30s or 2h")]
#[non_exhaustive]
pub struct ParseDurationError;

/// Exponential backoff with full jitter.
///
/// ```
/// use std::time::Duration;
/// use mesh_core::time::Backoff;
///
/// let backoff = Backoff { min: Duration::from_millis(100), max: Duration::from_secs(10) };
/// assert_eq!(backoff.max_delay(3), Duration::from_millis(800));
/// assert_eq!(backoff.max_delay(40), Duration::from_secs(10));
/// assert_eq!(backoff.delay(3, 0), Duration::ZERO);
/// assert_eq!(backoff.delay(3, u32::MAX), Duration::from_millis(800));
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    /// The maximum delay before the first attempt.
    pub min: Duration,
    /// The upper bound for all delays.
    pub max: Duration,
}

impl Backoff {
    /// Returns the maximum delay before `attempt`, counted from 0.
    #[must_use]
    pub fn max_delay(&self, attempt: u32) -> Duration {
        let factor = 1_u32.checked_shl(attempt).unwrap_or(u32::MAX);
        self.min.saturating_mul(factor).min(self.max)
    }

    /// Returns the delay before `attempt`, counted from 0. `random` must be uniformly distributed.
    #[must_use]
    pub fn delay(&self, attempt: u32, random: u32) -> Duration {
        self.max_delay(attempt).mul_f64(f64::from(random) / f64::from(u32::MAX))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    fn parse_millis(text: &str) -> Result<i64, TimestampError> {
        text.parse().map(Timestamp::as_millis)
    }

    #[test]
    fn any_offset_and_precision_parses() {
        for (text, millis) in [
            ("1970-01-01T00:00:00Z", 0),
            ("1970-01-01t00:00:00z", 0),
            ("1970-01-01 00:00:00+00:00", 0),
            ("9999-12-31T23:59:59-01:00", Timestamp::MAX.0),
            ("0000-01-01T00:00:00+01:00", Timestamp::MIN.0),
            ("1970-01-01T01:00:00+01:00", 0),
            ("1969-12-31T19:00:00-05:00", 0),
            ("1970-01-01T00:00:00-00:00", 0),
            ("1970-01-01T00:00:00.1Z", 100),
            ("1970-01-01T00:00:00.123456789123Z", 123),
            ("1969-12-31T23:59:59.999Z", -1),
            ("2016-12-31T23:59:60Z", 1_483_228_799_000),
            ("2024-02-29T00:00:00Z", 1_709_164_800_000),
        ] {
            assert_eq!(parse_millis(text), Ok(millis), "{text}");
        }
    }

    #[test]
    fn errors_report_kind_and_offset() {
        use TimestampError::{Range, Syntax};
        let syntax = |expected, offset| Syntax { expected, offset };
        for (text, error) in [
            ("", syntax("a digit", 0)),
            ("2026-03-01", syntax("`T`", 10)),
            ("2026-03-01T10:00:00", syntax("`Z` or an offset", 19)),
            ("2026-03-01T10:00:00.Z", syntax("a digit", 20)),
            ("2026-03-01T10:00:00Z\n", syntax("end of input", 20)),
            ("2026-03-01T10:00:00+0200", syntax("`:`", 22)),
            ("2025-02-29T10:00:00Z", Range),
            ("2026-03-01T24:00:00Z", Range),
            ("2026-03-01T10:00:00+24:00", Range),
            ("٢026-03-01T10:00:00Z", syntax("a digit", 0)),
        ] {
            assert_eq!(parse_millis(text), Err(error), "{text}");
        }
    }

    #[test]
    fn bounds_format_and_clamp() {
        assert_eq!(Timestamp::MIN.to_string(), "0000-01-01T00:00:00.000Z");
        assert_eq!(Timestamp::MAX.to_string(), "9999-12-31T23:59:59.999Z");
        assert_eq!(Timestamp::from_millis(i64::MIN), Timestamp::MIN);
        assert_eq!(Timestamp::from_millis(i64::MAX), Timestamp::MAX);
        assert!(Timestamp::try_from(i64::MAX).is_err());
        assert_eq!(Timestamp::MAX.saturating_add(Duration::MAX), Timestamp::MAX);
        assert_eq!(Timestamp::MIN.saturating_sub(Duration::MAX), Timestamp::MIN);
        let later = Timestamp::UNIX_EPOCH.saturating_add(Duration::from_millis(7));
        assert_eq!(later.saturating_since(Timestamp::UNIX_EPOCH).as_millis(), 7);
        assert!(Timestamp::UNIX_EPOCH.saturating_since(later).is_zero());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        #[test]
        fn timestamps_round_trip(millis in Timestamp::MIN.0..=Timestamp::MAX.0) {
            let time = Timestamp::from_millis(millis);
            prop_assert_eq!(time.to_string().parse::<Timestamp>(), Ok(time));
        }

        #[test]
        fn parsing_never_panics(text in "[0-9TZtz:.+é-]{0,32}") {
            let _ = text.parse::<Timestamp>();
        }
    }
}
