//! Event delivery: encoding, ordering, slow sinks and reporting of lost events.

use std::collections::BTreeSet;

use mesh_core::message::Message;
use mesh_core::permissions::{Permissions, Rules};
use mesh_core::port::{Connection, ErrorKind};
use mesh_core::subject::Filter;

use super::*;

#[tokio::test]
async fn event_reaches_each_sink_in_its_profile_with_exact_body() {
    let fixture = Fixture::new();
    let _facade = facade(&fixture).await;
    let mut new = fixture.mailbox("shop", Profile::MxEnv1).await;
    let mut old = fixture.mailbox("old.example", Profile::Matrix3).await;
    subscribe(&fixture, mx("shop"), STOCK).await;
    let other =
        r#"{"sourceTopic": "mx/1/home/stock.emits.changed", "sinkPath": "door.emits.stock"}"#;
    subscribe(&fixture, mx("shop"), other).await;
    subscribe(&fixture, legacy("old.example"), STOCK).await;
    let body = r#"{"n": 1e400, "a" :1.0,"m":12345678901234567890123}"#;
    fixture.emit(SOURCE, body).await;
    let mut received = new.drain().await;
    received.sort_by(|a, b| a.path.cmp(&b.path));
    let paths: Vec<_> = received.iter().map(|received| &*received.path).collect();
    assert_eq!(paths, ["door.emits.stock", "window.emits.stock"]);
    let ids: Vec<Value> = received
        .iter()
        .map(|received| {
            assert_eq!(received.body, body);
            let envelope: Value =
                serde_json::from_str(&received.envelope.replace("1e400", "1")).unwrap();
            assert_eq!(envelope["msgType"], "Evt");
            assert_eq!(envelope["from"]["path"], "stock.emits.changed");
            assert_eq!(envelope["to"]["realm"], "shop");
            assert_eq!(envelope["timestamp"], START);
            envelope["msgId"].clone()
        })
        .collect();
    assert_ne!(ids[0], ids[1]);
    let received = old.drain().await;
    assert_eq!(received.len(), 1);
    assert_eq!((&*received[0].path, &*received[0].body), ("window.emits.stock", body));
    let envelope: Value =
        serde_json::from_str(&received[0].envelope.replace("1e400", "1")).unwrap();
    assert_eq!(envelope["toPath"], "window.emits.stock");
    assert!(envelope.get("msgType").is_none() && envelope.get("replyToRealm").is_none());
}

#[tokio::test]
async fn events_keep_their_order() {
    let fixture = Fixture::new();
    let _facade = facade(&fixture).await;
    let mut shop = fixture.mailbox("shop", Profile::MxEnv1).await;
    subscribe(&fixture, mx("shop"), STOCK).await;
    for n in 0..300 {
        fixture.emit(SOURCE, &n.to_string()).await;
    }
    let expected: Vec<_> = (0..300).map(|n: u32| n.to_string()).collect();
    assert_eq!(shop.bodies().await, expected);
}

#[tokio::test]
async fn trace_id_is_forwarded_in_mxenv1_only() {
    let fixture = Fixture::new();
    let _facade = facade(&fixture).await;
    let mut new = fixture.mailbox("shop", Profile::MxEnv1).await;
    let mut old = fixture.mailbox("old", Profile::Matrix3).await;
    subscribe(&fixture, mx("shop"), STOCK).await;
    subscribe(&fixture, legacy("old"), STOCK).await;
    let trace = "4bf92f3577b34da6a3ce929d0e0e4736";
    let parent = format!("00-{trace}-00f067aa0ba902b7-01");
    fixture.emit_with(SOURCE, "1", ("traceparent", &parent)).await;
    let envelope: Value = serde_json::from_str(&new.drain().await[0].envelope).unwrap();
    assert_eq!(envelope["traceId"], trace);
    assert!(!old.drain().await[0].envelope.contains("trace"));
    fixture.emit_with(SOURCE, "1", ("traceparent", "00-\u{e9}-x")).await;
    assert!(!new.drain().await[0].envelope.contains("trace"));
}

async fn start_on(
    fixture: &Fixture,
    backbone: Connection,
    outbox: OutboxLimits,
) -> FederationFacade {
    let options =
        FederationOptions { outbox, listed: listed("peer"), ..FederationOptions::default() };
    FederationFacade::start(&fixture.host("g1"), backbone, options).await.unwrap()
}

#[tokio::test]
async fn slow_sink_is_isolated_and_notified_of_missed_events() {
    let fixture = Fixture::new();
    let backbone = FaultyTransport::new(fixture.connect());
    backbone.block(mailbox("slow", Profile::MxEnv1));
    let outbox = OutboxLimits { per_realm: 3, ..OutboxLimits::default() };
    let facade = start_on(&fixture, backbone.connection(), outbox).await;
    let mut slow = fixture.mailbox("slow", Profile::MxEnv1).await;
    let mut fast = fixture.mailbox("fast", Profile::MxEnv1).await;
    subscribe(&fixture, mx("slow"), STOCK).await;
    subscribe(&fixture, mx("fast"), STOCK).await;
    for n in 0..10 {
        fixture.emit(SOURCE, &n.to_string()).await;
    }
    assert_eq!(fast.bodies().await.len(), 10);
    assert_eq!(slow.bodies().await.len(), 0);
    let status = facade.status();
    assert_eq!((status.queued, status.queued_realms, status.counts.queue_full), (4, 1, 7));
    backbone.unblock();
    let received = slow.drain().await;
    assert_eq!(events(&received), ["0", "1", "2"]);
    assert_eq!(notices(&received), [NoticeKind::Missed(7)]);
    assert_eq!(received[3].path, "window.emits.lease-notice");
    fixture.emit(SOURCE, "10").await;
    assert_eq!(slow.bodies().await, ["10"]);
    let status = facade.status();
    assert_eq!((status.queued, status.counts.forwarded, status.counts.notices), (0, 15, 1));
}

#[tokio::test]
async fn slow_sink_cannot_use_the_whole_byte_limit() {
    let fixture = Fixture::new();
    let backbone = FaultyTransport::new(fixture.connect());
    backbone.block(mailbox("slow", Profile::MxEnv1));
    let outbox = OutboxLimits { bytes: 4_000, bytes_per_realm: 1_000, ..OutboxLimits::default() };
    let facade = start_on(&fixture, backbone.connection(), outbox).await;
    let mut fast = fixture.mailbox("fast", Profile::MxEnv1).await;
    subscribe(&fixture, mx("slow"), STOCK).await;
    subscribe(&fixture, mx("fast"), STOCK).await;
    let large = format!("\"{}\"", "x".repeat(498));
    let mut count = 0;
    for _ in 0..20 {
        fixture.emit(SOURCE, &large).await;
        count += events(&fast.drain().await).len();
    }
    assert_eq!(count, 20);
    assert_eq!(facade.status().counts.queue_full, 18);
}

#[tokio::test]
async fn unlisted_realms_share_limits_that_do_not_apply_to_a_listed_realm() {
    let limits = OutboxLimits::default();
    for outbox in [OutboxLimits { bytes: 1, ..limits }, OutboxLimits { total: 18, ..limits }] {
        let fixture = Fixture::new();
        let backbone = FaultyTransport::new(fixture.connect());
        let facade = start_on(&fixture, backbone.connection(), outbox).await;
        let mut peer = fixture.mailbox("peer", Profile::MxEnv1).await;
        for name in (0..17).map(|n| format!("r{n}")) {
            backbone.block(mailbox(&name, Profile::MxEnv1));
            subscribe(&fixture, mx(&name), STOCK).await;
        }
        subscribe(&fixture, mx("peer"), STOCK).await;
        for body in ["1", "2", "3"] {
            fixture.emit(SOURCE, body).await;
        }
        assert_eq!(peer.bodies().await, ["1", "2", "3"]);
        assert!(facade.status().counts.queue_full >= 33);
    }
}

#[tokio::test]
async fn unconfirmed_events_are_limited_for_each_sink_and_for_all_unlisted_ones() {
    let large = format!("\"{}\"", "x".repeat(400 << 10));
    // The sinks, the events, and how many messages may be unconfirmed.
    for (sinks, body, events, unconfirmed) in [
        (1, "1", 300, 256),
        (2, "1", 300, 512),
        (9, "1", 300, 2_048),
        (1, &*large, 3, 2),
        (25, &*large, 2, 40),
    ] {
        let fixture = Fixture::new();
        let backbone = FaultyTransport::new(fixture.connect());
        backbone.delay_results(Duration::from_secs(1));
        let _facade = start_on(&fixture, backbone.connection(), OutboxLimits::default()).await;
        for name in (0..sinks).map(|n| format!("r{n}")) {
            subscribe(&fixture, mx(&name), STOCK).await;
        }
        for _ in 0..events {
            fixture.emit(SOURCE, body).await;
        }
        assert_eq!(backbone.attempts().len(), unconfirmed, "{sinks} sinks");
    }
}

#[tokio::test]
async fn failed_window_is_resent_in_order_unless_it_was_overtaken() {
    use ErrorKind::{Disconnected, NoResponders, TooLarge};
    use NoticeKind::Missed;
    // The results of the first attempts of the events 0 to 3. The last waits for a connection.
    for (errors, arrived, missed) in [
        ([None, Some(Disconnected), Some(Disconnected)], "0123", None),
        ([Some(NoResponders); 3], "0123", None),
        ([Some(NoResponders), None, Some(NoResponders)], "123", Some(Missed(1))),
        ([Some(Disconnected), None, None], "123", Some(Missed(0))),
        ([Some(Disconnected), Some(TooLarge), Some(Disconnected)], "0123", None),
        ([Some(TooLarge), Some(Disconnected), Some(Disconnected)], "123", Some(Missed(1))),
    ] {
        let fixture = Fixture::new();
        let backbone = FaultyTransport::new(fixture.connect());
        backbone.delay_results(Duration::from_secs(1));
        let _facade = start_on(&fixture, backbone.connection(), OutboxLimits::default()).await;
        let mut shop = fixture.mailbox("shop", Profile::MxEnv1).await;
        subscribe(&fixture, mx("shop"), STOCK).await;
        for (number, error) in errors.into_iter().enumerate() {
            error.map(|kind| backbone.fail(mailbox("shop", Profile::MxEnv1), kind));
            fixture.emit(SOURCE, &number.to_string()).await;
            backbone.unblock();
        }
        backbone.block(mailbox("shop", Profile::MxEnv1));
        fixture.emit(SOURCE, "3").await;
        fixture.advance(1).await;
        backbone.unblock();
        fixture.advance(10).await;

        let received = shop.drain().await;
        assert_eq!(events(&received).concat(), arrived, "{errors:?}");
        assert_eq!(notices(&received), Vec::from_iter(missed), "{errors:?}");
        let id = |it: &Message| {
            serde_json::from_slice::<Value>(it.payload()).unwrap()["msgId"].to_string()
        };
        let ids = BTreeSet::from_iter(backbone.attempts().iter().map(id));
        assert_eq!(ids.len(), 4 + usize::from(missed.is_some()), "a retry has a new ID");
    }
}

#[tokio::test]
async fn absent_sink_is_probed_with_one_event_at_a_time() {
    let fixture = Fixture::new();
    let backbone = FaultyTransport::new(fixture.connect());
    backbone.delay_results(Duration::from_secs(1));
    let _facade = start_on(&fixture, backbone.connection(), OutboxLimits::default()).await;
    subscribe(&fixture, mx("gone"), STOCK).await;
    for _ in 0..100 {
        fixture.emit(SOURCE, "1").await;
    }
    fixture.advance(50).await;
    assert!((101..=150).contains(&backbone.attempts().len()), "{}", backbone.attempts().len());
}

#[tokio::test]
async fn denied_sink_loses_its_lease_unless_listed_and_does_not_affect_others() {
    let fixture = Fixture::new();
    let backbone = FaultyTransport::new(fixture.connect());
    backbone.fail(mailbox("denied", Profile::MxEnv1), ErrorKind::Denied);
    backbone.fail(mailbox("peer", Profile::MxEnv1), ErrorKind::Denied);
    let facade = start_on(&fixture, backbone.connection(), OutboxLimits::default()).await;
    let mut fast = fixture.mailbox("fast", Profile::MxEnv1).await;
    subscribe(&fixture, mx("denied"), STOCK).await;
    subscribe(&fixture, mx("peer"), STOCK).await;
    subscribe(&fixture, mx("fast"), STOCK).await;
    for n in 0..5 {
        fixture.emit(SOURCE, &n.to_string()).await;
    }
    assert_eq!(fast.bodies().await.len(), 5);
    let counts = facade.status().counts;
    assert_eq!((counts.forwarded, counts.undelivered, counts.ended), (5, 6, 1));
    // The notices fail for the same reason.
    assert_eq!((counts.notices, counts.notices_lost), (0, 7));
    assert_eq!(facade.status().queued, 0);
}

#[tokio::test]
async fn publish_is_retried_until_the_deadline() {
    let fixture = Fixture::new();
    let backbone = FaultyTransport::new(fixture.connect());
    backbone.fail(mailbox("shop", Profile::MxEnv1), ErrorKind::Disconnected);
    let facade = start_on(&fixture, backbone.connection(), OutboxLimits::default()).await;
    subscribe(&fixture, mx("shop"), STOCK).await;
    fixture.emit(SOURCE, "1").await;
    fixture.advance(20).await;
    assert_eq!((facade.status().queued, facade.status().counts.undelivered), (1, 0));
    fixture.advance(20).await;
    assert_eq!(facade.status().counts.undelivered, 1);
    // A `missed` notice is being retried, and `close` adds an `ended` notice.
    let report = facade.close(Duration::ZERO).await;
    assert_eq!(report.discarded, 2);
}

#[tokio::test]
async fn absent_sink_receives_recent_events_and_the_number_of_older_ones() {
    let fixture = Fixture::new();
    let facade = facade(&fixture).await;
    let hour = STOCK.replace('{', r#"{"leaseMs": 3600000,"#);
    subscribe(&fixture, mx("shop"), &hour).await;
    let gone = subscribe(&fixture, mx("gone"), &hour).await;
    for body in ["1", "2", "3"] {
        fixture.emit(SOURCE, body).await;
    }
    // The first notices fail too.
    fixture.advance(100).await;
    fixture.emit(SOURCE, "4").await;
    fixture.request(UNSUBSCRIBE, Some(mx("gone")), &by_id(&gone)).await.unwrap();

    let mut shop = fixture.mailbox("shop", Profile::MxEnv1).await;
    fixture.advance(100).await;
    let received = shop.drain().await;
    assert_eq!((events(&received), notices(&received)), (vec!["4"], vec![NoticeKind::Missed(3)]));
    assert_eq!(facade.status().queued, 0);
}

#[tokio::test]
async fn close_does_not_wait_for_an_absent_sink() {
    let fixture = Fixture::new();
    let facade = facade(&fixture).await;
    subscribe(&fixture, mx("gone"), STOCK).await;
    fixture.emit(SOURCE, "1").await;
    let closing = tokio::spawn(facade.close(Duration::from_secs(10)));
    fixture.advance(3).await;
    assert!(closing.is_finished());
}

#[tokio::test]
async fn invalid_and_oversized_events_are_reported() {
    let fixture = Fixture::new();
    let outbox = OutboxLimits { bytes: 1_000, ..OutboxLimits::default() };
    let facade = start_on(&fixture, fixture.connect(), outbox).await;
    let mut shop = fixture.mailbox("shop", Profile::MxEnv1).await;
    subscribe(&fixture, mx("shop"), STOCK).await;
    let deep = format!("{}{}", "[".repeat(128), "]".repeat(128));
    for body in ["not json", r#""\ud800""#, &deep, &format!("\"{}\"", "x".repeat(1_000))] {
        fixture.emit(SOURCE, body).await;
        let received = shop.drain().await;
        assert_eq!(
            (events(&received).len(), notices(&received)),
            (0, vec![NoticeKind::Missed(1)]),
            "{body}"
        );
    }
    let counts = facade.status().counts;
    assert_eq!((counts.invalid_events, counts.queue_full), (3, 1));
    let within_limit = format!("\"{}\"", "x".repeat(900));
    fixture.emit(SOURCE, &within_limit).await;
    fixture.emit(SOURCE, &within_limit).await;
    assert_eq!(shop.bodies().await, [within_limit.clone(), within_limit]);
}

#[tokio::test]
async fn revoked_source_ends_its_leases() {
    let fixture = Fixture::new();
    let facade = start_on(&fixture, fixture.connect(), OutboxLimits::default()).await;
    let mut shop = fixture.mailbox("shop", Profile::MxEnv1).await;
    subscribe(&fixture, mx("shop"), STOCK).await;
    let topic = Filter::new("mx/1/home/stock.emits.changed").unwrap();
    let restricted = Permissions {
        subscribe: Rules::allow_all().with_denied([topic]),
        ..Permissions::allow_all()
    };
    fixture.bus.set_permissions(&gateway("g1"), &restricted);
    let received = shop.drain().await;
    assert_eq!(notices(&received), [NoticeKind::Ended(EndReason::SourceGone)]);
    let status = facade.status();
    assert_eq!((status.leases, status.sources), (0, 0));
    // A new subscription fails immediately.
    let error = fixture.request(SUBSCRIBE, Some(mx("shop")), STOCK).await.unwrap_err();
    assert_eq!(error.code, "MX.EDGE.POLICY_DENIED");
    run_until_idle().await;
    assert_eq!((facade.status().leases, facade.status().sources), (0, 0));
}

#[tokio::test]
async fn source_interruption_is_reported() {
    let fixture = Fixture::new();
    let local = FaultyTransport::new(fixture.host("g1").local().clone());
    let host =
        crate::ComponentHost::new(realm("home"), local.connection(), crate::HostOptions::default());
    let options = FederationOptions::default();
    let facade = FederationFacade::start(&host, fixture.connect(), options).await.unwrap();
    let mut shop = fixture.mailbox("shop", Profile::MxEnv1).await;
    subscribe(&fixture, mx("shop"), STOCK).await;
    local.end_subscriptions();
    run_until_idle().await;
    fixture.emit(SOURCE, "0").await;
    fixture.advance(1).await;
    let received = shop.drain().await;
    assert_eq!(notices(&received), [NoticeKind::Missed(0)]);
    fixture.emit(SOURCE, "1").await;
    assert_eq!(shop.bodies().await, ["1"]);
    assert_eq!(facade.status().counts.gaps, 1);
}

#[tokio::test]
async fn source_buffer_overflow_is_reported() {
    let fixture = Fixture::new();
    let buffer = std::num::NonZeroUsize::new(4).unwrap();
    let options = FederationOptions { buffer, ..FederationOptions::default() };
    let facade =
        FederationFacade::start(&fixture.host("g1"), fixture.connect(), options).await.unwrap();
    let mut shop = fixture.mailbox("shop", Profile::MxEnv1).await;
    subscribe(&fixture, mx("shop"), STOCK).await;
    let publisher = fixture.bus.connect(gateway("publisher"), Permissions::allow_all()).unwrap();
    let topic = mesh_core::mx::Topic::internal(&realm("home"), &path(SOURCE)).unwrap();
    for n in 0..50_u32 {
        let message = Message::new(topic.clone(), n.to_string());
        // Publishes without yielding to the facade.
        futures_util::FutureExt::now_or_never(publish(&publisher, message));
    }
    let received = shop.drain().await;
    let missed: u64 = notices(&received)
        .into_iter()
        .map(|kind| match kind {
            NoticeKind::Missed(events) => events,
            other => panic!("{other:?}"),
        })
        .sum();
    assert!(missed > 0);
    assert_eq!(events(&received).len() as u64 + missed, 50);
    assert!(facade.status().counts.gaps > 0);
}
