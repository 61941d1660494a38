//! Round trips of federation messages in every profile.

use std::collections::BTreeMap;

use mesh_core::mx::{
    DEFAULT_MAX_BYTES, Decoded, ForwardedEnvelope, InternalRequest, MxPath, MxUri, Profile,
    ReplyMetadata, ReplyRoute, decode, decode_reply, escape, principal_key,
};
use mesh_testkit::strategies::*;
use proptest::prelude::*;
use serde_json::value::RawValue;

use crate::protocol::cases;

fn parse(bytes: &[u8]) -> Decoded<'_> {
    decode(bytes, DEFAULT_MAX_BYTES).unwrap()
}

proptest! {
    #![proptest_config(cases(700))]

    #[test]
    fn envelopes_round_trip(envelope in envelope()) {
        let bytes = envelope.encode().unwrap();
        let decoded = parse(&bytes);
        prop_assert_eq!(decoded.profile(), Profile::MxEnv1);
        prop_assert_eq!(decoded.into_owned(), Decoded::MxEnv(envelope));
    }

    #[test]
    fn forwarding_changes_only_the_ttl(mut envelope in envelope(), ttl: u64) {
        let bytes = envelope.encode().unwrap();
        let forwarded = ForwardedEnvelope::decode(&bytes, DEFAULT_MAX_BYTES).unwrap().with_ttl(ttl);
        if let Some(original) = envelope.ttl.replace(ttl) {
            let restored = ForwardedEnvelope::decode(&forwarded, DEFAULT_MAX_BYTES).unwrap().with_ttl(original);
            prop_assert_eq!(restored, bytes);
        }
        prop_assert_eq!(parse(&forwarded), Decoded::MxEnv(envelope));
    }

    #[test]
    fn legacy_requests_round_trip(request in legacy_request(), local in realm_name()) {
        let bytes = request.encode();
        prop_assert_eq!(parse(&bytes), Decoded::LegacyRequest(request.clone()));
        // Converting the request to an envelope fills in the fields that the receiving realm
        // implies. That envelope must then survive a round trip through the legacy format.
        let envelope = request.clone().into_envelope(&local);
        prop_assert!(envelope.kind.expects_reply());
        let encoded = Profile::Matrix3.encode(&envelope).unwrap();
        prop_assert_eq!(parse(&encoded).into_envelope(&local).unwrap(), envelope);
    }

    #[test]
    fn legacy_events_round_trip(event in legacy_event(), local in realm_name()) {
        let bytes = event.encode();
        prop_assert_eq!(parse(&bytes), Decoded::LegacyEvent(event.clone()));
        let envelope = event.into_envelope(&local);
        prop_assert!(ReplyRoute::for_request(&envelope, Profile::Matrix3).is_none());
        let encoded = Profile::Matrix3.encode(&envelope).unwrap();
        prop_assert_eq!(parse(&encoded).into_envelope(&local).unwrap(), envelope);
    }

    #[test]
    fn legacy_replies_round_trip(reply in legacy_reply()) {
        let bytes = reply.encode();
        prop_assert_eq!(parse(&bytes), Decoded::LegacyReply(reply.clone()));
        let parsed = parse(&bytes).as_reply().unwrap();
        prop_assert_eq!(parsed.correlation_id, reply.correlation_id);
        prop_assert_eq!(parsed.outcome.is_ok(), reply.ok);
    }

    #[test]
    fn internal_requests_round_trip(request in internal_request()) {
        let bytes = request.encode();
        let decoded = InternalRequest::decode(&bytes, DEFAULT_MAX_BYTES).unwrap();
        prop_assert_eq!(&decoded.envelope, &request.envelope);
        prop_assert_eq!(decoded, request);
    }

    #[test]
    fn replies_correlate_with_their_request(
        envelope in envelope(),
        legacy in legacy_request(),
        local in realm_name(),
        body in raw_json(),
        error in error_body(),
    ) {
        let metadata = ReplyMetadata::new("m", 1_700_000_000_000);
        let incoming = [
            (envelope, Profile::MxEnv1),
            (legacy.into_envelope(&local), Profile::Matrix3),
        ];
        for (request, profile) in incoming {
            let Some(route) = ReplyRoute::for_request(&request, profile) else {
                let has_route = request.from.path.is_some() || request.reply_to.is_some();
                prop_assert!(!request.kind.expects_reply() || !has_route);
                continue;
            };
            prop_assert!(request.kind.expects_reply(), "unexpected reply route for a {}", request.kind);
            let success = route.encode_ok(&metadata, &body);
            let failure = route.encode_error(&metadata, &error);
            let success = parse(&success).as_reply().unwrap();
            let failure = parse(&failure).as_reply().unwrap();
            let id = request.correlation_id.as_ref().or(request.msg_id.as_ref()).unwrap();
            prop_assert_eq!(&success.correlation_id, id);
            prop_assert_eq!(success.from_realm.unwrap(), request.to.realm.borrowed());
            prop_assert_eq!(success.outcome.unwrap(), body.borrowed());
            prop_assert_eq!(failure.outcome.unwrap_err(), error.clone());
        }
    }

    #[test]
    fn components_may_reply_with_any_value(body in raw_json(), error in error_body()) {
        let ok = format!(r#"{{"ok":true,"body":{body}}}"#);
        prop_assert_eq!(decode_reply(ok.as_bytes(), DEFAULT_MAX_BYTES).unwrap(), body.borrowed());
        let result = format!(r#"{{"result":{body}}}"#);
        prop_assert_eq!(decode_reply(result.as_bytes(), DEFAULT_MAX_BYTES).unwrap(), body);
        let code = serde_json::json!(error.code);
        let message = serde_json::json!(error.message);
        let failed = format!(r#"{{"error":{{"code":{code},"message":{message}}}}}"#);
        let decoded = decode_reply(failed.as_bytes(), DEFAULT_MAX_BYTES).unwrap_err();
        prop_assert_eq!((decoded.code, decoded.message), (error.code, error.message));
    }

    #[test]
    fn both_uri_forms_round_trip((uri, compact, segmented) in mx_uri_forms()) {
        prop_assert_eq!(&MxUri::parse(&compact).unwrap(), &uri);
        prop_assert_eq!(&MxUri::parse(&segmented).unwrap(), &uri);
        prop_assert_ne!(compact, segmented);
    }

    #[test]
    fn uri_spellings_are_equivalent((uri, text) in mx_uri_with_text()) {
        let parsed = MxUri::parse(&text);
        prop_assert!(parsed.is_ok(), "{}: {:?}", text, parsed);
        prop_assert_eq!(parsed.unwrap(), uri);
    }

    #[test]
    fn paths_round_trip_through_segments(path in mx_path()) {
        let mut parts: Vec<String> = path.mount_segments().map(str::to_owned).collect();
        parts.push(format!("{}.{}.{}", path.component_path(), path.plane(), path.message_name()));
        prop_assert_eq!(MxPath::new(parts.join("/")).unwrap(), path);
    }

    #[test]
    fn principal_keys_are_unique(principal in mx_principal()) {
        let expected = match principal.decode::<String>() {
            Ok(name) => Some(name),
            Err(_) => {
                let claims: BTreeMap<String, Box<RawValue>> = principal.decode().unwrap_or_default();
                let part = |key| {
                    let text: String = serde_json::from_str(claims.get(key)?.get()).ok()?;
                    (!text.is_empty()).then(|| escape::encode(&text).into_owned())
                };
                part("iss").zip(part("sub")).map(|(iss, sub)| format!("{iss}|{sub}"))
            }
        };
        let expected = expected.filter(|key| !key.is_empty());
        prop_assert_eq!(principal_key(&principal).map(std::borrow::Cow::into_owned), expected);
    }
}
