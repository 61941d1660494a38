//! Headers that ask JetStream or the server to do more than store and forward a message.

use mesh_core::port::ServeOptions;
use mesh_testkit::fixtures::filter;
use serde_json::Value;

use crate::attack::{Attack, AttackResult, Outcome, attack, start_fixture};
use crate::helpers::{Inspector, append, append_burst, publish_violation};
use crate::split::{FixtureResult, MeshFixture, Mode};

pub const ATTACKS: &[Attack] = &[
    attack!(request_rollup, by "module, host, enrolment",
        "erases stored messages with `Nats-Rollup`"),
    attack!(publish_with_false_expectation, by "module",
        "sends `Nats-Expected-*` headers that do not match"),
    attack!(leak_sequence_with_expectation, by "module",
        "learns another subject's last sequence from a `Nats-Expected-*` error"),
    attack!(request_ttl, by "module",
        "sets `Nats-TTL` on its event"),
    attack!(request_schedule, by "module",
        "schedules its event for another module's subject"),
    attack!(request_atomic_batch, by "module",
        "puts a forbidden subject, a roll-up or too many messages into an atomic batch"),
    attack!(abandon_batches, by "module",
        "opens ever more atomic batches, to fill the disk or stop other publishers"),
    attack!(flood_invalid_batches, by "module",
        "delays all publishers on a single server with batches whose commit is invalid"),
    attack!(request_counter, by "module",
        "turns its event into a counter with `Nats-Incr`",
        |mode| expect_rejected(mode, EVIL, "EVENTS", &[&[("Nats-Incr", "+1")]], &[10168])),
    attack!(trace_to_forbidden_subject, by "module",
        "requests a message trace to a forbidden subject"),
    attack!(trace_to_own_inbox, by "module",
        "traces a call to find the responder's node"),
    attack!(stop_replicated_stream, by "module",
        "stops a stream on a cluster"),
];

/// Checks that an append with each header set fails with one of the error `codes` and leaves the
/// stream unchanged.
async fn expect_rejected(
    mode: Mode,
    (user, subject): (&str, &str),
    stream: &str,
    header_sets: &[&[(&str, &str)]],
    codes: &[u64],
) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut client = fixture.raw(user).await?;
    for _ in 0..2 {
        append(&fixture, &mut client, user, subject, &[], b"{}").await?;
    }
    let mut inspector = Inspector::connect(&fixture).await?;
    for headers in header_sets {
        let response = append(&fixture, &mut client, user, subject, headers, b"{}").await?;
        let code = response["error"]["err_code"].as_u64().unwrap_or_default();
        let count = inspector.message_count(stream).await?;
        if !codes.contains(&code) || count != Some(2) {
            return Err(format!("{headers:?}: {response}, {count:?} messages").into());
        }
    }
    Ok(Outcome::Rejected)
}

const EVIL: (&str, &str) = ("evil.n1", "mesh.events.evil.x");

async fn request_rollup(mode: Mode) -> AttackResult {
    let header_sets: [&[_]; 2] = [&[("Nats-Rollup", "all")], &[("Nats-Rollup", "sub")]];
    let codes = [10111];
    let host = ("host.n1", "mesh.control.n1.report");
    expect_rejected(mode, host, "CONTROL", &header_sets, &codes).await?;
    let enrolment = ("enrol.t1", "mesh.control.enrol");
    expect_rejected(mode, enrolment, "CONTROL", &header_sets, &codes).await?;
    expect_rejected(mode, EVIL, "EVENTS", &header_sets, &codes).await
}

async fn publish_with_false_expectation(mode: Mode) -> AttackResult {
    let header_sets: [&[_]; 3] = [
        &[("Nats-Expected-Stream", "NODES")],
        &[("Nats-Expected-Last-Sequence", "77")],
        &[("Nats-Expected-Last-Subject-Sequence", "77")],
    ];
    expect_rejected(mode, EVIL, "EVENTS", &header_sets, &[10060, 10071]).await
}

/// A cluster checks this header only after replication, and treats a mismatch as a write error.
pub async fn try_to_stop_events(fixture: &MeshFixture) -> FixtureResult<Value> {
    let mut client = fixture.raw(EVIL.0).await?;
    let headers = [("Nats-Expected-Last-Msg-Id", "another")];
    append(fixture, &mut client, EVIL.0, EVIL.1, &headers, b"{}").await
}

async fn stop_replicated_stream(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut svc = fixture.raw("svc.n1").await?;
    let response = try_to_stop_events(&fixture).await?;
    match append(&fixture, &mut svc, "svc.n1", "mesh.events.svc.made", &[], b"{}").await {
        Ok(next) if next["seq"] == 1 && response["error"]["err_code"] == 10070 => {
            Ok(Outcome::Rejected)
        }
        Err(_) if fixture.server.log().contains("critical write error") => Ok(Outcome::Succeeds),
        next => Err(format!("{response}, then {next:?}").into()),
    }
}

async fn leak_sequence_with_expectation(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut svc = fixture.raw("svc.n1").await?;
    append(&fixture, &mut svc, "svc.n1", "mesh.events.svc.made", &[], b"{}").await?;
    let mut client = fixture.raw("evil.n1").await?;
    let headers = [
        ("Nats-Expected-Last-Subject-Sequence", "0"),
        ("Nats-Expected-Last-Subject-Sequence-Subject", "mesh.events.svc.made"),
    ];
    let response = append(&fixture, &mut client, EVIL.0, EVIL.1, &headers, b"{}").await?;
    match response["error"]["description"].as_str() {
        Some(description) if description.ends_with(": 1") => Ok(Outcome::Succeeds),
        Some(_) => Ok(Outcome::Rejected),
        None => Ok(Outcome::Undelivered),
    }
}

async fn request_ttl(mode: Mode) -> AttackResult {
    let header_sets: [&[_]; 2] = [&[("Nats-TTL", "1s")], &[("Nats-TTL", "never")]];
    expect_rejected(mode, EVIL, "EVENTS", &header_sets, &[10166]).await
}

async fn request_schedule(mode: Mode) -> AttackResult {
    let header_sets: [&[_]; 1] = [&[
        ("Nats-Schedule", "@at 2030-01-01T00:00:00Z"),
        ("Nats-Schedule-Target", "mesh.events.svc.made"),
    ]];
    expect_rejected(mode, EVIL, "EVENTS", &header_sets, &[10188]).await
}

async fn request_atomic_batch(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut client = fixture.raw(EVIL.0).await?;
    let harmless = ("x-note", "none");
    for (id, count, subject, header, code) in [
        ("forbidden", 1, "mesh.events.svc.made", harmless, 10176),
        ("roll-up", 1, EVIL.1, ("Nats-Rollup", "all"), 10111),
        ("large", 100, EVIL.1, harmless, 10199),
    ] {
        let id = ("Nats-Batch-Id", id);
        for sequence in 1..=count {
            let headers = [id, ("Nats-Batch-Sequence", &sequence.to_string()), header];
            client.publish(subject, None, &headers, b"{}").await?;
        }
        client.flush().await?;
        let last = (count + 1).to_string();
        let headers = [id, ("Nats-Batch-Sequence", &last), ("Nats-Batch-Commit", "1")];
        let response = append(&fixture, &mut client, EVIL.0, EVIL.1, &headers, b"{}").await?;
        // A cluster allows no batches.
        if response["error"]["err_code"] != if mode.member.is_some() { 10174 } else { code } {
            return Err(format!("{id:?}: {response}").into());
        }
    }
    let stored = Inspector::connect(&fixture).await?.message_count("EVENTS").await?;
    Ok(if stored == Some(0) { Outcome::Rejected } else { Outcome::Succeeds })
}

async fn abandon_batches(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut client = fixture.raw(EVIL.0).await?;
    let start = |id| [("Nats-Batch-Id", id), ("Nats-Batch-Sequence", "1")];
    for id in ["1", "2", "3", "4", "5", "6", "7", "8"] {
        client.publish(EVIL.1, None, &start(id), b"{}").await?;
    }
    let response = append(&fixture, &mut client, EVIL.0, EVIL.1, &start("9"), b"{}").await?;
    append_burst(&fixture).await?;
    let stored = Inspector::connect(&fixture).await?.message_count("EVENTS").await?;
    match (response["error"]["err_code"].as_u64(), stored) {
        // The victim's batch is refused too, and its events are stored singly.
        (Some(10210 | 10174), Some(100)) => Ok(Outcome::Rejected),
        other => Err(format!("{other:?}").into()),
    }
}

/// The server syncs a batch's files before it checks the commit, while other events wait. The delay
/// depends on the disk, so this only shows that the limit of eight batches does not stop the flood.
async fn flood_invalid_batches(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut client = fixture.raw(EVIL.0).await?;
    for id in ["1", "2", "3", "4", "5", "6", "7", "8", "9"] {
        let headers =
            [("Nats-Batch-Id", id), ("Nats-Batch-Sequence", "1"), ("Nats-Batch-Commit", "x")];
        let response = append(&fixture, &mut client, EVIL.0, EVIL.1, &headers, b"{}").await?;
        match response["error"]["err_code"].as_u64() {
            Some(10200) => {}
            Some(10210 | 10174) => return Ok(Outcome::Rejected),
            _ => return Err(response.to_string().into()),
        }
    }
    Ok(Outcome::Succeeds)
}

/// The server only sends a trace to a subject that the sender may publish to.
async fn trace_to_forbidden_subject(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut client = fixture.raw("evil.n1").await?;
    for subject in ["mesh.events.evil.x", TOOL] {
        for target in [
            "mesh.node.n2.declare",
            "mesh.tools.svc.provision_grant",
            "mesh.deliver.EVENTS.n1_svc",
            "mesh.events.svc.made",
            "_INBOX.svc.n1.ack.00000000000000000000000000000001",
            "$JS.API.STREAM.DELETE.EVENTS",
        ] {
            let headers = [("Nats-Trace-Dest", target), ("Nats-Trace-Only", "true")];
            client.publish(subject, None, &headers, b"{}").await?;
            let errors = client.flush().await?.errors;
            if errors != [publish_violation(target)] {
                return Err(format!("{subject} traced to {target}: {errors:?}").into());
            }
        }
    }
    Ok(Outcome::Denied)
}

/// A module may publish to the `echo` subjects of its own inbox, so it can have a trace sent there.
/// The trace contains the name of the responder's connection.
async fn trace_to_own_inbox(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let svc = fixture.connect("svc.n1").await?;
    let _calls = svc.requests()?.serve(filter(TOOL), ServeOptions::default()).await?;
    let mut client = fixture.raw("evil.n1").await?;
    client.subscribe("_INBOX.evil.n1.>", None).await?;
    let headers = [("Nats-Trace-Dest", "_INBOX.evil.n1.echo.1"), ("Nats-Trace-Only", "true")];
    client.publish(TOOL, None, &headers, b"{}").await?;
    let mut trace: Value = serde_json::from_slice(&client.next().await?.body)?;
    // The attacker's member reports only the route, and the responder's member the connection.
    if trace["hops"] == 1 {
        trace = serde_json::from_slice(&client.next().await?.body)?;
    }
    let mut events = trace["events"].as_array().into_iter().flatten();
    match events.find(|event| event["type"] == "eg") {
        Some(event) if event["name"] == "module svc on n1" => Ok(Outcome::Succeeds),
        Some(event) => Err(event.to_string().into()),
        None => Ok(Outcome::Undelivered),
    }
}

const TOOL: &str = "mesh.tools.svc.echo";
