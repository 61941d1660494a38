//! A transport that ignores its timeout cannot block the SDK.

use futures_util::FutureExt as _;

use super::*;
use crate::timeout::{DEFAULT_TIMEOUT, TIMEOUT_MARGIN};

async fn hanging(operation: Operation) -> (Fixture, Broker) {
    let (fixture, audit, fake) = Fixture::with_fake(&[], 1).await;
    fake.faults.lock().hang = Some(operation);
    (fixture, audit)
}

/// Returns the output of `future`, which must complete within `timeout` plus the SDK's allowance
/// for a transport that overruns.
async fn expect_within<T>(
    fixture: &Fixture,
    timeout: Duration,
    future: impl Future<Output = T>,
) -> T {
    tokio::select! {
        biased;
        output = future => output,
        () = fixture.advance(timeout + TIMEOUT_MARGIN + MILLISECOND) => panic!("the call did not return"),
    }
}

#[tokio::test]
async fn publish_request_and_close_time_out() {
    let (fixture, _, fake) = Fixture::with_fake(&[], 1).await;
    fake.faults.lock().hang = Some(Operation::Append);
    let audit = fake.builder().publish_timeout(7 * SECOND).build().unwrap();
    assert_error(
        expect_within(&fixture, 7 * SECOND, audit.publish("seen", &())).await,
        "timed out",
    );

    let (fixture, audit) = hanging(Operation::Request).await;
    let reply =
        expect_within(&fixture, SECOND, spawn_request(&audit, "send", (), SECOND)).await.unwrap();
    assert!(matches!(reply, Err(RequestError::TimedOut(_))), "{reply:?}");

    let (fixture, audit) = hanging(Operation::Close).await;
    assert!(expect_within(&fixture, SECOND, audit.close(SECOND)).await.timed_out);
}

#[tokio::test]
async fn concurrent_subscribes_time_out_together() {
    let (fixture, audit) = hanging(Operation::Consume).await;
    let both =
        async { tokio::join!(audit.subscribe("mail.sent", ok), audit.subscribe("mail.*", ok)) };
    let (first, second) = expect_within(&fixture, DEFAULT_TIMEOUT, both).await;
    assert_error(first, "timed out");
    assert_error(second, "timed out");
}

#[tokio::test]
async fn cancelled_or_timed_out_handle_releases_the_tool() {
    let (fixture, audit) = hanging(Operation::Serve).await;
    for _ in 0..2 {
        assert!(audit.handle("count", ok).now_or_never().is_none());
        assert_error(
            expect_within(&fixture, DEFAULT_TIMEOUT, audit.handle("count", ok)).await,
            "timed out",
        );
    }
    assert!(audit.health().tools.is_empty());
}

#[tokio::test]
async fn hanging_settlement_or_progress_report_does_not_block_handlers() {
    for operation in [Operation::Settle, Operation::Progress] {
        let (fixture, audit, fake) = Fixture::with_fake(&[], 1).await;
        fake.faults.lock().hang = Some(operation);
        let gate = Gate::default();
        let runs = listen(&audit, "mail.sent", data, gate.handler()).await;
        fixture.publish(1).await;
        fixture.publish(2).await;
        fixture.advance(10 * SECOND).await;
        gate.open();
        fixture.run_until_idle().await;
        // The call that has started still hangs.
        fake.faults.lock().hang = None;
        fixture.advance(5 * (DEFAULT_TIMEOUT + TIMEOUT_MARGIN)).await;
        assert!(runs.wait(2).await[1].starts_with("2 "), "{runs:?}");
    }
}

#[tokio::test]
async fn hanging_reply_does_not_block_the_next_call() {
    let (fixture, audit) = Fixture::with_audit().await;
    let fake = fixture.fake("mail");
    fake.faults.lock().hang = Some(Operation::Reply);
    let mail = fake.builder().concurrency(1).build().unwrap();
    mail.handle("send", ok).await.unwrap();
    let _calls = [(); 2].map(|()| spawn_request(&audit, "send", (), 30 * SECOND));
    fixture.advance(2 * (DEFAULT_TIMEOUT + TIMEOUT_MARGIN)).await;
    assert_eq!(mail.health().failed_replies, 2);
}
