//! A client of the same RabbitMQ virtual host that does not belong to the mesh.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt as _;
use lapin::{BasicProperties, Connection};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::servers::rabbit::{Account, Definitions};
use crate::wait::wait;

/// The name of the user, and of its exchange and queue.
pub const PREDECESSOR: &str = "predecessor";

/// Sends messages to itself on one connection, and never reconnects.
pub struct Predecessor {
    connection: Connection,
    task: JoinHandle<()>,
    received: watch::Receiver<()>,
}

impl Predecessor {
    pub fn definitions() -> Definitions {
        Self::definitions_in("mesh")
    }

    pub(super) fn definitions_in(vhost: &str) -> Definitions {
        let own = format!("^{PREDECESSOR}$");
        Definitions::new()
            .vhost(vhost)
            .account(vhost, &Account::new(PREDECESSOR, "pw").resource_permissions(&own, &own, &own))
            .exchange(vhost, PREDECESSOR, "fanout")
            .queue(vhost, PREDECESSOR, &json!({}))
            .binding(vhost, PREDECESSOR, PREDECESSOR, "")
    }

    pub async fn connect(address: SocketAddr) -> Self {
        Self::connect_to(address, "mesh").await
    }

    pub(super) async fn connect_to(address: SocketAddr, vhost: &str) -> Self {
        let url = format!("amqp://{PREDECESSOR}:pw@{address}/{vhost}");
        let connection = Connection::connect(&url, Default::default()).await.unwrap();
        let channel = connection.create_channel().await.unwrap();
        let (options, arguments) = Default::default();
        let consumer = channel.basic_consume(PREDECESSOR.into(), "".into(), options, arguments);
        let mut consumer = consumer.await.unwrap();
        let (sender, received) = watch::channel(());
        let task = tokio::spawn(async move {
            let mut round_trip = async move || {
                let exchange = PREDECESSOR.into();
                let options = Default::default();
                let properties = BasicProperties::default();
                channel.basic_publish(exchange, "".into(), options, b"1", properties).await.ok()?;
                consumer.next().await?.ok()?.ack(Default::default()).await.ok()
            };
            while round_trip().await.is_some() && sender.send(()).is_ok() {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
        Self { connection, task, received }
    }

    /// Returns whether another message makes the round trip on the original connection.
    pub async fn is_connected(&mut self) -> bool {
        self.received.mark_unchanged();
        wait(self.received.changed()).await.is_ok()
    }

    pub async fn disconnect(&self) {
        self.task.abort();
        // A message that is left in the queue would keep the broker from being retired.
        let channel = self.connection.create_channel().await.unwrap();
        channel.queue_delete(PREDECESSOR.into(), Default::default()).await.unwrap();
        self.connection.close(200, "done".into()).await.unwrap();
    }
}
