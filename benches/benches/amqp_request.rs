//! Sends requests and replies of 1 KiB, sequentially and with 64 in flight.
//!
//! The `request` benchmarks compare only the callers, which all use the same lapin responder. In
//! the `round trip` benchmarks, the mesh variant also uses the mesh adapter as its responder.
//!
//! Before each request, the mesh adapter checks that the queue has a consumer. A request without a
//! responder therefore fails immediately, instead of waiting in the queue for a later one. The
//! first baseline skips this check and would time out; the second performs it. All variants except
//! RustStream publish with the mandatory flag and wait for the confirm.

#![expect(clippy::unwrap_used, reason = "a benchmark may fail loudly")]
#![expect(clippy::print_stdout, reason = "its output is its purpose")]

use std::collections::HashMap;
use std::future::Future;
use std::hint::black_box;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, stream};
use lapin::message::Delivery;
use lapin::options::{
    BasicConsumeOptions, BasicPublishOptions, QueueBindOptions, QueueDeclareOptions,
};
use lapin::types::{FieldTable, ShortString};
use mesh_benches::amqp::{Envelope, Fixture, LapinClient, RPC, properties};
use mesh_benches::envelope::{message, random_id};
use mesh_benches::runner::{Benchmark, Sample, Stopwatch, Variant};
use mesh_core::identity::Responder;
use mesh_core::message::Headers;
use mesh_core::port::{Connection, Requests, ServeOptions};
use mesh_core::subject::{Filter, Subject};
use tokio::sync::oneshot;

const SUBJECT: &str = "mesh.tools.bench.echo";
const BASELINE_SUBJECT: &str = "mesh.tools.baseline.echo";
const QUEUE: &str = "serve.baseline.echo";
const TIMEOUT: Duration = Duration::from_secs(30);

fn main() {
    let fixture = Fixture::new();
    fixture.declare_exchange(RPC);
    fixture.declare_queue(QUEUE, "classic", (RPC, QUEUE));
    fixture.runtime.spawn(serve_with_lapin(fixture.connect_lapin("baseline")));
    let connection = fixture.connect_mesh("bench");
    let filter = Filter::new(SUBJECT).unwrap();
    let requests = Arc::clone(connection.requests().unwrap());
    let calls =
        fixture.run(async move { requests.serve(filter, ServeOptions::default()).await.unwrap() });
    fixture.runtime.spawn(serve(connection, calls));
    bench(&fixture, "request, sequential", BASELINE_SUBJECT, 300, 1);
    bench(&fixture, "request, 64 in flight", BASELINE_SUBJECT, 3_000, 64);
    bench(&fixture, "round trip, sequential", SUBJECT, 300, 1);
    bench(&fixture, "round trip, 64 in flight", SUBJECT, 3_000, 64);
}

fn bench(fixture: &Fixture, name: &'static str, target: &str, count: u32, concurrency: usize) {
    let caller = fixture.connect_mesh("caller");
    let requests = caller.requests().unwrap();
    let client =
        Arc::new(fixture.runtime.block_on(LapinCaller::new(fixture.connect_lapin("other"))));
    let payload = &fixture.payload;
    #[cfg(feature = "ruststream")]
    let requester = fixture.run(with_ruststream::requester(fixture.url("n1.ruststream")));
    let mut variants = vec![Variant::new("mesh", || {
        let (requests, payload) = (Arc::clone(requests), payload.clone());
        let subject = Subject::new(target).unwrap();
        fixture.run(measure(count, concurrency, move || {
            request(Arc::clone(&requests), subject.clone(), payload.clone())
        }))
    })];
    for (name, check_consumers) in [("lapin", false), ("lapin, with check", true)] {
        let client = &client;
        variants.push(Variant::new(name, move || {
            let (client, payload) = (Arc::clone(client), payload.clone());
            fixture.run(measure(count, concurrency, move || {
                let (client, payload) = (Arc::clone(&client), payload.clone());
                async move { client.request(payload, check_consumers).await }
            }))
        }));
    }
    #[cfg(feature = "ruststream")]
    if target == BASELINE_SUBJECT {
        variants.push(Variant::new("RustStream", || {
            let (requester, payload) = (requester.clone(), payload.clone());
            let request = move || with_ruststream::request(requester.clone(), payload.clone());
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
    let module = if subject.as_str() == SUBJECT { "bench" } else { "baseline" };
    let responder = Responder::Module(module.parse().unwrap());
    let reply = requests.request(responder, message, TIMEOUT).await.unwrap();
    assert_eq!(black_box(reply).payload().len(), payload.len());
}

async fn serve(_connection: Connection, mut calls: mesh_core::port::Calls) {
    // The loop ends when the server stops.
    let mut replies = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            call = calls.next() => {
                let Some(Ok(call)) = call else { return };
                let payload = call.message().payload().clone();
                replies.push(call.reply(Headers::default(), payload));
            }
            Some(replied) = replies.next() => replied.unwrap(),
        }
    }
}

/// The baseline caller, with an exclusive reply queue and a table of pending requests.
struct LapinCaller {
    client: LapinClient,
    queue: ShortString,
    pending: Arc<Mutex<HashMap<String, oneshot::Sender<Delivery>>>>,
}

impl LapinCaller {
    async fn new(client: LapinClient) -> Self {
        let queue = ShortString::from(format!("reply.{}.{}", client.user, random_id()));
        let channel = &client.consume_channel;
        let exclusive =
            QueueDeclareOptions { exclusive: true, auto_delete: true, ..Default::default() };
        channel.queue_declare(queue.clone(), exclusive, FieldTable::default()).await.unwrap();
        let (options, arguments) = (QueueBindOptions::default(), FieldTable::default());
        let binding =
            channel.queue_bind(queue.clone(), RPC.into(), queue.clone(), options, arguments);
        binding.await.unwrap();
        let options = BasicConsumeOptions { no_ack: true, ..BasicConsumeOptions::default() };
        let arguments = FieldTable::default();
        let consuming = channel.basic_consume(queue.clone(), "".into(), options, arguments);
        let mut replies = consuming.await.unwrap();
        let pending: Arc<Mutex<HashMap<String, oneshot::Sender<Delivery>>>> = Arc::default();
        let shared_pending = Arc::clone(&pending);
        tokio::spawn(async move {
            while let Some(Ok(reply)) = replies.next().await {
                let id = reply.properties.correlation_id().as_ref().unwrap();
                let waiter = shared_pending.lock().unwrap().remove(id.as_str());
                let _ = waiter.unwrap().send(reply);
            }
        });
        Self { client, queue, pending }
    }

    async fn request(&self, payload: Bytes, check_consumers: bool) {
        if check_consumers {
            let passive = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
            let declaring = self.client.consume_channel.queue_declare(
                QUEUE.into(),
                passive,
                FieldTable::default(),
            );
            assert!(declaring.await.unwrap().consumer_count() > 0);
        }
        let (sender, reply) = oneshot::channel();
        let correlation = random_id();
        self.pending.lock().unwrap().insert(correlation.clone(), sender);
        let properties = properties(&self.client.user, &random_id(), false)
            .with_reply_to(self.queue.clone())
            .with_correlation_id(correlation.into())
            .with_expiration(TIMEOUT.as_millis().to_string().into());
        let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
        let channel = &self.client.publish_channel;
        let sent = channel.basic_publish(RPC.into(), QUEUE.into(), options, &payload, properties);
        let confirmed = async { sent.await.unwrap().await.unwrap() };
        let response = async { tokio::join!(confirmed, reply) };
        let (confirmed, reply) = tokio::time::timeout(TIMEOUT, response).await.unwrap();
        assert!(confirmed.is_ack());
        assert_eq!(black_box(Envelope::from_delivery(reply.unwrap())).payload.len(), payload.len());
    }
}

async fn serve_with_lapin(client: LapinClient) {
    let options = BasicConsumeOptions { no_ack: true, ..BasicConsumeOptions::default() };
    let consuming = client.consume_channel.basic_consume(
        QUEUE.into(),
        "".into(),
        options,
        FieldTable::default(),
    );
    let mut calls = consuming.await.unwrap();
    let mut replies = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            call = calls.next() => {
                let Some(Ok(call)) = call else { return };
                replies.push(reply_with_lapin(&client, call));
            }
            Some(()) = replies.next() => {}
        }
    }
}

async fn reply_with_lapin(client: &LapinClient, call: Delivery) {
    let reply = call.properties.reply_to().clone().unwrap();
    let id = call.properties.correlation_id().clone().unwrap();
    // RustStream uses direct reply-to, which needs the default exchange, and does not set a user
    // ID.
    let (exchange, body) = match reply.as_str().starts_with("reply.") {
        true => (RPC, Envelope::from_delivery(call).payload),
        false => ("", Bytes::from(call.data)),
    };
    let properties = lapin::BasicProperties::default()
        .with_user_id(client.user.as_str().into())
        .with_delivery_mode(1)
        .with_correlation_id(id);
    let options = BasicPublishOptions::default();
    let sent =
        client.publish_channel.basic_publish(exchange.into(), reply, options, &body, properties);
    assert!(sent.await.unwrap().await.unwrap().is_ack());
}

#[cfg(feature = "ruststream")]
mod with_ruststream {
    use std::hint::black_box;

    use bytes::Bytes;
    use mesh_benches::amqp::RPC;
    use mesh_benches::envelope::{random_id, ruststream_headers};
    use ruststream::{Broker, IncomingMessage, OutgoingMessage, RequestReply};
    use ruststream_lapin::{LapinBroker, LapinRequest, LapinRequester};

    use super::{QUEUE, TIMEOUT};

    pub(super) async fn requester(url: String) -> LapinRequester {
        let broker = LapinBroker::new(url).connect().await.unwrap();
        broker.requester(LapinRequest::default().exchange(RPC).persistent(false))
    }

    pub(super) async fn request(requester: LapinRequester, payload: Bytes) {
        let headers = ruststream_headers(&random_id());
        let message = OutgoingMessage::new(QUEUE, &payload).with_headers(headers);
        let reply = requester.request(message, TIMEOUT).await.unwrap();
        assert_eq!(black_box(reply).payload().len(), payload.len());
    }
}
