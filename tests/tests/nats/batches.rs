//! Group commit. `durability` kills the server during batches.

use std::fs::File;
use std::ops::Range;
use std::path::PathBuf;

use futures_util::future::{join_all, try_join_all};
use mesh_core::port::{AppendAck, AppendOptions};
use mesh_server::Version;
use mesh_server::supervisor::Staging;
use mesh_testkit::fixtures::message;
use mesh_tests::servers::Direction;
use mesh_tests::servers::nats::RawNats;
use serde_json::{Value, json};
use tokio::task::coop::unconstrained;

use crate::nats::fixture::*;

/// Stores the event `1`, and returns a subscriber that sees all later attempts.
pub(crate) async fn start_observing(fixture: &Fixture, client: &Client) -> RawNats {
    client.append(1).await;
    let mut observer = fixture.raw(USER).await;
    observer.subscribe(EVENT, None).await.unwrap();
    observer.flush().await.unwrap();
    observer
}

/// Does what the supervisor does for its server.
pub(crate) async fn stage_in_memory(fixture: &Fixture) -> Option<Staging> {
    let varz = fixture.server.varz().await.unwrap();
    let version = Version::parse(varz["version"].as_str().unwrap()).unwrap();
    let mut staging = Staging::prepare(&fixture.server.store_dir(), version)?;
    staging.check();
    Some(staging)
}

fn stream_dir(fixture: &Fixture) -> PathBuf {
    fixture.server.store_dir().join("jetstream/MESH/streams/EVENTS")
}

async fn saw_batch(observer: &mut RawNats) -> bool {
    let messages = observer.flush().await.unwrap().messages;
    messages.iter().any(|message| message.header("Nats-Batch-Commit").is_some())
}

/// Starts all appends before any other task runs.
async fn burst(client: &Client, ids: Range<u64>) -> Vec<Result<AppendAck, TransportError>> {
    let append = async |id: u64| client.try_append(EVENT, &id.to_string(), TIMEOUT).await;
    unconstrained(join_all(ids.map(append))).await
}

/// Asserts that each event is new, and has its ID as its sequence number.
pub(crate) async fn store_in_order(client: &Client, ids: Range<u64>) {
    for (id, ack) in ids.clone().zip(burst(client, ids).await) {
        assert_eq!(ack.map(|ack| (ack.sequence, ack.duplicate)).unwrap(), (Some(id), false));
    }
}

async fn change_stream(fixture: &Fixture, setting: &str, value: Value) {
    let api = jetstream(fixture.address()).await;
    let mut info: Value = api.request("STREAM.INFO.EVENTS", &json!({})).await.unwrap();
    info["config"][setting] = value;
    let updated: Value = api.request("STREAM.UPDATE.EVENTS", &info["config"]).await.unwrap();
    assert!(updated["error"].is_null(), "{updated}");
}

#[tokio::test]
async fn only_a_large_burst_is_batched_and_each_event_keeps_its_position() {
    let fixture = Fixture::start().await;
    let client = fixture.connect("mail").await;
    let mut observer = start_observing(&fixture, &client).await;
    store_in_order(&client, 2..20).await;
    assert!(!saw_batch(&mut observer).await);
    store_in_order(&client, 20..250).await;
    assert_eq!(saw_batch(&mut observer).await, supports_batches(&fixture.server).await);

    let mut events = client.consume(fixture.consumer_config, 1000).await;
    for id in 1..250 {
        let delivery = next(&mut events).await;
        assert_eq!(payload_text(delivery.message()), id.to_string());
        assert!(delivery.message().headers().is_empty());
        delivery.ack().await.unwrap();
    }
}

#[tokio::test]
async fn batch_without_room_stores_the_events_that_fit() {
    let fixture = Fixture::start().await;
    change_stream(&fixture, "max_msgs_per_subject", 60.into()).await;
    let client = fixture.connect("mail").await;
    let mut observer = start_observing(&fixture, &client).await;
    for (id, result) in (2..).zip(burst(&client, 2..100).await) {
        let expected = if id <= 60 { Ok(Some(id)) } else { Err(ErrorKind::Full) };
        assert_eq!(result.map(|ack| ack.sequence).map_err(|error| error.kind()), expected);
    }
    assert_eq!(saw_batch(&mut observer).await, supports_batches(&fixture.server).await);
}

#[tokio::test]
async fn stream_that_forbids_batches_is_sent_only_one() {
    let fixture = Fixture::start().await;
    let client = fixture.connect("mail").await;
    let mut observer = start_observing(&fixture, &client).await;
    store_in_order(&client, 2..100).await;
    observer.flush().await.unwrap();
    change_stream(&fixture, "allow_atomic", false.into()).await;
    store_in_order(&client, 100..250).await;
    assert_eq!(saw_batch(&mut observer).await, supports_batches(&fixture.server).await);
    // Other refusals are remembered for this long.
    tokio::time::sleep(Duration::from_secs(1)).await;
    store_in_order(&client, 250..350).await;
    assert!(!saw_batch(&mut observer).await);
}

#[tokio::test]
async fn batch_whose_confirmation_is_lost_is_stored_once() {
    let fixture = Fixture::start().await;
    let (proxy, client) = fixture.connect_proxied(options()).await;
    let mut observer = start_observing(&fixture, &client).await;
    proxy.stall(Direction::ToClient);
    let disconnect = async {
        wait_until(async || stored_count(fixture.address()).await == 99).await;
        proxy.cut().await;
        proxy.resume();
    };
    tokio::join!(store_in_order(&client, 2..100), disconnect);
    assert_eq!(saw_batch(&mut observer).await, supports_batches(&fixture.server).await);
    assert_eq!(stored_count(fixture.address()).await, 99);
}

/// A power failure can leave a part of a batch in the stream, and always empties the staging.
#[tokio::test]
async fn batch_that_is_cut_short_without_its_staging_is_completed_once() {
    let fixture = Fixture::with_config(config().sync_always(), consumer_config(NEVER)).await;
    let Some(staging) = stage_in_memory(&fixture).await else { return };
    let (proxy, client) = fixture.connect_proxied(options()).await;
    client.append(1).await;
    proxy.stall(Direction::ToClient);
    let power_failure = async {
        wait_until(async || stored_count(fixture.address()).await == 99).await;
        fixture.server.kill().unwrap();
        assert!(stream_dir(&fixture).join("batches").is_symlink());
        drop(staging);
        let block =
            File::options().write(true).open(stream_dir(&fixture).join("msgs/1.blk")).unwrap();
        block.set_len(block.metadata().unwrap().len() / 2).unwrap();
        fixture.server.start().await.unwrap();
        assert!(fixture.server.log().contains("Failed restoring partial batch"));
        proxy.cut().await;
        proxy.resume();
    };
    // Concurrent publishes have no order, and after a reconnect each is repeated on its own.
    let (acks, ()) = tokio::join!(burst(&client, 2..100), power_failure);
    assert_eq!(stored_count(fixture.address()).await, 99);
    let stream = jetstream(fixture.address()).await.get_stream("EVENTS").await.unwrap();
    for (id, ack) in (2..100).zip(acks) {
        let AppendAck { sequence, duplicate, .. } = ack.unwrap();
        let stored = stream.get_raw_message(sequence.unwrap()).await.unwrap();
        assert_eq!((stored.payload, duplicate), (id.to_string().into(), false));
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn batch_that_overflows_its_tmpfs_is_sent_singly() {
    use std::process::Stdio;

    use tokio::io::AsyncReadExt as _;

    // The server reaches the mount through the process that holds it.
    let mut holder = tokio::process::Command::new("unshare");
    let script = "mount -t tmpfs -o size=12k tmpfs /dev/shm && echo && read -r _";
    holder.args(["--user", "--map-root-user", "--mount", "sh", "-c", script]);
    let mut holder = holder.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    if holder.stdout.take().unwrap().read_u8().await.is_err() {
        return assert_ne!(std::env::var("MESH_NAMESPACES").as_deref(), Ok("required"));
    }
    let fixture = Fixture::start().await;
    let tmpfs = format!("/proc/{}/root/dev/shm", holder.id().unwrap());
    std::os::unix::fs::symlink(tmpfs, stream_dir(&fixture).join("batches")).unwrap();
    let client = fixture.connect("mail").await;
    let mut observer = start_observing(&fixture, &client).await;
    store_in_order(&client, 2..120).await;
    assert_eq!(saw_batch(&mut observer).await, supports_batches(&fixture.server).await);
    let stream = jetstream(fixture.address()).await.get_stream("EVENTS").await.unwrap();
    assert!(stream.get_raw_message(119).await.unwrap().headers.get("Nats-Batch-Id").is_none());
}

#[tokio::test]
async fn events_for_a_distant_server_wait_for_no_batch() {
    let fixture = Fixture::start().await;
    let (proxy, client) = fixture.connect_proxied(options()).await;
    let mut observer = start_observing(&fixture, &client).await;
    proxy.delay(Duration::from_millis(100));
    for round in 0..11 {
        observer.flush().await.unwrap();
        store_in_order(&client, 2 + round * 60..62 + round * 60).await;
    }
    assert!(!saw_batch(&mut observer).await);
}

/// A module publishes in this way while it is armed for a cutover.
#[tokio::test]
async fn events_that_do_not_wait_for_the_stream_are_sent_singly() {
    let fixture = Fixture::start().await;
    let client = fixture.connect("mail").await;
    let mut observer = start_observing(&fixture, &client).await;
    let options =
        AppendOptions { wait_for_stream: false, timeout: TIMEOUT, ..AppendOptions::default() };
    let append = |_| client.streams().unwrap().append(message(EVENT, ""), options.clone());
    unconstrained(try_join_all((0..100).map(append))).await.unwrap();
    assert!(!saw_batch(&mut observer).await);
}
