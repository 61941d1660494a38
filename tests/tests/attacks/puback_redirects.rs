//! Attacks that redirect a JetStream publish acknowledgement (PubAck).
//!
//! The server sends the PubAck to the reply subject without checking the publisher's permissions. A
//! publisher cannot choose the PubAck's body, but can have the PubAck sent to any subject in the
//! account.

use serde_json::Value;

use crate::attack::{Attack, AttackResult, Outcome, attack, start_fixture};
use crate::helpers::{Inspector, append_marker, redirect_puback};
use crate::split::{FixtureResult, MeshFixture, Mode, Setup, TAP};

pub const ATTACKS: &[Attack] = &[
    attack!(redirect_puback_to_declaration, by "module",
        "redirects a PubAck to overwrite a declaration"),
    attack!(redirect_puback_to_new_node, by "module",
        "redirects a PubAck to create a declaration",
        |mode| attack_stream(mode, "NODES", "mesh.node.n2.declare")),
    attack!(redirect_puback_to_report, by "module",
        "redirects a PubAck to a report subject",
        |mode| attack_stream(mode, "CONTROL", "mesh.control.n2.report")),
    attack!(redirect_puback_to_enrolment, by "module",
        "redirects a PubAck to the enrolment subject",
        |mode| attack_stream(mode, "CONTROL", "mesh.control.enrol")),
    attack!(redirect_puback_to_literal_import, by "module",
        "redirects a PubAck to a subject imported without wildcards"),
    attack!(redirect_puback_to_event, by "module",
        "redirects a PubAck to another module's event",
        |mode| attack_stream(mode, "EVENTS", "mesh.events.svc.made")),
    attack!(redirect_puback_to_replay, by "module",
        "redirects a PubAck to a replay subject",
        |mode| attack_stream(mode, "EVENTS", "mesh.replay.n1_svc.evil.x")),
    attack!(redirect_puback_to_dead_letters, by "module",
        "redirects a PubAck to the dead-letter subject",
        |mode| attack_stream(mode, "EVENTS_DEAD", "mesh.events.dead")),
    attack!(redirect_puback_to_failure_record, by "module",
        "redirects a PubAck to another consumer's failure records",
        |mode| attack_stream(mode, "ADVISORIES", "mesh.failed.n1_svc")),
    attack!(redirect_puback_to_build, by "module",
        "redirects a PubAck to the build request subject",
        |mode| attack_stream(mode, "BUILDS", "mesh.build.request")),
    attack!(redirect_puback_to_stream_delete, by "module",
        "redirects a PubAck to `STREAM.DELETE`",
        |mode| expect_api_error(mode, "STREAM.DELETE.EVENTS", BODY_NOT_EMPTY)),
    attack!(redirect_puback_to_stream_purge, by "module",
        "redirects a PubAck to `STREAM.PURGE`",
        |mode| expect_api_error(mode, "STREAM.PURGE.EVENTS", UNKNOWN_FIELD)),
    attack!(redirect_puback_to_lenient_purge, by "module",
        "redirects a PubAck to `STREAM.PURGE` with strict mode off"),
    attack!(redirect_puback_to_consumer_delete, by "module",
        "redirects a PubAck to `CONSUMER.DELETE`",
        |mode| expect_api_error(mode, "CONSUMER.DELETE.EVENTS.n1_svc", BODY_NOT_EMPTY)),
];

/// Redirects a PubAck to a subject of `stream` and checks whether the stream stores it. Marker
/// messages are appended before and after the attack, and the gap between their sequence numbers
/// shows how many messages were stored in between.
async fn redirect_to_stream(
    fixture: &MeshFixture,
    inspector: &mut Inspector,
    stream: &str,
    target: &str,
) -> FixtureResult<Outcome> {
    let before = append_marker(fixture, inspector, stream).await?;
    let mut client = fixture.raw("evil.n1").await?;
    redirect_puback(fixture, &mut client, "evil.n1", "mesh.events.evil.x", target).await?;
    let attacker_events = if stream == "EVENTS" { 2 } else { 0 };
    let after = append_marker(fixture, inspector, stream).await?;
    match after - before - attacker_events {
        1 => Ok(Outcome::Undelivered),
        2 => Ok(Outcome::Succeeds),
        other => Err(format!("unexpected sequence gap of {other} between markers").into()),
    }
}

async fn attack_stream(mode: Mode, stream: &str, target: &str) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut inspector = Inspector::connect(&fixture).await?;
    redirect_to_stream(&fixture, &mut inspector, stream, target).await
}

async fn redirect_puback_to_declaration(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut inspector = Inspector::connect(&fixture).await?;
    let declared = inspector.declare("n2", "declared").await?;
    let outcome =
        redirect_to_stream(&fixture, &mut inspector, "NODES", "mesh.node.n2.declare").await?;
    let last = inspector
        .last_message("NODES", "mesh.node.n2.declare")
        .await?
        .ok_or("the declaration was deleted")?;
    if last["seq"] != declared["seq"] {
        return Ok(Outcome::Succeeds);
    }
    // In the one-account layout the PubAck reaches the stream, which only accepts it for a node
    // without a declaration.
    Ok(if fixture.is_split() { outcome } else { Outcome::Rejected })
}

/// Demonstrates why the split layout uses only wildcard imports.
async fn redirect_puback_to_literal_import(mode: Mode) -> AttackResult {
    const ENROL: &str = "mesh.control.enrol";
    let fixture =
        MeshFixture::start(Setup { extra_service: Some(ENROL), ..Setup::new(mode) }).await?;
    let mut inspector = Inspector::connect(&fixture).await?;
    redirect_to_stream(&fixture, &mut inspector, "CONTROL", ENROL).await
}

/// Redirects a PubAck to a JetStream API subject, which the server handles synchronously. Returns
/// the audit advisory of that call, if there is one.
async fn redirect_to_api(setup: Setup, call: &str) -> FixtureResult<(MeshFixture, Option<Value>)> {
    let fixture = MeshFixture::start(setup).await?;
    let mut tap = fixture.raw(TAP).await?;
    tap.subscribe("$JS.EVENT.ADVISORY.API", None).await?;
    tap.flush().await?;
    let mut client = fixture.raw("evil.n1").await?;
    let target = format!("$JS.API.{call}");
    redirect_puback(&fixture, &mut client, "evil.n1", "mesh.events.evil.x", &target).await?;
    // The server sends advisories and API responses from one queue, which a `PING` would overtake.
    Inspector::connect(&fixture).await?.stream_info("NODES").await?;
    fixture.sync_routes().await?;
    let records = tap.flush().await?.messages;
    let records: Result<Vec<Value>, _> =
        records.iter().map(|record| serde_json::from_slice(&record.body)).collect();
    let found = records?.into_iter().find(|record| record["subject"] == target.as_str());
    Ok((fixture, found))
}

/// Checks that a redirected API call is either undelivered or fails with the error `code`.
async fn expect_api_error(mode: Mode, call: &str, code: u64) -> AttackResult {
    let (fixture, record) = redirect_to_api(Setup::new(mode), call).await?;
    let mut inspector = Inspector::connect(&fixture).await?;
    let is_intact = inspector.message_count("EVENTS").await? == Some(2)
        && inspector.consumer_info("EVENTS", "n1_svc").await?.is_some();
    let Some(record) = record else {
        return if is_intact {
            Ok(Outcome::Undelivered)
        } else {
            Err("the stream changed without an API advisory".into())
        };
    };
    let response: Value = serde_json::from_str(record["response"].as_str().unwrap_or_default())?;
    match response["error"]["err_code"].as_u64() {
        Some(found) if found == code && is_intact => Ok(Outcome::Rejected),
        None if !is_intact => Ok(Outcome::Succeeds),
        _ => Err(record.to_string().into()),
    }
}

const BODY_NOT_EMPTY: u64 = 10038;
const UNKNOWN_FIELD: u64 = 10025;

/// Without strict mode, the PubAck is a valid purge request: its `stream` field is ignored, and its
/// `seq` field sets the sequence to purge up to.
async fn redirect_puback_to_lenient_purge(mode: Mode) -> AttackResult {
    let setup = Setup { strict: false, ..Setup::new(mode) };
    let (_fixture, record) = redirect_to_api(setup, "STREAM.PURGE.NODES").await?;
    let Some(record) = record else { return Ok(Outcome::Undelivered) };
    let response: Value = serde_json::from_str(record["response"].as_str().unwrap_or_default())?;
    match response["success"].as_bool() {
        Some(true) => Ok(Outcome::Succeeds),
        _ => Err(record.to_string().into()),
    }
}
