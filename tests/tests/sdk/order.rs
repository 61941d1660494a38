//! Ordering by key with failing handlers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_sdk::{Broker, HandlerError, ReceivedEvent, SubscribeOptions};
use mesh_testkit::fixtures::filter;
use mesh_tests::amqp::TIMEOUT;
use mesh_tests::wait::wait;
use tokio::sync::watch;

use crate::sdk::backend::{Backend, Kind};
use crate::sdk::{AUDIT, MAIL};

const EVENTS: u32 = 240;

fn key(number: u32) -> u32 {
    number * number % 7
}

/// Returns how often the handler fails for an event before it succeeds.
fn failures(number: u32) -> u32 {
    if number.is_multiple_of(5) { number / 5 % 4 } else { 0 }
}

#[derive(Default)]
struct History {
    /// The running event of each key.
    running: BTreeMap<u32, u32>,
    max_running: usize,
    overlaps: u32,
    runs: BTreeMap<u32, u32>,
    handled: Vec<u32>,
}

type Shared = Arc<watch::Sender<History>>;

async fn handle(event: ReceivedEvent, history: Shared) -> Result<(), HandlerError> {
    let number: u32 = event.decode()?;
    history.send_modify(|history| {
        history.overlaps += u32::from(history.running.insert(key(number), number).is_some());
        history.max_running = history.max_running.max(history.running.len());
        *history.runs.entry(number).or_default() += 1;
    });
    for _ in 0..number % 8 {
        tokio::task::yield_now().await;
    }
    history.send_modify(|history| {
        history.running.remove(&key(number));
    });
    if history.borrow().runs[&number] <= failures(number) {
        return Err(HandlerError::retry_after("planned failure", Duration::from_millis(5)));
    }
    history.send_modify(|history| history.handled.push(number));
    Ok(())
}

/// Starts `audit` and returns it once `count` events have been handled in total.
async fn consume(backend: &Backend, history: &Shared, count: u32) -> Broker {
    let audit = backend.broker("audit").await;
    let shared = Arc::clone(history);
    let options =
        SubscribeOptions::new(filter("mail.sent")).ordered_by(|event| key(event.decode().unwrap()));
    audit.subscribe(options, move |event| handle(event, Arc::clone(&shared))).await.unwrap();
    let mut changes = history.subscribe();
    wait(changes.wait_for(|history| history.handled.len() >= count as usize)).await.unwrap();
    audit
}

on_backends!(events_of_a_key_are_handled_in_order: memory => Memory, nats => Nats, amqp => Amqp);
async fn events_of_a_key_are_handled_in_order(kind: Kind) {
    let backend =
        Backend::with_modules(kind, "n1", &[MAIL, &format!("{AUDIT}[delivery]\nordered = true")])
            .await;
    let mail = backend.broker("mail").await;
    let history = Shared::default();
    for number in 0..EVENTS {
        mail.publish("sent", &number).await.unwrap();
    }
    // The order is preserved when another reader takes over.
    let report = consume(&backend, &history, EVENTS / 3).await.close(TIMEOUT).await;
    assert!(report.released > 0, "{report:?}");
    consume(&backend, &history, EVENTS).await.close(TIMEOUT).await;

    let history = history.borrow();
    let mut handled = history.handled.clone();
    let mut expected = Vec::from_iter(0..EVENTS);
    handled.sort_by_key(|number| key(*number));
    expected.sort_by_key(|number| key(*number));
    assert_eq!((handled, history.overlaps), (expected, 0));
    assert!(history.max_running > 1, "different keys must run concurrently");
    assert!(history.runs.iter().all(|(number, runs)| *runs == failures(*number) + 1));
}
