//! Checks across a mesh file and its manifests.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use mesh_core::event::EventPattern;
use mesh_core::identity::Instance;
use mesh_core::index::FilterIndex;
use mesh_core::name::{ConsumerName, ModuleName, NodeName, ProvisionName, SeatName};
use mesh_core::subject::{Filter, MAX_SUBJECT_BYTES, Subject};
use mesh_core::tool::ToolRef;

use super::diagnostic::{Suggestions, similar_name};
use super::sdk::check_sdk;
use super::source::Source;
use super::{
    Access, AssignedModule, Assignment, Diagnostic, DiagnosticKind, Diagnostics, Mesh, MeshFile,
    ModuleManifest, Severity, Tool,
};

impl Mesh {
    /// Combines a mesh file with its manifests, which are matched to assignments by module name.
    ///
    /// # Errors
    /// Returns every [`Diagnostic`], including warnings, if at least one is an error.
    pub fn resolve(file: &MeshFile, manifests: &[ModuleManifest]) -> Result<Self, Diagnostics> {
        let (mesh, diagnostics) = Self::assemble(file, manifests, Suggestions::On);
        if diagnostics.iter().any(|diagnostic| diagnostic.severity == Severity::Error) {
            return Err(Diagnostics(diagnostics));
        }
        Ok(Self { warnings: diagnostics, ..mesh })
    }

    /// Like [`resolve`](Self::resolve), but returns the consistent part of the mesh with all
    /// diagnostics. Assignments without a manifest, unknown nodes and repeated manifests are
    /// omitted. Calls to tools that no node serves and requirements without a provider are kept.
    /// The diagnostics do not suggest similar names.
    ///
    /// Broker accounts are generated from this result, so that one invalid manifest does not affect
    /// the other modules.
    #[must_use]
    pub fn resolve_partial(
        file: &MeshFile,
        manifests: &[ModuleManifest],
    ) -> (Self, Vec<Diagnostic>) {
        Self::assemble(file, manifests, Suggestions::Off)
    }

    /// Resolves the files, and returns the consistent part of the mesh with all diagnostics.
    fn assemble(
        file: &MeshFile,
        manifests: &[ModuleManifest],
        suggestions: Suggestions,
    ) -> (Self, Vec<Diagnostic>) {
        let mut diagnostics = Vec::new();
        let by_name = index_by_name(manifests, &mut diagnostics);
        let assigned: HashSet<&ModuleName> = file.assignments.iter().map(|a| &a.module).collect();
        for manifest in by_name.values().filter(|m| !assigned.contains(&m.name)) {
            diagnostics.push(error(
                manifest,
                "name",
                DiagnosticKind::UnassignedManifest(manifest.name.clone()),
            ));
        }
        let mesh = Self {
            file: file.clone(),
            modules: assigned_modules(file, &by_name, suggestions, &mut diagnostics),
            people: file
                .people
                .iter()
                .map(|person| (person.name.clone(), person.access.clone()))
                .collect(),
            warnings: Vec::new(),
        };
        let providers = mesh.all_providers();
        for module in mesh.modules() {
            mesh.check_calls(&module.manifest, suggestions, &mut diagnostics);
            mesh.check_requirements(&module.manifest, &providers, suggestions, &mut diagnostics);
            diagnostics.extend(check_sdk(file, &module.manifest, suggestions));
        }
        mesh.check_events(&mut diagnostics);
        mesh.check_successors(&mut diagnostics);
        mesh.check_people(file, suggestions, &mut diagnostics);
        mesh.check_seats(file, &mut diagnostics);
        diagnostics.sort_by_key(|diagnostic| {
            (diagnostic.severity, Arc::clone(&diagnostic.file), diagnostic.line, diagnostic.column)
        });
        (mesh, diagnostics)
    }

    fn check_calls(
        &self,
        manifest: &ModuleManifest,
        suggestions: Suggestions,
        diagnostics: &mut Vec<Diagnostic>,
    ) {
        for (index, call) in manifest.calls.iter().enumerate() {
            if let Some((severity, kind)) =
                self.check_tool_ref(call, Some(&manifest.name), suggestions)
            {
                let field = format!("calls[{index}]");
                diagnostics.push(manifest.source.diagnostic(severity, &field, kind));
            }
        }
    }

    fn check_people(
        &self,
        file: &MeshFile,
        suggestions: Suggestions,
        diagnostics: &mut Vec<Diagnostic>,
    ) {
        for (person, entry) in file.people.iter().enumerate() {
            let Access::Tools(tools) = &entry.access else {
                continue;
            };
            for (index, tool) in tools.iter().enumerate() {
                if let Some((severity, kind)) = self.check_tool_ref(tool, None, suggestions) {
                    let field = format!("people[{person}].tools[{index}]");
                    diagnostics.push(file.source.diagnostic(severity, &field, kind));
                }
            }
        }
    }

    /// Checks a reference to `tool` by the module `caller`, or by a person if `caller` is `None`.
    fn check_tool_ref(
        &self,
        tool: &ToolRef,
        caller: Option<&ModuleName>,
        suggestions: Suggestions,
    ) -> Option<(Severity, DiagnosticKind)> {
        if self.tool(tool).is_none() {
            let suggestion = suggestions.similar_name(&tool.to_string(), self.tools_except(caller));
            Some((Severity::Error, DiagnosticKind::UnknownTool { tool: tool.clone(), suggestion }))
        } else if !self.is_served(tool) {
            Some((Severity::Warning, DiagnosticKind::UnservedTool(tool.clone())))
        } else {
            None
        }
    }

    /// Returns the tools of all modules except `caller`.
    fn tools_except(&self, caller: Option<&ModuleName>) -> impl Iterator<Item = ToolRef> {
        let modules = self.modules().map(|module| &module.manifest);
        let others = modules.filter(move |manifest| Some(&manifest.name) != caller);
        others.flat_map(|manifest| {
            let to_ref =
                |tool: &Tool| ToolRef { module: manifest.name.clone(), tool: tool.name.clone() };
            manifest.tools.iter().map(to_ref)
        })
    }

    /// Returns the provisions of the module `from`, or of all modules.
    fn provided_by(&self, from: Option<&ModuleName>) -> impl Iterator<Item = &ProvisionName> {
        let modules = self.modules().map(|module| &module.manifest);
        let candidates = modules.filter(move |m| from.is_none_or(|from| m.name == *from));
        candidates.flat_map(|manifest| manifest.provides.iter().map(|provided| &provided.name))
    }

    /// Maps each provision to its providers.
    fn all_providers(&self) -> HashMap<&ProvisionName, Vec<&ModuleName>> {
        let mut all: HashMap<&ProvisionName, Vec<&ModuleName>> = HashMap::new();
        for manifest in self.modules().map(|module| &module.manifest) {
            for provision in &manifest.provides {
                all.entry(&provision.name).or_default().push(&manifest.name);
            }
        }
        all
    }

    fn check_requirements(
        &self,
        manifest: &ModuleManifest,
        providers: &HashMap<&ProvisionName, Vec<&ModuleName>>,
        suggestions: Suggestions,
        diagnostics: &mut Vec<Diagnostic>,
    ) {
        for (index, requirement) in manifest.requires.iter().enumerate() {
            let all = providers.get(&requirement.provision).map_or(&[][..], Vec::as_slice);
            let provision = requirement.provision.clone();
            let from = requirement.from.clone();
            let kind = match (&requirement.from, all) {
                (Some(from), _) if all.contains(&from) => continue,
                (None, [_]) => continue,
                (Some(_), _) | (None, []) => {
                    let known = self.provided_by(from.as_ref());
                    let suggestion = suggestions.similar_name(provision.as_str(), known);
                    DiagnosticKind::MissingProvider {
                        suggestion: suggestion.cloned(),
                        provision,
                        from,
                    }
                }
                (None, several) => {
                    let names: Vec<&str> = several.iter().map(|name| name.as_str()).collect();
                    DiagnosticKind::AmbiguousProvider { provision, modules: names.join(", ") }
                }
            };
            diagnostics.push(error(manifest, &format!("requires[{index}]"), kind));
        }
    }
}

fn index_by_name<'a>(
    manifests: &'a [ModuleManifest],
    diagnostics: &mut Vec<Diagnostic>,
) -> BTreeMap<&'a ModuleName, &'a ModuleManifest> {
    let mut by_name: BTreeMap<&ModuleName, &ModuleManifest> = BTreeMap::new();
    for manifest in manifests {
        match by_name.get(&manifest.name) {
            Some(first) => {
                let module = manifest.name.clone();
                let earlier = Arc::clone(&first.source.file);
                let kind = DiagnosticKind::DuplicateModule { module, earlier };
                diagnostics.push(error(manifest, "name", kind));
            }
            None => {
                by_name.insert(&manifest.name, manifest);
            }
        }
    }
    by_name
}

/// Pairs each assignment with its manifest, and omits those that cannot run.
fn assigned_modules(
    file: &MeshFile,
    manifests: &BTreeMap<&ModuleName, &ModuleManifest>,
    suggestions: Suggestions,
    diagnostics: &mut Vec<Diagnostic>,
) -> BTreeMap<ModuleName, AssignedModule> {
    let mut modules = BTreeMap::new();
    let mut owners: HashMap<ConsumerName, &ModuleName> = HashMap::new();
    let known_nodes: HashSet<&NodeName> = file.nodes.iter().collect();
    for (index, assignment) in file.assignments.iter().enumerate() {
        let mut report = |severity: Severity, field: &str, kind: DiagnosticKind| {
            let field = format!("assignments[{index}].{field}");
            diagnostics.push(file.source.diagnostic(severity, &field, kind));
        };
        let name = &assignment.module;
        let nodes = assigned_nodes(assignment, file, &known_nodes, suggestions, &mut report);

        let Some(&manifest) = manifests.get(name) else {
            let suggestion = suggestions.similar_name(name.as_str(), manifests.keys().copied());
            let kind = DiagnosticKind::UnknownModule {
                module: name.clone(),
                suggestion: suggestion.cloned(),
            };
            report(Severity::Error, "module", kind);
            continue;
        };
        let module = AssignedModule {
            manifest: manifest.clone(),
            nodes,
            consumer: assignment.consumer.clone(),
            start_from: assignment.start_from,
        };

        let consumers = module.consumers();
        if consumers.len() > 1 && assignment.shared.is_none() {
            report(Severity::Warning, "nodes", DiagnosticKind::CopyPerNode(name.clone()));
        }
        // The module is left out, or a partial mesh would let it read the other's events.
        let taken = consumers.iter().find_map(|consumer| owners.get_key_value(consumer));
        if let Some((consumer, &owner)) = taken {
            let kind =
                DiagnosticKind::ConsumerTaken { consumer: consumer.clone(), owner: owner.clone() };
            report(Severity::Error, "consumer", kind);
            continue;
        }
        owners.extend(consumers.into_iter().map(|consumer| (consumer, name)));
        modules.insert(name.clone(), module);
    }
    modules
}

/// Returns the nodes of `assignment` that the file declares, and reports the others.
fn assigned_nodes(
    assignment: &Assignment,
    file: &MeshFile,
    known_nodes: &HashSet<&NodeName>,
    suggestions: Suggestions,
    report: &mut impl FnMut(Severity, &str, DiagnosticKind),
) -> Vec<NodeName> {
    if assignment.nodes.is_empty() {
        report(Severity::Warning, "nodes", DiagnosticKind::NoNodes(assignment.module.clone()));
    }
    let mut nodes = Vec::new();
    for (index, node) in assignment.nodes.iter().enumerate() {
        if known_nodes.contains(node) {
            nodes.push(node.clone());
        } else {
            let suggestion = suggestions.similar_name(node.as_str(), &file.nodes).cloned();
            let kind = DiagnosticKind::UnknownNode { node: node.clone(), suggestion };
            report(Severity::Error, &format!("nodes[{index}]"), kind);
        }
    }
    nodes
}

fn error(manifest: &ModuleManifest, field: &str, kind: DiagnosticKind) -> Diagnostic {
    manifest.source.diagnostic(Severity::Error, field, kind)
}

pub(super) fn warning(manifest: &ModuleManifest, field: &str, kind: DiagnosticKind) -> Diagnostic {
    manifest.source.diagnostic(Severity::Warning, field, kind)
}

/// Summarises the consumers that share a filter, so that each event is matched only once against
/// each distinct filter.
#[derive(Default)]
struct FilterUsage {
    matched: bool,
    /// Whether one of the consumers is not a bridge.
    has_service: bool,
    /// The length of the longest consumer name, if there is a consumer.
    max_consumer_len: Option<usize>,
}

/// The distinct filters of all modules. Events are matched through an index, since there can be
/// tens of thousands of each.
struct ConsumedFilters<'a> {
    /// The position of each filter in `usage`.
    ids: HashMap<&'a Filter, usize>,
    index: FilterIndex<usize>,
    usage: Vec<FilterUsage>,
}

impl<'a> ConsumedFilters<'a> {
    fn new(mesh: &'a Mesh) -> Self {
        let mut ids: HashMap<&Filter, usize> = HashMap::new();
        let mut usage: Vec<FilterUsage> = Vec::new();
        for module in mesh.modules() {
            let consumer_len = module.consumers().iter().map(|name| name.as_str().len()).max();
            for filter in module.manifest.consumes.iter().flat_map(EventPattern::filters) {
                let id = *ids.entry(filter).or_insert(usage.len());
                if id == usage.len() {
                    usage.push(FilterUsage::default());
                }
                usage[id].has_service |= !module.manifest.is_bridge();
                usage[id].max_consumer_len = usage[id].max_consumer_len.max(consumer_len);
            }
        }
        let mut index = FilterIndex::new();
        for (filter, id) in &ids {
            // A file cannot exhaust the entry IDs.
            let _ = index.add(filter, *id);
        }
        Self { ids, index, usage }
    }

    /// Marks the filters that match `event`, and returns their combined usage.
    fn mark_matches(&mut self, event: &Subject) -> FilterUsage {
        let mut combined = FilterUsage::default();
        self.index.for_each_match(event, |&id| {
            let usage = &mut self.usage[id];
            usage.matched = true;
            combined.matched = true;
            combined.has_service |= usage.has_service;
            combined.max_consumer_len = combined.max_consumer_len.max(usage.max_consumer_len);
        });
        combined
    }

    fn is_marked(&self, filter: &Filter) -> bool {
        self.ids.get(filter).is_some_and(|id| self.usage[*id].matched)
    }
}

impl Mesh {
    /// Reports events that nobody consumes or that could not be replayed, and patterns that match
    /// no event.
    fn check_events(&self, diagnostics: &mut Vec<Diagnostic>) {
        let mut filters = ConsumedFilters::new(self);
        for module in self.modules() {
            check_emits(&module.manifest, &mut filters, diagnostics);
        }
        // All events have now marked their filters.
        for manifest in self.modules().map(|module| &module.manifest) {
            for (index, pattern) in manifest.consumes.iter().enumerate() {
                if !pattern.filters().iter().any(|filter| filters.is_marked(filter)) {
                    let kind = DiagnosticKind::UnmatchedPattern(pattern.clone());
                    diagnostics.push(warning(manifest, &format!("consumes[{index}]"), kind));
                }
            }
        }
    }
}

fn check_emits(
    manifest: &ModuleManifest,
    filters: &mut ConsumedFilters<'_>,
    diagnostics: &mut Vec<Diagnostic>,
) {
    for (index, event) in manifest.emits.iter().enumerate() {
        let Ok(subject) = Subject::new(format!("{}.{event}", manifest.name)) else {
            continue;
        };
        let field = || format!("emits[{index}]");
        let usage = filters.mark_matches(&subject);
        if let Some(consumer_len) = usage.max_consumer_len {
            // The replay subject is `mesh.replay.<consumer>.<module>.<event>`.
            let length = "mesh.replay.".len() + consumer_len + ".".len() + subject.as_str().len();
            if length > MAX_SUBJECT_BYTES {
                diagnostics.push(error(manifest, &field(), DiagnosticKind::SubjectTooLong(length)));
            }
        }
        let is_consumed = if manifest.is_bridge() { usage.has_service } else { usage.matched };
        if !is_consumed {
            let kind = DiagnosticKind::UnconsumedEvent(event.clone());
            diagnostics.push(warning(manifest, &field(), kind));
        }
    }
}

impl Mesh {
    /// Returns the instance that holds `seat`, if a running module claims it.
    ///
    /// ```
    /// use mesh_manifest::{Mesh, ModuleManifest};
    /// use mesh_core::name::SeatName;
    ///
    /// let nats = "name = 'nats'\nversion = '1'\nclaims = ['mesh-broker']";
    /// let mesh = Mesh::on_one_node(&"n1".parse()?, [ModuleManifest::parse("nats.toml", nats)?])?;
    /// let holder = mesh.holder_of(&SeatName::broker()).unwrap();
    /// assert_eq!((holder.module.as_str(), holder.node.as_str()), ("nats", "n1"));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn holder_of(&self, seat: &SeatName) -> Option<Instance> {
        let claiming = self.modules().filter(|module| module.manifest.claims.contains(seat));
        let mut holders = claiming.filter_map(|module| {
            let node = module.nodes.first()?.clone();
            Some(Instance { node, module: module.manifest.name.clone() })
        });
        holders.next()
    }

    /// Checks that each seat is claimed only once. Every claim after the first, in name order, is
    /// reported. The files do not say which claimant is the current holder.
    fn check_seats(&self, file: &MeshFile, diagnostics: &mut Vec<Diagnostic>) {
        let mut holders: BTreeMap<SeatName, (String, String)> = BTreeMap::new();
        for module in self.modules() {
            let manifest = &module.manifest;
            let Some(node) = module.nodes.first() else { continue };
            for (index, seat) in manifest.claims.iter().enumerate() {
                let field = format!("claims[{index}]");
                if let Some((holder, location)) = holders.get(seat) {
                    let holder = holder.clone();
                    let earlier = location.clone();
                    let kind = DiagnosticKind::SeatTaken { seat: seat.clone(), holder, earlier };
                    diagnostics.push(manifest.source.diagnostic(Severity::Error, &field, kind));
                    continue;
                }
                let holder = format!("{} on {node}", manifest.name);
                holders.insert(seat.clone(), (holder, location_of(&manifest.source, &field)));
            }
        }
        self.check_seat_nodes(file, diagnostics);
        for manifest in self.modules().map(|module| &module.manifest) {
            for (index, seat) in manifest.claims.iter().enumerate() {
                if !SeatName::KNOWN.contains(&seat.as_str()) {
                    let known =
                        SeatName::KNOWN.iter().filter_map(|known| SeatName::new(known).ok());
                    let suggestion = similar_name(seat.as_str(), known);
                    let kind = DiagnosticKind::UnknownSeat { seat: seat.clone(), suggestion };
                    diagnostics.push(warning(manifest, &format!("claims[{index}]"), kind));
                }
            }
        }
    }

    /// Checks that a module with a seat runs on only one node.
    fn check_seat_nodes(&self, file: &MeshFile, diagnostics: &mut Vec<Diagnostic>) {
        for (index, assignment) in file.assignments.iter().enumerate() {
            let Some(module) = self.module(&assignment.module) else { continue };
            let Some(seat) = module.manifest.claims.first() else { continue };
            for (number, _) in assignment.nodes.iter().enumerate().skip(1) {
                let node_path = |number: usize| format!("assignments[{index}].nodes[{number}]");
                let kind = DiagnosticKind::SeatTaken {
                    seat: seat.clone(),
                    holder: format!("{} on {}", assignment.module, assignment.nodes[0]),
                    earlier: location_of(&file.source, &node_path(0)),
                };
                diagnostics.push(file.source.diagnostic(Severity::Error, &node_path(number), kind));
            }
        }
    }
}

/// Formats the location of a field as `file:line:column`.
fn location_of(source: &Source, field: &str) -> String {
    let location = source.locate(field);
    format!("{}:{}:{}", source.file, location.line, location.column)
}
