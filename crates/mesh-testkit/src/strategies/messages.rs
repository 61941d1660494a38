use mesh_core::message::{HeaderName, HeaderValue, Headers, Message, MessageParts, PublishId};
use mesh_core::port::Limits;
use proptest::prelude::*;

use super::subject;

/// Generates header names that an application may set. See
/// [`Message::check`](mesh_core::message::Message::check).
pub fn header_name() -> impl Strategy<Value = HeaderName> {
    let arbitrary = prop_oneof![3 => "[A-Za-z][A-Za-z0-9-]{0,15}", 1 => "[!-9;-~]{1,128}"];
    let known = prop_oneof![Just("x-event-id"), Just("X-Event-Id"), Just("content-type")];
    prop_oneof![4 => arbitrary, 1 => known.prop_map(str::to_owned)]
        .prop_filter_map("reserved for the broker", |text| {
            HeaderName::new(text).ok().filter(is_allowed)
        })
}

/// Returns whether a message with this header passes the validation of every transport.
fn is_allowed(name: &HeaderName) -> bool {
    let headers = Headers::from_iter([(name.clone(), HeaderValue::from(1))]);
    validated(headers).is_some()
}

fn validated(headers: Headers) -> Option<Headers> {
    let limits = Limits::default();
    let subject = mesh_core::subject::Subject::new("a").ok()?;
    let message = Message::new(subject, "").with_headers(headers);
    message.check(&limits).ok()?;
    Some(message.into_parts().headers)
}

/// Generates ASCII, Unicode and empty header values.
pub fn header_value() -> impl Strategy<Value = HeaderValue> {
    let plain = "[!-~]{0,40}";
    let unicode = "[^\\s\\p{C}]([^\\p{C}]{0,30}[^\\s\\p{C}])?";
    prop_oneof![plain, unicode]
        .prop_filter_map("leading or trailing whitespace", |text| HeaderValue::new(text).ok())
}

/// Generates up to eight valid headers with distinct names.
pub fn headers() -> impl Strategy<Value = Headers> {
    prop::collection::vec((header_name(), header_value()), 0..=8)
        .prop_map(|all| {
            let mut headers = Headers::default();
            for (name, value) in all {
                headers.set(name, value);
            }
            headers
        })
        .prop_filter_map("over a limit", validated)
}

/// Generates valid messages with an arbitrary payload of up to 1 KiB.
pub fn message() -> impl Strategy<Value = Message> {
    let reply = proptest::option::of(subject());
    let payload = prop::collection::vec(any::<u8>(), 0..=1024);
    (subject(), reply, headers(), payload).prop_map(|(subject, reply, headers, payload)| {
        let payload = payload.into();
        Message::from(MessageParts { subject, reply, headers, payload })
    })
}

/// Generates publish IDs for deduplication.
pub fn publish_id() -> impl Strategy<Value = PublishId> {
    "[!-~]{1,255}".prop_filter_map("always valid", |text| PublishId::new(text).ok())
}
