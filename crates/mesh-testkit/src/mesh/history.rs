//! Queries and assertions on the event log of a [`TestMesh`](super::TestMesh).

use std::any::type_name;
use std::collections::BTreeSet;
use std::fmt::{self, Display};

use mesh_core::dead_letter::{DeadLetter, DeadLetterReason};
use mesh_core::event::EventId;
use mesh_core::identity::Instance;
use mesh_core::name::{EventName, ModuleName};
use mesh_core::port::{AckKind, ErrorKind, TransportError};
use mesh_core::tool::ToolFailure;
use mesh_core::topology::MeshSubject;
use mesh_manifest::{AssignedModule, Mesh};
use mesh_service::Event;
use serde::de::DeserializeOwned;

use super::fail;
use crate::trace::{EventKey, RequestOutcome, TraceEvent, TraceKind};

/// The history of a mesh up to a call of [`settle`](super::TestMesh::settle). `Display` prints all of it.
///
/// # Panics
/// Every method that takes the name of an event, tool or module panics if no manifest declares the
/// name and the test never used it. A misspelt name therefore cannot pass for "nothing happened".
#[derive(Debug, Clone)]
pub struct History {
    pub(super) entries: Vec<TraceEvent>,
    pub(super) backlogs: Vec<Backlog>,
    pub(super) mesh: Mesh,
}

/// The number of unsettled events of one module instance. Instances without unsettled events have
/// no `Backlog`.
#[derive(Debug, Clone)]
pub(super) struct Backlog {
    pub(super) instance: Instance,
    pub(super) pending: u64,
    pub(super) is_running: bool,
}

impl History {
    /// Returns every log entry, oldest first.
    #[must_use]
    pub fn entries(&self) -> &[TraceEvent] {
        &self.entries
    }

    /// Returns the trace of the event with this ID.
    ///
    /// # Panics
    /// Panics if events with different names have the ID. Use [`events`](Self::events) for those.
    #[track_caller]
    #[must_use]
    pub fn event(&self, id: &EventId) -> EventTrace<'_> {
        let mut keys =
            self.entries.iter().filter_map(|entry| entry.key.as_ref()).filter(|key| key.id == *id);
        let Some(key) = keys.next() else {
            return EventTrace { id: id.clone(), entries: Vec::new(), history: self };
        };
        let is_unique = keys.all(|other| other == key);
        assert!(is_unique, "several events have the ID {id}; select one by its name\n{self}");
        self.trace(key)
    }

    fn trace(&self, key: &EventKey) -> EventTrace<'_> {
        let entries = self.entries.iter().filter(|entry| entry.key.as_ref() == Some(key));
        EventTrace { id: key.id.clone(), entries: entries.collect(), history: self }
    }

    /// Returns the traces of all events with a name such as `shop.order.placed`, in publishing order.
    /// The name `>` selects every event.
    #[track_caller]
    #[must_use]
    pub fn events(&self, name: &str) -> Vec<EventTrace<'_>> {
        if name != ">" {
            self.assert_known("event", name, &declared_events(&self.mesh));
        }
        let published = self.entries.iter().filter(|entry| {
            matches!(entry.kind, TraceKind::Appended(appended) if !appended.duplicate)
                && (name == ">" || is_named(entry, name))
        });
        published.filter_map(|entry| Some(self.trace(entry.key.as_ref()?))).collect()
    }

    /// Returns the payloads of the events of type `E`, in publishing order. An event that was
    /// published again with the same ID, as by a retried handler, appears once.
    ///
    /// # Panics
    /// Panics if a payload is not a valid `E`.
    #[track_caller]
    #[must_use]
    pub fn published<E: Event + DeserializeOwned>(&self) -> Vec<E> {
        let mut seen = BTreeSet::new();
        let mut traces = self.events(E::NAME);
        traces.retain(|trace| seen.insert(trace.id().to_owned()));
        traces.iter().map(EventTrace::payload).collect()
    }

    /// Returns the trace of the only event with this name.
    ///
    /// # Panics
    /// Panics unless there is exactly one.
    #[track_caller]
    #[must_use]
    pub fn single_event(&self, name: &str) -> EventTrace<'_> {
        let mut traces = self.events(name);
        assert!(traces.len() == 1, "{name} was published {} times\n{self}", traces.len());
        traces.remove(0)
    }

    /// Returns the port operations that failed, oldest first.
    pub fn failures(&self) -> impl Iterator<Item = (&TraceEvent, &TransportError)> {
        self.entries.iter().filter_map(|entry| Some((entry, entry.error()?)))
    }

    /// Returns one item per reply of a tool such as `mail.count`: `None` for success, or the tool's failure.
    /// Requests without a reply are in [`failures`](Self::failures).
    #[track_caller]
    #[must_use]
    pub fn replies(&self, tool: &str) -> Vec<Option<&ToolFailure>> {
        self.assert_known("tool", tool, &declared_tools(&self.mesh));
        let replies =
            self.entries.iter().filter(|entry| is_named(entry, tool)).filter_map(|entry| {
                match &entry.kind {
                    TraceKind::RequestCompleted {
                        outcome: RequestOutcome::Reply(failure), ..
                    } => Some(failure.as_ref()),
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
            .failures()
            .any(|(entry, error)| error.kind() == ErrorKind::Denied && is_named(entry, name));
        assert!(denied, "{name} was never denied\n{self}");
    }

    /// Asserts that a tool was called and that every call succeeded.
    ///
    /// # Panics
    /// Panics otherwise.
    #[track_caller]
    pub fn assert_calls_succeeded(&self, tool: &str) {
        let is_request = |entry: &&TraceEvent| {
            matches!(entry.kind, TraceKind::RequestSent { .. }) && is_named(entry, tool)
        };
        let sent = self.entries.iter().filter(is_request).count();
        let succeeded = self.replies(tool).iter().filter(|failure| failure.is_none()).count();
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
    pub fn assert_no_failures(&self) {
        for entry in &self.entries {
            let ok = match &entry.kind {
                TraceKind::Settled { ack_kind, error, .. } => {
                    *ack_kind == AckKind::Ack && error.is_none()
                }
                TraceKind::RequestCompleted { outcome, .. } => {
                    matches!(outcome, RequestOutcome::Reply(None) | RequestOutcome::Cancelled)
                }
                TraceKind::Failed(_) | TraceKind::Released | TraceKind::DeadLettered(_) => false,
                _ => true,
            };
            assert!(ok, "unexpected failure:\n{entry}\nfull log:\n{self}");
        }
        assert!(self.backlogs.is_empty(), "events are pending\n{self}");
    }

    #[track_caller]
    fn assert_known(&self, kind: &str, name: &str, declared: &BTreeSet<String>) {
        let is_known =
            declared.contains(name) || self.entries.iter().any(|entry| is_named(entry, name));
        assert!(is_known, "unknown {kind} {name}; expected one of: {}", list(declared));
    }
}

/// Returns the events that the modules emit, and those that they consume by name from modules
/// outside the mesh.
pub(super) fn declared_events(mesh: &Mesh) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for AssignedModule { manifest, .. } in mesh.modules() {
        names.extend(manifest.emits.iter().map(|event| format!("{}.{event}", manifest.name)));
        for pattern in &manifest.consumes {
            if let Some((emitter, _)) = split_event_name(pattern.as_str())
                && mesh.module(&emitter).is_none()
            {
                names.insert(pattern.as_str().to_owned());
            }
        }
    }
    names
}

/// Splits `<module>.<event>`. Returns `None` for a pattern or an invalid name.
pub(super) fn split_event_name(name: &str) -> Option<(ModuleName, EventName)> {
    let (module, event) = name.split_once('.')?;
    Some((module.parse().ok()?, event.parse().ok()?))
}

fn declared_tools(mesh: &Mesh) -> BTreeSet<String> {
    let names = mesh.modules().flat_map(|AssignedModule { manifest, .. }| {
        manifest.tools.iter().map(|tool| format!("{}.{}", manifest.name, tool.name))
    });
    names.collect()
}

impl Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for trace in self.events(">") {
            writeln!(f, "{trace}")?;
        }
        for entry in
            self.entries.iter().filter(|entry| entry.key.is_none() || entry.error().is_some())
        {
            writeln!(
                f,
                "{entry}  {}",
                entry.subject.as_ref().map_or("", |subject| subject.as_str())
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
fn is_named(entry: &TraceEvent, name: &str) -> bool {
    match entry.subject.as_ref().map(MeshSubject::parse) {
        Some(Ok(
            MeshSubject::Event { module, event } | MeshSubject::Replay { module, event, .. },
        )) => format!("{module}.{event}") == name,
        Some(Ok(MeshSubject::Tool { module, tool })) => format!("{module}.{tool}") == name,
        _ => false,
    }
}

/// The log entries of one event. `Display` prints them.
///
/// Methods that take a module accept `mail` for all of its instances, or `mail on n1` for the
/// instance on one node.
#[derive(Debug, Clone)]
pub struct EventTrace<'a> {
    id: EventId,
    entries: Vec<&'a TraceEvent>,
    history: &'a History,
}

impl<'a> EventTrace<'a> {
    /// Returns the event ID.
    #[must_use]
    pub fn id(&self) -> &str {
        self.id.as_str()
    }

    /// Decodes the event's payload.
    ///
    /// # Panics
    /// Panics if the payload is not a valid `T`.
    #[must_use]
    pub fn payload<T: DeserializeOwned>(&self) -> T {
        let payload = self.entries().find_map(|entry| entry.payload.as_deref());
        serde_json::from_slice(payload.unwrap_or_default()).unwrap_or_else(|error| {
            fail(&format!("cannot decode the payload as {}: {error}\n{self}", type_name::<T>()))
        })
    }

    /// Returns the entries, oldest first.
    pub fn entries(&self) -> impl Iterator<Item = &'a TraceEvent> + '_ {
        self.entries.iter().copied()
    }

    /// Returns the instances to which the event was delivered.
    #[must_use]
    pub fn delivered_to(&self) -> BTreeSet<Instance> {
        self.actors(|kind| matches!(kind, TraceKind::Delivered { .. })).collect()
    }

    /// Returns the instances that acknowledged the event.
    #[must_use]
    pub fn handled_by(&self) -> BTreeSet<Instance> {
        self.actors(|kind| matches!(kind, TraceKind::Settled { ack_kind: AckKind::Ack, .. }))
            .collect()
    }

    /// Returns the instances that consume the event according to their manifests. Of those that
    /// share a consumer, only one receives the event.
    #[must_use]
    pub fn declared_consumers(&self) -> BTreeSet<Instance> {
        let key = self.entries().find_map(|entry| entry.key.as_ref());
        key.iter().flat_map(|key| self.history.mesh.consumers_of(&key.module, &key.name)).collect()
    }

    /// Returns the event's dead letters.
    pub fn dead_letters(&self) -> impl Iterator<Item = &'a DeadLetter> + '_ {
        self.entries().filter_map(dead_letter)
    }

    /// Returns the number of deliveries to `module`, including those that ran no handler.
    ///
    /// # Panics
    /// Panics if the mesh has no such module.
    #[track_caller]
    #[must_use]
    pub fn deliveries(&self, module: &str) -> usize {
        let mesh = &self.history.mesh;
        let is_known = mesh.instances().any(|instance| is_module(&instance, module));
        assert!(is_known, "unknown module {module}; expected one of: {}", list(mesh.instances()));
        let receivers = self.actors(|kind| matches!(kind, TraceKind::Delivered { .. }));
        receivers.filter(|instance| is_module(instance, module)).count()
    }

    fn actors(&self, select: fn(&TraceKind) -> bool) -> impl Iterator<Item = Instance> + '_ {
        self.entries().filter(move |entry| select(&entry.kind)).filter_map(TraceEvent::instance)
    }

    /// Returns the event's consumers that have a backlog but are not running.
    fn stopped(&self) -> BTreeSet<Instance> {
        let stopped = self.history.backlogs.iter().filter(|backlog| !backlog.is_running);
        &stopped.map(|backlog| backlog.instance.clone()).collect::<BTreeSet<_>>()
            & &self.declared_consumers()
    }

    /// Asserts that exactly these modules handled the event.
    ///
    /// # Panics
    /// Panics otherwise.
    #[track_caller]
    pub fn assert_handled_by(&self, modules: &[&str]) {
        let handled_by = self.handled_by();
        let ok = handled_by
            .iter()
            .all(|instance| modules.iter().any(|module| is_module(instance, module)))
            && modules
                .iter()
                .all(|module| handled_by.iter().any(|instance| is_module(instance, module)));
        assert!(ok, "handled by: {}; expected: {}\n{self}", list(handled_by), list(modules));
    }

    /// Asserts that the event was delivered to all of its running consumers and to no other module.
    ///
    /// # Panics
    /// Panics otherwise.
    #[track_caller]
    pub fn assert_delivered_to_consumers(&self) {
        let delivered_to = self.delivered_to();
        let declared_consumers = self.declared_consumers();
        // Instances that share a consumer need only one delivery between them.
        let names = |instances: &BTreeSet<Instance>| -> BTreeSet<_> {
            instances.iter().map(|instance| self.history.mesh.consumer_name(instance)).collect()
        };
        let ok = names(&(&delivered_to | &self.stopped())) == names(&declared_consumers);
        assert!(
            ok,
            "delivered to: {}; expected: {}\n{self}",
            list(delivered_to),
            list(declared_consumers)
        );
    }

    /// Asserts that the event was published but never delivered.
    ///
    /// # Panics
    /// Panics otherwise.
    #[track_caller]
    pub fn assert_not_delivered(&self) {
        let published = self.entries().any(|entry| matches!(entry.kind, TraceKind::Appended(_)));
        let delivered_to = self.delivered_to();
        assert!(
            published && delivered_to.is_empty(),
            "delivered to: {}\n{self}",
            list(delivered_to)
        );
    }

    /// Asserts that `module` has exactly one dead letter for the event, with this reason.
    ///
    /// # Panics
    /// Panics otherwise.
    #[track_caller]
    pub fn assert_dead_lettered(&self, module: &str, reason: DeadLetterReason) {
        let entries = self
            .entries()
            .filter(|entry| entry.instance().is_some_and(|instance| is_module(&instance, module)));
        let found: Vec<_> = entries.filter_map(dead_letter).map(|letter| letter.reason).collect();
        assert!(
            found == [reason],
            "dead letters at {module}: {}; expected: {reason}\n{self}",
            list(found)
        );
    }
}

impl Display for EventTrace<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(key) = self.entries().find_map(|entry| entry.key.as_ref()) else {
            return write!(f, "unknown event {}", self.id);
        };
        write!(f, "{}.{} {}", key.module, key.name, key.id)?;
        for entry in &self.entries {
            write!(f, "\n{entry}")?;
        }
        for instance in self.stopped() {
            write!(f, "\n  {instance} consumes it and is not running in this test")?;
        }
        f.write_str(if self.declared_consumers().is_empty() {
            "\n  no module consumes it"
        } else {
            ""
        })
    }
}

fn dead_letter(entry: &TraceEvent) -> Option<&DeadLetter> {
    let TraceKind::DeadLettered(letter) = &entry.kind else { return None };
    Some(letter)
}

fn is_module(instance: &Instance, name: &str) -> bool {
    instance.module.as_str() == name || instance.to_string() == name
}

fn list(items: impl IntoIterator<Item = impl Display>) -> String {
    let items = items.into_iter().map(|item| item.to_string());
    items.reduce(|all, item| format!("{all}, {item}")).unwrap_or_else(|| "none".to_owned())
}
