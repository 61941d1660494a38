mod envelope;
mod internal;
mod uri;

use proptest::prelude::*;

use super::*;
use crate::name::{NameErrorKind, RealmName};
use crate::percent;
use crate::subject::Subject;

fn realm_name(text: &str) -> RealmName {
    RealmName::new(text).unwrap()
}

#[test]
fn component_named_reply_is_internal_topic() {
    let expected = Topic::Internal(realm_name("acme"), "_reply.accepts.m".parse().unwrap());
    assert_eq!("mx/1/acme/_reply.accepts.m".parse(), Ok(expected));
}

#[test]
fn invalid_topics_are_rejected_with_reason() {
    for (text, message) in [
        ("mesh.events.a", "topic: not a federation mailbox, path or router inbox"),
        ("mx/1/acme", "topic: not a federation mailbox, path or router inbox"),
        ("mx/in/1/acme", "topic: not a federation mailbox, path or router inbox"),
        ("mx/in/1/acme/0", "topic: shard is not two lower-case hex digits"),
        ("mx/in/1/acme/0A", "topic: shard is not two lower-case hex digits"),
        ("mx/in/1/acme/00/x", "topic: shard is not two lower-case hex digits"),
        ("mx/in/1//00", "topic: realm name: empty label at offset 0"),
        ("mx/route/1/a*/00", "topic: realm name: character '*' at offset 1 is not allowed"),
        ("public.ingress.", "topic: realm name: empty label at offset 0"),
        ("public.ingress.a%2eb", "topic: mxesc1: not canonical at offset 3"),
        ("public.ingress.a%2Fb", "topic: realm name: character '/' at offset 1 is not allowed"),
        ("mx/1/acme/>", "topic: path: character '>' at offset 0 is not allowed"),
        ("mx/1/acme/a.m", "topic: path: expected `accepts` or `emits` at offset 0"),
        ("mx/1/acme/_reply.x", "topic: reply id is not 32 lower-case hex digits"),
    ] {
        assert_eq!(text.parse::<Topic>().unwrap_err().to_string(), message, "{text}");
    }
    let long = format!("mx/1/acme/{}.accepts.m", "a".repeat(250));
    assert_eq!(long.parse::<Topic>(), Err(TopicError::TooLong { found: 270 }));
}

#[test]
fn overlong_internal_topics_are_rejected() {
    let path = MxPath::new(format!("{}.accepts.m", "a".repeat(238))).unwrap();
    assert_eq!(path.as_str().len(), 248);
    let topic = Topic::internal(&realm_name("r"), &path).unwrap();
    assert_eq!(topic.as_str().len(), 255);
    assert_eq!(Topic::internal(&realm_name("rr"), &path), Err(TopicError::TooLong { found: 256 }));
    assert_eq!(
        MxPath::new(format!("{}.accepts.m", "a".repeat(239))),
        Err(PathError::Text(NameErrorKind::TooLong { max: 248, found: 249 }))
    );
    let id = ReplyId([0; 16]);
    assert_eq!(Topic::internal_reply(&realm_name(&"r".repeat(210)), id).as_str().len(), 255);
}

#[test]
fn mounts_may_contain_dots() {
    for valid in [".a/c.emits.m", "a./c.emits.m", "a.b/c.emits.m", "./c.emits.m", "-/-.emits.-"] {
        let path = MxPath::new(valid).unwrap();
        assert!(Topic::internal(&realm_name("r"), &path).is_ok(), "{valid}");
    }
    for (bad, offset) in [
        ("../c.emits.m", 1),
        ("a..b/c.emits.m", 2),
        ("a//c.emits.m", 2),
        ("/c.emits.m", 0),
        ("c..emits.m", 2),
        (".c.emits.m", 0),
        ("c.emits.", 8),
        ("a/", 2),
        ("", 0),
    ] {
        let kind = NameErrorKind::Empty { offset };
        assert_eq!(MxPath::new(bad), Err(PathError::Text(kind)), "{bad}");
    }
}

#[test]
fn wire_names_are_stable() {
    let codes: Vec<_> = EdgeCode::ALL.iter().map(|code| code.as_str()).collect();
    assert_eq!(
        codes,
        [
            "MX.EDGE.RATE_LIMITED",
            "MX.EDGE.POLICY_DENIED",
            "MX.EDGE.TIMEOUT",
            "MX.EDGE.HANDLER_ERROR",
            "MX.EDGE.BAD_REQUEST",
            "MX.EDGE.OUTCOME_UNKNOWN"
        ]
    );
    for profile in Profile::ALL {
        assert_eq!(Profile::from_name(profile.name()), Some(*profile));
    }
    assert_eq!(Profile::from_name("legacy"), None);
}

#[test]
fn topic_errors_have_offsets() {
    for (text, offset) in [
        ("mesh.events.mail.sent", 0),
        ("mx/1/acme.com", 13),
        ("mx/in/1/a*b/00", 9),
        ("mx/in/1/acme.com/0", 17),
        ("mx/route/1/acme.com/AB", 20),
        ("mx/1/acme.com/x/a.b.c", 18),
        ("mx/1/acme.com/_reply.00", 21),
        ("public.ingress.acme%2ecom", 21),
        ("public.ingress.a%zz", 16),
        ("public.ingress.", 15),
    ] {
        let error = text.parse::<Topic>().unwrap_err();
        assert_eq!(error.offset_in(text), offset, "{text}: {error}");
    }
    let long = format!("mx/1/r/{}", "a".repeat(300));
    assert_eq!(long.parse::<Topic>().unwrap_err().offset_in(&long), 255);
}

#[test]
fn overlong_escaped_realm_error_points_inside_topic() {
    let realm = format!("a{}", "{".repeat(90));
    for prefix in ["mx/1/", "mx/in/1/", "public.ingress."] {
        let text = format!("{prefix}{realm}/00");
        let error = text.replace("ingress.a", "ingress.").parse::<Topic>().unwrap_err();
        assert!(error.offset_in(&text) <= text.len(), "{error}");
    }
    let text = format!("mx/in/1/{realm}/00");
    let error = text.parse::<Topic>().unwrap_err();
    assert_eq!(error.offset_in(&text), 8 + 80, "{error}");
}

#[test]
fn legacy_mailbox_offsets_count_escapes() {
    let text = "public.ingress.%C3%A9%2A";
    assert_eq!(text.parse::<Topic>().unwrap_err().offset_in(text), 21);
}

fn realm() -> impl Strategy<Value = RealmName> {
    let label = prop_oneof![4 => "[a-zA-Z0-9_~-]{1,8}", 1 => "[!-~¡-ÿ]{1,5}"];
    prop::collection::vec(label, 1..4)
        .prop_filter_map("a realm", |labels| RealmName::new(labels.join(".")).ok())
}

fn path() -> impl Strategy<Value = MxPath<'static>> {
    let label = || prop_oneof![4 => "[a-zA-Z0-9_-]{1,8}", 1 => "[!-~¡-ÿ]{1,4}"];
    let plane = prop_oneof![Just("accepts"), Just("emits")];
    (
        prop::collection::vec(prop_oneof![4 => label().boxed(), 1 => "[a.-]{1,3}".boxed()], 0..3),
        prop::collection::vec(label(), 1..4),
        plane,
        label(),
    )
        .prop_filter_map("a path", |(mounts, component, plane, message)| {
            let mounts: String = mounts.iter().map(|mount| format!("{mount}/")).collect();
            let text = format!("{mounts}{}.{plane}.{message}", component.join("."));
            MxPath::new(text).ok()
        })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn mxesc1_round_trips(text in "\\PC{1,20}") {
        let escaped = escape::encode(&text);
        prop_assert!(escaped.bytes().all(|b| b == b'%' || percent::is_mxesc1_literal(b)));
        prop_assert_eq!(escaped.len(), percent::mxesc1_len(&text));
        prop_assert_eq!(escape::decode_canonical(&escaped).unwrap(), text.as_str());
        let lower = escaped.to_lowercase();
        prop_assert_eq!(escape::decode(&lower).is_ok(), true);
    }

    #[test]
    fn topics_round_trip(realm in realm(), path in path(), shard: u8, id: [u8; 16]) {
        let topics = [
            Topic::Mailbox(MailboxKind::Legacy, realm.clone()),
            Topic::Mailbox(MailboxKind::Mx(Shard(shard)), realm.clone()),
            Topic::RouteInbox(realm.clone(), Shard(shard)),
            Topic::Internal(realm.clone(), path),
            Topic::InternalReply(realm.clone(), ReplyId(id)),
        ];
        for topic in topics {
            let subject = topic.subject().unwrap();
            // Revalidate the subject, which was built without checks.
            prop_assert_eq!(&Subject::new(subject.as_str()).unwrap(), &subject);
            prop_assert_eq!(subject.as_str().parse::<Topic>().unwrap(), topic);
        }
        let raw = MailboxKind::LegacyRaw.subject(&realm);
        let Ok(Topic::Mailbox(_, parsed)) = raw.as_str().parse::<Topic>() else {
            return Err(TestCaseError::fail("a mailbox"));
        };
        prop_assert_eq!(parsed, realm);
    }

    #[test]
    fn uri_error_offsets_are_in_range(
        realm in "[a-z.:@%?#é-]{0,6}",
        rest in prop::collection::vec("[a.%/ -]{0,4}|accepts|emits|-|%2D|%C3%A9|%ff", 0..7),
        dotted: bool,
    ) {
        let text = format!("matrix://{realm}/{}", rest.join(if dotted { "." } else { "/" }));
        match MxUri::parse(&text) {
            Ok(uri) => {
                let printed = uri.to_string();
                let reparsed = MxUri::parse(&printed).unwrap();
                prop_assert_eq!(&reparsed, &uri);
                prop_assert_eq!(reparsed.to_string(), printed);
            }
            Err(error) => prop_assert!(
                error.offset <= text.len() && text.is_char_boundary(error.offset),
                "{}: {}", text, error
            ),
        }
    }

    #[test]
    fn path_parsing_follows_grammar(text in "[a./*é -]{0,6}(a|b\\.)?\\.?(accepts|emits|)\\.?[a/.]{0,2}") {
        // A reference implementation of the rules.
        let segments: Vec<&str> = text.split('/').collect();
        let (atom, mounts) = segments.split_last().unwrap();
        let labels: Vec<&str> = atom.split('.').collect();
        let valid = mounts.iter().all(|m| !m.is_empty() && !m.contains(".."))
            && labels.len() >= 3
            && labels.iter().all(|l| !l.is_empty())
            && ["accepts", "emits"].contains(&labels[labels.len() - 2])
            && !text.contains(['*', ' ']);
        prop_assert_eq!(MxPath::new(text.as_str()).is_ok(), valid, "{}", text);
    }
}
