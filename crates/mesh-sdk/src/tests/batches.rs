//! Handlers that take several events at once.

use super::*;
use crate::BatchLimits;

/// Subscribes a handler whose batches wait for a second, and records each of them.
pub(super) async fn listen<W: Future<Output = HandlerResult> + Send + 'static>(
    broker: &Broker,
    options: impl TryInto<SubscribeOptions, Error: Debug>,
    size: usize,
    handler: impl Fn(Vec<ReceivedEvent>) -> W + Send + Sync + 'static,
) -> Recorder {
    let runs = Recorder::default();
    let recorder = runs.clone();
    let limits = BatchLimits::new(size, SECOND).unwrap();
    let handlers = Handlers::new().on_batch(options.try_into().unwrap(), limits, move |events| {
        recorder.push(Vec::from_iter(events.iter().map(data)).join(", "));
        handler(events)
    });
    broker.subscribe_all(handlers).await.unwrap();
    runs
}

pub(super) fn sizes(runs: &Recorder) -> Vec<usize> {
    runs.read().iter().map(|run| run.split(", ").count()).collect()
}

async fn publish_all(fixture: &Fixture, numbers: impl IntoIterator<Item = u32>) {
    for number in numbers {
        fixture.publish(number).await;
    }
    fixture.run_until_idle().await;
}

#[tokio::test]
async fn batch_starts_when_it_is_full_or_due_or_the_broker_closes() {
    let (fixture, audit) = Fixture::with_audit().await;
    let runs = listen(&audit, "mail.sent", 3, ok).await;
    publish_all(&fixture, 0..5).await;
    fixture.advance(999 * MILLISECOND).await;
    assert_eq!(runs.read(), ["0 #1, 1 #1, 2 #1"]);
    fixture.advance(MILLISECOND).await;
    publish_all(&fixture, 5..7).await;
    assert_eq!(audit.close(SECOND).await.finished, 2);
    assert_eq!((sizes(&runs), fixture.backlog().await), (vec![3, 2, 2], (0, 0)));
}

#[tokio::test]
async fn batch_counts_as_one_handler_and_fits_the_window() {
    for (window, expected, held) in [(4096, vec![50, 50], 100), (20, vec![20], 20)] {
        let fixture = Fixture::new().await;
        fixture.configure(|spec| spec.config.max_ack_pending = window).await;
        let audit = rate::audit(&fixture, &format!("max_in_flight = {window}")).concurrency(2);
        let audit = audit.build().unwrap();
        publish_all(&fixture, 0..300).await;
        let runs = listen(&audit, "mail.sent", 50, |_| pending()).await;
        runs.wait(expected.len()).await;
        assert_eq!((fixture.backlog().await.0, sizes(&runs)), (held, expected));
    }
}

#[tokio::test]
async fn one_bad_event_among_500_gives_one_dead_letter_and_only_it_uses_attempts() {
    for (error, attempts) in [(retry(), 2), (HandlerError::reject("bad"), 1)] {
        let fixture = Fixture::new().await;
        let audit = rate::audit(&fixture, "max_attempts = 2").build().unwrap();
        let handler = move |events: Vec<ReceivedEvent>| {
            let has_bad = events.iter().any(|event| event.event.data().as_str() == "250");
            ready(if has_bad { Err(error.clone()) } else { Ok(()) })
        };
        let runs = listen(&audit, "mail.sent", 500, handler).await;
        publish_all(&fixture, 0..500).await;
        runs.wait(501).await;
        // A retry does not wait for a batch.
        fixture.run_until_idle().await;
        fixture.advance(SECOND).await;
        assert_eq!(sizes(&runs), [vec![500], vec![1; 499 + attempts]].concat());
        assert!((0..500).all(|number| runs.count(&format!("{number} #1 interrupted")) == 1));
        assert_eq!((fixture.dead_letters().await, fixture.backlog().await), (1, (0, 0)));
    }
}

#[tokio::test]
async fn ordered_batch_has_one_event_of_each_key_and_a_key_waits_only_once() {
    let (fixture, audit) = Fixture::with_audit().await;
    fixture.make_ordered().await;
    let by_tens = SubscribeOptions::new(filter("mail.sent"))
        .ordered_by(|event| event.decode::<u32>().unwrap() / 10);
    let runs = listen(&audit, by_tens, 10, ok).await;
    publish_all(&fixture, [10, 11, 20, 12, 21]).await;
    fixture.advance(1010 * MILLISECOND).await;
    assert_eq!(runs.read(), ["10 #1, 20 #1", "11 #1, 21 #1", "12 #1"]);
}

#[tokio::test]
async fn revoked_events_leave_their_batch() {
    let (fixture, audit, fake) = Fixture::with_fake(&[], 2).await;
    let runs = listen(&audit, "mail.sent", 10, ok).await;
    publish_all(&fixture, 0..3).await;
    fake.channel_lost.notify_waiters();
    fixture.run_until_idle().await;
    fixture.advance(2 * SECOND).await;
    // This transport signals a loss only to those that wait for it, so the leader stays.
    assert_eq!((runs.read(), fake.calls.count("nak")), (vec!["0 #1, 1 #1, 2 #1".into()], 2));
}

#[tokio::test]
async fn batches_of_two_handlers_do_not_keep_each_other_from_filling() {
    for (delivery, concurrency) in [("", 1), ("rate = '100/s'", 16)] {
        let fixture = Fixture::new().await;
        let audit = rate::audit(&fixture, delivery).concurrency(concurrency).build().unwrap();
        let sent = listen(&audit, "mail.sent", 10, ok).await;
        let lost = listen(&audit, "mail.lost", 10, ok).await;
        for name in ["sent", "lost"].repeat(20) {
            fixture.mail.publish(name, &0).await.unwrap();
        }
        fixture.run_until_idle().await;
        fixture.advance(SECOND / 2).await;
        assert_eq!([sizes(&sent), sizes(&lost)], [[10, 10]; 2]);
    }
}
