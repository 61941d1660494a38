//! The guarantees to event handlers: retries, backoff, dead letters, deduplication and ack wait
//! extension.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use mesh_core::dead_letter::DeadLetterReason;
use mesh_core::message::{Message, PublishId};
use mesh_core::port::{AppendOptions, Clock as _, ConsumeOptions, Deliveries};
use mesh_core::topology::{ConsumerRef, StreamName};
use mesh_sdk::{Broker, HandlerError, MemoryDedupStore, ReceivedEvent, RetryPolicy};
use mesh_testkit::fixtures::{header, module, subject, with_stream};
use mesh_testkit::mesh::TestMesh;
use parking_lot::Mutex;
use proptest::prelude::*;

use super::support::{run, single_node_mesh};
use crate::cases;

/// The behaviour of a handler on one attempt. A script lists one action per attempt, and any
/// attempt beyond the end of the script succeeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Retry,
    Reject,
    Panic,
    Succeed,
}

fn any_action() -> impl Strategy<Value = Action> {
    prop::sample::select(
        &[Action::Succeed, Action::Retry, Action::Retry, Action::Panic, Action::Reject][..],
    )
}

/// Returns the expected number of attempts, and the reason if the event is dead-lettered.
fn expected_outcome(script: &[Action]) -> (usize, Option<DeadLetterReason>) {
    for attempt in 1..=5 {
        match script.get(attempt - 1).unwrap_or(&Action::Succeed) {
            Action::Succeed => return (attempt, None),
            // A rejection by a handler always has the reason `rejected`.
            Action::Reject => return (attempt, Some(DeadLetterReason::Rejected)),
            Action::Retry | Action::Panic => {}
        }
    }
    (5, Some(DeadLetterReason::MaxAttempts))
}

/// The attempt number and time of each handler invocation.
type Invocations = Arc<Mutex<Vec<(u32, Duration)>>>;

async fn subscribe_scripted(
    mesh: &TestMesh,
    broker: &Broker,
    pattern: &str,
    script: Vec<Action>,
) -> Invocations {
    let invocations = Invocations::default();
    let recorded = Arc::clone(&invocations);
    let clock = mesh.clock().clone();
    let handler = move |event: ReceivedEvent| {
        recorded.lock().push((event.attempt, clock.monotonic()));
        let action = script.get(event.attempt as usize - 1).copied().unwrap_or(Action::Succeed);
        async move {
            match action {
                Action::Succeed => Ok(()),
                Action::Retry => Err(HandlerError::retry("temporary failure")),
                Action::Reject => Err(HandlerError::reject("permanent failure")),
                Action::Panic => panic!("handler bug"),
            }
        }
    };
    broker.subscribe(pattern, handler).await.unwrap();
    invocations
}

async fn shop_and_mail() -> TestMesh {
    let mail = "consumes = ['shop.*']\ndelivery = { max_attempts = 5, handler_timeout = '1h' }";
    single_node_mesh(&[("shop", "emits = ['sold', 'left']"), ("mail", mail)]).await
}

/// Appends an event without the SDK, so that its IDs can be arbitrary.
async fn append_raw_event(mesh: &TestMesh, id: &str, publish_id: Option<&str>) {
    let connection = mesh.connect(module("n1", "shop")).unwrap();
    let mut message = Message::new(subject("mesh.events.shop.sold"), "{}");
    let headers = [
        ("x-event-id", id),
        ("x-source", "shop"),
        ("x-node", "n1"),
        ("x-time", "2026-01-01T00:00:00.000Z"),
        ("content-type", "application/json"),
    ];
    for (name, value) in headers {
        let (name, value) = header(name, value);
        message = message.with_header(name, value);
    }
    let id = publish_id.map(|id| PublishId::new(id).unwrap());
    let options = AppendOptions { id, ..AppendOptions::default() };
    connection.streams().unwrap().append(message, options).await.unwrap();
}

proptest! {
    #![proptest_config(cases(150))]

    #[test]
    fn handler_is_retried_with_backoff_up_to_max_attempts(
        script in prop::collection::vec(any_action(), 0..7)
    ) {
        run(async {
            let mesh = shop_and_mail().await;
            let invocations = subscribe_scripted(&mesh, &mesh.broker("mail"), "shop.sold", script.clone()).await;
            let sold = mesh.broker("shop").publish("sold", &()).await.unwrap();
            let history = mesh.settle().await;
            let (expected_attempts, dead_reason) = expected_outcome(&script);
            let trace = history.event(&sold.id);
            let attempts: Vec<u32> = invocations.lock().iter().map(|(attempt, _)| *attempt).collect();
            prop_assert_eq!(attempts, (1..=expected_attempts as u32).collect::<Vec<_>>(), "{}", trace);
            prop_assert_eq!(trace.deliveries("mail"), expected_attempts, "{}", trace);
            let letters: Vec<DeadLetterReason> = trace.dead_letters().map(|letter| letter.reason).collect();
            prop_assert_eq!(&letters, &Vec::from_iter(dead_reason), "{}", trace);
            prop_assert_eq!(trace.handled_by().len(), usize::from(dead_reason.is_none()), "{}", trace);
            // The intervals between attempts match the retry policy exactly.
            let times: Vec<Duration> = invocations.lock().iter().map(|(_, at)| *at).collect();
            for (attempt, pair) in times.windows(2).enumerate() {
                let wait = RetryPolicy::default().delay_after(attempt as u32 + 1);
                prop_assert_eq!(pair[1] - pair[0], wait, "{}", trace);
            }
            Ok(())
        })?;
    }
}

#[test]
fn retried_append_is_stored_once() {
    run(async {
        let mesh = shop_and_mail().await;
        let invocations =
            subscribe_scripted(&mesh, &mesh.broker("mail"), "shop.sold", Vec::new()).await;
        append_raw_event(&mesh, "e-1", Some("one")).await;
        append_raw_event(&mesh, "e-1", Some("one")).await;
        let history = mesh.settle().await;
        assert_eq!(history.single_event("shop.sold").deliveries("mail"), 1, "{history}");
        assert_eq!(invocations.lock().len(), 1);
    });
}

#[test]
fn slow_handler_is_not_redelivered() {
    run(async {
        let mesh = shop_and_mail().await;
        let clock = mesh.clock().clone();
        let slow = move |_: ReceivedEvent| {
            let clock = clock.clone();
            async move {
                clock.sleep(Duration::from_secs(600)).await;
                Ok(())
            }
        };
        mesh.broker("mail").subscribe("shop.sold", slow).await.unwrap();
        let sold = mesh.broker("shop").publish("sold", &()).await.unwrap();
        let history = mesh.settle().await;
        let trace = history.event(&sold.id);
        assert_eq!(trace.deliveries("mail"), 1, "{trace}");
        trace.assert_handled_by(&["mail"]);
        assert!(trace.entries().any(|step| step.at >= Duration::from_secs(600)), "{trace}");
    });
}

#[test]
fn late_nak_does_not_affect_redelivery() {
    run(async {
        let mesh = shop_and_mail().await;
        let consumer = ConsumerRef::new(StreamName::Events, "n1_mail".parse().unwrap());
        let options = ConsumeOptions { prefetch: NonZeroUsize::MIN, ..ConsumeOptions::default() };
        let mut readers = Vec::new();
        for _ in 0..2 {
            let connection = mesh.connect(module("n1", "mail")).unwrap();
            let deliveries =
                connection.streams().unwrap().consume(consumer.clone(), options.clone()).await;
            readers.push((connection, deliveries.unwrap()));
        }
        append_raw_event(&mesh, "e-1", None).await;
        let poll_delivery = |readers: &mut Vec<(_, Deliveries)>| {
            let mut items =
                readers.iter_mut().filter_map(|(_, reader)| reader.next().now_or_never());
            items.find_map(|item| item?.ok())
        };
        let late = poll_delivery(&mut readers).unwrap();
        mesh.clock().advance(late.info().ack_wait.unwrap()).await;
        let current = poll_delivery(&mut readers).unwrap();
        assert_eq!((late.info().delivery_count, current.info().delivery_count), (1, 2));
        late.nak(None).await.unwrap();
        assert!(poll_delivery(&mut readers).is_none(), "the late nak caused a third delivery");
        current.ack().await.unwrap();
        let history = mesh.settle().await;
        assert_eq!(history.single_event("shop.sold").deliveries("mail"), 2, "{history}");
    });
}

#[test]
fn events_are_stored_until_module_starts() {
    run(async {
        let mesh = shop_and_mail().await;
        let sold = mesh.broker("shop").publish("sold", &()).await.unwrap();
        let history = mesh.settle().await;
        let trace = history.event(&sold.id);
        trace.assert_not_delivered();
        assert!(trace.to_string().contains("mail on n1 consumes it and is not running"), "{trace}");
        let invocations =
            subscribe_scripted(&mesh, &mesh.broker("mail"), "shop.sold", Vec::new()).await;
        mesh.settle().await.event(&sold.id).assert_handled_by(&["mail"]);
        assert_eq!(invocations.lock().len(), 1);
    });
}

#[test]
fn restarts_redeliver_running_events_without_using_attempts() {
    run(async {
        let mesh = shop_and_mail().await;
        let events = Broker::DEFAULT_CONCURRENCY;
        for _ in 0..events {
            mesh.broker("shop").publish("sold", &()).await.unwrap();
        }
        let mail = mesh.composition().mesh().module(&"mail".parse().unwrap()).unwrap();
        let store = Arc::new(MemoryDedupStore::new(Arc::new(mesh.clock().clone())));
        let start = || {
            let builder = Broker::builder(mesh.connect(module("n1", "mail")).unwrap());
            builder.manifest(&mail.manifest).dedup_store(store.clone()).build().unwrap()
        };
        for _ in 0..7 {
            let broker = start();
            broker.subscribe("shop.sold", |_| std::future::pending()).await.unwrap();
            mesh.clock().advance(Duration::from_millis(100)).await;
            let report = mesh.run_until(broker.close(Duration::from_secs(1))).await;
            assert_eq!(report.released, events as u64);
        }
        let broker = start();
        let invocations = subscribe_scripted(&mesh, &broker, "shop.sold", Vec::new()).await;
        for trace in mesh.settle().await.events("shop.sold") {
            trace.assert_handled_by(&["mail"]);
            assert_eq!(trace.deliveries("mail"), 8, "{trace}");
        }
        let attempts: Vec<u32> = invocations.lock().iter().map(|(attempt, _)| *attempt).collect();
        assert_eq!(attempts, vec![1; events]);
    });
}

#[test]
fn acknowledged_events_do_not_fill_the_stream() {
    run(async {
        let mesh = shop_and_mail().await;
        let topology = mesh.composition().topology().clone();
        let small = with_stream(topology, StreamName::Events, |events| events.max_bytes = 2_000);
        let admin = mesh.mesh().controller().administration().unwrap();
        admin.reconcile(&small, &admin.assert(&small).await.unwrap()).await.unwrap();
        subscribe_scripted(&mesh, &mesh.broker("mail"), "shop.sold", Vec::new()).await;
        for _ in 0..50 {
            mesh.run_until(mesh.broker("shop").publish("sold", &())).await.unwrap();
            mesh.settle().await.assert_no_failures();
        }
    });
}

#[tokio::test]
async fn events_that_share_an_id_have_separate_traces() {
    let mesh = single_node_mesh(&[("shop", "emits = ['placed', 'paid']")]).await;
    let shop = mesh.broker("shop");
    for name in ["placed", "paid"] {
        let event = mesh_sdk::OutgoingEvent::try_from(name).unwrap().id("7".parse().unwrap());
        shop.publish(event, name).await.unwrap();
    }
    assert_eq!(mesh.settle().await.single_event("shop.paid").payload::<String>(), "paid");
}

#[tokio::test]
async fn real_io_takes_no_virtual_time() {
    let mail = "consumes = ['shop.*']\ndelivery.handler_timeout = '1s'";
    let mesh = single_node_mesh(&[("shop", "emits = ['sold']"), ("mail", mail)]).await;
    let handler = |event: ReceivedEvent| async move {
        let delay = Duration::from_millis(50);
        tokio::task::spawn_blocking(move || std::thread::sleep(delay)).await.unwrap();
        tokio::time::sleep(delay).await;
        if event.attempt == 1 { Err(HandlerError::retry("busy")) } else { Ok(()) }
    };
    mesh.broker("mail").subscribe("shop.sold", handler).await.unwrap();
    let sold = mesh.broker("shop").publish("sold", &()).await.unwrap();
    mesh.settle().await.event(&sold.id).assert_handled_by(&["mail"]);
    assert_eq!(mesh.clock().monotonic(), RetryPolicy::default().delay_after(1));
}

#[tokio::test]
async fn handler_can_wait_for_a_lock_that_a_sleeping_handler_holds() {
    let mesh = shop_and_mail().await;
    let clock = Arc::new(tokio::sync::Mutex::new(mesh.clock().clone()));
    let handler = move |_| {
        Arc::clone(&clock).lock_owned().then(|clock| async move {
            clock.sleep(Duration::from_millis(20)).await;
            Ok(())
        })
    };
    mesh.broker("mail").subscribe("shop.sold", handler).await.unwrap();
    for _ in 0..2 {
        mesh.broker("shop").publish("sold", &()).await.unwrap();
    }
    mesh.settle().await.assert_no_failures();
}
