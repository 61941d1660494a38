//! Publishes core messages to ten subscribers, each on its own connection. A sample ends when all
//! subscribers have received every message. Results are reported per delivery, so each message
//! counts ten times.
//!
//! The mesh adapter returns from a publish once the server has processed it. The first baseline
//! only flushes to the socket, so it cannot detect a denied publish. In the sequential benchmark,
//! the second baseline confirms each publish with a message to its own inbox.

#![expect(clippy::unwrap_used, reason = "a benchmark may fail loudly")]
#![expect(clippy::print_stdout, reason = "its output is its purpose")]

use std::hint::black_box;
use std::num::NonZeroUsize;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use mesh_benches::envelope::{message, random_id};
use mesh_benches::nats::{Envelope, Fixture, headers};
use mesh_benches::runner::{Benchmark, Sample, Stopwatch, Variant};
use mesh_core::port::{Connection, PublishOptions, SubscribeOptions, Subscription, Transport};
use mesh_core::subject::{Filter, Subject};
use tokio::task::JoinSet;

const SUBJECT: &str = "mesh.control.n1.alive";
const SUBSCRIBERS: u32 = 10;

fn main() {
    let fixture = Fixture::new();
    bench(&fixture, "fan-out to 10, sequential", 1_000, 1);
    bench(&fixture, "fan-out to 10, 64 in flight", 10_000, 64);
}

fn bench(fixture: &Fixture, name: &'static str, count: u32, concurrency: usize) {
    let publisher = fixture.connect_mesh("bench");
    let subscribers: Vec<_> =
        (0..SUBSCRIBERS).map(|n| fixture.connect_mesh(&format!("r{n}"))).collect();
    let client = fixture.connect_async_nats();
    let baseline_subscribers: Vec<_> =
        (0..SUBSCRIBERS).map(|_| fixture.connect_async_nats()).collect();
    let payload = &fixture.payload;
    let baseline = |confirmed| {
        let (client, subscribers, payload) =
            (client.clone(), baseline_subscribers.clone(), payload.clone());
        move || {
            let (client, subscribers, payload) =
                (client.clone(), subscribers.clone(), payload.clone());
            fixture.run(publish_with_async_nats(
                client,
                subscribers,
                payload,
                count,
                concurrency,
                confirmed,
            ))
        }
    };
    let mut variants = vec![
        Variant::new("mesh", || {
            let transport = Arc::clone(publisher.transport());
            fixture.run(publish_with_mesh(
                transport,
                subscribers.clone(),
                payload.clone(),
                count,
                concurrency,
            ))
        }),
        Variant::new("async-nats", baseline(false)),
    ];
    if concurrency == 1 {
        variants.push(Variant::new("async-nats, echo", baseline(true)));
    }
    for comparison in Benchmark::new(name, count * SUBSCRIBERS).run(&mut variants) {
        println!("{comparison}");
    }
}

async fn publish_with_mesh(
    transport: Arc<dyn Transport>,
    subscribers: Vec<Connection>,
    payload: Bytes,
    count: u32,
    concurrency: usize,
) -> Sample {
    let mut subscriptions = Vec::new();
    for subscriber in &subscribers {
        let buffer = NonZeroUsize::new(65_536).unwrap();
        let options = SubscribeOptions { buffer, ..SubscribeOptions::default() };
        let filter = Filter::new(SUBJECT).unwrap();
        subscriptions.push(subscriber.transport().subscribe(filter, options).await.unwrap());
    }
    let stopwatch = Stopwatch::start();
    let mut receivers = JoinSet::new();
    for mut subscription in subscriptions {
        receivers.spawn(async move {
            receive(&mut subscription, count).await;
            subscription
        });
    }
    let subject = Subject::new(SUBJECT).unwrap();
    stream::iter(0..count)
        .map(|_| {
            let message = message(&subject, &random_id(), &payload);
            transport.publish(message, PublishOptions::default())
        })
        .buffer_unordered(concurrency)
        .for_each(|published| {
            published.unwrap();
            std::future::ready(())
        })
        .await;
    let _subscriptions = receivers.join_all().await;
    stopwatch.stop()
}

async fn receive(subscription: &mut Subscription, count: u32) {
    for _ in 0..count {
        black_box(subscription.next().await.unwrap().unwrap());
    }
}

async fn publish_with_async_nats(
    client: async_nats::Client,
    subscribers: Vec<async_nats::Client>,
    payload: Bytes,
    count: u32,
    concurrency: usize,
    confirmed: bool,
) -> Sample {
    let mut subscriptions = Vec::new();
    for subscriber in &subscribers {
        subscriptions.push(subscriber.subscribe(SUBJECT).await.unwrap());
        round_trip(subscriber).await;
    }
    let mut echoes = client.subscribe("_INBOX.module.n1.echo.>").await.unwrap();
    let stopwatch = Stopwatch::start();
    let mut receivers = JoinSet::new();
    for mut subscription in subscriptions {
        receivers.spawn(async move {
            for _ in 0..count {
                black_box(Envelope::from_message(subscription.next().await.unwrap()));
            }
            subscription
        });
    }
    let subject = async_nats::Subject::from_static(SUBJECT);
    let mut remaining = count as usize;
    while remaining > 0 {
        let batch = remaining.min(concurrency);
        for _ in 0..batch {
            let headers = headers(&random_id());
            let sent = client.publish_with_headers(subject.clone(), headers, payload.clone());
            sent.await.unwrap();
        }
        remaining -= batch;
        if confirmed {
            let echo = async_nats::Subject::from_static("_INBOX.module.n1.echo.1");
            client.publish(echo, Bytes::new()).await.unwrap();
            echoes.next().await.unwrap();
        } else {
            client.flush().await.unwrap();
        }
    }
    let _subscriptions = receivers.join_all().await;
    stopwatch.stop()
}

/// Waits until the server has processed everything that this client has sent.
async fn round_trip(client: &async_nats::Client) {
    let inbox = client.new_inbox();
    let mut echo = client.subscribe(inbox.clone()).await.unwrap();
    client.publish(inbox, Bytes::new()).await.unwrap();
    echo.next().await.unwrap();
}
