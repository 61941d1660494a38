//! Makes the test mesh deterministic on a cluster.

use std::collections::BTreeSet;

use serde_json::Value;
use tokio::time::{Duration, sleep};

use super::FixtureResult;
use crate::servers::nats::{NatsServer, RawNats};

/// Both of the controller's users may publish and subscribe to this subject.
pub(super) const PROBE: &str = "_INBOX.controller.probe.echo.1";

/// Waits until each of one account's `probes` has received a new message from all of them. Routes
/// preserve an account's order, so its earlier subscriptions and messages have then arrived too.
pub(super) async fn exchange(probes: &mut [RawNats], round: usize) -> FixtureResult<()> {
    let mut received = BTreeSet::new();
    let expected = probes.len().pow(2);
    while received.len() < expected {
        for (member, probe) in probes.iter_mut().enumerate() {
            probe.publish(PROBE, None, &[], format!("{round} {member}").as_bytes()).await?;
            let bodies = probe.flush().await?.messages.into_iter().map(|it| (member, it.body));
            received.extend(bodies.filter(|it| it.1.starts_with(format!("{round} ").as_bytes())));
        }
    }
    Ok(())
}

/// Makes `server` the leader of every stream and consumer.
pub(super) async fn move_leaders(server: &NatsServer, client: &mut RawNats) -> FixtureResult<()> {
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let body = format!(r#"{{"placement":{{"preferred":"{}"}}}}"#, server.name());
    loop {
        let mut requests = Vec::new();
        let accounts = list(&server.jsz().await?["account_details"]);
        for stream in accounts.iter().flat_map(|account| list(&account["stream_detail"])) {
            let is_elsewhere = |group: &&Value| group["cluster"]["leader"] != server.name();
            for group in
                list(&stream["consumer_detail"]).iter().chain([&stream]).filter(is_elsewhere)
            {
                let name = group["name"].as_str().unwrap_or_default();
                requests.push(match group["stream_name"].as_str() {
                    Some(stream) => format!("$JS.API.CONSUMER.LEADER.STEPDOWN.{stream}.{name}"),
                    None => format!("$JS.API.STREAM.LEADER.STEPDOWN.{name}"),
                });
            }
        }
        if requests.is_empty() {
            return Ok(());
        }
        for subject in requests {
            client.publish(&subject, None, &[], body.as_bytes()).await?;
        }
        sleep(Duration::from_millis(100)).await;
    }
}
