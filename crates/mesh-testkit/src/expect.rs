//! Async assertions that wait for an event and panic after a timeout.

use std::fmt::Debug;
use std::time::Duration;

use mesh_core::message::Message;
use mesh_core::port::{Incoming, ReceiveError, Subscription};

/// The timeout of each assertion in this module. A passing test never reaches it.
pub const TIMEOUT: Duration = Duration::from_secs(10);

/// Awaits `future` and returns its output.
///
/// # Panics
/// Panics with `description` if the future does not complete within [`TIMEOUT`].
#[expect(clippy::panic, reason = "test assertion")]
pub async fn expect_soon<F: Future + Send>(description: &str, future: F) -> F::Output {
    match tokio::time::timeout(TIMEOUT, future).await {
        Ok(output) => output,
        Err(_) => panic!("timed out after {TIMEOUT:?} waiting for {description}"),
    }
}

/// Returns the next message.
///
/// # Panics
/// Panics if the subscription yields an error, ends, or yields nothing within [`TIMEOUT`].
#[expect(clippy::panic, reason = "test assertion")]
pub async fn expect_message(subscription: &mut Subscription) -> Message {
    match expect_soon("an item", subscription.next()).await {
        Some(Ok(item)) => item,
        Some(Err(error)) => panic!("expected an item, got an error: {error}"),
        None => panic!("expected an item, but the subscription ended"),
    }
}

/// Returns the next item, which must be a [`ReceiveError`].
///
/// # Panics
/// Panics if the subscription yields a message, ends, or yields nothing within [`TIMEOUT`].
#[expect(clippy::panic, reason = "test assertion")]
pub async fn expect_receive_error<T: Send + Debug>(incoming: &mut Incoming<T>) -> ReceiveError {
    match expect_soon("a receive error", incoming.next()).await {
        Some(Err(error)) => error,
        other => panic!("expected a receive error, got {other:?}"),
    }
}
