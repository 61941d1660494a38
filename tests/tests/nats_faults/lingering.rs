//! Publishes that linger: only the word that all went well comes later. Most linger here for longer than
//! a test waits, so what returns has not waited for its time.

use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::port::{Connection, ErrorKind, PublishOptions, Subscription};
use mesh_testkit::fixtures::{filter, message, module};
use mesh_tests::servers::nats::NatsServer;
use mesh_transport_nats::{NatsOptions, connect};
use tokio::task::JoinHandle;

use crate::bed;

const HOUR: Duration = Duration::from_secs(3600);

struct Scene {
    server: NatsServer,
    connection: Connection,
    /// Hears `good.here`.
    heard: Subscription,
}

impl Scene {
    async fn new() -> Self {
        let rights = format!(
            "{{ user: poor, password: \"{}\", permissions: {{ publish: {{ deny: \"bad\" }} }} }}",
            bed::PASSWORD
        );
        let server = NatsServer::launch(bed::config(&rights)).await.unwrap();
        let target = bed::target(server.address(), module("n1", "mail"), "poor");
        let connection = connect(target, NatsOptions::default()).await.unwrap();
        let other = bed::dial(server.address(), module("n1", "crm")).await;
        let heard = other.transport().subscribe(filter("good.here"), <_>::default()).await.unwrap();
        Self { server, connection, heard }
    }

    fn publish(
        &self,
        to: &str,
        linger: Duration,
        timeout: Duration,
    ) -> JoinHandle<Result<(), ErrorKind>> {
        let options = PublishOptions { require_receiver: true, timeout, linger };
        let (connection, message) = (self.connection.clone(), message(to, ""));
        tokio::spawn(async move {
            let call = connection.transport().publish(message, options);
            let done = tokio::time::timeout(Duration::from_secs(60), call).await;
            done.expect("it lingers on").map_err(|error| error.kind())
        })
    }

    /// One that has arrived, and lingers.
    async fn lingering(&mut self) -> JoinHandle<Result<(), ErrorKind>> {
        let call = self.publish("good.here", HOUR, HOUR);
        self.heard.next().await.unwrap().unwrap();
        call
    }
}

#[tokio::test]
async fn the_message_and_refusals_do_not_linger_and_the_next_proof_serves_all() {
    let mut scene = Scene::new().await;
    let first = scene.lingering().await;
    assert_eq!(scene.publish("bad", HOUR, HOUR).await.unwrap(), Err(ErrorKind::Denied));
    assert_eq!(
        scene.publish("good.nobody", HOUR, HOUR).await.unwrap(),
        Err(ErrorKind::NoResponders)
    );
    assert!(!first.is_finished(), "it had a probe of its own");
    assert_eq!(scene.publish("good.here", Duration::ZERO, HOUR).await.unwrap(), Ok(()));
    assert_eq!(first.await.unwrap(), Ok(()));
}

#[tokio::test]
async fn a_short_linger_ends_in_its_time_behind_a_long_one_again_and_again() {
    let mut scene = Scene::new().await;
    let first = scene.lingering().await;
    for _ in 0..3 {
        assert_eq!(
            scene.publish("good.here", Duration::from_millis(2), HOUR).await.unwrap(),
            Ok(())
        );
    }
    assert_eq!(first.await.unwrap(), Ok(()));
}

#[tokio::test]
async fn lingering_leaves_time_for_the_proof() {
    let scene = Scene::new().await;
    let call = scene.publish("good.here", Duration::MAX, Duration::from_secs(8));
    assert_eq!(call.await.unwrap(), Ok(()));
}

#[tokio::test]
async fn more_linger_than_may_be_unproven_and_none_is_held_back_or_lost_at_a_close() {
    let mut scene = Scene::new().await;
    let mut calls = Vec::new();
    for _ in 0..333 {
        calls.push(scene.lingering().await);
    }
    assert_eq!(scene.connection.transport().close(bed::LONG).await.lost, 0);
    assert!(join_all(calls).await.into_iter().all(|done| done.unwrap().is_ok()));
}

#[tokio::test]
async fn what_lingers_when_the_server_is_killed_is_in_doubt() {
    let mut scene = Scene::new().await;
    let call = scene.lingering().await;
    scene.server.kill().unwrap();
    assert_eq!(call.await.unwrap(), Err(ErrorKind::Disconnected));
}
