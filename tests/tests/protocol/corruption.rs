//! Corrupt input never panics, error offsets lie inside it, and anything accepted can be re-encoded.

use bytes::Bytes;
use mesh_core::credential::{BrokerUrl, Document, EnrolmentToken};
use mesh_core::event::Event;
use mesh_core::json::RawJson;
use mesh_core::mx::{
    DEFAULT_MAX_BYTES, Decoded, InternalRequest, MxUri, Topic, decode, decode_reply, principal_key,
};
use mesh_core::provision::GrantRequest;
use mesh_manifest::{MeshFile, ModuleManifest};
use mesh_testkit::strategies::*;
use proptest::prelude::*;

use crate::protocol::cases;

fn encode(decoded: &Decoded<'_>) -> Vec<u8> {
    match decoded {
        Decoded::MxEnv(envelope) => envelope.encode().unwrap(),
        Decoded::LegacyRequest(request) | Decoded::LegacyEvent(request) => request.encode(),
        Decoded::LegacyReply(reply) => reply.encode(),
    }
}

proptest! {
    #![proptest_config(cases(1_500))]

    #[test]
    fn corrupt_mailbox_message(bytes in mutated_bytes(mailbox_bytes())) {
        match decode(&bytes, DEFAULT_MAX_BYTES) {
            Ok(decoded) => {
                let encoded = encode(&decoded);
                prop_assert_eq!(decode(&encoded, DEFAULT_MAX_BYTES).unwrap(), decoded);
            }
            Err(error) => prop_assert!(error.offset <= bytes.len()),
        }
        if let Err(error) = decode_reply(&bytes, DEFAULT_MAX_BYTES) {
            prop_assert!(error.code.len() <= bytes.len() + 64);
        }
        if let Ok(value) = RawJson::from_slice(&bytes, DEFAULT_MAX_BYTES) {
            prop_assert_eq!(&RawJson::new(value.as_str()).unwrap(), &value);
            let _ = principal_key(&value);
        }
    }

    #[test]
    fn corrupt_internal_request(
        bytes in mutated_bytes(internal_request().prop_map(|request| request.encode())),
    ) {
        match InternalRequest::decode(&bytes, DEFAULT_MAX_BYTES) {
            Ok(request) => {
                let encoded = request.encode();
                let decoded = InternalRequest::decode(&encoded, DEFAULT_MAX_BYTES).unwrap();
                prop_assert_eq!(decoded.params, request.params);
                prop_assert_eq!(decoded.mx, request.mx);
            }
            Err(error) => prop_assert!(error.offset <= bytes.len()),
        }
    }

    #[test]
    fn corrupt_structured_event(
        (headers, body) in event().prop_map(|event| event.structured())
            .prop_flat_map(|(headers, body)| (Just(headers), mutated_bytes(Just(body.to_vec())))),
    ) {
        let pairs = headers.iter().map(|(name, value)| (&**name, &**value));
        if let Ok(event) = Event::decode(pairs, Bytes::from(body)) {
            let (headers, body) = event.structured();
            let pairs = headers.iter().map(|(name, value)| (&**name, &**value));
            prop_assert_eq!(Event::decode(pairs, body).unwrap(), event);
        }
    }

    #[test]
    fn corrupt_event_header(
        event in event(),
        index in any::<prop::sample::Index>(),
        value in mutated_bytes(text(1..=12).prop_map(String::into_bytes)),
    ) {
        let mut headers = event.headers();
        let index = index.index(headers.len());
        headers[index].1 = String::from_utf8_lossy(&value).into_owned();
        let body = event.data().as_bytes().clone();
        let pairs = headers.iter().map(|(name, value)| (&**name, &**value));
        if let Ok(decoded) = Event::decode(pairs, body.clone()) {
            let headers = decoded.headers();
            let pairs = headers.iter().map(|(name, value)| (&**name, &**value));
            prop_assert_eq!(Event::decode(pairs, body).unwrap(), decoded);
        }
    }

    #[test]
    fn corrupt_credentials(
        document in mutated_bytes(credential().prop_filter_map("cannot be encoded", |credential| {
            Some(credential.to_document().ok()?.expose().as_bytes().to_vec())
        })),
        token in mutated_bytes(enrolment_token().prop_filter_map("cannot be encoded", |token| {
            Some(token.to_text().ok()?.expose().as_bytes().to_vec())
        })),
        url in mutated_bytes(broker_url().prop_map(|url| url.expose().into_bytes())),
    ) {
        if let Ok(Document::Scoped(credential)) = Document::parse(&document) {
            let encoded = credential.to_document().unwrap();
            prop_assert_eq!(Document::parse(encoded.expose()).unwrap(), Document::Scoped(credential));
        }
        if let Ok(token) = EnrolmentToken::parse(&String::from_utf8_lossy(&token)) {
            let encoded = token.to_text().unwrap();
            prop_assert_eq!(EnrolmentToken::parse(encoded.expose()).unwrap(), token);
        }
        let url = String::from_utf8_lossy(&url);
        match url.parse::<BrokerUrl>() {
            Ok(decoded) => prop_assert_eq!(decoded.expose().parse::<BrokerUrl>().unwrap(), decoded),
            Err(error) => prop_assert!(error.offset <= url.len()),
        }
    }

    #[test]
    fn corrupt_uri_or_topic(
        uri in mutated_bytes(mx_uri_with_text().prop_map(|(_, text)| text.into_bytes())),
        grant in mutated_bytes(grant_request().prop_map(|grant| grant.encode().as_str().as_bytes().to_vec())),
    ) {
        let uri = String::from_utf8_lossy(&uri);
        match MxUri::parse(&uri) {
            Ok(decoded) => {
                for text in [decoded.to_string(), decoded.segmented().to_string()] {
                    let reparsed = MxUri::parse(&text).unwrap();
                    prop_assert_eq!(&reparsed, &decoded);
                }
                let topic = Topic::Internal(decoded.realm().to_name(), decoded.path().clone().into_owned());
                if let Ok(subject) = topic.subject() {
                    prop_assert_eq!(subject.as_str().parse::<Topic>().unwrap(), topic);
                }
            }
            Err(error) => prop_assert!(error.offset <= uri.len() && uri.is_char_boundary(error.offset)),
        }
        if let Ok(decoded) = GrantRequest::decode(&grant) {
            prop_assert_eq!(GrantRequest::decode(decoded.encode().as_bytes()).unwrap(), decoded);
        }
    }
}

proptest! {
    #![proptest_config(cases(500))]

    #[test]
    fn corrupt_manifest(
        manifest in mutated_bytes(module_manifest().prop_map(|manifest| manifest.text.into_bytes())),
        mesh in mutated_bytes(mesh_file().prop_map(|file| file.text.into_bytes())),
    ) {
        let manifest = String::from_utf8_lossy(&manifest);
        let diagnostics = ModuleManifest::parse("m.toml", &manifest).err();
        let mesh = String::from_utf8_lossy(&mesh);
        let mesh_diagnostics = MeshFile::parse("mesh.toml", &mesh).err();
        for diagnostics in [diagnostics, mesh_diagnostics].into_iter().flatten() {
            prop_assert!(!diagnostics.is_empty());
            for diagnostic in diagnostics {
                prop_assert!(diagnostic.line >= 1 && diagnostic.column >= 1, "{diagnostic}");
            }
        }
    }
}
