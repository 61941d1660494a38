//! Federation formats: realm names, URIs, topics, envelopes of every profile, and internal
//! requests.

use mesh_core::json::RawJson;
use mesh_core::mx::{
    Decoded, ErrorBody, ForwardedEnvelope, InternalRequest, LocalMeta, MailboxKind, MxPath,
    MxRealm, MxUri, Profile, ReplyMetadata, ReplyRoute, Shard, Topic, decode, decode_reply,
    without_mx,
};
use mesh_core::name::RealmName;
use serde::de::IgnoredAny;

use super::check::{assert_offset_in_input, assert_round_trip};

/// The first byte selects the parser: an envelope, an internal request, a line of text or a
/// facade's request body.
pub(super) fn realms(input: &[u8]) {
    let Some((selector, rest)) = input.split_first() else { return };
    match selector % 4 {
        0 => document(rest),
        1 => internal_request(rest),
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
    let parsed = decode(bytes, usize::MAX);
    let forwarded = ForwardedEnvelope::decode(bytes, usize::MAX);
    match &parsed {
        Ok(decoded) => {
            assert!(serde_json::from_slice::<IgnoredAny>(bytes).is_ok());
            let again = encode(decoded);
            assert_round_trip(decoded, &String::from_utf8_lossy(&again), |again| {
                decode(again.as_bytes(), usize::MAX).map(Decoded::into_owned)
            });
            check_replies(decoded);
            let limit = bytes.len() - 1;
            assert!(decode(bytes, limit).is_err(), "input over the size limit was accepted");
        }
        Err(error) => {
            assert_offset_in_input(error, error.offset, bytes);
            assert_offset_in_input(error, error.offset_in(bytes), bytes);
        }
    }
    match forwarded {
        Ok(forwarded) => {
            assert_eq!(parsed.as_ref().ok(), Some(&Decoded::MxEnv(forwarded.envelope().clone())));
            check_ttl_rewrite(&forwarded);
        }
        Err(error) => {
            let legacy = parsed.is_ok_and(|parsed| !matches!(parsed, Decoded::MxEnv(_)));
            assert!(legacy || decode(bytes, usize::MAX).is_err(), "{error}");
        }
    }
}

fn encode(decoded: &Decoded<'_>) -> Vec<u8> {
    match decoded {
        Decoded::MxEnv(envelope) => envelope.encode().expect("a decoded envelope can be encoded"),
        Decoded::LegacyRequest(request) | Decoded::LegacyEvent(request) => request.encode(),
        Decoded::LegacyReply(reply) => reply.encode(),
    }
}

/// Changing the hop limit leaves all other fields unchanged.
fn check_ttl_rewrite(forwarded: &ForwardedEnvelope<'_>) {
    for ttl in [0, 7, u64::MAX] {
        let bytes = forwarded.with_ttl(ttl);
        let again = ForwardedEnvelope::decode(&bytes, usize::MAX).expect("an envelope");
        let mut expected = forwarded.envelope().clone();
        expected.ttl = Some(ttl);
        assert_eq!((again.ttl(), again.envelope()), (Some(ttl), &expected));
    }
}

/// A request can be encoded in each profile that supports it, and its replies carry its correlation
/// ID.
fn check_replies(decoded: &Decoded<'_>) {
    let mailbox = RealmName::new("acme.com").expect("a realm");
    let profile = decoded.profile();
    let Some(envelope) = decoded.clone().into_envelope(&mailbox) else {
        let _ = decoded.as_reply();
        return;
    };
    for profile in Profile::ALL {
        let Ok(bytes) = profile.encode(&envelope) else { continue };
        let again = decode(&bytes, usize::MAX).expect("an envelope");
        assert_eq!(again.profile(), *profile);
    }
    let meta = LocalMeta::from_envelope(&envelope, profile);
    assert_eq!(meta.from_realm, envelope.from.realm);
    let Some(route) = ReplyRoute::for_request(&envelope, profile) else { return };
    let metadata = ReplyMetadata::new("m-2", 1_000);
    let error = ErrorBody::new("E", "m");
    for (bytes, is_ok) in [
        (route.encode_ok(&metadata, &RawJson::NULL), true),
        (route.encode_error(&metadata, &error), false),
    ] {
        let parsed = decode(&bytes, usize::MAX).expect("an envelope");
        let reply = parsed.as_reply().expect("a reply");
        assert_eq!(
            (&*reply.correlation_id, reply.outcome.is_ok()),
            (route.correlation_id(), is_ok)
        );
    }
}

/// A gateway's request to a component, and the component's reply.
fn internal_request(bytes: &[u8]) {
    match InternalRequest::decode(bytes, usize::MAX) {
        Ok(request) => {
            let again = request.encode();
            let again = InternalRequest::decode(&again, usize::MAX).expect("a request");
            // An `_mx` member (gateway metadata) sent by another realm is never forwarded (protocol
            // §8).
            let mut expected = request.clone();
            expected.envelope = request.envelope.as_ref().map(without_mx);
            assert_eq!(again, expected);
        }
        Err(error) => {
            assert_offset_in_input(&error, error.offset, bytes);
            assert_offset_in_input(&error, error.offset_in(bytes), bytes);
        }
    }
    match decode_reply(bytes, usize::MAX) {
        Ok(body) => {
            assert!(body.fits_inside(1));
            assert_eq!(RawJson::new(body.as_str()).as_ref(), Ok(&body));
        }
        Err(ErrorBody { details: Some(details), .. }) => assert!(details.fits_inside(2)),
        Err(error) => assert!(error.code.len() <= bytes.len() + 64),
    }
}

/// Returns whether `text` is a valid realm name: its labels have no characters that are special in
/// topics, and it is short enough for every topic that includes it.
fn is_realm(text: &str) -> bool {
    let is_invalid = |c: char| "/*>#%".contains(c) || c.is_whitespace() || c.is_control();
    let escaped: usize = text
        .bytes()
        .map(|b| if b.is_ascii_alphanumeric() || b"-_~".contains(&b) { 1 } else { 3 })
        .sum();
    text.len() <= 210
        && escaped <= 240
        && text.split('.').all(|label| !label.is_empty() && !label.contains(is_invalid))
}

fn realm(text: &str) {
    let parsed = RealmName::new(text);
    assert_eq!(parsed.is_ok(), is_realm(text), "{text:?} was parsed as {parsed:?}");
    assert_eq!(MxRealm::new(text).map(|realm| realm.to_name()), parsed);
    match parsed {
        Ok(realm) => {
            for kind in [MailboxKind::Legacy, MailboxKind::LegacyRaw, MailboxKind::Mx(Shard(7))] {
                let subject = kind.subject(&realm);
                let parsed: Topic = subject.as_str().parse().expect("a topic");
                let Topic::Mailbox(found, parsed_realm) = parsed else { panic!("{parsed:?}") };
                let unescaped = kind == MailboxKind::LegacyRaw && found == MailboxKind::Legacy;
                assert!(found == kind || unescaped, "{subject}");
                assert_eq!(parsed_realm, realm, "{subject}");
            }
        }
        Err(error) => assert_offset_in_input(&error, error.kind.offset(), text.as_bytes()),
    }
}

fn path(text: &str) {
    match MxPath::new(text) {
        Ok(path) => {
            assert_eq!(path.as_str(), text);
            let mut parts: Vec<&str> = path.mount_segments().collect();
            let last =
                format!("{}.{}.{}", path.component_path(), path.plane(), path.message_name());
            parts.push(&last);
            assert_eq!(parts.join("/"), text);
        }
        Err(error) => assert_offset_in_input(&error, error.offset(), text.as_bytes()),
    }
}

fn topic(text: &str) {
    match text.parse::<Topic>() {
        Ok(topic) => {
            assert_eq!(topic.subject().expect("a parsed topic fits in a subject").as_str(), text);
        }
        Err(error) => assert_offset_in_input(&error, error.offset_in(text), text.as_bytes()),
    }
}

fn uri(text: &str) {
    match MxUri::parse(text) {
        Ok(uri) => {
            for text_form in [uri.to_string(), uri.segmented().to_string()] {
                assert_round_trip(
                    &uri.clone().into_owned(),
                    &text_form,
                    str::parse::<MxUri<'static>>,
                );
            }
            assert!(is_realm(uri.realm().as_str()));
            assert_eq!(MxPath::new(uri.path().as_str()).as_ref(), Ok(uri.path()));
            let name = uri.realm().to_name();
            if let Ok(subject) = Topic::internal(&name, uri.path()) {
                let parsed: Topic = subject.as_str().parse().expect("a topic");
                assert_eq!(parsed, Topic::Internal(name, uri.path().clone().into_owned()));
            }
        }
        Err(error) => {
            assert_offset_in_input(&error, error.offset, text.as_bytes());
            assert!(text.is_char_boundary(error.offset), "{error}");
        }
    }
}
