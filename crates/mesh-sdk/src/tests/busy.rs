//! Slow and hung handlers, and sharing work between replicas.

use super::*;

async fn publish_many(fixture: &Fixture, count: usize) {
    for number in 0..count {
        fixture.publish(number).await;
    }
}

/// Subscribes a handler that takes `duration`.
async fn listen_slowly(fixture: &Fixture, audit: &Broker, duration: Duration) -> Recorder {
    let clock = fixture.clock.clone();
    let handler = move |_| {
        let clock = clock.clone();
        async move {
            clock.sleep(duration).await;
            Ok(())
        }
    };
    listen(audit, "mail.sent", attempt, handler).await
}

#[tokio::test]
async fn timeout_is_a_failure_and_shows_in_health() {
    let fixture = Fixture::new().await;
    let manifest = "name = 'audit'\nversion = '1'\nconsumes = ['mail.>']\n\
        [delivery]\nmax_attempts = 2\nhandler_timeout = '5s'";
    let manifest = mesh_core::manifest::ModuleManifest::parse("audit.toml", manifest).unwrap();
    let audit = fixture.audit().manifest(&manifest).build().unwrap();
    let runs = listen(&audit, "mail.sent", attempt, hang).await;
    fixture.publish(()).await;
    fixture.advance(11 * SECOND).await;
    assert_eq!(
        (runs.read(), audit.health().timed_out_handlers),
        (vec!["#1".into(), "#2".into()], 2)
    );
    fixture.expect_dead_letter(DeadLetterReason::MaxAttempts, 2, "timed out after 5s").await;
}

#[tokio::test]
async fn hung_replica_releases_its_waiting_events_until_a_handler_finishes() {
    let (fixture, hung, fake) = Fixture::with_fake(&[], 2).await;
    listen(&hung, "mail.sent", attempt, hang).await;
    publish_many(&fixture, 600).await;
    fixture.run_until_idle().await;
    let healthy = fixture.audit().build().unwrap();
    let runs = listen(&healthy, "mail.sent", attempt, ok).await;
    fixture.advance(29 * SECOND).await;
    assert_eq!((runs.read().len(), hung.health().stalled), (0, false));
    fixture.advance(SECOND).await;
    assert_eq!((runs.count("#1"), hung.health().stalled), (598, true));
    assert_eq!((fake.calls.count("consume"), fake.calls.count("dropped")), (1, 1));
    fixture.advance(270 * SECOND).await;
    assert_eq!((hung.health().timed_out_handlers, fake.calls.count("consume")), (2, 2));
}

#[tokio::test]
async fn releases_never_approach_the_delivery_limit() {
    // Each run stalls the process, which then has no other replica to release its events to.
    let (fixture, audit, fake) = Fixture::with_fake(&[], 1).await;
    let runs = listen_slowly(&fixture, &audit, 40 * SECOND).await;
    publish_many(&fixture, 110).await;
    fixture.advance(110 * 40 * SECOND).await;
    assert_eq!((runs.count("#1"), fixture.dead_letters().await), (110, 0));
    assert!((1..110 * 25).contains(&fake.calls.count("nak")));
}

#[tokio::test]
async fn work_follows_capacity() {
    // The slow replica has one window, or its concurrency plus the allowance for retries.
    for (without, held) in [(&[][..], 256), (&[Capability::AckWait], 65)] {
        let (fixture, slow, _) = Fixture::with_fake(without, 1).await;
        listen_slowly(&fixture, &slow, 3 * SECOND).await;
        publish_many(&fixture, 600).await;
        assert_eq!(fixture.backlog().await, (held, 600 - held));
        let fast = fixture.audit().build().unwrap();
        let runs = listen(&fast, "mail.sent", attempt, ok).await;
        fixture.advance(3 * SECOND).await;
        assert_eq!(runs.read().len() as u64, 600 - held);
    }
}

#[tokio::test]
async fn stalled_process_keeps_ordered_events() {
    let (fixture, audit, fake) = Fixture::with_fake(&[], 1).await;
    let ordered = SubscribeOptions::new(filter("mail.sent")).ordered_by(data);
    listen(&audit, ordered, attempt, hang).await;
    publish_many(&fixture, 3).await;
    fixture.advance(60 * SECOND).await;
    assert_eq!((fake.calls.count("nak"), fake.calls.count("dropped")), (0, 0));
}

#[tokio::test]
async fn waiting_event_from_a_lost_channel_is_not_run() {
    let (fixture, audit, fake) = Fixture::with_fake(&[Capability::AckWait], 1).await;
    let gate = Gate::default();
    let runs = listen(&audit, "mail.sent", data, gate.handler()).await;
    publish_many(&fixture, 2).await;
    fixture.run_until_idle().await;
    fake.faults.lock().deliveries_lost = true;
    // A lost channel delivers nothing more.
    fixture.retire_consumer().await;
    gate.open();
    fixture.run_until_idle().await;
    assert_eq!(runs.read(), ["0 #1"]);
}
