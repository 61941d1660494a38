//! Waits that fail a test instead of letting it hang.
//!
//! Each panics after [`TIMEOUT`] with its caller's location. To assert that something happens within
//! a certain time, use `tokio::time::timeout` instead.
#![allow(clippy::future_not_send, reason = "each future is `Send` if its argument is")]

use std::fmt::Display;
use std::panic::Location;
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};

/// How long a test waits for an expected result before it fails.
pub const TIMEOUT: Duration = Duration::from_secs(120);
const INTERVAL: Duration = Duration::from_millis(10);
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// The result of one poll. `true`, `Some` and `Ok` end the wait, and a timeout prints the last `Err`.
pub trait Check<T> {
    fn into_result(self) -> Result<T, String>;
}

impl Check<()> for bool {
    fn into_result(self) -> Result<(), String> {
        self.then_some(()).into_result()
    }
}

impl<T> Check<T> for Option<T> {
    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(String::new)
    }
}

impl<T, E: Display> Check<T> for Result<T, E> {
    fn into_result(self) -> Result<T, String> {
        self.map_err(|error| error.to_string())
    }
}

/// Awaits `future`.
#[track_caller]
pub fn wait<T>(future: impl Future<Output = T>) -> impl Future<Output = T> {
    // `#[track_caller]` has no effect on an `async fn`.
    let caller = Location::caller();
    async move { timeout(TIMEOUT, future).await.unwrap_or_else(|_| fail(caller, "")) }
}

/// Polls `check` every 10 ms until it succeeds.
#[track_caller]
pub fn wait_until<T, C: Check<T>>(check: impl AsyncFnMut() -> C) -> impl Future<Output = T> {
    poll_every(INTERVAL, check)
}

/// Like [`wait_until`], for a check that is too expensive to repeat so often.
#[track_caller]
pub fn poll_every<T, C: Check<T>>(
    interval: Duration,
    mut check: impl AsyncFnMut() -> C,
) -> impl Future<Output = T> {
    let caller = Location::caller();
    async move {
        let mut last_error = String::new();
        let polling = async {
            loop {
                match check().await.into_result() {
                    Ok(value) => return value,
                    Err(error) => last_error = error,
                }
                sleep(interval).await;
            }
        };
        let result = timeout(TIMEOUT, polling).await;
        result.unwrap_or_else(|_| fail(caller, &last_error))
    }
}

/// Like [`wait_until`], for a check that calls RabbitMQ's management API. Its statistics lag by
/// seconds, and frequent requests would keep a core busy meanwhile.
#[track_caller]
pub fn poll_api<T, C: Check<T>>(check: impl AsyncFnMut() -> C) -> impl Future<Output = T> {
    poll_every(Duration::from_millis(200), check)
}

/// Like [`wait_until`], but blocks the thread.
///
/// Many checks run a command. Each is followed by a pause of three times its duration, up to a
/// second, so that a waiting test leaves the CPU to the processes that it waits for.
#[track_caller]
pub fn block_until<T, C: Check<T>>(mut check: impl FnMut() -> C) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let started = Instant::now();
        match check().into_result() {
            Ok(value) => return value,
            Err(error) if started > deadline => fail(Location::caller(), &error),
            Err(_) => std::thread::sleep((started.elapsed() * 3).clamp(INTERVAL, MAX_INTERVAL)),
        }
    }
}

fn fail(caller: &Location<'_>, last_error: &str) -> ! {
    panic!("the wait at {caller} timed out after {TIMEOUT:?}\n{last_error}")
}
