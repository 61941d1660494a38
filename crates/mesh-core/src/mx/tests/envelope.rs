use super::*;
use crate::json::RawJson;
use crate::mx::{EdgeCode, MxPath, Profile, ReplyMetadata, ReplyRoute};
use crate::name::RealmName;

const MAX: usize = 1 << 16;

fn decode_ok(text: &str) -> Decoded<'_> {
    decode(text.as_bytes(), MAX).unwrap_or_else(|error| panic!("{error}: {text}"))
}

fn decode_error(text: &str) -> String {
    decode(text.as_bytes(), MAX).unwrap_err().to_string()
}

fn encode(decoded: &Decoded<'_>) -> String {
    let bytes = match decoded {
        Decoded::MxEnv(envelope) => envelope.encode().unwrap(),
        Decoded::LegacyRequest(request) | Decoded::LegacyEvent(request) => request.encode(),
        Decoded::LegacyReply(reply) => reply.encode(),
    };
    String::from_utf8(bytes).unwrap()
}

fn local() -> RealmName {
    RealmName::new("acme.com").unwrap()
}

fn command(extra_fields: &str) -> String {
    format!(
        r#"{{"msgType":"Cmd","to":{{"realm":"acme.com","path":"a.accepts.m"}},"from":{{"realm":"shop"}},"msgId":"m1"{extra_fields}}}"#
    )
}

/// Asserts that decoding fails in `field` at the last occurrence of `marker`.
#[track_caller]
fn assert_decode_error(text: &str, marker: &str, field: &str, reason: &str) {
    let offset = text.rfind(marker).unwrap();
    let message = format!("{field} at offset {offset}: {reason}");
    assert_eq!(decode_error(text), message, "{text}");
}

#[test]
fn envelopes_preserve_all_fields() {
    for text in [
        concat!(
            r#"{"msgType":"Cmd","to":{"realm":"acme.com","path":"x/a.accepts.m","x9":1},"#,
            r#""from":{"realm":"shop","path":"b.emits.n","x9":[2]},"#,
            r#""replyTo":{"realm":"shop","path":"b.accepts.r","x9":"3"},"msgId":"m1","#,
            r#""correlationId":"c\"1","ttl":8,"timestamp":1700000000000,"traceId":"t","#,
            r#""principal":{"iss":"i","sub":"s"},"auth":"jwt","#,
            r#""body":{"z":1e400, "a":123456789012345678901234567890,"a":1},"#,
            r#""error":{"code":"E","message":"m","details":{"d":1},"x9":4},"x9":{"y":5},"ttlMs":7}"#
        ),
        concat!(
            r#"{"fromRealm":"shop","toRealm":"acme.com","fromPath":"b.emits.n","toPath":"a.accepts.m","#,
            r#""replyToRealm":"shop","replyToPath":"b.accepts.r","correlationId":"c1","#,
            r#""timestamp":5,"ttlMs":6,"msgId":"m1","principal":"ada","body":[1e400],"x9":1,"ttl":3}"#
        ),
        r#"{"fromRealm":"shop","toPath":"a.emits.m","correlationId":"c1","body":null}"#,
        concat!(
            r#"{"correlationId":"c1","ok":false,"fromRealm":"shop","body":1.0,"#,
            r#""error":{"code":"E","message":""},"timestamp":5,"x9":{}}"#
        ),
    ] {
        let decoded = decode_ok(text);
        assert_eq!(encode(&decoded), text);
        assert_eq!(encode(&decoded.clone().into_owned()), text);
        assert_eq!(decoded.clone().into_owned(), decoded);
    }
}

#[test]
fn profile_is_detected_by_shape() {
    let shape = |text: &str| match decode(text.as_bytes(), MAX) {
        Ok(Decoded::MxEnv(_)) => "mxenv1",
        Ok(Decoded::LegacyRequest(_)) => "request",
        Ok(Decoded::LegacyEvent(_)) => "event",
        Ok(Decoded::LegacyReply(_)) => "reply",
        Err(error) if error.kind == DecodeErrorKind::UnknownProfile => "none",
        Err(error) => panic!("{error}: {text}"),
    };
    let request = r#""fromRealm":"s","toPath":"a.accepts.m","correlationId":"c""#;
    let event = r#""fromRealm":"s","toPath":"a.emits.m","correlationId":"c""#;
    for (text, expected) in [
        (command(""), "mxenv1"),
        (command(r#","ok":true,"correlationId":"c""#), "mxenv1"),
        (format!("{{{request}}}"), "request"),
        (format!(r#"{{{request},"ok":true}}"#), "request"),
        (format!(r#"{{{request},"msgType":"Cmd"}}"#), "request"),
        (format!(r#"{{{request},"msgType":1,"to":{{}}}}"#), "request"),
        (format!("{{{event}}}"), "event"),
        (format!(r#"{{{event},"replyToRealm":null}}"#), "event"),
        (format!(r#"{{{event},"replyToRealm":"s"}}"#), "request"),
        (format!(r#"{{{event},"replyToPath":"a.accepts.r"}}"#), "request"),
        (r#"{"ok":true,"correlationId":"c"}"#.into(), "reply"),
        (r#"{"ok":1,"correlationId":"c"}"#.into(), "none"),
        (r#"{"ok":true}"#.into(), "none"),
        (r#"{"toPath":"a.accepts.m"}"#.into(), "none"),
        (r#"{"toPath":7,"fromRealm":"s","ok":true,"correlationId":"c"}"#.into(), "none"),
        ("{}".into(), "none"),
        ("[]".into(), "none"),
        ("7".into(), "none"),
    ] {
        assert_eq!(shape(&text), expected, "{text}");
    }
}

#[test]
fn legacy_body_alias_is_unknown_field_in_mxenv() {
    let text = command(r#","params":1"#);
    assert_eq!(encode(&decode_ok(&text)), text);
}

#[test]
fn duplicate_envelope_keys_are_rejected() {
    let duplicate =
        |text: &str, marker, field| assert_decode_error(text, marker, field, "duplicate key");
    duplicate(r#"{"msgType":"Evt","msgType":"Cmd"}"#, "\"msgType", "envelope");
    duplicate(&command(r#","x9":1,"x9":2"#), "\"x9", "envelope");
    duplicate(&command(r#","x9":1,"\u00789":2"#), "\"\\u00789", "envelope");
    let from = command("").replace("\"shop\"", "\"shop\",\"realm\":\"x\"");
    duplicate(&from, "\"realm", "from");
    let to = command("").replace("\"a.accepts.m\"", "\"a.accepts.m\",\"p\\u0061th\":1");
    duplicate(&to, "\"p\\u", "to");
    let reply_to = command(r#","replyTo":{"realm":"a","path":"a.accepts.m","y":1,"y":2}"#);
    duplicate(&reply_to, "\"y", "replyTo");
    duplicate(&command(r#","error":{"code":"a","code":"b"}"#), "\"code", "error");
    duplicate(&command(r#","principal":{"sub":"a","sub":"b"}"#), "\"sub", "principal");
    assert!(decode(command(r#","body":{"a":1,"a":2}"#).as_bytes(), MAX).is_ok());
}

#[test]
fn invalid_fields_report_name_and_offset() {
    let plain = command("");
    let with = |from: &str, to: &str| plain.replace(from, to);
    for (text, marker, field, reason) in [
        (
            with("Cmd", "cmd"),
            "\"cmd",
            "msgType",
            "unknown message type (expected Cmd, Evt, Result, Sub, Unsub or Nack)",
        ),
        (with("\"m1\"", "77"), "77", "msgId", "expected a string"),
        (with("\"m1\"", "\"\""), "\"\"", "msgId", "empty"),
        (with("msgId", "msgid"), "{\"msgType", "msgId", "missing"),
        (with(r#""path":"a.accepts.m""#, r#""p":1"#), r#"{"realm":"acme"#, "to.path", "missing"),
        (with(r#""realm":"shop""#, ""), "{}", "from.realm", "missing"),
        (with(r#"{"realm":"shop"}"#, "\"shop\""), "\"shop", "from", "expected an object"),
        (
            with("a.accepts.m", "a.accepts.>"),
            "\"a.accepts",
            "to.path",
            "path: character '>' at offset 10 is not allowed",
        ),
        (
            with("acme.com", "*"),
            "\"*",
            "to.realm",
            "realm: character '*' at offset 0 is not allowed",
        ),
        (command(r#","replyTo":{"realm":"x"}"#), r#"{"realm":"x""#, "replyTo.path", "missing"),
        (command(r#","ttl":-1"#), "-1", "ttl", "expected a non-negative integer"),
        (command(r#","ttl":1.5"#), "1.5", "ttl", "expected a non-negative integer"),
        (command(r#","timestamp":"99""#), "\"99", "timestamp", "expected a non-negative integer"),
        (command(r#","error":{}"#), "{}", "error.code", "missing"),
        (command(" trailing"), "trailing", "envelope", "unexpected character"),
        (format!("{plain} x"), "x", "envelope", "trailing characters"),
        (format!("\u{feff}{plain}"), "\u{feff}", "envelope", "unexpected byte-order mark"),
        (command(r#","body":"\ud800""#), "\\ud800", "envelope", "lone surrogate"),
        (command(r#","body":NaN"#), "NaN", "envelope", "non-finite number"),
    ] {
        assert_decode_error(&text, marker, field, reason);
    }
    let deep = |n: usize| command(&format!(r#","body":{}{}"#, "[".repeat(n), "]".repeat(n)));
    assert!(decode(deep(127).as_bytes(), MAX).is_ok());
    assert_decode_error(&deep(128), "[", "envelope", "nested deeper than 128");
    let error = decode(&[b' '; MAX + 1], MAX).unwrap_err();
    let found = MAX + 1;
    let kind = crate::json::JsonErrorKind::TooLarge { max: MAX, found };
    assert_eq!(error.kind, DecodeErrorKind::Json(kind));
}

#[test]
fn null_means_absent_except_for_body() {
    let text = command(r#","replyTo":null,"ttl":null,"error":null,"principal":null,"body":null"#);
    assert_eq!(encode(&decode_ok(&text)), command(r#","body":null"#));
}

#[test]
fn debug_output_omits_auth_and_body() {
    let text = command(r#","auth":"s3cret-1","body":"s3cret-2""#);
    assert!(!format!("{:?}", decode_ok(&text)).contains("s3cret"));
}

#[test]
fn name_error_offsets_account_for_escapes() {
    for (realm, invalid) in [
        ("a*b", "*"),
        (r"\u0061*b", "*"),
        (r"é\u00e9*", "*"),
        (r"\ud83d\ude00a..b", ".b"),
        ("", "\""),
    ] {
        let document =
            format!(r#"{{"correlationId":"c","toPath":"a.emits.m","fromRealm":"{realm}"}}"#);
        let error = decode(document.as_bytes(), DEFAULT_MAX_BYTES).unwrap_err();
        let offset = error.offset_in(document.as_bytes());
        assert!(document[offset..].starts_with(invalid), "{realm}: {}", &document[offset..]);
    }
    let document = r#"{"fromRealm":"a","toPath":"a.b","correlationId":"c"}"#;
    let error = decode(document.as_bytes(), DEFAULT_MAX_BYTES).unwrap_err();
    assert_eq!(&document[error.offset_in(document.as_bytes())..][..3], "a.b");
}

#[test]
fn hops_and_expiry_are_never_converted() {
    let text = r#"{"fromRealm":"s","toPath":"a.accepts.m","correlationId":"c","msgId":"m","timestamp":5,"ttlMs":6}"#;
    let mut envelope = decode_ok(text).into_envelope(&local()).unwrap();
    assert_eq!((envelope.ttl, envelope.ttl_ms), (None, Some(6)));
    let unsupported = |field, profile| Err(EncodeError::Unsupported { field, profile });
    assert_eq!(Profile::MxEnv1.encode(&envelope), unsupported("ttlMs", Profile::MxEnv1));
    envelope.ttl_ms = None;
    envelope.ttl = Some(8);
    assert!(Profile::MxEnv1.encode(&envelope).is_ok());
    assert_eq!(Profile::Matrix3.encode(&envelope), unsupported("ttl", Profile::Matrix3));

    let text = command(r#","ttlMs":6,"correlationId":"c""#);
    let Decoded::MxEnv(envelope) = decode_ok(&text) else { panic!("MXENV/1") };
    assert_eq!((envelope.ttl, envelope.ttl_ms), (None, None));
    assert_eq!(Profile::Matrix3.encode(&envelope), unsupported("unknown field", Profile::Matrix3));
}

#[test]
fn legacy_requests_round_trip_through_envelopes() {
    let text = concat!(
        r#"{"fromRealm":"shop","toRealm":"acme.com","toPath":"a.accepts.m","replyToRealm":"other","#,
        r#""correlationId":"c1","ttlMs":6,"body":[1],"x9":1}"#
    );
    let envelope = decode_ok(text).into_envelope(&local()).unwrap();
    assert_eq!(envelope.kind, MsgType::Cmd);
    assert_eq!(envelope.reply_to.as_ref().unwrap().realm.as_str(), "other");
    assert_eq!(Profile::Matrix3.encode(&envelope).unwrap(), text.as_bytes());

    let text = r#"{"fromRealm":"shop","toPath":"a.accepts.m","replyToPath":"b.accepts.r","correlationId":"c1"}"#;
    let envelope = decode_ok(text).into_envelope(&local()).unwrap();
    assert_eq!(envelope.to.realm, local());
    assert_eq!(envelope.reply_to.unwrap().realm.as_str(), "shop");

    let text = r#"{"fromRealm":"shop","toPath":"a.emits.m","correlationId":"c1"}"#;
    let mut event = decode_ok(text).into_envelope(&local()).unwrap();
    assert_eq!(event.kind, MsgType::Evt);
    assert!(Profile::Matrix3.encode(&event).is_ok());
    // An envelope that would decode as another type is rejected.
    let kind = Err(EncodeError::UnsupportedType { profile: Profile::Matrix3 });
    event.kind = MsgType::Cmd;
    assert_eq!(Profile::Matrix3.encode(&event), kind);
    event.kind = MsgType::Sub;
    assert_eq!(Profile::Matrix3.encode(&event), kind);
    event.kind = MsgType::Evt;
    event.to.path = MxPath::new("a.accepts.m").unwrap();
    assert_eq!(Profile::Matrix3.encode(&event), kind);
}

#[test]
fn fields_of_other_profiles_are_not_written() {
    let text =
        r#"{"fromRealm":"s","toPath":"a.accepts.m","correlationId":"c","msgId":"m","error":1}"#;
    let envelope = decode_ok(text).into_envelope(&local()).unwrap();
    assert_eq!(
        Profile::MxEnv1.encode(&envelope),
        Err(EncodeError::Unsupported { field: "unknown field", profile: Profile::MxEnv1 })
    );
    let text = command(r#","correlationId":"c","toPath":"b.accepts.m""#).replace("Cmd", "Result");
    let Decoded::MxEnv(result) = decode_ok(&text) else { panic!("MXENV/1") };
    assert!(Profile::MxEnv1.encode(&result).is_ok());
    assert!(Profile::Matrix3.encode(&result).is_err());
}

#[test]
fn only_requests_have_reply_route() {
    for (kind, expects_reply) in [
        ("Cmd", true),
        ("Sub", true),
        ("Unsub", true),
        ("Evt", false),
        ("Result", false),
        ("Nack", false),
    ] {
        let text =
            command(r#","correlationId":"c","replyTo":{"realm":"shop","path":"b.accepts.r"}"#)
                .replace("Cmd", kind);
        let envelope = decode_ok(&text).into_envelope(&local()).unwrap();
        assert_eq!(
            ReplyRoute::for_request(&envelope, Profile::MxEnv1).is_some(),
            expects_reply,
            "{kind}"
        );
    }
    // An MXENV/1 reply needs a path.
    let text = command("");
    let envelope = decode_ok(&text).into_envelope(&local()).unwrap();
    assert_eq!(ReplyRoute::for_request(&envelope, Profile::MxEnv1), None);
}

#[test]
fn replies_use_request_profile() {
    let metadata = ReplyMetadata::new("m2", 9);
    let body = RawJson::new("1e400").unwrap();
    let error_body = ErrorBody::from_edge_code(EdgeCode::RateLimited, "slow down");
    let replies = |text: &str| {
        let decoded = decode_ok(text);
        let profile = decoded.profile();
        let route =
            ReplyRoute::for_request(&decoded.into_envelope(&local()).unwrap(), profile).unwrap();
        let [ok, failed] =
            [route.encode_ok(&metadata, &body), route.encode_error(&metadata, &error_body)]
                .map(|bytes| String::from_utf8(bytes).unwrap());
        (route.realm().to_string(), ok, failed)
    };
    let (realm, ok, failed) =
        replies(&command(r#","traceId":"t","replyTo":{"realm":"shop","path":"b.accepts.r"}"#));
    assert_eq!(realm, "shop");
    let rest = concat!(
        r#""to":{"realm":"shop","path":"b.accepts.r"},"from":{"realm":"acme.com","path":"a.accepts.m"},"#,
        r#""msgId":"m2","correlationId":"m1","timestamp":9,"traceId":"t","#
    );
    assert_eq!(ok, format!(r#"{{"msgType":"Result",{rest}"body":1e400}}"#));
    let error = r#""error":{"code":"MX.EDGE.RATE_LIMITED","message":"slow down"}"#;
    assert_eq!(failed, format!(r#"{{"msgType":"Nack",{rest}{error}}}"#));
    for text in [&ok, &failed] {
        let reply = decode_ok(text).as_reply().unwrap();
        assert_eq!(reply.correlation_id, "m1");
        assert_eq!(reply.from_realm.unwrap(), local());
        assert_eq!(reply.outcome.is_ok(), text == &ok);
    }

    let (realm, ok, failed) =
        replies(r#"{"fromRealm":"shop","toPath":"a.accepts.m","correlationId":"c1","msgId":"m1"}"#);
    assert_eq!(realm, "shop");
    assert_eq!(
        ok,
        r#"{"correlationId":"c1","ok":true,"fromRealm":"acme.com","body":1e400,"timestamp":9}"#
    );
    assert_eq!(
        failed,
        format!(
            r#"{{"correlationId":"c1","ok":false,"fromRealm":"acme.com",{error},"timestamp":9}}"#
        )
    );
    assert_eq!(decode_ok(&failed).as_reply().unwrap().outcome, Err(error_body.clone()));
}

#[test]
fn uncorrelated_messages_are_not_replies() {
    assert_eq!(decode_ok(&command("")).as_reply(), None);
    assert_eq!(decode_ok(&command("").replace("Cmd", "Nack")).as_reply(), None);
    let reply = |text: &str| {
        decode_ok(text)
            .as_reply()
            .unwrap()
            .outcome
            .map(|b| b.to_string())
            .map_err(ErrorBody::into_owned)
    };
    assert_eq!(reply(r#"{"ok":true,"correlationId":"c"}"#), Ok("null".into()));
    let fallback =
        ErrorBody::from_edge_code(EdgeCode::HandlerError, "request failed without error details");
    assert_eq!(reply(r#"{"ok":false,"correlationId":"c"}"#), Err(fallback));
}

fn forward(text: &str, ttl: u64) -> String {
    let envelope = ForwardedEnvelope::decode(text.as_bytes(), MAX)
        .unwrap_or_else(|error| panic!("{error}: {text}"));
    String::from_utf8(envelope.with_ttl(ttl)).unwrap()
}

fn forward_error(text: &str) -> String {
    ForwardedEnvelope::decode(text.as_bytes(), MAX).unwrap_err().to_string()
}

#[test]
fn ttl_is_rewritten_in_place() {
    let extra_fields =
        " ,\"\\u0074tl\" : 12 , \"_mx\":{\"a\":1}, \"x\":[1.0, 1e400],\"body\":{ \"ttl\": 12 } ";
    let text = format!("  {} ", command(extra_fields));
    assert_eq!(forward(&text, 11), text.replacen("12 ,", "11 ,", 1));
}

#[test]
fn missing_ttl_is_inserted_first() {
    let text = command("");
    assert_eq!(forward(&text, 7), text.replacen('{', "{\"ttl\":7,", 1));
    let spaced = format!(" {text}").replacen('{', "{ ", 1);
    assert_eq!(forward(&spaced, 7), spaced.replacen('{', "{\"ttl\":7,", 1));
}

#[test]
fn null_ttl_is_overwritten() {
    let text = command(r#","ttl":null"#);
    assert_eq!(ForwardedEnvelope::decode(text.as_bytes(), MAX).unwrap().ttl(), None);
    assert_eq!(forward(&text, 7), text.replace("null", "7"));
}

#[test]
fn invalid_ttls_are_rejected() {
    for ttl in ["-1", "1.5", "1e1", "\"3\"", "true", "[3]", "18446744073709551616"] {
        let text = command(&format!(",\"ttl\":{ttl}"));
        assert!(
            forward_error(&text).starts_with("ttl at offset"),
            "{text}: {}",
            forward_error(&text)
        );
    }
    let duplicate = command(r#","ttl":3,"ttl":3"#);
    assert!(forward_error(&duplicate).contains("duplicate key"), "{}", forward_error(&duplicate));
}

#[test]
fn other_profiles_are_rejected() {
    let legacy = r#"{"fromRealm":"shop","toPath":"a.accepts.m","correlationId":"c"}"#;
    for text in [legacy, r#"{"correlationId":"c","ok":true}"#, "{}", "[]", "{", ""] {
        let error = ForwardedEnvelope::decode(text.as_bytes(), MAX).unwrap_err();
        assert_eq!(error.to_string(), expected_error(text));
    }
}

/// Returns the error of `decode`, or the unknown-profile error if `text` is valid.
fn expected_error(text: &str) -> String {
    match decode(text.as_bytes(), MAX) {
        Err(error) => error.to_string(),
        Ok(_) => decode_error("{}"),
    }
}
