//! Consumes events from a quorum queue and acknowledges each, with a prefetch of 1 and of 50.
//!
//! The baseline copies each delivery into an owned envelope and pipelines its acks. Unlike the mesh
//! adapter, it does not verify the publisher, track attempts and unacknowledged deliveries, or
//! resubscribe after a connection loss. The baseline and the mesh adapter both end with a round
//! trip that confirms their acks; RustStream has no equivalent.

#![expect(clippy::unwrap_used, reason = "a benchmark may fail loudly")]
#![expect(clippy::print_stdout, reason = "its output is its purpose")]

use std::hint::black_box;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, stream};
use lapin::options::{
    BasicAckOptions, BasicCancelOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions,
};
use lapin::types::FieldTable;
use mesh_benches::amqp::{EVENTS, Envelope, Fixture, LapinClient, properties};
use mesh_benches::envelope::random_id;
use mesh_benches::runner::{Benchmark, Sample, Stopwatch, Variant};
use mesh_core::port::{Connection, ConsumeOptions};
use mesh_core::topology::{ConsumerRef, StreamName};

const QUEUE: &str = "n1.bench.events";

fn main() {
    let fixture = Fixture::new();
    fixture.declare_exchange(EVENTS.0);
    fixture.declare_queue(QUEUE, "quorum", EVENTS);
    bench(&fixture, "consume, prefetch 1", 300, 1);
    bench(&fixture, "consume, prefetch 50", 5_000, 50);
}

fn bench(fixture: &Fixture, name: &'static str, count: u32, prefetch: u16) {
    let connection = fixture.connect_mesh("bench");
    let publisher = Arc::new(fixture.connect_lapin("publisher"));
    let client = Arc::new(fixture.connect_lapin("baseline"));
    #[cfg(feature = "ruststream")]
    let broker = Arc::new(fixture.run(with_ruststream::connect(fixture.url("n1.ruststream"))));
    let round = |measure: &dyn Fn() -> Sample| {
        fixture.run(fill(Arc::clone(&publisher), fixture.payload.clone(), count));
        let sample = measure();
        assert_all_acked(fixture);
        sample
    };
    let mut variants = vec![
        Variant::new("mesh", || {
            round(&|| fixture.run(consume_with_mesh(connection.clone(), count, prefetch)))
        }),
        Variant::new("lapin", || {
            round(&|| fixture.run(consume_with_lapin(Arc::clone(&client), count, prefetch)))
        }),
    ];
    #[cfg(feature = "ruststream")]
    variants.push(Variant::new("RustStream", || {
        round(&|| fixture.run(with_ruststream::consume(Arc::clone(&broker), count, prefetch)))
    }));
    for comparison in Benchmark::new(name, count).run(&mut variants) {
        println!("{comparison}");
    }
}

async fn fill(publisher: Arc<LapinClient>, payload: bytes::Bytes, count: u32) {
    let events = stream::iter(0..count).map(|_| async {
        let properties = properties(&publisher.user, &random_id(), true);
        let (exchange, key) = (EVENTS.0.into(), EVENTS.1.into());
        let options = BasicPublishOptions::default();
        let sent =
            publisher.publish_channel.basic_publish(exchange, key, options, &payload, properties);
        assert!(sent.await.unwrap().await.unwrap().is_ack());
    });
    assert_eq!(events.buffer_unordered(256).count().await, count as usize);
}

/// Waits until the consumer is cancelled, which requeues unacknowledged messages, and asserts that
/// the queue is empty.
fn assert_all_acked(fixture: &Fixture) {
    let deadline = Instant::now() + Duration::from_secs(10);
    while fixture.consumer_count(QUEUE) > 0 {
        assert!(Instant::now() < deadline, "{QUEUE} still has a consumer");
    }
    assert_eq!(fixture.ready_count(QUEUE), 0);
}

async fn consume_with_mesh(connection: Connection, count: u32, prefetch: u16) -> Sample {
    let consumer = ConsumerRef::new(StreamName::Events, "n1_bench".parse().unwrap());
    let prefetch = NonZeroUsize::new(prefetch.into()).unwrap();
    let options = ConsumeOptions { prefetch, ..ConsumeOptions::default() };
    let streams = Arc::clone(connection.streams().unwrap());
    let stopwatch = Stopwatch::start();
    let mut deliveries = streams.consume(consumer, options).await.unwrap();
    for _ in 0..count {
        let delivery = deliveries.next().await.unwrap().unwrap();
        black_box(delivery.message());
        delivery.ack().await.unwrap();
    }
    connection.transport().flush(Duration::from_secs(5)).await.unwrap();
    stopwatch.stop()
}

async fn consume_with_lapin(client: Arc<LapinClient>, count: u32, prefetch: u16) -> Sample {
    let channel = &client.consume_channel;
    let stopwatch = Stopwatch::start();
    channel.basic_qos(prefetch, BasicQosOptions::default()).await.unwrap();
    let (options, arguments) = (BasicConsumeOptions::default(), FieldTable::default());
    let mut deliveries =
        channel.basic_consume(QUEUE.into(), "".into(), options, arguments).await.unwrap();
    let mut acks = FuturesUnordered::new();
    let mut received = 0;
    while received < count {
        tokio::select! {
            biased;
            delivery = deliveries.next() => {
                let delivery = delivery.unwrap().unwrap();
                received += 1;
                let acker = delivery.acker.clone();
                black_box(Envelope::from_delivery(delivery));
                acks.push(async move { acker.ack(BasicAckOptions::default()).await });
            }
            Some(acked) = acks.next() => assert!(acked.unwrap()),
        }
    }
    while let Some(acked) = acks.next().await {
        assert!(acked.unwrap());
    }
    // The broker handles a channel's commands in order, so this round trip confirms the acks.
    channel.basic_qos(prefetch, BasicQosOptions::default()).await.unwrap();
    let sample = stopwatch.stop();
    channel.basic_cancel(deliveries.tag(), BasicCancelOptions::default()).await.unwrap();
    sample
}

#[cfg(feature = "ruststream")]
mod with_ruststream {
    use std::hint::black_box;
    use std::num::NonZeroU16;
    use std::pin::pin;
    use std::sync::Arc;

    use futures_util::StreamExt;
    use mesh_benches::runner::{Sample, Stopwatch};
    use ruststream::{Broker, IncomingMessage, Subscriber};
    use ruststream_lapin::{ConnectedLapinBroker, LapinBroker, RabbitQuorumQueue};

    use super::QUEUE;

    pub(super) async fn connect(url: String) -> ConnectedLapinBroker {
        LapinBroker::new(url).connect().await.unwrap()
    }

    pub(super) async fn consume(
        broker: Arc<ConnectedLapinBroker>,
        count: u32,
        prefetch: u16,
    ) -> Sample {
        let queue = RabbitQuorumQueue::new(QUEUE).prefetch(NonZeroU16::new(prefetch).unwrap());
        let stopwatch = Stopwatch::start();
        let mut subscriber = broker.subscribe(queue).await.unwrap();
        let mut deliveries = pin!(subscriber.stream());
        for _ in 0..count {
            let message = deliveries.next().await.unwrap().unwrap();
            black_box((message.headers(), message.payload()));
            message.ack().await.unwrap();
        }
        stopwatch.stop()
    }
}
