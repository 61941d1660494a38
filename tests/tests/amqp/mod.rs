//! The AMQP adapter on RabbitMQ: composed accounts, network faults and broker failures.
#![allow(clippy::future_not_send, reason = "test futures stay on their task")]

mod accounts;
mod broker;
mod cluster;
mod endpoints;
mod lavinmq;
mod legacy;
mod network;
mod patterns;
#[cfg(target_os = "linux")]
mod process;

use std::sync::Arc;
use std::time::Duration;

use mesh_core::port::{Connection, ConnectionState};
use mesh_tests::amqp::Fixture;
use mesh_tests::wait::wait_until;
use mesh_transport_amqp::AmqpOptions;
use parking_lot::Mutex;
use serde_json::json;

const EVENT: &str = "mesh.events.mail.sent";
const EVENT_QUEUE: &str = "n1.mail.events";
const TOOL: &str = "mesh.tools.mail.send";

/// Returns options with short reconnect delays, and a long heartbeat so that a slow machine causes
/// no disconnect.
fn options() -> AmqpOptions {
    AmqpOptions {
        heartbeat: Duration::from_secs(300),
        reconnect_min: Duration::from_millis(50),
        reconnect_max: Duration::from_millis(500),
        ..AmqpOptions::default()
    }
}

/// Adds the exchanges and a quorum queue that receives every event.
async fn with_event_queue(fixture: Fixture) -> Fixture {
    let fixture = fixture.with_exchanges().await;
    fixture.event_queue(json!({ "x-queue-type": "quorum" })).await;
    fixture
}

/// Records the states of a connection.
struct StateRecorder(Arc<Mutex<Vec<ConnectionState>>>);

impl StateRecorder {
    fn new(connection: &Connection) -> Self {
        let recorded = Arc::<Mutex<Vec<_>>>::default();
        let mut states = connection.transport().states();
        let list = Arc::clone(&recorded);
        tokio::spawn(async move {
            while let Some(state) = states.next().await {
                list.lock().push(state);
            }
        });
        Self(recorded)
    }

    /// Returns whether a disconnect was reported whose reason contains `reason`.
    fn was_disconnected(&self, reason: &str) -> bool {
        self.0.lock().iter().any(|state| {
            matches!(state, ConnectionState::Disconnected(error) if error.to_string().contains(reason))
        })
    }

    async fn wait_for_disconnect(&self, reason: &str) {
        wait_until(async || self.was_disconnected(reason)).await;
    }

    async fn wait_for_reconnect(&self) {
        self.wait_for_disconnect("").await;
        wait_until(async || self.0.lock().last().is_some_and(ConnectionState::is_connected)).await;
    }
}
