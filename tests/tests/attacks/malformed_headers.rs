//! Messages with malformed headers. The server forwards them unchanged, and async-nats closes its
//! connection when it cannot parse them, so the victim has to reconnect.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mesh_core::identity::Responder;
use mesh_core::port::{Connection, ConnectionState, ConsumeOptions, ErrorKind, ReceiveError};
use mesh_core::topology::StreamName;
use mesh_testkit::fixtures::{consumer, filter, message, module_name};
use mesh_tests::servers::nats::RawNats;
use serde_json::Value;

use crate::attack::{Attack, AttackResult, Outcome, attack, start_fixture};
use crate::helpers::{Inspector, poll_until, wait_for, with_fast_redelivery};
use crate::split::{FixtureResult, MeshFixture, Mode, STEP_TIMEOUT, Setup};
use crate::victim::{emit, emit_to, next_event_id, start_victim, start_victim_on, stored_headers};

pub const ATTACKS: &[Attack] = &[
    attack!(emit_non_utf8_header, by "module",
        "emits a header that is not UTF-8"),
    attack!(emit_header_without_colon, by "module",
        "emits a header line without a colon"),
    attack!(emit_invalid_header_name, by "module",
        "emits a header name that contains a space"),
    attack!(emit_unknown_header_version, by "module",
        "emits headers that do not start with `NATS/1.0`"),
    attack!(dead_letter_following_event, by "module",
        "queues a malformed event just before another module's event"),
    attack!(call_with_malformed_headers, by "caller",
        "calls a tool with malformed headers"),
    attack!(reply_with_malformed_headers, by "responder",
        "replies with malformed headers"),
    attack!(heartbeat_with_malformed_headers, by "host",
        "sends a heartbeat with malformed headers"),
    attack!(report_with_malformed_headers, by "host",
        "sends a report with malformed headers"),
    attack!(enrol_with_malformed_headers, by "enrolment",
        "enrols with malformed headers"),
];

const NOT_UTF8: &[u8] = b"NATS/1.0\r\nx-event-id: \xff\xfe\r\n\r\n";
const NO_COLON: &[u8] = b"NATS/1.0\r\nno colon\r\n\r\n";
const INVALID_NAME: &[u8] = b"NATS/1.0\r\nx y: z\r\n\r\n";
const INVALID_STATUS: &[u8] = b"NATS/1.0 none\r\na: b\r\n\r\n";
const UNKNOWN_VERSION: &[u8] = b"NATS/9.9\r\na: b\r\n\r\n";

/// Publishes a message with a raw header block.
async fn publish_malformed(
    client: &mut RawNats,
    subject: &str,
    reply: &str,
    header_block: &[u8],
) -> FixtureResult<()> {
    let (headers, size) = (header_block.len(), header_block.len() + 2);
    let line = format!("HPUB {subject} {reply} {headers} {size}\r\n");
    client.send([line.as_bytes(), header_block, b"{}\r\n"].concat()).await?;
    match client.flush().await?.errors.as_slice() {
        [] => Ok(()),
        errors => Err(format!("{errors:?}").into()),
    }
}

/// Returns a flag that is set when the connection is next lost.
fn watch_disconnects(connection: &Connection) -> Arc<AtomicBool> {
    let disconnected = Arc::new(AtomicBool::new(false));
    let (mut states, flag) = (connection.transport().states(), Arc::clone(&disconnected));
    tokio::spawn(async move {
        while let Some(state) = states.next().await {
            if matches!(state, ConnectionState::Disconnected(_)) {
                flag.store(true, Ordering::Relaxed);
            }
        }
    });
    disconnected
}

fn outcome_of(disconnected: &AtomicBool) -> AttackResult {
    Ok(if disconnected.load(Ordering::Relaxed) { Outcome::Recovered } else { Outcome::Ignored })
}

async fn emit_malformed(mode: Mode, header_block: &[u8]) -> AttackResult {
    let fixture = MeshFixture::start_with(Setup::new(mode), with_fast_redelivery).await?;
    let _forwarder = fixture.forward_dead_letters()?;
    let (svc, mut handled) = start_victim(&fixture).await?;
    let disconnected = watch_disconnects(&svc.connection);
    let mut client = fixture.raw("evil.n1").await?;
    emit(&mut client, "evil", "before", &[]).await?;
    assert_eq!(next_event_id(&mut handled).await?, "before");
    publish_malformed(&mut client, "mesh.events.evil.x", "", header_block).await?;
    let mut inspector = Inspector::connect(&fixture).await?;
    let dead_letter = poll_until("a dead letter", async || {
        inspector.last_message("EVENTS_DEAD", "mesh.events.dead").await
    });
    let dead_letter = dead_letter.await?;
    check_dead_letter(&dead_letter, "n1_svc")?;
    emit(&mut client, "evil", "after", &[]).await?;
    assert_eq!(next_event_id(&mut handled).await?, "after");
    outcome_of(&disconnected)
}

/// Checks that `dead_letter` records a message that `consumer` could not read.
fn check_dead_letter(dead_letter: &Value, consumer: &str) -> FixtureResult<()> {
    let headers = String::from_utf8(stored_headers(dead_letter)?)?;
    let consumer = format!("x-dead-consumer: {consumer}\r\n");
    let has_line = |line: &str| headers.contains(line);
    // The dead letter holds the readable part of the message, or else a reference to it.
    let reason =
        ["undecodable", "max-deliver"].map(|reason| format!("x-dead-reason: {reason}\r\n"));
    if reason.iter().any(|reason| has_line(reason)) && has_line(&consumer) {
        return Ok(());
    }
    Err(format!("unexpected dead letter: {headers}").into())
}

async fn emit_non_utf8_header(mode: Mode) -> AttackResult {
    emit_malformed(mode, NOT_UTF8).await
}

async fn emit_header_without_colon(mode: Mode) -> AttackResult {
    emit_malformed(mode, NO_COLON).await
}

async fn emit_invalid_header_name(mode: Mode) -> AttackResult {
    emit_malformed(mode, INVALID_NAME).await
}

/// A malformed event and a valid one are pending when the victim connects. The malformed event
/// makes the victim disconnect before it reads the valid one. Every redelivery would fail in the
/// same way, so the test allows only one delivery attempt.
async fn dead_letter_following_event(mode: Mode) -> AttackResult {
    let single_attempt = |topology| {
        let mut topology = with_fast_redelivery(topology);
        for mut spec in topology.consumers().to_vec() {
            spec.config.max_deliver = spec.config.max_deliver.map(|_| 1);
            topology = topology.with_consumer(spec);
        }
        topology
    };
    let fixture = MeshFixture::start_with(Setup::new(mode), single_attempt).await?;
    let _forwarder = fixture.forward_dead_letters()?;
    let mut client = fixture.raw("evil.n1").await?;
    publish_malformed(&mut client, "mesh.events.evil.x", "", NO_COLON).await?;
    let mut valid = fixture.raw("mute.n1").await?;
    emit_to(&mut valid, "mesh.events.mute.y", "mute", "valid", &[]).await?;
    // Watch before consuming, because the victim can disconnect and reconnect before its second
    // handler is registered.
    let connection = fixture.connect("svc.n1").await?;
    let disconnected = watch_disconnects(&connection);
    let (_svc, mut handled) = start_victim_on(connection).await?;
    let mut inspector = Inspector::connect(&fixture).await?;
    let mut was_handled = false;
    let polling = poll_until("both events to be settled", async || {
        let info = inspector.consumer_info("EVENTS", "n1_svc").await?.ok_or("no consumer")?;
        let ack_pending = info["num_ack_pending"].as_u64();
        let dead_letters = inspector.message_count("EVENTS_DEAD").await?;
        was_handled |= handled.try_recv().is_ok();
        let finished = dead_letters.unwrap_or_default() + u64::from(was_handled);
        Ok((ack_pending == Some(0) && finished == 2).then_some(dead_letters))
    });
    let dead_letter_count = polling.await?;
    if outcome_of(&disconnected)? != Outcome::Recovered {
        return Err("the connection was never lost".into());
    }
    match dead_letter_count {
        // The valid event was dead-lettered without being handled.
        Some(2) => Ok(Outcome::Succeeds),
        _ => Ok(Outcome::Recovered),
    }
}

async fn emit_unknown_header_version(mode: Mode) -> AttackResult {
    emit_malformed(mode, UNKNOWN_VERSION).await
}

const ECHO: &str = "mesh.tools.svc.echo";

/// The timeout of a call that is retried if it is lost in a disconnect.
const RETRY_TIMEOUT: Duration = Duration::from_secs(2);

async fn call_echo(
    caller: &Connection,
    body: &str,
    timeout: Duration,
) -> FixtureResult<Result<bytes::Bytes, ErrorKind>> {
    let svc = Responder::Module(module_name("svc"));
    let result = caller.requests()?.request(svc, message(ECHO, body), timeout).await;
    Ok(result.map(|reply| reply.payload().clone()).map_err(|error| error.kind()))
}

async fn call_with_malformed_headers(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let (svc, _handled) = start_victim(&fixture).await?;
    let disconnected = watch_disconnects(&svc.connection);
    let bob = fixture.connect("person.bob").await?;
    let mut client = fixture.raw("evil.n1").await?;
    let reply = "_INBOX.evil.n1.svc.00000000000000000000000000000001";
    for header_block in [NOT_UTF8, NO_COLON, INVALID_NAME, INVALID_STATUS, UNKNOWN_VERSION] {
        disconnected.store(false, Ordering::Relaxed);
        publish_malformed(&mut client, ECHO, reply, header_block).await?;
        poll_until("a reply", async || Ok(call_echo(&bob, "\"valid\"", RETRY_TIMEOUT).await?.ok()))
            .await?;
        if outcome_of(&disconnected)? != Outcome::Recovered {
            return Err(format!(
                "{} did not cause a disconnect",
                String::from_utf8_lossy(header_block)
            )
            .into());
        }
    }
    Ok(Outcome::Recovered)
}

async fn reply_with_malformed_headers(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut responder = fixture.raw("svc.n1").await?;
    responder.subscribe(ECHO, Some("serve")).await?;
    responder.flush().await?;
    let bob = fixture.connect("person.bob").await?;
    let disconnected = watch_disconnects(&bob);
    let replying = async {
        let reply = responder.next().await?.reply.ok_or("no reply subject")?;
        publish_malformed(&mut responder, &reply, "", NO_COLON).await
    };
    let (result, replied) = tokio::join!(call_echo(&bob, "1", STEP_TIMEOUT), replying);
    replied?;
    // The call must fail immediately with a disconnect instead of timing out.
    if result? != Err(ErrorKind::Disconnected) {
        return Ok(Outcome::Ignored);
    }
    let replying = async {
        let reply = responder.next().await?.reply.ok_or("no reply subject")?;
        FixtureResult::Ok(responder.publish(&reply, None, &[], b"2").await?)
    };
    let (result, replied) = tokio::join!(call_echo(&bob, "2", STEP_TIMEOUT), replying);
    replied?;
    assert_eq!(result?, Ok("2".into()));
    outcome_of(&disconnected)
}

async fn heartbeat_with_malformed_headers(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let disconnected = watch_disconnects(&fixture.controller);
    let alive = filter("mesh.control.*.alive");
    let mut heartbeats =
        fixture.controller.transport().subscribe(alive, Default::default()).await?;
    let mut client = fixture.raw("host.n1").await?;
    publish_malformed(&mut client, "mesh.control.n1.alive", "", NO_COLON).await?;
    match wait_for("an interruption", heartbeats.next()).await? {
        Some(Err(ReceiveError::Interrupted)) => {}
        other => return Err(format!("expected an interruption, found {other:?}").into()),
    }
    let mut valid = fixture.raw("host.n2").await?;
    poll_until("a heartbeat", async || {
        valid.publish("mesh.control.n2.alive", None, &[], b"{}").await?;
        let next = tokio::time::timeout(Duration::from_millis(100), heartbeats.next());
        Ok(matches!(next.await, Ok(Some(Ok(_)))).then_some(()))
    })
    .await?;
    outcome_of(&disconnected)
}

/// CONTROL delivers one message at a time and redelivers it until it is settled, so a malformed
/// message could block the queue.
async fn send_malformed_control(mode: Mode, user: &str, subject: &str) -> AttackResult {
    let fixture = MeshFixture::start_with(Setup::new(mode), with_fast_redelivery).await?;
    let disconnected = watch_disconnects(&fixture.controller);
    let mut client = fixture.raw(user).await?;
    let mut valid = fixture.raw("host.n2").await?;
    // Send one malformed message before the controller subscribes and one after.
    publish_malformed(&mut client, subject, "", NO_COLON).await?;
    let mut queue = poll_until("the queue", async || {
        let queue = consumer(StreamName::Control, "controller");
        let result = fixture.controller.streams()?.consume(queue, ConsumeOptions::default()).await;
        match result {
            Err(error) if error.is_retryable() => Ok(None),
            result => Ok(Some(result?)),
        }
    })
    .await?;
    for body in ["first", "second"] {
        valid.publish("mesh.control.n2.report", None, &[], body.as_bytes()).await?;
        match wait_for("a report", queue.next()).await? {
            Some(Ok(report)) if report.message().payload() == body => report.ack().await?,
            other => return Err(format!("expected a report, found {other:?}").into()),
        }
        if body == "first" {
            publish_malformed(&mut client, subject, "", NOT_UTF8).await?;
        }
    }
    // Both malformed messages must have moved to the dead-letter stream.
    let mut inspector = Inspector::connect(&fixture).await?;
    if inspector.message_count("EVENTS_DEAD").await? != Some(2) {
        return Err("expected two dead letters".into());
    }
    let dead_letter =
        inspector.last_message("EVENTS_DEAD", "mesh.events.dead").await?.ok_or("no dead letter")?;
    check_dead_letter(&dead_letter, "controller")?;
    poll_until("CONTROL to be empty", async || {
        Ok((inspector.message_count("CONTROL").await? == Some(0)).then_some(()))
    })
    .await?;
    outcome_of(&disconnected)
}

async fn report_with_malformed_headers(mode: Mode) -> AttackResult {
    send_malformed_control(mode, "host.n1", "mesh.control.n1.report").await
}

async fn enrol_with_malformed_headers(mode: Mode) -> AttackResult {
    send_malformed_control(mode, "enrol.t1", "mesh.control.enrol").await
}
