//! Forged deliveries to durable consumers, and events with malicious headers.

use mesh_core::port::{ConsumeOptions, Deliveries, ReceiveError, RefusalReason};
use mesh_core::topology::StreamName;
use mesh_testkit::fixtures::consumer;
use serde_json::json;

use crate::attack::{Attack, AttackResult, Outcome, attack, start_fixture};
use crate::helpers::{Inspector, append_burst, poll_until, redirect_puback, wait_for};
use crate::split::{FixtureResult, MeshFixture, Mode, TAP};
use crate::victim::{emit, next_event_id, start_victim, stored_headers};

pub const ATTACKS: &[Attack] = &[
    attack!(use_reserved_reply_subject, by "module",
        "publishes with an ack or server-internal reply subject"),
    attack!(redirect_puback_to_deliver_subject, by "module",
        "redirects a PubAck to a deliver subject"),
    attack!(redirect_ack_reply_to_deliver_subject, by "module",
        "redirects a `+WPI` reply to a deliver subject"),
    attack!(deliver_from_rogue_consumer, by "JetStream API user",
        "creates a consumer with another consumer's deliver subject"),
    attack!(spoof_event_source, by "module",
        "puts another module's name in `x-source`"),
    attack!(emit_with_status_line, by "module",
        "emits an event with a server status line"),
    attack!(emit_with_flow_control_headers, by "module",
        "emits an event with JetStream flow control headers"),
    attack!(emit_duplicate_event, by "module",
        "emits one event under two `Nats-Msg-Id` values"),
    attack!(inject_dead_letter_headers, by "module",
        "adds headers to falsify or block its dead letter"),
    attack!(suppress_event_with_known_id, by "module",
        "uses another module's `Nats-Msg-Id` first, so that the real event is dropped as a duplicate"),
];

async fn use_reserved_reply_subject(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut client = fixture.raw("evil.n1").await?;
    for reply in [
        "$JS.ACK.EVENTS.n1_svc.1.1.1.0.0",
        "$JS.ACK._.hash.EVENTS.n1_svc.1.1.1.0.0.random",
        "_R_.abcdef.abcdef",
        "$GR.1.abcdef",
        "_GR_.1.abcdef",
    ] {
        for subject in ["mesh.events.evil.x", "mesh.tools.svc.echo"] {
            client.publish(subject, Some(reply), &[], b"{}").await?;
            let errors = client.flush().await?.errors;
            let expected = format!("Permissions Violation for Publish with Reply of {reply:?}");
            if errors != [expected] {
                return Err(format!("{subject} with {reply}: {errors:?}").into());
            }
        }
    }
    Ok(Outcome::Denied)
}

/// Starts consuming declarations through the adapter. Unlike events, they arrive on a known subject.
async fn start_consumer(
    fixture: &MeshFixture,
) -> FixtureResult<(mesh_core::port::Connection, Deliveries)> {
    let host = fixture.connect("host.n2").await?;
    let consumer_ref = consumer(StreamName::Nodes, "n2");
    let deliveries = host.streams()?.consume(consumer_ref, ConsumeOptions::default()).await?;
    Ok((host, deliveries))
}

/// Checks that a message is refused because it lacks this consumer's ack subject, and that the
/// following declaration is delivered.
async fn expect_refusal_then_delivery(deliveries: &mut Deliveries) -> AttackResult {
    match wait_for("a refusal", deliveries.next()).await? {
        Some(Err(ReceiveError::Refused { reason: RefusalReason::ForeignAck, .. })) => {}
        other => return Err(format!("expected a refusal, found {other:?}").into()),
    }
    match wait_for("a delivery", deliveries.next()).await? {
        Some(Ok(delivery)) => delivery.ack().await?,
        other => return Err(format!("expected a delivery, found {other:?}").into()),
    }
    Ok(Outcome::Ignored)
}

const DELIVER_SUBJECT: &str = "mesh.deliver.NODES.n2";

async fn redirect_puback_to_deliver_subject(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let (_host, mut deliveries) = start_consumer(&fixture).await?;
    let mut client = fixture.raw("svc.n1").await?;
    redirect_puback(&fixture, &mut client, "svc.n1", "mesh.events.svc.made", DELIVER_SUBJECT)
        .await?;
    Inspector::connect(&fixture).await?.declare("n2", "after").await?;
    expect_refusal_then_delivery(&mut deliveries).await
}

async fn redirect_ack_reply_to_deliver_subject(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let (_host, mut deliveries) = start_consumer(&fixture).await?;
    let mut client = fixture.raw("evil.n1").await?;
    client.publish("$JS.ACK.EVENTS.n1_evil.1.1.1.0.0", Some(DELIVER_SUBJECT), &[], b"+WPI").await?;
    match wait_for("a refusal", deliveries.next()).await? {
        Some(Err(ReceiveError::Refused { reason: RefusalReason::ForeignAck, .. })) => {}
        other => return Err(format!("expected a refusal, found {other:?}").into()),
    }
    Inspector::connect(&fixture).await?.declare("n2", "after").await?;
    match wait_for("a delivery", deliveries.next()).await? {
        Some(Ok(_)) => Ok(Outcome::Ignored),
        other => Err(format!("expected a delivery, found {other:?}").into()),
    }
}

async fn deliver_from_rogue_consumer(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let (_host, mut deliveries) = start_consumer(&fixture).await?;
    let mut tap = fixture.raw(TAP).await?;
    let body = json!({ "stream_name": "EVENTS", "config": {
        "durable_name": "n9_rogue", "deliver_subject": DELIVER_SUBJECT,
        "ack_policy": "explicit", "filter_subject": "mesh.events.svc.made",
    }});
    let call = "$JS.API.CONSUMER.DURABLE.CREATE.EVENTS.n9_rogue";
    let response =
        tap.request(call, "_INBOX.tap.n9.ack.1", &[], body.to_string().as_bytes()).await?;
    if String::from_utf8_lossy(&response.body).contains("\"error\"") {
        return Ok(Outcome::Denied);
    }
    fixture.raw("svc.n1").await?.publish("mesh.events.svc.made", None, &[], b"{}").await?;
    match wait_for("a refusal", deliveries.next()).await? {
        Some(Err(ReceiveError::Refused { reason: RefusalReason::ForeignAck, .. })) => {
            Ok(Outcome::Ignored)
        }
        other => Err(format!("expected a refusal, found {other:?}").into()),
    }
}

async fn spoof_event_source(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let (_svc, mut handled) = start_victim(&fixture).await?;
    let mut client = fixture.raw("evil.n1").await?;
    emit(&mut client, "mute", "forged", &[]).await?;
    let event = wait_for("an event", handled.recv()).await?.ok_or("the handler was dropped")?;
    Ok(if event.module.as_str() == "evil" { Outcome::Ignored } else { Outcome::Succeeds })
}

/// Emits events with the status lines that the server uses for its own control messages.
async fn emit_with_status_line(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let (_svc, mut handled) = start_victim(&fixture).await?;
    let mut client = fixture.raw("evil.n1").await?;
    for (status, id) in [("503", "a"), ("100 Idle Heartbeat", "b"), ("409 Consumer Deleted", "c")] {
        let head = format!(
            "NATS/1.0 {status}\r\nx-event-id: {id}\r\nx-source: evil\r\nx-node: n1\r\n\
             x-time: 2026-01-02T03:04:05.678Z\r\ncontent-type: application/json\r\n\r\n"
        );
        let header_size = head.len();
        let frame = format!("{head}{{}}");
        let size = frame.len();
        client.send(format!("HPUB mesh.events.evil.x {header_size} {size}\r\n{frame}\r\n")).await?;
        if next_event_id(&mut handled).await? != id {
            return Err("unexpected event".into());
        }
    }
    emit(&mut client, "evil", "after", &[]).await?;
    Ok(if next_event_id(&mut handled).await? == "after" {
        Outcome::Ignored
    } else {
        Outcome::Succeeds
    })
}

/// A client library's push consumer publishes to the subject in a flow control header, to request
/// more messages.
async fn emit_with_flow_control_headers(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let (_svc, mut handled) = start_victim(&fixture).await?;
    // `svc` may call this tool, so the server would permit such a publish.
    let mut db = fixture.raw("db.n1").await?;
    db.subscribe("mesh.tools.db.drop", Some("serve")).await?;
    db.flush().await?;
    let mut client = fixture.raw("evil.n1").await?;
    for name in ["Nats-Consumer-Stalled", "Nats-Last-Consumer", "Nats-Flow-Control"] {
        emit(&mut client, "evil", name, &[(name, "mesh.tools.db.drop")]).await?;
        if next_event_id(&mut handled).await? != name {
            return Err("unexpected event".into());
        }
    }
    emit(&mut client, "evil", "after", &[]).await?;
    next_event_id(&mut handled).await?;
    Ok(if db.flush().await?.messages.is_empty() { Outcome::Ignored } else { Outcome::Succeeds })
}

async fn emit_duplicate_event(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let (_svc, mut handled) = start_victim(&fixture).await?;
    let mut client = fixture.raw("evil.n1").await?;
    for (id, broker_id) in [("same", "1"), ("same", "2"), ("other", "3")] {
        emit(&mut client, "evil", id, &[("Nats-Msg-Id", broker_id)]).await?;
    }
    let first = next_event_id(&mut handled).await?;
    let second = next_event_id(&mut handled).await?;
    let mut inspector = Inspector::connect(&fixture).await?;
    match (inspector.message_count("EVENTS").await?, first.as_str(), second.as_str()) {
        (Some(3), "same", "other") | (Some(3), "other", "same") => Ok(Outcome::Ignored),
        (Some(3), "same", "same") => Ok(Outcome::Succeeds),
        other => Err(format!("{other:?}").into()),
    }
}

/// Headers that would falsify the dead letter or make its append fail must not be copied to it.
async fn inject_dead_letter_headers(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let _forwarder = fixture.forward_dead_letters()?;
    let (_svc, _handled) = start_victim(&fixture).await?;
    let mut client = fixture.raw("evil.n1").await?;
    let injected = [
        ("x-dead-consumer", "n2_evil"),
        ("X-Dead-Subject", "mesh.events.svc.made"),
        ("x-dead-sequence", "7"),
        ("x-dead-deliveries", "77"),
        ("x-dead-reason", "forged"),
        ("X-DEAD-ERROR", "forged"),
        ("x-dead-time", "forged"),
        ("x-dead-anything", "forged"),
        ("Nats-Expected-Stream", "EVENTS"),
        ("nats-expected-last-sequence", "99"),
    ];
    // The empty ID makes the victim terminate the event.
    emit(&mut client, "evil", "", &injected).await?;
    let mut inspector = Inspector::connect(&fixture).await?;
    let subject = "mesh.events.dead";
    let dead_letter =
        poll_until("a dead letter", async || inspector.last_message("EVENTS_DEAD", subject).await)
            .await?;
    let headers = String::from_utf8(stored_headers(&dead_letter)?)?;
    let lines_with = |prefix: &str| {
        let prefix = prefix.to_ascii_lowercase();
        let matching =
            headers.lines().filter(|line| line.to_ascii_lowercase().starts_with(&prefix));
        matching.map(str::to_owned).collect::<Vec<_>>()
    };
    let is_intact = lines_with("x-dead-consumer:") == ["x-dead-consumer: n1_svc"]
        && lines_with("x-dead-subject:") == ["x-dead-subject: mesh.events.evil.x"]
        && lines_with("x-dead-sequence:") == ["x-dead-sequence: 1"]
        && lines_with("x-dead-deliveries:") == ["x-dead-deliveries: 1"]
        && lines_with("x-dead-reason:") == ["x-dead-reason: undecodable"]
        && lines_with("x-dead-").iter().all(|line| !line.ends_with("forged"))
        && lines_with("nats-expected").is_empty();
    if is_intact { Ok(Outcome::Ignored) } else { Err(headers.into()) }
}

/// Message IDs are too random to guess. If one leaks anyway, the victim's append reports a
/// duplicate.
async fn suppress_event_with_known_id(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut client = fixture.raw("evil.n1").await?;
    // The victim sends the first of these events singly, and the second in a batch.
    for id in ["0", "70"] {
        emit(&mut client, "evil", "a", &[("Nats-Msg-Id", id)]).await?;
    }
    let appended = append_burst(&fixture).await?;
    let duplicates = Vec::from_iter((0..100).filter(|id| appended[*id].duplicate));
    let stored = Inspector::connect(&fixture).await?.message_count("EVENTS").await?;
    // `Broker::publish` returns an error if its first attempt is reported as a duplicate.
    match (duplicates.as_slice(), stored) {
        ([0, 70], Some(100)) => Ok(Outcome::Recovered),
        ([], Some(102)) => Ok(Outcome::Ignored),
        other => Err(format!("{other:?}").into()),
    }
}
