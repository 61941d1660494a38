//! Queries and assertions on the event log of a [`TestMesh`](super::TestMesh).

use std::collections::BTreeSet;
use std::fmt::{self, Display};

use mesh_core::dead_letter::{DeadLetter, DeadReason};
use mesh_core::event::EventId;
use mesh_core::identity::Instance;
use mesh_core::manifest::Mesh;
use mesh_core::port::{ErrorKind, TransportError, Verdict};
use mesh_core::tool::ToolFailure;
use mesh_core::topology::MeshSubject;

use crate::trace::{RequestOutcome, TraceEvent, TraceKind};

/// The history of a mesh up to a call of [`settle`](super::TestMesh::settle). `Display` prints all of it.
#[derive(Debug, Clone)]
pub struct Settled {
    pub(super) steps: Vec<TraceEvent>,
    pub(super) backlogs: Vec<Backlog>,
    pub(super) mesh: Mesh,
}

/// The unsettled events of a module instance that has any.
#[derive(Debug, Clone)]
pub(super) struct Backlog {
    pub(super) instance: Instance,
    pub(super) pending: u64,
    pub(super) is_running: bool,
}

impl Settled {
    /// Returns every log entry, oldest first.
    #[must_use]
    pub fn steps(&self) -> &[TraceEvent] {
        &self.steps
    }

    /// Returns the trace of the event with this ID.
    #[must_use]
    pub fn event(&self, id: &EventId) -> EventTrace<'_> {
        let steps =
            self.steps.iter().filter(|step| step.key.as_ref().is_some_and(|key| key.id == *id));
        EventTrace { id: id.clone(), steps: steps.collect(), settled: self }
    }

    /// Returns the traces of all events with a name such as `shop.order.placed`, in publishing order.
    /// The name `>` selects every event.
    #[must_use]
    pub fn events(&self, name: &str) -> Vec<EventTrace<'_>> {
        let published = self.steps.iter().filter(|step| {
            matches!(step.kind, TraceKind::Appended(appended) if !appended.duplicate)
                && (name == ">" || is_named(step, name))
        });
        published.filter_map(|step| Some(self.event(&step.key.as_ref()?.id))).collect()
    }

    /// Returns the trace of the only event with this name.
    ///
    /// # Panics
    /// Panics unless there is exactly one.
    #[track_caller]
    #[must_use]
    pub fn only(&self, name: &str) -> EventTrace<'_> {
        let mut traces = self.events(name);
        assert!(traces.len() == 1, "{name} was published {} times\n{self}", traces.len());
        traces.remove(0)
    }

    /// Returns the port operations that failed, oldest first.
    pub fn refused(&self) -> impl Iterator<Item = (&TraceEvent, &TransportError)> {
        self.steps.iter().filter_map(|step| Some((step, step.error()?)))
    }

    /// Returns one item per reply of a tool such as `mail.count`: `None` for success, or the tool's failure.
    /// Requests without a reply are in [`refused`](Self::refused).
    #[must_use]
    pub fn answers(&self, tool: &str) -> Vec<Option<&ToolFailure>> {
        let replies = self.steps.iter().filter(|step| is_named(step, tool)).filter_map(|step| {
            match &step.kind {
                TraceKind::RequestCompleted { outcome: RequestOutcome::Reply(failure), .. } => {
                    Some(failure.as_ref())
                }
                _ => None,
            }
        });
        replies.collect()
    }

    /// Asserts that permission was denied for an event or tool, such as `shop.order.cancelled`.
    ///
    /// # Panics
    /// Panics otherwise.
    #[track_caller]
    pub fn assert_denied(&self, name: &str) {
        let denied = self
            .refused()
            .any(|(step, error)| error.kind() == ErrorKind::Denied && is_named(step, name));
        assert!(denied, "{name} was never denied\n{self}");
    }

    /// Asserts that a tool was called and that every call succeeded.
    ///
    /// # Panics
    /// Panics otherwise.
    #[track_caller]
    pub fn assert_answered(&self, tool: &str) {
        let is_request = |step: &&TraceEvent| {
            matches!(step.kind, TraceKind::RequestSent { .. }) && is_named(step, tool)
        };
        let sent = self.steps.iter().filter(is_request).count();
        let succeeded = self.answers(tool).iter().filter(|failure| failure.is_none()).count();
        assert!(
            sent > 0 && sent == succeeded,
            "{succeeded} of {sent} calls of {tool} succeeded\n{self}"
        );
    }

    /// Asserts that nothing failed, was retried or dead-lettered, and that nothing is pending.
    ///
    /// # Panics
    /// Panics otherwise.
    #[track_caller]
    pub fn assert_quiet(&self) {
        for step in &self.steps {
            let ok = match &step.kind {
                TraceKind::Settled { verdict, error, .. } => {
                    *verdict == Verdict::Ack && error.is_none()
                }
                TraceKind::RequestCompleted { outcome, .. } => {
                    matches!(outcome, RequestOutcome::Reply(None) | RequestOutcome::Cancelled)
                }
                TraceKind::Failed(_) | TraceKind::Released { .. } | TraceKind::DeadLettered(_) => {
                    false
                }
                _ => true,
            };
            assert!(ok, "unexpected failure:\n{step}\nfull log:\n{self}");
        }
        assert!(self.backlogs.is_empty(), "events are pending\n{self}");
    }
}

impl Display for Settled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for trace in self.events(">") {
            writeln!(f, "{trace}")?;
        }
        for step in self.steps.iter().filter(|step| step.key.is_none() || step.error().is_some()) {
            writeln!(
                f,
                "{step}  {}",
                step.subject.as_ref().map_or("", |subject| subject.as_str())
            )?;
        }
        for Backlog { instance, pending, is_running } in &self.backlogs {
            let note = if *is_running { "" } else { " and is not running in this test" };
            writeln!(f, "{instance} has {pending} pending events{note}")?;
        }
        Ok(())
    }
}

/// Returns whether the entry concerns the event or tool with this qualified name.
fn is_named(step: &TraceEvent, name: &str) -> bool {
    match step.subject.as_ref().map(MeshSubject::parse) {
        Some(Ok(
            MeshSubject::Event { module, event } | MeshSubject::Replay { module, event, .. },
        )) => format!("{module}.{event}") == name,
        Some(Ok(MeshSubject::Tool { module, tool })) => format!("{module}.{tool}") == name,
        _ => false,
    }
}

/// The log entries of one event. `Display` prints them.
///
/// Methods identify a module as `mail`, or as `mail on n1` for a single node.
#[derive(Debug, Clone)]
pub struct EventTrace<'a> {
    id: EventId,
    steps: Vec<&'a TraceEvent>,
    settled: &'a Settled,
}

impl<'a> EventTrace<'a> {
    /// Returns the event ID.
    #[must_use]
    pub fn id(&self) -> &str {
        self.id.as_str()
    }

    /// Returns the entries, oldest first.
    pub fn steps(&self) -> impl Iterator<Item = &'a TraceEvent> + '_ {
        self.steps.iter().copied()
    }

    /// Returns the instances to which the event was delivered.
    #[must_use]
    pub fn reached(&self) -> BTreeSet<Instance> {
        self.actors(|kind| matches!(kind, TraceKind::Delivered { .. })).collect()
    }

    /// Returns the instances that acknowledged the event.
    #[must_use]
    pub fn handled(&self) -> BTreeSet<Instance> {
        self.actors(|kind| matches!(kind, TraceKind::Settled { verdict: Verdict::Ack, .. }))
            .collect()
    }

    /// Returns the instances that consume the event according to their manifests.
    #[must_use]
    pub fn declared(&self) -> BTreeSet<Instance> {
        let key = self.steps().find_map(|step| step.key.as_ref());
        key.iter().flat_map(|key| self.settled.mesh.consumers_of(&key.module, &key.name)).collect()
    }

    /// Returns the event's dead letters.
    pub fn dead_letters(&self) -> impl Iterator<Item = &'a DeadLetter> + '_ {
        self.steps().filter_map(dead_letter)
    }

    /// Returns the number of deliveries to `module`.
    #[must_use]
    pub fn attempts(&self, module: &str) -> usize {
        let receivers = self.actors(|kind| matches!(kind, TraceKind::Delivered { .. }));
        receivers.filter(|instance| is_module(instance, module)).count()
    }

    fn actors(&self, select: fn(&TraceKind) -> bool) -> impl Iterator<Item = Instance> + '_ {
        self.steps().filter(move |step| select(&step.kind)).filter_map(TraceEvent::instance)
    }

    /// Returns the event's consumers that have a backlog but are not running.
    fn stopped(&self) -> BTreeSet<Instance> {
        let stopped = self.settled.backlogs.iter().filter(|backlog| !backlog.is_running);
        &stopped.map(|backlog| backlog.instance.clone()).collect::<BTreeSet<_>>() & &self.declared()
    }

    /// Asserts that exactly these modules handled the event.
    ///
    /// # Panics
    /// Panics otherwise.
    #[track_caller]
    pub fn assert_handled_by(&self, modules: &[&str]) {
        let handled = self.handled();
        let ok = handled.iter().all(|one| modules.iter().any(|module| is_module(one, module)))
            && modules.iter().all(|module| handled.iter().any(|one| is_module(one, module)));
        assert!(ok, "handled by: {}; expected: {}\n{self}", list(handled), list(modules));
    }

    /// Asserts that the event was delivered to all of its running consumers and to no other module.
    ///
    /// # Panics
    /// Panics otherwise.
    #[track_caller]
    pub fn assert_reached_its_consumers(&self) {
        let (reached, declared) = (self.reached(), self.declared());
        let ok = &reached | &self.stopped() == declared;
        assert!(ok, "delivered to: {}; expected: {}\n{self}", list(reached), list(declared));
    }

    /// Asserts that the event was published but never delivered.
    ///
    /// # Panics
    /// Panics otherwise.
    #[track_caller]
    pub fn assert_reached_nobody(&self) {
        let published = self.steps().any(|step| matches!(step.kind, TraceKind::Appended(_)));
        let reached = self.reached();
        assert!(published && reached.is_empty(), "delivered to: {}\n{self}", list(reached));
    }

    /// Asserts that `module` has exactly one dead letter for the event, with this reason.
    ///
    /// # Panics
    /// Panics otherwise.
    #[track_caller]
    pub fn assert_dead_at(&self, module: &str, reason: DeadReason) {
        let steps =
            self.steps().filter(|step| step.instance().is_some_and(|one| is_module(&one, module)));
        let found: Vec<_> = steps.filter_map(dead_letter).map(|letter| letter.reason).collect();
        assert!(
            found == [reason],
            "dead letters at {module}: {}; expected: {reason}\n{self}",
            list(found)
        );
    }
}

impl Display for EventTrace<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(key) = self.steps().find_map(|step| step.key.as_ref()) else {
            return write!(f, "unknown event {}", self.id);
        };
        write!(f, "{}.{} {}", key.module, key.name, key.id)?;
        for step in &self.steps {
            write!(f, "\n{step}")?;
        }
        for instance in self.stopped() {
            write!(f, "\n  {instance} consumes it and is not running in this test")?;
        }
        f.write_str(if self.declared().is_empty() { "\n  no module consumes it" } else { "" })
    }
}

fn dead_letter(step: &TraceEvent) -> Option<&DeadLetter> {
    let TraceKind::DeadLettered(letter) = &step.kind else { return None };
    Some(letter)
}

fn is_module(instance: &Instance, name: &str) -> bool {
    instance.module.as_str() == name || instance.to_string() == name
}

fn list(items: impl IntoIterator<Item = impl Display>) -> String {
    let items = items.into_iter().map(|item| item.to_string());
    items.reduce(|all, item| format!("{all}, {item}")).unwrap_or_else(|| "none".to_owned())
}
