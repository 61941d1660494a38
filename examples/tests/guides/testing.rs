//! The code that `docs/testing-your-mesh.md` shows and no example has.

use std::sync::Arc;

use mesh_core::dead_letter::DeadReason;
use mesh_sdk::{Broker, HandlerError, ReceivedEvent, SubscribeError};
use mesh_testkit::faults::Plan;
use mesh_testkit::mesh::beds::Durable;
use mesh_testkit::mesh::{Source, TestMesh};
use mesh_testkit::model;
use mesh_testkit::strategies::{fault_plan, operations};
use parking_lot::Mutex;
use proptest::prelude::*;

const MESH: Source<'_> = Source {
    file: "mesh.toml",
    text: "
nodes = [{ name = 'n1' }]
assignments = [
    { module = 'shop', manifest = 'shop.toml', nodes = ['n1'] },
    { module = 'mail', manifest = 'mail.toml', nodes = ['n1'] },
]",
};

const MANIFESTS: [Source<'_>; 2] = [
    Source { file: "shop.toml", text: "name = 'shop'\nversion = '1'\nemits = ['order.placed']" },
    Source { file: "mail.toml", text: "name = 'mail'\nversion = '1'\nconsumes = ['shop.order.*']" },
];

/// The letters that were sent: a stand-in for the world outside.
type Sent = Arc<Mutex<Vec<String>>>;

/// What the service does on any mesh: production hands it a broker that was dialled.
async fn serve(mail: &Broker, sent: Sent) -> Result<(), SubscribeError> {
    let letter = move |order: ReceivedEvent| {
        let sent = Arc::clone(&sent);
        async move {
            let to: String = order.decode()?;
            if to.is_empty() {
                return Err(HandlerError::reject("no address"));
            }
            sent.lock().push(to);
            Ok(())
        }
    };
    mail.subscribe("shop.order.placed", letter).await
}

#[tokio::test]
async fn an_order_becomes_a_letter_or_a_dead_letter() {
    let mesh = TestMesh::raise(MESH, &MANIFESTS).await.unwrap();
    let sent = Sent::default();
    serve(&mesh.broker("mail"), Arc::clone(&sent)).await.unwrap();

    let shop = mesh.broker("shop");
    let bob = shop.publish("order.placed", "bob").await.unwrap();
    let nobody = shop.publish("order.placed", "").await.unwrap();
    assert!(shop.publish("order.cancelled", "bob").await.is_err());
    let settled = mesh.settle().await;

    settled.event(&bob.id).assert_handled_by(&["mail"]);
    settled.event(&nobody.id).assert_dead_at("mail", DeadReason::Terminated);
    settled.assert_denied("shop.order.cancelled");
    assert_eq!(*sent.lock(), ["bob"]);
}

/// One thread, so that the same plan does the same each time.
fn run<F: Future>(test: F) -> F::Output {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build().unwrap().block_on(test)
}

/// Whatever goes wrong, no order is written to twice.
async fn at_most_one_letter_each(plan: Plan, orders: usize) -> Result<(), TestCaseError> {
    let mesh = TestMesh::raise(MESH, &MANIFESTS).await.unwrap().with_faults(plan);
    let sent = Sent::default();
    // What a fault befell may fail; the property is about what is done all the same.
    let _ = serve(&mesh.broker("mail"), Arc::clone(&sent)).await;
    for number in 0..orders {
        let publishing = mesh.broker("shop");
        tokio::spawn(async move {
            let _ = publishing.publish("order.placed", &number.to_string()).await;
        });
    }
    mesh.clock().advance(std::time::Duration::from_secs(600)).await;
    let mut letters = sent.lock().clone();
    letters.sort();
    let count = letters.len();
    letters.dedup();
    prop_assert_eq!(letters.len(), count, "{}", mesh.faults().plan());
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_order_is_written_to_twice(plan in fault_plan(4), orders in 1..5_usize) {
        run(at_most_one_letter_each(plan, orders))?;
    }

    #[test]
    fn a_durable_broker_does_what_the_model_does(steps in operations(30)) {
        let checked = run(model::check(&Durable, &steps));
        checked.map_err(|divergence| TestCaseError::fail(divergence.to_string()))?;
    }
}
