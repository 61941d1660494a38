//! The clients that are compared.
//!
//! All of them send and receive on separate connections, encode and decode JSON, send the SDK's
//! headers, wait for the broker's confirmation, skip duplicates and acknowledge each event.

pub(crate) mod amqp;
pub(crate) mod batches;
pub(crate) mod handler;
pub(crate) mod nats;
pub(crate) mod postgres;
#[cfg(feature = "ruststream")]
pub(crate) mod ruststream;
pub(crate) mod sdk;
pub(crate) mod service;

use std::time::UNIX_EPOCH;

use crate::Result;
use crate::load::Order;

/// The most events that a hand-written receiver takes at once. The SDK runs as many handlers.
pub(crate) const BATCH_SIZE: usize = 16;
const EVENT_ID: &str = "x-event-id";
const CONTENT_TYPE: Header<'_> = ("content-type", "application/json");
const REQUEST_HEADERS: [Header<'_>; 2] = [CONTENT_TYPE, ("x-timeout-ms", "30000")];

type Header<'a> = (&'static str, &'a str);

fn event_headers(id: &str) -> [Header<'_>; 5] {
    let time = ("x-time", "2026-11-30T12:00:00Z");
    [(EVENT_ID, id), ("x-source", "m0"), ("x-node", "n1"), time, CONTENT_TYPE]
}

/// Returns an ID that starts with the time, like the SDK's, so that an index grows at its end.
fn random_id() -> String {
    let millis = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
    format!("{millis:012x}{:020x}", rand::random::<u128>() >> 48)
}

/// The tool of the clients other than the SDK.
fn echo(payload: &[u8]) -> Result<Vec<u8>> {
    Ok(serde_json::to_vec(&serde_json::from_slice::<Order>(payload)?)?)
}

/// Runs a receiver in the background. If it fails, the sender reports a timeout.
fn spawn(receiver: impl Future<Output = Result> + Send + 'static) {
    tokio::spawn(async { receiver.await.inspect_err(|error| eprintln!("error: {error}")) });
}
