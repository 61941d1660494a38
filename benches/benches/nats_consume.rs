//! Consumes events from a durable consumer and acknowledges each.
//!
//! The baseline subscribes to the delivery subject in the consumer's queue group, copies each
//! message into an owned envelope and publishes `+ACK`. Unlike the mesh adapter, it does not
//! validate deliveries, track unacknowledged messages and unconfirmed acks, send progress acks, or
//! resubscribe after a connection loss. Both flush at the end.

#![expect(clippy::unwrap_used, reason = "a benchmark may fail loudly")]
#![expect(clippy::print_stdout, reason = "its output is its purpose")]

use std::hint::black_box;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use mesh_benches::envelope::{EVENT, random_id};
use mesh_benches::nats::{Envelope, Fixture, headers};
use mesh_benches::runner::{Benchmark, Sample, Stopwatch, Variant};
use mesh_core::port::{Connection, ConsumeOptions};
use mesh_core::topology::{ConsumerRef, DeliverySubject};

const COUNT: u32 = 20_000;

fn main() {
    let fixture = Fixture::new();
    fixture.reset_events_stream();
    fill(&fixture);
    let connection = fixture.connect_mesh("bench");
    let client = fixture.connect_async_nats();
    #[cfg(feature = "ruststream")]
    let broker = Arc::new(fixture.run(with_ruststream::connect(fixture.url())));
    let mut variants = vec![
        Variant::new("mesh", || {
            let consumer = fixture.new_consumer("n1_bench");
            let sample = fixture.run(consume_with_mesh(connection.clone(), consumer));
            fixture.assert_acked_and_delete("n1_bench");
            sample
        }),
        Variant::new("async-nats", || {
            let consumer = fixture.new_consumer("n1_baseline");
            let sample = fixture.run(consume_with_async_nats(client.clone(), consumer));
            fixture.assert_acked_and_delete("n1_baseline");
            sample
        }),
    ];
    #[cfg(feature = "ruststream")]
    variants.push(Variant::new("RustStream", || {
        let sample = fixture.run(with_ruststream::consume(Arc::clone(&broker)));
        fixture.assert_acked_and_delete("n1_ruststream");
        sample
    }));
    for comparison in Benchmark::new("consume and acknowledge", COUNT).run(&mut variants) {
        println!("{comparison}");
    }
}

fn fill(fixture: &Fixture) {
    let (context, payload) = (fixture.admin.clone(), fixture.payload.clone());
    fixture.run(async move {
        let events = futures_util::stream::iter(0..COUNT).map(|_| async {
            let sent =
                context.publish_with_headers(EVENT, headers(&random_id()), payload.clone()).await;
            sent.unwrap().await.unwrap()
        });
        assert_eq!(events.buffer_unordered(256).count().await, COUNT as usize);
    });
}

async fn consume_with_mesh(connection: Connection, consumer: ConsumerRef) -> Sample {
    let streams = Arc::clone(connection.streams().unwrap());
    let stopwatch = Stopwatch::start();
    let mut deliveries = streams.consume(consumer, ConsumeOptions::default()).await.unwrap();
    for _ in 0..COUNT {
        let delivery = deliveries.next().await.unwrap().unwrap();
        black_box(delivery.message());
        delivery.ack().await.unwrap();
    }
    connection.transport().flush(Duration::from_secs(5)).await.unwrap();
    stopwatch.stop()
}

async fn consume_with_async_nats(client: async_nats::Client, consumer: ConsumerRef) -> Sample {
    let group = consumer.consumer.to_string();
    let subject = DeliverySubject::new(consumer).to_subject().to_string();
    let stopwatch = Stopwatch::start();
    let mut deliveries = client.queue_subscribe(subject, group).await.unwrap();
    for _ in 0..COUNT {
        let mut message = deliveries.next().await.unwrap();
        let ack = message.reply.take().unwrap();
        black_box(Envelope::from_message(message));
        client.publish(ack, Bytes::from_static(b"+ACK")).await.unwrap();
    }
    client.flush().await.unwrap();
    let sample = stopwatch.stop();
    deliveries.unsubscribe().await.unwrap();
    sample
}

#[cfg(feature = "ruststream")]
mod with_ruststream {
    use std::hint::black_box;
    use std::pin::pin;
    use std::sync::Arc;

    use futures_util::StreamExt;
    use mesh_benches::envelope::EVENT;
    use mesh_benches::runner::{Sample, Stopwatch};
    use ruststream::{Broker, IncomingMessage, Subscriber};
    use ruststream_nats::{ConnectedNatsBroker, JetStreamSubject, NatsBroker};

    use super::COUNT;

    pub(super) async fn connect(url: String) -> ConnectedNatsBroker {
        NatsBroker::new(url).connect().await.unwrap()
    }

    pub(super) async fn consume(broker: Arc<ConnectedNatsBroker>) -> Sample {
        let subject = JetStreamSubject::new(EVENT, "EVENTS").durable("n1_ruststream");
        let stopwatch = Stopwatch::start();
        let mut subscriber = broker.subscribe_with(subject).await.unwrap();
        let mut deliveries = pin!(subscriber.stream());
        for _ in 0..COUNT {
            let message = deliveries.next().await.unwrap().unwrap();
            black_box((message.headers(), message.payload()));
            message.ack().await.unwrap();
        }
        broker.client().flush().await.unwrap();
        stopwatch.stop()
    }
}
