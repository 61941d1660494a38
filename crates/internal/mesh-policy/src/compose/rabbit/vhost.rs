//! Builds the definitions of one virtual host from its users and topology.

use std::collections::BTreeMap;

use mesh_core::credential::LegacyModules;
use mesh_core::identity::Principal;
use mesh_core::permissions::Permissions;
use mesh_core::subject::{Filter, MAX_SUBJECT_BYTES};
use mesh_core::topology::{
    AmqpArgument, AmqpExchange, AmqpQueue, MeshSubject, StreamName, StreamSpec, Topology,
};
use mesh_manifest::Mesh;
use serde_json::{Map, Value, json};

use super::permissions::AmqpGrants;
use super::{DeclarePolicy, Definitions, PasswordHash, UserPermissions, VhostError};

/// The name of the controller's user, which may declare any resource.
const CONTROLLER_USER: &str = "substrate";

const EVENT_QUEUES: &str = r"^[^.]+\.[^.]+\.events\z";

/// Limits on unconsumed messages in the predeclared queues.
const MESSAGE_TTL_MS: u32 = 30_000;
const MAX_QUEUE_LENGTH: u32 = 1000;

/// A user of a virtual host. `Debug` redacts the password hash.
#[derive(Debug, Clone)]
pub struct VhostUser {
    name: String,
    principal: Principal,
    /// `None` means unrestricted.
    permissions: Option<Permissions>,
    grants: AmqpGrants,
    hash: PasswordHash,
}

impl VhostUser {
    /// Creates a user named after its principal, such as `n1.mail`, `host.n1` or `person.ada`.
    #[must_use]
    pub fn new(principal: Principal, permissions: Permissions, hash: PasswordHash) -> Self {
        let name = principal.amqp_user();
        Self {
            name,
            principal,
            permissions: Some(permissions),
            grants: AmqpGrants::default(),
            hash,
        }
    }

    /// Creates the controller's user, `substrate`, which has full access to the virtual host.
    #[must_use]
    pub fn controller(principal: Principal, hash: PasswordHash) -> Self {
        let name = CONTROLLER_USER.to_owned();
        Self { name, principal, permissions: None, grants: AmqpGrants::default(), hash }
    }

    pub(crate) fn named(self, name: String) -> Self {
        Self { name, ..self }
    }

    /// Adds the permissions that have no equivalent subject: those of ordered and legacy modules.
    #[must_use]
    pub fn with_grants(self, mesh: &Mesh, legacy: &LegacyModules) -> Self {
        Self { grants: AmqpGrants::new(mesh, legacy, &self.principal).unwrap_or_default(), ..self }
    }

    /// Removes all restrictions. Tests use this to confirm that a denial is caused by permissions.
    #[must_use]
    pub fn unrestricted(mut self) -> Self {
        self.permissions = None;
        self
    }

    /// Returns the login name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the user's RabbitMQ permissions.
    fn to_permissions(&self) -> UserPermissions {
        match &self.permissions {
            None => UserPermissions::unrestricted(),
            Some(permissions) => UserPermissions::with_grants(
                &self.name,
                &self.principal,
                permissions,
                DeclarePolicy::Forbidden,
                &self.grants,
            ),
        }
    }

    /// Returns the queues that must be declared on this user's behalf.
    fn queues(&self) -> Result<Vec<AmqpQueue>, VhostError> {
        let Some(permissions) = &self.permissions else { return Ok(Vec::new()) };
        let mut queues =
            Vec::from_iter(self.grants.is_ordered.then(|| AmqpQueue::for_lock(&self.name)));
        for rule in permissions.subscribe.allowed() {
            let subject = rule.filter.as_subject();
            match subject.as_ref().and_then(|subject| MeshSubject::parse(subject).ok()) {
                // Module and tool names contain no wildcards, so the binding key is always valid.
                Some(MeshSubject::Tool { module, tool }) => {
                    queues.extend(AmqpQueue::for_tool(&module, &tool));
                }
                Some(_) => {}
                None if is_core_subscription(&rule.filter) => queues.extend(match &rule.group {
                    None => Some(AmqpQueue::for_subscription(&self.name, &rule.filter)),
                    Some(group) => AmqpQueue::for_group(group, &rule.filter),
                }),
                None => {}
            }
        }
        let is_request = |rule: &Filter| {
            ["mesh.tools.", "mesh.ask."].iter().any(|prefix| rule.as_str().starts_with(prefix))
        };
        if permissions.publish.allowed().iter().any(|rule| is_request(&rule.filter)) {
            queues.extend(AmqpQueue::for_replies(&self.principal).unwrap_or_default());
        }
        match queues.iter().find(|queue| queue.name.len() > MAX_SUBJECT_BYTES) {
            Some(AmqpQueue { name, .. }) => {
                Err(VhostError::QueueNameTooLong { name: name.clone(), found: name.len() })
            }
            None => Ok(queues),
        }
    }
}

/// Returns whether the filter is for core messages, as opposed to an inbox, a delivery subject or
/// another reserved subject.
fn is_core_subscription(filter: &Filter) -> bool {
    !["_INBOX.", "mesh.", "$JS."].iter().any(|prefix| filter.as_str().starts_with(prefix))
}

/// A builder for the definitions of a virtual host. The result does not depend on the order in
/// which users are added.
#[derive(Debug, Clone)]
pub struct VhostBuilder {
    name: String,
    users: BTreeMap<String, VhostUser>,
    /// The queues and their arguments, by name.
    queues: BTreeMap<String, (AmqpQueue, Value)>,
    delivery_limit: Option<u64>,
    events: Option<StreamSpec>,
    description: String,
}

impl VhostBuilder {
    /// Creates a builder for an empty virtual host.
    ///
    /// # Errors
    /// Returns [`VhostError::InvalidName`] if `name` is not a valid virtual host name.
    pub fn new(name: &str) -> Result<Self, VhostError> {
        if name.is_empty() || name.len() > 255 || name.chars().any(char::is_control) {
            return Err(VhostError::InvalidName(name.to_owned()));
        }
        Ok(Self {
            name: name.to_owned(),
            users: BTreeMap::new(),
            queues: BTreeMap::new(),
            delivery_limit: None,
            events: None,
            description: String::new(),
        })
    }

    /// Lists the legacy modules in the description of the virtual host.
    pub(crate) fn describe(self, legacy: &LegacyModules) -> Self {
        let description =
            if legacy.is_empty() { String::new() } else { format!("legacy: {legacy}") };
        Self { description, ..self }
    }

    /// Adds a user, with the queues for its requests, replies and subscriptions.
    ///
    /// # Errors
    /// Fails if the user name is already in use or one of the queue names is too long.
    pub fn user(mut self, user: VhostUser) -> Result<Self, VhostError> {
        if self.users.contains_key(user.name()) {
            return Err(VhostError::DuplicateUser(user.name));
        }
        for queue in user.queues()? {
            self.queues.insert(queue.name.clone(), (queue, json!({})));
        }
        if user.grants.is_ordered {
            let election = AmqpQueue::for_election(&user.name);
            let arguments = json!({ AmqpArgument::TYPE: "quorum" });
            self.queues.insert(election.name.clone(), (election, arguments));
        }
        self.users.insert(user.name.clone(), user);
        Ok(self)
    }

    /// Adds the durable queues of a topology. They get the same arguments that the controller uses,
    /// so asserting the topology afterwards reports no drift.
    ///
    /// # Errors
    /// Returns [`VhostError::Topology`] if the topology cannot be represented on AMQP.
    pub fn topology(mut self, topology: &Topology) -> Result<Self, VhostError> {
        self.events = topology.stream(StreamName::Events).cloned();
        for durable in topology.amqp_queues()? {
            if let Some(AmqpArgument::Number(limit)) =
                durable.arguments.get(AmqpArgument::DELIVERY_LIMIT)
                && *limit != AmqpArgument::UNLIMITED_DELIVERIES
            {
                self.delivery_limit =
                    Some(self.delivery_limit.map_or(*limit, |other| other.max(*limit)));
            }
            let arguments: Map<String, Value> = durable
                .arguments
                .iter()
                .map(|(name, value)| ((*name).to_owned(), argument_to_json(*value)))
                .collect();
            self.queues
                .insert(durable.queue.name.clone(), (durable.queue, Value::Object(arguments)));
        }
        Ok(self)
    }

    /// Returns the definitions of the virtual host.
    #[must_use]
    pub fn definitions(&self) -> Definitions {
        let vhost = self.name.as_str();
        let mut definitions = Definitions::new().mesh_vhost(vhost, &self.description);
        for exchange in AmqpExchange::NAMED {
            definitions = definitions.exchange(vhost, exchange.as_str(), "topic");
        }
        for user in self.users.values() {
            definitions = definitions.user(&user.name, &user.hash, "").permissions(
                vhost,
                &user.name,
                &user.to_permissions(),
            );
        }
        for (queue, arguments) in self.queues.values() {
            definitions = definitions.queue(vhost, &queue.name, arguments);
            for (exchange, key) in &queue.bindings {
                let exchange = exchange.as_str();
                definitions = definitions.binding(vhost, exchange, &queue.name, key.as_str());
            }
        }
        self.add_policies(definitions)
    }

    /// Adds the policies that bound the request, reply and subscription queues.
    ///
    /// The limits of durable queues are repeated as policies, because an import does not change the
    /// arguments of an existing queue, whereas a policy still applies to it.
    fn add_policies(&self, definitions: Definitions) -> Definitions {
        let vhost = self.name.as_str();
        let request_policy = json!({ "message-ttl": MESSAGE_TTL_MS });
        let reply_policy = json!({ "message-ttl": MESSAGE_TTL_MS, "max-length": MAX_QUEUE_LENGTH });
        // Matches only predeclared queues. A queue that a subscriber declares for itself needs no
        // limit, because that subscriber is connected and consuming from it.
        let provisioned_pattern = r"^live\.[^.]+\.[^.]+\.";
        let subscription_policy =
            json!({ "message-ttl": MESSAGE_TTL_MS, "max-length": 100 * MAX_QUEUE_LENGTH });
        let mut definitions = definitions
            .policy(vhost, "mesh-serve", r"^serve\.", &request_policy)
            .policy(vhost, "mesh-reply", r"^(?:reply\.|amq\.gen-)", &reply_policy)
            .policy(vhost, "mesh-live", provisioned_pattern, &subscription_policy);
        if let Some(events) = &self.events {
            // RabbitMQ skips the `mesh-events` policy for a classic queue, which has no delivery limit.
            let mut limits = json!({
                "dead-letter-exchange": AmqpExchange::EventsDead.as_str(),
                "max-length-bytes": events.max_bytes,
                "overflow": "reject-publish",
            });
            if let Some(age) = events.max_age {
                limits["message-ttl"] = json!(age.as_millis());
            }
            definitions =
                definitions.fallback_policy(vhost, "mesh-classic-events", EVENT_QUEUES, &limits);
        }
        let Some(limit) = self.delivery_limit else { return definitions };
        let event_policy = json!({
            "delivery-limit": limit,
            "dead-letter-exchange": AmqpExchange::EventsDead.as_str(),
            // The default strategy can lose a dead letter, and this one requires `reject-publish`.
            "dead-letter-strategy": "at-least-once",
            "overflow": "reject-publish",
        });
        let declaration_policy = json!({ "max-length": 1, "overflow": "drop-head" });
        definitions.policy(vhost, "mesh-events", EVENT_QUEUES, &event_policy).policy(
            vhost,
            "mesh-node",
            r"^node\.[^.]+\z",
            &declaration_policy,
        )
    }
}

fn argument_to_json(value: AmqpArgument) -> Value {
    match value {
        AmqpArgument::Text(text) => text.into(),
        AmqpArgument::Number(number) => number.into(),
        AmqpArgument::Flag(flag) => flag.into(),
    }
}
