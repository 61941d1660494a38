//! Retries and dead letters.

use super::*;
use crate::BuildError;

#[tokio::test]
async fn failed_event_is_retried_after_its_delay() {
    let capped = HandlerError::retry_after("not today", Duration::MAX);
    for (error, delays) in [(retry(), [SECOND, 2 * SECOND]), (capped, [RetryPolicy::MAX_DELAY; 2])]
    {
        let (fixture, audit) = Fixture::with_audit().await;
        let recorder = listen(&audit, "mail.sent", attempt, failing(2, error)).await;
        fixture.publish(()).await;
        for (runs, delay) in (1..).zip(delays) {
            recorder.wait(runs).await;
            fixture.advance(delay - MILLISECOND).await;
            assert_eq!(recorder.read().len(), runs);
            fixture.advance(MILLISECOND).await;
        }
        assert_eq!(recorder.wait(3).await, ["#1", "#2", "#3"]);
    }
}

#[tokio::test]
async fn panic_is_retried_and_dead_lettered_after_the_last_attempt() {
    let (fixture, audit) = Fixture::with_audit().await;
    let panics =
        |event: ReceivedEvent| -> Ready<HandlerResult> { panic!("attempt {}", event.attempt) };
    let recorder = listen(&audit, "mail.sent", attempt, panics).await;
    fixture.publish(()).await;
    fixture.advance(5 * 60 * SECOND).await;
    assert_eq!(fixture.dead_letters().await, 0, "the default retries span five minutes");
    fixture.advance(67 * SECOND).await;
    let error = "the handler panicked: attempt 12";
    fixture.expect_dead_letter(DeadLetterReason::MaxAttempts, 12, error).await;
    assert_eq!(recorder.read().len(), 12);
}

#[tokio::test]
async fn rejected_event_is_dead_lettered_immediately() {
    let (fixture, audit) = Fixture::with_audit().await;
    audit.subscribe("mail.sent", |event| ready(event.decode::<u64>().map(drop))).await.unwrap();
    fixture.publish("not a number").await;
    fixture.expect_dead_letter(DeadLetterReason::Undecodable, 1, "data: invalid type").await;
}

#[tokio::test]
async fn rejecting_handler_runs_again_only_for_a_replay() {
    let (fixture, audit) = Fixture::with_audit().await;
    let recorder =
        listen(&audit, "mail.sent", named("a"), failing(9, HandlerError::reject("no"))).await;
    recorder.listen(&audit, "mail.*", named("b"), failing(2, retry())).await;
    fixture.append(fixture.event("mail", "e-1")).await;
    fixture.advance(3 * SECOND).await;
    fixture.expect_dead_letter(DeadLetterReason::Rejected, 3, "no").await;
    assert_eq!(recorder.read(), ["a #1", "b #1", "b #2", "b #3"]);

    // Each replay has fresh attempts, but only for the handler that has not succeeded.
    for replay_id in [1, 2] {
        fixture.replay("e-1", replay_id).await;
        fixture.expect_dead_letter(DeadLetterReason::Rejected, 1, "no").await;
    }
    assert_eq!(recorder.read()[4..], ["a #1", "a #1"]);
}

#[tokio::test]
async fn event_is_held_until_its_failure_record_is_accepted() {
    let (fixture, audit, fake) = Fixture::with_fake(&[], 1).await;
    fake.faults.lock().refuse_failure_records = true;
    let runs = listen(&audit, "mail.sent", attempt, failing(1, HandlerError::reject("no"))).await;
    fixture.publish(()).await;
    fixture.publish(()).await;
    fixture.advance(3600 * SECOND).await;
    let health = audit.health();
    assert_eq!((health.events_awaiting_dead_letter, health.is_healthy()), (2, false));
    assert_eq!((fixture.dead_letters().await, runs.read().len()), (0, 2));
    fake.faults.lock().refuse_failure_records = false;
    fixture.advance(10 * SECOND).await;
    fixture.expect_dead_letter(DeadLetterReason::Rejected, 1, "no").await;
    assert!(audit.health().is_healthy());
}

#[tokio::test]
async fn retry_policy_out_of_range_is_rejected() {
    let fixture = Fixture::new().await;
    let build = |max_attempts, max_delay| {
        let policy =
            RetryPolicy { max_attempts: Some(max_attempts), max_delay, ..RetryPolicy::default() };
        fixture.audit().retry(policy).build()
    };
    let max = RetryPolicy::MAX_DELAY;
    let requested = RetryPolicy::MAX_DELAY + MILLISECOND;
    assert!(build(RetryPolicy::MAX_ATTEMPTS, max).is_ok());
    assert_eq!(build(1, requested).unwrap_err(), BuildError::RetryDelayTooLong { requested, max });
    for requested in [0, 51] {
        let expected = BuildError::InvalidMaxAttempts { requested, max: 50 };
        assert_eq!(build(requested, max).unwrap_err(), expected);
    }
}

#[test]
fn jitter_is_reproducible_and_differs_between_names() {
    let delays = |name| [0, 1, 2, 3].map(|attempt| crate::timeout::jitter(SECOND, name, attempt));
    assert_eq!(delays("n1_audit"), delays("n1_audit"));
    assert_ne!(delays("n1_audit"), delays("n1_mail"));
}

#[tokio::test]
async fn early_redelivery_waits_for_its_delay_without_blocking_a_handler() {
    let (fixture, audit, fake) = Fixture::with_fake(&[Capability::DelayedNak], 1).await;
    let error = HandlerError::retry_after("not yet", 85 * SECOND);
    let runs = listen(&audit, "mail.sent", attempt, failing(1, error)).await;
    fixture.publish(()).await;
    fixture.publish(()).await;
    fixture.advance(85 * SECOND - MILLISECOND).await;
    assert_eq!(runs.read(), ["#1", "#1"]);
    assert_eq!((fake.calls.count("nak"), fake.calls.count("progress")), (2, 50));
    fixture.advance(MILLISECOND).await;
    assert_eq!((runs.count("#2"), fixture.backlog().await), (2, (0, 0)));
}

#[tokio::test]
async fn held_events_report_progress_in_bursts() {
    let (fixture, audit, fake) = Fixture::with_fake(&[], 100).await;
    let gate = Gate::default();
    listen(&audit, "mail.sent", data, gate.handler()).await;
    let mut bursts = Vec::new();
    // An event arrives every 100 ms, and must report within 3.33 s, a third of the ack wait.
    for tick in 0..66 {
        if tick < 33 {
            fixture.publish(tick).await;
        }
        let before = fake.calls.count("progress");
        fixture.advance(100 * MILLISECOND).await;
        bursts.push(fake.calls.count("progress") - before);
    }
    bursts.retain(|reports| *reports > 0);
    assert_eq!((bursts.len(), bursts.iter().sum()), (4, 33));
}
