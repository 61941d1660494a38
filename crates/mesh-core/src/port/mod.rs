#![doc = include_str!("README.md")]

mod accounts;
mod administration;
mod capabilities;
mod clock;
mod connection;
mod delivery;
mod drift;
mod error;
mod incoming;
mod log;
mod options;
mod requests;
mod state;
mod streams;
mod transport;

#[cfg(test)]
mod tests;

pub use accounts::{
    Activity, Binding, BrokerAccounts, ClientDirectory, Inventory, Processes, Publisher, QueueInfo,
    Remains, Restrictions,
};
pub use administration::{Administration, ConsumerState, Resource, StreamState};
pub use capabilities::{Capabilities, Capability, Limits};
pub use clock::{Clock, timeout};
pub use connection::Connection;
pub use delivery::{AckKind, Acker, Delivery, DeliveryInfo, Reason};
pub use drift::{Drift, Setting};
pub use error::{ErrorKind, Operation, TransportError};
pub use incoming::{Incoming, ReceiveError, RefusalReason};
pub use log::{AckFloor, LogAdministration, Position, ReplicaGroup, StoredMessage, StreamSettings};
pub use options::{
    AppendOptions, ConsumeOptions, DEFAULT_TIMEOUT, PublishOptions, QueueGroup, ServeOptions,
    SubscribeOptions,
};
pub use requests::{Call, Calls, Replier, Requests};
pub use state::{CloseReport, ConnectionState, ConnectionStates, CutoverState};
pub use streams::{AppendAck, Backlog, Deliveries, Streams, SubscriberState};
pub use transport::{PendingPublish, Subscription, Transport};
