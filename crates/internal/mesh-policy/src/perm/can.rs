//! Access decisions and their explanations.

use std::fmt;

use mesh_core::identity::{Principal, Responder};
use mesh_core::name::{ConsumerName, NameError};
use mesh_core::permissions::{AccessDecision, Direction, Effect, Permissions, ResponseBudget};
use mesh_core::port::QueueGroup;
use mesh_core::provision::is_reserved_tool;
use mesh_core::subject::{Filter, Subject, SubjectError};
use mesh_core::topology::{
    AddressError, ConsumerRef, DeliverySubject, Export, MeshSubject, ReplyAddress, StreamName,
};

use crate::compose::{Account, Composition, Grant, GrantSource, User};

/// An operation that a user attempts.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Action {
    /// Publishes a message.
    Publish {
        /// The subject.
        subject: Subject,
        /// The reply subject.
        reply: Option<Subject>,
    },
    /// Subscribes to a filter.
    Subscribe {
        /// The subject filter.
        filter: Filter,
        /// The queue group.
        group: Option<QueueGroup>,
    },
}

/// An error from parsing an [`Action`]. Publishing to a wildcard is an error, although nats-server
/// accepts it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ActionError {
    /// The subject or filter is invalid.
    #[error("invalid subject: {}", .0.kind)]
    Subject(#[source] SubjectError),
    /// The reply subject is invalid.
    #[error("invalid reply subject: {}", .0.kind)]
    Reply(#[source] SubjectError),
    /// The queue group is invalid.
    #[error("invalid queue group: {}", .0.kind)]
    Group(#[source] NameError),
}

impl Action {
    /// Returns the broker's decision on this action for a user with these permissions.
    #[must_use]
    pub fn evaluate(&self, permissions: &Permissions) -> AccessDecision {
        match self {
            Self::Publish { subject, reply } => permissions.check_publish(subject, reply.as_ref()),
            Self::Subscribe { filter, group } => {
                permissions.check_subscribe(filter, group.as_ref())
            }
        }
    }

    /// Parses a publish operation.
    ///
    /// # Errors
    /// Returns an error if a subject is invalid or contains wildcards.
    pub fn publish(subject: &str, reply: Option<&str>) -> Result<Self, ActionError> {
        Ok(Self::Publish {
            subject: Subject::new(subject).map_err(ActionError::Subject)?,
            reply: reply.map(Subject::new).transpose().map_err(ActionError::Reply)?,
        })
    }

    /// Parses a subscribe operation.
    ///
    /// # Errors
    /// Returns an error if the filter or queue group is invalid.
    pub fn subscribe(filter: &str, group: Option<&str>) -> Result<Self, ActionError> {
        Ok(Self::Subscribe {
            filter: Filter::new(filter).map_err(ActionError::Subject)?,
            group: group.map(QueueGroup::new).transpose().map_err(ActionError::Group)?,
        })
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Publish { subject, reply: None } => write!(f, "publish to {subject}"),
            Self::Publish { subject, reply: Some(reply) } => {
                write!(f, "publish to {subject} with reply subject {reply}")
            }
            Self::Subscribe { filter, group: None } => write!(f, "subscribe to {filter}"),
            Self::Subscribe { filter, group: Some(group) } => {
                write!(f, "subscribe to {filter} in queue group {group}")
            }
        }
    }
}

/// The broker's decision on an [`Action`], and the reasons for it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Explanation<'c> {
    /// The decision.
    pub decision: AccessDecision,
    /// The grants that allow or deny the action. Empty if no grant matches, or if only the reply
    /// subject is rejected.
    pub grants: Vec<&'c Grant>,
    /// Further information.
    pub notes: Vec<Note>,
}

impl Explanation<'_> {
    /// Returns whether the operation is allowed.
    #[must_use]
    pub fn is_allowed(&self) -> bool {
        self.decision.is_allowed()
    }
}

/// Predicts whether a broker with the composed permissions allows `action`. It needs neither a
/// server nor secrets.
///
/// ```
/// use mesh_policy::compose::{Composition, ComposeOptions, Source};
/// use mesh_policy::perm::{Action, can};
///
/// let file = Source {
///     file: "mesh.toml",
///     text: "nodes = [{ name = 'n1' }]\n\
///            assignments = [{ module = 'mail', manifest = 'mail.toml', nodes = ['n1'] }]",
/// };
/// let mail = Source { file: "mail.toml", text: "name = 'mail'\nversion = '1'\nemits = ['sent']" };
/// let mesh = Composition::new(file, &[mail], &ComposeOptions::default())?;
/// let mail = mesh.user("mail.n1").ok_or("no such user")?;
///
/// let emits = can(&mesh, mail, &Action::publish("mesh.events.mail.sent", None)?);
/// assert!(emits.is_allowed());
/// assert_eq!(emits.grants[0].source.to_string(), "mail.toml:3:10: emits[0]");
/// assert!(!can(&mesh, mail, &Action::publish("mesh.events.mail.lost", None)?).is_allowed());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use]
pub fn can<'c>(mesh: &'c Composition, user: &'c User, action: &Action) -> Explanation<'c> {
    let permissions = user.permissions();
    let decision = action.evaluate(&permissions);
    let mut notes = Vec::new();
    match action {
        Action::Publish { subject, reply } => {
            publish_notes(
                mesh,
                user,
                &permissions,
                (subject, reply.as_ref()),
                decision,
                &mut notes,
            );
        }
        Action::Subscribe { filter, group } => {
            subscribe_notes(
                mesh,
                user,
                &permissions,
                (filter, group.as_ref()),
                decision,
                &mut notes,
            );
        }
    }
    if let Principal::Module { module, .. } = user.principal()
        && !decision.is_allowed()
        && mesh.mesh().file().legacy_modules().contains(module)
    {
        notes.push(Note::Legacy);
    }
    Explanation { decision, grants: deciding_grants(user, action, decision), notes }
}

/// Returns the grants that determine the decision.
fn deciding_grants<'c>(
    user: &'c User,
    action: &Action,
    decision: AccessDecision,
) -> Vec<&'c Grant> {
    let effect = match decision {
        AccessDecision::Allowed => Effect::Allow,
        AccessDecision::Denied => Effect::Deny,
        AccessDecision::NotAllowed | AccessDecision::ReservedReply => return Vec::new(),
    };
    let decides = |grant: &&Grant| {
        grant.effect == effect
            && match action {
                Action::Publish { subject, .. } => {
                    grant.direction == Direction::Publish && grant.rule.filter.matches(subject)
                }
                Action::Subscribe { filter, group } => {
                    let rule_group = &grant.rule.group;
                    grant.direction == Direction::Subscribe
                        && grant.rule.applies_to(filter)
                        && (rule_group.is_none() || rule_group == group)
                }
            }
    };
    user.grants().iter().filter(decides).collect()
}

fn publish_notes(
    mesh: &Composition,
    user: &User,
    permissions: &Permissions,
    (subject, reply): (&Subject, Option<&Subject>),
    decision: AccessDecision,
    notes: &mut Vec<Note>,
) {
    if let (false, Some(limit)) = (decision.is_allowed(), permissions.responses) {
        notes.push(Note::MayReply(limit));
    }
    match decision {
        AccessDecision::Allowed => {
            notes.push(Note::Recipients(recipients(mesh, user, subject)));
            notes.extend(reply_notes(permissions, subject, reply));
        }
        AccessDecision::NotAllowed => notes.extend(suggest_for_publish(mesh, user, subject)),
        AccessDecision::Denied | AccessDecision::ReservedReply => {}
    }
}

/// Explains the effect of a reply subject, which the server does not check.
fn reply_notes(permissions: &Permissions, subject: &Subject, reply: Option<&Subject>) -> Vec<Note> {
    let mut notes = Vec::new();
    let responder = match MeshSubject::parse(subject) {
        Ok(MeshSubject::Tool { module, .. }) => Some(Responder::Module(module)),
        Ok(MeshSubject::Ask { .. }) => Some(Responder::Controller),
        _ => None,
    };
    match (responder, reply) {
        (Some(_), None) => notes.push(Note::MissingReplySubject),
        (Some(responder), Some(reply)) => {
            let checked = ReplyAddress::check(subject, reply, &responder);
            notes.extend(checked.err().map(Note::InvalidReply));
        }
        (None, _) => {}
    }
    if let Some(reply) = reply.filter(|reply| !permissions.subscribe.can_receive(reply)) {
        notes.push(Note::ReplyNotSubscribable(reply.clone()));
    }
    notes
}

/// Suggests the manifest entry that would allow publishing.
fn suggest_for_publish(mesh: &Composition, user: &User, subject: &Subject) -> Option<Note> {
    let user_module = match user.principal() {
        Principal::Module { module, .. } => Some(module),
        Principal::Person { .. } => None,
        _ => return None,
    };
    match (MeshSubject::parse(subject).ok()?, user_module) {
        (MeshSubject::Event { module, event }, Some(own)) if module == *own => {
            suggest_entry(mesh, user, "emits", event.to_string())
        }
        (MeshSubject::Tool { module, tool }, Some(own)) if !is_reserved_tool(tool.as_str()) => {
            if module == *own {
                return None;
            }
            suggest_entry(mesh, user, "calls", format!("{module}.{tool}"))
        }
        (MeshSubject::Tool { module, tool }, None) if !is_reserved_tool(tool.as_str()) => {
            suggest_entry(mesh, user, "tools", format!("{module}.{tool}"))
        }
        _ => None,
    }
}

fn subscribe_notes(
    mesh: &Composition,
    user: &User,
    permissions: &Permissions,
    (filter, group): (&Filter, Option<&QueueGroup>),
    decision: AccessDecision,
    notes: &mut Vec<Note>,
) {
    let rules = &permissions.subscribe;
    match decision {
        AccessDecision::Allowed => {
            let denied_parts = rules.denied().iter().filter(|denied| denied.overlaps(filter));
            let denied_parts: Vec<Filter> = denied_parts.cloned().collect();
            if !denied_parts.is_empty() {
                notes.push(Note::PartlyDenied(denied_parts));
            }
            let names = publishers(mesh, user, filter);
            if names.is_empty() {
                notes.push(Note::NoPublishers);
            } else {
                notes.push(Note::Publishers(names));
            }
        }
        AccessDecision::NotAllowed => {
            let matching = rules.allowed().iter().filter(|rule| rule.applies_to(filter));
            let mut groups: Vec<QueueGroup> =
                matching.filter_map(|rule| rule.group.clone()).collect();
            groups.sort();
            groups.dedup();
            let narrower = rules.allowed().iter().map(|rule| &rule.filter);
            let narrower: Vec<Filter> =
                narrower.filter(|allowed| filter.contains(allowed)).cloned().collect();
            if !groups.is_empty() {
                notes.push(Note::OnlyInGroups { groups, requested: group.cloned() });
            } else if !narrower.is_empty() {
                notes.push(Note::PartlyAllowed(narrower));
            } else {
                notes.extend(suggest_for_subscribe(mesh, user, filter));
            }
        }
        AccessDecision::Denied | AccessDecision::ReservedReply => {}
    }
}

fn suggest_for_subscribe(mesh: &Composition, user: &User, filter: &Filter) -> Option<Note> {
    let Principal::Module { node, module } = user.principal() else { return None };
    let own = ConsumerRef::new(StreamName::Events, ConsumerName::for_module(node, module));
    if DeliverySubject::new(own).rule(true).filter.contains(filter) {
        return suggest_entry(mesh, user, "consumes", "<module>.<event>".to_owned());
    }
    match MeshSubject::parse(&filter.as_subject()?).ok()? {
        MeshSubject::Event { .. } => Some(Note::EventsRequireConsumer),
        MeshSubject::Tool { module: served, tool } if served == *module => {
            let field = if is_reserved_tool(tool.as_str()) { "provides" } else { "tools" };
            suggest_entry(mesh, user, field, tool.to_string())
        }
        _ => None,
    }
}

/// Suggests an entry for the file that defines a module or person.
fn suggest_entry(
    mesh: &Composition,
    user: &User,
    field: &'static str,
    value: String,
) -> Option<Note> {
    let file = match user.principal() {
        Principal::Module { module, .. } => mesh.mesh().module(module)?.manifest.file().to_owned(),
        _ => user.location()?.file.to_string(),
    };
    Some(Note::SuggestedEntry { file, field, value })
}

/// A detail of an [`Explanation`], displayed as a sentence without a full stop.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Note {
    /// The publish is denied, but `allow_responses` permits it as a reply.
    MayReply(ResponseBudget),
    /// The recipients of an allowed message.
    Recipients(Recipients),
    /// A request without a reply subject is not handled (protocol §4).
    MissingReplySubject,
    /// A request with this reply subject is not handled (protocol §4).
    InvalidReply(AddressError),
    /// The sender may not subscribe to its reply subject.
    ReplyNotSubscribable(Subject),
    /// The subscription is allowed, but messages on these subjects are not delivered.
    PartlyDenied(Vec<Filter>),
    /// The subscription requires a queue group.
    OnlyInGroups {
        /// The allowed groups.
        groups: Vec<QueueGroup>,
        /// The group in the subscription.
        requested: Option<QueueGroup>,
    },
    /// The filter is denied, but these parts of it are allowed.
    PartlyAllowed(Vec<Filter>),
    /// The users and consumers that may publish to the filter.
    Publishers(Vec<String>),
    /// No user may publish to the filter.
    NoPublishers,
    /// A module cannot subscribe to events directly. It receives them from the consumer that is
    /// created for the `consumes` list in its manifest (protocol §4).
    EventsRequireConsumer,
    /// The user is a legacy module, which can bypass its permissions on RabbitMQ (protocol §7).
    Legacy,
    /// Adding this entry to the module's manifest or the person's definition would allow the
    /// action.
    SuggestedEntry {
        /// The file.
        file: String,
        /// The field.
        field: &'static str,
        /// The value.
        value: String,
    },
}

/// The maximum number of names in a list.
const MAX_LISTED: usize = 8;

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MayReply(ResponseBudget { max, expires }) => write!(
                f,
                "it may publish to any reply subject that it receives, up to {max} per request within {} s",
                expires.as_secs_f32()
            ),
            Self::Recipients(recipients) => recipients.fmt(f),
            Self::MissingReplySubject => {
                f.write_str("a tool call also needs a reply subject; check one with --reply")
            }
            Self::InvalidReply(error) => write!(f, "the responder ignores the request: {error}"),
            Self::ReplyNotSubscribable(reply) => {
                write!(f, "it may not subscribe to {reply}, so it cannot receive the reply")
            }
            Self::PartlyDenied(denied) => {
                write!(f, "messages on {} are denied", format_list(denied))
            }
            Self::OnlyInGroups { groups, requested } => {
                let noun = if groups.len() == 1 { "queue group" } else { "queue groups" };
                match requested {
                    None => write!(f, "allowed only in {noun} {}", format_list(groups)),
                    Some(requested) => {
                        write!(f, "allowed in {noun} {}, not in {requested}", format_list(groups))
                    }
                }
            }
            Self::PartlyAllowed(parts) => {
                write!(f, "it may subscribe only to {}", format_list(parts))
            }
            Self::Publishers(names) => write!(f, "published by {}", format_list(names)),
            Self::NoPublishers => f.write_str("no user may publish to it"),
            Self::EventsRequireConsumer => {
                f.write_str("events are delivered through the consumer that `consumes` defines")
            }
            Self::Legacy => f.write_str(super::LEGACY_RISK),
            Self::SuggestedEntry { file, field, value } => {
                write!(f, "add {value:?} to `{field}` in {file}")
            }
        }
    }
}

/// Formats `a, b and c`, truncating long lists.
fn format_list(items: &[impl fmt::Display]) -> String {
    let shown = if items.len() > MAX_LISTED { MAX_LISTED - 1 } else { items.len() };
    let mut parts: Vec<String> = items[..shown].iter().map(ToString::to_string).collect();
    if items.len() > shown {
        parts.push(format!("{} more", items.len() - shown));
    }
    match parts.split_last() {
        Some((last, before)) if !before.is_empty() => format!("{} and {last}", before.join(", ")),
        _ => parts.concat(),
    }
}

/// The recipients of an allowed message, displayed as a sentence without a full stop.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recipients {
    /// The users who may subscribe to it, except the sender.
    pub users: Vec<String>,
    /// The stream that stores it.
    pub stream: Option<StreamName>,
    /// Whether the server handles it, as an acknowledgement or an API request.
    pub server: bool,
    /// Whether the sender may subscribe to it.
    pub sender: bool,
    /// The accounts that it reaches.
    pub accounts: Vec<Account>,
}

impl Recipients {
    /// Returns whether the message has no recipient.
    #[must_use]
    fn is_empty(&self) -> bool {
        self.users.is_empty() && self.stream.is_none() && !self.server && !self.sender
    }
}

impl fmt::Display for Recipients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return write!(f, "it has no subscriber in {}", format_list(&self.accounts));
        }
        let mut parts = Vec::new();
        parts.extend(self.stream.map(|stream| format!("stored in stream {stream}")));
        if self.server {
            parts.push("handled by the server".to_owned());
        }
        if !self.users.is_empty() {
            parts.push(format!("{} may receive it", format_list(&self.users)));
        } else if self.sender {
            parts.push("only the sender may receive it".to_owned());
        }
        f.write_str(&parts.join("; "))
    }
}

/// Returns the recipients of a message from `user`.
fn recipients(mesh: &Composition, user: &User, subject: &Subject) -> Recipients {
    let mut accounts = vec![user.account()];
    // Only these subjects cross accounts.
    match user.account() {
        Account::Edge if Export::reaches_bus(subject) => accounts.push(Account::Bus),
        Account::Bus if Export::reaches_edge(subject) => accounts.push(Account::Edge),
        _ => {}
    }
    let can_receive = |user: &&User| {
        accounts.contains(&user.account()) && user.permissions().subscribe.can_receive(subject)
    };
    let (own, others): (Vec<&User>, Vec<&User>) =
        mesh.users().iter().filter(can_receive).partition(|other| other.name() == user.name());
    let has_streams = accounts.iter().any(|account| has_streams(*account));
    let captures = |filters: &[Filter]| filters.iter().any(|filter| filter.matches(subject));
    let mut streams = mesh.topology().streams().iter().filter(|_| has_streams);
    let server = ["$JS.API.", "$JS.ACK.", "mesh.info."]
        .iter()
        .any(|prefix| subject.as_str().starts_with(prefix));
    Recipients {
        users: others.into_iter().map(User::display_name).collect(),
        stream: streams.find(|stream| captures(&stream.subjects)).map(|stream| stream.name),
        server: server && has_streams,
        sender: !own.is_empty(),
        accounts,
    }
}

/// Returns the users and streams whose messages `user` receives on `filter`.
fn publishers(mesh: &Composition, user: &User, filter: &Filter) -> Vec<String> {
    let is_exported = |filter: &Filter| {
        let mut exports = Export::all().into_iter();
        exports.any(|export| match (user.account(), export) {
            (Account::Edge, Export::Stream(exported))
            | (Account::Bus, Export::Service(exported)) => exported.overlaps(filter),
            _ => false,
        })
    };
    let is_visible = |other: Account| {
        other == user.account()
            || matches!(
                (other, user.account()),
                (Account::Edge, Account::Bus) | (Account::Bus, Account::Edge)
            ) && is_exported(filter)
    };
    let mut names: Vec<String> = (mesh.users().iter())
        .filter(|other| is_visible(other.account()) && may_publish(&other.permissions(), filter))
        .map(User::display_name)
        .collect();
    let delivers = has_streams(user.account()) || user.account() == Account::Edge;
    for consumer in mesh.topology().consumers().iter().filter(|_| delivers) {
        let delivery = DeliverySubject::new(consumer.reference.clone());
        let arrives = has_streams(user.account())
            || consumer.reference.stream.is_pulled()
            || Export::reaches_edge(&delivery.to_subject());
        if arrives && filter.overlaps(&delivery.rule(consumer.config.shared).filter) {
            names.push(format!("the stream {}", consumer.reference.stream));
        }
    }
    names.sort();
    names.dedup();
    names
}

/// Returns whether an allow rule overlaps `filter`, unless a single deny rule covers either that
/// allow rule or the whole of `filter`.
fn may_publish(permissions: &Permissions, filter: &Filter) -> bool {
    let rules = &permissions.publish;
    rules.allowed().iter().any(|rule| {
        let denied = |denied: &Filter| denied.contains(filter) || denied.contains(&rule.filter);
        rule.filter.overlaps(filter) && !rules.denied().iter().any(denied)
    })
}

fn has_streams(account: Account) -> bool {
    matches!(account, Account::Bus | Account::Mesh)
}

impl Grant {
    /// Describes the grant's purpose, such as `emits the event mail.sent`.
    #[must_use]
    pub fn purpose(&self) -> String {
        match &self.source {
            GrantSource::Rule(description) => (*description).to_owned(),
            GrantSource::Field(_) => {
                declared_purpose(self).unwrap_or_else(|| generic_purpose(self))
            }
        }
    }
}

/// Describes a grant that comes from a field of a manifest or the mesh file.
fn declared_purpose(grant: &Grant) -> Option<String> {
    if grant.effect == Effect::Deny {
        return None;
    }
    let filter = &grant.rule.filter;
    match (grant.direction, filter.as_str()) {
        (Direction::Publish, "mesh.tools.>") => return Some("calls every tool".to_owned()),
        (Direction::Publish, text) if text.starts_with("$JS.ACK.*.") => {
            return Some("acknowledges events (newer subject format)".to_owned());
        }
        (Direction::Publish, text) if text.starts_with("$JS.ACK.") => {
            return Some("acknowledges its events".to_owned());
        }
        (Direction::Publish, text) if text.starts_with("$JS.API.CONSUMER.MSG.NEXT.") => {
            return Some("pulls the events that it consumes".to_owned());
        }
        (Direction::Publish, text)
            if text.starts_with("mesh.info.") || text.starts_with("$JS.API.CONSUMER.INFO.") =>
        {
            return Some("reads the state of its consumer".to_owned());
        }
        (Direction::Subscribe, text) if text.starts_with("mesh.deliver.") => {
            return Some("receives the events that it consumes".to_owned());
        }
        (Direction::Publish, text) if text.starts_with("_INBOX.*.*.") => {
            return Some("replies to its callers".to_owned());
        }
        _ => {}
    }
    let subject = filter.as_subject()?;
    Some(match (grant.direction, MeshSubject::parse(&subject).ok()?) {
        (Direction::Publish, MeshSubject::Event { module, event }) => {
            format!("emits the event {module}.{event}")
        }
        (Direction::Publish, MeshSubject::FailureRecord { .. }) => {
            "reports its failed events, which become dead letters".to_owned()
        }
        (Direction::Publish, MeshSubject::Tool { module, tool }) => {
            format!("calls the tool {module}.{tool}")
        }
        (Direction::Subscribe, MeshSubject::Tool { tool, .. })
            if is_reserved_tool(tool.as_str()) =>
        {
            format!("serves {tool}, which the controller calls to manage its provisions")
        }
        (Direction::Subscribe, MeshSubject::Tool { module, tool }) => {
            format!("serves the tool {module}.{tool}")
        }
        _ => return None,
    })
}

fn generic_purpose(grant: &Grant) -> String {
    let verb = match (grant.direction, grant.effect) {
        (Direction::Publish, Effect::Allow) => "publishes to",
        (Direction::Publish, Effect::Deny) => "never publishes to",
        (Direction::Subscribe, Effect::Allow) => "subscribes to",
        (Direction::Subscribe, Effect::Deny) => "never receives",
    };
    match &grant.rule.group {
        None => format!("{verb} {}", grant.rule.filter),
        Some(group) => format!("{verb} {} in queue group {group}", grant.rule.filter),
    }
}
