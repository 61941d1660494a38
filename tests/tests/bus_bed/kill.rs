//! A raising whose server is killed at each of its calls in turn: run again it goes on, with nothing twice and nothing
//! lost.

use std::collections::BTreeSet;
use std::sync::Arc;

use mesh_control::genesis::{Genesis, Mode};
use mesh_core::port::Held;
use mesh_core::topology::StreamName;
use mesh_tests::servers::nats::{Layout, MeshServer};
use serde_json::Value;

use crate::bed::{Hand, dial, emit, mesh, of_module, read, topology};
use crate::killed::{Killed, When};

/// When each stream of the mesh was made, and each consumer.
async fn made_at(hand: &Hand, of: &[Held]) -> Vec<(String, Value)> {
    let mut all = Vec::new();
    for held in of {
        let info = match held {
            Held::Stream(stream) => hand.stream(stream.as_str()).await,
            Held::Consumer(consumer) => {
                hand.consumer(consumer.stream.as_str(), consumer.consumer.as_str()).await
            }
            Held::Other(name) => panic!("nobody else is here: {name}"),
        };
        all.push((held.to_string(), info["created"].clone()));
    }
    all
}

/// Everything on a server that was raised and killed at its call number `count`; the answer is whether it came to that.
async fn goes_on(server: &Arc<MeshServer>, count: usize, when: When) -> bool {
    let at = format!("killed {when:?} call {count}");
    let topology = topology();
    let controller = dial(server, "controller").await;
    let killed = Killed::at(count, when, server, &controller);
    let first = crate::soon(Genesis::of(&topology).run(&killed, Mode::Raise)).await;
    drop((killed, controller));
    if server.server().pid().is_some() {
        assert!(first.is_good() && first.stopped.is_none(), "{at}: {first:?}");
        return false;
    }
    server.server().start().await.unwrap();

    let controller = dial(server, "controller").await;
    let listed = controller.administration().unwrap().list().await.unwrap();
    let listed: BTreeSet<Held> = listed.into_iter().collect();
    // What it was told to have is still there; what nobody was told of may be, too.
    for held in &first.made {
        assert!(listed.contains(held), "{at}: {held} is lost");
    }
    let hand = Hand::new(server).await;
    let there: Vec<Held> = listed.iter().cloned().collect();
    let before = made_at(&hand, &there).await;
    let shop = dial(server, "shop.n1").await;
    let kept = emit(&shop, "early").await.is_ok();

    let again = crate::soon(Genesis::of(&topology).run(&controller, Mode::Raise)).await;
    assert!(again.is_good(), "{at}: {again:?}");
    assert_eq!(again.found, listed.len(), "{at}: {again:?}");
    let made: BTreeSet<Held> = again.made.iter().cloned().collect();
    assert_eq!(made.len(), again.made.len(), "{at}: made once: {again:?}");
    assert!(made.is_disjoint(&listed), "{at}: {again:?}");
    assert_eq!(made.len() + listed.len(), 14, "{at}: {again:?}");
    assert_eq!(made_at(&hand, &there).await, before, "{at}: nothing is made anew");
    let third = crate::soon(Genesis::of(&topology).run(&controller, Mode::Mend)).await;
    assert!(third.made.is_empty() && third.drift.is_empty(), "{at}: {third:?}");
    assert_eq!(third.epoch, again.epoch, "{at}");

    emit(&shop, "late").await.unwrap();
    let mail = dial(server, "mail.n1").await;
    let expected = if kept { vec!["early", "late"] } else { vec!["late"] };
    assert_eq!(read(&mail, of_module("mail"), expected.len()).await, expected, "{at}");
    for stream in StreamName::ALL {
        hand.delete_stream(stream.as_str()).await;
    }
    true
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_raising_whose_server_is_killed_at_any_call_goes_on_with_nothing_twice_and_nothing_lost()
{
    let server = MeshServer::launch(Layout::split(&mesh()).unwrap()).await.unwrap();
    let server = Arc::new(server);
    for count in 0..200 {
        for when in When::ALL {
            if !goes_on(&server, count, when).await {
                // A look, six streams with what reads them, EVENTS opened: as many calls at least.
                assert!(count > 10, "it was never killed after {count} calls");
                println!("a raising is {count} calls; killed before and under each");
                return;
            }
        }
    }
    panic!("it always asks once more");
}
