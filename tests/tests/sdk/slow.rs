//! Modules with default settings on a broker whose replies take 3 s.

use std::time::Duration;

use mesh_core::port::{Connection, ConsumerState};
use mesh_sdk::{Broker, ReceivedEvent, SubscribeOptions};
use mesh_tests::amqp::events_of;
use mesh_tests::schedule::{self, Weight};
use mesh_tests::servers::Proxy;
use mesh_tests::wait::{wait, wait_until};
use tokio::sync::mpsc;

use crate::sdk::backend::{Backend, Kind, through_proxies};
use crate::sdk::{AUDIT, MAIL, manifest};

const DELAY: Duration = Duration::from_secs(3);

struct Fixture {
    backend: Backend,
    controller: Connection,
    audit: String,
}

impl Fixture {
    async fn start(kind: Kind, delivery: &str) -> Self {
        schedule::declare(Weight::Light);
        let audit = format!("{AUDIT}[delivery]\n{delivery}");
        let backend = Backend::without_topology(kind, "n1", &[MAIL, &audit], None).await;
        let controller = backend.declare(&backend.mesh.topology().unwrap()).await;
        Self { backend, controller, audit }
    }

    async fn connect(&self, text: &str, delay: Duration) -> (Broker, Proxy) {
        let manifest = manifest(text);
        let name = manifest.name.as_str();
        let (credential, mut proxies) = through_proxies(&self.backend.credential(name)).await;
        proxies[0].delay(delay);
        let connection = mesh_sdk::connect(self.backend.write(name, &credential)).await.unwrap();
        (Broker::builder(connection).manifest(&manifest).build().unwrap(), proxies.remove(0))
    }

    async fn subscribe(&self, audit: &Broker) -> mpsc::UnboundedReceiver<u32> {
        let mut options = SubscribeOptions::try_from("mail.sent").unwrap();
        if manifest(&self.audit).delivery.ordered {
            options = options.ordered_by(|_| 0);
        }
        let (sender, receiver) = mpsc::unbounded_channel();
        let handler = move |event: ReceivedEvent| {
            std::future::ready(event.decode().map(|number| sender.send(number).unwrap()))
        };
        audit.subscribe(options, handler).await.unwrap();
        receiver
    }

    async fn consumer(&self) -> ConsumerState {
        let admin = self.controller.administration().unwrap();
        admin.inspect_consumer(&events_of("n1_audit")).await.unwrap().unwrap()
    }
}

#[tokio::test]
async fn late_confirmation_counts_and_the_event_is_stored_once() {
    for kind in [Kind::Nats, Kind::Amqp] {
        let fixture = Fixture::start(kind, "").await;
        let (mail, proxy) = fixture.connect(MAIL, Duration::ZERO).await;
        mail.publish("sent", &0).await.unwrap();
        proxy.delay(DELAY);
        mail.publish("sent", &1).await.unwrap();
        assert_eq!(fixture.consumer().await.pending, 2);
    }
}

#[tokio::test]
async fn full_tier_modules_start_and_reconnect() {
    let run = async |kind, delivery| {
        let fixture = Fixture::start(kind, delivery).await;
        let (mail, _proxy) = fixture.connect(MAIL, DELAY).await;
        let (audit, proxy) = fixture.connect(&fixture.audit, DELAY).await;
        mail.handle("send", async |_| Ok::<_, mesh_core::tool::ToolFailure>(7)).await.unwrap();
        let mut handled = fixture.subscribe(&audit).await;
        for number in 0..2 {
            mail.publish("sent", &number).await.unwrap();
            // After the cut, an ordered module on RabbitMQ needs about 40 round trips.
            assert_eq!(tokio::time::timeout(80 * DELAY, handled.recv()).await, Ok(Some(number)));
            if kind == Kind::Amqp {
                // The first call of a connection also opens its channels and its reply queue.
                let _may_time_out: Result<u32, _> = audit.request("mail.send", &()).await;
            }
            let output: u32 = audit.request("mail.send", &()).await.unwrap();
            assert_eq!(output, 7);
            proxy.cut().await;
        }
    };
    tokio::join!(run(Kind::Nats, ""), run(Kind::Amqp, ""), run(Kind::Amqp, "ordered = true"));
}

#[tokio::test]
async fn full_tier_ordered_module_on_nats_pauses_without_using_deliveries() {
    let fixture = Fixture::start(Kind::Nats, "ordered = true").await;
    let mail = fixture.backend.broker("mail").await;
    let (audit, proxy) = fixture.connect(&fixture.audit, Duration::ZERO).await;
    let mut handled = fixture.subscribe(&audit).await;
    mail.publish("sent", &0).await.unwrap();
    assert_eq!(wait(handled.recv()).await, Some(0));
    proxy.delay(DELAY);
    for number in 1..50 {
        mail.publish("sent", &number).await.unwrap();
    }
    wait_until(async || format!("{:?}", audit.health().subscriptions).contains("paused")).await;
    // The pulls that are under way end first.
    tokio::time::sleep(10 * DELAY).await;
    let deliveries = fixture.consumer().await.deliveries;
    tokio::time::sleep(5 * DELAY).await;
    assert_eq!(fixture.consumer().await.deliveries, deliveries);

    proxy.delay(Duration::ZERO);
    for number in 1..50 {
        assert_eq!(wait(handled.recv()).await, Some(number));
    }
    assert!(audit.health().is_healthy());
}
