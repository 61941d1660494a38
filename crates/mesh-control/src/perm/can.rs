//! Access decisions and their explanations.

use std::fmt;

use mesh_core::identity::{Principal, Responder};
use mesh_core::name::{ConsumerName, NameError};
use mesh_core::permissions::{Effect, Permissions, Responses, Side, Verdict};
use mesh_core::port::QueueGroup;
use mesh_core::provision::is_reserved_tool;
use mesh_core::subject::{Filter, Subject, SubjectError};
use mesh_core::topology::{
    AddressError, ConsumerRef, DeliverySubject, MeshSubject, Passage, ReplyAddress, StreamName,
};

use crate::compose::{Account, Because, Composition, Grant, User};

/// An operation that a user attempts.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Act {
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

/// An error from parsing an [`Act`]. Publishing to a wildcard is an error, although nats-server
/// accepts it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ActError {
    /// The subject or filter is invalid.
    #[error("invalid subject: {}", .0.problem)]
    Subject(#[source] SubjectError),
    /// The reply subject is invalid.
    #[error("invalid reply subject: {}", .0.problem)]
    Reply(#[source] SubjectError),
    /// The queue group is invalid.
    #[error("invalid queue group: {}", .0.problem)]
    Group(#[source] NameError),
}

impl Act {
    /// Returns the broker's decision for a user with these permissions.
    #[must_use]
    pub fn verdict(&self, permissions: &Permissions) -> Verdict {
        match self {
            Self::Publish { subject, reply } => permissions.on_publish(subject, reply.as_ref()),
            Self::Subscribe { filter, group } => permissions.on_subscribe(filter, group.as_ref()),
        }
    }

    /// Parses a publish operation.
    ///
    /// # Errors
    /// Returns an error if a subject is invalid or contains wildcards.
    pub fn publish(subject: &str, reply: Option<&str>) -> Result<Self, ActError> {
        Ok(Self::Publish {
            subject: Subject::new(subject).map_err(ActError::Subject)?,
            reply: reply.map(Subject::new).transpose().map_err(ActError::Reply)?,
        })
    }

    /// Parses a subscribe operation.
    ///
    /// # Errors
    /// Returns an error if the filter or queue group is invalid.
    pub fn subscribe(filter: &str, group: Option<&str>) -> Result<Self, ActError> {
        Ok(Self::Subscribe {
            filter: Filter::new(filter).map_err(ActError::Subject)?,
            group: group.map(QueueGroup::new).transpose().map_err(ActError::Group)?,
        })
    }
}

impl fmt::Display for Act {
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

/// The broker's decision on an [`Act`], with an explanation.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Decision<'c> {
    /// The decision.
    pub verdict: Verdict,
    /// The grants that allow or deny it. Empty if no grant matches, or if only the reply subject is
    /// rejected.
    pub why: Vec<&'c Grant>,
    /// Further information.
    pub notes: Vec<Note>,
}

impl Decision<'_> {
    /// Returns whether the operation is allowed.
    #[must_use]
    pub fn is_allowed(&self) -> bool {
        self.verdict.is_allowed()
    }
}

/// Predicts whether a broker with the composed permissions allows `act`, without a server or
/// secrets.
///
/// ```
/// use mesh_control::compose::{Composition, More, Source};
/// use mesh_control::perm::{Act, can};
///
/// let file = Source {
///     file: "mesh.toml",
///     text: "nodes = [{ name = 'n1' }]\n\
///            assignments = [{ module = 'mail', manifest = 'mail.toml', nodes = ['n1'] }]",
/// };
/// let mail = Source { file: "mail.toml", text: "name = 'mail'\nversion = '1'\nemits = ['sent']" };
/// let mesh = Composition::of(file, &[mail], &More::default())?;
/// let mail = mesh.user("mail.n1").ok_or("no such user")?;
///
/// let emits = can(&mesh, mail, &Act::publish("mesh.events.mail.sent", None)?);
/// assert!(emits.is_allowed());
/// assert_eq!(emits.why[0].because.to_string(), "mail.toml:3:10: emits[0]");
/// assert!(!can(&mesh, mail, &Act::publish("mesh.events.mail.lost", None)?).is_allowed());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use]
pub fn can<'c>(mesh: &'c Composition, user: &'c User, act: &Act) -> Decision<'c> {
    let may = user.permissions();
    let verdict = act.verdict(&may);
    let mut notes = Vec::new();
    match act {
        Act::Publish { subject, reply } => {
            publish_notes(mesh, user, &may, (subject, reply.as_ref()), verdict, &mut notes);
        }
        Act::Subscribe { filter, group } => {
            subscribe_notes(mesh, user, &may, (filter, group.as_ref()), verdict, &mut notes);
        }
    }
    Decision { verdict, why: why(user, act, verdict), notes }
}

/// Returns the grants that determine the verdict.
fn why<'c>(user: &'c User, act: &Act, verdict: Verdict) -> Vec<&'c Grant> {
    let effect = match verdict {
        Verdict::Allowed => Effect::Allow,
        Verdict::Denied => Effect::Deny,
        Verdict::NotAllowed | Verdict::BrokersReply => return Vec::new(),
    };
    let decides = |grant: &&Grant| {
        grant.effect == effect
            && match act {
                Act::Publish { subject, .. } => {
                    grant.side == Side::Publish && grant.rule.filter.matches(subject)
                }
                Act::Subscribe { filter, group } => {
                    let named = &grant.rule.group;
                    grant.side == Side::Subscribe
                        && grant.rule.holds_for(filter)
                        && (named.is_none() || named == group)
                }
            }
    };
    user.grants().iter().filter(decides).collect()
}

fn publish_notes(
    mesh: &Composition,
    user: &User,
    may: &Permissions,
    (subject, reply): (&Subject, Option<&Subject>),
    verdict: Verdict,
    notes: &mut Vec<Note>,
) {
    if let (false, Some(budget)) = (verdict.is_allowed(), may.responses) {
        notes.push(Note::MayReply(budget));
    }
    match verdict {
        Verdict::Allowed => {
            notes.push(Note::Reaches(reach(mesh, user, subject)));
            notes.extend(reply_notes(may, subject, reply));
        }
        Verdict::NotAllowed => notes.extend(missing_to_publish(mesh, user, subject)),
        Verdict::Denied | Verdict::BrokersReply => {}
    }
}

/// Explains the effect of a reply subject, which the server does not check.
fn reply_notes(may: &Permissions, subject: &Subject, reply: Option<&Subject>) -> Vec<Note> {
    let mut notes = Vec::new();
    let responder = match MeshSubject::parse(subject) {
        Ok(MeshSubject::Tool { module, .. }) => Some(Responder::Module(module)),
        Ok(MeshSubject::Ask { .. }) => Some(Responder::Controller),
        _ => None,
    };
    match (responder, reply) {
        (Some(_), None) => notes.push(Note::NoReply),
        (Some(responder), Some(reply)) => {
            let checked = ReplyAddress::check(subject, reply, &responder);
            notes.extend(checked.err().map(Note::InvalidReply));
        }
        (None, _) => {}
    }
    if let Some(reply) = reply.filter(|reply| !may.subscribe.hears(reply)) {
        notes.push(Note::ReplyNotSubscribable(reply.clone()));
    }
    notes
}

/// Suggests the manifest entry that would allow publishing.
fn missing_to_publish(mesh: &Composition, user: &User, subject: &Subject) -> Option<Note> {
    let of_module = match user.principal() {
        Principal::Module { module, .. } => Some(module),
        Principal::Person { .. } => None,
        _ => return None,
    };
    match (MeshSubject::parse(subject).ok()?, of_module) {
        (MeshSubject::Event { module, event }, Some(own)) if module == *own => {
            declare(mesh, user, "emits", event.to_string())
        }
        (MeshSubject::Tool { module, tool }, Some(own)) if !is_reserved_tool(tool.as_str()) => {
            if module == *own {
                return None;
            }
            declare(mesh, user, "calls", format!("{module}.{tool}"))
        }
        (MeshSubject::Tool { module, tool }, None) if !is_reserved_tool(tool.as_str()) => {
            declare(mesh, user, "tools", format!("{module}.{tool}"))
        }
        _ => None,
    }
}

fn subscribe_notes(
    mesh: &Composition,
    user: &User,
    may: &Permissions,
    (filter, group): (&Filter, Option<&QueueGroup>),
    verdict: Verdict,
    notes: &mut Vec<Note>,
) {
    let rules = &may.subscribe;
    match verdict {
        Verdict::Allowed => {
            let hidden = rules.denied().iter().filter(|denied| denied.overlaps(filter));
            let hidden: Vec<Filter> = hidden.cloned().collect();
            if !hidden.is_empty() {
                notes.push(Note::Hidden(hidden));
            }
            let senders = senders(mesh, user, filter);
            if senders.is_empty() {
                notes.push(Note::NoPublishers);
            } else {
                notes.push(Note::SentBy(senders));
            }
        }
        Verdict::NotAllowed => {
            let held = rules.allowed().iter().filter(|rule| rule.holds_for(filter));
            let mut groups: Vec<QueueGroup> = held.filter_map(|rule| rule.group.clone()).collect();
            groups.sort();
            groups.dedup();
            let narrower = rules.allowed().iter().map(|rule| &rule.filter);
            let narrower: Vec<Filter> =
                narrower.filter(|inside| filter.contains(inside)).cloned().collect();
            if !groups.is_empty() {
                notes.push(Note::OnlyInGroups { groups, tried: group.cloned() });
            } else if !narrower.is_empty() {
                notes.push(Note::Narrower(narrower));
            } else {
                notes.extend(missing_to_subscribe(mesh, user, filter));
            }
        }
        Verdict::Denied | Verdict::BrokersReply => {}
    }
}

fn missing_to_subscribe(mesh: &Composition, user: &User, filter: &Filter) -> Option<Note> {
    let Principal::Module { node, module } = user.principal() else { return None };
    let subject = filter.as_subject()?;
    let own = ConsumerRef::new(StreamName::Events, ConsumerName::of_module(node, module));
    if subject == DeliverySubject::of(own).to_subject() {
        return declare(mesh, user, "consumes", "<module>.<event>".to_owned());
    }
    match MeshSubject::parse(&subject).ok()? {
        MeshSubject::Event { .. } => Some(Note::EventsAreDelivered),
        MeshSubject::Tool { module: served, tool } if served == *module => {
            let field = if is_reserved_tool(tool.as_str()) { "provides" } else { "tools" };
            declare(mesh, user, field, tool.to_string())
        }
        _ => None,
    }
}

/// Suggests an entry for the file that defines a module or person.
fn declare(mesh: &Composition, user: &User, field: &'static str, value: String) -> Option<Note> {
    let file = match user.principal() {
        Principal::Module { module, .. } => mesh.mesh().module(module)?.manifest.file().to_owned(),
        _ => user.line()?.file.to_string(),
    };
    Some(Note::Declare { file, field, value })
}

/// Information about a [`Decision`], displayed as a sentence without a full stop.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Note {
    /// The publish is denied, but `allow_responses` permits it as a reply.
    MayReply(Responses),
    /// The recipients of an allowed message.
    Reaches(Reach),
    /// A request without a reply subject is not handled (protocol §4).
    NoReply,
    /// A request with this reply subject is not handled (protocol §4).
    InvalidReply(AddressError),
    /// The sender may not subscribe to its reply subject.
    ReplyNotSubscribable(Subject),
    /// The subscription is allowed, but messages on these subjects are not delivered.
    Hidden(Vec<Filter>),
    /// The subscription requires a queue group.
    OnlyInGroups {
        /// The allowed groups.
        groups: Vec<QueueGroup>,
        /// The group that was tried.
        tried: Option<QueueGroup>,
    },
    /// The filter is denied, but these parts of it are allowed.
    Narrower(Vec<Filter>),
    /// The users and consumers that may publish to the filter.
    SentBy(Vec<String>),
    /// No user may publish to the filter.
    NoPublishers,
    /// Events are delivered by the consumer that `consumes` creates, not by subscription (protocol
    /// §4).
    EventsAreDelivered,
    /// This entry in the module's manifest or the person's definition would allow it.
    Declare {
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
            Self::MayReply(Responses { max, expires }) => write!(
                f,
                "it may publish to any reply subject that it receives: {max} replies within {} s",
                expires.as_secs_f32()
            ),
            Self::Reaches(reach) => reach.fmt(f),
            Self::NoReply => {
                f.write_str("a request without a reply subject is not handled: pass --reply")
            }
            Self::InvalidReply(why) => write!(f, "the responder ignores the request: {why}"),
            Self::ReplyNotSubscribable(reply) => {
                write!(f, "it may not subscribe to {reply}, so it cannot receive the reply")
            }
            Self::Hidden(denied) => write!(f, "messages on {} are denied", list(denied)),
            Self::OnlyInGroups { groups, tried } => {
                let only = if groups.len() == 1 { "queue group" } else { "queue groups" };
                match tried {
                    None => write!(f, "allowed only in {only} {}", list(groups)),
                    Some(tried) => write!(f, "allowed in {only} {}, not in {tried}", list(groups)),
                }
            }
            Self::Narrower(parts) => write!(f, "it may subscribe only to {}", list(parts)),
            Self::SentBy(names) => write!(f, "published by {}", list(names)),
            Self::NoPublishers => f.write_str("no user may publish to it"),
            Self::EventsAreDelivered => {
                f.write_str("events are delivered through the consumer that `consumes` defines")
            }
            Self::Declare { file, field, value } => {
                write!(f, "add {value:?} to `{field}` in {file}")
            }
        }
    }
}

/// Formats `a, b and c`, truncating long lists.
fn list(all: &[impl fmt::Display]) -> String {
    let shown = if all.len() > MAX_LISTED { MAX_LISTED - 1 } else { all.len() };
    let mut words: Vec<String> = all[..shown].iter().map(ToString::to_string).collect();
    if all.len() > shown {
        words.push(format!("{} more", all.len() - shown));
    }
    match words.split_last() {
        Some((last, before)) if !before.is_empty() => format!("{} and {last}", before.join(", ")),
        _ => words.concat(),
    }
}

/// The recipients of an allowed message, displayed as a sentence without a full stop.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reach {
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

impl Reach {
    /// Returns whether the message has no recipient.
    #[must_use]
    fn is_empty(&self) -> bool {
        self.users.is_empty() && self.stream.is_none() && !self.server && !self.sender
    }
}

impl fmt::Display for Reach {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return write!(f, "it has no subscriber in {}", list(&self.accounts));
        }
        let mut parts = Vec::new();
        parts.extend(self.stream.map(|stream| format!("stored in stream {stream}")));
        if self.server {
            parts.push("handled by the server".to_owned());
        }
        if !self.users.is_empty() {
            parts.push(format!("{} may receive it", list(&self.users)));
        } else if self.sender {
            parts.push("only the sender may receive it".to_owned());
        }
        f.write_str(&parts.join("; "))
    }
}

/// Returns the recipients of a message from `user`.
fn reach(mesh: &Composition, user: &User, subject: &Subject) -> Reach {
    let mut accounts = vec![user.account()];
    // Only these subjects cross accounts.
    match user.account() {
        Account::Edge if Passage::is_to_bus(subject) => accounts.push(Account::Bus),
        Account::Bus if Passage::is_to_edge(subject) => accounts.push(Account::Edge),
        _ => {}
    }
    let hears = |user: &&User| {
        accounts.contains(&user.account()) && user.permissions().subscribe.hears(subject)
    };
    let (own, others): (Vec<&User>, Vec<&User>) =
        mesh.users().iter().filter(hears).partition(|other| other.name() == user.name());
    let has_streams = accounts.iter().any(|account| has_streams(*account));
    let takes = |filters: &[Filter]| filters.iter().any(|filter| filter.matches(subject));
    let mut streams = mesh.topology().streams().iter().filter(|_| has_streams);
    let server = ["$JS.API.", "$JS.ACK."].iter().any(|begin| subject.as_str().starts_with(begin));
    Reach {
        users: others.into_iter().map(|user| user.name().to_owned()).collect(),
        stream: streams.find(|stream| takes(&stream.subjects)).map(|stream| stream.name),
        server: server && has_streams,
        sender: !own.is_empty(),
        accounts,
    }
}

/// Returns the users and streams whose messages `user` receives on `filter`.
fn senders(mesh: &Composition, user: &User, filter: &Filter) -> Vec<String> {
    let passes = |filter: &Filter| {
        let mut passages = Passage::all().into_iter();
        passages.any(|passage| match (user.account(), passage) {
            (Account::Edge, Passage::Stream(passing))
            | (Account::Bus, Passage::Service(passing)) => passing.overlaps(filter),
            _ => false,
        })
    };
    let from = |other: Account| {
        other == user.account()
            || matches!(
                (other, user.account()),
                (Account::Edge, Account::Bus) | (Account::Bus, Account::Edge)
            ) && passes(filter)
    };
    let mut names: Vec<String> = (mesh.users().iter())
        .filter(|other| from(other.account()) && may_send(&other.permissions(), filter))
        .map(|other| other.name().to_owned())
        .collect();
    let delivers = has_streams(user.account()) || user.account() == Account::Edge;
    for consumer in mesh.topology().consumers().iter().filter(|_| delivers) {
        let subject = DeliverySubject::of(consumer.reference.clone()).to_subject();
        let arrives = has_streams(user.account()) || Passage::is_to_edge(&subject);
        if arrives && filter.matches(&subject) {
            names.push(format!("the stream {}", consumer.reference.stream));
        }
    }
    names.sort();
    names.dedup();
    names
}

/// Returns whether the permissions clearly allow publishing to part of `filter`.
fn may_send(may: &Permissions, filter: &Filter) -> bool {
    let rules = &may.publish;
    rules.allowed().iter().any(|rule| {
        let denied = |denied: &Filter| denied.contains(filter) || denied.contains(&rule.filter);
        rule.filter.overlaps(filter) && !rules.denied().iter().any(denied)
    })
}

fn has_streams(account: Account) -> bool {
    matches!(account, Account::Bus | Account::Mesh)
}

impl Grant {
    /// Describes what the grant allows or denies, such as `emits the event mail.sent`.
    #[must_use]
    pub fn purpose(&self) -> String {
        match &self.because {
            Because::Rule(words) => (*words).to_owned(),
            Because::Line(_) => declared_purpose(self).unwrap_or_else(|| generic_purpose(self)),
        }
    }
}

/// Describes a grant that a file declares.
fn declared_purpose(grant: &Grant) -> Option<String> {
    if grant.effect == Effect::Deny {
        return None;
    }
    let filter = &grant.rule.filter;
    match (grant.side, filter.as_str()) {
        (Side::Publish, "mesh.tools.>") => return Some("calls every tool".to_owned()),
        (Side::Publish, text) if text.starts_with("$JS.ACK.*.") => {
            return Some("acknowledges events (newer subject format)".to_owned());
        }
        (Side::Publish, text) if text.starts_with("$JS.ACK.") => {
            return Some("acknowledges its events".to_owned());
        }
        (Side::Publish, text) if text.starts_with("_INBOX.*.*.") => {
            return Some("replies to its callers".to_owned());
        }
        _ => {}
    }
    let subject = filter.as_subject()?;
    if grant.side == Side::Subscribe && DeliverySubject::parse(&subject).is_ok() {
        return Some("receives the events that it consumes".to_owned());
    }
    Some(match (grant.side, MeshSubject::parse(&subject).ok()?) {
        (Side::Publish, MeshSubject::Event { module, event }) => {
            format!("emits the event {module}.{event}")
        }
        (Side::Publish, MeshSubject::Tool { module, tool }) => {
            format!("calls the tool {module}.{tool}")
        }
        (Side::Subscribe, MeshSubject::Tool { tool, .. }) if is_reserved_tool(tool.as_str()) => {
            format!("serves the controller's {tool} for its provisions")
        }
        (Side::Subscribe, MeshSubject::Tool { module, tool }) => {
            format!("serves the tool {module}.{tool}")
        }
        _ => return None,
    })
}

fn generic_purpose(grant: &Grant) -> String {
    let does = match (grant.side, grant.effect) {
        (Side::Publish, Effect::Allow) => "publishes to",
        (Side::Publish, Effect::Deny) => "never publishes to",
        (Side::Subscribe, Effect::Allow) => "subscribes to",
        (Side::Subscribe, Effect::Deny) => "never receives",
    };
    match &grant.rule.group {
        None => format!("{does} {}", grant.rule.filter),
        Some(group) => format!("{does} {} in queue group {group}", grant.rule.filter),
    }
}
