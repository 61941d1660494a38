//! Slow and hung handlers, and sharing work between replicas.

use super::*;

async fn publish_many(fixture: &Fixture, count: usize) {
    for number in 0..count {
        fixture.publish(number).await;
    }
}

#[tokio::test]
async fn timeout_is_a_failure_and_shows_in_health() {
    let fixture = Fixture::new().await;
    let manifest = "name = 'audit'\nversion = '1'\nconsumes = ['mail.>']\n\
        [delivery]\nmax_attempts = 2\nhandler_timeout = '5s'";
    let manifest = mesh_manifest::ModuleManifest::parse("audit.toml", manifest).unwrap();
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
async fn hung_replica_holds_only_its_running_events() {
    let (fixture, hung, _) = Fixture::with_fake(&[], 2).await;
    listen(&hung, "mail.sent", attempt, hang).await;
    publish_many(&fixture, 600).await;
    assert_eq!(fixture.backlog().await, (2, 598));
    fixture.advance(29 * SECOND).await;
    assert!(!hung.health().stalled);
    fixture.advance(SECOND).await;
    assert!(hung.health().stalled);
}

#[tokio::test]
async fn retries_leave_a_quarter_of_the_handlers_to_new_events() {
    let (fixture, audit) = Fixture::with_audit().await;
    let hangs_on_retry = async |event: ReceivedEvent| {
        if event.attempt == 1 { Err(retry()) } else { pending().await }
    };
    let runs = listen(&audit, "mail.sent", attempt, hangs_on_retry).await;
    publish_many(&fixture, 40).await;
    fixture.advance(SECOND).await;
    assert_eq!((runs.count("#2"), audit.health().events_awaiting_retry), (12, 28));
    fixture.publish(()).await;
    runs.wait(40 + 12 + 1).await;
}

#[tokio::test]
async fn retries_that_fill_the_window_show_in_health() {
    let (fixture, audit) = Fixture::with_audit().await;
    fixture.configure(|spec| spec.config.max_ack_pending = 3).await;
    listen(&audit, "mail.sent", attempt, failing(1, retry())).await;
    publish_many(&fixture, 4).await;
    assert_eq!(fixture.backlog().await, (3, 1));
    assert!(audit.health().blocked && !audit.health().is_healthy());
    let state = &audit.health().subscriptions[&filter("mail.sent")];
    assert!(state.error().unwrap().to_string().contains("`max_in_flight`"));
    fixture.advance(SECOND).await;
    assert!(audit.health().is_healthy());
}

#[tokio::test]
async fn process_holds_at_most_64_mib() {
    let (fixture, audit) = Fixture::with_audit().await;
    fixture.make_ordered().await;
    listen(&audit, "mail.sent", attempt, failing(1, retry())).await;
    for _ in 0..80 {
        fixture.publish("x".repeat(900_000)).await;
    }
    assert_eq!((fixture.backlog().await, audit.health().blocked), ((75, 5), true));
}

#[tokio::test]
async fn revoked_event_is_not_run() {
    let (fixture, audit, fake) = Fixture::with_fake(&[], 2).await;
    fixture.make_ordered().await;
    let gate = Gate::default();
    let one_key = SubscribeOptions::new(filter("mail.sent")).ordered_by(|_| 0);
    let runs = listen(&audit, one_key, data, gate.handler()).await;
    publish_many(&fixture, 3).await;
    fixture.run_until_idle().await;
    fake.faults.lock().revoked = true;
    // A subscriber that has lost its turn receives nothing more.
    fixture.retire_consumer().await;
    gate.open();
    fixture.run_until_idle().await;
    assert_eq!(runs.read(), ["0 #1"]);
}
