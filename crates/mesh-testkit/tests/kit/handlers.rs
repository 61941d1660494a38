//! What a handler can rely on: tries, waits, dead letters, once for each id, claims that are renewed.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use mesh_core::dead_letter::DeadReason;
use mesh_core::event::EventId;
use mesh_core::message::{Message, PublishId};
use mesh_core::port::{AppendOptions, Clock as _, ConsumeOptions, Deliveries, Verdict};
use mesh_core::topology::{ConsumerRef, StreamName};
use mesh_sdk::{Broker, HandlerError, ReceivedEvent, RetryPolicy};
use mesh_testkit::fixtures::{header, module, subject};
use mesh_testkit::mesh::TestMesh;
use mesh_testkit::trace::TraceKind;
use parking_lot::Mutex;
use proptest::prelude::*;

use super::support::{run, small};
use crate::cases;

/// What a handler says, try by try; then always that it is done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Says {
    Again,
    Never,
    Panics,
    Done,
}

fn says() -> impl Strategy<Value = Says> {
    prop::sample::select(&[Says::Done, Says::Again, Says::Again, Says::Panics, Says::Never][..])
}

/// How often it runs, and what becomes of the event.
fn expected(script: &[Says]) -> (usize, Option<DeadReason>) {
    for attempt in 1..=5 {
        match script.get(attempt - 1).unwrap_or(&Says::Done) {
            Says::Done => return (attempt, None),
            // Said by a handler, a reason is always `terminated`.
            Says::Never => return (attempt, Some(DeadReason::Terminated)),
            Says::Again | Says::Panics => {}
        }
    }
    (5, Some(DeadReason::Terminated))
}

/// The tries that a handler was given, each with when.
type Runs = Arc<Mutex<Vec<(u32, Duration)>>>;

async fn scripted(mesh: &TestMesh, broker: &Broker, pattern: &str, script: Vec<Says>) -> Runs {
    let runs = Runs::default();
    let (seen, clock) = (Arc::clone(&runs), mesh.clock().clone());
    let handler = move |event: ReceivedEvent| {
        seen.lock().push((event.attempt, clock.monotonic()));
        let says = script.get(event.attempt as usize - 1).copied().unwrap_or(Says::Done);
        async move {
            match says {
                Says::Done => Ok(()),
                Says::Again => Err(HandlerError::retry("not now")),
                Says::Never => Err(HandlerError::reject("no use")),
                Says::Panics => panic!("a bug"),
            }
        }
    };
    broker.subscribe(pattern, handler).await.unwrap();
    runs
}

async fn shop_and_mail() -> TestMesh {
    small(&[("shop", "emits = ['sold', 'left']"), ("mail", "consumes = ['shop.*']")]).await
}

/// An event as it looks on the wire, with any id and source, appended past the SDK.
async fn raw(mesh: &TestMesh, id: &str, source: &str, publish_id: Option<&str>) {
    let connection = mesh.connect(module("n1", "shop")).unwrap();
    let mut message = Message::new(subject("mesh.events.shop.sold"), "{}");
    let headers = [
        ("x-event-id", id),
        ("x-source", source),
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
    fn a_handler_is_tried_as_often_as_it_asks_for_and_five_times_at_most(
        script in prop::collection::vec(says(), 0..7)
    ) {
        run(async {
            let mesh = shop_and_mail().await;
            let runs = scripted(&mesh, &mesh.broker("mail"), "shop.sold", script.clone()).await;
            let sold = mesh.broker("shop").publish("sold", &()).await.unwrap();
            let settled = mesh.settle().await;
            let (tries, dead) = expected(&script);
            let way = settled.event(&sold.id);
            let attempts: Vec<u32> = runs.lock().iter().map(|(attempt, _)| *attempt).collect();
            prop_assert_eq!(attempts, (1..=tries as u32).collect::<Vec<_>>(), "{}", way);
            prop_assert_eq!(way.attempts("mail"), tries, "{}", way);
            let letters: Vec<DeadReason> = way.dead_letters().map(|letter| letter.reason).collect();
            prop_assert_eq!(&letters, &Vec::from_iter(dead), "{}", way);
            prop_assert_eq!(way.handled().len(), usize::from(dead.is_none()), "{}", way);
            // Between the tries are the policy's waits, to the millisecond.
            let times: Vec<Duration> = runs.lock().iter().map(|(_, at)| *at).collect();
            for (attempt, pair) in times.windows(2).enumerate() {
                let wait = RetryPolicy::default().after(attempt as u32 + 1);
                prop_assert_eq!(pair[1] - pair[0], wait, "{}", way);
            }
            Ok(())
        })?;
    }

    #[test]
    fn of_several_handlers_each_that_succeeds_runs_once(
        first in prop::collection::vec(prop::sample::select(&[Says::Done, Says::Again][..]), 0..4),
        second in prop::collection::vec(prop::sample::select(&[Says::Done, Says::Again][..]), 0..4),
    ) {
        run(async {
            let mesh = shop_and_mail().await;
            let mail = mesh.broker("mail");
            let runs = [
                scripted(&mesh, &mail, "shop.sold", first.clone()).await,
                scripted(&mesh, &mail, "shop.*", second.clone()).await,
            ];
            mesh.broker("shop").publish("sold", &()).await.unwrap();
            mesh.settle().await.only("shop.sold").assert_handled_by(&["mail"]);
            for (runs, script) in runs.iter().zip([first, second]) {
                prop_assert_eq!(runs.lock().len(), expected(&script).0);
            }
            Ok(())
        })?;
    }
}

#[test]
fn an_event_that_is_stored_twice_is_handled_once() {
    run(async {
        let mesh = shop_and_mail().await;
        let runs = scripted(&mesh, &mesh.broker("mail"), "shop.sold", Vec::new()).await;
        raw(&mesh, "e-1", "shop", Some("one")).await;
        raw(&mesh, "e-1", "shop", Some("two")).await;
        raw(&mesh, "e-2", "shop", Some("three")).await;
        let settled = mesh.settle().await;
        assert_eq!(runs.lock().len(), 2, "{settled}");
        let way = settled.event(&EventId::new("e-1").unwrap());
        assert_eq!(way.attempts("mail"), 2, "it came twice: {way}");
        way.assert_handled_by(&["mail"]);
    });
}

#[test]
fn an_append_that_is_sent_again_is_stored_once() {
    run(async {
        let mesh = shop_and_mail().await;
        let runs = scripted(&mesh, &mesh.broker("mail"), "shop.sold", Vec::new()).await;
        raw(&mesh, "e-1", "shop", Some("one")).await;
        raw(&mesh, "e-1", "shop", Some("one")).await;
        let settled = mesh.settle().await;
        assert_eq!(settled.only("shop.sold").attempts("mail"), 1, "{settled}");
        assert_eq!(runs.lock().len(), 1);
    });
}

#[test]
fn an_event_in_the_name_of_another_module_reaches_no_handler() {
    run(async {
        let mesh = shop_and_mail().await;
        let runs = scripted(&mesh, &mesh.broker("mail"), "shop.sold", Vec::new()).await;
        raw(&mesh, "e-1", "vault", None).await;
        let settled = mesh.settle().await;
        assert!(runs.lock().is_empty(), "{settled}");
        settled.only("shop.sold").assert_dead_at("mail", DeadReason::Unverifiable);
    });
}

#[test]
fn a_slow_handler_keeps_its_delivery() {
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
        let settled = mesh.settle().await;
        let way = settled.event(&sold.id);
        assert_eq!(way.attempts("mail"), 1, "{way}");
        way.assert_handled_by(&["mail"]);
        assert!(way.steps().any(|step| step.at >= Duration::from_secs(600)), "{way}");
    });
}

#[test]
fn who_gives_back_too_late_takes_nothing_from_who_has_it_now() {
    run(async {
        let mesh = shop_and_mail().await;
        let of = ConsumerRef::new(StreamName::Events, "n1_mail".parse().unwrap());
        let one = ConsumeOptions { in_flight: NonZeroUsize::MIN, ..ConsumeOptions::default() };
        let mut readers = Vec::new();
        for _ in 0..2 {
            let connection = mesh.connect(module("n1", "mail")).unwrap();
            let reading = connection.streams().unwrap().consume(of.clone(), one.clone()).await;
            readers.push((connection, reading.unwrap()));
        }
        raw(&mesh, "e-1", "shop", None).await;
        let held = |readers: &mut Vec<(_, Deliveries)>| {
            let mut came =
                readers.iter_mut().filter_map(|(_, reader)| reader.next().now_or_never());
            came.find_map(|came| came?.ok())
        };
        let late = held(&mut readers).unwrap();
        mesh.clock().advance(late.info().ack_wait.unwrap()).await;
        let now = held(&mut readers).unwrap();
        assert_eq!((late.info().attempt, now.info().attempt), (1, 2));
        late.nak(None).await.unwrap();
        assert!(held(&mut readers).is_none(), "a third has it");
        now.ack().await.unwrap();
        let settled = mesh.settle().await;
        assert_eq!(settled.only("shop.sold").attempts("mail"), 2, "{settled}");
    });
}

#[test]
fn an_event_that_nobody_handles_is_a_dead_letter_in_the_end() {
    run(async {
        let mesh = shop_and_mail().await;
        let runs = scripted(&mesh, &mesh.broker("mail"), "shop.left", Vec::new()).await;
        let sold = mesh.broker("shop").publish("sold", &()).await.unwrap();
        let settled = mesh.settle().await;
        let way = settled.event(&sold.id);
        way.assert_dead_at("mail", DeadReason::Terminated);
        assert!(runs.lock().is_empty());
    });
}

#[test]
fn what_comes_while_a_module_is_away_waits_for_it() {
    run(async {
        let mesh = shop_and_mail().await;
        let sold = mesh.broker("shop").publish("sold", &()).await.unwrap();
        let settled = mesh.settle().await;
        let way = settled.event(&sold.id);
        way.assert_reached_nobody();
        assert!(way.to_string().contains("mail on n1 consumes it and is not running"), "{way}");
        let runs = scripted(&mesh, &mesh.broker("mail"), "shop.sold", Vec::new()).await;
        mesh.settle().await.event(&sold.id).assert_handled_by(&["mail"]);
        assert_eq!(runs.lock().len(), 1);
    });
}

#[test]
fn a_broker_that_leaves_gives_back_what_it_held() {
    run(async {
        let mesh = shop_and_mail().await;
        let clock = mesh.clock().clone();
        let mail = mesh.broker("mail");
        let endless = move |_: ReceivedEvent| {
            let clock = clock.clone();
            async move {
                clock.sleep(Duration::from_secs(1_000_000)).await;
                Ok(())
            }
        };
        mail.subscribe("shop.sold", endless).await.unwrap();
        let sold = mesh.broker("shop").publish("sold", &()).await.unwrap();
        mesh.clock().advance(Duration::from_secs(1)).await;
        let closing = tokio::spawn(async move { mail.close(Duration::from_secs(5)).await });
        mesh.clock().advance(Duration::from_secs(6)).await;
        closing.await.unwrap();
        // Another process of the module takes its place, and is given it at once.
        let connection = mesh.connect(module("n1", "mail")).unwrap();
        let manifest =
            &mesh.composition().mesh().module(&"mail".parse().unwrap()).unwrap().manifest;
        let next = Broker::builder(connection).manifest(manifest).seed(9).build().unwrap();
        let runs = scripted(&mesh, &next, "shop.sold", Vec::new()).await;
        let settled = mesh.settle().await;
        let way = settled.event(&sold.id);
        assert_eq!(runs.lock().len(), 1, "{way}");
        let handled = way
            .steps()
            .find(|step| matches!(step.kind, TraceKind::Settled { verdict: Verdict::Ack, .. }))
            .unwrap();
        assert!(handled.at < Duration::from_secs(20), "{way}");
    });
}
