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
    fixture.advance(60 * SECOND).await;
    fixture
        .expect_dead_letter(DeadLetterReason::Terminated, 5, "the handler panicked: attempt 5")
        .await;
    assert_eq!(recorder.read().len(), 5);
}

#[tokio::test]
async fn rejected_event_is_dead_lettered_immediately() {
    let (fixture, audit) = Fixture::with_audit().await;
    audit.subscribe("mail.sent", |event| ready(event.decode::<u64>().map(drop))).await.unwrap();
    fixture.publish("not a number").await;
    fixture.expect_dead_letter(DeadLetterReason::Terminated, 1, "data: invalid type").await;
}

#[tokio::test]
async fn rejecting_handler_runs_again_only_for_a_replay() {
    let (fixture, audit) = Fixture::with_audit().await;
    let recorder =
        listen(&audit, "mail.sent", named("a"), failing(9, HandlerError::reject("no"))).await;
    recorder.listen(&audit, "mail.*", named("b"), failing(2, retry())).await;
    fixture.append(fixture.event("mail", "e-1")).await;
    fixture.advance(3 * SECOND).await;
    fixture.expect_dead_letter(DeadLetterReason::Terminated, 3, "no").await;
    assert_eq!(recorder.read(), ["a #1", "b #1", "b #2", "b #3"]);

    // The replay arrives while the rejection is still cached.
    fixture.append(fixture.event("mail", "e-2")).await;
    fixture.advance(SECOND).await;
    fixture.replay("e-2").await;
    assert_eq!(recorder.wait(9).await[4..], ["a #1", "b #1", "b #2", "a #1", "b #1"]);
}

#[tokio::test]
async fn retry_policy_above_max_delay_is_rejected() {
    let fixture = Fixture::new().await;
    let build =
        |max_delay| fixture.audit().retry(RetryPolicy { initial_delay: SECOND, max_delay }).build();
    let (max, requested) = (RetryPolicy::MAX_DELAY, RetryPolicy::MAX_DELAY + MILLISECOND);
    assert!(build(max).is_ok());
    assert_eq!(build(requested).unwrap_err(), BuildError::RetryDelayTooLong { requested, max });
    assert_eq!(RetryPolicy::MAX_RETRY_WINDOW, 5 * (30 * SECOND + max));
}

#[test]
fn jitter_is_reproducible_and_differs_between_names() {
    let delays = |name| [0, 1, 2, 3].map(|attempt| crate::retry::jitter(SECOND, name, attempt));
    assert_eq!(delays("n1_audit"), delays("n1_audit"));
    assert_ne!(delays("n1_audit"), delays("n1_mail"));
}

#[tokio::test]
async fn without_delayed_nak_event_is_held_and_ack_deadline_extended() {
    use Capability::{AckWait, DelayedNak};
    for (without, delay, reports) in [(&[DelayedNak][..], 85, 8), (&[DelayedNak, AckWait], 25, 0)] {
        let (fixture, audit, fake) = Fixture::with_fake(without, 16).await;
        let error = HandlerError::retry_after("not yet", delay * SECOND);
        let recorder = listen(&audit, "mail.sent", attempt, failing(1, error)).await;
        fixture.publish(()).await;
        fixture.advance(delay * SECOND - MILLISECOND).await;
        assert_eq!((recorder.read().len(), fake.calls.count("progress")), (1, reports));
        fixture.advance(MILLISECOND).await;
        assert_eq!(fake.calls.wait(reports + 3).await[reports + 1..], ["nak", "ack"]);
    }
}

#[tokio::test]
async fn held_events_do_not_block_handlers_up_to_a_limit() {
    let (fixture, audit, _) = Fixture::with_fake(&[Capability::DelayedNak], 1).await;
    let recorder = listen(&audit, "mail.sent", attempt, failing(1, retry())).await;
    for _ in 0..40 {
        fixture.publish(()).await;
    }
    assert_eq!(fixture.backlog().await, (17, 23), "16 are parked and one keeps its permit");
    assert_eq!(recorder.read().len(), 17);
    fixture.advance(5 * SECOND).await;
    assert_eq!((recorder.count("#1"), recorder.count("#2")), (40, 40));
}
