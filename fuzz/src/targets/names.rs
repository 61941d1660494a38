//! Names of all kinds, and the short texts that stand where a name does.

use mesh_core::credential::{ControllerKey, Fingerprint};
use mesh_core::event::{EventId, TraceParent, decode_header, encode_header};
use mesh_core::identity::Principal;
use mesh_core::manifest::{EventPattern, ToolRef};
use mesh_core::message::{HeaderName, HeaderValue, PublishId};
use mesh_core::mx::escape;
use mesh_core::name::{
    CommandName, ConsumerName, EventName, InstanceName, ModuleName, NodeName, PersonName,
    ProvisionName, SeatName, TokenId, ToolName, folded,
};
use mesh_core::port::{QueueGroup, Reason};
use mesh_core::store::{BucketName, StoreKey};
use mesh_core::subject::Subject;
use mesh_core::time::Timestamp;
use mesh_core::topology::{AmqpQueue, BucketAddress, ConsumerRef, SeatAddress, StreamName};
use mesh_federation::lease::LeaseId;

use super::check::{follows_rule, located, parsed, printable, round_trips, texts};

/// Texts as names.
pub(super) fn names(input: &[u8]) {
    for text in texts(input).take(8) {
        labels(text);
        words(text);
        addresses(text);
        short(text);
        spelt(text);
        escaped(text);
    }
}

/// `[a-z0-9][a-z0-9-]{0,62}`, said once more.
fn is_label(text: &str) -> bool {
    let odd = |c: char| !matches!(c, 'a'..='z' | '0'..='9' | '-');
    !text.is_empty() && text.len() < 64 && !text.starts_with('-') && !text.contains(odd)
}

/// `[A-Za-z0-9][A-Za-z0-9_-]{0,62}`, said once more.
fn is_word(text: &str) -> bool {
    let folded = text.to_ascii_lowercase().replace('_', "-");
    text.is_ascii() && is_label(&folded) && !text.starts_with('_')
}

/// Names that would be mistaken for something else (protocol §1).
const NO_MODULES: &str =
    "person enrol host builder controller dead answer ack echo js replay events gateway";
const NO_NODES: &str =
    "enrol built person host builder controller serve reply node mesh replay gateway";

/// A name says what it was made of, and its rule holds.
macro_rules! names {
    ($text:ident, $rule:expr; $($name:ident),*) => {$(
        let read = $name::new($text);
        if let Err(error) = &read {
            located(error, error.problem.offset(), $text.as_bytes());
        }
        if let Some(name) = follows_rule($text, read, $rule) {
            let json = serde_json::to_string(&name).expect("a text");
            round_trips(&name, &json, |json| serde_json::from_str::<$name>(json));
        }
    )*};
}

fn labels(text: &str) {
    let label = is_label(text);
    let none_of = |reserved: &str| !reserved.split(' ').any(|reserved| reserved == text);
    names!(text, label; PersonName, InstanceName, SeatName, TokenId);
    names!(text, label && none_of(NO_NODES); NodeName);
    names!(text, label && none_of(NO_MODULES); ModuleName);
}

fn words(text: &str) {
    names!(text, is_word(text); ProvisionName, CommandName);
    names!(text, is_word(text) && text != "events"; ToolName);
    let words = text.len() <= 200 && text.split('.').all(is_word);
    names!(text, words; EventName);
    names!(text, ConsumerName::new(text).is_ok(); ConsumerName);
    let again = folded(text);
    assert_eq!(folded(&again), again);
}

/// What names are put together to, taken apart.
fn addresses(text: &str) {
    let reference = text.parse::<ToolRef>();
    if let Err(error) = &reference {
        printable(error, text.as_bytes());
    }
    let parts = text.split_once('.');
    let is = parts.is_some_and(|(module, tool)| {
        ModuleName::new(module).is_ok() && ToolName::new(tool).is_ok()
    });
    follows_rule(text, reference, is);
    if let Some(pattern) = parsed(EventPattern::new(text), text) {
        assert_eq!(pattern.as_str(), text);
        assert!((1..=2).contains(&pattern.filters().len()));
    }
    if let Some(principal) = Principal::from_amqp_user(text) {
        // Who owns the bus that is being left has no kind before its name.
        assert!(principal.amqp_user() == text || text == "substrate");
        let (kind, name) = principal.inbox_tokens();
        assert_eq!(Principal::from_inbox_tokens(kind, name).as_ref(), Some(&principal));
        let queue = AmqpQueue::of_answers(&principal).expect("no wildcard").name;
        assert_eq!(AmqpQueue::caller_of_answers(&queue), Some(principal));
    }
    if let Some((kind, name)) = parts
        && let Some(principal) = Principal::from_inbox_tokens(kind, name)
    {
        assert_eq!(principal.inbox_tokens(), (kind, name));
    }
    if let Some(consumer) = ConsumerRef::of_amqp_events(text) {
        assert_eq!(consumer.amqp_queues(), [text]);
        let (node, module) = consumer.consumer.module().expect("a module's");
        assert_eq!(ConsumerName::of_module(&node, &module), consumer.consumer);
    }
    if let Some((owner, filter)) = AmqpQueue::subscription_of(text) {
        assert_eq!(AmqpQueue::of_subscription(&owner.amqp_user(), &filter).name, text);
    }
    if let Some(seat) = SeatAddress::of_stream(text) {
        assert_eq!(seat.stream(), text);
        assert!(Subject::new(seat.subject().as_str()).is_ok());
    }
    if let Some(stream) = StreamName::from_name(text) {
        assert_eq!(stream.as_str(), text);
    }
    let (Ok(bucket), Ok(key)) = (BucketName::new("mesh-leases"), StoreKey::new(text)) else {
        return;
    };
    let bucket = BucketAddress::of(bucket);
    assert_eq!(bucket.key_of_entry(bucket.entry(&key).as_str()), Some(key));
}

/// Texts that are kept as they are, or refused.
fn short(text: &str) {
    macro_rules! kept {
        ($($kind:ident),*) => {$(
            if let Some(value) = parsed($kind::new(text.to_owned()), text) {
                assert_eq!(value.as_str(), text);
                assert!(!text.contains(['\r', '\n', '\0']), "{text:?} would break a line");
            }
        )*};
    }
    kept!(EventId, PublishId, StoreKey, BucketName, QueueGroup, HeaderName, HeaderValue);
    if let Ok(name) = HeaderName::new(text.to_owned()) {
        let graphic = |byte: u8| byte.is_ascii_graphic() && byte != b':';
        assert!(name.as_str().bytes().all(graphic));
    }
    let reason = Reason::new(text);
    assert_eq!(Reason::new(reason.as_str()), reason);
    assert!(HeaderValue::new(reason.as_str().to_owned()).is_ok(), "{reason:?}");
}

/// Values that have more than one spelling: what is written is read as the same.
fn spelt(text: &str) {
    macro_rules! values {
        ($($kind:ty),*) => {$(
            if let Some(value) = parsed(text.parse::<$kind>(), text) {
                round_trips(&value, &value.to_string(), str::parse::<$kind>);
            }
        )*};
    }
    values!(Timestamp, TraceParent, Fingerprint, ControllerKey, LeaseId);
    if let Ok(time) = text.parse::<Timestamp>() {
        assert!((Timestamp::MIN..=Timestamp::MAX).contains(&time));
    }
}

/// Both ways to write any text in few characters.
fn escaped(text: &str) {
    let header = encode_header(text);
    assert_eq!(decode_header(&header), text);
    assert!(header.len() <= 3 * text.len() && header.bytes().all(|byte| byte.is_ascii_graphic()));
    let _ = decode_header(text);
    let written = escape::encode(text);
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_~%".contains(&byte);
    assert!(written.bytes().all(plain), "{written}");
    match escape::decode_canonical(&written) {
        Ok(read) => assert_eq!(read, text),
        Err(error) => assert!(text.is_empty(), "{error}"),
    }
    let canonical = escape::decode_canonical(text);
    match escape::decode(text) {
        Ok(read) => assert_eq!(canonical.is_ok(), escape::encode(&read) == text),
        Err(error) => {
            located(&error, error.offset(), text.as_bytes());
            assert_eq!(canonical, Err(error));
        }
    }
    if let Err(error) = canonical {
        located(&error, error.offset(), text.as_bytes());
    }
}
