//! RabbitMQ neither numbers declarations nor knows one that comes again: their order is in their bodies.

use mesh_core::declaration::{Edition, Standing};
use mesh_core::name::ConsumerName;
use mesh_core::topology::{ConsumerRef, StreamName};
use mesh_testkit::fixtures::node;

use crate::bed::{Bed, ack, append, come, try_read};

#[tokio::test]
async fn declarations_that_come_out_of_order_and_twice_are_judged_by_epoch_and_version() {
    let bed = Bed::new().await;
    let (controller, host) = (bed.controller().await, bed.host_of("n1").await);
    let of_node = ConsumerRef::new(StreamName::Nodes, ConsumerName::of_node(&node("n1")));
    let mut deliveries = try_read(&host, of_node, &[]).await.unwrap();
    let mut last = None;
    // One at a time: of those that wait the queue keeps the last alone.
    for (body, expected) in [
        ("[1000, 2]", Standing::Newer),
        ("[1000, 1]", Standing::Stale),
        ("[1000, 2]", Standing::AppliedAlready),
        ("[1000, 3]", Standing::Newer),
        ("[2000, 1]", Standing::Newer),
        ("[1000, 4]", Standing::Stale),
        ("[2000, 1]", Standing::AppliedAlready),
    ] {
        append(&controller, "mesh.node.n1.declare", body).await;
        let delivery = come(deliveries.next()).await.unwrap().unwrap();
        let (epoch, version) = serde_json::from_slice(delivery.message().payload()).unwrap();
        let edition = Edition { epoch, version };
        assert_eq!(edition.against(last), expected, "{body} after {last:?}");
        if expected == Standing::Newer {
            last = Some(edition);
        }
        ack(delivery).await;
    }
}
