//! The [`BrokerAccounts`] port on the management API of RabbitMQ or LavinMQ.

mod connections;
mod http;
mod pattern;
mod probe;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mesh_core::identity::Principal;
use mesh_core::port::{
    Activity, Binding, BrokerAccounts, ErrorKind, Inventory, Processes, Publisher, QueueInfo,
    Remains, Restrictions, TransportError,
};
use mesh_core::topology::{AmqpArgument, AmqpExchange, ConsumerRef};
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};

use self::connections::{StaleDetector, TRACKING_DELAY};
use self::http::Http;
use self::pattern::{Exclusion, may_match};
pub use self::probe::{Probe, Verdict};
pub use crate::release::Release;

const EVENTS: &str = AmqpExchange::Events.as_str();
/// How often to repeat a failed request that has left some of its connections open.
const CLOSE_RETRIES: u32 = 5;
/// The maximum number of concurrent requests.
const CONCURRENCY: usize = 16;
/// Selects the broker's current state instead of its statistics, which lag by several seconds.
const CURRENT: Option<&str> = Some("disable_stats=true");

/// A client of RabbitMQ's management API, for the mesh in one virtual host.
///
/// The broker closes connections by user, so [`disconnect`](BrokerAccounts::disconnect) also closes
/// a user's connections to other virtual hosts.
///
/// ```no_run
/// use mesh_core::port::BrokerAccounts;
/// use mesh_transport_amqp::management::ManagementApi;
///
/// # async fn example() -> Result<(), mesh_core::port::TransportError> {
/// let api = ManagementApi::from_file("management.json".as_ref(), "mesh")?;
/// println!("{} open connections", api.activity().await?.connections.len());
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct ManagementApi {
    http: Http,
    vhost: String,
    controller: String,
    stale: Arc<Mutex<StaleDetector>>,
}

/// A user's resource permissions, or its topic permissions for `exchange`.
#[derive(Deserialize)]
struct Permissions {
    user: String,
    vhost: String,
    exchange: Option<String>,
    configure: Option<String>,
    write: String,
    read: String,
}

impl ManagementApi {
    /// Creates a client from a JSON file, without making a request. Requests time out after 20 s.
    ///
    /// The file has a `url` such as `https://admin:PASSWORD@host:15671`, whose user needs the
    /// `administrator` tag. An optional `fingerprint` pins the server's certificate, or `ca` names
    /// a PEM file of authorities, relative to this file. By default,
    /// the system's roots are trusted. A warning is logged if other users can access the file.
    ///
    /// # Errors
    /// `Invalid` if the file is unreadable or malformed, or uses `http://` for a host that is not a
    /// loopback address.
    pub fn from_file(path: &Path, vhost: &str) -> Result<Self, TransportError> {
        Ok(Self {
            http: Http::from_file(path)?,
            vhost: vhost.to_owned(),
            controller: "substrate".to_owned(),
            stale: Arc::default(),
        })
    }

    /// Sets the login name of the mesh's controller. Default: `substrate`.
    #[must_use]
    pub fn with_controller(self, controller: String) -> Self {
        Self { controller, ..self }
    }

    fn user_name(&self, user: &Principal) -> String {
        match user {
            Principal::Controller { .. } => self.controller.clone(),
            _ => user.amqp_user(),
        }
    }

    /// Exports the definitions of the whole broker, including its password hashes.
    ///
    /// # Errors
    /// `Denied` if the login is refused, and `Disconnected` or `TimedOut` if there is no response.
    pub async fn definitions(&self) -> Result<Value, TransportError> {
        self.http.get(&["definitions"], None).await
    }

    /// Imports definitions. This replaces passwords and permissions, but removes nothing. It times
    /// out after 10 minutes.
    ///
    /// # Errors
    /// The errors of [`definitions`](Self::definitions), and `Broker` if a row is invalid.
    pub async fn import(&self, definitions: &Value) -> Result<(), TransportError> {
        self.http.post(&["definitions"], definitions).await
    }

    /// Sets a user's permissions in the virtual host, from a row of the definitions' `permissions`.
    ///
    /// # Errors
    /// The errors of [`import`](Self::import).
    pub async fn set_permissions(&self, row: &Value) -> Result<(), TransportError> {
        let body =
            json!({ "configure": row["configure"], "write": row["write"], "read": row["read"] });
        self.http.put(&["permissions", &self.vhost, &text(&row["user"])], &body).await
    }

    /// Returns a row of the definitions' `permissions` with these restrictions, for an import.
    #[must_use]
    pub fn restricted(row: &Value, restrictions: Restrictions) -> Value {
        let (append, consume) = exclusions(&text(&row["user"]));
        let mut row = row.clone();
        row["write"] = append.set(&text(&row["write"]), restrictions.deny_append).into();
        row["read"] = consume.set(&text(&row["read"]), restrictions.deny_consume).into();
        row
    }

    /// Returns the number of deliveries from each queue so far, by the queue's name. The broker
    /// updates these statistics every 5 s by default, and omits a queue that it has not used.
    ///
    /// # Errors
    /// The errors of [`definitions`](Self::definitions).
    pub async fn deliveries(&self) -> Result<BTreeMap<String, u64>, TransportError> {
        self.counts("message_stats", "/deliver_get").await
    }

    /// Like [`deliveries`](Self::deliveries), but counts those that are not yet acknowledged.
    ///
    /// # Errors
    /// The errors of [`definitions`](Self::definitions).
    pub async fn unacknowledged(&self) -> Result<BTreeMap<String, u64>, TransportError> {
        self.counts("messages_unacknowledged", "").await
    }

    /// Returns the number at the JSON `pointer` in one column of each queue's statistics.
    async fn counts(
        &self,
        column: &str,
        pointer: &str,
    ) -> Result<BTreeMap<String, u64>, TransportError> {
        let columns = format!("columns=name,{column}");
        let queues: Vec<Value> = self.http.get(&["queues", &self.vhost], Some(&columns)).await?;
        let count =
            |queue: &Value| Some((text(&queue["name"]), queue[column].pointer(pointer)?.as_u64()?));
        Ok(queues.iter().filter_map(count).collect())
    }

    /// Returns how many messages were published to `exchange`, if the broker has counted any.
    ///
    /// # Errors
    /// The errors of [`definitions`](Self::definitions).
    pub async fn published(&self, exchange: &str) -> Result<Option<u64>, TransportError> {
        let exchange: Value = self.http.get(&["exchanges", &self.vhost, exchange], None).await?;
        Ok(exchange["message_stats"]["publish_in"].as_u64())
    }

    /// Returns whether each node of the cluster is running, by the node's name.
    ///
    /// # Errors
    /// The errors of [`definitions`](Self::definitions).
    pub async fn nodes(&self) -> Result<BTreeMap<String, bool>, TransportError> {
        let nodes: Vec<Value> = self.http.get(&["nodes"], CURRENT).await?;
        Ok(nodes.iter().map(|node| (text(&node["name"]), node["running"] != false)).collect())
    }

    /// Returns the node of each classic queue, by the queue's name.
    ///
    /// # Errors
    /// The errors of [`definitions`](Self::definitions).
    pub async fn classic_queues(&self) -> Result<BTreeMap<String, String>, TransportError> {
        let queues: Vec<Value> = self.http.get(&["queues", &self.vhost], CURRENT).await?;
        let classic = queues.iter().filter(|queue| queue["type"] == "classic");
        Ok(classic.map(|queue| (text(&queue["name"]), text(&queue["node"]))).collect())
    }

    /// Creates durable classic queues, each on the node that is paired with it. An import cannot
    /// choose the node.
    ///
    /// Unlike an import, this needs the `configure` permission. An administrator without any
    /// permissions in the virtual host is given that one for the duration of the call.
    ///
    /// # Errors
    /// The errors of [`import`](Self::import).
    pub async fn create_queues_on(&self, queues: &[(&str, &str)]) -> Result<(), TransportError> {
        let administrator: Value = self.http.get(&["whoami"], None).await?;
        let name = text(&administrator["name"]);
        let permissions = ["permissions", &self.vhost, &name];
        let lacks_permissions = self.find::<IgnoredAny>(&permissions, None).await?.is_none();
        if lacks_permissions {
            let body = json!({ "configure": ".*", "write": "^$", "read": "^$" });
            self.http.put(&permissions, &body).await?;
        }
        let created = async {
            for (queue, node) in queues {
                let arguments = json!({ AmqpArgument::TYPE: "classic" });
                let body = json!({ "durable": true, "arguments": arguments, "node": node });
                self.http.put(&["queues", &self.vhost, queue], &body).await?;
            }
            Ok(())
        };
        let created = created.await;
        if lacks_permissions {
            self.http.delete(&permissions).await?;
        }
        created
    }

    /// Returns the virtual host's `max-connections`, if it has such a limit.
    ///
    /// # Errors
    /// The errors of [`definitions`](Self::definitions).
    pub async fn connection_limit(&self) -> Result<Option<u64>, TransportError> {
        let limits: Vec<Value> = self.list(&["vhost-limits", &self.vhost]).await?;
        Ok(limits.iter().find_map(|row| row["value"]["max-connections"].as_u64()))
    }

    /// Returns the user of each connection to the virtual host. The list can be several seconds old.
    ///
    /// # Errors
    /// The errors of [`definitions`](Self::definitions).
    pub async fn connected_users(&self) -> Result<Vec<String>, TransportError> {
        let all = self.all_connections().await?;
        Ok(all.into_iter().filter(|it| it.vhost == self.vhost).map(|it| it.user).collect())
    }

    /// Deletes a queue with its messages, if it exists.
    ///
    /// # Errors
    /// The errors of [`definitions`](Self::definitions).
    pub async fn delete_queue(&self, queue: &str) -> Result<(), TransportError> {
        self.http.delete(&["queues", &self.vhost, queue]).await
    }

    /// Removes a queue's bindings to `exchange` with this routing key. Queued messages stay.
    ///
    /// # Errors
    /// The errors of [`definitions`](Self::definitions).
    pub async fn unbind(
        &self,
        exchange: &str,
        queue: &str,
        key: &str,
    ) -> Result<(), TransportError> {
        let path = ["bindings", &self.vhost, "e", exchange, "q", queue];
        for binding in self.list::<Value>(&path).await? {
            if binding["routing_key"] == key {
                let id = text(&binding["properties_key"]);
                self.http.delete(&[&path[..], &[&id]].concat()).await?;
            }
        }
        Ok(())
    }

    /// Deletes the virtual host with all its messages, and then these users from the whole broker.
    /// Those that do not exist are skipped.
    ///
    /// # Errors
    /// The errors of [`definitions`](Self::definitions).
    pub async fn delete_virtual_host(&self, users: &[&str]) -> Result<(), TransportError> {
        self.http.delete(&["vhosts", &self.vhost]).await?;
        for user in users {
            self.http.delete(&["users", user]).await?;
        }
        Ok(())
    }

    /// Reads a resource of the virtual host. Fails if the virtual host itself is missing.
    async fn find<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: Option<&str>,
    ) -> Result<Option<T>, TransportError> {
        let found = self.http.find(path, query).await?;
        if found.is_none()
            && self.http.find::<IgnoredAny>(&["vhosts", &self.vhost], CURRENT).await?.is_none()
        {
            // A server that is not RabbitMQ fails here.
            self.http.get::<IgnoredAny>(&["whoami"], None).await?;
            let detail = format!("the virtual host {:?} does not exist", self.vhost);
            return Err(self.http.error(ErrorKind::Invalid, detail));
        }
        Ok(found)
    }

    async fn list<T: DeserializeOwned>(&self, path: &[&str]) -> Result<Vec<T>, TransportError> {
        Ok(self.find(path, None).await?.unwrap_or_default())
    }

    async fn permissions(&self, user: &str) -> Result<Option<Permissions>, TransportError> {
        self.find(&["permissions", &self.vhost, user], None).await
    }

    /// Deletes a user, or only its permissions if it has access to something else.
    async fn remove_access(&self, user: &Principal) -> Result<(), TransportError> {
        let name = self.user_name(user);
        let Some(account) = self.find::<Value>(&["users", &name], None).await? else {
            return Ok(());
        };
        let permissions: Vec<Permissions> = self.list(&["users", &name, "permissions"]).await?;
        // RabbitMQ reports the tags as an array, and LavinMQ as a string.
        let has_no_tags = account["tags"] == json!([]) || account["tags"] == "";
        if has_no_tags && permissions.iter().all(|row| row.vhost == self.vhost) {
            return self.http.delete(&["users", &name]).await;
        }
        // In the opposite order, the user could briefly publish with any routing key.
        self.http.delete(&["permissions", &self.vhost, &name]).await?;
        self.http.delete(&["topic-permissions", &self.vhost, &name]).await
    }

    async fn publishers(&self) -> Result<Vec<Publisher>, TransportError> {
        let users: Vec<Permissions> = self.list(&["vhosts", &self.vhost, "permissions"]).await?;
        let topics: Vec<Permissions> =
            self.list(&["vhosts", &self.vhost, "topic-permissions"]).await?;
        let administrator: Value = self.http.get(&["whoami"], None).await?;
        let mut checks = Vec::new();
        for Permissions { user, write, .. } in users {
            // Without a topic permission, a user may publish with any routing key.
            let has_no_key = topics.iter().any(|topic| {
                (topic.user == user && topic.exchange.as_deref() == Some(EVENTS))
                    && matches!(topic.write.as_str(), "" | "^$")
            });
            if may_match(&write, EVENTS) && !has_no_key {
                checks.push(async move {
                    let connected = !self.connections_of(&user).await?.is_empty();
                    Ok::<_, TransportError>(Publisher { user, connected })
                });
            }
        }
        let mut publishers: Vec<_> =
            stream::iter(checks).buffered(CONCURRENCY).try_collect().await?;
        publishers
            .retain(|publisher| publisher.connected || administrator["name"] != publisher.user);
        Ok(publishers)
    }
}

#[async_trait]
impl BrokerAccounts for ManagementApi {
    async fn restrictions(&self, user: &Principal) -> Result<Option<Restrictions>, TransportError> {
        let name = self.user_name(user);
        let (append, consume) = exclusions(&name);
        Ok(self.permissions(&name).await?.map(|permissions| Restrictions {
            deny_append: append.original(&permissions.write).is_some(),
            deny_consume: consume.original(&permissions.read).is_some(),
        }))
    }

    async fn restrict(
        &self,
        user: &Principal,
        restrictions: Restrictions,
    ) -> Result<(), TransportError> {
        let name = self.user_name(user);
        if matches!(user, Principal::Controller { .. }) && restrictions != Restrictions::default() {
            let detail = format!("the controller's user {name} cannot be restricted");
            return Err(self.http.error(ErrorKind::Invalid, detail));
        }
        let Some(current) = self.permissions(&name).await? else {
            let detail = format!("user {name} has no access to the virtual host {:?}", self.vhost);
            return Err(self.http.error(ErrorKind::NotFound, detail));
        };
        let (append, consume) = exclusions(&name);
        let write = append.set(&current.write, restrictions.deny_append);
        let read = consume.set(&current.read, restrictions.deny_consume);
        if write == current.write && read == current.read {
            return Ok(());
        }
        let body = json!({ "configure": current.configure, "write": write, "read": read });
        let release = Release::of_broker(&broker(&self.http.get(&["overview"], CURRENT).await?));
        let will_close = release.is_some_and(Release::disconnects_on_permission_change);
        let closing = if will_close { self.connections(user).await? } else { Vec::new() };
        self.http.put(&["permissions", &self.vhost, &name], &body).await?;
        // The broker responds before it closes them. A frozen client takes longer than this waits.
        if !closing.is_empty() {
            self.wait_until_closed(&name, &closing).await?;
        }
        // Every connection that has cached the old permissions must be listed from now on.
        if restrictions != Restrictions::default() {
            tokio::time::sleep(TRACKING_DELAY).await;
        }
        Ok(())
    }

    async fn connections(&self, user: &Principal) -> Result<Vec<String>, TransportError> {
        self.connections_of(&self.user_name(user)).await
    }

    /// Closes by user, because closing by name fails until a connection appears in the statistics.
    async fn disconnect(&self, user: &Principal) -> Result<(), TransportError> {
        let name = self.user_name(user);
        let open = self.connections_of(&name).await?;
        let path = ["connections", "username", &name];
        for _ in 0..CLOSE_RETRIES {
            // The request fails with status 500 if a connection ends by itself meanwhile, as a
            // client's second one does. It then skips the rest, such as those of a replica.
            match self.http.delete(&path).await {
                Err(error) if error.kind() == ErrorKind::Broker => {}
                result => return result,
            }
            // Repeating it is the last resort, because that also closes the new connections.
            if self.wait_until_closed(&name, &open).await? {
                return Ok(());
            }
        }
        self.http.delete(&path).await
    }

    async fn remove_user(&self, user: &Principal) -> Result<(), TransportError> {
        self.remove_access(user).await?;
        // LavinMQ keeps even a deleted user's connections open, with all their permissions.
        if self.connections(user).await?.is_empty() { Ok(()) } else { self.disconnect(user).await }
    }

    async fn stopped_nodes(&self) -> Result<Vec<String>, TransportError> {
        let stopped = self.nodes().await?.into_iter().filter(|(_, is_running)| !is_running);
        Ok(stopped.map(|(name, _)| name).collect())
    }

    async fn has_resource_alarm(&self) -> Result<bool, TransportError> {
        let nodes: Vec<Value> = self.http.get(&["nodes"], None).await?;
        let mut running = nodes.iter().filter(|node| node["running"] == true);
        Ok(running.any(|node| node["mem_alarm"] == true || node["disk_free_alarm"] == true))
    }

    async fn processes(&self) -> Result<BTreeMap<Principal, Processes>, TransportError> {
        // The number of publishing connections, by user and cutover mark.
        let mut counts = BTreeMap::<_, usize>::new();
        for connection in self.list::<Value>(&["vhosts", &self.vhost, "connections"]).await? {
            let Some(user) = connection["user"].as_str().and_then(Principal::from_amqp_user) else {
                continue;
            };
            let properties = &connection["client_properties"];
            let name = properties["connection_name"].as_str().unwrap_or_default();
            *counts.entry((user, properties["mesh_cutover"] == "true")).or_default() +=
                usize::from(name.ends_with("(publishing)"));
        }
        let mut users = BTreeMap::<_, Processes>::new();
        for ((user, is_marked), count) in counts {
            let Processes { live, restart_only } = users.entry(user).or_default();
            // Other client libraries have no publishing connection, and count as one process.
            *(if is_marked { live } else { restart_only }) = count.max(1);
        }
        Ok(users)
    }

    async fn queue(&self, consumer: &ConsumerRef) -> Result<Option<QueueInfo>, TransportError> {
        let Some(name) = consumer.amqp_queues().into_iter().next() else { return Ok(None) };
        let path = ["queues", &self.vhost, &name];
        let (current, statistics) =
            tokio::try_join!(self.find(&path, CURRENT), self.find(&path, None))?;
        Ok(current.zip(statistics).map(|(current, statistics)| queue_info(&current, &statistics)))
    }

    async fn inventory(&self) -> Result<Inventory, TransportError> {
        let publishers = self.publishers().await?;
        let is_mesh = |name: &str| AmqpExchange::NAMED.iter().any(|named| named.as_str() == name);
        let rows: Vec<Value> = self.list(&["bindings", &self.vhost]).await?;
        let bindings = rows
            .iter()
            .map(|row| Binding {
                source: text(&row["source"]),
                destination: text(&row["destination"]),
                to_exchange: row["destination_type"] == "exchange",
            })
            .filter(|row| is_mesh(&row.source) || (row.to_exchange && is_mesh(&row.destination)));
        let overview: Value = self.http.get(&["overview"], None).await?;
        let broker = broker(&overview);
        let lacks_statistics = overview["disable_stats"] == true;
        Ok(Inventory { broker, publishers, bindings: bindings.collect(), lacks_statistics })
    }

    async fn remains(&self) -> Result<Remains, TransportError> {
        let name = |row: &Value| format!("{}/{}", text(&row["vhost"]), text(&row["name"]));
        let queues: Vec<Value> = self.http.get(&["queues"], None).await?;
        let messages = queues.iter().map(|queue| (name(queue), queue["messages"].as_u64()));
        // Unlike the plugins' own endpoints, the definitions also show links that are not running.
        let definitions = self.definitions().await?;
        let parameters = definitions["parameters"].as_array().into_iter().flatten();
        let links = parameters.filter_map(|row| match row["component"].as_str()? {
            kind @ ("shovel" | "federation-upstream") => Some(format!("{kind} {}", name(row))),
            _ => None,
        });
        Ok(Remains { messages: messages.collect(), links: links.collect() })
    }

    async fn activity(&self) -> Result<Activity, TransportError> {
        let nodes: Vec<Value> = self.http.get(&["nodes"], None).await?;
        let values = |key| nodes.iter().map(move |node| node[key].as_u64());
        let (Some(uptime), Some(connections_created)) =
            (values("uptime").min().flatten(), values("connection_created").sum())
        else {
            let detail = "a node reports no statistics, because it is stopped or has just started";
            return Err(self.http.error(ErrorKind::Disconnected, detail.to_owned()));
        };
        let connections = self.all_connections().await?;
        let connections = connections.into_iter().map(|connection| connection.user).collect();
        Ok(Activity { connections, connections_created, uptime: Duration::from_millis(uptime) })
    }
}

/// Returns the wrappers of a user's `write` and `read` patterns.
fn exclusions(user: &str) -> (Exclusion, Exclusion) {
    // LavinMQ checks the default exchange under the empty name, which a wrapped empty pattern would
    // otherwise match.
    let append = Exclusion::new(&[EVENTS, "amq.default", ""]);
    (append, Exclusion::new(&[&format!("{user}.events"), ""]))
}

/// Returns the product name and version in the broker's overview.
fn broker(overview: &Value) -> String {
    let version = overview.get("lavinmq_version").unwrap_or(&overview["product_version"]);
    format!("{} {}", text(&overview["product_name"]), text(version))
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn queue_info(current: &Value, statistics: &Value) -> QueueInfo {
    // RabbitMQ 3.10 reports the policy only in the statistics.
    let key = "effective_policy_definition";
    let policy = current.get(key).unwrap_or(&statistics[key]);
    let values = |key: &str| [&current["arguments"][key], &policy[key.trim_start_matches("x-")]];
    let limit = |key| values(key).into_iter().filter_map(Value::as_u64).min();
    let count = |key: &str| statistics[key].as_u64().unwrap_or(0);
    let classic = current["type"] == "classic";
    let consumers = statistics["consumer_details"].as_array().into_iter().flatten();
    let users = consumers.filter_map(|consumer| consumer["channel_details"]["user"].as_str());
    QueueInfo {
        // LavinMQ reports no type. Its queues have a delivery limit, but dead-letter at most once.
        classic: classic || current["type"].is_null(),
        // RabbitMQ 4 has a default limit, which it reports separately.
        delivery_limit: limit(AmqpArgument::DELIVERY_LIMIT)
            .or(current["delivery_limit"].as_u64())
            .filter(|limit| !classic && *limit < AmqpArgument::UNLIMITED_DELIVERIES),
        dead_letter_exchange: values(AmqpArgument::DEAD_LETTER_EXCHANGE)
            .into_iter()
            .find_map(|value| value.as_str().map(str::to_owned)),
        max_age: limit(AmqpArgument::TTL).map(Duration::from_millis),
        max_bytes: limit(AmqpArgument::MAX_BYTES),
        messages: count("messages"),
        bytes: statistics["message_bytes"].as_u64().unwrap_or_else(|| count("total_bytes")),
        unacknowledged: count("messages_unacknowledged"),
        subscribers: users.map(str::to_owned).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fence_denies_both_names_of_the_default_exchange_and_is_reversible() {
        let (fence, _) = exclusions("host.n1");
        for pattern in ["", ".*", r"^(?:(?:amq\.default|)|mesh\.rpc)\z"] {
            let fenced = fence.set(pattern, true);
            assert!(!may_match(&fenced, "") && !may_match(&fenced, "amq.default"), "{fenced}");
            assert_eq!(may_match(&fenced, "mesh.rpc"), !pattern.is_empty());
            assert_eq!(fence.set(&fenced, false), pattern);
        }
    }
}
