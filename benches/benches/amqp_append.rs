//! Publishes events to a quorum queue with confirms, sequentially and with 256 in flight.
//!
//! The baseline publishes persistent messages with the same headers, user ID and message ID on one
//! confirm channel, and waits for each confirm. Unlike the mesh adapter, it does not retry, isolate
//! a rejected publish from the others, or report which message was rejected. RustStream cannot set
//! the user ID.

#![expect(clippy::unwrap_used, reason = "a benchmark may fail loudly")]
#![expect(clippy::print_stdout, reason = "its output is its purpose")]

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use lapin::options::BasicPublishOptions;
use mesh_benches::amqp::{EVENTS, Fixture, LapinClient, properties};
use mesh_benches::envelope::{EVENT, message, random_id};
use mesh_benches::runner::{Benchmark, Sample, Stopwatch, Variant};
use mesh_core::message::PublishId;
use mesh_core::port::{AppendOptions, Streams};
use mesh_core::subject::Subject;

const QUEUE: &str = "n1.bench.events";

fn main() {
    let fixture = Fixture::new();
    fixture.declare_exchange(EVENTS.0);
    fixture.declare_queue(QUEUE, "quorum", EVENTS);
    bench(&fixture, "append, sequential", 300, 1);
    bench(&fixture, "append, 256 in flight", 5_000, 256);
}

fn bench(fixture: &Fixture, name: &'static str, count: u32, window: usize) {
    let connection = fixture.connect_mesh("bench");
    let streams = Arc::clone(connection.streams().unwrap());
    let client = Arc::new(fixture.connect_lapin("baseline"));
    #[cfg(feature = "ruststream")]
    let publisher = fixture.run(with_ruststream::publisher(fixture.url("n1.ruststream")));
    let mut variants = vec![
        Variant::new("mesh", || {
            fixture.purge(QUEUE);
            let (streams, payload) = (Arc::clone(&streams), fixture.payload.clone());
            fixture.run(append_with_mesh(streams, payload, count, window))
        }),
        Variant::new("lapin", || {
            fixture.purge(QUEUE);
            fixture.run(append_with_lapin(
                Arc::clone(&client),
                fixture.payload.clone(),
                count,
                window,
            ))
        }),
    ];
    #[cfg(feature = "ruststream")]
    variants.push(Variant::new("RustStream", || {
        fixture.purge(QUEUE);
        let (publisher, payload) = (publisher.clone(), fixture.payload.clone());
        fixture.run(with_ruststream::append(publisher, payload, count, window))
    }));
    for comparison in Benchmark::new(name, count).run(&mut variants) {
        println!("{comparison}");
    }
}

async fn append_with_mesh(
    streams: Arc<dyn Streams>,
    payload: Bytes,
    count: u32,
    window: usize,
) -> Sample {
    let subject = Subject::new(EVENT).unwrap();
    let stopwatch = Stopwatch::start();
    stream::iter(0..count)
        .map(|_| {
            let id = random_id();
            let message = message(&subject, &id, &payload);
            let id = Some(PublishId::new(id).unwrap());
            streams.append(message, AppendOptions { id, ..AppendOptions::default() })
        })
        .buffer_unordered(window)
        .for_each(|appended| {
            assert!(!appended.unwrap().duplicate);
            std::future::ready(())
        })
        .await;
    stopwatch.stop()
}

async fn append_with_lapin(
    client: Arc<LapinClient>,
    payload: Bytes,
    count: u32,
    window: usize,
) -> Sample {
    let stopwatch = Stopwatch::start();
    stream::iter(0..count)
        .map(|_| {
            let id = random_id();
            let properties = properties(&client.user, &id, true).with_message_id(id.into());
            let (channel, payload) = (&client.publish_channel, payload.clone());
            async move {
                let (exchange, key) = (EVENTS.0.into(), EVENTS.1.into());
                let options = BasicPublishOptions::default();
                let sent = channel.basic_publish(exchange, key, options, &payload, properties);
                sent.await.unwrap().await.unwrap()
            }
        })
        .buffer_unordered(window)
        .for_each(|confirmation| {
            assert!(confirmation.is_ack());
            std::future::ready(())
        })
        .await;
    stopwatch.stop()
}

#[cfg(feature = "ruststream")]
mod with_ruststream {
    use bytes::Bytes;
    use futures_util::{StreamExt, stream};
    use mesh_benches::amqp::EVENTS;
    use mesh_benches::envelope::{random_id, ruststream_headers};
    use mesh_benches::runner::{Sample, Stopwatch};
    use ruststream::{Broker, OutgoingMessage, Publisher};
    use ruststream_lapin::{ConfirmsPublisher, LapinBroker, LapinPublish};

    pub(super) async fn publisher(url: String) -> ConfirmsPublisher {
        let broker = LapinBroker::new(url).connect().await.unwrap();
        broker.publisher(LapinPublish::default().exchange(EVENTS.0).confirms())
    }

    pub(super) async fn append(
        publisher: ConfirmsPublisher,
        payload: Bytes,
        count: u32,
        window: usize,
    ) -> Sample {
        let stopwatch = Stopwatch::start();
        stream::iter(0..count)
            .map(|_| {
                let id = random_id();
                let mut headers = ruststream_headers(&id);
                headers.insert("message-id", id);
                let message = OutgoingMessage::new(EVENTS.1, &payload).with_headers(headers);
                let publisher = &publisher;
                async move { publisher.publish(message, None).await }
            })
            .buffer_unordered(window)
            .for_each(|published| {
                published.unwrap();
                std::future::ready(())
            })
            .await;
        stopwatch.stop()
    }
}
