//! What services and operators may change on a standalone NATS bus.

use std::time::Duration;

use mesh_admin::standalone::{self, Discard, Error, Registration};
use mesh_core::message::Message;
use mesh_core::port::{AppendOptions, Connection};
use mesh_core::topology::{ConsumerRef, ConsumerSpec, StreamName, Topology};
use mesh_manifest::ModuleManifest;
use mesh_sdk::Endpoint;
use mesh_testkit::fixtures::consumer;
use mesh_tests::servers::nats::{NatsConfig, NatsServer, RawNats};
use mesh_tests::wait::{poll_every, wait_until};

struct Bus {
    controller: Connection,
    server: NatsServer,
}

fn stock() -> ConsumerRef {
    consumer(StreamName::Events, "standalone_stock")
}

impl Bus {
    async fn start() -> Self {
        let server = NatsServer::launch(NatsConfig::new().jetstream()).await.unwrap();
        let endpoint: Endpoint = server.url().parse().unwrap();
        let endpoint = endpoint.into_standalone(standalone::controller());
        Self { controller: mesh_sdk::connect_endpoint(endpoint).await.unwrap(), server }
    }

    async fn register(&self, lines: &str) -> Result<Registration, Error> {
        let manifest = format!("name = 'stock'\nversion = '1'\n{lines}");
        Registration::create(&self.controller, &ModuleManifest::parse("", &manifest).unwrap()).await
    }

    async fn stop(&self, replica: Registration) {
        drop(replica);
        self.controller.transport().flush(Duration::from_secs(30)).await.unwrap();
    }

    async fn publish(&self, events: &[&str]) {
        for event in events {
            let message = Message::new(format!("mesh.events.{event}").parse().unwrap(), "1");
            let streams = self.controller.streams().unwrap();
            streams.append(message, AppendOptions::default()).await.unwrap();
        }
    }

    async fn backlog(&self) -> Option<u64> {
        let admin = self.controller.administration().unwrap();
        admin.inspect_consumer(&stock()).await.unwrap().map(|state| state.backlog())
    }

    /// The server counts an event shortly after it has confirmed it.
    async fn assert_backlog(&self, expected: u64) {
        wait_until(async || self.backlog().await >= Some(expected)).await;
        assert_eq!(self.backlog().await, Some(expected));
    }

    async fn spec(&self) -> ConsumerSpec {
        standalone::topology(&self.controller).await.unwrap().consumer(&stock()).unwrap().clone()
    }
}

#[tokio::test]
async fn versions_add_patterns_and_the_latest_sets_the_delivery() {
    let bus = Bus::start().await;
    tokio::try_join!(bus.register("consumes = ['shop.a']"), bus.register("consumes = ['shop.b']"))
        .unwrap();
    bus.publish(&["shop.a", "shop.b"]).await;
    let latest = "consumes = ['shop.c']\ndelivery = { ordered = true, max_in_flight = 9 }";
    bus.register(latest).await.unwrap();
    bus.publish(&["shop.a", "shop.c", "shop.d"]).await;
    bus.assert_backlog(4).await;
    let config = bus.spec().await.config;
    assert!(config.ordered && config.max_ack_pending == 9, "{config:?}");
}

#[tokio::test]
async fn ordering_ends_when_the_last_ordered_replica_stops() {
    let bus = Bus::start().await;
    let ordered = bus.register("consumes = ['shop.a']\ndelivery.ordered = true").await.unwrap();
    let unordered = bus.register("consumes = ['shop.a']").await.unwrap();
    assert!(bus.spec().await.config.ordered);

    bus.stop(ordered).await;
    tokio::spawn(unordered.maintain());
    poll_every(Duration::from_millis(100), async || !bus.spec().await.config.ordered).await;
}

#[tokio::test]
async fn existing_stream_is_kept_and_a_foreign_one_is_refused() {
    let bus = Bus::start().await;
    let admin = bus.controller.administration().unwrap();
    let tuned = Topology::new().with_events_max_bytes(1 << 24);
    admin.assert(&tuned).await.unwrap();
    bus.register("consumes = ['shop.a']").await.unwrap();
    assert_eq!(admin.assert(&tuned).await.unwrap(), []);
    assert_eq!(standalone::status(&bus.controller, None).await.unwrap().alarms, []);

    let mut foreign = tuned.stream(StreamName::Events).unwrap().clone();
    foreign.subjects = vec!["orders.>".parse().unwrap()];
    mesh_tests::topology::converge(&**admin, &tuned.with_stream(foreign)).await.unwrap();
    assert!(matches!(bus.register("").await, Err(Error::Foreign(_))));
}

#[tokio::test]
async fn dead_letters_lose_the_age_limit_of_the_first_release_but_not_an_operators() {
    for (days, kept_limits) in [(30, 0), (7, 2)] {
        let bus = Bus::start().await;
        let log = bus.controller.require_log().unwrap();
        let mut dead = Topology::new().stream(StreamName::EventsDead).unwrap().clone();
        (dead.max_age, dead.max_bytes) = (Some(Duration::from_hours(days * 24)), 64 << 20);
        log.assert(&Topology::new().with_stream(dead)).await.unwrap();
        bus.register("").await.unwrap();
        assert_eq!(log.compare(&Topology::new()).await.unwrap().len(), kept_limits);
    }
}

#[tokio::test]
async fn deleted_consumer_is_restored_at_its_position() {
    let bus = Bus::start().await;
    bus.register("").await.unwrap();
    bus.publish(&["shop.before"]).await;
    let registration = bus.register("consumes = ['shop.>']").await.unwrap();
    bus.controller.administration().unwrap().retire(&stock()).await.unwrap();
    bus.publish(&["shop.meanwhile"]).await;
    tokio::spawn(registration.maintain());
    bus.assert_backlog(1).await;
}

#[tokio::test]
async fn narrowing_a_wildcard_keeps_the_wanted_backlog() {
    let bus = Bus::start().await;
    let old = bus.register("consumes = ['shop.>']").await.unwrap();
    bus.publish(&["shop.a", "shop.b"]).await;
    bus.assert_backlog(2).await;
    let module = "stock".parse().unwrap();
    let [wide, narrow] = ["shop.>", "shop.a"].map(|pattern| pattern.parse().unwrap());
    let remove = |pattern, keep| {
        standalone::remove_pattern(&bus.controller, &module, pattern, keep, Discard::Refuse)
    };
    let keep = std::slice::from_ref(&narrow);
    assert!(matches!(remove(&narrow, &[]).await, Err(Error::NoPattern(_))));
    assert!(matches!(remove(&wide, keep).await, Err(Error::PatternInUse(..))));
    bus.stop(old).await;
    assert!(matches!(remove(&wide, keep).await, Err(Error::PatternBacklog(_, 2))));
    let _new = bus.register("consumes = ['shop.a']").await.unwrap();
    assert!(matches!(remove(&wide, &[]).await, Err(Error::Wildcard(_))));
    remove(&wide, keep).await.unwrap();
    bus.assert_backlog(1).await;
}

#[tokio::test]
async fn existing_stream_that_discards_old_events_is_refused() {
    let bus = Bus::start().await;
    let config = r#"{"name": "EVENTS", "subjects": ["mesh.events.*.>", "mesh.replay.*.>"]}"#;
    let mut client = RawNats::connect(&bus.server).await.unwrap();
    client.login("", "").await.unwrap();
    let create = "$JS.API.STREAM.CREATE.EVENTS";
    client.publish(create, Some("reply"), &[], config.as_bytes()).await.unwrap();
    let admin = bus.controller.administration().unwrap();
    wait_until(async || admin.inspect(StreamName::Events).await.unwrap().is_some()).await;
    assert!(matches!(bus.register("").await, Err(Error::Discards(_))));
}
