//! When a publish is sent again. `durability` covers restarts, and the SDK's `cluster` elections.

use mesh_core::message::Message;
use mesh_testkit::fixtures::subject;
use mesh_tests::servers::Direction;

use crate::nats::batches::{start_observing, store_in_order};
use crate::nats::fixture::*;

#[tokio::test]
async fn stalled_link_carries_one_copy_of_single_and_batched_events() {
    let fixture = Fixture::start().await;
    let (proxy, client) = fixture.connect_proxied(options()).await;
    let mut observer = start_observing(&fixture, &client).await;
    proxy.stall(Direction::ToServer);
    let resume = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        proxy.resume();
    };
    tokio::join!(store_in_order(&client, 2..202), resume);
    client.flush().await;
    assert_eq!(observer.flush().await.unwrap().messages.len(), 200);
}

#[tokio::test]
async fn full_tier_slow_link_carries_one_copy_of_large_events() {
    let fixture = Fixture::start().await;
    let (proxy, client) = fixture.connect_proxied(options()).await;
    let mut observer = start_observing(&fixture, &client).await;
    proxy.throttle(Direction::ToServer, 3_000_000 / 8);
    for _ in 0..8 {
        let event = Message::new(subject(EVENT), vec![b'x'; 900_000]);
        client.streams().unwrap().append(event, <_>::default()).await.unwrap();
        client.flush().await;
        assert_eq!(observer.flush().await.unwrap().messages.len(), 1);
    }
}

#[tokio::test]
async fn event_is_resent_with_its_id_after_silence_and_after_a_429() {
    const OVERLOADED: &str = r#"{"error":{"code":429,"err_code":10167,"description":"busy"}}"#;
    let fixture = Fixture::start().await;
    let client = fixture.connect("mail").await;
    // A subscriber takes the place of the stream.
    jetstream(fixture.address()).await.delete_stream("EVENTS").await.unwrap();
    let mut stream = fixture.raw(USER).await;
    stream.subscribe(EVENT, None).await.unwrap();
    stream.flush().await.unwrap();
    let respond = async {
        let ignored = stream.next().await.unwrap();
        for response in [OVERLOADED, r#"{"stream":"EVENTS","seq":1}"#] {
            let copy = stream.next().await.unwrap();
            assert_eq!(copy.header("Nats-Msg-Id"), ignored.header("Nats-Msg-Id"));
            stream.publish(&copy.reply.unwrap(), None, &[], response.as_bytes()).await.unwrap();
        }
    };
    tokio::join!(client.append(1), respond);
}
