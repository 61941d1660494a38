//! The `[delivery]` table of a module manifest.

use std::time::Duration;

use mesh_core::event::{DeliverySettings, Rate, RetryPolicy};

use super::DiagnosticKind;
use super::field::Field;

const MIN_DELAY: Duration = Duration::from_millis(1);
const MIN_HANDLER_TIMEOUT: Duration = Duration::from_millis(10);
const MAX_HANDLER_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

pub(super) fn read_delivery(table: &Field<'_>) -> DeliverySettings {
    table.expect_keys(
        &[],
        &[
            "max_attempts",
            "initial_delay",
            "max_delay",
            "max_in_flight",
            "handler_timeout",
            "shutdown_timeout",
            "ordered",
            "shared_store",
            "rate",
        ],
    );
    let mut settings = DeliverySettings::default();
    let default = settings.retry;
    let max_attempts = table.get("max_attempts").integer(1..=RetryPolicy::MAX_ATTEMPTS.into());
    let initial_delay = table.get("initial_delay").duration(MIN_DELAY..=RetryPolicy::MAX_DELAY);
    let shortest = initial_delay.unwrap_or(MIN_DELAY);
    // If only one delay is set, the default of the other moves so that they stay in order.
    let max_delay = table
        .get("max_delay")
        .duration(shortest..=RetryPolicy::MAX_DELAY)
        .unwrap_or(default.max_delay.max(shortest));
    let initial_delay = initial_delay.unwrap_or(default.initial_delay.min(max_delay));
    settings.retry = RetryPolicy { max_attempts, initial_delay, max_delay };
    settings.max_in_flight =
        table.get("max_in_flight").integer(1..=DeliverySettings::MAX_IN_FLIGHT.into());
    settings.ordered = table.get("ordered").bool().unwrap_or(settings.ordered);
    settings.shared_store = table.get("shared_store").bool().unwrap_or(settings.shared_store);
    settings.rate = table
        .get("rate")
        .convert(|text| Rate::parse(text).ok_or_else(|| DiagnosticKind::Rate(text.to_owned())));
    settings.handler_timeout = table
        .get("handler_timeout")
        .duration(MIN_HANDLER_TIMEOUT..=MAX_HANDLER_TIMEOUT)
        .unwrap_or(settings.handler_timeout);
    settings.shutdown_timeout = table
        .get("shutdown_timeout")
        .duration(Duration::ZERO..=MAX_HANDLER_TIMEOUT)
        .unwrap_or(settings.shutdown_timeout);
    settings
}
