//! A broker that is killed again and again under load, confirmed event by confirmed event.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use mesh_core::event::{Event, EventId};
use mesh_core::json::JsonText;
use mesh_core::message::{HeaderName, HeaderValue, Headers, Message};
use mesh_core::port::Connection;
use mesh_sdk::{Broker, HandlerError, ReceivedEvent};
use mesh_testkit::fixtures;
use mesh_tests::servers::rabbit::RabbitServer;
use parking_lot::Mutex;

use crate::bed::{self, LONG, QUEUE, VHOST};

const EVENTS: u64 = 50_000;
const KILLS: u64 = 10;
const PUBLISHERS: u64 = 4;
/// How many events each publisher has on their way.
const PIPELINE: usize = 64;
/// The bound of the whole. A start takes seconds, and a machine that is busy more of them.
const BOUND: Duration = Duration::from_secs(300);

/// How often the handler ran, by the id of the event.
type Runs = Arc<Mutex<HashMap<EventId, u32>>>;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_kills_under_load_lose_nothing_and_nothing_is_handled_twice() {
    let began = Instant::now();
    let modules = ["mail", "p0", "p1", "p2", "p3"];
    let server = Arc::new(bed::lasting_broker(&modules).await);
    let runs = Runs::default();
    let reader = read(bed::dial(&server, "mail").await, Arc::clone(&runs)).await;

    let appended = Arc::new(AtomicU64::new(0));
    let mut publishing = Vec::new();
    let mut publishers = Vec::new();
    for number in 0..PUBLISHERS {
        let connection = bed::dial(&server, &format!("p{number}")).await;
        publishers.push(connection.clone());
        publishing.push(tokio::spawn(publish(connection, number, Arc::clone(&appended))));
    }
    let killing = tokio::spawn(kill(Arc::clone(&server), Arc::clone(&appended)));
    for task in publishing {
        task.await.unwrap();
    }
    let appended_in = began.elapsed();
    killing.await.unwrap();
    // One copy for certain, whatever the kills have made; and a last event behind all copies.
    for event in [0, EVENTS] {
        append(&publishers[0], 0, event).await;
    }
    while runs.lock().len() as u64 <= EVENTS {
        assert!(began.elapsed() < BOUND, "only {} were handled", runs.lock().len());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    bed::until_async("a queue with nothing left to deliver or settle", async || {
        let queue = server.management().get(&["queues", VHOST, QUEUE]).await.ok()?;
        (queue["messages"] == 0).then_some(())
    })
    .await;
    reader.close(LONG).await;

    let resent: u64 = publishers.iter().map(|publisher| bed::figure(publisher, "resent")).sum();
    println!(
        "{KILLS} kills: {resent} sent again by the adapter; appended in {appended_in:.1?}, all in {:.1?}",
        began.elapsed(),
    );
    let runs = runs.lock();
    for event in 0..=EVENTS {
        assert_eq!(runs.get(&id_of(event)), Some(&1), "runs of the handler on event {event}");
    }
}

/// Appends this publisher's share, each event once: the adapter itself tries again.
async fn publish(connection: Connection, number: u64, appended: Arc<AtomicU64>) {
    let share = EVENTS / PUBLISHERS;
    let (connection, appended) = (&connection, &appended);
    futures_util::stream::iter(number * share..(number + 1) * share)
        .for_each_concurrent(PIPELINE, |event| async move {
            append(connection, number, event).await;
            appended.fetch_add(1, Ordering::Relaxed);
        })
        .await;
}

fn id_of(event: u64) -> EventId {
    EventId::new(format!("event-{event}")).unwrap()
}

async fn append(connection: &Connection, publisher: u64, event: u64) {
    let (module, node) = (fixtures::module_name(&format!("p{publisher}")), fixtures::node("n1"));
    let subject = fixtures::event(module.as_str(), "sent");
    let body = JsonText::from_value(&event).unwrap();
    let event = Event::new(id_of(event), module, node, connection.clock().now(), body);
    let mut headers = Headers::default();
    for (name, value) in event.headers() {
        headers.append(HeaderName::new(name).unwrap(), HeaderValue::new(value).unwrap());
    }
    let message = Message::new(subject, event.data().as_bytes().clone()).with_headers(headers);
    let options = bed::appending(event.id().as_str(), LONG);
    connection.streams().unwrap().append(message, options).await.unwrap();
}

/// Kills and starts the broker whenever another share of the events was appended.
async fn kill(server: Arc<RabbitServer>, appended: Arc<AtomicU64>) {
    for number in 1..=KILLS {
        let enough = number * EVENTS / (KILLS + 1);
        bed::until("another share of the events", || {
            (appended.load(Ordering::Relaxed) >= enough).then_some(())
        })
        .await;
        server.kill().unwrap();
        server.start().await.unwrap();
    }
}

/// A module whose handler counts every run: passing over copies is left to the SDK.
async fn read(connection: Connection, runs: Runs) -> Broker {
    let sent = fixtures::filter("*.sent");
    let reader = Broker::builder(connection).consumes([sent.clone()]).build().unwrap();
    let count = move |received: ReceivedEvent| {
        *runs.lock().entry(received.event.id().clone()).or_default() += 1;
        std::future::ready(Ok::<(), HandlerError>(()))
    };
    reader.subscribe(sent, count).await.unwrap();
    reader
}
