//! Watches and their leases.

mod recovery;

use std::time::Duration;

use mesh_core::port::Clock as _;

use super::*;
use crate::{OsRandom, Random as _};

const REFRESH_INTERVAL: Duration = Duration::from_secs(20);

/// A watch with a granted lease on the scripted peer.
struct WatchFixture {
    network: Network,
    client: RealmClient,
    peer: Peer,
    watch: Watch,
    sink: String,
    /// The resources in use before the watch was created.
    idle: (usize, usize, usize),
}

fn open(client: &RealmClient) -> JoinHandle<Result<Watch, RemoteError>> {
    let client = client.clone();
    tokio::spawn(async move { client.watch(CHANGED_URI).await })
}

fn params(request: &Message) -> String {
    decode_envelope(request).body.unwrap().to_string()
}

async fn grant(network: &Network, peer: &Peer, request: &Message, millis: i64) {
    let expiry = network.clock.now().as_millis() + millis;
    peer.reply(request, Ok(&format!(r#"{{"id":"L","expiresAtMs":{expiry}}}"#))).await;
}

async fn poll(watch: &mut Watch) -> Option<String> {
    poll_now(watch.next()).await.map(|event| match event {
        WatchEvent::Event(body) => body.to_string(),
        WatchEvent::Missed { at_least } => format!("missed {at_least}"),
        WatchEvent::Ended(WatchEnd::Refused(error)) => format!("refused: {error}"),
        WatchEvent::Ended(WatchEnd::Lost(error)) => format!("lost: {error}"),
        WatchEvent::Ended(end) => format!("{end:?}"),
    })
}

impl WatchFixture {
    async fn new(options: RealmOptions) -> Self {
        let (network, client, mut peer) = setup(options).await;
        let idle = network.resources().await;
        let opening = open(&client);
        let request = peer.next().await;
        let sink = params(&request).split('"').nth(7).unwrap().to_owned();
        let expected = format!(
            r#"{{"sourcePath":"stock.emits.changed","sinkPath":"{sink}","leaseMs":60000}}"#
        );
        assert_eq!(params(&request), expected);
        grant(&network, &peer, &request, 60_000).await;
        Self { watch: opening.await.unwrap().unwrap(), network, client, peer, sink, idle }
    }

    async fn expect(&mut self, command: &str) -> Message {
        let request = self.peer.next().await;
        assert_eq!(
            decode_envelope(&request).to.path.as_str(),
            format!("_federation.accepts.{command}")
        );
        request
    }

    async fn grant(&mut self, command: &str, millis: i64) -> String {
        let request = self.expect(command).await;
        grant(&self.network, &self.peer, &request, millis).await;
        params(&request)
    }

    async fn reply(&mut self, command: &str, result: Result<&str, &str>) {
        let request = self.expect(command).await;
        self.peer.reply(&request, result).await;
    }

    async fn event(&self, body: &str) {
        self.peer.send(event(&self.sink, &OsRandom::new().id(), body)).await;
    }

    async fn notice(&self, body: &str) {
        let path = self.sink.replace(".emits.event", ".emits.lease-notice");
        self.peer.send(event(&path, &OsRandom::new().id(), body)).await;
    }

    /// Asserts that exactly these items are available.
    async fn assert_items(&mut self, expected: &[&str]) {
        for item in expected {
            assert_eq!(poll(&mut self.watch).await.as_deref(), Some(*item));
        }
        assert_eq!(poll(&mut self.watch).await, None);
    }

    /// Asserts that the lease is lost, grants a new one and checks that events flow again.
    async fn assert_resubscribes(&mut self) {
        assert!(!self.watch.is_active());
        self.assert_items(&["missed 0"]).await;
        self.network.clock.advance(SECOND / 2).await;
        assert!(self.grant("subscribe", 60_000).await.contains(&self.sink));
        self.event("1").await;
        self.assert_items(&["1", "missed 0"]).await;
        assert!(self.watch.is_active());
    }
}

#[tokio::test]
async fn lease_is_refreshed_after_a_third_of_the_granted_duration() {
    let mut test = WatchFixture::new(RealmOptions::default()).await;
    assert_eq!(test.sink.len(), "watch..emits.event".len() + 32);
    for interval in [REFRESH_INTERVAL, REFRESH_INTERVAL / 2] {
        test.network.clock.advance(interval - SECOND).await;
        assert_eq!(test.peer.try_next().await, None);
        test.network.clock.advance(SECOND).await;
        assert_eq!(test.grant("refresh", 30_000).await, r#"{"id":"L","leaseMs":60000}"#);
    }
    test.event(r#"{"n": 1.0, "n": 1e400}"#).await;
    test.assert_items(&[r#"{"n": 1.0, "n": 1e400}"#]).await;
}

#[tokio::test]
async fn lost_lease_is_replaced() {
    let mut test = WatchFixture::new(RealmOptions::default()).await;
    test.network.clock.advance(REFRESH_INTERVAL).await;
    test.reply("refresh", Err("MX.SUB.NOT_FOUND")).await;
    test.assert_resubscribes().await;

    test.notice(r#"{"kind":"ended","reason":"added in a later version"}"#).await;
    test.assert_resubscribes().await;

    // Refreshes that time out are repeated for as long as the lease lasts.
    test.network.clock.advance(REFRESH_INTERVAL).await;
    let mut refreshes = 0;
    while test.watch.is_active() {
        refreshes += usize::from(test.peer.try_next().await.is_some());
        test.network.clock.advance(SECOND / 3).await;
    }
    assert_eq!(refreshes, 3);
    test.assert_resubscribes().await;
}

#[tokio::test]
async fn gaps_are_reported_with_a_lower_bound() {
    let watch_buffer = 1.try_into().unwrap();
    let mut test = WatchFixture::new(RealmOptions { watch_buffer, ..Default::default() }).await;
    for notice in [
        r#"{"kind":"missed","atLeast":3}"#,
        r#"{"kind":"missed","atLeast":4}"#,
        r#"{"kind":"new"}"#,
        "[]",
    ] {
        test.notice(notice).await;
    }
    test.assert_items(&["missed 7"]).await;
    // The watch's buffer overflows.
    for _ in 0..3 {
        test.event("1").await;
    }
    let mut items = [poll(&mut test.watch).await.unwrap(), poll(&mut test.watch).await.unwrap()];
    items.sort();
    assert_eq!(items, ["1", "missed 2"]);
}

#[tokio::test]
async fn watch_reports_events_refused_by_its_gateway() {
    let mut test = WatchFixture::new(RealmOptions::default()).await;
    for _ in 0..105 {
        test.event("1").await;
    }
    test.assert_items(&[&["1"; 100][..], &["missed 5"]].concat()).await;
}

#[tokio::test]
async fn watch_ends_after_permanent_refusal() {
    let mut test = WatchFixture::new(RealmOptions::default()).await;
    test.event("1").await;
    test.notice(r#"{"kind":"ended","reason":"source-gone"}"#).await;
    for code in ["MX.SUB.UNAVAILABLE", "MX.SUB.BAD_SOURCE"] {
        test.network.clock.advance(SECOND).await;
        test.reply("subscribe", Err(code)).await;
    }
    let end = "refused: MX.SUB.BAD_SOURCE: refused";
    for item in ["1", "missed 0", end, end] {
        assert_eq!(poll(&mut test.watch).await.unwrap(), item);
    }
}

#[tokio::test]
async fn watch_ends_after_resubscribe_timeout() {
    let mut test =
        WatchFixture::new(RealmOptions { resubscribe_timeout: 60 * SECOND, ..Default::default() })
            .await;
    test.notice(r#"{"kind":"ended","reason":"shutting-down"}"#).await;
    test.network.clock.advance(59 * SECOND).await;
    test.assert_items(&["missed 0"]).await;
    test.network.clock.advance(60 * SECOND).await;
    assert_eq!(poll(&mut test.watch).await.unwrap(), "lost: request timed out");
}

#[tokio::test]
async fn new_watch_waits_for_a_handover_between_replicas() {
    let (network, client, mut peer) = setup(RealmOptions::default()).await;
    let opening = open(&client);
    for code in ["MX.SUB.UNAVAILABLE", "MX.EDGE.HANDLER_ERROR"] {
        let request = peer.next().await;
        peer.reply(&request, Err(code)).await;
        network.clock.advance(SECOND).await;
    }
    let request = peer.next().await;
    grant(&network, &peer, &request, 60_000).await;
    assert!(opening.await.unwrap().is_ok());
}

#[tokio::test]
async fn failed_watch_leaves_no_state() {
    let (network, client, mut peer) =
        setup(RealmOptions { max_watches: 1, ..Default::default() }).await;
    let idle = network.resources().await;
    for (reply, expected) in [(Err("MX.SUB.LIMIT"), "MX.SUB.LIMIT"), (Ok("[]"), "invalid lease")] {
        let opening = open(&client);
        let request = peer.next().await;
        assert!(matches!(client.watch(CHANGED_URI).await, Err(RemoteError::Busy(_))));
        // This outlasts the wait for a handover.
        network.clock.advance(3 * SECOND).await;
        peer.reply(&request, reply).await;
        assert!(opening.await.unwrap().unwrap_err().to_string().contains(expected));
    }
    assert!(matches!(client.watch(COUNT_URI).await, Err(RemoteError::Plane { .. })));
    assert_eq!(network.resources().await, idle);
}

#[tokio::test]
async fn dropping_watch_ends_its_lease_even_during_a_refresh() {
    let mut test = WatchFixture::new(RealmOptions::default()).await;
    test.network.clock.advance(REFRESH_INTERVAL).await;
    test.expect("refresh").await;
    drop(test.watch);
    assert_eq!(params(&test.peer.next().await), r#"{"id":"L"}"#);
    test.network.clock.advance(10 * SECOND).await;
    assert_eq!(
        (test.network.resources().await, test.client.pending_requests().counts().pending),
        (test.idle, 0)
    );
}

#[tokio::test]
async fn stop_ends_a_replacement_lease_that_is_granted_afterwards() {
    let mut test = WatchFixture::new(RealmOptions::default()).await;
    test.notice(r#"{"kind":"ended","reason":"evicted"}"#).await;
    test.network.clock.advance(SECOND).await;
    let request = test.expect("subscribe").await;
    assert!(poll_now(test.watch.stop()).await.is_none());

    grant(&test.network, &test.peer, &request, 60_000).await;
    test.reply("unsubscribe", Ok("null")).await;
    assert!(poll_now(test.watch.stop()).await.is_some());
}

#[tokio::test]
async fn stop_does_not_wait_after_a_replacement_lease_was_refused() {
    let mut test = WatchFixture::new(RealmOptions::default()).await;
    test.notice(r#"{"kind":"ended","reason":"evicted"}"#).await;
    test.network.clock.advance(SECOND).await;
    test.reply("subscribe", Err("MX.SUB.UNAVAILABLE")).await;

    poll_now(test.watch.stop()).await;
    assert_eq!(poll(&mut test.watch).await.unwrap(), "missed 0");
    assert_eq!(poll(&mut test.watch).await.unwrap(), "Stopped");
    assert_eq!(test.peer.try_next().await, None);
}

#[tokio::test]
async fn stop_waits_for_unsubscribe_and_keeps_buffered_events() {
    let mut test = WatchFixture::new(RealmOptions::default()).await;
    test.event("1").await;
    assert!(poll_now(test.watch.stop()).await.is_none());
    test.reply("unsubscribe", Ok("null")).await;
    assert!(poll_now(test.watch.stop()).await.is_some());
    for item in ["1", "Stopped"] {
        assert_eq!(poll(&mut test.watch).await.unwrap(), item);
    }
}

#[tokio::test]
async fn close_ends_local_and_remote_watches() {
    let network = Network::new();
    let home =
        start(&network, ResolvedClient::new(network.backbone.connect()), RealmOptions::default())
            .await;
    let shop = start_shop(&network).await;
    let mut watches =
        [home.watch(CHANGED_URI).await.unwrap(), shop.watch(CHANGED_URI).await.unwrap()];
    // Refreshes alone keep the lease alive beyond its original duration.
    network.clock.advance(130 * SECOND).await;
    shop.emit(&path("stock.emits.changed"), &json("1")).await.unwrap();
    run_until_idle().await;
    assert_eq!(shop.lease_status().unwrap().leases, 1);
    home.close(SECOND).await;
    assert_eq!(shop.lease_status().unwrap().leases, 0);
    shop.close(SECOND).await;
    for watch in &mut watches {
        assert_eq!([poll(watch).await.unwrap(), poll(watch).await.unwrap()], ["1", "Stopped"]);
    }
    assert!(matches!(home.watch(CHANGED_URI).await, Err(RemoteError::Closed)));
    drop((home, shop, watches));
    assert_eq!(network.resources().await, (0, 0, 0));
}
