//! The key `for`, which names the modules that inherit queues through a bridge.
//!
//! A bridge with a credential cannot see consumers, so it takes a queue only if its credential lists
//! the route. That list is the `for` of its assignment, which is checked here. The bridge prints the
//! same key in its manifest, but that cannot be the source: the ported producer's manifest replaces it.

use mesh_core::credential::Successors;
use mesh_core::name::{EventName, ModuleName};
use toml::de::DeTable;

use super::field::{Field, ParseError as _};
use super::{Assignment, Diagnostic, DiagnosticKind, Mesh, Severity};

/// Returns the key `for` as one line of TOML.
#[must_use]
pub fn successors_toml(successors: &Successors) -> String {
    let entries = successors.iter().map(|(module, events)| {
        format!("{module} = {:?}", Vec::from_iter(events.iter().map(EventName::as_str)))
    });
    format!("for = {{ {} }}", Vec::from_iter(entries).join(", "))
}

pub(super) fn read_successors(table: &Field<'_>) -> Successors {
    let read = |key: &str| {
        let field = table.get(key);
        let module = field.check(ModuleName::new(key).map_err(|it| it.into_kind(key.into())))?;
        Some((module, field.list(Field::parse).into_iter().collect()))
    };
    let keys = table.table().into_iter().flat_map(DeTable::keys);
    keys.filter_map(|key| read(key.get_ref())).collect()
}

impl Mesh {
    /// Reports each `for` that is untrue, or that is in a manifest but not in its assignment.
    pub(super) fn check_successors(&self, diagnostics: &mut Vec<Diagnostic>) {
        for (index, Assignment { module, successors, .. }) in
            self.file.assignments.iter().enumerate()
        {
            let Some(manifest) = self.module(module).map(|it| &it.manifest) else { continue };
            let in_mesh_file = |field: &str, kind| {
                self.file.diagnostic(Severity::Error, &format!("assignments[{index}]{field}"), kind)
            };
            let in_manifest = |kind| manifest.diagnostic(Severity::Error, "for", kind);
            let before = diagnostics.len();
            diagnostics.extend(self.unreceived(module, &manifest.successors).map(in_manifest));
            // The line to add would repeat the manifest's mistake.
            let is_manifest_true = diagnostics.len() == before;
            diagnostics
                .extend(self.unreceived(module, successors).map(|it| in_mesh_file(".for", it)));

            let mut complete = successors.clone();
            for (successor, events) in &manifest.successors {
                complete.entry(successor.clone()).or_default().extend(events.iter().cloned());
            }
            if is_manifest_true && complete != *successors {
                let line = successors_toml(&complete);
                let kind = DiagnosticKind::MissingSuccessors { module: module.clone(), line };
                diagnostics.push(in_mesh_file("", kind));
            }
        }
    }

    fn unreceived(
        &self,
        emitter: &ModuleName,
        successors: &Successors,
    ) -> impl Iterator<Item = DiagnosticKind> {
        successors.iter().flat_map(move |(successor, events)| {
            // A bridge skips what a bridge has emitted.
            let receiver = (self.module(successor))
                .filter(|it| !it.manifest.is_bridge() && !it.consumers().is_empty());
            let patterns = receiver.map_or(&[][..], |it| &it.manifest.consumes);
            let is_received = |event| patterns.iter().any(|it| it.matches(emitter, event));
            events.iter().filter(move |event| !is_received(event)).map(move |event| {
                let event = format!("{emitter}.{event}");
                DiagnosticKind::UnreceivedEvent { successor: successor.clone(), event }
            })
        })
    }
}
