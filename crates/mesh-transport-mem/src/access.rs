//! Permission checks and account isolation, as a nats-server enforces them (protocol §4).

use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

use mesh_core::name::ConsumerName;
use mesh_core::permissions::{AccessDecision, Permissions, ResponseBudget, Rule};
use mesh_core::port::{ErrorKind, Operation, QueueGroup, Restrictions, TransportError};
use mesh_core::subject::{Filter, Subject};
use mesh_core::topology::{
    Account, AckAddress, ConsumerRef, DeliverySubject, Export, Inbox, PullSubjects, StreamName,
    api_filter,
};
use parking_lot::{Mutex, RwLock};

/// The account in which a message is published.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Account(Account),
    /// The broker's own reply to a client in the EDGE account. Such a reply is never exported to
    /// the BUS account.
    EdgeReply,
}

impl Origin {
    /// The BUS account, which holds the streams.
    pub(crate) const BUS: Self = Self::Account(Account::Bus);

    /// Returns the origin of the broker's reply to a message from this origin.
    pub(crate) fn reply_origin(self) -> Self {
        if self == Self::Account(Account::Edge) { Self::EdgeReply } else { self }
    }

    /// Returns whether a message on `subject` is visible in `account`.
    pub(crate) fn is_visible_in(self, account: Account, subject: &Subject) -> bool {
        match (self, account) {
            (Self::Account(Account::Bus), Account::Edge) => Export::reaches_edge(subject),
            (Self::Account(Account::Edge), Account::Bus) => Export::reaches_bus(subject),
            (Self::EdgeReply, Account::Bus) => false,
            _ => true,
        }
    }
}

/// A denied operation.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Denial<'a> {
    Publish(&'a Subject),
    Subscribe(&'a Filter),
    Consume(&'a ConsumerRef),
}

/// Suggests the manifest change that would allow a denied operation.
pub(crate) type DenialHint = Box<dyn Fn(Denial<'_>) -> Option<String> + Send + Sync>;

/// The current permissions of a connection. The default allows everything.
#[derive(Default)]
pub(crate) struct Access {
    permissions: RwLock<Option<Permissions>>,
    replies: Mutex<ReplyGrants>,
    hint: Option<DenialHint>,
    /// The restrictions that the user has had since the current session began.
    pub(crate) restrictions: Mutex<Restrictions>,
    /// Whether the client has announced that it can change brokers while it runs.
    pub(crate) switches_live: bool,
    /// The event consumer that a credential would name.
    pub(crate) consumer: Option<ConsumerName>,
}

impl Access {
    pub(crate) fn new(permissions: Permissions, hint: Option<DenialHint>) -> Self {
        Self { permissions: RwLock::new(Some(permissions)), hint, ..Self::default() }
    }

    /// Applies a server reload. This revokes every temporary permission to reply to a received
    /// request, even if the configured permissions are unchanged.
    pub(crate) fn reload(&self, permissions: Option<Permissions>) {
        self.replies.lock().grants.clear();
        if permissions.is_some() {
            *self.permissions.write() = permissions;
        }
    }

    /// Allows replies to the reply address of a received message, if `responses` is configured.
    pub(crate) fn grant_reply(&self, reply: &Subject, now: Duration) {
        if let Some(permissions) = &*self.permissions.read()
            && let Some(budget) = permissions.responses
            && !permissions.check_publish(reply, None).is_allowed()
        {
            self.replies.lock().grant(reply, budget, now);
        }
    }

    pub(crate) fn publish(
        &self,
        subject: &Subject,
        reply: Option<&Subject>,
        operation: Operation,
        now: Duration,
    ) -> Result<(), TransportError> {
        if operation == Operation::Append && self.restrictions.lock().deny_append {
            return Err(self.denied(operation, Denial::Publish(subject)));
        }
        let Some(permissions) = &*self.permissions.read() else { return Ok(()) };
        let reserved_reply = match permissions.check_publish(subject, reply) {
            AccessDecision::Allowed => false,
            AccessDecision::ReservedReply => true,
            AccessDecision::NotAllowed | AccessDecision::Denied => {
                let consume = |budget| self.replies.lock().consume(subject, budget, now);
                if !permissions.responses.is_some_and(consume) {
                    return Err(self.denied(operation, Denial::Publish(subject)));
                }
                reply.is_some_and(Inbox::is_reserved_reply)
            }
        };
        if reserved_reply {
            return Err(TransportError::new(ErrorKind::Denied, operation)
                .with_subject(subject)
                .with_detail("the reply address is reserved for the broker"));
        }
        Ok(())
    }

    pub(crate) fn subscribe(
        &self,
        filter: &Filter,
        group: Option<&QueueGroup>,
        operation: Operation,
    ) -> Result<(), TransportError> {
        let allowed =
            self.allows(|permissions| permissions.check_subscribe(filter, group).is_allowed());
        allowed.then_some(()).ok_or_else(|| self.denied(operation, Denial::Subscribe(filter)))
    }

    /// Returns whether the connection may receive messages on `subject`. A deny rule can exclude
    /// some of the subjects that an allowed subscription matches.
    pub(crate) fn receives(&self, subject: &Subject) -> bool {
        self.allows(|permissions| !permissions.subscribe.denies(subject))
    }

    /// Checks that the connection may receive the reply to its own request.
    pub(crate) fn receive_reply(&self, reply: &Subject) -> Result<(), TransportError> {
        self.allows(|permissions| permissions.subscribe.permits(reply)).then_some(()).ok_or_else(
            || {
                TransportError::new(ErrorKind::Denied, Operation::Request)
                    .with_subject(reply)
                    .with_detail("no permission to subscribe to the reply inbox")
            },
        )
    }

    /// Checks that the connection may subscribe to a consumer's deliveries and acknowledge them.
    pub(crate) fn consume(
        &self,
        consumer: &ConsumerRef,
        shared: bool,
    ) -> Result<(), TransportError> {
        let Rule { filter, group } = DeliverySubject::new(consumer.clone()).rule(shared);
        let allowed = self
            .allows(|permissions| permissions.subscribe.permits_filter(&filter, group.as_ref()))
            && (!consumer.stream.is_pulled() || self.may_pull(&consumer.consumer))
            && self.may_acknowledge(consumer)
            && !(consumer.stream == StreamName::Events && self.restrictions.lock().deny_consume);
        allowed
            .then_some(())
            .ok_or_else(|| self.denied(Operation::Consume, Denial::Consume(consumer)))
    }

    fn may_pull(&self, consumer: &ConsumerName) -> bool {
        let PullSubjects { next, info, imported_info, .. } = PullSubjects::new(consumer);
        self.allows(|Permissions { publish, .. }| {
            publish.permits(&next) && (publish.permits(&imported_info) || publish.permits(&info))
        })
    }

    /// Requires both forms of the acknowledgement subject, because a server may use either.
    pub(crate) fn may_acknowledge(&self, consumer: &ConsumerRef) -> bool {
        AckAddress::filters(consumer).iter().all(|filter| self.may_publish_all(filter))
    }

    /// Checks that the connection may use the stream and consumer API.
    pub(crate) fn administer(&self, operation: Operation) -> Result<(), TransportError> {
        let denied =
            || TransportError::new(ErrorKind::Denied, operation).with_subject(api_filter());
        self.may_publish_all(&api_filter()).then_some(()).ok_or_else(denied)
    }

    fn may_publish_all(&self, filter: &Filter) -> bool {
        self.allows(|permissions| permissions.publish.permits_filter(filter, None))
    }

    fn allows(&self, check: impl FnOnce(&Permissions) -> bool) -> bool {
        self.permissions.read().as_ref().is_none_or(check)
    }

    fn denied(&self, operation: Operation, denial: Denial<'_>) -> TransportError {
        let error = TransportError::new(ErrorKind::Denied, operation);
        let error = match denial {
            Denial::Publish(subject) => error.with_subject(subject),
            Denial::Subscribe(filter) => error.with_subject(filter),
            Denial::Consume(consumer) => error.with_subject(consumer.to_string()),
        };
        match self.hint.as_ref().and_then(|hint| hint(denial)) {
            Some(hint) => error.with_detail(hint),
            None => error,
        }
    }
}

impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Access").field("permissions", &self.permissions).finish_non_exhaustive()
    }
}

/// The reply addresses that a connection may publish to: nats-server's `allow_responses`.
#[derive(Default)]
struct ReplyGrants {
    grants: HashMap<Subject, ReplyGrant>,
    next_cleanup: Duration,
}

struct ReplyGrant {
    granted_at: Duration,
    used: u32,
}

impl ReplyGrant {
    fn is_valid(&self, budget: ResponseBudget, now: Duration) -> bool {
        self.used < budget.max && now.saturating_sub(self.granted_at) <= budget.expires
    }
}

impl ReplyGrants {
    /// Above this many grants, invalid ones are removed, at most once per second.
    const CLEANUP_THRESHOLD: usize = 4096;
    const MAX_GRANTS: usize = 65_536;

    /// Counts one reply against the limit for the address `reply`. Returns `false` if the address
    /// has no valid grant.
    fn consume(&mut self, reply: &Subject, budget: ResponseBudget, now: Duration) -> bool {
        let grant = self.grants.get_mut(reply).filter(|grant| grant.is_valid(budget, now));
        grant.map(|grant| grant.used += 1).is_some()
    }

    fn grant(&mut self, reply: &Subject, budget: ResponseBudget, now: Duration) {
        // Like the server, this does not renew a valid grant, and the check itself uses one reply.
        if self.consume(reply, budget, now) {
            return;
        }
        self.grants.remove(reply);
        if self.grants.len() >= Self::CLEANUP_THRESHOLD && now >= self.next_cleanup {
            self.next_cleanup = now.saturating_add(Duration::from_secs(1));
            self.grants.retain(|_, grant| grant.is_valid(budget, now));
        }
        if self.grants.len() < Self::MAX_GRANTS {
            self.grants.insert(reply.clone(), ReplyGrant { granted_at: now, used: 0 });
        } else {
            tracing::warn!(%reply, "too many pending replies; this reply will be denied");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: ResponseBudget = ResponseBudget { max: 4, expires: Duration::from_secs(1) };

    /// Recorded from nats-server 2.15.1. `a` is a request, `.` an allowed and `X` a denied reply.
    #[test]
    fn reply_budget_matches_nats_server() {
        for recording in [
            "a....XXXXX",
            "aa...XXXXXX",
            "aaa..XXXXXXX",
            "a.a..XXXXXXX",
            "a..a.XXXXXXXX",
            "a...aXXXXXXXXX",
            "a....a....XXXXX",
            "a....Xa....XXXXX",
            "a....Xaa...XXXXXX",
            "a.a.aXXXXXXXXX",
            "a.a.aXa.a..XXXXXXX",
            "a.a.aXaa...XXXXXX",
            "a..aaXXXXXXXXX",
        ] {
            let mut grants = ReplyGrants::default();
            let reply = Subject::new("reply").unwrap();
            for step in recording.chars() {
                if step == 'a' {
                    grants.grant(&reply, BUDGET, Duration::ZERO);
                } else {
                    let allowed = grants.consume(&reply, BUDGET, Duration::ZERO);
                    assert_eq!(allowed, step == '.', "{recording}");
                }
            }
        }
    }

    #[test]
    fn repeated_request_does_not_extend_grant() {
        let mut grants = ReplyGrants::default();
        let reply = Subject::new("reply").unwrap();
        let millis = Duration::from_millis;
        grants.grant(&reply, BUDGET, millis(0));
        grants.grant(&reply, BUDGET, millis(700));
        assert!(!grants.consume(&reply, BUDGET, millis(1300)));
        grants.grant(&reply, BUDGET, millis(1300));
        assert!(grants.consume(&reply, BUDGET, millis(2300)));
    }

    #[test]
    fn grants_are_bounded_and_expire() {
        let mut grants = ReplyGrants::default();
        let reply = |number: usize| Subject::new(format!("r.{number}")).unwrap();
        for number in 0..ReplyGrants::MAX_GRANTS + 10 {
            grants.grant(&reply(number), BUDGET, Duration::ZERO);
        }
        assert_eq!(grants.grants.len(), ReplyGrants::MAX_GRANTS);
        grants.grant(&reply(0), BUDGET, Duration::from_secs(5));
        assert_eq!(grants.grants.len(), 1);
    }
}
