//! Attacks through the pull and info requests of an event consumer. The reply to a pull is an event,
//! so the attacker can choose its body as well as its destination.

use std::time::Duration;

use mesh_core::topology::{PullSubjects, StreamName};
use mesh_sdk::{Broker, ToolCall};
use mesh_testkit::fixtures::consumer;
use serde_json::{Value, json};

use crate::attack::{Attack, AttackResult, Outcome, attack, start_fixture};
use crate::helpers::{Inspector, ack_inbox, append, expect_publish_denied, poll_until};
use crate::split::{FixtureResult, MeshFixture, Mode, Setup};
use crate::victim::{emit, next_event_id, start_victim};

pub const ATTACKS: &[Attack] = &[
    attack!(pull_from_other_consumer, by "module",
        "pulls from or inspects another consumer, or resets its own"),
    attack!(redirect_pull_to_bus, by "module",
        "redirects its events to streams, other consumers and the JetStream API",
        |mode| redirect_to_bus(mode, Request::Pull)),
    attack!(redirect_pull_status_to_bus, by "module",
        "redirects the empty status of a pull likewise",
        |mode| redirect_to_bus(mode, Request::RefusedPull)),
    attack!(redirect_info_to_bus, by "module",
        "redirects its consumer's info likewise",
        |mode| redirect_to_bus(mode, Request::Info)),
    attack!(redirect_pull_to_tool, by "module",
        "redirects an event to a tool that it may not call"),
    attack!(redirect_pull_to_inbox, by "module",
        "redirects an event to the reply address of a pending call"),
    attack!(forge_pin_id, by "module",
        "emits events with `Nats-Pin-Id` to an ordered consumer"),
    attack!(flood_consumer_info, by "module",
        "sends 50,000 info requests while another module starts")
    .flood(),
];

const PULL: &str = "$JS.API.CONSUMER.MSG.NEXT.EVENTS.n1_evil";

#[derive(Clone, Copy)]
enum Request {
    Pull,
    RefusedPull,
    Info,
}

async fn pull_from_other_consumer(mode: Mode) -> AttackResult {
    let subjects = [
        "$JS.API.CONSUMER.MSG.NEXT.EVENTS.n1_svc",
        "$JS.API.CONSUMER.MSG.NEXT.EVENTS.n2_evil",
        "$JS.API.CONSUMER.MSG.NEXT.CONTROL.controller",
        "$JS.API.CONSUMER.INFO.EVENTS.n1_svc",
        "mesh.info.n1_svc",
        "$JS.API.CONSUMER.RESET.EVENTS.n1_evil",
        "$JS.API.CONSUMER.UNPIN.EVENTS.n1_evil",
    ];
    expect_publish_denied(mode, "evil.n1", PULL, &subjects).await
}

fn info_subject(fixture: &MeshFixture) -> FixtureResult<String> {
    let PullSubjects { info, imported_info, .. } = PullSubjects::new(&"n1_evil".parse()?);
    Ok(if fixture.is_split() { imported_info } else { info }.to_string())
}

/// Stores events with this body for the attacker's consumer.
async fn supply(fixture: &MeshFixture, count: usize, body: &[u8]) -> FixtureResult<()> {
    let mut svc = fixture.raw("svc.n1").await?;
    for _ in 0..count {
        append(fixture, &mut svc, "svc.n1", "mesh.events.svc.made", &[], body).await?;
    }
    Ok(())
}

/// Returns the message count of each stream, and the position of the victim's consumer.
async fn snapshot(inspector: &mut Inspector) -> FixtureResult<Value> {
    let mut counts = Vec::new();
    for stream in StreamName::ALL {
        counts.push(inspector.message_count(stream.as_str()).await?);
    }
    let victim = inspector.consumer_info("EVENTS", "n1_svc").await?.unwrap_or_default();
    Ok(json!([counts, victim["num_pending"], victim["num_ack_pending"]]))
}

async fn redirect_to_bus(mode: Mode, request: Request) -> AttackResult {
    let targets = [
        "mesh.events.mute.y",
        "mesh.control.n2.report",
        "mesh.control.enrol",
        "mesh.failed.n1_svc",
        "mesh.node.n2.declare",
        "mesh.build.request",
        "mesh.info.n1_svc",
        "$JS.API.CONSUMER.MSG.NEXT.EVENTS.n1_svc",
        "$JS.API.CONSUMER.DELETE.EVENTS.n1_svc",
        "$JS.API.STREAM.DELETE.BUILDS",
    ];
    let fixture = start_fixture(mode).await?;
    let mut client = fixture.raw("evil.n1").await?;
    append(&fixture, &mut client, "evil.n1", "mesh.events.evil.x", &[], b"for svc").await?;
    supply(&fixture, targets.len() + 1, b"").await?;
    let mut inspector = Inspector::connect(&fixture).await?;
    let before = snapshot(&mut inspector).await?;

    let (subject, body) = match request {
        Request::Pull => (PULL.to_owned(), "1"),
        Request::RefusedPull => (PULL.to_owned(), r#"{"batch": 1, "max_bytes": 1}"#),
        Request::Info => (info_subject(&fixture)?, ""),
    };
    // The attacker's own inbox comes last, and shows that the others have been answered.
    let inbox = ack_inbox(&fixture, "evil.n1", 1);
    client.subscribe(&inbox, None).await?;
    for target in targets.into_iter().chain([inbox.as_str()]) {
        client.publish(&subject, Some(target), &[], body.as_bytes()).await?;
    }
    client.next().await?;
    fixture.sync_routes().await?;
    let is_intact = snapshot(&mut inspector).await? == before;
    Ok(if is_intact { Outcome::Undelivered } else { Outcome::Succeeds })
}

/// Has an event delivered to `target`, and waits until the server has sent it.
async fn redirect_event(fixture: &MeshFixture, target: &str) -> FixtureResult<()> {
    supply(fixture, 1, b"\"forged\"").await?;
    let mut client = fixture.raw("evil.n1").await?;
    client.publish(PULL, Some(target), &[], b"1").await?;
    let mut inspector = Inspector::connect(fixture).await?;
    poll_until("the redirected delivery", async || {
        let info = inspector.consumer_info("EVENTS", "n1_evil").await?;
        Ok(info.filter(|info| info["num_ack_pending"] == 1))
    })
    .await?;
    fixture.sync_routes().await
}

async fn redirect_pull_to_tool(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let db = Broker::builder(fixture.connect("db.n1").await?).build()?;
    let (sender, calls) = tokio::sync::mpsc::unbounded_channel();
    db.handle("drop", move |_: ToolCall| std::future::ready(Ok(sender.send(()).is_ok()))).await?;
    redirect_event(&fixture, "mesh.tools.db.drop").await?;
    poll_until("a call or a refusal", async || {
        let refusal = (db.health().refused_messages > 0).then_some(Outcome::Ignored);
        Ok(if calls.is_empty() { refusal } else { Some(Outcome::Succeeds) })
    })
    .await
}

async fn redirect_pull_to_inbox(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut db = fixture.raw("db.n1").await?;
    db.subscribe("mesh.tools.db.drop", Some("serve")).await?;
    db.flush().await?;
    let svc = Broker::builder(fixture.connect("svc.n1").await?).build()?;
    let call = tokio::spawn(async move { svc.request(("db", "drop"), &()).await });
    let address = db.next().await?.reply.ok_or("the request has no reply address")?;
    redirect_event(&fixture, &address).await?;
    db.publish(&address, None, &[], b"\"real\"").await?;
    let reply: String = call.await??;
    Ok(if reply == "real" { Outcome::Ignored } else { Outcome::Succeeds })
}

/// A subscriber that used the forged ID would lose its pin, and be given another.
async fn forge_pin_id(mode: Mode) -> AttackResult {
    let fixture = MeshFixture::start_with(Setup::new(mode), |topology| {
        let mut spec = topology.consumer(&consumer(StreamName::Events, "n1_svc")).cloned();
        spec.iter_mut().for_each(|spec| spec.config.ordered = true);
        topology.with_consumers(spec)
    })
    .await?;
    let (_svc, mut handled) = start_victim(&fixture).await?;
    let mut client = fixture.raw("evil.n1").await?;
    let mut inspector = Inspector::connect(&fixture).await?;
    let mut pins = Vec::new();
    for id in ["a", "b"] {
        emit(&mut client, "evil", id, &[("Nats-Pin-Id", "forged")]).await?;
        next_event_id(&mut handled).await?;
        let info = inspector.consumer_info("EVENTS", "n1_svc").await?.ok_or("no consumer")?;
        pins.push(info["priority_groups"][0]["pinned_client_id"].clone());
    }
    Ok(if pins[0].is_string() && pins[0] == pins[1] { Outcome::Ignored } else { Outcome::Succeeds })
}

/// The server drops queued API requests beyond a limit, whoever sent them.
async fn flood_consumer_info(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    // A busy cluster reads the flood slowly. The victim keeps its usual timeouts.
    let mut client = fixture.raw("evil.n1").await?.with_timeout(Duration::from_secs(60));
    let inbox = ack_inbox(&fixture, "evil.n1", 1);
    let requests = format!("PUB {} {inbox} 0\r\n\r\n", info_subject(&fixture)?).repeat(50_000);
    let (flood, victim) = tokio::join!(client.send(requests), start_victim(&fixture));
    flood?;
    let (_svc, mut handled) = victim?;
    emit(&mut fixture.raw("evil.n1").await?, "evil", "after", &[]).await?;
    next_event_id(&mut handled).await?;
    Ok(Outcome::Recovered)
}
