//! Regression tests for hostile input.

use mesh_core::credential::Host;
use mesh_core::event::{Event, EventId};
use mesh_core::identity::Instance;
use mesh_core::json::JsonText;
use mesh_core::message::{HeaderName, HeaderValue, Headers, Message, PublishIdError, names};
use mesh_core::mx::{
    Address, DEFAULT_MAX_BYTES, Decoded, Envelope, MsgType, MxPath, Party, Profile, ReplyMetadata,
    ReplyRoute, decode, decode_reply,
};
use mesh_core::name::{ModuleName, NodeName, RealmName};
use mesh_core::permissions::{ModuleGrants, Permissions};
use mesh_core::port::Limits;
use mesh_core::provision::{GrantRequest, GrantedCredential, ProvisionKey};
use mesh_core::subject::{Filter, Subject};
use mesh_core::time::Timestamp;
use mesh_core::tool::ToolFailure;

fn nested(depth: usize) -> String {
    format!("{}{}", "[".repeat(depth), "]".repeat(depth))
}

fn event(data: JsonText, id: &str) -> Event {
    Event::new(
        EventId::new(id).unwrap(),
        "mail".parse().unwrap(),
        "n1".parse().unwrap(),
        Timestamp::UNIX_EPOCH,
        data,
    )
}

#[test]
fn overly_nested_reply_becomes_a_failure() {
    for depth in 120..=130 {
        let reply = nested(depth);
        let Ok(body) = decode_reply(reply.as_bytes(), DEFAULT_MAX_BYTES) else { continue };
        let realm = RealmName::new("a.com").unwrap();
        let path = MxPath::new("x.accepts.y").unwrap();
        let party = Party::new(&realm, Some(path.borrowed()));
        let mut request = Envelope::new(MsgType::Cmd, party, Address::new(&realm, path.borrowed()));
        request.msg_id = Some("m".into());
        for profile in Profile::ALL {
            let encoded = ReplyRoute::for_request(&request, *profile)
                .unwrap()
                .encode_ok(&ReplyMetadata::new("n", 0), &body);
            assert!(decode(&encoded, DEFAULT_MAX_BYTES).is_ok(), "{profile} depth {depth}");
        }
    }
}

#[test]
fn deepest_accepted_json_round_trips_in_every_container() {
    let deepest = JsonText::new(nested(126)).unwrap();
    deepest.decode::<serde_json::Value>().unwrap();

    let key = ProvisionKey {
        provision: "db".parse().unwrap(),
        consumer: Instance { node: "n1".parse().unwrap(), module: "mail".parse().unwrap() },
    };
    let object = JsonText::new(format!(r#"{{"a":{}}}"#, nested(125))).unwrap();
    let request = GrantRequest::new(key, object).unwrap();
    assert_eq!(GrantRequest::decode(request.encode().as_bytes()).unwrap(), request);

    let granted =
        GrantedCredential::new([("a".to_owned(), deepest.clone())].into(), &["a"]).unwrap();
    assert_eq!(GrantedCredential::decode(granted.encode().as_bytes(), &["a"]).unwrap(), granted);

    let event = event(deepest, "e");
    let (headers, body) = event.structured();
    let pairs = headers.iter().map(|(name, value)| (&**name, &**value));
    assert_eq!(Event::decode(pairs, body).unwrap(), event);
}

#[test]
fn overlong_publish_id_is_a_typed_error() {
    for (name, id) in [("m", "%".repeat(128)), (&*"m".repeat(63), "e".repeat(128))] {
        let event = Event::new(
            EventId::new(id).unwrap(),
            ModuleName::new(name).unwrap(),
            NodeName::new(name).unwrap(),
            Timestamp::UNIX_EPOCH,
            JsonText::new("1").unwrap(),
        );
        let error = event.publish_id(event.id()).unwrap_err();
        assert!(matches!(error, PublishIdError::Length { .. }), "{error}");
    }
}

#[test]
fn uuid_publish_id_fits_with_the_longest_names() {
    let time = Timestamp::UNIX_EPOCH;
    let name = "m".repeat(63);
    let module = ModuleName::new(&name).unwrap();
    let node = NodeName::new(&name).unwrap();
    let id = EventId::v7(time, [0xff; 10]);
    let event = Event::new(id, module, node, time, JsonText::new("1").unwrap());
    event.publish_id(event.id()).unwrap();
}

#[test]
fn failure_details_do_not_parse_nested_json_strings() {
    let mut headers = Headers::default();
    headers.set(names::SERVICE_ERROR_CODE, HeaderValue::new("X").unwrap());
    let body =
        br#"{"error":{"code":"X","message":"","details":{"$serde_json::private::RawValue":"1"}}}"#;
    assert_eq!(ToolFailure::decode(&headers, body), Some(ToolFailure::new("X", "")));
}

#[test]
fn decoded_failure_codes_are_sanitised() {
    let mut headers = Headers::default();
    headers.set(names::SERVICE_ERROR_CODE, HeaderValue::new("X").unwrap());
    let body = serde_json::to_vec(&serde_json::json!({"error": {"code": format!("A\u{1b}[2J\n{}", "x".repeat(1000)), "message": "m"}})).unwrap();
    let failure = ToolFailure::decode(&headers, &body).unwrap();
    let legal = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    assert!(failure.code.len() <= 100 && failure.code.chars().all(legal), "{:?}", failure.code);
    assert_eq!(failure.message, "m");
}

#[test]
fn modules_are_never_granted_controller_only_tools() {
    let grants = ModuleGrants {
        calls: vec![("db".parse().unwrap(), "provision_grant".parse().unwrap())],
        tools: vec!["provision_withdraw".parse().unwrap()],
        ..ModuleGrants::default()
    };
    let permissions =
        Permissions::for_module(&"n1".parse().unwrap(), &"mail".parse().unwrap(), &grants).unwrap();
    assert!(!permissions.publish.permits(&Subject::new("mesh.tools.db.provision_grant").unwrap()));
    let filter = Filter::new("mesh.tools.mail.provision_withdraw").unwrap();
    assert!(
        !permissions.subscribe.permits_filter(&filter, Some(&mesh_core::port::QueueGroup::serve()))
    );
}

#[test]
fn any_sendable_header_name_is_forwarded() {
    let event = event(JsonText::new("1").unwrap(), "e");
    let headers = event.headers();
    for unusual in [("x-a/b", "1"), ("x-(a)", "1"), ("a@b", "1")] {
        let pairs = headers.iter().map(|(n, v)| (&**n, &**v)).chain([unusual]);
        let decoded = Event::decode(pairs, event.data().as_bytes().clone()).unwrap();
        assert_eq!(decoded.extra().iter().collect::<Vec<_>>(), [unusual]);
    }
}

#[test]
fn null_path_is_absent_for_profile_detection() {
    let reply = br#"{"correlationId":"c","ok":true,"toPath":null,"body":1}"#;
    assert!(matches!(decode(reply, DEFAULT_MAX_BYTES), Ok(Decoded::LegacyReply(_))));
}

#[test]
fn header_validation_scales() {
    let headers: Headers = (0..30_000)
        .map(|n| (HeaderName::new(format!("h{n}")).unwrap(), HeaderValue::from(n)))
        .collect();
    let message = Message::new(Subject::new("a").unwrap(), "").with_headers(headers);
    let limits = Limits { max_header_bytes: usize::MAX, ..Limits::default() };
    // Not timed, but quadratic behaviour would stall the test.
    assert!(message.check(&limits).is_ok());
}

#[test]
fn numeric_hosts_are_not_names() {
    for text in ["0x7f000001", "127.0x1", "0X7F.1", "a.0x"] {
        assert!(Host::new(text).is_err(), "{text}");
    }
    for text in ["0x7g", "a0x1", "0x1.example"] {
        assert!(Host::new(text).is_ok(), "{text}");
    }
}
