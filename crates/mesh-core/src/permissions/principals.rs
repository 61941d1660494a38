//! The permissions of each kind of principal, including gateways and realm components.

use super::{AnnotatedPermissions, Permissions, ReplyMode, Rule, Rules};
use crate::identity::Principal;
use crate::mx::{MailboxKind, MxPath, Shard, Topic, TopicError};
use crate::name::{
    ConsumerName, EventName, InstanceName, ModuleName, NodeName, PersonName, RealmName, TokenId,
    ToolName,
};
use crate::port::QueueGroup;
use crate::store::BucketName;
use crate::subject::{Filter, SubjectError};
use crate::topology::{BucketAddress, Inbox};

/// The parts of a manifest that determine a module's permissions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ModuleGrants {
    /// The events that the module emits.
    pub emits: Vec<EventName>,
    /// Whether the module consumes events.
    pub consumes: bool,
    /// The consumer from which the module reads, if it is not `<node>_<module>`.
    pub consumer: Option<ConsumerName>,
    /// Whether the module is in the NATS account that holds the streams.
    pub in_stream_account: bool,
    /// The tools that the module calls.
    pub calls: Vec<(ModuleName, ToolName)>,
    /// The tools that the module serves.
    pub tools: Vec<ToolName>,
    /// Whether the module is a provider and so serves the provisioning tools.
    pub provides: bool,
}

/// The tools that a person may call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PersonGrants {
    /// All tools except the provisioning tools.
    Administrator,
    /// Only the listed tools.
    Tools(Vec<(ModuleName, ToolName)>),
}

#[doc(hidden)]
impl Permissions {
    /// Returns the permissions of [`AnnotatedPermissions::for_module`] with [`ReplyMode::Scoped`].
    ///
    /// # Errors
    /// Returns `TooLong` if a subject built from the names would exceed the maximum subject length.
    pub fn for_module(
        node: &NodeName,
        module: &ModuleName,
        grants: &ModuleGrants,
    ) -> Result<Self, SubjectError> {
        let annotated = AnnotatedPermissions::for_module(node, module, grants, ReplyMode::Scoped)?;
        Ok(annotated.permissions())
    }

    /// Returns the permissions of [`AnnotatedPermissions::for_host`].
    ///
    /// # Errors
    /// Returns `TooLong` if a subject built from the names would exceed the maximum subject length.
    pub fn for_host(node: &NodeName) -> Result<Self, SubjectError> {
        Ok(AnnotatedPermissions::for_host(node)?.permissions())
    }

    /// Returns the permissions of [`AnnotatedPermissions::for_builder`].
    ///
    /// # Errors
    /// Returns `TooLong` if a subject built from the names would exceed the maximum subject length.
    pub fn for_builder(node: &NodeName) -> Result<Self, SubjectError> {
        Ok(AnnotatedPermissions::for_builder(node)?.permissions())
    }

    /// Returns the permissions of [`AnnotatedPermissions::for_person`].
    ///
    /// # Errors
    /// Returns `TooLong` if a subject built from the names would exceed the maximum subject length.
    pub fn for_person(name: &PersonName, grants: &PersonGrants) -> Result<Self, SubjectError> {
        Ok(AnnotatedPermissions::for_person(name, grants)?.permissions())
    }

    /// Returns the permissions of [`AnnotatedPermissions::for_enrolment`].
    #[must_use]
    pub fn for_enrolment(token: &TokenId) -> Self {
        AnnotatedPermissions::for_enrolment(token).permissions()
    }

    /// Returns the permissions of [`AnnotatedPermissions::for_controller`].
    #[must_use]
    pub fn for_controller() -> Self {
        AnnotatedPermissions::for_controller().permissions()
    }

    /// Returns the permissions of [`AnnotatedPermissions::for_controller_bus`].
    #[must_use]
    pub fn for_controller_bus() -> Self {
        AnnotatedPermissions::for_controller_bus().permissions()
    }

    /// Returns the permissions of [`AnnotatedPermissions::for_controller_edge`].
    #[must_use]
    pub fn for_controller_edge() -> Self {
        AnnotatedPermissions::for_controller_edge().permissions()
    }
}

impl Permissions {
    /// Lets a gateway subscribe to its realm's backbone mailboxes and publish to those of its
    /// `peers`.
    #[must_use]
    pub fn for_gateway(
        name: &InstanceName,
        realm: &RealmName,
        kinds: &[MailboxKind],
        peers: &[(RealmName, MailboxKind)],
    ) -> Self {
        Self::for_backbone(name, realm, kinds, peers, None)
    }

    /// Like [`for_gateway`](Self::for_gateway), but allows subscribing only in `group`.
    #[must_use]
    pub fn for_shared_gateway(
        name: &InstanceName,
        realm: &RealmName,
        kinds: &[MailboxKind],
        peers: &[(RealmName, MailboxKind)],
        group: &QueueGroup,
    ) -> Self {
        Self::for_backbone(name, realm, kinds, peers, Some(group))
    }

    fn for_backbone(
        name: &InstanceName,
        realm: &RealmName,
        kinds: &[MailboxKind],
        peers: &[(RealmName, MailboxKind)],
        group: Option<&QueueGroup>,
    ) -> Self {
        let inbox = Inbox::for_principal(&Principal::Gateway { name: name.clone() });
        let own_mailboxes = kinds
            .iter()
            .map(|kind| Rule { filter: kind.subject(realm).into(), group: group.cloned() });
        let peer_mailboxes = peers.iter().map(|(peer, kind)| Filter::from(kind.subject(peer)));
        Self {
            publish: Rules::allow([inbox.echo_filter()]).with_allowed(peer_mailboxes),
            subscribe: Rules::allow([inbox.filter()]).with_allowed(own_mailboxes),
            responses: None,
        }
    }

    /// Lets a gateway write, read and watch its realm's state buckets (protocol §8). Put the
    /// buckets in a separate NATS account: a user who can publish to a stream chooses the reply
    /// address, and so can make the server send the publish acknowledgement to any subject in that
    /// account.
    ///
    /// The gateway cannot manage buckets, create consumers or use direct gets. The server therefore
    /// sends only its own JSON responses to a reply address, never a raw value that the gateway
    /// stored.
    #[must_use]
    pub fn for_gateway_state(name: &InstanceName, buckets: &[BucketName]) -> Self {
        let inbox = Inbox::for_principal(&Principal::Gateway { name: name.clone() });
        let mut publish = vec![inbox.echo_filter()];
        let mut subscribe = vec![inbox.filter()];
        for bucket in buckets.iter().cloned().map(BucketAddress::new) {
            publish.extend([
                bucket.entries(),
                bucket.info_subject().into(),
                bucket.get_subject().into(),
            ]);
            subscribe.push(bucket.changes());
        }
        Self { publish: Rules::allow(publish), subscribe: Rules::allow(subscribe), responses: None }
    }

    /// Like [`for_gateway_state`](Self::for_gateway_state), but also allows creating the buckets.
    ///
    /// An existing bucket still cannot be changed. The creator chooses a missing bucket's settings,
    /// so limit the account's streams and storage.
    #[must_use]
    pub fn for_gateway_state_creator(name: &InstanceName, buckets: &[BucketName]) -> Self {
        let create = |bucket| Filter::from(BucketAddress::new(bucket).create_subject());
        let publish = Rules::allow(buckets.iter().cloned().map(create));
        Self::for_gateway_state(name, buckets).merge(Self { publish, ..Self::default() })
    }

    /// Lets an administrator create and inspect a realm's state buckets.
    #[must_use]
    pub fn for_state_administrator(name: &InstanceName, buckets: &[BucketName]) -> Self {
        let inbox = Inbox::for_principal(&Principal::Controller { name: name.clone() });
        let mut publish = vec![inbox.echo_filter()];
        for bucket in buckets.iter().cloned().map(BucketAddress::new) {
            publish.extend([bucket.create_subject().into(), bucket.info_subject().into()]);
        }
        Self {
            publish: Rules::allow(publish),
            subscribe: Rules::allow([inbox.filter()]),
            responses: None,
        }
    }
}

/// The exact paths that a component or gateway uses on a realm's internal bus.
///
/// For a gateway, `calls` lists the commands that other realms may call, `emits` the paths on which
/// events from other realms are published, and `subscribes` the local events that other realms may
/// lease. The bus rejects all other paths.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RealmGrants {
    /// Commands to serve in the queue group `serve`.
    pub accepts: Vec<MxPath<'static>>,
    /// Commands to call.
    pub calls: Vec<MxPath<'static>>,
    /// Events to publish.
    pub emits: Vec<MxPath<'static>>,
    /// Events to subscribe to.
    pub subscribes: Vec<MxPath<'static>>,
    /// Whether to receive remote events on `watch.<random>.emits.*`.
    pub watches: bool,
    /// Whether to publish remote events to watchers, as a gateway does.
    pub serves_watches: bool,
}

impl Permissions {
    /// Returns permissions on the internal bus of `realm`, which must not be shared with other
    /// realms.
    ///
    /// A principal that calls commands may subscribe to all reply topics, `mx/1/<realm>/_reply.*`,
    /// and one that serves commands may publish to them. Only the 128 random bits in each topic
    /// separate one component's replies from another's.
    ///
    /// # Errors
    /// Returns [`TopicError::TooLong`] if the realm and a path together exceed the subject length.
    pub fn for_realm(
        principal: &Principal,
        realm: &RealmName,
        grants: &RealmGrants,
    ) -> Result<Self, TopicError> {
        let topics = |paths: &[MxPath<'static>]| -> Result<Vec<Filter>, TopicError> {
            paths.iter().map(|path| Ok(Topic::internal(realm, path)?.into())).collect()
        };
        let accepts = topics(&grants.accepts)?;
        let calls = topics(&grants.calls)?;
        let emits = topics(&grants.emits)?;
        let subscribes = topics(&grants.subscribes)?;
        let serve = |filter| Rule { filter, group: Some(QueueGroup::serve()) };
        let replies = Topic::internal_replies(realm);
        let watch_topics = Topic::internal_watches(realm);
        let inbox = Inbox::for_principal(principal);
        let sends_replies = (!accepts.is_empty()).then(|| replies.clone());
        let receives_replies = (!calls.is_empty()).then_some(replies);
        Ok(Self {
            publish: Rules::allow([inbox.echo_filter()])
                .with_allowed(calls)
                .with_allowed(emits)
                .with_allowed(grants.serves_watches.then(|| watch_topics.clone()))
                .with_allowed(sends_replies),
            subscribe: Rules::allow([inbox.filter()])
                .with_allowed(accepts.into_iter().map(serve))
                .with_allowed(subscribes)
                .with_allowed(grants.watches.then_some(watch_topics))
                .with_allowed(receives_replies.map(Rule::from)),
            responses: None,
        })
    }

    /// Returns a gateway's permissions on the internal bus. They cover the paths in `open`, the
    /// gateway's own commands, replies forwarded between gateway replicas, and the topics for
    /// watched remote events. Only `calls`, `emits` and `subscribes` of `open` are used.
    ///
    /// # Errors
    /// Returns the errors of [`for_realm`](Self::for_realm).
    pub fn for_realm_gateway(
        name: &InstanceName,
        realm: &RealmName,
        open: &RealmGrants,
    ) -> Result<Self, TopicError> {
        let principal = Principal::Gateway { name: name.clone() };
        let open = RealmGrants { accepts: Vec::new(), watches: false, ..open.clone() };
        let open_paths = Self::for_realm(&principal, realm, &open)?;
        let replies = Topic::internal_replies(realm);
        let watch_topics = Topic::internal_watches(realm);
        let replicas = Filter::from(Topic::replica_replies(realm));
        let commands = Topic::gateway_commands(realm);
        let serve = |filter| Rule { filter, group: Some(QueueGroup::serve()) };
        let built_in = Self {
            publish: Rules::allow([replies.clone(), watch_topics.clone(), replicas.clone()])
                .with_allowed(commands.clone()),
            subscribe: Rules::allow([replies, watch_topics, replicas])
                .with_allowed(commands.map(serve)),
            responses: None,
        };
        Ok(open_paths.merge(built_in))
    }

    /// Lets an operator use the gateways' admin API on the internal bus, and nothing else.
    #[must_use]
    pub fn for_realm_operator(name: &PersonName, realm: &RealmName) -> Self {
        let inbox = Inbox::for_principal(&Principal::Person { name: name.clone() });
        let [_, _, admin_api] = Topic::gateway_commands(realm);
        Self {
            publish: Rules::allow([inbox.echo_filter(), admin_api]),
            subscribe: Rules::allow([
                inbox.filter(),
                Topic::internal_replies(realm),
                Topic::internal_watches(realm),
            ]),
            responses: None,
        }
    }

    /// Lets a router subscribe to its route inbox and publish to it, to its neighbours' inboxes and to
    /// its realm's mailbox (protocol §8). Routers trust every message in the inbox, so grant
    /// publishing there only to neighbours and the realm's gateway.
    #[must_use]
    pub fn for_router(name: &InstanceName, realm: &RealmName, neighbours: &[RealmName]) -> Self {
        let inbox = Inbox::for_principal(&Principal::Gateway { name: name.clone() });
        let route = |realm| Filter::from(Topic::route_inbox(realm, Shard::default()));
        let mailbox = Filter::from(MailboxKind::default().subject(realm));
        let publish = [inbox.echo_filter(), mailbox, route(realm)];
        // A realm's routers share the load.
        let route_inbox = Rule { filter: route(realm), group: Some(QueueGroup::serve()) };
        Self {
            publish: Rules::allow(publish).with_allowed(neighbours.iter().map(route)),
            subscribe: Rules::allow([Rule::from(inbox.filter()), route_inbox]),
            responses: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::subject::Subject;

    fn path(text: &str) -> MxPath<'static> {
        text.parse().unwrap()
    }

    fn subject(text: &str) -> Subject {
        Subject::new(text).unwrap()
    }

    fn gateway() -> Principal {
        Principal::Gateway { name: "g1".parse().unwrap() }
    }

    #[test]
    fn component_receives_commands_and_can_reply() {
        let grants = RealmGrants {
            accepts: vec![path("greeter.accepts.greet")],
            emits: vec![path("greeter.emits.greeted")],
            ..RealmGrants::default()
        };
        let greeter =
            Principal::Module { node: "n1".parse().unwrap(), module: "greeter".parse().unwrap() };
        let permissions =
            Permissions::for_realm(&greeter, &"acme.com".parse().unwrap(), &grants).unwrap();
        let accepts = Filter::new("mx/1/acme.com/greeter.accepts.greet").unwrap();
        assert!(permissions.subscribe.permits_filter(&accepts, Some(&QueueGroup::serve())));
        assert!(
            !permissions.subscribe.permits_filter(&accepts, None),
            "the queue group is required"
        );
        let reply = "mx/1/acme.com/_reply.00112233445566778899aabbccddeeff";
        assert!(permissions.publish.permits(&subject(reply)));
        assert!(permissions.publish.permits(&subject("mx/1/acme.com/greeter.emits.greeted")));
        for other in ["mx/1/acme.com/greeter.accepts.greet", "mx/1/acme.com/shop.emits.sold"] {
            assert!(!permissions.publish.permits(&subject(other)), "{other}");
        }
        for other in [reply, "mx/1/acme.com/shop.accepts.buy", "mx/1/other/greeter.accepts.greet"] {
            assert!(
                !permissions.subscribe.permits_filter(&Filter::new(other).unwrap(), None),
                "{other}"
            );
        }
    }

    #[test]
    fn internal_gateway_reaches_only_open_paths() {
        let grants =
            RealmGrants { calls: vec![path("greeter.accepts.greet")], ..RealmGrants::default() };
        let permissions =
            Permissions::for_realm(&gateway(), &"acme.com".parse().unwrap(), &grants).unwrap();
        assert!(permissions.publish.permits(&subject("mx/1/acme.com/greeter.accepts.greet")));
        assert!(!permissions.publish.permits(&subject("mx/1/acme.com/greeter.accepts.delete")));
        let replies = Filter::new("mx/1/acme.com/_reply.*").unwrap();
        assert!(permissions.subscribe.permits_filter(&replies, None));
        assert!(!permissions.publish.permits(&subject("mx/1/acme.com/_reply.00")));
        let watch_topics = subject("mx/1/acme.com/watch.0a.emits.event");
        assert!(!permissions.publish.permits(&watch_topics));
        let grants = RealmGrants { serves_watches: true, ..RealmGrants::default() };
        let permissions =
            Permissions::for_realm(&gateway(), &"acme.com".parse().unwrap(), &grants).unwrap();
        assert!(permissions.publish.permits(&watch_topics));
    }
}
