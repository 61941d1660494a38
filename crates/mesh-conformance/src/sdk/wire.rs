//! The runner's own access to the broker.
//!
//! Implementations use the broker's client library directly. With this project's adapters, a
//! defect in an adapter could hide the same defect in the Rust SDK.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

/// The pause between two reads of a broker's state.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// An error of the broker or of the runner's connection to it.
pub type WireError = Box<dyn std::error::Error + Send + Sync>;

/// A message, in the terms of the fixtures.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The address and properties, such as `subject` and `reply` on NATS, or `exchange` and
    /// `routing_key` on AMQP.
    #[serde(flatten)]
    pub properties: BTreeMap<String, String>,
    /// The headers. The values of a repeated header are joined with `, `.
    #[serde(default)]
    pub headers: BTreeMap<String, String>,
    /// The body. Invalid UTF-8 is replaced with U+FFFD, which no fixture contains.
    #[serde(default)]
    pub body: String,
}

/// The user that injects a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Sender {
    /// The module `peer`.
    Peer,
    /// The controller, which calls the provisioning tools and replays events.
    Controller,
}

/// A source of the driver's messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Source {
    /// The events that `sample` publishes.
    Events,
    /// The requests to `peer.lookup`.
    Requests,
    /// The replies to `peer` and to the controller.
    Replies,
    /// The failure records of `sample` on NATS, and the dead letters on RabbitMQ.
    DeadLetters,
}

/// A change to the broker's configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// The configuration of the test mesh, on NATS with an ack wait of two minutes.
    Normal,
    /// The broker refuses the events that `sample` publishes.
    RefusesEvents,
    /// NATS refuses failure records.
    RefusesRecords,
    /// NATS stores events without confirming them.
    OmitsConfirmations,
    /// NATS gives up on a delivery after 3 s without progress, and stores an advisory.
    ShortAckWait,
    /// The consumer of `sample` is ordered. RabbitMQ needs no change for this.
    Ordered,
}

/// Injects and observes messages. The runner applies a timeout to every call.
// With `#[async_trait]`, the implementation on lapin would take rustc many seconds to check.
pub trait Wire: Send {
    /// Discards the messages and the mode of earlier cases. No driver is running.
    fn reset(&mut self) -> BoxFuture<'_, Result<(), WireError>>;

    /// Replaces the previous mode.
    fn set_mode(&mut self, mode: Mode) -> BoxFuture<'_, Result<(), WireError>>;

    /// Publishes a message, and waits for its confirmation if it is an event.
    fn inject(&mut self, sender: Sender, message: Message) -> BoxFuture<'_, Result<(), WireError>>;

    /// Makes the broker deliver an event of `peer`'s consumer to `address`, if a client can do that.
    /// `<deliveries>` stands for the address at which the driver receives its own events.
    fn redirect<'a>(&'a mut self, _address: &'a str) -> BoxFuture<'a, Result<(), WireError>> {
        Box::pin(async move { Ok(()) })
    }

    /// Waits for the next message from `source`.
    fn observe(&mut self, source: Source) -> BoxFuture<'_, Result<Message, WireError>>;

    /// Returns the number of events that `sample` has not settled. While the driver is running, the
    /// number may omit those that it has received. After the driver has exited, it must be exact.
    fn backlog(&mut self, driver_running: bool) -> BoxFuture<'_, Result<u64, WireError>>;

    /// Returns the stream sequence of the last injected event, if the broker has sequences.
    fn last_sequence(&self) -> Option<u64> {
        None
    }
}
