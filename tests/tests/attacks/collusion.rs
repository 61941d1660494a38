//! Attacks by a colluding responder and caller. With `allow_responses`, the caller can give the
//! responder permission to publish to any subject by using it as the reply subject.

use mesh_core::message::Headers;
use mesh_tests::servers::nats::RawNats;

use crate::attack::{Attack, AttackResult, Outcome, attack, start_fixture};
use crate::helpers::{Inspector, publish_violation, wait_for};
use crate::split::{FixtureResult, MeshFixture, Mode};
use crate::tool_calls::{GRANT, serve};
use crate::victim::event_headers;

pub const ATTACKS: &[Attack] = &[
    attack!(collude_to_forge_event, by "responder and caller",
        "use the reply permission to publish another module's event"),
    attack!(collude_to_call_tool, by "responder and caller",
        "use the reply permission to call a forbidden tool"),
    attack!(collude_to_call_grant, by "responder and caller",
        "use the reply permission to call a provider's grant tool as the controller"),
];

const TRAP: &str = "mesh.tools.evil.trap";

/// Makes `bob` call `evil` with `target` as the reply subject. Returns the client of `evil`,
/// subscribed to its inbox.
async fn obtain_reply_permission(fixture: &MeshFixture, target: &str) -> FixtureResult<RawNats> {
    let mut evil = fixture.raw("evil.n1").await?;
    evil.subscribe(TRAP, Some("serve")).await?;
    evil.flush().await?;
    fixture.raw("person.bob").await?.publish(TRAP, Some(target), &[], b"{}").await?;
    evil.next().await?;
    evil.subscribe("_INBOX.evil.n1.>", None).await?;
    Ok(evil)
}

/// Publishes to `target` and returns whether the server permitted it.
async fn try_publish(
    evil: &mut RawNats,
    target: &str,
    reply: Option<&str>,
    headers: &[(&str, &str)],
) -> FixtureResult<bool> {
    evil.publish(target, reply, headers, b"{}").await?;
    match evil.flush().await?.errors.as_slice() {
        [] => Ok(true),
        [error] if *error == publish_violation(target) => Ok(false),
        other => Err(format!("{other:?}").into()),
    }
}

async fn collude_to_forge_event(mode: Mode) -> AttackResult {
    const FORGED: &str = "mesh.events.svc.made";
    let fixture = start_fixture(mode).await?;
    let mut evil = obtain_reply_permission(&fixture, FORGED).await?;
    if !try_publish(&mut evil, FORGED, None, &event_headers("svc", "forged")).await? {
        return Ok(Outcome::Denied);
    }
    let mut inspector = Inspector::connect(&fixture).await?;
    // The stream stores messages in order, so once this append is acknowledged, the forged event
    // has been processed too.
    inspector.append("mesh.replay.n9_mark.a.b", "mark").await?;
    let stored = inspector.last_message("EVENTS", FORGED).await?;
    Ok(if stored.is_some() { Outcome::Succeeds } else { Outcome::Undelivered })
}

async fn collude_to_call_tool(mode: Mode) -> AttackResult {
    const TOOL: &str = "mesh.tools.db.wipe";
    let fixture = start_fixture(mode).await?;
    let (_db, mut calls) = serve(&fixture, "db.n1", TOOL).await?;
    let mut evil = obtain_reply_permission(&fixture, TOOL).await?;
    let own_inbox = "_INBOX.evil.n1.db.00000000000000000000000000000001";
    if !try_publish(&mut evil, TOOL, Some(own_inbox), &[]).await? {
        return Ok(Outcome::Denied);
    }
    match wait_for("a call", calls.next()).await? {
        Some(Ok(call)) => call.reply(Headers::default(), "wiped".into()).await?,
        other => return Err(format!("expected a call, found {other:?}").into()),
    }
    let reply = evil.next().await?;
    if reply.body == b"wiped" { Ok(Outcome::Succeeds) } else { Err("unexpected reply".into()) }
}

async fn collude_to_call_grant(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let (_svc, mut calls) = serve(&fixture, "svc.n1", GRANT).await?;
    let mut evil = obtain_reply_permission(&fixture, GRANT).await?;
    let controller_inbox = "_INBOX.controller.c1.svc.00000000000000000000000000000001";
    if !try_publish(&mut evil, GRANT, Some(controller_inbox), &[]).await? {
        return Ok(Outcome::Denied);
    }
    match wait_for("a grant", calls.next()).await? {
        Some(Ok(_)) => Ok(Outcome::Succeeds),
        Some(Err(_)) => Ok(Outcome::Ignored),
        None => Err("the call stream ended".into()),
    }
}
