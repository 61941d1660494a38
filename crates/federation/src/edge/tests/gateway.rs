//! A running gateway on in-memory brokers.

use std::collections::HashMap;
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::guard::{Policy, PolicyDecision};
use mesh_core::port::{QueueGroup, Subscription};
use mesh_core::subject::Subject;
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use tokio::sync::Semaphore;

use super::*;
use crate::lease::{Notice, NoticeKind};
use crate::testing::{FaultyStore, StoreMode};
use crate::{MemoryKv, OsRandom, PendingRequests, RequestLimits, SharedReplayGuard};

const CHANGED_TOPIC: &str = "mx/1/acme.com/stock.emits.changed";
const NOTICE_TOPIC: &str = "mx/1/acme.com/stock.emits.lease-notice";

fn options() -> GatewayOptions {
    GatewayOptions::default()
}

fn with_rules(rules: EdgeRules) -> EdgeConfig {
    EdgeConfig { rules, ..config() }
}

fn subject(text: &str) -> Subject {
    Subject::new(text).unwrap()
}

/// Starts a gateway and returns it with the fault injectors of its backbone and local connections.
async fn faulty(network: &Network) -> (EdgeGateway, FaultyTransport, FaultyTransport) {
    let [backbone, local] =
        [&network.backbone, &network.local].map(|bus| FaultyTransport::new(bus.connect()));
    let gateway =
        EdgeGateway::start(config(), backbone.connection(), local.connection(), options());
    (gateway.await.unwrap(), backbone, local)
}

#[tokio::test]
async fn subscribes_only_to_its_own_exact_mailboxes() {
    let network = Network::new();
    let raw = || GatewayOptions { legacy_raw_mailbox: true, ..options() };
    let gateway = network.start(config(), raw()).await;
    let filters: Vec<_> =
        gateway.status().subscriptions.iter().map(|s| s.filter.to_string()).collect();
    let mailboxes = ["public.ingress.acme%2Ecom", "mx/in/1/acme.com/00", "public.ingress.acme.com"];
    let local = ["mx/1/acme.com/_reply.*", "mx/1/acme.com/_edge.emits.reply"];
    assert_eq!(filters, [&mailboxes[..], &local].concat());
    assert_eq!(network.backbone.subscriptions(), 3);
    // If a realm name needs no escaping, its raw and escaped mailboxes are the same, and the
    // gateway subscribes only once.
    let _plain = network.start(EdgeConfig::new(realm("acme")), raw()).await;
    assert_eq!(network.backbone.subscriptions(), 3 + 2);
}

#[tokio::test]
async fn failed_start_leaves_no_subscriptions() {
    let network = Network::new();
    let queue_group = QueueGroupMode::Named(QueueGroup::new("unsupported").unwrap());
    let backbone = network.backbone.connect();
    let local = network.local.connect();
    let result =
        EdgeGateway::start(config(), backbone, local, GatewayOptions { queue_group, ..options() });
    assert!(matches!(result.await, Err(GatewayError::Transport(_))));
    assert_eq!(network.resources().await, (0, 0, 0));
}

#[tokio::test]
async fn requests_complete_out_of_order_or_time_out_without_leaks() {
    for network in Network::all_variants() {
        let gateway = network.start(config(), options()).await;
        let mut requests = network.subscribe(COUNT_TOPIC).await;
        let mut peer = network.peer().await;
        let idle = network.resources().await;
        peer.send(command("1")).await;
        peer.send(command("2")).await;
        let first = next(&mut requests).await;
        let second = next(&mut requests).await;
        network.reply(&second, "2").await;
        assert_eq!(peer.outcome().await, "2");
        network.clock.advance(Duration::from_millis(4_999)).await;
        assert!(peer.try_next().await.is_none());
        network.clock.advance(Duration::from_millis(1)).await;
        assert_eq!(peer.outcome().await, TIMEOUT);
        network.reply(&first, "1").await;
        assert!(peer.try_next().await.is_none());
        assert_eq!((network.resources().await, gateway.status().in_flight), (idle, 0));

        peer.send(command("3")).await;
        drop((gateway, requests, peer));
        assert_eq!(network.resources().await, (0, 0, 0));
    }
}

/// Timed-out requests must not leak memory, subscriptions or timers.
#[tokio::test]
async fn ten_thousand_timeouts_leave_no_state() {
    const REQUESTS: usize = 10_000;
    let network = Network::new();
    let mut config = with_rules(rate_limited(1_000_000));
    config.rules.rate.total = None;
    (config.limits.pending, config.limits.pending_per_realm) = (REQUESTS, REQUESTS);
    let gateway = network.start(config, options()).await;
    let _silent = network.subscribe(COUNT_TOPIC).await;
    let peer = network.peer().await;
    let idle = network.resources().await;
    for n in 0..REQUESTS {
        peer.send_to(LEGACY, legacy_command("gone", &n.to_string())).await;
        while n % 500 == 499 && gateway.edge().pending() <= n {
            tokio::task::yield_now().await;
        }
    }
    network.clock.advance(5 * SECOND).await;
    gateway.edge().in_flight.idle().await;
    let EdgeStatus { pending, realms, counters, .. } = gateway.status();
    assert_eq!(
        (pending, realms, counters.timed_out, counters.replies_sent),
        (0, 0, 10_000, 10_000)
    );
    assert_eq!(network.resources().await, idle);
}

#[tokio::test]
async fn request_fails_immediately_if_reply_subscription_is_denied() {
    let network = Network::new();
    let local = network.restricted(&[], &["mx/1/acme.com/_reply.*"]);
    let options =
        GatewayOptions { reply_subscription: ReplySubscriptionMode::PerRequest, ..options() };
    let gateway = EdgeGateway::start(config(), network.backbone.connect(), local, options).await;
    let mut peer = network.peer().await;
    peer.send(command("1")).await;
    assert_eq!(peer.outcome().await, HANDLER_ERROR);
    assert_eq!(gateway.unwrap().status().counters.requests_failed, 1);
}

#[tokio::test]
async fn reply_is_retried_until_send_timeout() {
    let network = Network::new();
    let (gateway, backbone, _) = faulty(&network).await;
    let mut peer = network.peer().await;
    let _echo = network.serve_echo().await;
    let state = || (gateway.status().in_flight, gateway.status().counters.replies_failed);
    backbone.fail(MX.subject(&realm("shop")), ErrorKind::Disconnected);
    peer.send(command("1")).await;
    network.clock.advance(3 * SECOND).await;
    peer.send(command("2")).await;
    assert_eq!(state(), (2, 0));
    network.clock.advance(2 * SECOND).await;
    assert_eq!(state(), (1, 1));
    backbone.unblock();
    network.clock.advance(SECOND).await;
    assert!(text(&peer.next().await).contains("c-2"));
    assert_eq!((state(), peer.try_next().await), ((0, 1), None));
}

#[tokio::test]
async fn reply_is_not_retried_after_permanent_error() {
    for (error, replaced) in [(ErrorKind::Denied, 0), (ErrorKind::TooLarge, 1)] {
        let network = Network::new();
        let (gateway, backbone, _) = faulty(&network).await;
        let _echo = network.serve_echo().await;
        backbone.fail(MX.subject(&realm("shop")), error);
        network.peer().await.send(command("1")).await;
        let EdgeStatus { in_flight, counters, .. } = gateway.status();
        assert_eq!((in_flight, counters.replies_failed, counters.oversized), (0, 1, replaced));
    }
}

#[tokio::test]
async fn full_mailbox_does_not_block_other_realms() {
    let network = Network::new();
    let (gateway, backbone, _) = faulty(&network).await;
    let mut peer = network.peer().await;
    backbone.fail(MX.subject(&realm("evil")), ErrorKind::Full);
    // There are no responders, so the mailbox task replies to each of these itself.
    for n in 0..600 {
        peer.send(legacy_command("evil", &n.to_string())).await;
    }
    peer.send(command("1")).await;
    assert_eq!(peer.outcome().await, HANDLER_ERROR);
    assert_eq!(gateway.status().counters.replies_failed, 600 - 512);
    network.clock.advance(5 * SECOND).await;
    assert_eq!(gateway.status().counters.replies_failed, 600);
}

/// Returns a gateway configuration whose replay entries are in `store`.
fn with_store(network: &Network, rules: EdgeRules, store: &FaultyStore) -> EdgeConfig {
    let store = Arc::new(store.clone());
    let clock = Arc::new(network.clock.clone());
    let guard =
        SharedReplayGuard::new(store, config().realm, clock, &OsRandom::new(), <_>::default());
    with_rules(rules.async_guard(Mode::Enforce, guard))
}

fn store(network: &Network) -> FaultyStore {
    FaultyStore::new(&MemoryKv::new(Arc::new(network.clock.clone()), <_>::default()))
}

#[tokio::test]
async fn refused_requests_do_not_wait_for_the_store() {
    let network = Network::new();
    let store = store(&network);
    let rules = rate_limited(1).policy(PrefixDeny::new(["stock"]));
    store.set(StoreMode::Hangs);
    let _gateway = network.start(with_store(&network, rules, &store), options()).await;
    let mut peer = network.peer().await;
    for expected in [DENIED, RATE_LIMITED] {
        peer.send(command("1")).await;
        assert_eq!(peer.try_next().await.map(|reply| outcome(reply.payload())).unwrap(), expected);
    }
}

#[tokio::test]
async fn duplicate_gets_outcome_unknown_only_after_the_reply_window() {
    for restart in [false, true] {
        let network = Network::new();
        let store = store(&network);
        let start = || network.start(with_store(&network, EdgeRules::default(), &store), options());
        let mut gateway = start().await;
        let mut requests = network.subscribe(COUNT_TOPIC).await;
        let mut peer = network.peer().await;
        peer.send(command("1")).await;
        let request = next(&mut requests).await;
        network.clock.advance(4 * SECOND).await;
        if restart {
            drop(gateway);
            gateway = start().await;
        }
        peer.send(command("1")).await;
        network.reply(&request, "1").await;
        if !restart {
            assert_eq!(peer.outcome().await, "1");
        }
        network.clock.advance(Duration::from_millis(5_999)).await;
        assert!(peer.try_next().await.is_none());
        network.clock.advance(Duration::from_millis(1)).await;
        assert_eq!(peer.outcome().await, UNKNOWN);
        // After the window, the reply is immediate.
        peer.send(command("1")).await;
        assert_eq!(peer.outcome().await, UNKNOWN);
        assert_eq!(gateway.status().counters.requests_forwarded, u64::from(!restart));
    }
}

#[tokio::test]
async fn ended_subscription_is_reported_and_restored() {
    let network = Network::new();
    let (gateway, backbone, _) = faulty(&network).await;
    let mut peer = network.peer().await;
    backbone.end_subscriptions();
    run_until_idle().await;
    let status = gateway.status();
    assert!(
        !status.is_healthy()
            && status.subscriptions[0].last_error.is_some()
            && status.subscriptions[0].ended == 1
    );
    network.clock.advance(SECOND).await;
    assert!(gateway.status().is_healthy());
    peer.send(command("1")).await;
    assert_eq!(peer.outcome().await, HANDLER_ERROR);
}

#[tokio::test]
async fn message_refused_by_the_transport_is_undecodable_and_not_lost() {
    let network = Network::new();
    let (gateway, ..) = faulty(&network).await;
    let peer = network.peer().await;
    peer.send("refuse").await;
    run_until_idle().await;
    assert_eq!((gateway.status().guards.undecodable, gateway.status().lost()), (1, 0));
}

#[tokio::test]
async fn panicking_policy_affects_only_one_message() {
    #[derive(Debug)]
    struct Panicking;
    impl Policy for Panicking {
        fn decide(&self, inbound: &Inbound<'_>) -> PolicyDecision {
            assert_ne!(inbound.msg_id, Some("panic"));
            PolicyDecision::Allow
        }
    }
    let network = Network::new();
    let gateway =
        network.start(with_rules(EdgeRules::default().policy(Panicking)), options()).await;
    let mut peer = network.peer().await;
    let _echo = network.serve_echo().await;
    peer.send(command("panic")).await;
    peer.send(command("2")).await;
    assert_eq!((&*peer.outcome().await, gateway.status().counters.panicked), ("[1]", 1));
}

#[tokio::test]
async fn cleanup_reports_metrics_and_frees_replay_entries() {
    let recorder = DebuggingRecorder::new();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let network = Network::new();
    let gateway = network.start(config(), options()).await;
    let _echo = network.serve_echo().await;
    for id in ["1", "2", "2"] {
        network.peer().await.send(command(id)).await;
    }
    network.clock.advance(5 * SECOND).await;
    let mut values = HashMap::new();
    for (key, _, _, value) in recorder.snapshotter().snapshot().into_vec() {
        let labels: Vec<_> = key.key().labels().map(|label| label.value()).collect();
        assert_eq!(labels[..2], ["mesh_memory", "acme.com"]);
        let name = format!("{} {}", key.key().name(), labels[2..].join(" "));
        assert!(!name.contains("shop") && !name.contains("stock"), "{name}");
        values.insert(name.trim().replace("mesh.federation.", ""), value);
    }
    assert_eq!(values["received"], DebugValue::Counter(3));
    assert_eq!(values["requests forwarded"], DebugValue::Counter(2));
    assert_eq!(values["guard.refused replay"], DebugValue::Counter(1));
    assert_eq!(
        values["subscription.active backbone mx/in/1/acme.com/00"],
        DebugValue::Gauge(1.0.into())
    );
    assert!(matches!(&values["request.duration"], DebugValue::Histogram(all) if all.len() == 2));

    network.clock.advance(301 * SECOND).await;
    assert!(gateway.guard_counters().get("replay").unwrap().metrics.contains(&("entries", 0)));
}

#[tokio::test]
async fn reply_is_forwarded_once_to_the_replica_that_sent_the_request() {
    let network = Network::with_wildcards(true, true);
    let tables = [(); 2].map(|()| PendingRequests::new(RequestLimits::default()));
    let mut gateways = Vec::new();
    for table in &tables {
        let options = GatewayOptions { pending_requests: Some(table.clone()), ..options() };
        gateways.push(network.start(config(), options).await);
    }
    let sum = |field: fn(EdgeCounters) -> u64| -> u64 {
        gateways.iter().map(|gateway| field(gateway.status().counters)).sum()
    };
    let peer = network.peer().await;
    for n in 0..20 {
        let reply = tables[n / 10].register(&realm("shop"), &format!("c-{n}"), Profile::MxEnv1);
        peer.send(encoded(MsgType::Result, COUNT, &n.to_string())).await;
        assert_eq!(poll_now(reply.unwrap()).await, Some(Ok(Ok(json("[1]")))));
    }
    let forwarded = sum(|c| c.replies_to_replica);
    assert!(forwarded > 0 && sum(|c| c.replies_from_replica) == forwarded);
    peer.send(encoded(MsgType::Result, COUNT, "unmatched")).await;
    assert_eq!((sum(|c| c.replies_to_replica), sum(|c| c.replies_unmatched)), (forwarded + 1, 1));
    // A request on the replica subject is not executed.
    network.publish("mx/1/acme.com/_edge.emits.reply", command("1")).await;
    run_until_idle().await;
    assert_eq!((sum(|c| c.replies_unmatched), sum(|c| c.requests_forwarded)), (3, 0));
}

#[tokio::test]
async fn reply_forwarding_and_loss_notices_can_be_disabled() {
    let network = Network::new();
    let options = GatewayOptions { forward_replies: false, notify_sinks: false, ..options() };
    let gateway = network.start(config(), options).await;
    let mut published = network.subscribe("mx/1/acme.com/_edge.emits.reply").await;
    let mut notices = network.subscribe(NOTICE_TOPIC).await;
    let peer = network.peer().await;
    for message in
        [encoded(MsgType::Result, COUNT, "1"), event(CHANGED, "2", "1"), event(CHANGED, "2", "1")]
    {
        peer.send(message).await;
    }
    network.clock.advance(5 * SECOND).await;
    assert_eq!((try_next(&mut published).await, try_next(&mut notices).await), (None, None));
    let counters = gateway.status().counters;
    assert_eq!((counters.replies_unmatched, counters.loss_notifications_failed), (1, 1));
}

async fn next_notice(notices: &mut Subscription) -> Option<NoticeKind> {
    let notice = Notice::parse(&json(text(&try_next(notices).await?))).unwrap();
    assert_eq!((notice.source.as_str(), notice.sink.as_str()), ("orders.emits.sold", CHANGED));
    Some(notice.kind)
}

#[tokio::test]
async fn sink_is_notified_of_events_refused_by_its_gateway() {
    let network = Network::new();
    let gateway = network.start(with_rules(rate_limited(2)), options()).await;
    let mut notices = network.subscribe(NOTICE_TOPIC).await;
    let peer = network.peer().await;
    for id in ["1", "2", "3", "4", "5"] {
        peer.send(event(CHANGED, id, "1")).await;
    }
    for expected in [None, Some(NoticeKind::Missed(3)), None] {
        assert_eq!(next_notice(&mut notices).await, expected);
        network.clock.advance(5 * SECOND).await;
    }
    // An event with a repeated ID may be a duplicate, so it is reported as `Missed(0)`. Shutdown
    // sends the outstanding notice.
    peer.send(event(CHANGED, "1", "1")).await;
    gateway.close(SECOND).await;
    assert_eq!(next_notice(&mut notices).await, Some(NoticeKind::Missed(0)));
}

#[tokio::test]
async fn loss_notice_is_sent_after_local_bus_recovers() {
    let network = Network::new();
    let (gateway, _, local) = faulty(&network).await;
    let peer = network.peer().await;
    let mut notices = network.subscribe(NOTICE_TOPIC).await;
    local.fail(subject(CHANGED_TOPIC), ErrorKind::TooLarge);
    local.fail(subject(NOTICE_TOPIC), ErrorKind::Disconnected);
    peer.send(event(CHANGED, "1", "1")).await;
    network.clock.advance(10 * SECOND).await;
    local.unblock();
    network.clock.advance(5 * SECOND).await;
    assert_eq!(next_notice(&mut notices).await, Some(NoticeKind::Missed(1)));
    let counters = gateway.status().counters;
    assert_eq!(
        (
            counters.events_failed,
            counters.loss_notifications_sent,
            counters.loss_notifications_failed
        ),
        (1, 1, 0)
    );
}

#[tokio::test]
async fn close_completes_requests_until_its_timeout() {
    for network in Network::all_variants() {
        let gateway = network.start(config(), options()).await;
        let mut requests = network.subscribe(COUNT_TOPIC).await;
        let mut peer = network.peer().await;
        peer.send(command("1")).await;
        peer.send(command("2")).await;
        let (report, ()) = tokio::join!(gateway.close(SECOND), async {
            let first = next(&mut requests).await;
            peer.send(command("too-late")).await;
            network.reply(&first, "1").await;
            network.clock.advance(SECOND).await;
        });
        assert_eq!((report.finished, report.timed_out, report.abandoned), (1, 1, 0));
        assert_eq!([peer.outcome().await, peer.outcome().await], ["1", TIMEOUT]);
        assert!(peer.try_next().await.is_none() && !gateway.status().is_healthy());
        assert_eq!(gateway.close(SECOND).await, EdgeReport::default());
        drop((requests, peer));
        assert_eq!(network.resources().await, (0, 0, 0));
    }
}

#[tokio::test]
async fn close_handles_buffered_messages_in_order() {
    let network = Network::new();
    let gateway = network.start(with_rules(rate_limited(1_000)), options()).await;
    let mut events = network.subscribe(CHANGED_TOPIC).await;
    let peer = network.peer().await;
    // This exceeds both the concurrency limit and tokio's task budget.
    let send = async {
        for n in (0..500).map(|n| n.to_string()) {
            peer.send_to(MX, event(CHANGED, &n, &n)).await;
        }
    };
    tokio::task::coop::unconstrained(send).await;
    assert_eq!(gateway.close(SECOND).await.abandoned, 0);
    for n in 0..500 {
        assert_eq!(text(&next(&mut events).await), n.to_string());
    }
}

/// Blocks the message with the ID `slow` until it gets a permit.
#[derive(Debug)]
struct Blocking(Arc<Semaphore>);

#[async_trait]
impl AsyncGuard for Blocking {
    fn name(&self) -> &'static str {
        "blocking"
    }

    fn stage(&self) -> Stage {
        Stage::Security
    }

    async fn check(&self, incoming: &IncomingMessage<'_>, _: Now) -> GuardResult {
        if incoming.inbound().msg_id == Some("slow") {
            self.0.acquire().await.unwrap().forget();
        }
        GuardResult::Pass
    }
}

/// Starts a gateway whose [`Blocking`] guard holds an event with the body `1`.
async fn blocked(
    network: &Network,
    options: GatewayOptions,
) -> (EdgeGateway, Peer, Arc<Semaphore>) {
    let gate = Arc::new(Semaphore::new(0));
    let rules = EdgeRules::default().async_guard(Mode::Enforce, Blocking(Arc::clone(&gate)));
    let gateway = network.start(with_rules(rules), options).await;
    let peer = network.peer().await;
    peer.send(event(CHANGED, "slow", "1")).await;
    (gateway, peer, gate)
}

#[tokio::test]
async fn messages_that_wait_for_a_guard_do_not_block_the_mailbox() {
    let network = Network::new();
    let options = GatewayOptions { concurrency: 1.try_into().unwrap(), ..options() };
    let (_gateway, mut peer, _gate) = blocked(&network, options).await;
    peer.send(command("1")).await;
    assert_eq!(peer.outcome().await, HANDLER_ERROR);
}

#[tokio::test]
async fn events_are_ordered_per_component() {
    let network = Network::new();
    let (gateway, peer, gate) = blocked(&network, options()).await;
    let mut events = network.subscribe(CHANGED_TOPIC).await;
    // The duplicate is refused and leaves the middle of the queue.
    for (id, body) in [("b", "2"), ("b", "0"), ("c", "3")] {
        peer.send(event(CHANGED, id, body)).await;
    }
    peer.send(event("other.emits.a", "d", "4")).await;
    assert_eq!(gateway.status().counters.events_forwarded, 1);
    gate.add_permits(1);
    for body in ["1", "2", "3"] {
        assert_eq!(text(&next(&mut events).await), body);
    }
}

#[tokio::test]
async fn queued_event_times_out_and_can_be_retried() {
    let network = Network::new();
    let (gateway, peer, gate) = blocked(&network, options()).await;
    let mut events = network.subscribe(CHANGED_TOPIC).await;
    peer.send(event(CHANGED, "b", "2")).await;
    network.clock.advance(options().send_timeout).await;
    assert_eq!(gateway.status().counters.events_failed, 1);
    gate.add_permits(1);
    peer.send(event(CHANGED, "b", "3")).await;
    for body in ["1", "3"] {
        assert_eq!(text(&next(&mut events).await), body);
    }
}

#[tokio::test]
async fn queued_events_are_bounded_and_block_neither_requests_nor_close() {
    let network = Network::new();
    let concurrency = 2.try_into().unwrap();
    let buffer = 8.try_into().unwrap();
    let options = GatewayOptions { concurrency, buffer, ..options() };
    let (gateway, mut peer, _gate) = blocked(&network, options).await;
    let _echo = network.serve_echo().await;
    for n in 0..10 {
        peer.send(event(CHANGED, &format!("e-{n}"), "2")).await;
        peer.send(command(&n.to_string())).await;
        assert_eq!(peer.outcome().await, "[1]");
    }
    assert_eq!(gateway.status().counters.events_failed, 2);
    assert_eq!(gateway.close(Duration::ZERO).await.abandoned, 1 + 8);
    assert_eq!(gateway.status().waiting, 0);
}

#[tokio::test]
async fn mailbox_overflow_is_counted_and_reported_to_watches() {
    let network = Network::new();
    let pending_requests = PendingRequests::new(RequestLimits::default());
    let gaps = tokio::sync::watch::Sender::default();
    let _sink = pending_requests.register_sink(realm("shop"), "watch.emits.event", gaps.clone());
    let concurrency = 1.try_into().unwrap();
    let buffer = 2.try_into().unwrap();
    let options = GatewayOptions {
        concurrency,
        buffer,
        pending_requests: Some(pending_requests),
        ..options()
    };
    let local = FaultyTransport::new(network.local.connect());
    local.block(subject(COUNT_TOPIC));
    let gateway =
        EdgeGateway::start(config(), network.backbone.connect(), local.connection(), options);
    let gateway = gateway.await.unwrap();
    let peer = network.peer().await;
    peer.send(command("1")).await;
    for _ in 0..5 {
        peer.send("{}").await;
    }
    local.unblock();
    run_until_idle().await;
    assert_eq!(gateway.status().lost(), 3);
    assert!(gaps.borrow().count > 0 && gateway.status().is_healthy());
}

#[tokio::test]
async fn backbone_is_served_while_the_second_one_stalls_and_fails() {
    let network = Network::new();
    let _echo = network.serve_echo().await;
    let mut peer = network.peer().await;
    let idle = network.resources().await;
    let second = FaultyTransport::new(Network::new().backbone.connect());
    let mailbox = MX.subject(&realm("acme.com"));
    second.block(mailbox.clone());
    let options = GatewayOptions { also_listen: Some(second.connection()), ..options() };
    let backbone = network.backbone.connect();
    let start =
        tokio::spawn(EdgeGateway::start(config(), backbone, network.local.connect(), options));
    run_until_idle().await;
    peer.send(command("while stalled")).await;
    assert_eq!(peer.outcome().await, "[1]");

    second.unblock();
    second.fail(mailbox, ErrorKind::Denied);
    peer.send_to(MX, command("in transit")).await;
    assert!(start.await.unwrap().unwrap_err().to_string().contains("second backbone"));
    assert_eq!(peer.outcome().await, "[1]");
    assert_eq!(network.resources().await, idle);
}
