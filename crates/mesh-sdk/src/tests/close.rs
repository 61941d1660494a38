use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::FutureExt as _;
use mesh_core::port::ConnectionState;

use super::*;

/// Returns `audit` with one run of `handler` in progress.
async fn running<W: Future<Output = HandlerResult> + Send + 'static>(
    handler: impl Fn(ReceivedEvent) -> W + Send + Sync + 'static,
) -> (Fixture, Broker) {
    let (fixture, audit) = Fixture::with_audit().await;
    let runs = listen(&audit, "mail.sent", attempt, handler).await;
    fixture.publish(()).await;
    runs.wait(1).await;
    (fixture, audit)
}

#[tokio::test]
async fn close_drains_running_handler_without_redelivery() {
    let gate = Gate::default();
    let (fixture, audit) = running(gate.handler()).await;
    let other = fixture.audit().build().unwrap();
    let other_runs = listen(&other, "mail.sent", attempt, ok).await;
    let close = spawn_close(&audit, 60 * SECOND);
    fixture.advance(50 * SECOND).await;
    let health = audit.health();
    assert!(health.draining && health.is_connected() && !health.is_healthy(), "{health:?}");
    assert_eq!(
        health.subscriptions[&filter("mail.sent")].error().unwrap().kind(),
        ErrorKind::Closed
    );
    gate.open();
    assert_shutdown(close.await.unwrap(), 1, 0);
    fixture.advance(50 * SECOND).await;
    assert!(other_runs.read().is_empty());
    let health = audit.health();
    assert!(
        !health.draining && health.subscriptions.is_empty() && !health.is_healthy(),
        "{health:?}"
    );
    assert_shutdown(audit.close(SECOND).await, 0, 0);
}

#[tokio::test]
async fn close_releases_a_handler_that_misses_the_timeout() {
    let (fixture, audit) = running(hang).await;
    let close = spawn_close(&audit, SECOND);
    fixture.advance(SECOND).await;
    assert_shutdown(close.await.unwrap(), 0, 1);
    fixture.expect_redelivery().await;
}

#[tokio::test]
async fn cancelled_handler_uses_an_attempt_only_while_the_broker_is_open() {
    let gate = Gate::default();
    let wait = gate.handler();
    let cancelled = move |event| wait(event).map(|_: HandlerResult| Err(HandlerError::cancelled()));
    let (fixture, audit) = Fixture::with_audit().await;
    let store = Arc::clone(&audit.0.dedup_store);
    audit.subscribe("mail.sent", cancelled).await.unwrap();
    fixture.publish(()).await;
    fixture.run_until_idle().await;
    let close = spawn_close(&audit, 60 * SECOND);
    fixture.run_until_idle().await;
    gate.open();
    assert_shutdown(close.await.unwrap(), 0, 1);

    let successor = fixture.audit().dedup_store(store).build().unwrap();
    let cancelled = |_| ready(Err(HandlerError::cancelled()));
    let runs = listen(&successor, "mail.sent", attempt, cancelled).await;
    fixture.advance(SECOND).await;
    assert_eq!(runs.read(), ["#1", "#2"]);
}

#[tokio::test]
async fn close_keeps_its_timeout_after_the_subscription_has_ended() {
    let (fixture, audit) = running(hang).await;
    fixture.broker.disconnect(audit.principal());
    fixture.run_until_idle().await;
    let close = spawn_close(&audit, SECOND);
    fixture.advance(2 * SECOND).await;
    assert!(close.is_finished());
}

#[tokio::test]
async fn cancelled_close_still_completes() {
    let (fixture, audit) = running(hang).await;
    assert!(audit.close(SECOND).now_or_never().is_none());
    fixture.advance(SECOND).await;
    assert!(matches!(audit.health().connection, Some(ConnectionState::Closed)));
}

#[tokio::test]
async fn handler_can_close_its_own_broker_and_is_dropped() {
    let (fixture, audit) = Fixture::with_audit().await;
    let owned = audit.clone();
    let handler = move |_| {
        let owned = owned.clone();
        async move {
            owned.close(SECOND).await;
            Ok(())
        }
    };
    audit.subscribe("mail.sent", handler).await.unwrap();
    fixture.publish(()).await;
    fixture.advance(SECOND).await;
    assert_error(audit.handle("count", ok).await, "closed");
    assert_error(audit.subscribe("mail.lost", ok).await, "closed");
    assert_eq!(Arc::strong_count(&audit.0), 1);
}

#[tokio::test]
async fn closed_broker_refuses_operations_and_its_events_are_stored() {
    let (fixture, audit) = Fixture::with_audit().await;
    fixture.advance(SECOND).await;
    let mail = mail_builder(&fixture.broker).publish_timeout(Duration::MAX).build().unwrap();
    mail.publish("sent", &()).await.unwrap();
    mail.close(Duration::MAX).await;
    audit.close(SECOND).await;
    assert_error(mail.publish("sent", &()).await, "closed");
    assert_error(audit.subscribe("mail.sent", ok).await, "closed");
    assert_eq!(fixture.stored_events().await, 1);
}

#[tokio::test]
async fn tool_that_starts_during_close_is_not_listed() {
    let mail = Fixture::new().await.mail;
    mail.handle("send", ok).await.unwrap();
    let status = mail.0.tools.lock()[&tool_name("send")].clone().unwrap();
    let reservation = crate::serve::Reservation::new(&mail.0.tools, tool_name("late")).unwrap();
    mail.close(SECOND).await;
    assert!(reservation.commit(status).is_err() && mail.health().tools.is_empty());
}

#[tokio::test]
async fn waiting_event_is_requeued_immediately_on_close_or_drop() {
    // The event waits for a retry with the first pattern, and for a handler with the second.
    for (pattern, close) in [("mail.sent", true), ("mail.sent", false), ("mail.lost", true)] {
        let (fixture, audit, _) = Fixture::with_fake(&[Capability::DelayedNak], 16).await;
        audit.subscribe(pattern, failing(1, retry())).await.unwrap();
        fixture.publish(()).await;
        fixture.run_until_idle().await;
        if close {
            assert_shutdown(audit.close(30 * SECOND).await, 0, 1);
        }
        drop(audit);
        fixture.expect_redelivery().await;
    }
}

#[tokio::test]
async fn restarts_during_a_backlog_use_no_attempts() {
    let fixture = Fixture::new().await;
    let runs = Recorder::default();
    for number in 0..30 {
        fixture.publish(number).await;
    }
    for _ in 0..30 {
        let audit = fixture.audit().concurrency(1).build().unwrap();
        let gate = Gate::default();
        runs.listen(&audit, "mail.sent", attempt, gate.handler()).await;
        fixture.run_until_idle().await;
        let close = spawn_close(&audit, SECOND);
        fixture.run_until_idle().await;
        gate.open();
        assert_shutdown(close.await.unwrap(), 1, 0);
    }
    assert_eq!((runs.count("#1"), fixture.backlog().await), (30, (0, 0)));
}

#[tokio::test]
async fn event_waiting_for_a_permit_is_requeued_immediately_on_close() {
    let (fixture, audit, fake) = Fixture::with_fake(&[], 1).await;
    audit.subscribe("mail.lost", ok).await.unwrap();
    for _ in 0..3 {
        fixture.publish(()).await;
    }
    fixture.run_until_idle().await;
    listen(&audit, "mail.sent", attempt, hang).await.wait(1).await;
    let close = spawn_close(&audit, SECOND);
    fixture.run_until_idle().await;
    assert_eq!(fake.calls.count("nak"), 2);
    fixture.advance(2 * SECOND).await;
    assert_shutdown(close.await.unwrap(), 0, 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn close_returns_although_a_handler_blocks_its_thread() {
    let clock = Arc::new(mesh_transport_util::SystemClock::new());
    let broker = InMemoryDurableBroker::new(clock);
    let controller = broker.connect(controller(), Permissions::allow_all()).unwrap();
    let mail = mail_builder(&broker).build().unwrap();
    let fixture = Fixture { clock: ManualClock::new(), broker, controller, mail };
    fixture.create_consumer().await;
    let audit = fixture.audit().build().unwrap();
    let started = Arc::new(AtomicBool::new(false));
    let blocked = Arc::clone(&started);
    let blocking = move |event| {
        blocked.store(true, Ordering::Relaxed);
        while blocked.load(Ordering::Relaxed) {
            std::thread::yield_now();
        }
        ok(event)
    };
    audit.subscribe("mail.sent", blocking).await.unwrap();
    fixture.publish(()).await;
    while !started.load(Ordering::Relaxed) {
        tokio::task::yield_now().await;
    }
    let closed = tokio::time::timeout(30 * SECOND, audit.close(Duration::ZERO)).await;
    started.store(false, Ordering::Relaxed);
    assert_shutdown(closed.unwrap(), 0, 1);
}
