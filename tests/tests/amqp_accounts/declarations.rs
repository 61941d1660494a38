//! RabbitMQ neither numbers declarations nor knows one that comes again: their order is in their signed bodies.

use mesh_control::signed::{Declaration, SigningKey, Unverifiable};
use mesh_core::declaration::{Edition, Standing};
use mesh_core::json::JsonText;
use mesh_core::message::{Headers, Message, MessageParts, names};
use mesh_core::name::ConsumerName;
use mesh_core::port::AppendOptions;
use mesh_core::topology::{ConsumerRef, StreamName};
use mesh_testkit::fixtures::node;

use crate::bed::{Bed, ack, come, try_read};

fn signed(key: &SigningKey, to: &str, epoch: u64, version: u64) -> Message {
    let content = JsonText::new(r#"{"modules": ["zoë"]}"#).unwrap();
    Declaration { node: node(to), edition: Edition { epoch, version }, content }.sign(key).unwrap()
}

/// Brings each to `n1`, which trusts `key`, with the controller's account; and compares what `n1` finds.
async fn judge(key: &SigningKey, steps: Vec<(Message, Result<Standing, Unverifiable>)>) {
    let bed = Bed::new().await;
    let (controller, host) = (bed.controller().await, bed.host_of("n1").await);
    let of_node = ConsumerRef::new(StreamName::Nodes, ConsumerName::of_node(&node("n1")));
    let mut deliveries = try_read(&host, of_node, &[]).await.unwrap();
    let mut last = None;
    // One at a time: of those that wait the queue keeps the last alone.
    for (step, (message, expected)) in steps.into_iter().enumerate() {
        let streams = controller.streams().unwrap();
        come(streams.append(message, AppendOptions::default())).await.unwrap();
        let delivery = come(deliveries.next()).await.unwrap().unwrap();
        let verified = Declaration::verify(delivery.message(), &node("n1"), &[key.verifying_key()]);
        let edition = verified.map(|declaration| declaration.edition);
        assert_eq!(edition.clone().map(|edition| edition.against(last)), expected, "step {step}");
        last = last.max(edition.ok());
        ack(delivery).await;
    }
}

#[tokio::test]
async fn declarations_that_come_out_of_order_and_twice_are_judged_by_epoch_and_version() {
    let key = SigningKey::generate();
    let steps = [
        (1000, 2, Standing::Newer),
        (1000, 1, Standing::Stale),
        (1000, 2, Standing::AppliedAlready),
        (1000, 3, Standing::Newer),
        (2000, 1, Standing::Newer),
        (1000, 4, Standing::Stale),
        (2000, 1, Standing::AppliedAlready),
    ];
    let steps = steps.map(|(epoch, version, is)| (signed(&key, "n1", epoch, version), Ok(is)));
    judge(&key, steps.into()).await;
}

#[tokio::test]
async fn whoever_has_the_controllers_account_without_its_key_moves_no_node() {
    let (key, thiefs) = (SigningKey::generate(), SigningKey::generate());
    let (old, wanted) = (signed(&key, "n1", 1000, 1), signed(&thiefs, "n1", 9000, 1));
    let anothers = signed(&key, "n2", 9000, 1).into_parts();
    let anothers = MessageParts { subject: old.subject().clone(), ..anothers };
    let steps = vec![
        (signed(&key, "n1", 1000, 2), Ok(Standing::Newer)),
        (wanted.clone(), Err(Unverifiable::UnknownKey)),
        (wanted.clone().with_headers(Headers::default()), Err(Unverifiable::Unsigned)),
        (wanted.with_headers(old.headers().clone()), Err(Unverifiable::BadSignature)),
        (anothers.into(), Err(Unverifiable::OtherNode(node("n2")))),
        (old.with_header(names::EPOCH, 9000.into()), Ok(Standing::Stale)),
        (signed(&key, "n1", 1000, 3), Ok(Standing::Newer)),
    ];
    judge(&key, steps).await;
}
