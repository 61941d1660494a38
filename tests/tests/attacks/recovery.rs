//! Follows "Recover a stopped stream" in `docs/guides/cluster.md`.

use std::fs;
use std::process::Command;

use futures_util::future::try_join_all;
use mesh_sdk::{Broker, OutgoingEvent};
use mesh_tests::servers::nats::NatsServer;
use serde_json::Value;

use crate::attack::start_fixture;
use crate::helpers::{Inspector, poll_until};
use crate::jetstream_headers::try_to_stop_events;
use crate::split::{FixtureResult, MeshFixture, Mode};
use crate::victim::{next_event_id, start_victim};

/// Checks that the steps keep the confirmed events and the consumer, and that the stream works.
pub async fn stopped_stream_is_recovered_as_documented() -> FixtureResult<()> {
    let fixture = start_fixture(Mode { member: Some(0), ..Mode::ALL[0] }).await?;
    publish(&fixture, "first").await?;
    publish(&fixture, "second").await?;
    try_to_stop_events(&fixture).await?;
    let stopped = poll_until("the stream to stop", async || {
        Ok(fixture.servers().find(|member| has_logged_error(member)))
    })
    .await?;

    let group = raft_group(stopped).await?;
    try_join_all(fixture.servers().map(NatsServer::stop)).await?;
    let messages =
        |member: &NatsServer| member.store_dir().join("jetstream/BUS/streams/EVENTS/msgs");
    for member in fixture.servers() {
        fs::remove_dir_all(member.store_dir().join("jetstream/SYS/_js_").join(&group))?;
        if !has_logged_error(member) {
            fs::remove_dir_all(messages(member))?;
            let mut copy = Command::new("cp");
            assert!(copy.arg("-a").args([messages(stopped), messages(member)]).status()?.success());
        }
    }
    try_join_all(fixture.servers().map(NatsServer::start)).await?;
    fixture.connect_probes().await?;
    let mut inspector = Inspector::connect(&fixture).await?;
    poll_until("all replicas to be current", async || {
        let info = inspector.stream_info("EVENTS").await.unwrap_or_default();
        let is_current = |replica: usize| info["cluster"]["replicas"][replica]["current"] == true;
        Ok((is_current(0) && is_current(1)).then_some(()))
    })
    .await?;

    publish(&fixture, "third").await?;
    let (_svc, mut handled) = start_victim(&fixture).await?;
    let mut ids = Vec::new();
    for _ in 0..3 {
        ids.push(next_event_id(&mut handled).await?);
    }
    // The victim is unordered.
    ids.sort();
    assert_eq!(ids, ["first", "second", "third"]);
    Ok(())
}

/// Publishes an event that the victim consumes, and waits for its confirmation.
async fn publish(fixture: &MeshFixture, id: &str) -> FixtureResult<()> {
    let broker = Broker::builder(fixture.connect("mute.n1").await?).build()?;
    broker.publish(OutgoingEvent::try_from("y")?.id(id.parse()?), &()).await?;
    Ok(())
}

fn has_logged_error(member: &NatsServer) -> bool {
    member.log().contains("critical write error")
}

async fn raft_group(member: &NatsServer) -> FixtureResult<String> {
    let report = member.monitor("/jsz?streams=true").await?;
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let accounts = list(&report["account_details"]);
    let mut streams = accounts.iter().flat_map(|account| list(&account["stream_detail"]));
    let events = streams.find(|stream| stream["name"] == "EVENTS").ok_or("no stream EVENTS")?;
    let group = events["cluster"]["raft_group"].as_str();
    Ok(group.ok_or_else(|| format!("no raft group in {events}"))?.to_owned())
}
