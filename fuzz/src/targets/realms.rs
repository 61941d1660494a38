//! What goes between realms: their names, URIs and topics, envelopes of every profile, and what a gateway
//! asks of components.

use mesh_core::json::RawJson;
use mesh_core::mx::{
    AnswerRoute, Decoded, Fault, InternalRequest, LocalMeta, MailboxKind, MxPath, MxRealm, MxUri,
    Passage, Profile, Shard, Stamp, Topic, decode, decode_reply, without_mx,
};
use mesh_core::name::RealmName;
use serde::de::IgnoredAny;

use super::check::{located, round_trips};

/// An input is a document, a text of a line, or a facade's body: the first byte says which.
pub(super) fn realms(input: &[u8]) {
    let Some((what, rest)) = input.split_first() else { return };
    match what % 4 {
        0 => document(rest),
        1 => asked(rest),
        3 => mesh_federation::fuzzing::request_body(rest),
        _ => {
            let Ok(text) = str::from_utf8(rest) else { return };
            realm(text);
            path(text);
            topic(text);
            uri(text);
        }
    }
}

fn document(bytes: &[u8]) {
    let read = decode(bytes, usize::MAX);
    let passage = Passage::read(bytes, usize::MAX);
    match &read {
        Ok(decoded) => {
            assert!(serde_json::from_slice::<IgnoredAny>(bytes).is_ok());
            let again = written(decoded);
            round_trips(decoded, &String::from_utf8_lossy(&again), |again| {
                decode(again.as_bytes(), usize::MAX).map(Decoded::into_owned)
            });
            answered(decoded);
            let one = bytes.len() - 1;
            assert!(decode(bytes, one).is_err(), "more than may be");
        }
        Err(error) => {
            located(error, error.offset, bytes);
            located(error, error.offset_in(bytes), bytes);
        }
    }
    match passage {
        Ok(passage) => {
            assert_eq!(read.as_ref().ok(), Some(&Decoded::MxEnv(passage.envelope().clone())));
            passed_on(&passage);
        }
        Err(error) => {
            let legacy = read.is_ok_and(|read| !matches!(read, Decoded::MxEnv(_)));
            assert!(legacy || decode(bytes, usize::MAX).is_err(), "{error}");
        }
    }
}

fn written(decoded: &Decoded<'_>) -> Vec<u8> {
    match decoded {
        Decoded::MxEnv(envelope) => envelope.encode().expect("what was read can be written"),
        Decoded::LegacyRequest(request) | Decoded::LegacyEvent(request) => request.encode(),
        Decoded::LegacyReply(reply) => reply.encode(),
    }
}

/// With another count of hops it says all else as before.
fn passed_on(passage: &Passage<'_>) {
    for ttl in [0, 7, u64::MAX] {
        let bytes = passage.with_ttl(ttl);
        let again = Passage::read(&bytes, usize::MAX).expect("an envelope");
        let mut expected = passage.envelope().clone();
        expected.ttl = Some(ttl);
        assert_eq!((again.ttl(), again.envelope()), (Some(ttl), &expected));
    }
}

/// What may be answered is, with an answer that names it; and it survives its way through the realm.
fn answered(decoded: &Decoded<'_>) {
    let mailbox = RealmName::new("acme.com").expect("a realm");
    let profile = decoded.profile();
    let Some(envelope) = decoded.clone().into_envelope(&mailbox) else {
        let _ = decoded.as_answer();
        return;
    };
    for profile in Profile::ALL {
        let Ok(bytes) = profile.encode(&envelope) else { continue };
        let again = decode(&bytes, usize::MAX).expect("an envelope");
        assert_eq!(again.profile(), *profile);
    }
    let meta = LocalMeta::of(&envelope, profile);
    assert_eq!(meta.from_realm, envelope.from.realm);
    let Some(route) = AnswerRoute::of(&envelope, profile) else { return };
    let stamp = Stamp::new("m-2", 1_000);
    let fault = Fault::new("E", "m");
    for (bytes, is_ok) in
        [(route.ok(&stamp, &RawJson::NULL), true), (route.failed(&stamp, &fault), false)]
    {
        let read = decode(&bytes, usize::MAX).expect("an envelope");
        let answer = read.as_answer().expect("an answer");
        assert_eq!(
            (&*answer.correlation_id, answer.outcome.is_ok()),
            (route.correlation_id(), is_ok)
        );
    }
}

/// What a gateway asks of a component, and what the component replies.
fn asked(bytes: &[u8]) {
    match InternalRequest::decode(bytes, usize::MAX) {
        Ok(request) => {
            let again = request.encode();
            let again = InternalRequest::decode(&again, usize::MAX).expect("a request");
            // What a remote wrote as `_mx` is never written (protocol §8).
            let mut expected = request.clone();
            expected.envelope = request.envelope.as_ref().map(without_mx);
            assert_eq!(again, expected);
        }
        Err(error) => {
            located(&error, error.offset, bytes);
            located(&error, error.offset_in(bytes), bytes);
        }
    }
    match decode_reply(bytes, usize::MAX) {
        Ok(body) => {
            assert!(body.fits_inside(1));
            assert_eq!(RawJson::new(body.as_str()).as_ref(), Ok(&body));
        }
        Err(Fault { details: Some(details), .. }) => assert!(details.fits_inside(2)),
        Err(fault) => assert!(fault.code.len() <= bytes.len() + 64),
    }
}

/// Labels without what means something in a topic, and short enough for each of its topics.
fn is_realm(text: &str) -> bool {
    let odd = |c: char| "/*>#%".contains(c) || c.is_whitespace() || c.is_control();
    let escaped: usize = text
        .bytes()
        .map(|b| if b.is_ascii_alphanumeric() || b"-_~".contains(&b) { 1 } else { 3 })
        .sum();
    text.len() <= 210
        && escaped <= 240
        && text.split('.').all(|label| !label.is_empty() && !label.contains(odd))
}

fn realm(text: &str) {
    let read = RealmName::new(text);
    assert_eq!(read.is_ok(), is_realm(text), "{text:?} is read as {read:?}");
    assert_eq!(MxRealm::new(text).map(|realm| realm.to_name()), read);
    match read {
        Ok(realm) => {
            for kind in [MailboxKind::Legacy, MailboxKind::LegacyRaw, MailboxKind::Mx(Shard(7))] {
                let subject = kind.subject(&realm);
                let read: Topic = subject.as_str().parse().expect("a topic");
                let Topic::Mailbox(found, of) = read else { panic!("{read:?}") };
                let unescaped = kind == MailboxKind::LegacyRaw && found == MailboxKind::Legacy;
                assert!(found == kind || unescaped, "{subject}");
                assert_eq!(of, realm, "{subject}");
            }
        }
        Err(error) => located(&error, error.problem.offset(), text.as_bytes()),
    }
}

fn path(text: &str) {
    match MxPath::new(text) {
        Ok(path) => {
            assert_eq!(path.as_str(), text);
            let mut parts: Vec<&str> = path.mounts().collect();
            let last = format!("{}.{}.{}", path.component(), path.plane(), path.message());
            parts.push(&last);
            assert_eq!(parts.join("/"), text);
        }
        Err(error) => located(&error, error.offset(), text.as_bytes()),
    }
}

fn topic(text: &str) {
    match text.parse::<Topic>() {
        Ok(topic) => assert_eq!(topic.subject().expect("it fits").as_str(), text),
        Err(error) => located(&error, error.offset_in(text), text.as_bytes()),
    }
}

fn uri(text: &str) {
    match MxUri::parse(text) {
        Ok(uri) => {
            for written in [uri.to_string(), uri.segmented().to_string()] {
                round_trips(&uri.clone().into_owned(), &written, str::parse::<MxUri<'static>>);
            }
            assert!(is_realm(uri.realm().as_str()));
            assert_eq!(MxPath::new(uri.path().as_str()).as_ref(), Ok(uri.path()));
            let name = uri.realm().to_name();
            if let Ok(subject) = Topic::internal(&name, uri.path()) {
                let read: Topic = subject.as_str().parse().expect("a topic");
                assert_eq!(read, Topic::Internal(name, uri.path().clone().into_owned()));
            }
        }
        Err(error) => {
            located(&error, error.offset, text.as_bytes());
            assert!(text.is_char_boundary(error.offset), "{error}");
        }
    }
}
