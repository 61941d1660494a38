//! Malicious requests from a host or a person to the controller.

use mesh_core::catalog;
use mesh_core::port::{Calls, ReceiveError, RefusalReason};
use mesh_tests::servers::nats::RawNats;

use crate::attack::{Attack, AttackResult, Outcome, attack, start_fixture};
use crate::helpers::wait_for;
use crate::split::Mode;
use crate::tool_calls::{GRANT, next_refusal, serve};

pub const ATTACKS: &[Attack] = &[
    attack!(request_without_reply_subject, by "host",
        "sends a controller request without a reply subject",
        |mode| expect_refused_requests(mode, &[None], RefusalReason::MissingReply)),
    attack!(request_with_wildcard, by "host",
        "sends a controller request to a wildcard subject"),
    attack!(redirect_controller_reply_to_inbox, by "host",
        "redirects a controller reply to another user's inbox"),
    attack!(redirect_controller_reply_to_declaration, by "host",
        "redirects a controller reply to a declaration",
        |mode| expect_foreign_reply(mode, &["mesh.node.n1.declare", "mesh.node.n2.declare"])),
    attack!(redirect_controller_reply_to_event, by "host",
        "redirects a controller reply to an event",
        |mode| expect_foreign_reply(mode, &["mesh.events.svc.made", "mesh.events.dead"])),
    attack!(redirect_controller_reply_to_enrolment, by "host",
        "redirects a controller reply to enrolment subjects",
        |mode| expect_foreign_reply(mode, &["mesh.control.enrol", "_INBOX.enrol.t1.reply"])),
    attack!(redirect_controller_reply_to_tool, by "host",
        "redirects a controller reply to an ordinary tool or a provider's grant tool",
        |mode| expect_foreign_reply(mode, &["mesh.tools.db.drop", GRANT])),
    attack!(redirect_controller_reply_to_consumer_delete, by "host",
        "redirects a controller reply to `CONSUMER.DELETE`",
        |mode| expect_foreign_reply(mode, &["$JS.API.CONSUMER.DELETE.EVENTS.n1_svc"])),
    attack!(redirect_controller_reply_to_stream_delete, by "host",
        "redirects a controller reply to `STREAM.DELETE`",
        |mode| expect_foreign_reply(mode, &["$JS.API.STREAM.DELETE.EVENTS"])),
    attack!(redirect_catalogue_reply, by "person",
        "redirects the catalogue's reply to a host, an enrolment, a grant tool or `STREAM.DELETE`"),
];

/// Sends a request with each reply subject and checks that the adapter refuses it for the
/// `expected` reason. A valid request must still arrive afterwards.
async fn expect_refused_requests(
    mode: Mode,
    replies: &[Option<&str>],
    expected: RefusalReason,
) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let (_edge, mut requests) = serve(&fixture, "controller-edge", "mesh.ask.*.*").await?;
    let mut client = fixture.raw("host.n1").await?;
    for reply in replies {
        client.publish("mesh.ask.n1.status", *reply, &[], b"{}").await?;
        let reason = next_refusal(&mut requests).await?;
        if reason != expected {
            return Err(format!("{reply:?}: {reason}").into());
        }
    }
    expect_valid_request(&mut client, &mut requests).await
}

async fn expect_valid_request(client: &mut RawNats, requests: &mut Calls) -> AttackResult {
    let inbox = "_INBOX.host.n1.controller.00000000000000000000000000000001";
    client.publish("mesh.ask.n1.status", Some(inbox), &[], b"valid").await?;
    match wait_for("a request", requests.next()).await? {
        Some(Ok(call)) if call.message().payload() == "valid" => Ok(Outcome::Ignored),
        other => Err(format!("expected the valid request, found {other:?}").into()),
    }
}

async fn request_with_wildcard(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let (_edge, mut requests) = serve(&fixture, "controller-edge", "mesh.ask.*.*").await?;
    let mut client = fixture.raw("host.n1").await?;
    let inbox = "_INBOX.host.n1.controller.00000000000000000000000000000002";
    client.publish("mesh.ask.n1.*", Some(inbox), &[], b"{}").await?;
    let errors = client.flush().await?.errors;
    if !errors.is_empty() {
        return Err(format!("{errors:?}").into());
    }
    // The adapter cannot represent an invalid subject, so it reports the message as lost.
    match wait_for("a receive error", requests.next()).await? {
        Some(Err(ReceiveError::Lagged { lost: 1 })) => {}
        other => return Err(format!("{other:?}").into()),
    }
    expect_valid_request(&mut client, &mut requests).await
}

/// Checks that a request with each of these reply subjects is refused with `ForeignReply`.
async fn expect_foreign_reply(mode: Mode, subjects: &[&str]) -> AttackResult {
    let subjects: Vec<_> = subjects.iter().copied().map(Some).collect();
    expect_refused_requests(mode, &subjects, RefusalReason::ForeignReply).await
}

async fn redirect_controller_reply_to_inbox(mode: Mode) -> AttackResult {
    let inboxes = [
        "_INBOX.host.n2.controller.00000000000000000000000000000001",
        "_INBOX.evil.n1.controller.00000000000000000000000000000001",
        "_INBOX.controller.c1.echo.00000000000000000000000000000001",
    ];
    expect_foreign_reply(mode, &inboxes).await
}

async fn redirect_catalogue_reply(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let (_edge, mut calls) = serve(&fixture, "controller-edge", catalog::SUBJECT).await?;
    let mut client = fixture.raw("person.bob").await?;
    for reply in [
        "_INBOX.host.n1.controller.00000000000000000000000000000001",
        "_INBOX.host.n1.mesh-catalog.00000000000000000000000000000001",
        "_INBOX.enrol.t1.reply",
        GRANT,
        "$JS.API.STREAM.DELETE.EVENTS",
    ] {
        client.publish(catalog::SUBJECT, Some(reply), &[], b"{}").await?;
        let reason = next_refusal(&mut calls).await?;
        if reason != RefusalReason::ForeignReply {
            return Err(format!("{reply}: {reason}").into());
        }
    }
    Ok(Outcome::Ignored)
}
