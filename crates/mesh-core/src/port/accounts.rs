use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use async_trait::async_trait;

use super::TransportError;
use crate::identity::Principal;
use crate::topology::ConsumerRef;

/// Management of the users of the broker that a cutover leaves (protocol §9).
///
/// Every method is idempotent. A method fails with `Denied` if the broker refuses the
/// administrator's credential, and with `Disconnected` or `TimedOut` if it is unreachable.
#[async_trait]
pub trait BrokerAccounts: Send + Sync + fmt::Debug {
    /// Reads a user's restrictions from its current permissions. Returns `None` if the user has no
    /// access to the mesh.
    async fn restrictions(&self, user: &Principal) -> Result<Option<Restrictions>, TransportError>;

    /// Sets a user's restrictions. The default value restores the original permissions exactly.
    ///
    /// An open connection may keep its old permissions until it is [closed](Self::disconnect). Other
    /// brokers close the user's connections on any change, and this then waits briefly for that.
    /// Fails with `NotFound` if the user has no access to the mesh.
    async fn restrict(
        &self,
        user: &Principal,
        restrictions: Restrictions,
    ) -> Result<(), TransportError>;

    /// Returns the unique names of a user's open connections. The list includes every connection
    /// that was opened before the user's restrictions last changed.
    async fn connections(&self, user: &Principal) -> Result<Vec<String>, TransportError>;

    /// Starts closing all connections of a user. Their unsettled deliveries are requeued. A
    /// connection can publish for as long as it is [listed](Self::connections).
    async fn disconnect(&self, user: &Principal) -> Result<(), TransportError>;

    /// Removes a user's access to the mesh and closes its connections. The user itself is deleted,
    /// unless it has access to something else on the broker.
    async fn remove_user(&self, user: &Principal) -> Result<(), TransportError>;

    /// Returns the connected processes of each user. The result can be several seconds old.
    async fn processes(&self) -> Result<BTreeMap<Principal, Processes>, TransportError>;

    /// Describes a consumer's primary queue, or returns `None` if it does not exist.
    async fn queue(&self, consumer: &ConsumerRef) -> Result<Option<QueueInfo>, TransportError>;

    /// Returns the names of a cluster's nodes that are down. The names are untrusted. Default: none.
    async fn stopped_nodes(&self) -> Result<Vec<String>, TransportError> {
        Ok(Vec::new())
    }

    /// Returns whether the broker blocks publishers because it lacks memory or disk space. The answer
    /// can be 10 s old. Default: `false`.
    async fn has_resource_alarm(&self) -> Result<bool, TransportError> {
        Ok(false)
    }

    /// Lists everything that is attached to the mesh's exchanges.
    async fn inventory(&self) -> Result<Inventory, TransportError>;

    /// Returns the activity of the whole broker, including clients that are not part of the mesh.
    async fn activity(&self) -> Result<Activity, TransportError>;

    /// Lists what would be lost if the whole broker were shut down.
    async fn remains(&self) -> Result<Remains, TransportError>;
}

/// The list of a broker's connected clients.
#[async_trait]
pub trait ClientDirectory: Send + Sync + fmt::Debug {
    /// Returns the number of connected processes of each authenticated user.
    async fn clients(&self) -> Result<BTreeMap<Principal, usize>, TransportError>;
}

/// The permissions that a cutover has withdrawn from a user. Tool calls are never restricted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Restrictions {
    /// Whether the user is fenced: it may not append to any stream.
    pub deny_append: bool,
    /// Whether the user may not read its event queue.
    pub deny_consume: bool,
}

/// The number of processes that are connected as one user.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Processes {
    /// Processes that can change brokers while they run.
    pub live: usize,
    /// Processes that change brokers only when they are restarted with another credential.
    pub restart_only: usize,
}

/// The effective settings and the statistics of a queue. Statistics can be 10 s old, so they never
/// prove that a queue is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueueInfo {
    /// Whether it dead-letters at most once, as classic queues and all of LavinMQ's queues do.
    pub classic: bool,
    /// The number of redeliveries after which the broker dead-letters a message.
    pub delivery_limit: Option<u64>,
    /// The exchange that receives rejected messages.
    pub dead_letter_exchange: Option<String>,
    /// The time after which a message expires.
    pub max_age: Option<Duration>,
    /// The size limit in bytes.
    pub max_bytes: Option<u64>,
    /// The number of messages, including unacknowledged ones.
    pub messages: u64,
    /// The total size of the messages' payloads in bytes.
    pub bytes: u64,
    /// The number of unacknowledged messages.
    pub unacknowledged: u64,
    /// The names of the users that are subscribed to the queue.
    pub subscribers: Vec<String>,
}

/// The users and bindings of the mesh's exchanges. Names are untrusted, so escape them for display.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inventory {
    /// The broker's product name and version.
    pub broker: String,
    /// The users that may publish events, except for the administrator unless it is connected.
    pub publishers: Vec<Publisher>,
    /// The bindings from or to an exchange of the mesh.
    pub bindings: Vec<Binding>,
    /// Whether the broker's statistics are turned off, so that it reports no
    /// [processes](BrokerAccounts::processes).
    pub lacks_statistics: bool,
}

/// A user that may publish events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Publisher {
    /// The user's name on the broker.
    pub user: String,
    /// Whether the user has a connection to the mesh's virtual host.
    pub connected: bool,
}

/// A binding of a queue or an exchange.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binding {
    /// The exchange that routes the messages.
    pub source: String,
    /// The queue or exchange that receives them.
    pub destination: String,
    /// Whether the destination is an exchange.
    pub to_exchange: bool,
}

/// The client activity of a broker.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Activity {
    /// The user of each open connection.
    pub connections: Vec<String>,
    /// The number of connections that were opened since the broker started. It can be 10 s old.
    pub connections_created: u64,
    /// The time since the broker started.
    pub uptime: Duration,
}

/// The messages of a broker, and its links to others. Names are untrusted, so escape them for display.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Remains {
    /// The number of messages in each queue, by `<virtual host>/<queue>`. It can be 10 s old, and is
    /// `None` if the queue reports no statistics.
    pub messages: BTreeMap<String, Option<u64>>,
    /// The shovels and federation upstreams, such as `shovel shop/orders`.
    pub links: Vec<String>,
}
