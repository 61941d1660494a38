//! Reloading the configuration under load does not affect clients whose users remain in it.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mesh_admin::genesis::{Genesis, Mode};
use mesh_core::event::EventId;
use mesh_sdk::{Broker, ReceivedEvent, ToolCall};
use mesh_server::monitor::Monitor;
use mesh_testkit::fixtures::filter;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::admin::fixture::*;

const IDLE_CLIENTS: usize = 300;
const CHANGES: usize = 50;

async fn connection_ids(bus: &SupervisedBus) -> BTreeSet<u64> {
    let connz: Value = Monitor::new(bus.monitor.address()).get("/connz?limit=10000").await.unwrap();
    connz["connections"]
        .as_array()
        .unwrap()
        .iter()
        .map(|client| client["cid"].as_u64().unwrap())
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_reloads_lose_no_request_event_or_connection() {
    let names: Vec<String> = (0..IDLE_CLIENTS).map(|number| format!("p{number}")).collect();
    let base = names.iter().fold(layout(), |layout, name| with_user(&layout, name));
    let mut bus = SupervisedBus::started(base.clone()).await;
    let controller = bus.connect("controller").await;
    assert!(Genesis::new(&topology()).run(&controller, Mode::Create).await.is_converged());
    // A client answers the server's pings only while it reads, and the test can outlast them.
    let mut idle = JoinSet::new();
    for name in &names {
        let mut client = bus.login(name).await.with_timeout(Duration::from_hours(1));
        idle.spawn(async move { client.wait_for_close().await });
    }

    let shop = Broker::builder(bus.connect("shop.n1").await).build().unwrap();
    let mail = Broker::builder(bus.connect("mail.n1").await)
        .consumes([filter("shop.sold")])
        .build()
        .unwrap();
    let running = Arc::new(AtomicBool::new(true));
    let reloads = bus.reloads();
    // The tool delays its reply until the server has reloaded as often as the request asks for.
    let is_running = Arc::clone(&running);
    let echo = move |call: ToolCall| {
        let reloads = reloads.clone();
        let running = Arc::clone(&is_running);
        async move {
            let count = call.decode::<usize>();
            let until = reloads() + count.as_ref().map_or(0, |count| *count);
            while reloads() < until && running.load(Ordering::Relaxed) {
                sleep(Duration::from_millis(20)).await;
            }
            count
        }
    };
    shop.handle("echo", echo).await.unwrap();
    let handled = Arc::new(Mutex::new(HashMap::<EventId, u32>::new()));
    let counts = Arc::clone(&handled);
    let count = move |event: ReceivedEvent| {
        *counts.lock().entry(event.event.id().clone()).or_default() += 1;
        async { Ok(()) }
    };
    mail.subscribe("shop.sold", count).await.unwrap();

    let mut clients = JoinSet::new();
    for reload_count in [0_usize, 0, 0, 3, 3, 3] {
        let mail = mail.clone();
        let shop = shop.clone();
        let running = Arc::clone(&running);
        clients.spawn(async move {
            let mut published = Vec::new();
            while running.load(Ordering::Relaxed) {
                assert_eq!(
                    mail.request::<_, _, usize>(("shop", "echo"), &reload_count).await.unwrap(),
                    reload_count
                );
                published.push(shop.publish("sold", &1).await.unwrap().id);
                sleep(Duration::from_millis(2)).await;
            }
            published
        });
    }

    let before = connection_ids(&bus).await;
    let mut previous = None;
    for number in 0..CHANGES {
        let name = format!("new-{number}");
        bus.layout = with_user(&base, &name);
        bus.write(&bus.config());
        if let Some(mut removed) = previous.replace(bus.login(&name).await) {
            removed.wait_for_close().await.unwrap();
        }
    }
    running.store(false, Ordering::Relaxed);
    let published = clients.join_all().await.concat();
    wait_until(async || handled.lock().len() == published.len()).await;
    assert!(published.len() > CHANGES && published.iter().all(|id| handled.lock()[id] == 1));
    assert!(before.is_subset(&connection_ids(&bus).await));
    for broker in [shop, mail] {
        assert_eq!(broker.close(TIMEOUT).await.lost, 0);
    }
}
