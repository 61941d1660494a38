//! An event that has failed, and is published again with the same ID.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::store::DedupStore;
use mesh_postgres::PostgresStore;
use mesh_sdk::{HandlerError, MemoryDedupStore, OutgoingEvent, ReceivedEvent};
use mesh_tests::amqp::TIMEOUT;
use mesh_tests::servers::PostgresServer;
use mesh_tests::wait::wait_until;
use parking_lot::Mutex;
use serde_json::json;

use crate::sdk::backend::{Backend, Kind};
use crate::sdk::{AUDIT, MAIL};

on_backends!(corrected_event_runs_and_redelivered_one_does_not: nats => Nats, amqp => Amqp);
async fn corrected_event_runs_and_redelivered_one_does_not(kind: Kind) {
    let audit = AUDIT.replace("mail.sent", "mail.>");
    let backend = Backend::with_modules(kind, "n1", &[MAIL, &audit]).await;
    let mail = backend.broker("mail").await;
    let postgres = PostgresServer::launch().await.unwrap();
    let pool = sqlx::PgPool::connect(&postgres.url()).await.unwrap();
    let sqlite = backend.connect("audit").await;
    let stores: [Arc<dyn DedupStore>; 3] = [
        Arc::new(MemoryDedupStore::new(Arc::clone(sqlite.clock()))),
        Arc::clone(sqlite.dedup_store().unwrap()),
        Arc::new(PostgresStore::open(&pool, &Default::default()).await.unwrap()),
    ];
    for store in stores {
        let audit = backend.builder("audit").await.dedup_store(store).build().unwrap();
        let [runs, deliveries] = [(); 2].map(|()| Arc::<Mutex<Vec<String>>>::default());
        let describe =
            |event: &ReceivedEvent| format!("{} #{}", event.event.data().as_str(), event.attempt);
        let log = Arc::clone(&runs);
        let needs_number = move |event: ReceivedEvent| {
            log.lock().push(describe(&event));
            ready(event.decode::<u32>().map(drop))
        };
        audit.subscribe("mail.sent", needs_number).await.unwrap();
        // Each publish is delivered twice, because this handler fails once before it gives up.
        let log = Arc::clone(&deliveries);
        let redelivers = move |event: ReceivedEvent| {
            log.lock().push(describe(&event));
            ready(Err(match event.attempt {
                1 => HandlerError::retry_after("once more", Duration::from_millis(5)),
                _ => HandlerError::reject("enough"),
            }))
        };
        audit.subscribe("mail.>", redelivers).await.unwrap();

        for (round, data) in (1..).zip([json!("x"), json!("x"), json!(1), json!(2)]) {
            let event = OutgoingEvent::try_from("sent").unwrap().id("e1".parse().unwrap());
            mail.publish(event, &data).await.unwrap();
            wait_until(async || deliveries.lock().len() == 2 * round).await;
        }
        audit.close(TIMEOUT).await;
        assert_eq!(*runs.lock(), [r#""x" #1"#, r#""x" #1"#, "1 #1"]);
    }
}
