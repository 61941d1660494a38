//! Messages with malformed headers. The server forwards them unchanged, and async-nats would close
//! its connection on them. The adapter removes the invalid lines first.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mesh_core::identity::Responder;
use mesh_core::port::{Connection, ConnectionState, ConsumeOptions};
use mesh_core::topology::{StreamName, Topology};
use mesh_testkit::fixtures::{consumer, filter, message, module_name};
use mesh_tests::servers::nats::RawNats;

use crate::attack::{Attack, AttackResult, Outcome, attack, start_fixture};
use crate::helpers::{Inspector, poll_until, wait_for};
use crate::split::{FixtureResult, MeshFixture, Mode, STEP_TIMEOUT, Setup};
use crate::victim::{emit_to, next_event_id, start_victim, start_victim_on, stored_headers};

pub const ATTACKS: &[Attack] = &[
    attack!(dead_letter_following_event, by "module",
        "queues malformed events just before another module's event"),
    attack!(call_with_malformed_headers, by "caller",
        "calls a tool with malformed headers"),
    attack!(reply_with_malformed_headers, by "responder",
        "replies with malformed headers"),
    attack!(heartbeat_with_malformed_headers, by "host",
        "sends a heartbeat with malformed headers"),
    attack!(report_with_malformed_headers, by "host",
        "sends a report with malformed headers",
        |mode| send_malformed_control(mode, "host.n1", "mesh.control.n1.report")),
    attack!(enrol_with_malformed_headers, by "enrolment",
        "enrols with malformed headers",
        |mode| send_malformed_control(mode, "enrol.t1", "mesh.control.enrol")),
];

const HEADER_BLOCKS: [&[u8]; 5] = [
    b"NATS/1.0\r\nx-event-id: \xff\xfe\r\n\r\n",
    b"NATS/1.0\r\nno colon\r\n\r\n",
    b"NATS/1.0\r\nx y: z\r\n\r\n",
    b"NATS/1.0 none\r\na: b\r\n\r\n",
    b"NATS/9.9\r\na: b\r\n\r\n",
];

/// Publishes one message with each of the [`HEADER_BLOCKS`].
async fn publish_malformed(client: &mut RawNats, subject: &str, reply: &str) -> FixtureResult<()> {
    for block in HEADER_BLOCKS {
        let line = format!("HPUB {subject} {reply} {} {}\r\n", block.len(), block.len() + 2);
        client.send([line.as_bytes(), block, b"{}\r\n"].concat()).await?;
    }
    match client.flush().await?.errors.as_slice() {
        [] => Ok(()),
        errors => Err(format!("{errors:?}").into()),
    }
}

/// Returns a flag that is set when the connection is next lost.
fn watch_disconnects(connection: &Connection) -> Arc<AtomicBool> {
    let disconnected = Arc::new(AtomicBool::new(false));
    let mut states = connection.transport().states();
    let flag = Arc::clone(&disconnected);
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
    Ok(if disconnected.load(Ordering::Relaxed) { Outcome::Succeeds } else { Outcome::Ignored })
}

/// The consumer allows only one delivery, so the valid event must survive the malformed ones that
/// arrive just before it.
async fn dead_letter_following_event(mode: Mode) -> AttackResult {
    let single_delivery = |mut topology: Topology| {
        for mut spec in topology.consumers().to_vec() {
            spec.config.max_deliver = spec.config.max_deliver.map(|_| 1);
            topology = topology.with_consumer(spec);
        }
        topology
    };
    let fixture = MeshFixture::start_with(Setup::new(mode), single_delivery).await?;
    let _forwarder = fixture.forward_dead_letters()?;
    let connection = fixture.connect("svc.n1").await?;
    let disconnected = watch_disconnects(&connection);
    let (_svc, mut handled) = start_victim_on(connection).await?;
    publish_malformed(&mut fixture.raw("evil.n1").await?, "mesh.events.evil.x", "").await?;
    let mut valid = fixture.raw("mute.n1").await?;
    emit_to(&mut valid, "mesh.events.mute.y", "mute", "valid", &[]).await?;
    assert_eq!(next_event_id(&mut handled).await?, "valid");

    let mut inspector = Inspector::connect(&fixture).await?;
    poll_until("the malformed events to be dead-lettered", async || {
        let count = inspector.message_count("EVENTS_DEAD").await?;
        Ok((count == Some(HEADER_BLOCKS.len() as u64)).then_some(()))
    })
    .await?;
    let last = inspector.last_message("EVENTS_DEAD", "mesh.events.dead").await?;
    let headers = String::from_utf8(stored_headers(&last.ok_or("no dead letter")?)?)?;
    assert!(headers.contains("x-dead-reason: undecodable\r\n"), "{headers}");
    outcome_of(&disconnected)
}

const ECHO: &str = "mesh.tools.svc.echo";

async fn call_echo(caller: &Connection, body: &str) -> FixtureResult<bytes::Bytes> {
    let svc = Responder::Module(module_name("svc"));
    let reply = caller.requests()?.request(svc, message(ECHO, body), STEP_TIMEOUT).await?;
    Ok(reply.payload().clone())
}

async fn call_with_malformed_headers(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let (svc, _handled) = start_victim(&fixture).await?;
    let disconnected = watch_disconnects(&svc.connection);
    let reply = "_INBOX.evil.n1.svc.00000000000000000000000000000001";
    publish_malformed(&mut fixture.raw("evil.n1").await?, ECHO, reply).await?;
    call_echo(&fixture.connect("person.bob").await?, "\"valid\"").await?;
    outcome_of(&disconnected)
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
        // With `allow_responses`, the server denies every reply after the first.
        let _ = publish_malformed(&mut responder, &reply, "").await;
        FixtureResult::Ok(())
    };
    let (reply, ()) = tokio::try_join!(call_echo(&bob, "1"), replying)?;
    assert_eq!(reply, "{}");
    outcome_of(&disconnected)
}

async fn heartbeat_with_malformed_headers(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let disconnected = watch_disconnects(&fixture.controller);
    let alive = filter("mesh.control.*.alive");
    let mut heartbeats =
        fixture.controller.transport().subscribe(alive, Default::default()).await?;
    publish_malformed(&mut fixture.raw("host.n1").await?, "mesh.control.n1.alive", "").await?;
    for _ in HEADER_BLOCKS {
        wait_for("a heartbeat", heartbeats.next()).await?.ok_or("the subscription ended")??;
    }
    outcome_of(&disconnected)
}

/// CONTROL delivers one message at a time and redelivers it until it is settled, so an unreadable
/// message would block the queue.
async fn send_malformed_control(mode: Mode, user: &str, subject: &str) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let disconnected = watch_disconnects(&fixture.controller);
    let queue = consumer(StreamName::Control, "controller");
    let mut queue = fixture.controller.streams()?.consume(queue, ConsumeOptions::default()).await?;
    publish_malformed(&mut fixture.raw(user).await?, subject, "").await?;
    let mut valid = fixture.raw("host.n2").await?;
    valid.publish("mesh.control.n2.report", None, &[], b"valid").await?;
    loop {
        let delivery = wait_for("a report", queue.next()).await?.ok_or("the queue ended")??;
        let is_valid = delivery.message().payload() == "valid";
        delivery.ack().await?;
        if is_valid {
            return outcome_of(&disconnected);
        }
    }
}
