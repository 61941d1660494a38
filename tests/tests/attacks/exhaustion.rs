//! Attempts to deny service to other users by exhausting shared resources.

use mesh_core::topology::StreamName;
use mesh_manifest::ServerLimits;
use mesh_testkit::fixtures::with_stream;
use mesh_tests::servers::nats::RawNats;
use serde_json::Value;

use crate::attack::{Attack, AttackResult, Outcome, attack, start_fixture};
use crate::helpers::{Inspector, append};
use crate::split::{FixtureResult, MeshFixture, Mode, STEP_TIMEOUT, Setup};

pub const ATTACKS: &[Attack] = &[
    attack!(exhaust_connections, by "module",
        "opens connections to lock out a host",
        |mode| lock_out(mode, "host.n1")),
    attack!(exhaust_controller_connections, by "module",
        "opens connections to keep the operator from the streams",
        |mode| lock_out(mode, "controller")),
    attack!(exhaust_connections_without_login, by "anyone",
        "opens connections without logging in"),
    attack!(exhaust_subscriptions, by "module",
        "fills the server's memory with subscriptions, on several connections"),
    attack!(subscribe_with_many_tokens, by "module",
        "fills the server's memory with very long subscriptions"),
    attack!(publish_oversized_message, by "module",
        "exceeds `max_payload`"),
    attack!(fill_control_by_count, by "enrolment",
        "floods CONTROL with small messages to block reports")
    .flood(),
    attack!(fill_control_by_size, by "enrolment",
        "floods CONTROL with large messages to block reports")
    .flood(),
    attack!(block_other_enrolments, by "enrolment",
        "floods CONTROL to block other enrolments")
    .flood(),
    attack!(fill_events_by_count, by "module",
        "floods EVENTS with small messages to block other modules")
    .flood(),
    attack!(fill_events_by_size, by "module",
        "floods EVENTS with large messages to block other modules")
    .flood(),
];

/// The limit is lowered only to save time: all users of EDGE share it, whatever its size.
async fn lock_out(mode: Mode, victim: &str) -> AttackResult {
    let fixture = MeshFixture::start(Setup { connections: 8, ..Setup::new(mode) }).await?;
    let mut connections = Vec::new();
    // The server-wide limit is four times that of EDGE, and is enforced before the TLS handshake.
    while connections.len() <= 32 {
        match fixture.raw("evil.n1").await {
            Ok(client) => connections.push(client),
            Err(_) if connections.len() >= 8 => break,
            Err(error) => return Err(error),
        }
    }
    if connections.len() > 32 {
        return Err("no connection limit was enforced".into());
    }
    match fixture.raw(victim).await {
        Ok(_) => Ok(Outcome::Denied),
        Err(_) => Ok(Outcome::Succeeds),
    }
}

/// The server-wide limit also counts connections that have not logged in.
async fn exhaust_connections_without_login(mode: Mode) -> AttackResult {
    let fixture = MeshFixture::start(Setup { connections: 8, ..Setup::new(mode) }).await?;
    let mut connections = Vec::new();
    // The server accepts 32 connections and closes the rest.
    for _ in 0..40 {
        connections.push(RawNats::connect_plain(fixture.server.address()).await?);
    }
    if fixture.raw("controller").await.is_ok() {
        return Ok(Outcome::Denied);
    }
    // The server closes the attacker's connections when the authentication timeout expires.
    for client in connections {
        client.with_timeout(STEP_TIMEOUT).wait_for_close().await?;
    }
    fixture.raw("controller").await?;
    Ok(Outcome::Succeeds)
}

/// The attack succeeds if a user who has reached the limit can go on with another connection.
async fn exhaust_subscriptions(mode: Mode) -> AttackResult {
    let subscriptions = ServerLimits::default().edge_subscriptions;
    let fixture = MeshFixture::start(Setup { subscriptions, ..Setup::new(mode) }).await?;
    let mut client = fixture.raw("evil.n1").await?;
    // In the one-account layout, only the server-wide limit applies.
    for number in 0..=(if fixture.is_split() { subscriptions } else { subscriptions * 4 }) {
        client.subscribe(&format!("_INBOX.evil.n1.{number}"), None).await?;
    }
    let errors = client.flush().await?.errors;
    if !errors.iter().any(|error| error.contains("maximum subscriptions exceeded")) {
        return Err(format!("no subscription limit was enforced: {errors:?}").into());
    }
    subscribe(&fixture, "_INBOX.evil.n1.more").await
}

async fn subscribe_with_many_tokens(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let with_tokens = |count: usize| format!("_INBOX.evil.n1{}", ".a".repeat(count - 3));
    if subscribe(&fixture, &with_tokens(128)).await? == Outcome::Denied {
        return Err("a valid subject can have 128 tokens".into());
    }
    subscribe(&fixture, &with_tokens(1900)).await
}

async fn subscribe(fixture: &MeshFixture, subject: &str) -> AttackResult {
    let mut client = fixture.raw("evil.n1").await?;
    client.subscribe(subject, None).await?;
    Ok(if client.flush().await?.errors.is_empty() { Outcome::Succeeds } else { Outcome::Denied })
}

async fn publish_oversized_message(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut neighbour = fixture.raw("mute.n1").await?;
    let client = fixture.raw("evil.n1").await?;
    let limit = client.info()["max_payload"].as_u64().ok_or("INFO has no max_payload")?;
    for (size, sent) in [(limit + 1, usize::try_from(limit + 1)?), (2 << 30, 1024)] {
        let mut client = fixture.raw("evil.n1").await?;
        let mut bytes = format!("PUB mesh.events.evil.x {size}\r\n").into_bytes();
        bytes.resize(bytes.len() + sent, b'x');
        // The server may close the connection before it has read everything.
        let _result = client.send(bytes).await;
        let errors = client.wait_for_close().await?;
        if !errors.is_empty() && !errors.iter().any(|error| error.contains("Maximum Payload")) {
            return Err(format!("{errors:?}").into());
        }
    }
    let response =
        append(&fixture, &mut neighbour, "mute.n1", "mesh.events.mute.y", &[], b"{}").await?;
    fixture.raw("controller").await?;
    // Sequence 1 shows that none of the oversized messages was stored.
    if response["seq"] == 1 { Ok(Outcome::Denied) } else { Err(response.to_string().into()) }
}

const STREAM_FULL: u64 = 10077;

const ENROLMENT: (&str, &str) = ("enrol.t1", "mesh.control.enrol");
const HOST: (&str, &str) = ("host.n1", "mesh.control.n1.report");
const EVIL: (&str, &str) = ("evil.n1", "mesh.events.evil.x");
const SVC: (&str, &str) = ("svc.n1", "mesh.events.svc.made");

/// Appends as the attacker, halving the body size after each rejection, until the stream accepts
/// nothing more. Then checks whether the victim can still append.
async fn fill_stream(
    fixture: &MeshFixture,
    stream: StreamName,
    max_size: usize,
    (attacker, subject): (&str, &str),
    (victim, victim_subject): (&str, &str),
) -> AttackResult {
    let mut client = fixture.raw(attacker).await?;
    let mut length = max_size;
    let mut appended = 0;
    let mut response = Value::Null;
    while length > 0 && appended < 2_000 {
        response =
            append(fixture, &mut client, attacker, subject, &[], &vec![b'x'; length]).await?;
        match response["error"].is_object() {
            true => length /= 2,
            false => appended += 1,
        }
    }
    if response["error"]["err_code"] != STREAM_FULL {
        return Err(response.to_string().into());
    }
    let mut neighbour = fixture.raw(victim).await?;
    let before = Inspector::connect(fixture).await?.message_count(stream.as_str()).await?;
    let response = append(fixture, &mut neighbour, victim, victim_subject, &[], b"{}").await?;
    let after = Inspector::connect(fixture).await?.message_count(stream.as_str()).await?;
    match (response["error"]["err_code"].as_u64(), before.zip(after)) {
        (None, Some((before, after))) if after == before + 1 => Ok(Outcome::Rejected),
        (Some(STREAM_FULL), Some((before, after))) if after == before => Ok(Outcome::Succeeds),
        _ => Err(response.to_string().into()),
    }
}

/// Starts a fixture in which `stream` holds at most three messages per subject.
async fn start_with_subject_limit(mode: Mode, stream: StreamName) -> FixtureResult<MeshFixture> {
    let limit = |topology| {
        with_stream(topology, stream, |spec| {
            spec.max_messages_per_subject = Some(3);
        })
    };
    MeshFixture::start_with(Setup::new(mode), limit).await
}

async fn fill_control_by_count(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    fill_stream(&fixture, StreamName::Control, 2, ENROLMENT, HOST).await
}

async fn fill_events_by_count(mode: Mode) -> AttackResult {
    let fixture = start_with_subject_limit(mode, StreamName::Events).await?;
    fill_stream(&fixture, StreamName::Events, 2, EVIL, SVC).await
}

/// Returns the largest body that the stream accepts.
async fn max_body_size(fixture: &MeshFixture, stream: StreamName) -> FixtureResult<usize> {
    let info = Inspector::connect(fixture).await?.stream_info(stream.as_str()).await?;
    let limit = info["config"]["max_msg_size"].as_u64().filter(|limit| *limit < 1 << 20);
    // Leave room for overhead that the server counts towards the limit.
    Ok(usize::try_from(limit.ok_or("no limit")?)? - 1024)
}

async fn fill_control_by_size(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let max_size = max_body_size(&fixture, StreamName::Control).await?;
    fill_stream(&fixture, StreamName::Control, max_size, ENROLMENT, HOST).await
}

async fn block_other_enrolments(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    fill_stream(&fixture, StreamName::Control, 2, ENROLMENT, ("enrol.t2", ENROLMENT.1)).await
}

/// Shrinks EVENTS to the size of CONTROL so that it fills quickly. The attack only depends on one
/// subject being able to fill the whole stream.
async fn fill_events_by_size(mode: Mode) -> AttackResult {
    let shrink = |topology| {
        with_stream(topology, StreamName::Events, |spec| {
            spec.max_bytes = 64 << 20;
        })
    };
    let fixture = MeshFixture::start_with(Setup::new(mode), shrink).await?;
    let max_size = max_body_size(&fixture, StreamName::Events).await?;
    fill_stream(&fixture, StreamName::Events, max_size, EVIL, SVC).await
}
