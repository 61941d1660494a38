use super::*;
use crate::identity::{Principal, Responder};
use crate::name::{ConsumerName, ModuleName, NodeName};
use crate::subject::{Filter, Subject};

fn subject(text: &str) -> Subject {
    Subject::new(text).unwrap()
}

fn module(text: &str) -> ModuleName {
    ModuleName::new(text).unwrap()
}

fn node(text: &str) -> NodeName {
    NodeName::new(text).unwrap()
}

const SUBJECTS: [(&str, Option<StreamName>); 12] = [
    ("mesh.control.n1.report", Some(StreamName::Control)),
    ("mesh.control.enrol", Some(StreamName::Control)),
    ("mesh.control.built", Some(StreamName::Control)),
    ("mesh.control.n1.alive", None),
    ("mesh.node.n1.declare", Some(StreamName::Nodes)),
    ("mesh.build.request", Some(StreamName::Builds)),
    ("mesh.events.mail.letter.sent", Some(StreamName::Events)),
    ("mesh.events.dead", Some(StreamName::EventsDead)),
    ("mesh.failed.n1_audit", Some(StreamName::Advisories)),
    ("mesh.replay.n1_audit.mail.letter.sent", Some(StreamName::Events)),
    ("mesh.tools.mail.send", None),
    ("mesh.ask.n1.status", None),
];

#[test]
fn subjects_round_trip_and_name_their_stream() {
    for (text, stream) in SUBJECTS {
        let parsed = MeshSubject::parse(&subject(text)).unwrap();
        assert_eq!(parsed.to_subject().unwrap().as_str(), text);
        assert_eq!(parsed.stream(), stream, "{text}");
        assert_eq!(MeshSubject::stream_for(&subject(text)), stream, "{text}");
    }
}

#[test]
fn name_error_offsets_are_relative_to_subject() {
    for (text, offset) in [
        ("mesh.events.Mail.sent", 12),
        ("mesh.events.mail.sent.", 22),
        ("mesh.control.a_b.report", 14),
        ("mesh.control.report.report", 13),
        ("mesh.replay.n1_mail.vault.opened._x", 33),
        ("mesh.replay.n1_M.vault.opened", 15),
        ("mesh.tools.mail.a.b", 17),
        ("mesh.ask.n1.a*", 13),
    ] {
        let Ok(subject) = Subject::new(text) else { continue };
        match MeshSubject::parse(&subject) {
            Err(error) => assert_eq!(error.offset(), Some(offset), "{text}: {error}"),
            Ok(parsed) => assert_eq!(text, "mesh.control.report.report", "{parsed:?}"),
        }
    }
    let key = subject("replay.n1_mail.vault.opened._x");
    let error = MeshSubject::from_amqp(AmqpExchange::Events, &key, None).unwrap_err();
    assert_eq!(error.offset(), Some(28));
    assert_eq!(MeshSubject::parse(&subject("a.b")).unwrap_err().offset(), None);
}

#[test]
fn streams_capture_exactly_their_subjects() {
    let topology = Topology::new();
    for (text, expected) in SUBJECTS {
        let matching: Vec<_> = topology
            .streams()
            .iter()
            .filter(|stream| stream.subjects.iter().any(|filter| filter.matches(&subject(text))))
            .map(|stream| stream.name)
            .collect();
        assert_eq!(matching, expected.into_iter().collect::<Vec<_>>(), "{text}");
    }
}

#[test]
fn foreign_subjects_differ_from_invalid_names() {
    for text in [
        "mesh.other.x",
        "a",
        "mesh.events.mail",
        "mesh.control.n1.other",
        "mesh.tools.mail",
        "mesh.failed.n1_a.b",
    ] {
        let error = MeshSubject::parse(&subject(text)).unwrap_err();
        assert!(matches!(error, MeshSubjectError::Unknown { .. }), "{text}: {error}");
    }
    for text in ["mesh.events.Mail.sent", "mesh.control.a_b.report", "mesh.tools.mail.a.b"] {
        let error = MeshSubject::parse(&subject(text)).unwrap_err();
        assert!(matches!(error, MeshSubjectError::Name { .. }), "{text}: {error}");
    }
}

#[test]
fn overlong_subjects_are_rejected() {
    let event = MeshSubject::Event {
        module: module(&"m".repeat(63)),
        event: crate::name::EventName::new(format!("{0}.{0}.{0}", "e".repeat(60))).unwrap(),
    };
    assert!(event.to_subject().is_err());
}

#[test]
fn unambiguous_amqp_routes_round_trip() {
    for (text, exchange, key) in [
        ("mesh.control.built", AmqpExchange::Default, "control.upgrades"),
        ("mesh.control.n1.alive", AmqpExchange::Alive, "n1"),
        ("mesh.node.n1.declare", AmqpExchange::Default, "node.n1"),
        ("mesh.build.request", AmqpExchange::Default, "builds"),
        ("mesh.events.mail.letter.sent", AmqpExchange::Events, "mail.letter.sent"),
        ("mesh.replay.n1_audit.mail.sent", AmqpExchange::Events, "replay.n1_audit.mail.sent"),
        ("mesh.tools.mail.send", AmqpExchange::Rpc, "serve.mail.send"),
        ("mesh.ask.n1.status", AmqpExchange::Rpc, "ask.n1.status"),
    ] {
        let parsed = MeshSubject::parse(&subject(text)).unwrap();
        let route = parsed.to_amqp();
        assert_eq!((route.exchange, route.key.as_str()), (exchange, key));
        assert_eq!(MeshSubject::from_amqp(exchange, &subject(key), None).unwrap(), parsed);
    }
    let report = MeshSubject::parse(&subject("mesh.control.n1.report")).unwrap().to_amqp();
    assert_eq!(report.key, "control");
    let control =
        |sender| MeshSubject::from_amqp(AmqpExchange::Default, &subject("control"), sender);
    assert!(control(None).is_err());
    let host = Principal::Host { node: node("n1") };
    assert_eq!(
        control(Some(&host)).unwrap().to_subject().unwrap().as_str(),
        "mesh.control.n1.report"
    );
    let catchup = subject("control.catchup");
    assert_eq!(
        MeshSubject::from_amqp(AmqpExchange::Default, &catchup, Some(&host)).unwrap(),
        MeshSubject::Report { node: node("n1") }
    );
    let token = Principal::Enrolment { token: crate::name::TokenId::new("t1").unwrap() };
    assert_eq!(control(Some(&token)).unwrap(), MeshSubject::Enrol);
}

#[test]
fn calls_are_transient_and_mandatory() {
    let route = |text| MeshSubject::parse(&subject(text)).unwrap().to_amqp();
    let call = route("mesh.tools.mail.send");
    assert!(call.mandatory && !call.persistent);
    let event = route("mesh.events.mail.sent");
    assert!(!event.mandatory && event.persistent);
    let report = route("mesh.control.n1.report");
    assert!(report.mandatory && report.persistent);
}

#[test]
fn module_consumer_selects_normalised_filters_and_its_replays() {
    let consumes = ["mail.letter.sent", "mail.>", "ledger.booked"].map(|f| Filter::new(f).unwrap());
    let topology = Topology::new().with_module(&node("n1"), &module("audit"), &consumes).unwrap();
    let reference = ConsumerRef::new(StreamName::Events, ConsumerName::new("n1_audit").unwrap());
    let consumer = topology.consumer(&reference).unwrap();
    let filters: Vec<&str> = consumer.filters.iter().map(Filter::as_str).collect();
    assert_eq!(
        filters,
        ["mesh.events.mail.>", "mesh.events.ledger.booked", "mesh.replay.n1_audit.>"]
    );
    assert_eq!(consumer.config.max_deliver, Some(100));
    let none = Topology::new().with_module(&node("n1"), &module("mute"), &[]).unwrap();
    assert_eq!(none, Topology::new());
}

#[test]
fn reply_addresses_must_name_their_responder() {
    let caller = Principal::Module { node: node("n1"), module: module("mail") };
    let vault = Responder::Module(module("vault"));
    let tool = subject("mesh.tools.vault.open");
    let reply = Inbox::for_principal(&caller).reply(&vault, 7);
    assert_eq!(reply.as_str(), "_INBOX.mail.n1.vault.00000000000000000000000000000007");
    assert!(ReplyAddress::check(&tool, &reply, &vault).is_ok());
    assert!(ReplyAddress::filter(&vault).matches(&reply));
    assert!(Inbox::for_principal(&caller).filter().matches(&reply));
    let other = Responder::Module(module("mail"));
    assert_eq!(ReplyAddress::check(&tool, &reply, &other), Err(AddressError::WrongResponder));
    for bad in [
        "mesh.node.n2.declare",
        "_INBOX.mail.n1.vault",
        "_INBOX.mail.n1.vault.1",
        "_INBOX.mail.n1.vault.0000000000000000000000000000000G",
        "_INBOX.mail.n1.vault.00000000000000000000000000000007.x",
        "_INBOX.Mail.n1.vault.00000000000000000000000000000007",
        "_inbox.mail.n1.vault.00000000000000000000000000000007",
    ] {
        assert_eq!(
            ReplyAddress::check(&tool, &subject(bad), &vault),
            Err(AddressError::NotAReply),
            "{bad}"
        );
    }
    let ack = Inbox::for_principal(&caller).confirmation(7);
    assert_eq!(ReplyAddress::check(&tool, &ack, &vault), Err(AddressError::NotAReply));
}

#[test]
fn control_requests_require_matching_inbox() {
    const RANDOM: &str = "00000000000000000000000000000007";
    let check = |request: &str, inbox: &str, responder: &Responder| {
        let reply = subject(&format!("_INBOX.{inbox}.{}.{RANDOM}", responder.as_str()));
        ReplyAddress::check(&subject(request), &reply, responder).map(drop)
    };
    let controller = Responder::Controller;
    let db = Responder::Module(module("db"));
    assert_eq!(check("mesh.ask.n1.status", "host.n1", &controller), Ok(()));
    for inbox in ["host.n2", "mail.n1", "person.n1"] {
        let result = check("mesh.ask.n1.status", inbox, &controller);
        assert_eq!(result, Err(AddressError::WrongCaller), "{inbox}");
    }
    for tool in ["provision_grant", "provision_withdraw"] {
        let request = format!("mesh.tools.db.{tool}");
        assert_eq!(check(&request, "controller.main", &db), Ok(()));
        assert_eq!(check(&request, "person.alice", &db), Err(AddressError::WrongCaller));
    }
    assert_eq!(check("mesh.tools.db.drop", "person.alice", &db), Ok(()));
    let request = crate::catalog::SUBJECT;
    let catalog = Responder::Module(module("mesh-catalog"));
    assert_eq!(check(request, "person.alice", &catalog), Ok(()));
    assert_eq!(check(request, "host.n1", &catalog), Err(AddressError::WrongCaller));
}

#[test]
fn ack_addresses_parse_in_both_forms_and_are_granted_per_consumer() {
    let reference = ConsumerRef::new(StreamName::Events, ConsumerName::new("edge_mail").unwrap());
    let [v1, v2] = AckAddress::filters(&reference);
    let first = subject("$JS.ACK.EVENTS.edge_mail.1.2.3.17.0");
    let second = subject("$JS.ACK._.h4sh.EVENTS.edge_mail.1.2.3.17.0.rand");
    let bare = subject("$JS.ACK._.h4sh.EVENTS.edge_mail.1.2.2.17.0");
    assert!(v1.matches(&first) && !v1.matches(&second));
    assert!(v2.matches(&second) && v2.matches(&bare) && !v2.matches(&first));
    let other = subject("$JS.ACK._.h4sh.EVENTS.edge_vault.1.2.3.17.0.rand");
    assert!(!v1.matches(&other) && !v2.matches(&other));
    let parsed = AckAddress::parse(&first).unwrap();
    assert_eq!(AckAddress::parse(&second).unwrap(), parsed);
    assert_eq!(parsed.consumer, reference);
    assert_eq!((parsed.delivered, parsed.stream_sequence, parsed.consumer_sequence), (1, 2, 3));
    assert_eq!(parsed.to_subject(17), first);
    assert_eq!(AckAddress::parse(&subject("$JS.ACK.EVENTS")), Err(AddressError::NotAnAck));
    assert_eq!(
        AckAddress::parse(&subject("$JS.ACK.X.edge_mail.1.2.3.17.0")),
        Err(AddressError::NotAnAck)
    );
}

#[test]
fn probe_address_belongs_to_its_consumer() {
    let mail = ConsumerRef::new(StreamName::Events, ConsumerName::new("n1_mail").unwrap());
    let prefix = AckPrefix::new(&mail);
    let [first, _] = AckAddress::filters(&mail);
    let address = prefix.probe_address();
    assert!(first.matches(&address), "{address}");
    assert_eq!(AckAddress::parse(&address).unwrap().consumer, mail);
    assert_eq!(prefix.parse(address.as_str()).unwrap().stream_sequence, i64::MAX as u64);
}

#[test]
fn delivery_subjects_round_trip() {
    let reference = ConsumerRef::new(StreamName::Events, ConsumerName::new("n1_mail").unwrap());
    let text = DeliverySubject::new(reference.clone()).to_subject();
    assert_eq!(text.as_str(), "mesh.deliver.EVENTS.n1_mail");
    assert_eq!(DeliverySubject::parse(&text).unwrap().consumer(), &reference);
    assert!(DeliverySubject::parse(&subject("mesh.deliver.OTHER.n1_mail")).is_err());
}

#[test]
fn consumers_and_calls_have_their_queues() {
    let queues = |spec: &ConsumerSpec| spec.to_amqp().unwrap();
    let consumes = [Filter::new("mail.>").unwrap(), Filter::new("ledger.*.posted").unwrap()];
    let topology = Topology::new()
        .with_node(&node("n1"))
        .with_module(&node("n1"), &module("audit"), &consumes)
        .unwrap();
    let all_queues: Vec<AmqpQueue> = topology.consumers().iter().flat_map(queues).collect();
    let names: Vec<&str> = all_queues.iter().map(|queue| queue.name.as_str()).collect();
    let control = ["control", "control.upgrades", "control.catchup"];
    assert_eq!(names, [&control[..], &["builds", "node.n1", "n1.audit.events"]].concat());
    assert_eq!(all_queues[5].kind, AmqpQueueKind::Quorum { delivery_limit: Some(99) });
    let bindings: Vec<&str> = all_queues[5].bindings.iter().map(|(_, key)| key.as_str()).collect();
    assert_eq!(bindings, ["mail.*.#", "ledger.*.posted", "replay.n1_audit.*.#"]);

    let tool = crate::name::ToolName::new("send").unwrap();
    assert_eq!(AmqpQueue::for_tool(&module("mail"), &tool).unwrap().name, "serve.mail.send");
    let mail = Principal::Module { node: node("n1"), module: module("mail") };
    assert_eq!(AmqpQueue::for_replies(&mail).unwrap()[0].name, "reply.n1.mail");
}

#[test]
fn amqp_users_round_trip() {
    use crate::name::{InstanceName, PersonName, TokenId};
    for (principal, user) in [
        (Principal::Module { node: node("n1"), module: module("mail") }, "n1.mail"),
        (Principal::Host { node: node("n1") }, "host.n1"),
        (Principal::Builder { node: node("n1") }, "builder.n1"),
        (Principal::Person { name: PersonName::new("ann").unwrap() }, "person.ann"),
        (Principal::Controller { name: InstanceName::new("c1").unwrap() }, "controller.c1"),
        (Principal::Enrolment { token: TokenId::new("t1").unwrap() }, "enrol.t1"),
    ] {
        assert_eq!(principal.amqp_user(), user);
        assert_eq!(Principal::from_amqp_user(user), Some(principal));
    }
    let substrate = Principal::from_amqp_user("substrate");
    assert!(matches!(substrate, Some(Principal::Controller { .. })), "{substrate:?}");
    for unknown_user in ["guest", "n1.mail.x", "n1.", ".mail", "N1.mail", ""] {
        assert_eq!(Principal::from_amqp_user(unknown_user), None, "{unknown_user}");
    }
}

#[test]
fn control_subject_is_limited_to_half_of_queue() {
    let topology = Topology::new();
    let control = topology.stream(StreamName::Control).unwrap();
    let longest = control.max_message_bytes.unwrap() as u64;
    assert!(control.max_messages_per_subject.unwrap() * longest <= control.max_bytes / 2);
}

/// Regression from fuzzing. Subscribers to mesh subjects must not need access to `mesh.live`.
#[test]
fn invalid_names_match_only_their_own_and_wider_filters() {
    let invalid = Subject::new("mesh.events.*S.sent").unwrap();
    assert_eq!(AmqpRoute::for_subject(&invalid).exchange, AmqpExchange::Live);
    let uses_fallback = |filter: &str| {
        let filter = Filter::new(filter.to_owned()).unwrap();
        assert!(filter.matches(&invalid), "{filter}");
        let bindings = AmqpExchange::bindings(&filter);
        bindings.iter().any(|(exchange, _)| *exchange == AmqpExchange::Live)
    };
    assert!(uses_fallback("mesh.events.*S.sent") && uses_fallback("mesh.>") && uses_fallback(">"));
    assert!(!uses_fallback("mesh.events.*.>"));
}
