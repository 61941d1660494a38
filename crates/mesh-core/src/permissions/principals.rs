//! The permissions of each kind of principal, including gateways and realm components.

use super::{Answers, Permissions, Rights, Rule, Rules};
use crate::identity::Principal;
use crate::mx::{MailboxKind, MxPath, Shard, Topic, TopicError};
use crate::name::{
    EventName, InstanceName, ModuleName, NodeName, PersonName, RealmName, TokenId, ToolName,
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

impl Permissions {
    /// Returns the permissions of [`Rights::of_module`] with scoped replies.
    ///
    /// # Errors
    /// Returns `TooLong` if the names together exceed the subject length.
    pub fn of_module(
        node: &NodeName,
        module: &ModuleName,
        grants: &ModuleGrants,
    ) -> Result<Self, SubjectError> {
        let rights = Rights::of_module(node, module, grants, Answers::Scoped)?;
        Ok(rights.permissions())
    }

    /// Returns the permissions of [`Rights::of_host`].
    ///
    /// # Errors
    /// Returns `TooLong` if the names together exceed the subject length.
    pub fn of_host(node: &NodeName) -> Result<Self, SubjectError> {
        Ok(Rights::of_host(node)?.permissions())
    }

    /// Returns the permissions of [`Rights::of_builder`].
    ///
    /// # Errors
    /// Returns `TooLong` if the names together exceed the subject length.
    pub fn of_builder(node: &NodeName) -> Result<Self, SubjectError> {
        Ok(Rights::of_builder(node)?.permissions())
    }

    /// Returns the permissions of [`Rights::of_person`].
    ///
    /// # Errors
    /// Returns `TooLong` if the names together exceed the subject length.
    pub fn of_person(name: &PersonName, grants: &PersonGrants) -> Result<Self, SubjectError> {
        Ok(Rights::of_person(name, grants)?.permissions())
    }

    /// Returns the permissions of [`Rights::of_enrolment`].
    #[must_use]
    pub fn of_enrolment(token: &TokenId) -> Self {
        Rights::of_enrolment(token).permissions()
    }

    /// Returns the permissions of [`Rights::of_controller`].
    #[must_use]
    pub fn of_controller() -> Self {
        Rights::of_controller().permissions()
    }

    /// Returns the permissions of [`Rights::of_controller_bus`].
    #[must_use]
    pub fn of_controller_bus() -> Self {
        Rights::of_controller_bus().permissions()
    }

    /// Returns the permissions of [`Rights::of_controller_edge`].
    #[must_use]
    pub fn of_controller_edge() -> Self {
        Rights::of_controller_edge().permissions()
    }

    /// Lets a gateway subscribe to its realm's backbone mailboxes and publish to those of its
    /// `peers`.
    #[must_use]
    pub fn of_gateway(
        name: &InstanceName,
        realm: &RealmName,
        kinds: &[MailboxKind],
        peers: &[(RealmName, MailboxKind)],
    ) -> Self {
        Self::between(name, realm, kinds, peers, None)
    }

    /// Like [`of_gateway`](Self::of_gateway), but allows subscribing only in `group`.
    #[must_use]
    pub fn of_shared_gateway(
        name: &InstanceName,
        realm: &RealmName,
        kinds: &[MailboxKind],
        peers: &[(RealmName, MailboxKind)],
        group: &QueueGroup,
    ) -> Self {
        Self::between(name, realm, kinds, peers, Some(group))
    }

    fn between(
        name: &InstanceName,
        realm: &RealmName,
        kinds: &[MailboxKind],
        peers: &[(RealmName, MailboxKind)],
        group: Option<&QueueGroup>,
    ) -> Self {
        let inbox = Inbox::of(&Principal::Gateway { name: name.clone() });
        let mine = kinds
            .iter()
            .map(|kind| Rule { filter: kind.subject(realm).into(), group: group.cloned() });
        let theirs = peers.iter().map(|(peer, kind)| Filter::from(kind.subject(peer)));
        Self {
            publish: Rules::allow([inbox.echo_filter()]).also(theirs),
            subscribe: Rules::allow([inbox.filter()]).also(mine),
            responses: None,
        }
    }

    /// Lets a gateway write, read and watch its realm's state buckets (protocol §8). Use a separate
    /// NATS account: a user who can publish to a stream can direct its acknowledgements anywhere in
    /// the account.
    ///
    /// The gateway cannot manage buckets, create consumers or use direct gets, so the server sends
    /// only its own JSON to a reply address.
    #[must_use]
    pub fn of_gateway_state(name: &InstanceName, buckets: &[BucketName]) -> Self {
        let inbox = Inbox::of(&Principal::Gateway { name: name.clone() });
        let mut publish = vec![inbox.echo_filter()];
        let mut subscribe = vec![inbox.filter()];
        for bucket in buckets.iter().cloned().map(BucketAddress::of) {
            publish.extend([bucket.entries(), bucket.inspect().into(), bucket.read().into()]);
            subscribe.push(bucket.changes());
        }
        Self { publish: Rules::allow(publish), subscribe: Rules::allow(subscribe), responses: None }
    }

    /// Lets an administrator create and inspect a realm's state buckets.
    #[must_use]
    pub fn of_state_administrator(name: &InstanceName, buckets: &[BucketName]) -> Self {
        let inbox = Inbox::of(&Principal::Controller { name: name.clone() });
        let mut publish = vec![inbox.echo_filter()];
        for bucket in buckets.iter().cloned().map(BucketAddress::of) {
            publish.extend([bucket.create().into(), bucket.inspect().into()]);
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
/// For a gateway, `calls` are the commands open to other realms, `emits` the paths for their
/// events, and `hears` the events that they may lease. The bus rejects all others.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RealmGrants {
    /// Commands to serve in the queue group `serve`.
    pub accepts: Vec<MxPath<'static>>,
    /// Commands to call.
    pub calls: Vec<MxPath<'static>>,
    /// Events to publish.
    pub emits: Vec<MxPath<'static>>,
    /// Events to subscribe to.
    pub hears: Vec<MxPath<'static>>,
    /// Whether to receive remote events on `watch.<random>.emits.*`.
    pub watches: bool,
    /// Whether to publish remote events to watchers, as a gateway does.
    pub serves_watches: bool,
}

impl Permissions {
    /// Returns permissions on the internal bus of `realm`, which must not be shared with other
    /// realms.
    ///
    /// Callers may subscribe to all reply topics, `mx/1/<realm>/_reply.*`, and servers may publish
    /// to them. Only the 128 random bits separate one component's replies from another's.
    ///
    /// # Errors
    /// Returns [`TopicError::TooLong`] if the realm and a path together exceed the subject length.
    pub fn of_realm(
        principal: &Principal,
        realm: &RealmName,
        grants: &RealmGrants,
    ) -> Result<Self, TopicError> {
        let topics = |paths: &[MxPath<'static>]| -> Result<Vec<Filter>, TopicError> {
            paths.iter().map(|path| Ok(Topic::internal(realm, path)?.into())).collect()
        };
        let (accepts, calls) = (topics(&grants.accepts)?, topics(&grants.calls)?);
        let (emits, hears) = (topics(&grants.emits)?, topics(&grants.hears)?);
        let serve = |filter| Rule { filter, group: Some(QueueGroup::serve()) };
        let answers = Topic::internal_replies(realm);
        let watched = Topic::internal_watches(realm);
        let inbox = Inbox::of(principal);
        let answering = (!accepts.is_empty()).then(|| answers.clone());
        let answered = (!calls.is_empty()).then_some(answers);
        Ok(Self {
            publish: Rules::allow([inbox.echo_filter()])
                .also(calls)
                .also(emits)
                .also(grants.serves_watches.then(|| watched.clone()))
                .also(answering),
            subscribe: Rules::allow([inbox.filter()])
                .also(accepts.into_iter().map(serve))
                .also(hears)
                .also(grants.watches.then_some(watched))
                .also(answered.map(Rule::from)),
            responses: None,
        })
    }

    /// Returns a gateway's permissions on the internal bus: the `open` paths, the gateway's own
    /// commands, replies between replicas, and watches. Only `calls`, `emits` and `hears` of `open`
    /// matter.
    ///
    /// # Errors
    /// Returns the errors of [`of_realm`](Self::of_realm).
    pub fn of_realm_gateway(
        name: &InstanceName,
        realm: &RealmName,
        open: &RealmGrants,
    ) -> Result<Self, TopicError> {
        let principal = Principal::Gateway { name: name.clone() };
        let open = RealmGrants { accepts: Vec::new(), watches: false, ..open.clone() };
        let reached = Self::of_realm(&principal, realm, &open)?;
        let (answers, watched) = (Topic::internal_replies(realm), Topic::internal_watches(realm));
        let siblings = Filter::from(Topic::gateways_answers(realm));
        let own = Topic::gateways_own(realm);
        let serve = |filter| Rule { filter, group: Some(QueueGroup::serve()) };
        let all = Self {
            publish: Rules::allow([answers.clone(), watched.clone(), siblings.clone()])
                .also(own.clone()),
            subscribe: Rules::allow([answers, watched, siblings]).also(own.map(serve)),
            responses: None,
        };
        Ok(reached.and(all))
    }

    /// Lets an operator use the gateways' admin API on the internal bus, and nothing else.
    #[must_use]
    pub fn of_realm_operator(name: &PersonName, realm: &RealmName) -> Self {
        let inbox = Inbox::of(&Principal::Person { name: name.clone() });
        let [_, _, asked] = Topic::gateways_own(realm);
        Self {
            publish: Rules::allow([inbox.echo_filter(), asked]),
            subscribe: Rules::allow([
                inbox.filter(),
                Topic::internal_replies(realm),
                Topic::internal_watches(realm),
            ]),
            responses: None,
        }
    }

    /// Lets a router subscribe to its route inbox and publish to its neighbours' inboxes and its
    /// realm's mailbox (protocol §8). Routers trust whatever arrives in the inbox, so grant
    /// publishing there only to neighbours and the realm's gateway.
    #[must_use]
    pub fn of_router(name: &InstanceName, realm: &RealmName, neighbours: &[RealmName]) -> Self {
        let inbox = Inbox::of(&Principal::Gateway { name: name.clone() });
        let route = |realm| Filter::from(Topic::route_inbox(realm, Shard::default()));
        let mailbox = Filter::from(MailboxKind::default().subject(realm));
        let publish = [inbox.echo_filter(), mailbox];
        // A realm's routers share the load.
        let own = Rule { filter: route(realm), group: Some(QueueGroup::serve()) };
        Self {
            publish: Rules::allow(publish).also(neighbours.iter().map(route)),
            subscribe: Rules::allow([Rule::from(inbox.filter()), own]),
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
            accepts: vec![path("desk.accepts.greet")],
            emits: vec![path("desk.emits.greeted")],
            ..RealmGrants::default()
        };
        let desk =
            Principal::Module { node: "n1".parse().unwrap(), module: "desk".parse().unwrap() };
        let may = Permissions::of_realm(&desk, &"acme.com".parse().unwrap(), &grants).unwrap();
        let accepts = Filter::new("mx/1/acme.com/desk.accepts.greet").unwrap();
        assert!(may.subscribe.permits_filter(&accepts, Some(&QueueGroup::serve())));
        assert!(!may.subscribe.permits_filter(&accepts, None), "who shares calls reads no other's");
        let reply = "mx/1/acme.com/_reply.00112233445566778899aabbccddeeff";
        assert!(may.publish.permits(&subject(reply)));
        assert!(may.publish.permits(&subject("mx/1/acme.com/desk.emits.greeted")));
        for other in ["mx/1/acme.com/desk.accepts.greet", "mx/1/acme.com/shop.emits.sold"] {
            assert!(!may.publish.permits(&subject(other)), "{other}");
        }
        for other in [reply, "mx/1/acme.com/shop.accepts.buy", "mx/1/other/desk.accepts.greet"] {
            assert!(!may.subscribe.permits_filter(&Filter::new(other).unwrap(), None), "{other}");
        }
    }

    #[test]
    fn internal_gateway_reaches_only_open_paths() {
        let grants =
            RealmGrants { calls: vec![path("desk.accepts.greet")], ..RealmGrants::default() };
        let may = Permissions::of_realm(&gateway(), &"acme.com".parse().unwrap(), &grants).unwrap();
        assert!(may.publish.permits(&subject("mx/1/acme.com/desk.accepts.greet")));
        assert!(!may.publish.permits(&subject("mx/1/acme.com/desk.accepts.delete")));
        let answers = Filter::new("mx/1/acme.com/_reply.*").unwrap();
        assert!(may.subscribe.permits_filter(&answers, None));
        assert!(!may.publish.permits(&subject("mx/1/acme.com/_reply.00")));
        let watched = subject("mx/1/acme.com/watch.0a.emits.event");
        assert!(!may.publish.permits(&watched));
        let grants = RealmGrants { serves_watches: true, ..RealmGrants::default() };
        let may = Permissions::of_realm(&gateway(), &"acme.com".parse().unwrap(), &grants).unwrap();
        assert!(may.publish.permits(&watched));
    }
}
