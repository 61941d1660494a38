use std::time::Duration;

use super::*;
use crate::name::{EventName, ModuleName, NodeName, PersonName, TokenId, ToolName};
use crate::port::QueueGroup;
use crate::subject::{Filter, Subject};

fn subject(text: &str) -> Subject {
    Subject::new(text).unwrap()
}

fn filter(text: &str) -> Filter {
    Filter::new(text).unwrap()
}

fn group(text: &str) -> QueueGroup {
    QueueGroup::new(text).unwrap()
}

fn mail() -> Permissions {
    let grants = ModuleGrants {
        emits: vec![EventName::new("letter.sent").unwrap()],
        consumes: true,
        calls: vec![(ModuleName::new("vault").unwrap(), ToolName::new("open").unwrap())],
        tools: vec![ToolName::new("send").unwrap()],
        provides: false,
        ..ModuleGrants::default()
    };
    let node = NodeName::new("n1").unwrap();
    let module = ModuleName::new("mail").unwrap();
    Permissions::for_module(&node, &module, &grants).unwrap()
}

#[test]
fn default_permissions_deny_everything() {
    assert!(!Permissions::default().publish.permits(&subject("a")));
    assert!(!Rules::allow(Vec::<Filter>::new()).permits_filter(&filter("a"), None));
    assert!(Permissions::allow_all().publish.permits(&subject("$JS.API.x")));
}

#[test]
fn module_subscriptions_are_limited_to_their_queue_groups() {
    let rules = mail().subscribe;
    assert!(rules.permits_filter(&filter("mesh.deliver.EVENTS.n1_mail.x.*"), None));
    assert!(!rules.permits_filter(&filter("mesh.deliver.EVENTS.*.x"), None));
    assert!(rules.permits_filter(&filter("mesh.tools.mail.send"), Some(&group("serve"))));
    assert!(!rules.permits_filter(&filter("mesh.tools.mail.send"), None));
    assert!(!rules.permits_filter(&filter("mesh.tools.mail.*"), Some(&group("serve"))));
    assert!(rules.permits_filter(&filter("_INBOX.mail.n1.vault.*"), None));
    for bad in
        ["_INBOX.>", "_INBOX.mail.>", "_INBOX.mail.n2.>", ">", "mesh.events.mail.letter.sent"]
    {
        assert!(!rules.permits_filter(&filter(bad), None), "{bad}");
    }
}

#[test]
fn only_controller_calls_provisioning_tools() {
    let name = PersonName::new("alice").unwrap();
    let grant = subject("mesh.tools.db.provision_grant");
    let administrator = Permissions::for_person(&name, &PersonGrants::Administrator).unwrap();
    assert!(administrator.publish.permits(&subject("mesh.tools.db.drop")));
    assert!(!administrator.publish.permits(&grant));
    let tool = (ModuleName::new("db").unwrap(), ToolName::new("provision_grant").unwrap());
    let explicit = Permissions::for_person(&name, &PersonGrants::Tools(vec![tool])).unwrap();
    assert!(!explicit.publish.permits(&grant));
    assert!(Permissions::for_controller().publish.permits(&grant));
}

#[test]
fn controller_users_share_only_their_inbox() {
    let bus = Permissions::for_controller_bus();
    let edge = Permissions::for_controller_edge();
    for (in_bus_account, subjects) in [
        (
            true,
            [
                "mesh.node.n1.declare",
                "mesh.build.request",
                "mesh.events.dead",
                "mesh.replay.n1_mail.vault.opened",
                "$JS.API.STREAM.INFO.EVENTS",
                "$JS.ACK.CONTROL.controller.1.2.3.4.5",
                "$JS.ACK._.h4sh.CONTROL.controller.1.2.3.4.5.r",
            ]
            .as_slice(),
        ),
        (
            false,
            &[
                "mesh.tools.db.provision_grant",
                "mesh.tools.db.provision_withdraw",
                "_INBOX.host.n1.controller.00",
                "_INBOX.enrol.t1.reply",
                "_INBOX.person.alice.mesh-catalog.00",
            ],
        ),
    ] {
        for text in subjects {
            assert_eq!(bus.publish.permits(&subject(text)), in_bus_account, "{text}");
            assert_eq!(edge.publish.permits(&subject(text)), !in_bus_account, "{text}");
            assert!(Permissions::for_controller().publish.permits(&subject(text)), "{text}");
        }
    }
    let node_requests = (filter("mesh.ask.*.*"), group("controller"));
    assert!(edge.subscribe.permits_filter(&node_requests.0, Some(&node_requests.1)));
    assert!(!bus.subscribe.permits_filter(&node_requests.0, Some(&node_requests.1)));
    assert!(!edge.subscribe.permits_filter(&filter("mesh.control.*.alive"), None));
    for both in [&bus, &edge] {
        assert!(both.subscribe.permits_filter(&filter("_INBOX.controller.c1.>"), None));
        assert!(both.publish.permits(&subject("_INBOX.controller.c1.echo.00")));
        assert!(!both.publish.permits(&subject("_INBOX.controller.c1.ack.00")));
    }
    let combined = Permissions::for_controller();
    let inboxes = |rule: &&Rule| rule.filter.as_str() == "_INBOX.controller.>";
    assert_eq!(combined.subscribe.allowed().iter().filter(inboxes).count(), 1);
}

#[test]
fn enrolment_users_can_only_enrol() {
    let permissions = Permissions::for_enrolment(&TokenId::new("t1").unwrap());
    assert!(permissions.publish.permits(&subject("mesh.control.enrol")));
    assert!(!permissions.publish.permits(&subject("mesh.control.built")));
    assert!(permissions.subscribe.permits_filter(&filter("_INBOX.enrol.t1.>"), None));
    assert!(!permissions.subscribe.permits_filter(&filter("_INBOX.enrol.t2.>"), None));
    assert!(!permissions.subscribe.permits_filter(&filter("mesh.deliver.NODES.n1"), None));
}

#[test]
fn host_is_limited_to_its_own_node() {
    let permissions = Permissions::for_host(&NodeName::new("n1").unwrap()).unwrap();
    assert!(permissions.publish.permits(&subject("mesh.ask.n1.status")));
    assert!(!permissions.publish.permits(&subject("mesh.ask.n2.status")));
    assert!(permissions.subscribe.permits_filter(&filter("mesh.deliver.NODES.n1"), None));
    assert!(!permissions.subscribe.permits_filter(&filter("mesh.deliver.NODES.n2"), None));
}

#[test]
fn partly_denied_filter_excludes_denied_subjects() {
    let rules = Rules::allow([filter("a.>")]).with_denied([filter("a.secret.>")]);
    assert!(rules.permits_filter(&filter("a.>"), None));
    assert!(!rules.permits_filter(&filter("a.secret.x"), None));
    assert!(rules.denies(&subject("a.secret.x")));
    assert!(!rules.denies(&subject("a.open")));
}

/// The expected values were observed on nats-server 2.15.1.
#[test]
fn groups_and_wildcards_follow_server_semantics() {
    let rule = |text: &str| match text.split_once(' ') {
        Some((text, name)) => Rule { filter: filter(text), group: Some(group(name)) },
        None => filter(text).into(),
    };
    let rules = Rules::allow(["a.*", "m.*.c", "x", "x q1", "b q1", "c.* q1", "c.d"].map(rule));
    for (text, name, expected) in [
        ("a.b", None, true),
        ("a.*", None, true),
        ("a.>", None, true),
        ("a.b.c", None, false),
        (">", None, false),
        ("m.*.c", None, true),
        ("m.>", None, false),
        ("m.*.>", None, false),
        ("x", None, true),
        ("x", Some("q1"), true),
        ("x", Some("q2"), false),
        ("b", None, false),
        ("b", Some("q1"), true),
        ("b", Some("q3"), false),
        ("c.d", None, true),
        ("c.d", Some("q1"), true),
        ("c.d", Some("q2"), false),
        ("c.*", None, false),
    ] {
        let actual = rules.permits_filter(&filter(text), name.map(group).as_ref());
        assert_eq!(actual, expected, "{text} {name:?}");
    }
    assert_eq!(rules.receivable_in(None), ["a.>", "m.*.c", "x", "c.d"].map(filter));
    // Only the group `q1` may subscribe to `c.d`.
    let other = group("q2");
    assert_eq!(rules.receivable_in(Some(&other)), ["a.>", "m.*.c"].map(filter));

    let rules = Rules::allow([filter("a.>")]).with_denied([filter("a.*")]);
    for (text, expected) in [("a.>", false), ("a.*", false), ("a.*.c", true), ("a.*.>", true)] {
        assert_eq!(rules.permits_filter(&filter(text), None), expected, "{text}");
    }
}

#[test]
fn errors_distinguish_denied_from_not_allowed() {
    let permissions = Permissions {
        publish: Rules::allow([filter("a.>")]).with_denied([filter("a.secret")]),
        subscribe: Rules::allow([filter("a.>")]).with_denied([filter("a.secret.>")]),
        ..Permissions::default()
    };
    assert_eq!(permissions.check_publish(&subject("a.secret"), None), AccessDecision::Denied);
    assert_eq!(
        permissions.check_publish(&subject("b"), Some(&subject("_R_.x"))),
        AccessDecision::NotAllowed
    );
    assert_eq!(
        permissions.check_publish(&subject("a.b"), Some(&subject("_GR_.x"))),
        AccessDecision::ReservedReply
    );
    assert_eq!(
        permissions.check_publish(&subject("a.b"), Some(&subject("anywhere"))),
        AccessDecision::Allowed
    );
    assert_eq!(permissions.check_subscribe(&filter("a.secret.*"), None), AccessDecision::Denied);
    assert_eq!(permissions.check_subscribe(&filter(">"), None), AccessDecision::NotAllowed);
    assert_eq!(permissions.check_subscribe(&filter("a.>"), None), AccessDecision::Allowed);
}

#[test]
fn gateway_reads_its_mailboxes_and_writes_to_peers() {
    use crate::mx::{MailboxKind, Shard};
    use crate::name::{InstanceName, RealmName};

    let realm = |name: &str| RealmName::new(name).unwrap();
    let mx_mailbox = MailboxKind::Mx(Shard::default());
    let permissions = Permissions::for_gateway(
        &InstanceName::new("edge").unwrap(),
        &realm("home.org"),
        &[MailboxKind::Legacy, mx_mailbox],
        &[(realm("peer.org"), mx_mailbox)],
    );
    for mailbox in ["public.ingress.home%2Eorg", "mx/in/1/home.org/00"] {
        assert!(permissions.subscribe.permits_filter(&filter(mailbox), None), "{mailbox}");
        assert!(!permissions.publish.permits(&subject(mailbox)), "{mailbox}");
    }
    assert!(permissions.publish.permits(&subject("mx/in/1/peer.org/00")));
    for other in ["public.ingress.peer%2Eorg", "mx/in/1/third.org/00", "mesh.tools.mail.send"] {
        assert!(!permissions.publish.permits(&subject(other)), "{other}");
    }
    for other in ["mx/in/1/peer.org/00", ">", "public.ingress.*"] {
        assert!(!permissions.subscribe.permits_filter(&filter(other), None), "{other}");
    }
}

#[test]
fn gateway_api_access_is_limited_to_its_buckets() {
    use crate::name::InstanceName;
    use crate::store::BucketName;

    let name = InstanceName::new("gw1").unwrap();
    let replay = BucketName::new("replay").unwrap();
    let gateway = Permissions::for_gateway_state(&name, std::slice::from_ref(&replay));
    for own in
        ["$KV.replay.a.b", "$JS.API.STREAM.INFO.KV_replay", "$JS.API.STREAM.MSG.GET.KV_replay"]
    {
        assert!(gateway.publish.permits(&subject(own)), "{own}");
    }
    assert!(gateway.subscribe.permits_filter(&filter("mesh.state.replay.>"), None));
    for other in [
        "$KV.leases.a",
        "mesh.state.replay.a",
        "_INBOX.gateway.gw1.ack.0",
        "$JS.API.INFO",
        "$JS.API.STREAM.LIST",
        "$JS.API.STREAM.INFO.KV_leases",
        "$JS.API.STREAM.CREATE.KV_replay",
        "$JS.API.STREAM.UPDATE.KV_replay",
        "$JS.API.STREAM.DELETE.KV_replay",
        "$JS.API.STREAM.PURGE.KV_replay",
        "$JS.API.STREAM.MSG.DELETE.KV_replay",
        "$JS.API.STREAM.MSG.GET.KV_leases",
        "$JS.API.DIRECT.GET.KV_replay",
        "$JS.API.DIRECT.GET.KV_replay.$KV.replay.a",
        "$JS.API.CONSUMER.CREATE.KV_replay.c",
        "$JS.API.CONSUMER.MSG.NEXT.KV_replay.c",
        "$JS.ACK.KV_replay.c.1.1.1.1.1",
    ] {
        assert!(!gateway.publish.permits(&subject(other)), "{other}");
    }
    for other in ["$KV.replay.>", "mesh.state.>", "mesh.state.leases.>", "_INBOX.>"] {
        assert!(!gateway.subscribe.permits_filter(&filter(other), None), "{other}");
    }

    let administrator = Permissions::for_state_administrator(&name, &[replay]);
    assert!(administrator.publish.permits(&subject("$JS.API.STREAM.CREATE.KV_replay")));
    for other in
        ["$KV.replay.a", "$JS.API.STREAM.CREATE.KV_leases", "$JS.API.STREAM.DELETE.KV_replay"]
    {
        assert!(!administrator.publish.permits(&subject(other)), "{other}");
    }
}

#[test]
fn router_reads_its_inbox_and_writes_to_neighbours_and_its_mailbox() {
    use crate::name::{InstanceName, RealmName};

    let realm = |name: &str| RealmName::new(name).unwrap();
    let permissions = Permissions::for_router(
        &InstanceName::new("router").unwrap(),
        &realm("a.b"),
        &[realm("a"), realm("a.b.c")],
    );
    for allowed in ["mx/route/1/a/00", "mx/route/1/a.b.c/00", "mx/in/1/a.b/00"] {
        assert!(permissions.publish.permits(&subject(allowed)), "{allowed}");
        assert!(!permissions.subscribe.permits_filter(&filter(allowed), None), "{allowed}");
    }
    for other in ["mx/route/1/z/00", "mx/in/1/a/00", "public.ingress.a%2Eb"] {
        assert!(!permissions.publish.permits(&subject(other)), "{other}");
    }
    assert!(permissions.publish.permits(&subject("mx/route/1/a.b/00")));
    let serve = QueueGroup::serve();
    assert!(permissions.subscribe.permits_filter(&filter("mx/route/1/a.b/00"), Some(&serve)));
}

#[test]
fn system_subjects_are_always_denied() {
    let all = Permissions::allow_all();
    for cluster_subject in ["_GR_.a.b", "$GR.a"] {
        assert_eq!(all.check_publish(&subject(cluster_subject), None), AccessDecision::NotAllowed);
        assert_eq!(
            all.check_publish(&subject("a"), Some(&subject(cluster_subject))),
            AccessDecision::ReservedReply
        );
    }
    assert_eq!(
        all.check_subscribe(&filter("a"), Some(&group("_sys_"))),
        AccessDecision::NotAllowed
    );
    assert_eq!(all.check_publish(&subject("_R_.x"), None), AccessDecision::Allowed);
}

#[test]
fn module_rules_record_their_origin() {
    let tool = |name: &str| ToolName::new(name).unwrap();
    let grants = ModuleGrants {
        emits: vec!["a".parse().unwrap(), "b".parse().unwrap()],
        consumes: true,
        // Provisioning tools are skipped without shifting the indexes.
        calls: ["x", "provision_grant", "y"].map(|t| ("vault".parse().unwrap(), tool(t))).to_vec(),
        tools: vec![tool("provision_withdraw"), tool("send")],
        provides: true,
        ..ModuleGrants::default()
    };
    let node = "n1".parse().unwrap();
    let module = "mail".parse().unwrap();
    let annotated =
        AnnotatedPermissions::for_module(&node, &module, &grants, ReplyMode::Scoped).unwrap();
    let field = |filter: &str| {
        let entry = annotated.iter().find(|entry| entry.rule.filter.as_str() == filter).unwrap();
        entry.origin.field()
    };
    for (filter, expected) in [
        ("mesh.events.mail.b", Some("emits[1]")),
        ("mesh.tools.vault.y", Some("calls[2]")),
        ("mesh.tools.mail.send", Some("tools[1]")),
        ("mesh.tools.mail.provision_withdraw", Some("provides")),
        ("mesh.deliver.EVENTS.n1_mail.>", Some("consumes")),
        ("_INBOX.*.*.mail.>", Some("tools")),
        ("_INBOX.mail.n1.>", None),
    ] {
        assert_eq!(field(filter).as_deref(), expected, "{filter}");
    }
    assert!(
        !annotated.iter().any(|entry| entry
            .rule
            .filter
            .as_str()
            .ends_with("vault.provision_grant"))
    );
    assert_eq!(annotated.permissions(), Permissions::for_module(&node, &module, &grants).unwrap());
}

#[test]
fn response_budget_replaces_responder_inboxes() {
    let responses = ResponseBudget { max: 1, expires: Duration::from_secs(60) };
    let reply_mode = ReplyMode::AllowResponses(responses);
    let node = "n1".parse().unwrap();
    let module = "mail".parse().unwrap();
    let permissions_for = |grants: &ModuleGrants| {
        AnnotatedPermissions::for_module(&node, &module, grants, reply_mode).unwrap().permissions()
    };
    let serves = ModuleGrants { provides: true, ..ModuleGrants::default() };
    assert_eq!(permissions_for(&serves).responses, Some(responses));
    assert!(!permissions_for(&serves).publish.permits(&subject("_INBOX.a.n2.mail.00")));
    assert_eq!(permissions_for(&ModuleGrants::default()).responses, None);
    let both = permissions_for(&serves).merge(Permissions::for_builder(&node).unwrap());
    assert_eq!(both.responses, Some(responses));
}

#[test]
fn annotation_preserves_permissions() {
    let name = PersonName::new("alice").unwrap();
    let person = Permissions::for_person(&name, &PersonGrants::Administrator).unwrap();
    let annotated = AnnotatedPermissions::from_permissions(&person, "test rule");
    assert!(annotated.iter().all(|entry| entry.origin == Origin::Rule("test rule")));
    assert_eq!(annotated.permissions(), person);
}
