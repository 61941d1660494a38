use super::*;
use crate::json::RawJson;
use crate::mx::{Decoded, MxRealm, Profile, Topic, decode};
use crate::name::RealmName;
use crate::subject::Subject;

const MAX: usize = 4096;

/// Boundary cases of the decoding rules. The wire vectors cover the typical ones.
#[test]
fn replies_are_classified_in_protocol_order() {
    let text = |text| Ok(RawJson::string(text).to_string());
    let ok = |body: &str| Ok(body.to_owned());
    let failure = |code: &str, message: &str| Err((code.to_owned(), message.to_owned()));
    let handler_error = |message: &str| failure("MX.EDGE.HANDLER_ERROR", message);
    type Outcome = Result<String, (String, String)>;
    let table: &[(&[u8], Outcome)] = &[
        // 1. Not UTF-8 JSON.
        (b"{\"a\":", text("{\"a\":")),
        (b"NaN", text("NaN")),
        (b"{} {}", text("{} {}")),
        // 2. Not an object.
        (b"null", ok("null")),
        (br#"[{"ok":false}]"#, ok(r#"[{"ok":false}]"#)),
        (br#""plain""#, ok(r#""plain""#)),
        // 3. A boolean `ok`.
        (br#"{"ok":true}"#, ok("null")),
        (br#"{"ok":true,"body":null,"result":2}"#, ok("null")),
        (br#"{"ok":false}"#, handler_error("")),
        (br#"{"ok":false,"error":"no"}"#, handler_error("no")),
        (br#"{"ok":false,"error":{"code":7}}"#, handler_error("")),
        // 4. An error with a code.
        (br#"{"ok":"yes","error":{"code":"E","message":5}}"#, failure("E", "")),
        // 5. A result.
        (br#"{"result":1,"body":2,"x":3}"#, ok("1")),
        (br#"{"result":null}"#, ok("null")),
        (br#"{"ok":null,"result":1}"#, ok("1")),
        // 6. A body without other keys.
        (br#"{"body":2}"#, ok("2")),
        (br#"{"body":2,"correlationId":"other","error":null,"ok":1}"#, ok("2")),
        // 7. The whole object.
        (br#" {"b":1, "a":1e400} "#, ok(r#"{"b":1, "a":1e400}"#)),
        (br#"{"error":{"message":"no code"}}"#, ok(r#"{"error":{"message":"no code"}}"#)),
        (br#"{"a":1,"a":2}"#, ok(r#"{"a":1,"a":2}"#)),
        (b"{}", ok("{}")),
        // Replies that cannot be forwarded.
        (
            br#"{"error":{"code":"A","code":"B"}}"#,
            handler_error("reply: error at offset 21: duplicate key"),
        ),
    ];
    for (bytes, expected) in table {
        let decoded = decode_reply(bytes, MAX)
            .map(|body| body.to_string())
            .map_err(|failure| (failure.code.to_string(), failure.message.to_string()));
        assert_eq!(&decoded, expected, "{}", String::from_utf8_lossy(bytes));
    }
    let deep = "[".repeat(200);
    assert!(decode_reply(deep.as_bytes(), MAX).is_err());
    assert!(decode_reply(&[b' '; MAX + 1], MAX).is_err());
}

#[test]
fn failure_without_code_keeps_details() {
    let failure = decode_reply(br#"{"ok":false,"body":{"why":1}}"#, MAX).unwrap_err();
    assert_eq!(failure.details.unwrap().as_str(), r#"{"why":1}"#);
    let failure = decode_reply(br#"{"error":{"code":"E","details":[1],"x":2}}"#, MAX).unwrap_err();
    assert_eq!(failure.details.unwrap().as_str(), "[1]");
    assert_eq!(failure.unknown.get("x").unwrap().as_str(), "2");
}

#[test]
fn large_component_objects_pass_unchanged() {
    let members: Vec<_> = (0..500).map(|n| format!("\"x{n}\":{n}")).collect();
    let text = format!("{{{}}}", members.join(","));
    let body = decode_reply(text.as_bytes(), 1 << 20).unwrap();
    assert_eq!(body.as_str(), text);
}

fn request_text(extra_fields: &str) -> String {
    format!(
        r#"{{"msgType":"Cmd","to":{{"realm":"acme","path":"a.accepts.m"}},"from":{{"realm":"shop"}},"msgId":"m1"{extra_fields}}}"#
    )
}

#[test]
fn requests_carry_gateway_metadata_and_drop_remote_claims() {
    let text = request_text(
        r#","traceId":"t","principal":"ada","body":{"_mx":1,"n":1e400},"_mx":{"fromRealm":"forged"}"#,
    );
    let local = RealmName::new("acme").unwrap();
    let reply_to = Topic::internal_reply(&local, ReplyId([7; 16]));
    let Ok(Decoded::MxEnv(envelope)) = decode(text.as_bytes(), MAX) else {
        panic!("MXENV/1");
    };
    assert!(envelope.unknown.is_empty(), "_mx from a remote is stripped");
    let mut request = InternalRequest::from_envelope(&envelope, Profile::MxEnv1, "c1", reply_to);
    request.envelope = Some(RawJson::new(text.as_str()).unwrap());
    let bytes = request.encode();
    let written = String::from_utf8(bytes.clone()).unwrap();
    let start = concat!(
        r#"{"correlationId":"c1","replyTo":"mx/1/acme/_reply.07070707070707070707070707070707","#,
        r#""params":{"_mx":1,"n":1e400},"_mx":{"fromRealm":"shop","incomingProfile":"mxenv1","#,
        r#""msgId":"m1","principalKey":"ada","traceId":"t"},"envelope":{"msgType""#
    );
    assert!(written.starts_with(start), "{written}");
    assert!(!written.contains("forged"));

    let decoded = InternalRequest::decode(&bytes, MAX).unwrap();
    assert_eq!(decoded.mx, request.mx);
    assert_eq!(decoded.params, request.params);
    assert_eq!(decoded.reply_to, request.reply_to);
    let mx = decoded.mx.unwrap();
    assert_eq!(mx.from_realm, RealmName::new("shop").unwrap());
    assert_eq!(mx.incoming_profile, Profile::MxEnv1);
}

#[test]
fn request_without_body_has_null_params() {
    let text = request_text("");
    let Ok(Decoded::MxEnv(envelope)) = decode(text.as_bytes(), MAX) else {
        panic!("MXENV/1");
    };
    let reply_to = Subject::new("mx/1/acme/_reply.x").unwrap();
    let request = InternalRequest::from_envelope(&envelope, Profile::MxEnv1, "c1", reply_to);
    assert_eq!(request.params, RawJson::NULL);
    assert_eq!(request.mx.unwrap().from_realm, MxRealm::new("shop").unwrap());
}

#[test]
fn invalid_requests_report_field_and_offset() {
    for (text, message) in [
        ("[]", "request at offset 0: unexpected character"),
        (r#"{"replyTo":"a"}"#, "correlationId at offset 0: missing"),
        (r#"{"correlationId":"c"}"#, "replyTo at offset 0: missing"),
        (r#"{"correlationId":"c","replyTo":"a.*"}"#, "replyTo at offset 31: invalid subject"),
        (
            r#"{"correlationId":"c","replyTo":"a","_mx":{"fromRealm":"a/b","incomingProfile":"matrix3"}}"#,
            "_mx.fromRealm at offset 54: realm: character '/' at offset 1 is not allowed",
        ),
        (
            r#"{"correlationId":"c","replyTo":"a","_mx":{"fromRealm":"a","incomingProfile":"x"}}"#,
            "_mx.incomingProfile at offset 76: expected a profile name",
        ),
        (
            r#"{"correlationId":"c","correlationId":"d","replyTo":"a"}"#,
            "request at offset 21: duplicate key",
        ),
    ] {
        let error = InternalRequest::decode(text.as_bytes(), MAX).unwrap_err();
        assert_eq!(error.to_string(), message);
    }
}

#[test]
fn without_mx_removes_only_top_level_key() {
    for (text, expected) in [
        (r#"{"a":{"_mx":1}}"#, r#"{"a":{"_mx":1}}"#),
        (r#"{"_mx":1}"#, "{}"),
        (r#"{ "a" : 1e400 , "\u005fmx" : {} , "b":2,"_mx":3}"#, r#"{"a" : 1e400,"b":2}"#),
        (r#"["_mx"]"#, r#"["_mx"]"#),
        ("7", "7"),
    ] {
        let value = RawJson::new(text).unwrap();
        assert_eq!(without_mx(&value).as_str(), expected);
    }
}

#[test]
fn overly_nested_reply_becomes_sendable_failure() {
    let nested = |levels: usize| format!("{}{}", "[".repeat(levels), "]".repeat(levels));
    let failing = |levels| format!(r#"{{"ok":false,"body":{}}}"#, nested(levels));
    let decode_len = |reply: &str| {
        let failure = decode_reply(reply.as_bytes(), MAX);
        failure.map(|body| body.as_str().len()).map_err(|failure| failure.message.into_owned())
    };
    assert_eq!(decode_len(&nested(127)), Ok(254));
    assert!(decode_len(&nested(128)).unwrap_err().contains("nested too deeply"));
    assert_eq!(decode_len(&failing(126)), Err(String::new()));
    assert!(decode_len(&failing(127)).unwrap_err().contains("nested too deeply"));
}
