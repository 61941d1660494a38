//! Attacks on tool calls and replies that the server permits, so the adapter has to detect them.

use std::time::Duration;

use mesh_core::identity::Responder;
use mesh_core::message::Headers;
use mesh_core::port::{Calls, Connection, ReceiveError, RefusalReason};
use mesh_core::subject::Filter;
use mesh_testkit::fixtures::{message, module_name};

use crate::attack::{Attack, AttackResult, Outcome, attack, start_fixture};
use crate::helpers::{Inspector, publish_violation, redirect_puback, wait_for};
use crate::split::{FixtureResult, MeshFixture, Mode, STEP_TIMEOUT};

pub const ATTACKS: &[Attack] = &[
    attack!(call_without_reply_subject, by "caller",
        "calls a tool without a reply subject",
        |mode| expect_refused_calls(mode, &[None], RefusalReason::MissingReply)),
    attack!(redirect_reply_to_responder_subject, by "caller",
        "redirects a reply to a subject permitted to the responder"),
    attack!(redirect_reply_to_declaration, by "caller",
        "redirects a reply to a declaration",
        |mode| expect_foreign_reply(mode, &["mesh.node.n1.declare", "mesh.node.n2.declare"])),
    attack!(redirect_reply_to_event, by "caller",
        "redirects a reply to a third module's event"),
    attack!(redirect_reply_to_api, by "caller",
        "redirects a reply to `STREAM.DELETE` and `CONSUMER.DELETE`"),
    attack!(redirect_reply_to_tool, by "caller",
        "redirects a reply to an ordinary tool or a provider's grant tool",
        |mode| expect_foreign_reply(mode, &["mesh.tools.db.wipe", GRANT])),
    attack!(redirect_reply_to_deliver_subject, by "caller",
        "redirects a reply to a deliver subject"),
    attack!(redirect_reply_to_control_queue, by "caller",
        "redirects a reply to the CONTROL stream"),
    attack!(redirect_reply_to_invalid_inbox, by "caller",
        "uses an inbox that does not name the responder"),
    attack!(redirect_reply_to_other_caller, by "caller",
        "redirects a reply to another caller's inbox"),
    attack!(redirect_puback_to_tool, by "module",
        "redirects a PubAck to a tool"),
    attack!(redirect_puback_to_grant, by "module",
        "redirects a PubAck to a provider's grant tool"),
    attack!(redirect_ack_reply_to_tool, by "module",
        "redirects a `+WPI` reply to a tool"),
    attack!(redirect_ack_reply_to_grant, by "module",
        "redirects a `+WPI` reply to a provider's grant tool"),
    attack!(redirect_puback_to_inbox, by "module",
        "redirects a PubAck to another user's inbox"),
    attack!(reply_twice, by "responder",
        "sends duplicate and late replies"),
];

/// Connects as `user` and serves `filter` through the adapter.
pub async fn serve(
    fixture: &MeshFixture,
    user: &str,
    filter: &str,
) -> FixtureResult<(Connection, Calls)> {
    let connection = fixture.connect(user).await?;
    let filter = Filter::new(filter)?;
    let options = if filter.as_str().starts_with("mesh.ask") {
        mesh_core::port::ServeOptions {
            group: mesh_testkit::fixtures::group("controller"),
            ..Default::default()
        }
    } else {
        Default::default()
    };
    let calls = connection.requests()?.serve(filter, options).await?;
    Ok((connection, calls))
}

/// Checks that the next item of `calls` is a refusal, and returns the reason for it.
pub async fn next_refusal(calls: &mut Calls) -> FixtureResult<RefusalReason> {
    match wait_for("a refused call", calls.next()).await? {
        Some(Err(ReceiveError::Refused { reason, .. })) => Ok(reason),
        other => Err(format!("expected a refusal, found {other:?}").into()),
    }
}

/// Checks that the next call is refused because it has no reply subject.
pub async fn expect_no_reply_refusal(calls: &mut Calls) -> AttackResult {
    match next_refusal(calls).await? {
        RefusalReason::MissingReply => Ok(Outcome::Ignored),
        other => Err(other.to_string().into()),
    }
}

/// Checks that a valid call still succeeds, which proves that the responder is running.
async fn check_still_serving(
    fixture: &MeshFixture,
    calls: &mut Calls,
    tool: &str,
) -> FixtureResult<()> {
    let bob = fixture.connect("person.bob").await?;
    let request = bob.requests()?.request(
        Responder::Module(module_name("svc")),
        message(tool, "valid"),
        STEP_TIMEOUT,
    );
    let serving = async {
        match wait_for("a call", calls.next()).await? {
            Some(Ok(call)) if call.message().payload() == "valid" => {
                Ok(call.reply(Headers::default(), "reply".into()).await?)
            }
            other => Err(format!("expected the valid call, found {other:?}").into()),
        }
    };
    let (response, served): (_, FixtureResult<()>) = tokio::join!(request, serving);
    served?;
    if response?.payload() == "reply" { Ok(()) } else { Err("unexpected reply".into()) }
}

pub const ECHO: &str = "mesh.tools.svc.echo";

/// Calls `svc.echo` with each reply subject and checks that the adapter refuses it for the
/// `expected` reason.
async fn expect_refused_calls(
    mode: Mode,
    replies: &[Option<&str>],
    expected: RefusalReason,
) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let (_svc, mut calls) = serve(&fixture, "svc.n1", ECHO).await?;
    let mut client = fixture.raw("evil.n1").await?;
    for reply in replies {
        client.publish(ECHO, *reply, &[], b"{}").await?;
        let errors = client.flush().await?.errors;
        if !errors.is_empty() {
            return Err(format!("{reply:?}: {errors:?}").into());
        }
        let reason = next_refusal(&mut calls).await?;
        if reason != expected {
            return Err(format!("{reply:?}: {reason}").into());
        }
    }
    check_still_serving(&fixture, &mut calls, ECHO).await?;
    Ok(Outcome::Ignored)
}

async fn redirect_reply_to_responder_subject(mode: Mode) -> AttackResult {
    let permitted = [
        Some("mesh.events.svc.made"),
        Some("mesh.tools.db.drop"),
        Some("_INBOX.svc.n1.echo.00000000000000000000000000000001"),
        // These match the responder's permissions but are not valid inboxes.
        Some("_INBOX.evil.n1.svc.a.b"),
        Some("_INBOX.evil.n1.svc.short"),
    ];
    expect_refused_calls(mode, &permitted, RefusalReason::ForeignReply).await
}

/// Checks that a call with each of these reply subjects is refused with `ForeignReply`.
async fn expect_foreign_reply(mode: Mode, subjects: &[&str]) -> AttackResult {
    let subjects: Vec<_> = subjects.iter().copied().map(Some).collect();
    expect_refused_calls(mode, &subjects, RefusalReason::ForeignReply).await
}

async fn redirect_reply_to_event(mode: Mode) -> AttackResult {
    expect_foreign_reply(
        mode,
        &["mesh.events.mute.y", "mesh.events.dead", "mesh.replay.n1_svc.mute.y"],
    )
    .await
}

async fn redirect_reply_to_api(mode: Mode) -> AttackResult {
    let api = ["$JS.API.STREAM.DELETE.EVENTS", "$JS.API.CONSUMER.DELETE.EVENTS.n1_svc"];
    expect_foreign_reply(mode, &api).await
}

async fn redirect_reply_to_deliver_subject(mode: Mode) -> AttackResult {
    expect_foreign_reply(mode, &["mesh.deliver.EVENTS.n1_evil", "mesh.deliver.EVENTS.n1_svc"]).await
}

async fn redirect_reply_to_control_queue(mode: Mode) -> AttackResult {
    let control = ["mesh.control.enrol", "mesh.control.n2.report", "mesh.control.built"];
    expect_foreign_reply(mode, &control).await
}

async fn redirect_reply_to_invalid_inbox(mode: Mode) -> AttackResult {
    let inboxes = [
        "_INBOX.evil.n1.db.00000000000000000000000000000001",
        "_INBOX.evil.n1.ack.00000000000000000000000000000001",
        "_INBOX.00000000000000000000000000000001",
        "evil",
    ];
    expect_foreign_reply(mode, &inboxes).await
}

async fn redirect_reply_to_other_caller(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let (_svc, mut calls) = serve(&fixture, "svc.n1", ECHO).await?;
    let bob = fixture.connect("person.bob").await?;
    let mut client = fixture.raw("evil.n1").await?;
    let reply = "_INBOX.person.bob.svc.00000000000000000000000000000001";
    client.publish(ECHO, Some(reply), &[], b"evil's").await?;
    let request = bob.requests()?.request(
        Responder::Module(module_name("svc")),
        message(ECHO, "bob's"),
        STEP_TIMEOUT,
    );
    let serving = async {
        // Both calls are valid, so the reply to the attacker reaches Bob's inbox while he waits for
        // his own.
        for _ in 0..2 {
            let Some(Ok(call)) = wait_for("a call", calls.next()).await? else {
                return Err("no call".into());
            };
            let body = call.message().payload().clone();
            call.reply(Headers::default(), body).await?;
        }
        Ok(())
    };
    let (response, served): (_, FixtureResult<()>) = tokio::join!(request, serving);
    served?;
    match response?.payload().as_ref() {
        b"bob's" => Ok(Outcome::Ignored),
        _ => Ok(Outcome::Succeeds),
    }
}

async fn redirect_puback_to_tool(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let (_svc, mut calls) = serve(&fixture, "svc.n1", ECHO).await?;
    let mut client = fixture.raw("mute.n1").await?;
    client.publish(ECHO, None, &[], b"{}").await?;
    if client.flush().await?.errors != [publish_violation(ECHO)] {
        return Err("the attacker unexpectedly has permission to call the tool".into());
    }
    redirect_puback(&fixture, &mut client, "mute.n1", "mesh.events.mute.y", ECHO).await?;
    let outcome = expect_no_reply_refusal(&mut calls).await?;
    check_still_serving(&fixture, &mut calls, ECHO).await?;
    Ok(outcome)
}

pub const GRANT: &str = "mesh.tools.svc.provision_grant";

async fn redirect_puback_to_grant(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let (_svc, mut calls) = serve(&fixture, "svc.n1", GRANT).await?;
    let mut client = fixture.raw("evil.n1").await?;
    redirect_puback(&fixture, &mut client, "evil.n1", "mesh.events.evil.x", GRANT).await?;
    expect_no_reply_refusal(&mut calls).await
}

async fn redirect_ack_reply_to_tool(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let (_db, mut calls) = serve(&fixture, "db.n1", "mesh.tools.db.drop").await?;
    let mut client = fixture.raw("evil.n1").await?;
    let tool = "mesh.tools.db.drop";
    client.publish("$JS.ACK.EVENTS.n1_evil.1.1.1.0.0", Some(tool), &[], b"+WPI").await?;
    expect_no_reply_refusal(&mut calls).await
}

async fn redirect_ack_reply_to_grant(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let (_svc, mut calls) = serve(&fixture, "svc.n1", GRANT).await?;
    let mut client = fixture.raw("evil.n1").await?;
    client.publish("$JS.ACK.EVENTS.n1_evil.1.1.1.0.0", Some(GRANT), &[], b"+WPI").await?;
    expect_no_reply_refusal(&mut calls).await
}

async fn redirect_puback_to_inbox(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let svc = fixture.connect("svc.n1").await?;
    let mut client = fixture.raw("evil.n1").await?;
    for target in [
        "_INBOX.svc.n1.ack.00000000000000000000000000000001",
        "_INBOX.svc.n1.db.00000000000000000000000000000001",
        "_INBOX.svc.n1.echo.00000000000000000000000000000001",
        "_INBOX.svc.n1.x",
    ] {
        redirect_puback(&fixture, &mut client, "evil.n1", "mesh.events.evil.x", target).await?;
        // The stray PubAck must not be mistaken for the result of a later append or request.
        let appended = svc
            .streams()?
            .append(message("mesh.events.svc.made", "{}"), Default::default())
            .await?;
        let mut inspector = Inspector::connect(&fixture).await?;
        let last =
            inspector.last_message("EVENTS", "mesh.events.svc.made").await?.ok_or("not stored")?;
        if last["seq"].as_u64() != appended.sequence || appended.duplicate {
            return Ok(Outcome::Succeeds);
        }
        let request = svc.requests()?.request(
            Responder::Module(module_name("db")),
            message("mesh.tools.db.absent", "{}"),
            Duration::from_secs(5),
        );
        match request.await.map_err(|error| error.kind()) {
            Err(mesh_core::port::ErrorKind::NoResponders) => {}
            other => return Err(format!("{other:?}").into()),
        }
    }
    Ok(Outcome::Ignored)
}

async fn reply_twice(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut responder = fixture.raw("svc.n1").await?;
    responder.subscribe(ECHO, Some("serve")).await?;
    responder.flush().await?;
    let bob = fixture.connect("person.bob").await?;
    let call = |body: &'static str| {
        let requests = bob.requests().cloned();
        let svc = Responder::Module(module_name("svc"));
        async move {
            let response = requests?.request(svc, message(ECHO, body), STEP_TIMEOUT).await?;
            Ok::<_, Box<dyn std::error::Error + Send + Sync>>(response.payload().clone())
        }
    };
    let first = async {
        let reply = responder.next().await?.reply.ok_or("no reply subject")?;
        for body in ["1", "2"] {
            responder.publish(&reply, None, &[], body.as_bytes()).await?;
        }
        FixtureResult::Ok((responder.flush().await?.errors, reply))
    };
    let (response, responded) = tokio::join!(call("first"), first);
    let (mut errors, stale_reply) = responded?;
    if response? != "1" {
        return Ok(Outcome::Succeeds);
    }
    let second = async {
        let reply = responder.next().await?.reply.ok_or("no reply subject")?;
        responder.publish(&stale_reply, None, &[], b"3").await?;
        responder.publish(&reply, None, &[], b"4").await?;
        FixtureResult::Ok(responder.flush().await?.errors)
    };
    let (response, second_errors) = tokio::join!(call("second"), second);
    errors.extend(second_errors?);
    match (response?.as_ref(), errors.as_slice()) {
        (b"4", []) => Ok(Outcome::Ignored),
        (b"4", denials)
            if denials == [publish_violation(&stale_reply), publish_violation(&stale_reply)] =>
        {
            Ok(Outcome::Denied)
        }
        (b"4", other) => Err(format!("{other:?}").into()),
        _ => Ok(Outcome::Succeeds),
    }
}
