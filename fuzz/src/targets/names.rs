//! Names of all kinds, and other short identifiers.

use mesh_core::credential::{ControllerKey, Fingerprint};
use mesh_core::event::{EventId, EventPattern, TraceParent, decode_header, encode_header};
use mesh_core::identity::Principal;
use mesh_core::message::{HeaderName, HeaderValue, PublishId};
use mesh_core::mx::escape;
use mesh_core::name::{
    CommandName, ConsumerName, EventName, InstanceName, ModuleName, NodeName, PersonName,
    ProvisionName, SeatName, TokenId, ToolName, fold_name,
};
use mesh_core::port::{QueueGroup, Reason};
use mesh_core::store::{BucketName, StoreKey};
use mesh_core::subject::Subject;
use mesh_core::time::Timestamp;
use mesh_core::tool::ToolRef;
use mesh_core::topology::{AmqpQueue, BucketAddress, ConsumerRef, SeatAddress, StreamName};
use mesh_federation::lease::LeaseId;

use super::check::{
    assert_follows_rule, assert_offset_in_input, assert_printable, assert_round_trip, parsed, texts,
};

/// Parses each part of the input as every kind of name.
pub(super) fn names(input: &[u8]) {
    for text in texts(input).take(8) {
        labels(text);
        words(text);
        addresses(text);
        verbatim_values(text);
        normalised_values(text);
        escaping(text);
    }
}

/// An independent implementation of `[a-z0-9][a-z0-9-]{0,62}`.
fn is_label(text: &str) -> bool {
    let is_invalid = |c: char| !matches!(c, 'a'..='z' | '0'..='9' | '-');
    !text.is_empty() && text.len() < 64 && !text.starts_with('-') && !text.contains(is_invalid)
}

/// An independent implementation of `[A-Za-z0-9][A-Za-z0-9_-]{0,62}`.
fn is_word(text: &str) -> bool {
    let folded = text.to_ascii_lowercase().replace('_', "-");
    text.is_ascii() && is_label(&folded) && !text.starts_with('_')
}

/// Names that are reserved because they would make subjects ambiguous (protocol §1).
const RESERVED_MODULES: &str = "person enrol host builder controller dead reply ack echo js replay events gateway gateway-state";
const RESERVED_NODES: &str =
    "enrol built person host builder controller serve reply node mesh replay gateway";

/// Asserts that each name type accepts the text if and only if `$rule` holds, and that it
/// round-trips.
macro_rules! names {
    ($text:ident, $rule:expr; $($name:ident),*) => {$(
        let result = $name::new($text);
        if let Err(error) = &result {
            assert_offset_in_input(error, error.kind.offset(), $text.as_bytes());
        }
        if let Some(name) = assert_follows_rule($text, result, $rule) {
            let json = serde_json::to_string(&name).expect("valid JSON");
            assert_round_trip(&name, &json, |json| serde_json::from_str::<$name>(json));
        }
    )*};
}

fn labels(text: &str) {
    let label = is_label(text);
    let none_of = |reserved: &str| !reserved.split(' ').any(|reserved| reserved == text);
    names!(text, label; PersonName, InstanceName, SeatName, TokenId);
    names!(text, label && none_of(RESERVED_NODES); NodeName);
    names!(text, label && none_of(RESERVED_MODULES); ModuleName);
}

fn words(text: &str) {
    names!(text, is_word(text); ProvisionName, CommandName);
    names!(text, is_word(text) && text != "events"; ToolName);
    let words = text.len() <= 200 && text.split('.').all(is_word);
    names!(text, words; EventName);
    names!(text, ConsumerName::new(text).is_ok(); ConsumerName);
    let again = fold_name(text);
    assert_eq!(fold_name(&again), again);
}

/// Composite names can be split into their parts and joined again.
fn addresses(text: &str) {
    let reference = text.parse::<ToolRef>();
    if let Err(error) = &reference {
        assert_printable(error, text.as_bytes());
    }
    let parts = text.split_once('.');
    let is_valid = parts.is_some_and(|(module, tool)| {
        ModuleName::new(module).is_ok() && ToolName::new(tool).is_ok()
    });
    assert_follows_rule(text, reference, is_valid);
    if let Some(pattern) = parsed(EventPattern::new(text), text) {
        assert_eq!(pattern.as_str(), text);
        assert!((1..=2).contains(&pattern.filters().len()));
    }
    if let Some(principal) = Principal::from_amqp_user(text) {
        // `substrate`, the user that owns the legacy bus, is the only name that does not
        // round-trip, because it lacks the prefix that identifies the kind of principal.
        assert!(principal.amqp_user() == text || text == "substrate");
        let (kind, name) = principal.inbox_tokens();
        assert_eq!(Principal::from_inbox_tokens(kind, name).as_ref(), Some(&principal));
        for queue in AmqpQueue::for_replies(&principal).expect("no wildcard") {
            assert_eq!(AmqpQueue::reply_queue_owner(&queue.name).as_ref(), Some(&principal));
        }
    }
    if let Some((kind, name)) = parts
        && let Some(principal) = Principal::from_inbox_tokens(kind, name)
    {
        assert_eq!(principal.inbox_tokens(), (kind, name));
    }
    if let Some(consumer) = ConsumerRef::from_amqp_event_queue(text) {
        assert_eq!(consumer.amqp_queues(), [text]);
        let (node, module) = consumer.consumer.module().expect("a module consumer");
        assert_eq!(ConsumerName::for_module(&node, &module), consumer.consumer);
    }
    if let Some((owner, filter)) = AmqpQueue::parse_subscription(text) {
        assert_eq!(AmqpQueue::for_subscription(&owner.amqp_user(), &filter).name, text);
    }
    if let Some(seat) = SeatAddress::from_stream_name(text) {
        assert_eq!(seat.stream(), text);
        assert!(Subject::new(seat.subject().as_str()).is_ok());
    }
    if let Some(stream) = StreamName::from_name(text) {
        assert_eq!(stream.as_str(), text);
    }
    let (Ok(bucket), Ok(key)) = (BucketName::new("mesh-leases"), StoreKey::new(text)) else {
        return;
    };
    let bucket = BucketAddress::new(bucket);
    assert_eq!(bucket.key_from_entry(bucket.entry(&key).as_str()), Some(key));
}

/// Values that are either stored verbatim or rejected.
fn verbatim_values(text: &str) {
    macro_rules! verbatim {
        ($($kind:ident),*) => {$(
            if let Some(value) = parsed($kind::new(text.to_owned()), text) {
                assert_eq!(value.as_str(), text);
                assert!(!text.contains(['\r', '\n', '\0']), "{text:?} contains a line break or NUL");
            }
        )*};
    }
    verbatim!(EventId, PublishId, StoreKey, BucketName, QueueGroup, HeaderName, HeaderValue);
    if let Ok(name) = HeaderName::new(text.to_owned()) {
        let graphic = |byte: u8| byte.is_ascii_graphic() && byte != b':';
        assert!(name.as_str().bytes().all(graphic));
    }
    let reason = Reason::new(text);
    assert_eq!(Reason::new(reason.as_str()), reason);
    assert!(HeaderValue::new(reason.as_str().to_owned()).is_ok(), "{reason:?}");
}

/// Values with several spellings round-trip through their canonical form.
fn normalised_values(text: &str) {
    macro_rules! values {
        ($($kind:ty),*) => {$(
            if let Some(value) = parsed(text.parse::<$kind>(), text) {
                assert_round_trip(&value, &value.to_string(), str::parse::<$kind>);
            }
        )*};
    }
    values!(Timestamp, TraceParent, Fingerprint, ControllerKey, LeaseId);
    if let Ok(time) = text.parse::<Timestamp>() {
        assert!((Timestamp::MIN..=Timestamp::MAX).contains(&time));
    }
}

/// The percent-encodings of headers and of federation subjects round-trip.
fn escaping(text: &str) {
    let header = encode_header(text);
    assert_eq!(decode_header(&header), text);
    assert!(header.len() <= 3 * text.len() && header.bytes().all(|byte| byte.is_ascii_graphic()));
    let _ = decode_header(text);
    let encoded = escape::encode(text);
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_~%".contains(&byte);
    assert!(encoded.bytes().all(plain), "{encoded}");
    match escape::decode_canonical(&encoded) {
        Ok(decoded) => assert_eq!(decoded, text),
        Err(error) => assert!(text.is_empty(), "{error}"),
    }
    let canonical = escape::decode_canonical(text);
    match escape::decode(text) {
        Ok(decoded) => assert_eq!(canonical.is_ok(), escape::encode(&decoded) == text),
        Err(error) => {
            assert_offset_in_input(&error, error.offset(), text.as_bytes());
            assert_eq!(canonical, Err(error));
        }
    }
    if let Err(error) = canonical {
        assert_offset_in_input(&error, error.offset(), text.as_bytes());
    }
}
