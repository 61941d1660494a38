//! Translation of subject permissions into RabbitMQ permission patterns.

use std::collections::BTreeMap;

use mesh_core::credential::LegacyModules;
use mesh_core::event::EventPattern;
use mesh_core::identity::Principal;
use mesh_core::name::ConsumerName;
use mesh_core::permissions::{Permissions, Rule, Rules};
use mesh_core::subject::Filter;
use mesh_core::topology::{AmqpExchange, AmqpQueue, ConsumerRef, Inbox, StreamName};
use mesh_manifest::Mesh;

use super::pattern::{Alternation, escape_regex, key_pattern};

#[cfg(test)]
mod tests;

/// Matches the queue names that RabbitMQ generates, and no binding key with a wildcard.
const SERVER_NAMED: &str = r"amq\.gen\-[A-Za-z0-9_-]+";

/// The permissions that a module needs only on AMQP, for ordering and legacy modules (protocol §7).
#[derive(Debug, Clone, Default)]
pub(super) struct AmqpGrants {
    /// The queues that the module declares: an exchange, and patterns for a name and a binding key.
    queues: Vec<(AmqpExchange, String, String)>,
    /// Whether the module replies to server-named queues.
    has_legacy_callers: bool,
    /// Whether the module has a lock and an election queue.
    pub(super) is_ordered: bool,
}

impl AmqpGrants {
    pub(super) fn new(mesh: &Mesh, legacy: &LegacyModules, principal: &Principal) -> Option<Self> {
        let Principal::Module { node, module } = principal else { return None };
        let manifest = &mesh.module(module)?.manifest;
        let has_legacy_callers = !manifest.tools.is_empty()
            && match legacy {
                LegacyModules::All => true,
                LegacyModules::Listed(names) => names
                    .iter()
                    .filter_map(|name| mesh.module(name))
                    .any(|caller| caller.manifest.calls.iter().any(|tool| tool.module == *module)),
            };
        let mut queues = Vec::new();
        if legacy.contains(module) {
            let events = escape_regex(&format!("{node}.{module}.events"));
            for filter in EventPattern::minimal_filters(&manifest.consumes) {
                // A module that consumes every event may bind with a lone `#`.
                let filter = if filter.as_str() == "*.>" { ">" } else { filter.as_str() };
                queues.push((AmqpExchange::Events, events.clone(), key_pattern(filter)));
            }
            let tools = manifest.tools.iter();
            let tools = tools.map(|tool| escape_regex(&format!("serve.{module}.{}", tool.name)));
            let replies = (!manifest.calls.is_empty()).then(|| SERVER_NAMED.to_owned());
            queues.extend(tools.chain(replies).map(|name| (AmqpExchange::Rpc, name.clone(), name)));
        }
        Some(Self { queues, has_legacy_callers, is_ordered: manifest.delivery.ordered })
    }
}

/// Whether a user may declare its own queues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeclarePolicy {
    /// The user may not declare anything, so its queues are declared in advance. Mesh users have
    /// this policy, because permission to declare a queue also lets a user declare an exchange of
    /// that name. By binding that exchange to another, the user could bypass its publish
    /// permissions.
    Forbidden,
    /// The user may declare the queues for its subscriptions, its replies and the tools that it
    /// serves.
    OwnQueues,
}

/// A user's permissions in one virtual host, as regular expressions. An empty pattern matches
/// nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct UserPermissions {
    /// The queues and exchanges that the user may declare and delete.
    pub configure: String,
    /// The exchanges that the user may publish to, and the queues of the tools that it may call.
    pub write: String,
    /// The queues that the user may consume from.
    pub read: String,
    /// The permissions for each topic exchange. An exchange without an entry allows all routing
    /// keys.
    pub topics: Vec<TopicPermissions>,
}

/// The routing keys that a user may use on one topic exchange.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicPermissions {
    /// The exchange's name.
    pub exchange: &'static str,
    /// The routing keys that the user may publish with.
    pub write: String,
    /// The routing keys that the user may bind a queue with.
    pub read: String,
}

impl UserPermissions {
    /// Creates permissions from these patterns, without topic permissions.
    #[must_use]
    pub fn new(
        configure: impl Into<String>,
        write: impl Into<String>,
        read: impl Into<String>,
    ) -> Self {
        let configure = configure.into();
        let write = write.into();
        let read = read.into();
        Self { configure, write, read, topics: Vec::new() }
    }

    /// Returns full access, which the controller needs to declare queues for other users.
    #[must_use]
    pub fn unrestricted() -> Self {
        let all = || ".*".to_owned();
        let topic = |exchange: AmqpExchange| TopicPermissions {
            exchange: exchange.as_str(),
            write: all(),
            read: all(),
        };
        let topics = AmqpExchange::NAMED.map(topic).into();
        Self { configure: all(), write: all(), read: all(), topics }
    }

    /// Translates the subject permissions of `principal`, whose RabbitMQ user name is `user`.
    #[must_use]
    pub fn from_permissions(
        user: &str,
        principal: &Principal,
        permissions: &Permissions,
        declare_policy: DeclarePolicy,
    ) -> Self {
        Self::with_grants(user, principal, permissions, declare_policy, &AmqpGrants::default())
    }

    pub(super) fn with_grants(
        user: &str,
        principal: &Principal,
        permissions: &Permissions,
        declare_policy: DeclarePolicy,
        grants: &AmqpGrants,
    ) -> Self {
        let mut builder = PermissionsBuilder::new(user, declare_policy);
        for (exchange, queue, keys) in &grants.queues {
            builder.allow_declare(*exchange, queue, keys);
        }
        if grants.is_ordered {
            builder.read.add(escape_regex(&AmqpQueue::for_lock(user).name));
            builder.read.add(escape_regex(&AmqpQueue::for_election(user).name));
        }
        if grants.has_legacy_callers {
            builder.topic_patterns(AmqpExchange::Rpc).write.add(SERVER_NAMED);
        }
        for filter in allowed_filters(&permissions.publish) {
            // Skip subjects in the user's own inbox. Only the NATS adapter publishes to them, to
            // send itself echo messages.
            if !Inbox::for_principal(principal).filter().contains(filter) {
                builder.allow_publish(filter);
            }
        }
        for filter in permissions.publish.denied() {
            if let Route::Exchange(exchange, key) = Route::from_filter(filter) {
                builder.topic_patterns(exchange).write_denied.add(key_pattern(&key));
            }
        }
        for rule in permissions.subscribe.allowed() {
            builder.allow_subscribe(rule);
        }
        for filter in permissions.subscribe.denied() {
            if let Route::Exchange(exchange, key) = Route::from_filter(filter) {
                builder.topic_patterns(exchange).read_denied.add(key_pattern(&key));
            }
        }
        builder.build()
    }
}

/// The AMQP equivalent of a subject filter.
enum Route {
    /// An exchange and a filter over its routing keys.
    Exchange(AmqpExchange, String),
    /// An inbox, which maps to reply queues.
    Replies,
    /// A durable consumer's queues.
    ConsumerQueues(ConsumerRef),
    /// A subject that has no AMQP equivalent.
    Unmapped,
}

impl Route {
    fn from_filter(filter: &Filter) -> Self {
        let text = filter.as_str();
        let tokens: Vec<&str> = text.split('.').collect();
        let rest = |prefix: &str| text.strip_prefix(prefix).unwrap_or_default().to_owned();
        match tokens.as_slice() {
            ["mesh", "events", "dead"] => Self::Exchange(AmqpExchange::EventsDead, "dead".into()),
            ["mesh", "events", ..] => Self::Exchange(AmqpExchange::Events, rest("mesh.events.")),
            ["mesh", "replay", ..] => Self::Exchange(AmqpExchange::Events, rest("mesh.")),
            ["mesh", "tools", ..] => {
                Self::Exchange(AmqpExchange::Rpc, format!("serve.{}", rest("mesh.tools.")))
            }
            ["mesh", "ask", ..] => Self::Exchange(AmqpExchange::Rpc, rest("mesh.")),
            ["mesh", "control", node, "alive"] => {
                Self::Exchange(AmqpExchange::Alive, (*node).to_owned())
            }
            ["mesh", "control" | "node" | "build", ..] => {
                Self::Exchange(AmqpExchange::Default, String::new())
            }
            ["mesh", "deliver", stream, consumer, ..] => {
                let stream = StreamName::from_name(stream);
                match stream.zip(ConsumerName::new(*consumer).ok()) {
                    Some((stream, consumer)) => {
                        Self::ConsumerQueues(ConsumerRef::new(stream, consumer))
                    }
                    None => Self::Unmapped,
                }
            }
            ["_INBOX", ..] => Self::Replies,
            ["$JS", ..] | ["mesh", "failed" | "info", _] => Self::Unmapped,
            // Granting these would make RabbitMQ disconnect every user when a target is named.
            ["mesh", "cutover", ..] => Self::Unmapped,
            _ => Self::Exchange(AmqpExchange::Live, text.to_owned()),
        }
    }
}

#[derive(Default)]
struct TopicPatterns {
    write: Alternation,
    read: Alternation,
    write_denied: Alternation,
    read_denied: Alternation,
}

struct PermissionsBuilder {
    user: String,
    declare_policy: DeclarePolicy,
    configure: Alternation,
    write: Alternation,
    read: Alternation,
    topics: BTreeMap<&'static str, TopicPatterns>,
}

impl PermissionsBuilder {
    fn new(user: &str, declare_policy: DeclarePolicy) -> Self {
        // Every exchange needs an entry, because a missing one allows all routing keys.
        let topics =
            AmqpExchange::NAMED.map(|exchange| (exchange.as_str(), TopicPatterns::default()));
        Self {
            user: user.to_owned(),
            declare_policy,
            configure: Alternation::default(),
            write: Alternation::default(),
            read: Alternation::default(),
            topics: topics.into(),
        }
    }

    fn topic_patterns(&mut self, exchange: AmqpExchange) -> &mut TopicPatterns {
        self.topics.entry(exchange.as_str()).or_default()
    }

    fn allow_publish(&mut self, filter: &Filter) {
        match Route::from_filter(filter) {
            // RabbitMQ checks the name `amq.default`, and LavinMQ the empty name.
            Route::Exchange(AmqpExchange::Default, _) => self.write.add(r"(?:amq\.default|)"),
            Route::Exchange(exchange, key) => {
                self.write.add(escape_regex(exchange.as_str()));
                self.topic_patterns(exchange).write.add(key_pattern(&key));
                // A caller looks the tool's queue up, which needs some permission on it. `write`
                // allows nothing else without `read` on an exchange, whereas `read` would let the
                // caller take the requests of others.
                if exchange == AmqpExchange::Rpc && key.starts_with("serve.") {
                    self.write.add(key_pattern(&key));
                }
            }
            Route::Replies => {
                self.write.add(escape_regex(AmqpExchange::Rpc.as_str()));
                let reply_keys = match self.declare_policy {
                    // A mesh user's name has exactly two tokens.
                    DeclarePolicy::Forbidden => reply_queues(r"[a-z0-9-]+\.[a-z0-9-]+"),
                    DeclarePolicy::OwnQueues => r"reply\..+".to_owned(),
                };
                self.topic_patterns(AmqpExchange::Rpc).write.add(reply_keys);
            }
            Route::ConsumerQueues(_) | Route::Unmapped => {}
        }
    }

    fn allow_subscribe(&mut self, rule: &Rule) {
        let filter = &rule.filter;
        let user = escape_regex(&self.user);
        match Route::from_filter(filter) {
            Route::Exchange(AmqpExchange::Default, _) | Route::Unmapped => {}
            Route::Exchange(AmqpExchange::Rpc, key) => {
                let queue = key_pattern(&key);
                self.allow_consume(AmqpExchange::Rpc, &queue, &queue, &queue);
            }
            Route::Exchange(exchange, key) => {
                let (provisioned, own) = match &rule.group {
                    None => {
                        let queue = AmqpQueue::for_subscription(&self.user, filter);
                        (escape_regex(&queue.name), format!(r"live\.{user}\..+"))
                    }
                    Some(group) => {
                        // A queue whose name would be too long cannot exist, so nothing is granted.
                        let Some(queue) = AmqpQueue::for_group(group, filter) else { return };
                        (escape_regex(&queue.name), escape_regex(&queue.name))
                    }
                };
                self.allow_consume(exchange, &provisioned, &own, &key_pattern(&key));
            }
            Route::Replies => {
                let own = format!(r"reply\.{user}(?:\..+)?");
                self.allow_consume(AmqpExchange::Rpc, &reply_queues(&user), &own, &own);
            }
            Route::ConsumerQueues(consumer) => {
                for queue in consumer.amqp_queues() {
                    self.read.add(escape_regex(&queue));
                }
            }
        }
    }

    /// Allows consuming from the predeclared queue that matches `provisioned`. If the user declares
    /// its own queues, allows it instead to declare and consume from queues that match `own`, and
    /// to bind them with routing keys that match `keys`.
    fn allow_consume(&mut self, exchange: AmqpExchange, provisioned: &str, own: &str, keys: &str) {
        match self.declare_policy {
            DeclarePolicy::Forbidden => self.read.add(provisioned),
            DeclarePolicy::OwnQueues => self.allow_declare(exchange, own, keys),
        }
    }

    fn allow_declare(&mut self, exchange: AmqpExchange, queues: &str, keys: &str) {
        for permission in [&mut self.configure, &mut self.write, &mut self.read] {
            permission.add(queues);
        }
        self.read.add(escape_regex(exchange.as_str()));
        self.topic_patterns(exchange).read.add(keys);
    }

    fn build(self) -> UserPermissions {
        let no_exceptions = Alternation::default();
        let [configure, write, read] = [&self.configure, &self.write, &self.read]
            .map(|alternation| alternation.to_pattern(&no_exceptions));
        let topics = self.topics.into_iter().map(|(exchange, keys)| {
            let TopicPatterns { write, read, write_denied, read_denied } = keys;
            TopicPermissions {
                exchange,
                write: write.to_pattern(&write_denied),
                read: read.to_pattern(&read_denied),
            }
        });
        UserPermissions { configure, write, read, topics: topics.collect() }
    }
}

/// Returns a pattern for the provisioned reply queues of the users that match `users`.
fn reply_queues(users: &str) -> String {
    format!(r"reply\.{users}(?:\.[2-{}])?", AmqpQueue::REPLY_QUEUES)
}

fn allowed_filters(rules: &Rules) -> impl Iterator<Item = &Filter> {
    rules.allowed().iter().map(|rule| &rule.filter)
}
