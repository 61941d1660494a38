//! Loop prevention: the realms whose leases have already forwarded an event (protocol §8).
//!
//! The list travels in the envelope field `via` between realms, and in a header on the local bus.

use mesh_core::message::{HeaderName, HeaderValue, Message};
use mesh_core::mx::{Envelope, Plane};
use mesh_core::name::RealmName;

/// The envelope field that lists the realms before the sender.
pub(crate) const FIELD: &str = "via";
const HEADER: &str = "x-mx-via";
/// The maximum number of consecutive leases that forward one event.
const MAX_HOPS: usize = 3;

/// Adds the realms that forwarded `event` to the message that carries its body on the local bus.
///
/// An event without a source path was not forwarded by a lease. An invalid `via` is ignored, because
/// the sender could equally have omitted the field.
pub(crate) fn mark(message: Message, event: &Envelope<'_>) -> Message {
    if event.from.path.as_ref().is_none_or(|source| source.plane() != Plane::Emits) {
        return message;
    }
    let earlier = event.unknown.get(FIELD).and_then(|via| via.decode::<Vec<RealmName>>().ok());
    let earlier = earlier.iter().flatten().take(MAX_HOPS - 1).map(RealmName::as_str);
    let realms: Vec<_> = earlier.chain([event.from.realm.as_str()]).collect();
    match (HeaderName::new(HEADER), HeaderValue::new(realms.join(" "))) {
        (Ok(name), Ok(value)) => message.with_header(name, value),
        // Realm names contain no whitespace or control characters.
        _ => message,
    }
}

/// Returns the realms that forwarded a local event, starting with its origin.
pub(super) fn realms(message: &Message) -> impl Iterator<Item = &str> {
    message.headers().value(HEADER).unwrap_or_default().split_whitespace()
}

/// Returns whether a local event has neither passed through `sink` nor reached the hop limit.
pub(super) fn may_forward(message: &Message, sink: &RealmName) -> bool {
    realms(message).count() < MAX_HOPS && realms(message).all(|realm| realm != sink.as_str())
}
