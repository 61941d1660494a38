//! Code for `docs/testing-your-mesh.md` that is not part of an example.

use std::sync::Arc;

use mesh_conformance::adapter::memory::DurableHarness;
use mesh_conformance::adapter::model;
use mesh_conformance::adapter::strategies::model_operations;
use mesh_core::dead_letter::DeadLetterReason;
use mesh_sdk::{Broker, HandlerError, ReceivedEvent, SubscribeError};
use mesh_testkit::faults::Plan;
use mesh_testkit::mesh::{Phase, Source, TestMesh};
use mesh_testkit::strategies::fault_plan;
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

/// Records the recipients of receipts, in place of an email service.
type Sent = Arc<Mutex<Vec<String>>>;

/// Registers the service's handlers. Production code passes in a connected broker.
async fn serve(mail: &Broker, sent: Sent) -> Result<(), SubscribeError> {
    let handler = move |order: ReceivedEvent| {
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
    mail.subscribe("shop.order.placed", handler).await
}

#[tokio::test]
async fn order_is_handled_or_dead_lettered() {
    let mesh = TestMesh::from_sources(MESH, &MANIFESTS).await.unwrap();
    let sent = Sent::default();
    serve(&mesh.broker("mail"), Arc::clone(&sent)).await.unwrap();

    let shop = mesh.broker("shop");
    let bob = shop.publish("order.placed", "bob").await.unwrap();
    let no_address = shop.publish("order.placed", "").await.unwrap();
    assert!(shop.publish("order.cancelled", "bob").await.is_err());
    let history = mesh.settle().await;

    history.event(&bob.id).assert_handled_by(&["mail"]);
    history.event(&no_address.id).assert_dead_lettered("mail", DeadLetterReason::Terminated);
    history.assert_denied("shop.order.cancelled");
    assert_eq!(*sent.lock(), ["bob"]);
}

#[tokio::test]
async fn receipts_survive_a_cutover() {
    let mesh = TestMesh::from_sources(MESH, &MANIFESTS).await.unwrap();
    let (mesh, rehearsal) = mesh.with_cutover().await.unwrap();
    let (shop, cutover, sent) = (mesh.broker("shop"), rehearsal.cutover(), Sent::default());
    shop.publish("order.placed", "ada").await.unwrap();
    mesh.run_until(cutover.arm()).await.unwrap();

    // `mail` starts during the cutover, with a backlog on the source.
    serve(&mesh.broker("mail"), Arc::clone(&sent)).await.unwrap();
    let status = mesh.run_until(cutover.switch(&Default::default())).await.unwrap();
    assert_eq!(status.phase, Phase::Switched);
    mesh.run_until(shop.publish("order.placed", "bob")).await.unwrap();
    mesh.settle().await;
    assert_eq!(*sent.lock(), ["ada", "bob"]);
}

/// Uses a single-threaded runtime, so that runs are deterministic.
fn run<F: Future>(test: F) -> F::Output {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build().unwrap().block_on(test)
}

/// No order gets two receipts under any fault plan.
async fn at_most_one_receipt_per_order(plan: Plan, orders: usize) -> Result<(), TestCaseError> {
    let mesh = TestMesh::from_sources(MESH, &MANIFESTS).await.unwrap().with_faults(plan);
    let sent = Sent::default();
    // Injected faults may fail these calls. The property must hold regardless.
    let _ = serve(&mesh.broker("mail"), Arc::clone(&sent)).await;
    for number in 0..orders {
        let shop = mesh.broker("shop");
        tokio::spawn(async move {
            let _ = shop.publish("order.placed", &number.to_string()).await;
        });
    }
    mesh.clock().advance(std::time::Duration::from_secs(600)).await;
    let mut recipients = sent.lock().clone();
    recipients.sort();
    let count = recipients.len();
    recipients.dedup();
    prop_assert_eq!(recipients.len(), count, "{}", mesh.faults().plan());
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn faults_never_duplicate_receipts(plan in fault_plan(4), orders in 1..5_usize) {
        run(at_most_one_receipt_per_order(plan, orders))?;
    }

    #[test]
    fn durable_broker_matches_model(steps in model_operations(30)) {
        let checked = run(model::check(&DurableHarness, &steps));
        checked.map_err(|difference| TestCaseError::fail(difference.to_string()))?;
    }
}
