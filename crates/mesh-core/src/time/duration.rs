//! The duration syntax of manifests, configuration files and command-line arguments.

use std::time::Duration;

use thiserror::Error;

/// Parses a non-negative duration such as `250ms`, `30s`, `1m 30s`, `2h` or `PT30S`.
///
/// The largest unit is the hour. The grammar is that of [`jiff::SignedDuration`].
///
/// ```
/// use std::time::Duration;
///
/// use mesh_core::time::parse_duration;
///
/// assert_eq!(parse_duration("1m 30s"), Ok(Duration::from_secs(90)));
/// assert!(parse_duration("30").is_err());
/// assert!(parse_duration("-1s").is_err());
/// ```
///
/// # Errors
/// Returns [`ParseDurationError`] if the text is malformed or the duration is negative.
pub fn parse_duration(text: &str) -> Result<Duration, ParseDurationError> {
    let signed: jiff::SignedDuration = text.parse().map_err(|_| ParseDurationError)?;
    Duration::try_from(signed).map_err(|_| ParseDurationError)
}

/// The error returned by [`parse_duration`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("invalid duration: expected a value such as 250ms, 30s, 1m 30s or 2h")]
#[non_exhaustive]
pub struct ParseDurationError;
