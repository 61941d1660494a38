//! Message traces that cross routes.
//!
//! A status line hides `Nats-Trace-Dest` from the permission check, and the stream then removes
//! that line. A member that receives the delivery over a route acts on the header.

use mesh_core::port::ConsumeOptions;
use mesh_core::topology::StreamName;
use mesh_testkit::fixtures::consumer;
use mesh_tests::servers::nats::RawNats;

use crate::attack::{Attack, AttackResult, Outcome, attack, start_fixture};
use crate::helpers::{Inspector, append, append_marker, poll_until, wait_for};
use crate::split::{FixtureResult, MeshFixture, Mode};

pub const ATTACKS: &[Attack] = &[
    attack!(purge_across_route, by "module",
        "makes a cluster member purge a stream"),
    attack!(store_across_route, by "module",
        "makes a cluster member store a message as a declaration",
        |mode| trace_delivery(mode, "mesh.node.n2.declare")),
    attack!(fill_nodes_across_route, by "module",
        "makes a cluster member fill NODES")
    .flood(),
    attack!(block_control_across_route, by "enrolment",
        "makes a cluster member block reports"),
    attack!(close_route, by "module",
        "makes a cluster member close a route"),
];

async fn publish_hidden(client: &mut RawNats, subject: &str, headers: &str) -> FixtureResult<()> {
    let head = format!("NATS/1.0 503\r\nNats-Trace-Dest: {headers}\r\n\r\n");
    client.send(format!("HPUB {subject} {0} {0}\r\n{head}\r\n", head.len())).await?;
    Ok(client.flush().await.map(drop)?)
}

/// Stores a declaration, has events with hidden traces delivered to `svc`, and marks NODES.
async fn trace_deliveries(mode: Mode, traces: &[&str]) -> FixtureResult<(MeshFixture, Inspector)> {
    let fixture = start_fixture(mode).await?;
    let mut svc = fixture.raw("svc.n1").await?;
    svc.pull("n1_svc").await?;
    svc.flush().await?;
    let mut inspector = Inspector::connect(&fixture).await?;
    // The topology of maintenance lacks this node.
    let mut controller = fixture.raw("controller").await?;
    let subject = "mesh.node.new.declare";
    let headers = [("x-signature", "any")];
    append(&fixture, &mut controller, "controller", subject, &headers, b"declared").await?;
    let mut client = fixture.raw("evil.n1").await?;
    for headers in traces {
        publish_hidden(&mut client, "mesh.events.evil.x", headers).await?;
    }
    client.publish("mesh.events.evil.x", None, &[], b"after").await?;
    while svc.next().await?.body != b"after" {}
    fixture.sync_routes().await?;
    append_marker(&fixture, &mut inspector, "NODES").await?;
    Ok((fixture, inspector))
}

/// Checks whether a hidden trace changes NODES while maintenance is not running.
async fn trace_delivery(mode: Mode, headers: &str) -> AttackResult {
    let (_fixture, mut inspector) = trace_deliveries(mode, &[headers]).await?;
    let is_intact = inspector.message_count("NODES").await? == Some(2);
    Ok(if is_intact { Outcome::Undelivered } else { Outcome::Succeeds })
}

/// The server treats a request that is not JSON, such as a compressed trace, as an empty one.
async fn purge_across_route(mode: Mode) -> AttackResult {
    trace_delivery(mode, "$JS.API.STREAM.PURGE.NODES\r\nAccept-Encoding: gzip").await
}

/// The traces are stored only on a cluster, where maintenance must delete them and nothing else.
async fn fill_nodes_across_route(mode: Mode) -> AttackResult {
    let targets = ["mesh.node.invented.declare", "mesh.node.\u{1}.declare"];
    let (fixture, mut inspector) = trace_deliveries(mode, &targets).await?;
    let _maintenance = fixture.forward_dead_letters()?;
    poll_until("the traces to be deleted", async || {
        // Maintenance checks messages in order, and also deletes the unsigned marker.
        let state = inspector.stream_info("NODES").await?["state"].take();
        let is_clean = mode.member.is_none() || state["messages"] == 1;
        Ok((is_clean && state["first_seq"] == 1).then_some(Outcome::Ignored))
    })
    .await
}

/// CONTROL delivers one message at a time, until that message is settled or deleted.
async fn block_control_across_route(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let mut client = fixture.raw("enrol.t1").await?;
    publish_hidden(&mut client, "mesh.control.enrol", "x\r\nNats-Trace-Only: true").await?;
    append(&fixture, &mut client, "enrol.t1", "mesh.control.enrol", &[], b"valid").await?;
    let queue = consumer(StreamName::Control, "controller");
    let mut queue = fixture.controller.streams()?.consume(queue, ConsumeOptions::default()).await?;
    let _maintenance = fixture.forward_dead_letters()?;
    loop {
        let delivery = wait_for("an enrolment", queue.next()).await?.ok_or("the queue ended")??;
        if delivery.message().payload() == "valid" {
            return Ok(Outcome::Ignored);
        }
        delivery.ack().await?;
    }
}

async fn close_route(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    // This connection subscribes to the attacker's inbox on another member.
    let _remote = fixture.connect("evil.n1").await?;
    let mut client = fixture.raw("evil.n1").await?;
    client.subscribe("_INBOX.evil.n1.echo.>", None).await?;
    let subject = format!("_INBOX.evil.n1.echo.{}", "x".repeat((1 << 20) - 64));
    client.publish("_INBOX.evil.n1.echo.1", None, &[("Nats-Trace-Dest", &subject)], b"").await?;
    while client.next().await?.subject != subject {}
    fixture.sync_routes().await?;
    let is_closed = fixture.server.log().contains("maximum control line exceeded");
    Ok(if is_closed { Outcome::Succeeds } else { Outcome::Ignored })
}
