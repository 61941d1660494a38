//! The behaviour of RabbitMQ on which a cutover depends.

use mesh_core::port::{BrokerAccounts as _, ErrorKind, Restrictions};
use mesh_manifest::{Mesh, ModuleManifest};
use mesh_transport_util::SystemClock;

use super::*;
use crate::InMemoryMesh;

#[tokio::test(start_paused = true)]
async fn restrictions_apply_after_disconnect_which_requeues_in_order() {
    let mail = "name = 'mail'\nversion = '1'\nemits = ['sent']\nconsumes = ['mail.*']";
    let files = Mesh::on_one_node(&node(), [ModuleManifest::parse("mail", mail).unwrap()]).unwrap();
    let broker = InMemoryDurableBroker::builder(Arc::new(SystemClock::new())).like_rabbitmq();
    let mesh = InMemoryMesh::start_on(broker.build(), files).await.unwrap();
    let user = module("mail");
    let consumer = events("n1_mail");
    let mail = mesh.connect(user.clone()).unwrap();
    let streams = mail.streams().unwrap();
    let admin = mesh.controller().administration().unwrap();
    let emit = |body| streams.append(message("mesh.events.mail.sent", body), Default::default());
    let state = async || admin.inspect_consumer(&consumer).await.unwrap().unwrap();
    let mut deliveries = streams.consume(consumer.clone(), Default::default()).await.unwrap();

    mesh.restrict(&user, Restrictions { deny_append: true, deny_consume: false }).await.unwrap();
    emit("a").await.unwrap();
    emit("b").await.unwrap();
    let old = next(&mut deliveries).await;
    let _unsettled = next(&mut deliveries).await;
    assert_eq!(state().await.backlog(), 0, "unsettled deliveries are not counted");

    mesh.disconnect(&user).await.unwrap();
    assert_eq!((state().await.pending, state().await.has_subscriber), (2, Some(false)));
    assert!(emit("c").await.unwrap_err().is_retryable());
    assert_eq!(next(&mut deliveries).await.message().payload(), "a");
    assert_eq!(mail.transport().session(), 2);
    assert_eq!(old.ack().await.unwrap_err().kind(), ErrorKind::Disconnected);
    assert_eq!(emit("c").await.unwrap_err().kind(), ErrorKind::Denied);

    mesh.restrict(&user, Restrictions { deny_append: false, deny_consume: true }).await.unwrap();
    mesh.disconnect(&user).await.unwrap();
    let ended = deliveries.next().await.unwrap().unwrap_err();
    assert!(matches!(ended, ReceiveError::Ended(error) if error.kind() == ErrorKind::Denied));
    emit("c").await.unwrap();
    mesh.restrict(&user, Restrictions::default()).await.unwrap();
    streams.consume(consumer.clone(), Default::default()).await.unwrap();
}
