//! Assertions for tests that wait for an event, with a deadline, and never for silence.

use std::fmt::Debug;
use std::time::Duration;

use mesh_core::message::Message;
use mesh_core::port::{Incoming, ReceiveError, Subscription};

/// How long an assertion waits before it fails. A test that is right never waits so long.
pub const DEADLINE: Duration = Duration::from_secs(10);

/// What `future` gives.
///
/// # Panics
/// If it gives nothing within [`DEADLINE`]; `what` says what was waited for.
#[expect(clippy::panic, reason = "it is an assertion of a test")]
pub async fn expect_soon<F: Future + Send>(what: &str, future: F) -> F::Output {
    match tokio::time::timeout(DEADLINE, future).await {
        Ok(output) => output,
        Err(_) => panic!("waited {DEADLINE:?} for {what}"),
    }
}

/// The next arrival of any kind: a message, a delivery, a call.
///
/// # Panics
/// If none comes, the subscription ends or tells something else.
#[expect(clippy::panic, reason = "it is an assertion of a test")]
pub async fn expect_arrival<T: Send>(incoming: &mut Incoming<T>) -> T {
    match expect_soon("an arrival", incoming.next()).await {
        Some(Ok(arrival)) => arrival,
        Some(Err(word)) => panic!("expected an arrival, was told: {word}"),
        None => panic!("expected an arrival, the subscription ended"),
    }
}

/// The next message.
///
/// # Panics
/// As [`expect_arrival`].
pub async fn expect_message(subscription: &mut Subscription) -> Message {
    expect_arrival(subscription).await
}

/// The next word about the subscription itself: lagged, interrupted, refused, ended.
///
/// # Panics
/// If an arrival comes instead, or the end, or nothing.
#[expect(clippy::panic, reason = "it is an assertion of a test")]
pub async fn expect_told<T: Send + Debug>(incoming: &mut Incoming<T>) -> ReceiveError {
    match expect_soon("word", incoming.next()).await {
        Some(Err(word)) => word,
        other => panic!("expected word about the subscription, found {other:?}"),
    }
}
