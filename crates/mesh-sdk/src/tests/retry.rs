//! Retries and dead letters.

use super::*;
use crate::BuildError;

#[tokio::test]
async fn failed_event_is_retried_after_its_delay() {
    let capped = HandlerError::retry_after("not today", Duration::MAX);
    for (error, delays) in [(retry(), [SECOND, 2 * SECOND]), (capped, [RetryPolicy::LONGEST; 2])] {
        let (fixture, audit) = Fixture::with_audit().await;
        let seen = listen(&audit, "mail.sent", attempt, failing(2, error)).await;
        fixture.publish(()).await;
        for (runs, delay) in (1..).zip(delays) {
            seen.wait(runs).await;
            fixture.advance(delay - MILLISECOND).await;
            assert_eq!(seen.read().len(), runs);
            fixture.advance(MILLISECOND).await;
        }
        assert_eq!(seen.wait(3).await, ["#1", "#2", "#3"]);
    }
}

#[tokio::test]
async fn panic_is_retried_and_dead_lettered_after_the_last_attempt() {
    let (fixture, audit) = Fixture::with_audit().await;
    let panics = |event: ReceivedEvent| -> Ready<Handled> { panic!("attempt {}", event.attempt) };
    let seen = listen(&audit, "mail.sent", attempt, panics).await;
    fixture.publish(()).await;
    fixture.advance(60 * SECOND).await;
    fixture.expect_dead(DeadReason::Terminated, 5, "the handler panicked: attempt 5").await;
    assert_eq!(seen.read().len(), 5);
}

#[tokio::test]
async fn rejected_event_is_dead_lettered_immediately() {
    let (fixture, audit) = Fixture::with_audit().await;
    audit.subscribe("mail.sent", |event| ready(event.decode::<u64>().map(drop))).await.unwrap();
    fixture.publish("not a number").await;
    fixture.expect_dead(DeadReason::Terminated, 1, "data: invalid type").await;
}

#[tokio::test]
async fn rejecting_handler_runs_again_only_for_a_replay() {
    let (fixture, audit) = Fixture::with_audit().await;
    let seen =
        listen(&audit, "mail.sent", named("a"), failing(9, HandlerError::reject("no"))).await;
    seen.listen(&audit, "mail.*", named("b"), failing(2, retry())).await;
    fixture.append(fixture.event("mail", "e-1")).await;
    fixture.advance(3 * SECOND).await;
    fixture.expect_dead(DeadReason::Terminated, 3, "no").await;
    assert_eq!(seen.read(), ["a #1", "b #1", "b #2", "b #3"]);

    // The replay arrives while the rejection is still cached.
    fixture.append(fixture.event("mail", "e-2")).await;
    fixture.advance(SECOND).await;
    fixture.replay("e-2").await;
    assert_eq!(seen.wait(9).await[4..], ["a #1", "b #1", "b #2", "a #1", "b #1"]);
}

#[tokio::test]
async fn retry_policy_above_the_maximum_delay_is_refused() {
    let fixture = Fixture::new().await;
    let build = |longest| fixture.audit().retry(RetryPolicy { first: SECOND, longest }).build();
    let (longest, asked) = (RetryPolicy::LONGEST, RetryPolicy::LONGEST + MILLISECOND);
    assert!(build(longest).is_ok());
    assert_eq!(build(asked).unwrap_err(), BuildError::RetryTooLong { asked, longest });
    assert_eq!(RetryPolicy::SPAN, 5 * (30 * SECOND + longest));
}

#[test]
fn jitter_is_reproducible_and_differs_between_names() {
    let delays = |name| [0, 1, 2, 3].map(|attempt| crate::retry::jitter(SECOND, name, attempt));
    assert_eq!(delays("n1_audit"), delays("n1_audit"));
    assert_ne!(delays("n1_audit"), delays("n1_mail"));
}

#[tokio::test]
async fn without_delayed_nak_the_event_is_held_and_its_claim_renewed() {
    use Capability::{ClaimTimeout, DelayedNak};
    for (without, delay, reports) in
        [(&[DelayedNak][..], 85, 8), (&[DelayedNak, ClaimTimeout], 25, 0)]
    {
        let (fixture, audit, fake) = Fixture::with_fake(without, 16).await;
        let error = HandlerError::retry_after("not yet", delay * SECOND);
        let seen = listen(&audit, "mail.sent", attempt, failing(1, error)).await;
        fixture.publish(()).await;
        fixture.advance(delay * SECOND - MILLISECOND).await;
        assert_eq!((seen.read().len(), fake.calls.count("progress")), (1, reports));
        fixture.advance(MILLISECOND).await;
        assert_eq!(fake.calls.wait(reports + 3).await[reports + 1..], ["nak", "ack"]);
    }
}

#[tokio::test]
async fn held_events_do_not_block_handlers_up_to_a_limit() {
    let (fixture, audit, _) = Fixture::with_fake(&[Capability::DelayedNak], 1).await;
    let seen = listen(&audit, "mail.sent", attempt, failing(1, retry())).await;
    for _ in 0..40 {
        fixture.publish(()).await;
    }
    assert_eq!(fixture.backlog().await, (17, 23), "16 are parked and one keeps its permit");
    assert_eq!(seen.read().len(), 17);
    fixture.advance(5 * SECOND).await;
    assert_eq!((seen.count("#1"), seen.count("#2")), (40, 40));
}
