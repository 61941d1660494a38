//! Appends events to a stream and waits for each acknowledgement, sequentially and with 256 in
//! flight.
//!
//! The baseline is the JetStream context of async-nats, with the same headers. Unlike the mesh
//! adapter, it does not distinguish a denied publish from a missing stream, retry, or keep pending
//! publishes across a reconnect.

#![expect(clippy::unwrap_used, reason = "a benchmark may fail loudly")]
#![expect(clippy::print_stdout, reason = "its output is its purpose")]

use std::sync::Arc;

use futures_util::{StreamExt, stream};
use mesh_benches::envelope::{EVENT, message, random_id};
use mesh_benches::nats::{Fixture, headers};
use mesh_benches::runner::{Benchmark, Sample, Stopwatch, Variant};
use mesh_core::message::PublishId;
use mesh_core::port::{AppendOptions, Streams};
use mesh_core::subject::Subject;

fn main() {
    let fixture = Fixture::new();
    bench(&fixture, "append, sequential", 1_000, 1);
    bench(&fixture, "append, 256 in flight", 20_000, 256);
}

fn bench(fixture: &Fixture, name: &'static str, count: u32, window: usize) {
    let connection = fixture.connect_mesh("bench");
    let streams = Arc::clone(connection.streams().unwrap());
    let client = fixture.connect_async_nats();
    let context = fixture.run(async { async_nats::jetstream::new(client) });
    #[cfg(feature = "ruststream")]
    let publisher = fixture.run(with_ruststream::publisher(fixture.url()));
    let mut variants = vec![
        Variant::new("mesh", || {
            fixture.reset_events_stream();
            let (streams, payload) = (Arc::clone(&streams), fixture.payload.clone());
            fixture.run(append_with_mesh(streams, payload, count, window))
        }),
        Variant::new("async-nats", || {
            fixture.reset_events_stream();
            fixture.run(append_with_async_nats(
                context.clone(),
                fixture.payload.clone(),
                count,
                window,
            ))
        }),
    ];
    #[cfg(feature = "ruststream")]
    variants.push(Variant::new("RustStream", || {
        fixture.reset_events_stream();
        let (publisher, payload) = (publisher.clone(), fixture.payload.clone());
        fixture.run(with_ruststream::append(publisher, payload, count, window))
    }));
    for comparison in Benchmark::new(name, count).run(&mut variants) {
        println!("{comparison}");
    }
}

async fn append_with_mesh(
    streams: Arc<dyn Streams>,
    payload: bytes::Bytes,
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

async fn append_with_async_nats(
    context: async_nats::jetstream::Context,
    payload: bytes::Bytes,
    count: u32,
    window: usize,
) -> Sample {
    const MESSAGE_ID: async_nats::HeaderName = async_nats::HeaderName::from_static("Nats-Msg-Id");
    let subject = async_nats::Subject::from_static(EVENT);
    let stopwatch = Stopwatch::start();
    stream::iter(0..count)
        .map(|_| {
            let id = random_id();
            let mut headers = headers(&id);
            headers.insert(MESSAGE_ID, id);
            let (subject, payload, context) = (subject.clone(), payload.clone(), &context);
            async move {
                let sent = context.publish_with_headers(subject, headers, payload).await.unwrap();
                sent.await.unwrap()
            }
        })
        .buffer_unordered(window)
        .for_each(|ack| {
            assert!(!ack.duplicate);
            std::future::ready(())
        })
        .await;
    stopwatch.stop()
}

#[cfg(feature = "ruststream")]
mod with_ruststream {
    use bytes::{Bytes, BytesMut};
    use futures_util::{StreamExt, stream};
    use mesh_benches::envelope::{EVENT, random_id, ruststream_headers};
    use mesh_benches::runner::{Sample, Stopwatch};
    use ruststream::{Broker, OutgoingMessage, Publisher};
    use ruststream_nats::{JetStreamOptions, JetStreamPublish, JetStreamPublisher, NatsBroker};

    pub(super) async fn publisher(url: String) -> JetStreamPublisher {
        NatsBroker::new(url).connect().await.unwrap().publisher(JetStreamPublish::default())
    }

    pub(super) async fn append(
        publisher: JetStreamPublisher,
        payload: Bytes,
        count: u32,
        window: usize,
    ) -> Sample {
        let stopwatch = Stopwatch::start();
        stream::iter(0..count)
            .map(|_| {
                let id = random_id();
                let headers = ruststream_headers(&id);
                let message = OutgoingMessage::produced(EVENT, BytesMut::from(&payload[..]));
                let message = message.with_headers(headers);
                let options =
                    JetStreamOptions { message_id: Some(id), ..JetStreamOptions::default() };
                let publisher = &publisher;
                async move { publisher.publish(message, Some(&options)).await }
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
