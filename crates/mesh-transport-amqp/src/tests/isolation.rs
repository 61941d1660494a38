use mesh_core::port::{Connection, Deliveries};
use mesh_tests::servers::Proxy;

use super::*;

const SOLD: &str = "mesh.events.mail.sold";

/// Creates a queue whose first messages have been delivered `count` times, followed by new ones.
async fn set_up(count: u32, redelivered: &[&str], new: &[&str]) -> Fixture {
    let fixture = Fixture::new().await.with_exchanges().await;
    fixture.event_queue(json!({ "x-queue-type": "quorum", "x-delivery-limit": 99 })).await;
    for round in 0..count {
        let mail = fixture.connect("n1.mail").await;
        let mut deliveries = consume(&mail, events_of("n1_mail")).await;
        let mut held = Vec::new();
        for body in redelivered {
            if round == 0 {
                append(&mail, SOLD, body).await;
            }
            held.push(next(&mut deliveries, body).await);
        }
        mail.transport().close(TIMEOUT).await;
    }
    let mail = fixture.connect("n1.mail").await;
    for body in new {
        append(&mail, SOLD, body).await;
    }
    fixture
}

async fn start(mail: &Connection, prefetch: usize) -> Deliveries {
    consume_isolated(mail, events_of("n1_mail"), prefetch).await.unwrap()
}

async fn expect_nothing(deliveries: &mut Deliveries) {
    let item = tokio::time::timeout(Duration::from_millis(200), deliveries.next()).await;
    assert!(item.is_err(), "{item:?}");
}

/// Fails if `future` waits for a held delivery to stop blocking the next one.
async fn promptly<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(4), future).await.unwrap()
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn redeliveries_arrive_one_at_a_time_and_retries_do_not_block_them() {
    let fixture = set_up(3, &["", "delayed", "retried"], &["1", "2"]).await;
    let mail = fixture.connect("n1.mail").await;
    let mut deliveries = start(&mail, 8).await;
    let first = next(&mut deliveries, "").await;
    expect_nothing(&mut deliveries).await;
    ack(first).await;
    promptly(next(&mut deliveries, "delayed")).await.nak(Some(TIMEOUT)).await.unwrap();
    promptly(next(&mut deliveries, "retried")).await.nak(None).await.unwrap();
    let _retried = promptly(next(&mut deliveries, "retried")).await;
    let _first_new = promptly(next(&mut deliveries, "1")).await;
    let _second_new = promptly(next(&mut deliveries, "2")).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn held_delivery_blocks_the_next_for_five_seconds_and_prefetch_still_applies() {
    let fixture = set_up(3, &["1", "2", "3"], &[]).await;
    let mail = fixture.connect("n1.mail").await;
    let mut deliveries = start(&mail, 2).await;
    let started = Instant::now();
    let slow = next(&mut deliveries, "1").await;
    next(&mut deliveries, "2").await.nak(Some(TIMEOUT)).await.unwrap();
    assert!(started.elapsed() >= Duration::from_secs(5));
    expect_nothing(&mut deliveries).await;
    ack(slow).await;
    let _third = next(&mut deliveries, "3").await;
    assert_eq!(mail.transport().close(TIMEOUT).await.released, 2);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn reconnect_does_not_restart_isolation_and_stale_deliveries_do_not_stall_it() {
    let fixture = set_up(3, &[], &["1", "2"]).await;
    let proxy = Proxy::start(fixture.address).await.unwrap();
    let mail = connect_with(&fixture, proxy.address(), AmqpOptions::default()).await;
    let mut deliveries = start(&mail, 2).await;
    let stale = [next(&mut deliveries, "1").await, next(&mut deliveries, "2").await];
    proxy.cut().await;
    wait_until(async || stale[0].progress().now_or_never().unwrap().is_err()).await;
    expect_nothing(&mut deliveries).await;
    drop(stale);
    let _first = receive(&mut deliveries).await;
    let _second = promptly(receive(&mut deliveries)).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn events_within_half_of_the_delivery_limit_are_not_isolated() {
    let fixture = set_up(2, &["1", "2"], &[]).await;
    let mail = fixture.connect("n1.mail").await;
    let mut deliveries = start(&mail, 8).await;
    let _first = next(&mut deliveries, "1").await;
    let _second = promptly(next(&mut deliveries, "2")).await;
}
