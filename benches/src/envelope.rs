//! The event that every benchmark variant sends.

use bytes::Bytes;
use mesh_core::message::{HeaderValue, Message, MessageParts, names};
use mesh_core::subject::Subject;

/// The subject of the events.
pub const EVENT: &str = "mesh.events.bench.made";

/// The event headers other than the ID, for the baselines.
pub const FIXED_HEADERS: [(&str, &str); 4] = [
    ("x-source", "bench"),
    ("x-node", "n1"),
    ("x-time", "2026-11-30T12:00:00Z"),
    ("content-type", "application/json"),
];

/// Returns a random event ID.
#[must_use]
pub fn random_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// Builds an event for the mesh adapters, with the five standard headers.
#[must_use]
pub fn message(subject: &Subject, id: &str, payload: &Bytes) -> Message {
    let value = |text: String| HeaderValue::new(text).unwrap();
    let fixed = |text: &'static str| HeaderValue::new(text).unwrap();
    let headers = [
        (names::EVENT_ID, value(id.to_owned())),
        (names::SOURCE, fixed("bench")),
        (names::NODE, fixed("n1")),
        (names::TIME, fixed("2026-11-30T12:00:00Z")),
        (names::CONTENT_TYPE, HeaderValue::json()),
    ];
    let headers = headers.into_iter().collect();
    MessageParts { subject: subject.clone(), reply: None, headers, payload: payload.clone() }.into()
}

/// Builds the same headers for RustStream.
#[cfg(feature = "ruststream")]
#[must_use]
pub fn ruststream_headers(id: &str) -> ruststream::HeaderMap {
    use ruststream::Str;
    let mut map = ruststream::HeaderMap::with_capacity(5);
    map.insert(Str::from_static("x-event-id"), id.to_owned());
    for (name, value) in FIXED_HEADERS {
        map.insert(Str::from_static(name), value);
    }
    map
}
