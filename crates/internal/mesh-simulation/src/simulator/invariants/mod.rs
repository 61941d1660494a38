//! Properties that every simulation must satisfy, checked against its trace.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::fmt;
use std::time::Duration;

use mesh_core::dead_letter::DeadLetterReason;
use mesh_core::event::RetryPolicy;
use mesh_core::identity::{Instance, Principal};
use mesh_core::name::{ConsumerName, NodeName};
use mesh_core::port::{AckKind, ErrorKind};
use mesh_core::subject::Subject;
use mesh_core::tool::ToolRef;
use mesh_core::topology::{MeshSubject, StreamName};
use mesh_manifest::Mesh;
use mesh_policy::compose::Composition;

use crate::faults::{Fault, InjectionPoint};
use crate::rng::derive_seed;
use crate::simulator::expiring_set::ExpiringSet;
use crate::trace::{EventKey, RequestOutcome, TraceEvent, TraceKind};

/// How long completed requests and injected duplicates are remembered. This bounds memory.
const HISTORY: Duration = Duration::from_hours(1);

/// A property of the trace. Each run has its own instance; see
/// [`Settings::invariants`](crate::simulator::Settings::invariants).
pub trait Invariant: Send {
    /// Returns a short statement of the property.
    fn name(&self) -> &'static str;

    /// Checks the next event.
    ///
    /// # Errors
    /// Returns a description of the violation.
    fn observe(&mut self, mesh: &Composition, event: &TraceEvent) -> Result<(), String>;

    /// Returns the violations at the end of a run. `pending` describes unfinished work.
    fn finish(&mut self, _pending: &[String]) -> Vec<String> {
        Vec::new()
    }

    /// Returns how many events could have violated the property. With 0, the run proves nothing about it.
    fn exercised(&self) -> u64;
}

/// A failed invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Violation {
    /// The virtual time.
    pub at: Duration,
    /// The [name](Invariant::name) of the invariant.
    pub invariant: &'static str,
    /// The description.
    pub description: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: at {:?}: {}", self.invariant, self.at, self.description)
    }
}

/// Returns the built-in invariants.
#[must_use]
pub fn all() -> Vec<Box<dyn Invariant>> {
    vec![
        Box::new(NoLoss::default()),
        Box::new(HandledOnce::default()),
        Box::new(NoHealthyDeadLetter::default()),
        Box::new(NoStaleDeclaration::default()),
        Box::new(WithinGrants::default()),
        Box::new(RequestsCompleteOnce::default()),
        Box::new(NothingPending::default()),
    ]
}

pub(crate) fn fingerprint(value: impl fmt::Display) -> u64 {
    derive_seed(0, value)
}

/// Returns a set that remembers entries for as long as an event can be redelivered.
fn retention_set(mesh: &Composition) -> ExpiringSet {
    let max_age = mesh.topology().stream(StreamName::Events).and_then(|events| events.max_age);
    ExpiringSet::new(max_age.unwrap_or(Duration::from_hours(7 * 24)))
}

/// The events that each consumer has yet to settle, according to the manifests.
#[derive(Debug, Default)]
pub(crate) struct Backlog(HashMap<u64, Unsettled>);

#[derive(Debug)]
struct Unsettled {
    key: EventKey,
    confirmed: bool,
    consumers: Vec<ConsumerName>,
}

impl Backlog {
    /// Updates the backlog for a trace event.
    pub(crate) fn apply(&mut self, mesh: &Composition, event: &TraceEvent) {
        let Some(key) = &event.key else { return };
        let id = fingerprint(key);
        let Some(entry) = self.0.get_mut(&id) else {
            if matches!(event.kind, TraceKind::Appending) {
                let instances = mesh.mesh().consumers_of(&key.module, &key.name);
                let consumers =
                    instances.map(|instance| mesh.mesh().consumer_name(&instance)).collect();
                self.0.insert(id, Unsettled { key: key.clone(), confirmed: false, consumers });
            }
            return;
        };
        match &event.kind {
            TraceKind::Appended(appended) if !appended.duplicate => entry.confirmed = true,
            kind if settles(kind) => {
                let actor = event.instance().map(|instance| mesh.mesh().consumer_name(&instance));
                entry.consumers.retain(|name| Some(name) != actor.as_ref());
            }
            // Nothing will be delivered for a rejected publish or for a repeat of a settled event.
            kind if !entry.confirmed && stores_nothing(kind) => {
                self.0.remove(&id);
                return;
            }
            _ => {}
        }
        if entry.confirmed && entry.consumers.is_empty() {
            self.0.remove(&id);
        }
    }

    /// Returns each confirmed event with each consumer that has not settled it, in no particular order.
    pub(crate) fn confirmed(&self) -> impl Iterator<Item = (&EventKey, &ConsumerName)> {
        let confirmed = self.0.values().filter(|entry| entry.confirmed);
        confirmed.flat_map(|entry| entry.consumers.iter().map(|name| (&entry.key, name)))
    }
}

/// Returns whether a consumer is finished with the event.
fn settles(kind: &TraceKind) -> bool {
    match kind {
        TraceKind::Settled { ack_kind: AckKind::Nak { .. }, .. } => false,
        TraceKind::Settled { error: None, .. } | TraceKind::DeadLettered(_) => true,
        // The broker may or may not have received the ack. If it has not, the final check reports
        // the event as pending.
        TraceKind::Settled { error: Some(error), .. } => error.kind() == ErrorKind::TimedOut,
        _ => false,
    }
}

fn stores_nothing(kind: &TraceKind) -> bool {
    use ErrorKind::{Denied, Full, Invalid, NotFound, TooLarge};
    match kind {
        TraceKind::Appended(appended) => appended.duplicate,
        TraceKind::Failed(error) => {
            matches!(error.kind(), Denied | Invalid | TooLarge | Full | NotFound)
        }
        _ => false,
    }
}

/// Every consumer named by the manifests acks or dead-letters each confirmed event.
#[derive(Debug, Default)]
struct NoLoss {
    backlog: Backlog,
    /// Terminated deliveries whose dead letter has not appeared yet.
    terminated: BTreeSet<String>,
    dead_lettered: Option<ExpiringSet>,
    confirmed: u64,
}

impl Invariant for NoLoss {
    fn name(&self) -> &'static str {
        "no stored event is lost"
    }

    fn observe(&mut self, mesh: &Composition, event: &TraceEvent) -> Result<(), String> {
        self.backlog.apply(mesh, event);
        let Some(key) = &event.key else { return Ok(()) };
        let delivery = || format!("{key} at {}", event.actor);
        let dead_lettered = self.dead_lettered.get_or_insert_with(|| retention_set(mesh));
        match &event.kind {
            TraceKind::Appended(appended) => self.confirmed += u64::from(!appended.duplicate),
            // Terminating a duplicate creates no second dead letter.
            TraceKind::Settled { ack_kind: AckKind::Terminate(_), error: None, .. }
                if !dead_lettered.contains(fingerprint(delivery())) =>
            {
                self.terminated.insert(delivery());
            }
            // If the termination was lost, the redelivery may succeed.
            TraceKind::Settled { ack_kind: AckKind::Ack, error: None, .. } => {
                self.terminated.remove(&delivery());
            }
            TraceKind::DeadLettered(_) => {
                self.terminated.remove(&delivery());
                dead_lettered.insert(event.at, fingerprint(delivery()));
            }
            _ => {}
        }
        Ok(())
    }

    fn finish(&mut self, _: &[String]) -> Vec<String> {
        let lost =
            self.backlog.confirmed().map(|(key, name)| format!("{name} never settled {key}"));
        let missing = self
            .terminated
            .iter()
            .map(|delivery| format!("no dead letter for terminated {delivery}"));
        lost.chain(missing).collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn exercised(&self) -> u64 {
        self.confirmed
    }
}

/// Each handler processes an event at most once, despite redeliveries and crashes.
#[derive(Debug, Default)]
struct HandledOnce {
    handled: Option<ExpiringSet>,
    redeliveries: u64,
}

impl Invariant for HandledOnce {
    fn name(&self) -> &'static str {
        "each handler processes an event at most once"
    }

    fn observe(&mut self, mesh: &Composition, event: &TraceEvent) -> Result<(), String> {
        match (&event.kind, &event.key) {
            (TraceKind::Handled(pattern), Some(key)) => {
                let run = format!("handler {pattern} of {} processed {key}", event.actor);
                let handled = self.handled.get_or_insert_with(|| retention_set(mesh));
                if !handled.insert(event.at, fingerprint(&run)) {
                    return Err(format!("{run} twice"));
                }
            }
            (TraceKind::Delivered { delivery_count: 2.. }, Some(_)) => self.redeliveries += 1,
            _ => {}
        }
        Ok(())
    }

    fn exercised(&self) -> u64 {
        self.redeliveries
    }
}

/// An event is dead-lettered only because of its own handler runs, never because of restarts, lost
/// connections or the crashes of other events.
#[derive(Debug, Default)]
struct NoHealthyDeadLetter {
    /// The unsuccessful runs of each event that a consumer has not acknowledged.
    runs: HashMap<u64, Runs>,
    checked: u64,
}

#[derive(Debug, Default, Clone, Copy)]
struct Runs {
    failures: u32,
    interruptions: u32,
    interrupted_alone: bool,
}

impl Invariant for NoHealthyDeadLetter {
    fn name(&self) -> &'static str {
        "a healthy event is never dead-lettered"
    }

    fn observe(&mut self, mesh: &Composition, event: &TraceEvent) -> Result<(), String> {
        let (Principal::Module { module, .. }, Some(key)) = (&event.actor, &event.key) else {
            return Ok(());
        };
        let id = || fingerprint(format_args!("{key} at {}", event.actor));
        match &event.kind {
            TraceKind::HandlerFailed => self.runs.entry(id()).or_default().failures += 1,
            TraceKind::HandlerInterrupted { alone } => {
                let runs = self.runs.entry(id()).or_default();
                runs.interruptions += 1;
                runs.interrupted_alone |= alone;
            }
            TraceKind::Settled { ack_kind: AckKind::Ack, .. } => _ = self.runs.remove(&id()),
            TraceKind::DeadLettered(letter) => {
                self.checked += 1;
                let Runs { failures, interruptions, interrupted_alone } =
                    self.runs.get(&id()).copied().unwrap_or_default();
                let is_justified = match letter.reason {
                    DeadLetterReason::Rejected => failures > 0,
                    DeadLetterReason::MaxAttempts => {
                        (mesh.mesh().module(module)).is_some_and(|own| {
                            let limit = own.manifest.delivery.retry.max_attempts;
                            failures >= limit.unwrap_or(RetryPolicy::DEFAULT_ATTEMPTS)
                        })
                    }
                    DeadLetterReason::Crashed => interruptions >= 2 && interrupted_alone,
                    DeadLetterReason::MaxDeliver => false,
                    _ => true,
                };
                if !is_justified {
                    return Err(format!(
                        "{key} was dead-lettered at {} as {} after {failures} failures and \
                         {interruptions} interruptions",
                        event.actor, letter.reason
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn exercised(&self) -> u64 {
        self.checked
    }
}

/// A host never applies a declaration that is older than one it has applied.
#[derive(Debug, Default)]
struct NoStaleDeclaration {
    newest: BTreeMap<NodeName, u64>,
    ignored: u64,
}

impl Invariant for NoStaleDeclaration {
    fn name(&self) -> &'static str {
        "a stale declaration is never applied"
    }

    fn observe(&mut self, _: &Composition, event: &TraceEvent) -> Result<(), String> {
        match (&event.kind, &event.actor) {
            (TraceKind::DeclarationApplied(number), Principal::Host { node }) => {
                let newest = self.newest.entry(node.clone()).or_default();
                if *number <= *newest {
                    return Err(format!("{node} applied declaration {number} after {newest}"));
                }
                *newest = *number;
            }
            (TraceKind::DeclarationIgnored(_), _) => self.ignored += 1,
            _ => {}
        }
        Ok(())
    }

    fn exercised(&self) -> u64 {
        self.ignored
    }
}

/// Principals send and receive only the messages that their manifests allow. The check is
/// independent of the broker's permissions.
#[derive(Debug, Default)]
struct WithinGrants {
    checked: u64,
}

impl Invariant for WithinGrants {
    fn name(&self) -> &'static str {
        "messages stay within their grants"
    }

    fn observe(&mut self, mesh: &Composition, event: &TraceEvent) -> Result<(), String> {
        use TraceKind::{
            Appended, Delivered, Published, Received, RequestCompleted, RequestReceived,
        };
        let TraceEvent { actor, subject: Some(subject), kind, .. } = event else { return Ok(()) };
        let (verb, is_allowed): (_, fn(&Mesh, &Principal, MeshSubject) -> bool) = match kind {
            // The controller may do anything.
            _ if matches!(actor, Principal::Controller { .. }) => {
                return Ok(());
            }
            Received | Delivered { .. } | RequestReceived { .. } => ("received", may_receive),
            Published
            | Appended(_)
            | RequestCompleted { outcome: RequestOutcome::Reply(_), .. } => {
                ("published", may_publish)
            }
            _ => return Ok(()),
        };
        self.checked += 1;
        if MeshSubject::parse(subject).is_ok_and(|parsed| is_allowed(mesh.mesh(), actor, parsed)) {
            return Ok(());
        }
        Err(format!("{actor} {verb} {subject}"))
    }

    fn exercised(&self) -> u64 {
        self.checked
    }
}

fn may_receive(mesh: &Mesh, principal: &Principal, subject: MeshSubject) -> bool {
    match (principal, subject) {
        (Principal::Module { module: own, .. }, MeshSubject::Event { module, event }) => {
            let consumes = mesh.module(own).map(|found| &found.manifest.consumes);
            consumes.is_some_and(|patterns| patterns.iter().any(|p| p.matches(&module, &event)))
        }
        (Principal::Module { node, module }, MeshSubject::Replay { consumer, .. }) => {
            consumer == mesh.consumer_name(&Instance { node: node.clone(), module: module.clone() })
        }
        (Principal::Module { module: own, .. }, MeshSubject::Tool { module, tool }) => {
            *own == module && mesh.is_served(&ToolRef { module, tool })
        }
        (Principal::Host { node: own }, MeshSubject::Declare { node }) => *own == node,
        _ => false,
    }
}

fn may_publish(mesh: &Mesh, principal: &Principal, subject: MeshSubject) -> bool {
    match (principal, subject) {
        (Principal::Module { module: own, .. }, MeshSubject::Event { module, event }) => {
            *own == module && mesh.module(own).is_some_and(|m| m.manifest.emits.contains(&event))
        }
        (_, MeshSubject::Tool { module, tool }) => {
            mesh.may_call(principal, &ToolRef { module, tool })
        }
        (
            Principal::Host { node: own },
            MeshSubject::Report { node } | MeshSubject::Alive { node },
        ) => *own == node,
        _ => false,
    }
}

/// Tracks that each request completes exactly once, with its own reply or an error.
#[derive(Debug, Default)]
struct RequestTracker {
    requests: BTreeMap<u64, Request>,
    /// The IDs of completed requests, by completion time.
    completed: VecDeque<(Duration, u64)>,
    sent: u64,
}

#[derive(Debug)]
struct Request {
    /// The event that sent the request, until it completes.
    open: Option<TraceEvent>,
    received: u64,
}

impl RequestTracker {
    fn send(&mut self, id: u64, event: &TraceEvent) {
        self.sent += 1;
        self.requests.insert(id, Request { open: Some(event.clone()), received: 0 });
    }

    fn complete(&mut self, id: u64, at: Duration, outcome: &RequestOutcome) -> Result<(), String> {
        if self.requests.get_mut(&id).and_then(|request| request.open.take()).is_none() {
            return Err(format!("request {id} completed twice or was never sent"));
        }
        self.completed.push_back((at, id));
        match outcome {
            RequestOutcome::WrongReply => {
                Err(format!("request {id} got the reply to another request"))
            }
            _ => Ok(()),
        }
    }

    /// Forgets the requests that completed more than [`HISTORY`] ago.
    fn expire(&mut self, now: Duration) {
        while let Some((_, id)) = self.completed.pop_front_if(|(at, _)| *at + HISTORY <= now) {
            self.requests.remove(&id);
        }
    }

    fn open(&self) -> impl Iterator<Item = (u64, &TraceEvent)> {
        self.requests.iter().filter_map(|(id, request)| Some((*id, request.open.as_ref()?)))
    }

    fn finish(&self) -> Vec<String> {
        self.open()
            .map(|(id, sent)| format!("request {id} of {} never completed", sent.actor))
            .collect()
    }
}

/// A tool request completes exactly once and is received at most once, unless a fault duplicated it.
#[derive(Debug, Default)]
struct RequestsCompleteOnce {
    tracker: RequestTracker,
    /// Each injected duplicate: its time, the copies not yet received, and the requests it may belong to.
    duplicates: VecDeque<(Duration, u8, Vec<u64>)>,
}

impl Invariant for RequestsCompleteOnce {
    fn name(&self) -> &'static str {
        "each request completes exactly once"
    }

    fn observe(&mut self, _: &Composition, event: &TraceEvent) -> Result<(), String> {
        self.tracker.expire(event.at);
        while self.duplicates.pop_front_if(|(at, ..)| *at + HISTORY <= event.at).is_some() {}
        match &event.kind {
            TraceKind::RequestSent { id } => self.tracker.send(*id, event),
            TraceKind::RequestCompleted { id, outcome } => {
                self.tracker.complete(*id, event.at, outcome)?;
            }
            TraceKind::Fault(Fault::Duplicate { copies }, InjectionPoint::Request) => {
                let origin = |event: &TraceEvent| -> (Principal, Option<Subject>) {
                    (event.actor.clone(), event.subject.clone())
                };
                let candidates =
                    self.tracker.open().filter(|(_, sent)| origin(sent) == origin(event));
                self.duplicates.push_back((
                    event.at,
                    *copies,
                    candidates.map(|(id, _)| id).collect(),
                ));
            }
            TraceKind::RequestReceived { id: Some(id) } => {
                let Some(request) = self.tracker.requests.get_mut(id) else { return Ok(()) };
                request.received += 1;
                if request.received > 1 {
                    let mut duplicates = self.duplicates.iter_mut();
                    let found = duplicates.find(|(_, left, ids)| *left > 0 && ids.contains(id));
                    found
                        .ok_or(format!("request {id} was received {} times", request.received))?
                        .1 -= 1;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn finish(&mut self, _: &[String]) -> Vec<String> {
        self.tracker.finish()
    }

    fn exercised(&self) -> u64 {
        self.tracker.sent
    }
}

/// No delivery or request is pending at the end of a run.
#[derive(Debug, Default)]
struct NothingPending {
    started: u64,
    checked: u64,
}

impl Invariant for NothingPending {
    fn name(&self) -> &'static str {
        "nothing is pending at the end"
    }

    fn observe(&mut self, _: &Composition, event: &TraceEvent) -> Result<(), String> {
        use TraceKind::{Delivered, RequestSent};
        let starts = matches!(event.kind, Delivered { delivery_count: 1 } | RequestSent { .. });
        self.started += u64::from(starts);
        Ok(())
    }

    fn finish(&mut self, pending: &[String]) -> Vec<String> {
        self.checked = self.started;
        pending.to_vec()
    }

    fn exercised(&self) -> u64 {
        self.checked
    }
}
