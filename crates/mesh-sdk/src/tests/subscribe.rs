//! Subscribing, invalid events, and events without a handler.

use mesh_core::event::EventPattern;
use mesh_manifest::ModuleManifest;

use super::log::Log;
use super::*;
use crate::SubscribeError;

#[tokio::test]
async fn pattern_must_be_covered_by_the_manifest() {
    let (fixture, audit) = Fixture::with_audit().await;
    assert!(matches!(
        audit.subscribe("vault.>", ok).await,
        Err(SubscribeError::NotConsumed { .. })
    ));
    assert!(matches!(audit.subscribe("mail..x", ok).await, Err(SubscribeError::Pattern(_))));
    let everything = EventPattern::new("#").unwrap().filters().to_vec();
    fixture.audit().consumes(everything).build().unwrap().subscribe(">", ok).await.unwrap();
}

#[tokio::test]
async fn second_handler_for_a_pattern_is_rejected() {
    let (fixture, audit) = Fixture::with_audit().await;
    let runs = listen(&audit, "mail.sent", attempt, ok).await;
    let second = audit.subscribe("mail.sent", hang).await;
    assert!(matches!(second, Err(SubscribeError::AlreadySubscribed { .. })));
    fixture.publish(()).await;
    assert_eq!((fixture.backlog().await, runs.read().len()), ((0, 0), 1));
}

#[tokio::test]
async fn invalid_event_is_dead_lettered_without_running_a_handler() {
    let (fixture, audit) = Fixture::with_audit().await;
    let runs = listen(&audit, "mail.sent", attempt, ok).await;
    fixture.append(Message::new(event("mail", "sent"), "not json")).await;
    fixture.expect_dead_letter(DeadLetterReason::Undecodable, 1, "").await;
    fixture.replay("e-1", 1).await;
    assert_eq!(runs.wait(1).await, ["#1"]);
}

#[tokio::test]
async fn events_are_identified_by_verified_module_and_exact_id() {
    let (fixture, audit) = Fixture::with_audit().await;
    let describe = |event: &ReceivedEvent| format!("{} {}", event.module, event.event.id());
    let runs = listen(&audit, "mail.sent", describe, ok).await;
    let long = "é".repeat(4_000);
    let ids = ["aA", "a%41", "disk-90%-1", &format!("{long} 1"), &format!("{long} 2")];
    for id in ids {
        fixture.append(fixture.event("billing", id)).await;
        fixture.append(fixture.event("vault", id)).await;
        fixture.replay(id, 1).await;
        assert_eq!(fixture.backlog().await, (0, 0));
    }
    assert_eq!(runs.read(), ids.map(|id| format!("mail {id}")));
}

#[tokio::test]
async fn concurrency_limits_events_and_each_tool_separately() {
    for (concurrency, running) in [(0, 1), (3, 3), (usize::MAX, 8)] {
        let (fixture, audit, _) = Fixture::with_fake(&[], concurrency).await;
        let mail = fixture.fake("mail").builder().concurrency(concurrency).build().unwrap();
        let runs = listen(&audit, "mail.sent", attempt, hang).await;
        for tool in ["send", "count"] {
            let calls = runs.clone();
            let handler = move |_| {
                calls.push(tool);
                pending::<Result<(), ToolFailure>>()
            };
            mail.handle(tool, handler).await.unwrap();
        }
        for _ in 0..8 {
            fixture.publish(()).await;
            drop(["send", "count"].map(|tool| spawn_request(&audit, tool, (), SECOND)));
        }
        fixture.run_until_idle().await;
        assert_eq!(["#1", "send", "count"].map(|entry| runs.count(entry)), [running; 3]);
    }
}

/// Publishes `count` events for which no handler is registered.
async fn publish_unhandled(fixture: &Fixture, count: usize) {
    for _ in 0..count {
        fixture.mail.publish("lost", &()).await.unwrap();
    }
}

#[tokio::test]
async fn event_waits_for_its_handler_and_respects_the_concurrency_limit() {
    let (fixture, audit, fake) = Fixture::with_fake(&[], 1).await;
    audit.subscribe("mail.sent", ok).await.unwrap();
    publish_unhandled(&fixture, 3).await;
    fixture.advance(20 * SECOND).await;
    assert_eq!((fixture.backlog().await, fake.calls.count("ack")), ((3, 0), 0));
    let gate = Gate::default();
    let runs = listen(&audit, "mail.lost", attempt, gate.handler()).await;
    for started in 1..=3 {
        fixture.run_until_idle().await;
        assert_eq!(runs.read(), vec!["#1"; started]);
        gate.open();
    }
    assert_eq!((fixture.backlog().await, audit.health().events_awaiting_handler), ((0, 0), 0));
}

#[tokio::test]
async fn unhandled_events_do_not_block_others() {
    let (fixture, audit, _) = Fixture::with_fake(&[], 1).await;
    let runs = listen(&audit, "mail.sent", attempt, ok).await;
    publish_unhandled(&fixture, 300).await;
    fixture.publish(()).await;
    runs.wait(1).await;
    assert_eq!((fixture.backlog().await, audit.health().events_awaiting_handler), ((300, 0), 300));
}

#[tokio::test]
async fn unhandled_event_is_retried_after_startup() {
    Log::start_capture();
    let fixture = Fixture::new().await;
    let policy = RetryPolicy { max_attempts: Some(4), ..RetryPolicy::default() };
    let audit = fixture.audit().retry(policy).build().unwrap();
    audit.subscribe("mail.sent", ok).await.unwrap();
    publish_unhandled(&fixture, 1).await;
    fixture.run_until_idle().await;
    assert!(Log::read().warnings.is_empty(), "a handler may still be registered");
    for (failures, delay) in [30, 1, 2, 4].into_iter().enumerate() {
        fixture.advance(delay * SECOND - MILLISECOND).await;
        assert_eq!(Log::read().warnings.len(), failures);
        fixture.advance(MILLISECOND).await;
    }
    fixture.expect_dead_letter(DeadLetterReason::MaxAttempts, 4, "no handler for mail.lost").await;
}

#[tokio::test]
async fn backlog_waits_for_a_handler_of_each_consumed_pattern() {
    for [first, second] in [["mail.>", "mail.sent"], ["mail.sent", "mail.>"]] {
        let fixture = Fixture::new().await;
        fixture.publish(()).await;
        let audit = fixture.audit().consumes([first, second].map(filter)).build().unwrap();
        let runs = listen(&audit, first, attempt, ok).await;
        fixture.advance(500 * MILLISECOND).await;
        runs.listen(&audit, second, attempt, ok).await;
        assert_eq!((fixture.backlog().await, runs.count("#1")), ((0, 0), 2));
    }
}

#[tokio::test]
async fn handlers_are_registered_together_or_not_at_all() {
    let (_fixture, audit) = Fixture::with_audit().await;
    let with = |pattern: &str| Handlers::new().on("mail.>", ok).on(pattern, ok);
    assert_error(audit.subscribe_all(with("mail.#")).await, "already has a handler");
    assert_error(audit.subscribe_all(with("mail.#.x")).await, "is not last");
    audit.subscribe_all(with("mail.sent")).await.unwrap();
}

#[tokio::test]
async fn patterns_mean_the_same_as_in_a_manifest() {
    for pattern in ["#", "mail.#", "mail.sent.#"] {
        let fixture = Fixture::new().await;
        let audit = fixture.audit().consumes([filter(pattern)]).build().unwrap();
        let runs = listen(&audit, pattern, attempt, ok).await;
        fixture.publish(()).await;
        assert_eq!((fixture.backlog().await, runs.count("#1")), ((0, 0), 1), "{pattern}");
    }
}

#[tokio::test]
async fn event_of_a_newer_manifest_waits_like_a_retry() {
    let fixture = Fixture::new().await;
    let audit = fixture.audit().consumes([filter("mail.lost")]).build().unwrap();
    audit.subscribe("mail.lost", ok).await.unwrap();
    fixture.advance(30 * SECOND).await;
    fixture.publish(()).await;
    fixture.advance(367 * SECOND).await;
    fixture.expect_dead_letter(DeadLetterReason::MaxAttempts, 12, "no handler for mail.sent").await;
}

#[tokio::test]
async fn events_of_a_deleted_handler_do_not_fill_the_window() {
    for ordered in [false, true] {
        let fixture = Fixture::new().await;
        fixture.configure(|spec| spec.config.max_ack_pending = 8).await;
        fixture.configure(|spec| spec.config.ordered = ordered).await;
        let manifest = format!(
            "name = 'audit'\nversion = '2'\nconsumes = ['mail.sent']\n\
             delivery = {{ max_in_flight = 8, ordered = {ordered} }}"
        );
        let manifest = ModuleManifest::parse("audit.toml", &manifest).unwrap();
        let audit = fixture.audit().manifest(&manifest).build().unwrap();
        let runs = listen(&audit, "mail.sent", attempt, ok).await;
        publish_unhandled(&fixture, 20).await;
        fixture.publish(()).await;
        fixture.advance(MILLISECOND).await;
        // Half of the window still waits for a version that has the handler.
        assert_eq!((runs.count("#1"), fixture.backlog().await.0), (1, 4), "ordered: {ordered}");
        assert!(audit.health().is_healthy());
    }
}

#[tokio::test]
async fn health_reports_a_pattern_that_the_consumer_lacks() {
    let (fixture, audit) = Fixture::with_audit().await;
    fixture.configure(|spec| spec.filters = vec![filter("mesh.events.mail.sent")]).await;
    audit.subscribe_all(Handlers::new().on("mail.sent", ok).on("mail.lost", ok)).await.unwrap();
    let states = audit.health().subscriptions;
    assert!(states[&filter("mail.sent")].is_active());
    assert!(states[&filter("mail.lost")].error().unwrap().to_string().contains("mesh apply"));
    fixture.create_consumer().await;
    assert!(audit.health().is_healthy());
}
