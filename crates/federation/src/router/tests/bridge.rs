use std::sync::Arc;
use std::time::Duration;

use mesh_core::identity::Principal;
use mesh_core::message::Message;
use mesh_core::mx::{MailboxKind, Shard, Topic};
use mesh_core::port::{Connection, ErrorKind, PublishOptions, SubscribeOptions, Subscription};
use mesh_testkit::clock::ManualClock;
use mesh_transport_mem::{InMemoryExactBroker, InMemoryFilterBroker};

use super::{realm, routes};
use crate::router::{DropReason, RouterBridge, RouterOptions, RouterReport, RouterStatus, Routes};
use crate::testing::FaultyTransport;

struct Fixture {
    clock: ManualClock,
    broker: InMemoryExactBroker,
}

impl Fixture {
    fn new() -> Self {
        let clock = ManualClock::new();
        Self { broker: InMemoryExactBroker::new(Arc::new(clock.clone())), clock }
    }

    fn connect(&self, name: &str) -> Connection {
        self.broker.connect(Principal::Gateway { name: name.parse().unwrap() })
    }

    async fn router(&self, routes: Routes) -> RouterBridge {
        RouterBridge::start(self.connect("router"), routes, RouterOptions::default()).await.unwrap()
    }

    async fn subscribe(&self, topic: mesh_core::subject::Subject) -> Subscription {
        let connection = self.connect("listener");
        connection.transport().subscribe(topic.into(), SubscribeOptions::default()).await.unwrap()
    }

    async fn mailbox(&self, name: &str) -> Subscription {
        self.subscribe(MailboxKind::default().subject(&realm(name))).await
    }

    async fn publish(&self, router: &str, bytes: impl Into<Vec<u8>>) {
        let inbox = Topic::route_inbox(&realm(router), Shard::default());
        let options = PublishOptions { require_receiver: true, ..PublishOptions::default() };
        let transport = Arc::clone(self.connect("sender").transport());
        transport.publish(Message::new(inbox, bytes.into()), options).await.unwrap();
    }
}

fn envelope(from: &str, to: &str, extra_fields: &str) -> String {
    format!(
        r#"{{ "msgType":"Cmd","to":{{"realm":"{to}","path":"x.accepts.y"}},"from":{{"realm":"{from}"}},"msgId":"m-1"{extra_fields}}}"#
    )
}

/// Waits until the router's status satisfies `condition`.
async fn wait_for(
    router: &RouterBridge,
    condition: impl Fn(&RouterStatus) -> bool,
) -> RouterStatus {
    for _ in 0..10_000 {
        let status = router.status();
        if condition(&status) {
            return status;
        }
        tokio::task::yield_now().await;
    }
    panic!("condition not reached: {:?}", router.status());
}

async fn next_text(mailbox: &mut Subscription) -> String {
    let message = mailbox.next().await.unwrap().unwrap();
    String::from_utf8(message.payload().to_vec()).unwrap()
}

#[tokio::test]
async fn message_crosses_tree_with_only_ttl_changed() {
    let fixture = Fixture::new();
    let mut mailbox = fixture.mailbox("acme.eu.shop").await;
    let mut routers = Vec::new();
    for tree in [
        routes("root", "-", &["acme", "zeta"]),
        routes("acme", "root", &["acme.eu"]),
        routes("acme.eu", "acme", &["acme.eu.shop"]),
        routes("acme.eu.shop", "acme.eu", &[]),
        routes("zeta", "root", &["zeta.x"]),
        routes("zeta.x", "zeta", &[]),
    ] {
        routers.push(fixture.router(tree).await);
    }
    let extra_fields =
        r#", "ttl" : 8 , "_x":[1.0,1e400], "body":{"ttl":8,"big":12345678901234567890}"#;
    let sent = envelope("zeta.x.tab", "acme.eu.shop", extra_fields);
    fixture.publish("zeta.x", sent.clone()).await;
    assert_eq!(next_text(&mut mailbox).await, sent.replacen(": 8 ,", ": 3 ,", 1));
    for (router, (up, down, delivered)) in
        routers.iter().zip([(0, 1, 0), (0, 1, 0), (0, 1, 0), (0, 0, 1), (1, 0, 0), (1, 0, 0)])
    {
        let status = wait_for(router, |status| status.queued == 0).await;
        let counters = status.counters;
        assert_eq!((counters.up, counters.down, counters.delivered), (up, down, delivered));
        assert_eq!((counters.received, counters.total_dropped()), (1, 0));
    }
    // Each router has one exact subscription; this broker does not support wildcards.
    assert_eq!(fixture.broker.statistics().subscriptions, 7);
    drop((routers, mailbox));
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    assert_eq!(fixture.broker.statistics().subscriptions, 0);
}

#[tokio::test]
async fn message_for_own_realm_is_delivered_unchanged() {
    let fixture = Fixture::new();
    let mut mailbox = fixture.mailbox("a").await;
    let router = fixture.router(routes("a", "-", &[])).await;
    for ttl in ["", r#","ttl":0"#, r#","ttl":999999"#] {
        let sent = format!(" {} ", envelope("z", "a", ttl));
        fixture.publish("a", sent.clone()).await;
        assert_eq!(next_text(&mut mailbox).await, sent);
    }
    assert_eq!(router.status().counters.received, 3);
}

#[tokio::test]
async fn ttl_ends_loop_of_parent_routers() {
    let fixture = Fixture::new();
    let one = fixture.router(routes("a", "b", &[])).await;
    let other = fixture.router(routes("b", "a", &[])).await;
    // The sender is in the subtree of the first router only, so the second drops the message with
    // `DropReason::Transit`.
    fixture.publish("a", envelope("a", "z", "")).await;
    let status = wait_for(&other, |status| status.counters.total_dropped() == 1).await;
    assert_eq!(status.counters.dropped(DropReason::Transit), 1);
    // A message from a realm in the subtrees of both routers circulates between them.
    one.update_routes(|routes| routes.add_child(realm("hub"))).unwrap();
    other.update_routes(|routes| routes.add_child(realm("hub"))).unwrap();
    fixture.publish("a", envelope("hub.x", "z", "")).await;
    let expired = |status: &RouterStatus| status.counters.dropped(DropReason::TtlExpired);
    for _ in 0..10_000 {
        if expired(&one.status()) + expired(&other.status()) == 1 {
            break;
        }
        tokio::task::yield_now().await;
    }
    assert_eq!(expired(&one.status()) + expired(&other.status()), 1);
    // Seven hops for this message, and one for the previous message.
    assert_eq!(one.status().counters.up + other.status().counters.up, 8);
}

#[tokio::test]
async fn transit_and_invalid_messages_are_dropped_and_counted() {
    let fixture = Fixture::new();
    let router = fixture.router(routes("a", "root", &["a.b"])).await;
    let legacy = r#"{"fromRealm":"a","toPath":"x.accepts.y","correlationId":"c","toRealm":"z"}"#;
    for (bytes, reason) in [
        (envelope("z", "y", ""), DropReason::Transit),
        (envelope("a", "z", r#","ttl":65"#), DropReason::TtlTooLarge),
        (envelope("a", "z", r#","ttl":-1"#), DropReason::Malformed),
        (envelope("a", "z", r#","ttl":8,"ttl":8"#), DropReason::Malformed),
        (envelope("a", "z", r#","to":{"realm":"a","path":"x.accepts.y"}"#), DropReason::Malformed),
        (legacy.to_owned(), DropReason::Malformed),
        ("{".to_owned(), DropReason::Malformed),
        (String::new(), DropReason::Malformed),
    ] {
        let before = router.status().counters;
        fixture.publish("a", bytes.clone()).await;
        let dropped = before.total_dropped() + 1;
        let after = wait_for(&router, |status| status.counters.total_dropped() == dropped).await;
        assert_eq!(after.counters.dropped(reason), before.dropped(reason) + 1, "{bytes}");
    }
    let counters = router.status().counters;
    assert_eq!((counters.received, counters.up, counters.down, counters.delivered), (8, 0, 0, 0));
}

#[tokio::test]
async fn missing_neighbour_is_reported_until_it_recovers() {
    let fixture = Fixture::new();
    let router = fixture.router(routes("a", "root", &[])).await;
    for count in 1..=3 {
        fixture.publish("a", envelope("a", "z", "")).await;
        let status =
            wait_for(&router, |s| s.counters.dropped(DropReason::NoResponders) == count).await;
        assert_eq!(status.failing.len(), 1);
        assert_eq!(status.failing[0].neighbour, Some(realm("root")));
        assert_eq!(status.failing[0].error, ErrorKind::NoResponders);
        assert_eq!(status.failing[0].failures, count);
    }
    let mut inbox = fixture.subscribe(Topic::route_inbox(&realm("root"), Shard::default())).await;
    fixture.publish("a", envelope("a", "z", "")).await;
    next_text(&mut inbox).await;
    let status = wait_for(&router, |status| status.queued == 0).await;
    assert_eq!((status.failing, status.counters.up), (vec![], 1));
}

#[tokio::test]
async fn slow_neighbour_has_bounded_queue_and_blocks_no_others() {
    let fixture = Fixture::new();
    let transport = FaultyTransport::new(fixture.connect("router"));
    let slow = Topic::route_inbox(&realm("a.slow"), Shard::default());
    transport.block(slow.clone());
    let options = RouterOptions { max_queued_per_neighbour: 3, ..RouterOptions::default() };
    let tree = routes("a", "-", &["a.slow", "a.fast"]);
    let router = RouterBridge::start(transport.connection(), tree, options).await.unwrap();
    let mut fast = fixture.subscribe(Topic::route_inbox(&realm("a.fast"), Shard::default())).await;
    for _ in 0..10 {
        fixture.publish("a", envelope("a", "a.slow", "")).await;
        fixture.publish("a", envelope("a", "a.fast", "")).await;
        next_text(&mut fast).await;
    }
    let status =
        wait_for(&router, |status| status.counters.received == 20 && status.counters.down == 10)
            .await;
    assert_eq!(status.queued, 3);
    let queued = u64::try_from(status.queued).unwrap();
    assert_eq!(status.counters.dropped(DropReason::QueueFull), 10 - queued);
    // The queued messages time out one after another.
    for _ in 0..queued {
        fixture.clock.wait_for_timers(1).await;
        fixture.clock.advance(Duration::from_secs(5)).await;
    }
    let status = wait_for(&router, |status| status.queued == 0).await;
    assert_eq!(status.queued_bytes, 0);
    assert_eq!(status.counters.dropped(DropReason::PublishFailed), queued);
    assert_eq!(status.failing[0].error, ErrorKind::TimedOut);
    assert_eq!(status.failing[0].failures, queued);
}

#[tokio::test]
async fn byte_limit_applies_across_neighbours() {
    let fixture = Fixture::new();
    let transport = FaultyTransport::new(fixture.connect("router"));
    let names = ["a.b", "a.c", "a.d"];
    for name in names {
        transport.block(Topic::route_inbox(&realm(name), Shard::default()));
    }
    let size = envelope("a", "a.b", r#","ttl":8"#).len();
    let options = RouterOptions { max_queued_bytes: 2 * size, ..RouterOptions::default() };
    let router = RouterBridge::start(transport.connection(), routes("a", "-", &names), options)
        .await
        .unwrap();
    for name in names {
        fixture.publish("a", envelope("a", name, r#","ttl":8"#)).await;
    }
    let status = wait_for(&router, |status| status.counters.received == 3).await;
    assert_eq!((status.queued, status.queued_bytes), (2, 2 * size));
    assert_eq!(status.counters.dropped(DropReason::QueueFull), 1);
}

#[tokio::test]
async fn close_flushes_queue_and_reports_losses() {
    let fixture = Fixture::new();
    let transport = FaultyTransport::new(fixture.connect("router"));
    let slow = Topic::route_inbox(&realm("a.b"), Shard::default());
    transport.block(slow.clone());
    let tree = || routes("a", "-", &["a.b"]);
    let mut inbox = fixture.subscribe(slow.clone()).await;
    for unblocked in [true, false] {
        let router = RouterBridge::start(transport.connection(), tree(), RouterOptions::default())
            .await
            .unwrap();
        for _ in 0..3 {
            fixture.publish("a", envelope("a", "a.b", "")).await;
        }
        wait_for(&router, |status| status.queued == 3).await;
        let closing = tokio::spawn(router.close(Duration::from_secs(2)));
        fixture.clock.wait_for_timers(2).await;
        if unblocked {
            transport.unblock();
            assert_eq!(closing.await.unwrap(), RouterReport { finished: 3, lost: 0 });
            for _ in 0..3 {
                next_text(&mut inbox).await;
            }
            transport.block(slow.clone());
        } else {
            fixture.clock.advance(Duration::from_secs(2)).await;
            assert_eq!(closing.await.unwrap(), RouterReport { finished: 0, lost: 3 });
        }
    }
}

#[tokio::test]
async fn ended_inbox_subscription_is_restored() {
    let fixture = Fixture::new();
    let transport = FaultyTransport::new(fixture.connect("router"));
    let router = RouterBridge::start(
        transport.connection(),
        routes("a", "-", &[]),
        RouterOptions::default(),
    )
    .await
    .unwrap();
    let mut mailbox = fixture.mailbox("a").await;
    transport.end_subscriptions();
    wait_for(&router, |status| !status.subscribed).await;
    fixture.clock.wait_for_timers(1).await;
    fixture.clock.advance(Duration::from_secs(1)).await;
    wait_for(&router, |status| status.subscribed).await;
    fixture.publish("a", envelope("z", "a", "")).await;
    next_text(&mut mailbox).await;
    assert_eq!(router.status().counters.interrupted, 1);
}

#[tokio::test]
async fn routers_share_inbox_through_queue_group() {
    let clock = Arc::new(ManualClock::new());
    let broker = InMemoryFilterBroker::new(clock);
    let connect = || broker.connect(Principal::Gateway { name: "g".parse().unwrap() });
    let start = || RouterBridge::start(connect(), routes("a", "-", &[]), RouterOptions::default());
    let one = start().await.unwrap();
    let other = start().await.unwrap();
    let transport = Arc::clone(connect().transport());
    let filter = MailboxKind::default().subject(&realm("a")).into();
    let mut mailbox = transport.subscribe(filter, SubscribeOptions::default()).await.unwrap();
    for _ in 0..20 {
        let inbox = Topic::route_inbox(&realm("a"), Shard::default());
        let message = Message::new(inbox, envelope("z", "a", ""));
        transport.publish(message, PublishOptions::default()).await.unwrap();
        next_text(&mut mailbox).await;
    }
    let received = one.status().counters.received + other.status().counters.received;
    assert_eq!(received, 20);
}

#[tokio::test]
async fn close_forwards_the_messages_in_the_inbox() {
    let fixture = Fixture::new();
    let router = fixture.router(routes("a", "-", &[])).await;
    let mut mailbox = fixture.mailbox("a").await;
    fixture.publish("a", envelope("b", "a", "")).await;
    router.close(Duration::from_secs(1)).await;
    assert!(crate::test_network::try_next(&mut mailbox).await.is_some());
}
