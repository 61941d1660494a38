//! Sends requests and replies of 1 KiB, sequentially and with 64 in flight.
//!
//! The `request` benchmarks compare only the callers, which all use the same async-nats responder.
//! That responder publishes to any reply subject. In the `round trip` benchmarks, the mesh variant
//! also uses the mesh adapter as its responder. The adapter validates the reply subject and tracks
//! each reply until the server has processed it. One exchange with the server confirms about 40
//! replies.

#![expect(clippy::unwrap_used, reason = "a benchmark may fail loudly")]
#![expect(clippy::print_stdout, reason = "its output is its purpose")]

use std::future::Future;
use std::hint::black_box;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use mesh_benches::envelope::{message, random_id};
use mesh_benches::nats::{Envelope, Fixture, headers};
use mesh_benches::runner::{Benchmark, Sample, Stopwatch, Variant};
use mesh_core::identity::Responder;
use mesh_core::message::Headers;
use mesh_core::port::{Connection, Requests, ServeOptions};
use mesh_core::subject::{Filter, Subject};

const SUBJECT: &str = "mesh.tools.bench.echo";
const BASELINE_SUBJECT: &str = "mesh.tools.baseline.echo";
const TIMEOUT: Duration = Duration::from_secs(5);

fn main() {
    let fixture = Fixture::new();
    fixture.runtime.spawn(serve(fixture.connect_mesh("bench")));
    fixture.runtime.spawn(serve_with_async_nats(fixture.connect_async_nats()));
    bench(&fixture, "request, sequential", BASELINE_SUBJECT, 1_000, 1);
    bench(&fixture, "request, 64 in flight", BASELINE_SUBJECT, 10_000, 64);
    bench(&fixture, "round trip, sequential", SUBJECT, 1_000, 1);
    bench(&fixture, "round trip, 64 in flight", SUBJECT, 10_000, 64);
}

fn bench(fixture: &Fixture, name: &'static str, target: &str, count: u32, concurrency: usize) {
    let caller = fixture.connect_mesh("caller");
    let requests = caller.requests().unwrap();
    let client = fixture.connect_async_nats();
    let payload = &fixture.payload;
    #[cfg(feature = "ruststream")]
    let publisher = fixture.run(with_ruststream::publisher(fixture.url()));
    let mut variants = vec![
        Variant::new("mesh", || {
            let (requests, payload) = (Arc::clone(requests), payload.clone());
            let subject = Subject::new(target).unwrap();
            fixture.run(measure(count, concurrency, move || {
                request(Arc::clone(&requests), subject.clone(), payload.clone())
            }))
        }),
        Variant::new("async-nats", || {
            let (client, payload) = (client.clone(), payload.clone());
            fixture.run(measure(count, concurrency, move || {
                request_with_async_nats(client.clone(), payload.clone())
            }))
        }),
    ];
    #[cfg(feature = "ruststream")]
    if target == BASELINE_SUBJECT {
        variants.push(Variant::new("RustStream", || {
            let (publisher, payload) = (publisher.clone(), payload.clone());
            let request = move || with_ruststream::request(publisher.clone(), payload.clone());
            fixture.run(measure(count, concurrency, request))
        }));
    }
    for comparison in Benchmark::new(name, count).run(&mut variants) {
        println!("{comparison}");
    }
}

async fn measure<F>(count: u32, concurrency: usize, request: impl Fn() -> F + Send + Sync) -> Sample
where
    F: Future<Output = ()> + Send,
{
    let mut latencies = Vec::with_capacity(count as usize);
    let stopwatch = Stopwatch::start();
    let in_flight = stream::iter(0..count).map(|_| {
        let response = request();
        async move {
            let started_at = Instant::now();
            response.await;
            started_at.elapsed()
        }
    });
    let mut in_flight = std::pin::pin!(in_flight.buffer_unordered(concurrency));
    while let Some(latency) = in_flight.next().await {
        latencies.push(latency);
    }
    Sample { latencies, ..stopwatch.stop() }
}

async fn request(requests: Arc<dyn Requests>, subject: Subject, payload: Bytes) {
    let message = message(&subject, &random_id(), &payload);
    // The baseline responder does not validate the reply subject, so any responder name works.
    let responder = Responder::Module("bench".parse().unwrap());
    let reply = requests.request(responder, message, TIMEOUT).await.unwrap();
    assert_eq!(black_box(reply).payload().len(), payload.len());
}

async fn serve(connection: Connection) {
    let filter = Filter::new(SUBJECT).unwrap();
    let requests = connection.requests().unwrap();
    let mut calls = requests.serve(filter, ServeOptions::default()).await.unwrap();
    // The loop ends when the server stops.
    while let Some(Ok(call)) = calls.next().await {
        let payload = call.message().payload().clone();
        call.reply(Headers::default(), payload).await.unwrap();
    }
}

async fn request_with_async_nats(client: async_nats::Client, payload: Bytes) {
    let headers = headers(&random_id());
    let size = payload.len();
    let response = client.request_with_headers(BASELINE_SUBJECT, headers, payload);
    let reply = tokio::time::timeout(TIMEOUT, response).await.unwrap().unwrap();
    assert_eq!(black_box(Envelope::from_message(reply)).payload.len(), size);
}

async fn serve_with_async_nats(client: async_nats::Client) {
    let group = "serve".to_owned();
    let mut calls = client.queue_subscribe(BASELINE_SUBJECT, group).await.unwrap();
    while let Some(mut call) = calls.next().await {
        let reply = call.reply.take().unwrap();
        let call = Envelope::from_message(call);
        client.publish(reply, black_box(call).payload).await.unwrap();
    }
}

#[cfg(feature = "ruststream")]
mod with_ruststream {
    use std::hint::black_box;

    use bytes::{Bytes, BytesMut};
    use mesh_benches::envelope::{random_id, ruststream_headers};
    use ruststream::{Broker, IncomingMessage, OutgoingMessage, RequestReply};
    use ruststream_nats::{NatsBroker, NatsPublish, NatsPublisher};

    use super::{BASELINE_SUBJECT, TIMEOUT};

    pub(super) async fn publisher(url: String) -> NatsPublisher {
        NatsBroker::new(url).connect().await.unwrap().publisher(NatsPublish)
    }

    pub(super) async fn request(publisher: NatsPublisher, payload: Bytes) {
        let message = OutgoingMessage::produced(BASELINE_SUBJECT, BytesMut::from(&payload[..]));
        let message = message.with_headers(ruststream_headers(&random_id()));
        let reply = publisher.request(message, TIMEOUT).await.unwrap();
        assert_eq!(black_box(reply).payload().len(), payload.len());
    }
}
