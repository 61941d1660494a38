//! Code for `docs/embedding.md` that is not part of an example: a service's handlers and their
//! tests.

use std::collections::VecDeque;
use std::future::{Ready, ready};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::identity::Principal;
use mesh_core::manifest::{Mesh, ModuleManifest};
use mesh_sdk::{
    Broker, HandlerError, ReceivedEvent, RetryPolicy, SubscribeError, SubscribeOptions,
};
use mesh_store::{Store, StoreOptions};
use mesh_testkit::clock::ManualClock;
use mesh_transport_mem::{InMemoryDurableBroker, InMemoryMesh};
use mesh_transport_util::SystemClock;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::watch;

const SHOP: &str = "
name = 'shop'
version = '1.0.0'
emits = ['order.placed']
calls = ['mail.count']";

const MAIL: &str = "
name = 'mail'
version = '1.0.0'
consumes = ['shop.order.*']
delivery.ordered = true
tools = [{ name = 'count', description = 'Returns the number of emails sent.' }]";

#[derive(Debug, Serialize, Deserialize)]
struct Order {
    number: u32,
    email: Option<String>,
}

/// An external email service. `send` does not block, but it may fail.
trait Mailer: Send + Sync + 'static {
    fn send(&self, to: &str, order: u32) -> std::io::Result<()>;
}

/// Registers the service's handlers. Tests pass in an in-memory broker.
async fn serve(mail: &Broker, mailer: Arc<dyn Mailer>) -> Result<(), SubscribeError> {
    mail.subscribe("shop.order.placed", receipt_handler(mailer)).await
}

/// Returns a handler that sends a receipt for each order.
fn receipt_handler(
    mailer: Arc<dyn Mailer>,
) -> impl Fn(ReceivedEvent) -> Ready<Result<(), HandlerError>> {
    move |event| ready(send_receipt(&*mailer, &event))
}

fn send_receipt(mailer: &dyn Mailer, event: &ReceivedEvent) -> Result<(), HandlerError> {
    let order: Order = event.decode()?; // invalid data is dead-lettered
    let Some(to) = order.email else {
        return Err(HandlerError::reject(format!("order {} has no address", order.number)));
    };
    mailer.send(&to, order.number)?; // other errors are retried with backoff
    Ok(())
}

/// Like `serve`, but handles the orders of each recipient in sequence.
async fn serve_in_order(mail: &Broker, mailer: Arc<dyn Mailer>) -> Result<(), SubscribeError> {
    let options = SubscribeOptions::new("shop.order.placed".parse()?).ordered_by(|event| {
        let order = event.decode::<Order>();
        order.ok().and_then(|order| order.email).unwrap_or_default()
    });
    mail.subscribe(options, receipt_handler(mailer)).await
}

/// A mailer that returns the queued failures first, and then records each order number.
struct MockMailer {
    failures: Mutex<VecDeque<&'static str>>,
    sent: watch::Sender<Vec<u32>>,
}

impl Mailer for MockMailer {
    fn send(&self, _to: &str, order: u32) -> std::io::Result<()> {
        if let Some(failure) = self.failures.lock().pop_front() {
            return Err(std::io::Error::other(failure));
        }
        self.sent.send_modify(|sent| sent.push(order));
        Ok(())
    }
}

#[tokio::test]
async fn receipt_is_sent_after_mailer_recovers() {
    let clock = ManualClock::new();
    let (_mesh, _, shop, mail) = start_mesh(&clock).await;
    let sent = watch::Sender::new(Vec::new());
    let mut receipts = sent.subscribe();
    let failures = Mutex::new(["unavailable", "unavailable"].into());
    serve(&mail, Arc::new(MockMailer { failures, sent })).await.unwrap();
    let order = Order { number: 7, email: Some("bob@example.org".to_owned()) };
    shop.publish("order.placed", &order).await.unwrap();

    // The two failures cause delays of 1 s and 2 s on the manual clock.
    let policy = RetryPolicy::default();
    for attempt in 1..=2 {
        clock.advance(policy.delay_after(attempt) - Duration::from_millis(1)).await;
        assert!(receipts.borrow().is_empty(), "before attempt {}", attempt + 1);
        clock.advance(Duration::from_millis(1)).await;
    }
    receipts.wait_for(|sent| *sent == [7]).await.unwrap();
}

/// Starts an in-memory mesh on `clock` and builds a broker for each module.
async fn start_mesh(clock: &ManualClock) -> (InMemoryMesh, [ModuleManifest; 2], Broker, Broker) {
    let manifests = [("shop.toml", SHOP), ("mail.toml", MAIL)]
        .map(|(name, text)| ModuleManifest::parse(name, text).unwrap());
    let mesh = Mesh::on_one_node(&"n1".parse().unwrap(), manifests.clone()).unwrap();
    let broker = InMemoryDurableBroker::new(Arc::new(clock.clone()));
    let mesh = InMemoryMesh::start_on(broker, mesh).await.unwrap();
    let [shop, mail] = manifests.each_ref().map(|manifest| {
        let connection = mesh.module(&"n1".parse().unwrap(), &manifest.name).unwrap();
        Broker::builder(connection).manifest(manifest).build().unwrap()
    });
    (mesh, manifests, shop, mail)
}

#[tokio::test]
async fn receipts_for_one_recipient_are_sent_in_order() {
    let clock = ManualClock::new();
    let (_mesh, _, shop, mail) = start_mesh(&clock).await;
    let sent = watch::Sender::new(Vec::new());
    let mut receipts = sent.subscribe();
    let failures = Mutex::new(["unavailable"].into());
    serve_in_order(&mail, Arc::new(MockMailer { failures, sent })).await.unwrap();
    for (number, to) in [(1, "bob"), (2, "bob"), (3, "ann")] {
        let order = Order { number, email: Some(format!("{to}@example.org")) };
        shop.publish("order.placed", &order).await.unwrap();
    }
    receipts.wait_for(|sent| *sent == [3]).await.unwrap();
    clock.advance(RetryPolicy::default().delay_after(1)).await;
    receipts.wait_for(|sent| *sent == [3, 1, 2]).await.unwrap();
}

#[tokio::test]
async fn handled_events_are_stored_in_file() {
    let (mesh, manifests, shop, _) = start_mesh(&ManualClock::new()).await;
    let node = "n1".parse().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("mail.store");

    let clock = Arc::new(SystemClock::new());
    let store = Store::open(&path, clock, StoreOptions::default()).await.unwrap();
    let connection = mesh.module(&node, &manifests[1].name).unwrap();
    let builder = Broker::builder(connection).manifest(&manifests[1]);
    let mail = builder.dedup_store(Arc::new(store.clone())).build().unwrap();
    let sent = watch::Sender::new(Vec::new());
    let mut receipts = sent.subscribe();
    serve(&mail, Arc::new(MockMailer { failures: Mutex::default(), sent })).await.unwrap();
    let order = Order { number: 7, email: Some("bob@example.org".to_owned()) };
    shop.publish("order.placed", &order).await.unwrap();
    receipts.wait_for(|sent| *sent == [7]).await.unwrap();
    mail.close(Duration::from_secs(5)).await;
    store.close().await;
    assert!(path.exists());
}

#[tokio::test]
async fn undeclared_event_error_suggests_manifest_line() {
    let (_mesh, _, shop, _) = start_mesh(&ManualClock::new()).await;
    // The manifest does not list this event in `emits`.
    let error = shop.publish("order.cancelled", &json!({"number": 7})).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "append mesh.events.shop.order.cancelled: denied \
         (shop.toml:4 needs emits = [\"order.placed\", \"order.cancelled\"])"
    );
}

#[tokio::test]
async fn revoked_module_is_disconnected() {
    let (mesh, manifests, shop, _) = start_mesh(&ManualClock::new()).await;
    let shop_on_n1 =
        Principal::Module { node: "n1".parse().unwrap(), module: manifests[0].name.clone() };
    assert_eq!(mesh.revoke(&shop_on_n1), 1);
    let error = shop.publish("order.placed", &json!({"number": 7})).await.unwrap_err();
    assert!(error.to_string().contains("disconnected"), "{error}");
    assert!(mesh.connect(shop_on_n1).is_err());
}
