//! Decisions and their explanations for a small mesh.

use mesh_core::permissions::AccessDecision;

use super::super::{Action, ActionError, can};
use super::composed;
use crate::compose::Composition;

const RANDOM: &str = "00112233445566778899aabbccddeeff";

/// Formats the decision, the sources of its grants, and its notes.
fn explain(mesh: &Composition, user: &str, action: &Action) -> String {
    let explanation = can(mesh, mesh.user(user).unwrap(), action);
    let mut text = match explanation.decision {
        AccessDecision::Allowed => "yes",
        AccessDecision::NotAllowed => "no",
        AccessDecision::Denied => "denied",
        AccessDecision::ReservedReply => "reply refused",
    }
    .to_owned();
    for grant in &explanation.grants {
        text.push_str(&format!("\n  by {}", grant.source));
    }
    for note in &explanation.notes {
        text.push_str(&format!("\n  {note}"));
    }
    text
}

fn publishes(user: &str, subject: &str, reply: Option<&str>) -> String {
    explain(&composed(&[]), user, &Action::publish(subject, reply).unwrap())
}

fn subscribes(user: &str, filter: &str, group: Option<&str>) -> String {
    explain(&composed(&[]), user, &Action::subscribe(filter, group).unwrap())
}

#[test]
fn event_publish_reports_source_line_and_stream() {
    assert_eq!(
        publishes("mail.n1", "mesh.events.mail.sent", None),
        "yes\n  by mail.toml:3:10: emits[0]\n  stored in stream EVENTS"
    );
    assert_eq!(
        publishes("mail.n1", "mesh.events.mail.lost", None),
        "no\n  add \"lost\" to `emits` in mail.toml"
    );
    assert_eq!(publishes("mail.n1", "mesh.events.vault.opened", None), "no");
}

#[test]
fn tool_call_reports_recipients_and_reply_subject_errors() {
    let reply = format!("_INBOX.mail.n1.vault.{RANDOM}");
    let yes = "yes\n  by mail.toml:5:10: calls[0]\n  n1.vault and n2.vault may receive it";
    assert_eq!(publishes("mail.n1", "mesh.tools.vault.open", Some(&reply)), yes);
    assert_eq!(
        publishes("mail.n1", "mesh.tools.vault.open", None),
        format!("{yes}\n  a tool call also needs a reply subject; check one with --reply")
    );
    let other = format!("_INBOX.vault.n1.vault.{RANDOM}");
    assert_eq!(
        publishes("mail.n1", "mesh.tools.vault.open", Some(&other)),
        format!("{yes}\n  it may not subscribe to {other}, so it cannot receive the reply")
    );
    assert_eq!(
        publishes("mail.n1", "mesh.tools.vault.open", Some("mesh.node.n1.declare")),
        format!(
            "{yes}\n  the responder ignores the request: not a reply address\n  \
             it may not subscribe to mesh.node.n1.declare, so it cannot receive the reply"
        )
    );
    assert_eq!(
        publishes("vault.n1", "mesh.tools.mail.send", None),
        "no\n  add \"mail.send\" to `calls` in vault.toml"
    );
}

#[test]
fn reserved_reply_subject_is_refused() {
    for reply in ["$JS.ACK.EVENTS.n1_mail.1.1.1.0.0", "_R_.abc", "$GR.a.b", "_GR_.a"] {
        assert_eq!(
            publishes("mail.n1", "mesh.events.mail.sent", Some(reply)),
            "reply refused",
            "{reply}"
        );
    }
    // Permissions are checked before the reply subject.
    assert_eq!(publishes("mail.n1", "mesh.node.n1.declare", Some("_R_.abc")), "no");
}

#[test]
fn reserved_tools_are_denied_to_administrators() {
    let open = publishes("person.ann", "mesh.tools.vault.open", None);
    assert!(open.starts_with("yes\n  by mesh.toml:15:17: people[0].administrator\n"), "{open}");
    assert_eq!(
        publishes("person.ann", "mesh.tools.vault.provision_grant", None),
        "denied\n  by only the controller may call the provisioning tools"
    );
    let output = publishes("person.ann", "mesh.tools.unknown.tool", None);
    assert!(output.contains("it has no subscriber in EDGE"), "{output}");
    assert_eq!(
        publishes("person.bob", "mesh.tools.mail.send", None),
        "no\n  add \"mail.send\" to `tools` in mesh.toml"
    );
}

#[test]
fn subscription_decision_depends_on_queue_group() {
    let serve = subscribes("vault.n1", "mesh.tools.vault.open", Some("serve"));
    assert!(serve.starts_with("yes\n  by vault.toml:4:"), "{serve}");
    assert!(serve.contains("published by n1.mail, person.ann and person.bob"), "{serve}");
    assert_eq!(
        subscribes("vault.n1", "mesh.tools.vault.open", None),
        "no\n  allowed only in queue group serve"
    );
    assert_eq!(
        subscribes("vault.n1", "mesh.tools.vault.open", Some("mine")),
        "no\n  allowed in queue group serve, not in mine"
    );
    assert_eq!(
        subscribes("vault.n1", "mesh.tools.vault.shut", Some("serve")),
        "no\n  add \"shut\" to `tools` in vault.toml"
    );
    assert_eq!(
        subscribes("mail.n1", "mesh.tools.mail.provision_grant", Some("serve")),
        "no\n  add \"provision_grant\" to `provides` in mail.toml"
    );
}

#[test]
fn events_require_consumer_instead_of_subscription() {
    let delivered = subscribes("mail.n1", "mesh.deliver.EVENTS.n1_mail.>", None);
    assert!(delivered.starts_with("yes\n  by mail.toml:4:12: consumes"), "{delivered}");
    assert!(delivered.ends_with("published by the stream EVENTS"), "{delivered}");
    let events = subscribes("mail.n1", "mesh.events.vault.opened", None);
    assert!(events.contains("delivered through the consumer"), "{events}");
    let vault = subscribes("vault.n1", "mesh.deliver.EVENTS.n1_vault.>", None);
    assert!(vault.contains("to `consumes` in vault.toml"), "{vault}");
}

#[test]
fn module_reports_failures_of_its_own_consumer_only() {
    let own = publishes("mail.n1", "mesh.failed.n1_mail", None);
    assert!(own.starts_with("yes\n  by mail.toml:4:12: consumes"), "{own}");
    assert!(own.contains("stored in stream ADVISORIES"), "{own}");
    for (user, subject) in
        [("mail.n1", "mesh.failed.n2_mail"), ("vault.n1", "mesh.failed.n1_vault")]
    {
        assert!(publishes(user, subject, None).starts_with("no"), "{user} {subject}");
    }
}

#[test]
fn too_wide_subscription_lists_allowed_filters() {
    assert_eq!(
        subscribes("host.n1", "_INBOX.>", None),
        "no\n  it may subscribe only to _INBOX.host.n1.>"
    );
    let own = subscribes("host.n1", "_INBOX.host.n1.controller.*", None);
    assert!(own.starts_with("yes\n  by every user may subscribe to its own inbox"), "{own}");
    assert!(own.contains("published by controller-edge"), "{own}");
}

#[test]
fn subscription_without_publishers_is_noted() {
    let output = subscribes("person.ann", "_INBOX.person.ann.unknown.*", None);
    assert!(output.ends_with("no user may publish to it"), "{output}");
}

#[test]
fn allow_responses_is_noted_for_responders_only() {
    let bus = (
        "[[people]]\nname = 'ann'",
        "[bus]\nreply_mode = 'allow_responses'\nresponses = { max = 1, expires = '20m' }\n\n[[people]]\nname = 'ann'",
    );
    let mesh = composed(&[bus]);
    let action = Action::publish("mesh.node.n1.declare", None).unwrap();
    assert_eq!(
        explain(&mesh, "vault.n1", &action),
        "no\n  it may publish to any reply subject that it receives, up to 1 per request within 1200 s"
    );
    assert_eq!(explain(&mesh, "host.n1", &action), "no");
}

#[test]
fn invalid_action_reports_invalid_part() {
    assert!(matches!(Action::publish("a.*", None), Err(ActionError::Subject(_))));
    assert!(matches!(Action::publish("a", Some("b.>")), Err(ActionError::Reply(_))));
    assert!(matches!(Action::subscribe("a..b", None), Err(ActionError::Subject(_))));
    assert!(matches!(Action::subscribe("a", Some("g g")), Err(ActionError::Group(_))));
    assert_eq!(
        Action::publish("a.*", None).unwrap_err().to_string(),
        "invalid subject: unexpected wildcard at offset 2"
    );
}

#[test]
fn module_has_only_its_own_cutover_subjects_and_only_with_two_brokers() {
    let amqp = format!("{{ url = 'amqps://rabbit/shop', fingerprint = '{RANDOM}{RANDOM}' }}");
    let brokers = format!("bus = {{ listen = '127.0.0.1:4222', amqp = {amqp} }}\nnodes = [{{");
    let one_broker = composed(&[]);
    let two_brokers = composed(&[("nodes = [{", &brokers)]);
    let allows = |mesh, action: &Action| explain(mesh, "mail.n1", action).starts_with("yes");
    let publish = |subject| Action::publish(subject, None).unwrap();
    let subscribe = |filter| Action::subscribe(filter, None).unwrap();

    for action in [
        publish("mesh.info.cutover"),
        publish("mesh.cutover.answer.n1.mail"),
        subscribe("mesh.cutover.request.n1.mail"),
    ] {
        assert!(allows(&two_brokers, &action), "{action:?}");
        assert!(!allows(&one_broker, &action), "{action:?}");
    }
    for action in [
        publish("mesh.cutover.answer.n1.vault"),
        publish("mesh.cutover.request.n1.mail"),
        publish("mesh.cutover.request.n1.vault"),
        publish("$JS.API.CONSUMER.DELETE.EVENTS.cutover"),
        subscribe("mesh.cutover.answer.n1.vault"),
        subscribe("mesh.cutover.request.n1.vault"),
    ] {
        assert!(!allows(&two_brokers, &action), "{action:?}");
    }
}
