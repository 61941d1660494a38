//! The limit for starting handlers.

use super::*;

/// Returns `audit` with these lines under `[delivery]`.
pub(super) fn audit(fixture: &Fixture, delivery: &str) -> BrokerBuilder {
    let text =
        format!("name = 'audit'\nversion = '1'\nconsumes = ['mail.>']\n[delivery]\n{delivery}");
    fixture.audit().manifest(&mesh_manifest::ModuleManifest::parse("audit.toml", &text).unwrap())
}

#[tokio::test]
async fn starts_and_retries_are_spaced_and_the_backlog_stays_in_the_broker() {
    let fixture = Fixture::new().await;
    let audit = audit(&fixture, "rate = '1/min'").concurrency(1).build().unwrap();
    let (clock, start) = (fixture.clock.clone(), fixture.clock.monotonic());
    let describe =
        move |event: &ReceivedEvent| format!("{} at {:?}", data(event), clock.monotonic() - start);
    let fail_first =
        |event: ReceivedEvent| ready(if data(&event) == "0 #1" { Err(retry()) } else { Ok(()) });
    let runs = listen(&audit, "mail.sent", describe, fail_first).await;
    for number in 0..50 {
        fixture.publish(number).await;
    }
    fixture.advance(239 * SECOND).await;
    assert_eq!(runs.read(), ["0 #1 at 0ns", "1 #1 at 60s", "0 #2 at 120s", "2 #1 at 180s"]);
    assert_eq!(fixture.backlog().await, (1, 46));
    assert!(audit.health().is_healthy() && !audit.health().stalled);
    assert_eq!(audit.close(SECOND).await.released, 1);
}

#[tokio::test]
async fn repeats_use_no_turn_and_idle_time_gives_no_burst() {
    let fixture = Fixture::new().await;
    let audit = audit(&fixture, "rate = '1/s'").build().unwrap();
    let runs = listen(&audit, "mail.sent", attempt, ok).await;
    fixture.advance(10 * SECOND).await;
    for id in ["a", "a", "a", "b", "c", "d", "e"] {
        fixture.append(fixture.event("mail", id)).await;
    }
    fixture.advance(SECOND).await;
    assert_eq!((runs.read().len(), fixture.backlog().await), (2, (1, 2)));
}

#[tokio::test]
async fn batch_is_one_start_and_fills_while_it_waits() {
    let fixture = Fixture::new().await;
    let audit = audit(&fixture, "rate = '1/min'").build().unwrap();
    let runs = batches::listen(&audit, "mail.sent", 10, ok).await;
    for number in 0..40 {
        fixture.publish(number).await;
        fixture.advance(2 * SECOND).await;
    }
    assert_eq!((batches::sizes(&runs), fixture.backlog().await), (vec![1, 10], (10, 19)));
}

#[tokio::test]
async fn waiting_behind_a_failing_key_uses_no_retry_time() {
    let fixture = Fixture::new().await;
    fixture.make_ordered().await;
    let audit =
        audit(&fixture, "rate = '1/min'\nordered = true\nmax_delay = '1s'").build().unwrap();
    let one_key = SubscribeOptions::new(filter("mail.sent")).ordered_by(|_| 0);
    let runs = listen(&audit, one_key, data, failing(u32::MAX, retry())).await;
    fixture.publish(1).await;
    fixture.publish(2).await;
    // The second event has waited 11 s of the first one's delays, which is all of its retry time. Only
    // the third, which arrives during the first one's last wait for the rate, has some left.
    fixture.advance(630 * SECOND).await;
    fixture.publish(3).await;
    fixture.advance(270 * SECOND).await;
    assert_eq!((runs.count("2 #2"), runs.count("3 #2")), (0, 1));
}
