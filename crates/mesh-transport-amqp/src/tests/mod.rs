//! Tests against RabbitMQ and fake peers. The conformance suite covers the transport traits.

mod admin;
mod connect;
mod consumer;
mod isolation;
mod legacy;
#[cfg(feature = "management")]
mod management;
mod publish;
mod request;
mod subscribe;

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::types::{AMQPValue, FieldArray, FieldTable};
use lapin::{BasicProperties, Channel};
use mesh_core::port::{ErrorKind, Operation, ReceiveError, RefusalReason};
use mesh_core::topology::{StreamName, Topology};
use mesh_testkit::fixtures::{self, filter, message};
use mesh_tests::amqp::*;
use mesh_tests::wait::{poll_api, wait, wait_until};
use serde_json::json;
use tokio::time::Instant;

use crate::session::Session;
use crate::{AmqpOptions, Endpoint};

/// The number of channel IDs of a connection.
const CHANNEL_IDS: usize = 2047;

fn deadline() -> Instant {
    Instant::now() + TIMEOUT
}

async fn session_with(fixture: &Fixture, user: &str, options: &AmqpOptions) -> Arc<Session> {
    Session::open(1, &Endpoint::from_credential(&fixture.credential(user)).unwrap(), options)
        .await
        .unwrap()
}

async fn session(fixture: &Fixture, user: &str) -> Arc<Session> {
    session_with(fixture, user, &AmqpOptions::default()).await
}

/// Returns a topology in which `modules` on `n1` consume `pattern`.
fn topology(modules: &[&str], pattern: &str) -> Topology {
    modules.iter().fold(Topology::new(), |topology, module| {
        let node = fixtures::node("n1");
        let module = fixtures::module_name(module);
        topology.with_module(&node, &module, &[filter(pattern)]).unwrap()
    })
}

/// A plain lapin channel, for messages that the adapter would never send.
struct RawClient {
    channel: Channel,
    _session: Arc<Session>,
}

impl RawClient {
    async fn connect(fixture: &Fixture, user: &str) -> Self {
        fixture.add(account(user).all_permissions()).await;
        let session = session(fixture, user).await;
        let channel = session.consuming.channel(Operation::Publish, deadline()).await.unwrap();
        channel.confirm_select(ConfirmSelectOptions::default()).await.unwrap();
        Self { channel, _session: session }
    }

    /// Publishes the body `raw` and waits for the confirm.
    async fn publish(&self, exchange: &str, key: &str, properties: BasicProperties) {
        let exchange = exchange.into();
        let options = BasicPublishOptions::default();
        let sent = self.channel.basic_publish(exchange, key.into(), options, b"raw", properties);
        wait(sent.await.unwrap()).await.unwrap();
    }
}

fn sent_by(user: &str) -> BasicProperties {
    BasicProperties::default().with_user_id(user.into())
}

fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

fn array(value: AMQPValue) -> AMQPValue {
    AMQPValue::FieldArray(FieldArray::from(vec![value]))
}

fn table<const N: usize>(entries: [(&str, AMQPValue); N]) -> FieldTable {
    let mut table = FieldTable::default();
    for (name, value) in entries {
        table.insert(name.into(), value);
    }
    table
}

/// Connects as `n1.mail` with custom options. The fixture cannot accept them, because it links a
/// separate build of this crate.
async fn connect_with(
    fixture: &Fixture,
    address: std::net::SocketAddr,
    options: AmqpOptions,
) -> mesh_core::port::Connection {
    let endpoint = Endpoint::from_credential(&fixture.credential_at("n1.mail", address)).unwrap();
    crate::connect(endpoint, options).await.unwrap()
}
