//! Checks across a mesh file and its manifests.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use super::problem::near_name;
use super::source::Source;
use super::{
    Access, AssignedModule, EventPattern, Mesh, MeshFile, ModuleManifest, Problem, ProblemKind,
    Problems, Severity, Tool, ToolRef,
};
use crate::identity::Instance;
use crate::index::FilterIndex;
use crate::name::{ModuleName, NodeName, ProvisionName, SeatName};
use crate::subject::{Filter, MAX_SUBJECT_BYTES, Subject};

impl Mesh {
    /// Combines a mesh file with its manifests, which are matched to assignments by module name.
    ///
    /// # Errors
    /// Returns every [`Problem`], including warnings, if at least one is an error.
    pub fn resolve(file: &MeshFile, manifests: &[ModuleManifest]) -> Result<Self, Problems> {
        let (mesh, problems) = Self::assemble(file, manifests, true);
        if problems.iter().any(|p| p.severity == Severity::Error) {
            return Err(Problems(problems));
        }
        Ok(Self { warnings: problems, ..mesh })
    }

    /// Like [`resolve`](Self::resolve), but returns the consistent part of the mesh with all
    /// problems. Assignments without a manifest, unknown nodes and repeated manifests are omitted.
    /// Unserved calls and unmet requirements are kept. No similar names are suggested.
    ///
    /// Account composition uses this, so that one invalid manifest does not affect the others.
    #[must_use]
    pub fn resolve_as_far(file: &MeshFile, manifests: &[ModuleManifest]) -> (Self, Vec<Problem>) {
        Self::assemble(file, manifests, false)
    }

    /// Resolves the files. With `suggest`, each unknown name costs a scan for similar names.
    fn assemble(
        file: &MeshFile,
        manifests: &[ModuleManifest],
        suggest: bool,
    ) -> (Self, Vec<Problem>) {
        let mut problems = Vec::new();
        let by_name = by_name(manifests, &mut problems);
        let assigned: HashSet<&ModuleName> = file.assignments.iter().map(|a| &a.module).collect();
        for manifest in by_name.values().filter(|m| !assigned.contains(&m.name)) {
            problems.push(error(
                manifest,
                "name",
                ProblemKind::UnassignedManifest(manifest.name.clone()),
            ));
        }
        let mesh = Self {
            file: file.clone(),
            modules: modules(file, &by_name, suggest, &mut problems),
            people: file
                .people
                .iter()
                .map(|person| (person.name.clone(), person.access.clone()))
                .collect(),
            warnings: Vec::new(),
        };
        let providers = mesh.all_providers();
        for module in mesh.modules() {
            mesh.check_calls(&module.manifest, suggest, &mut problems);
            mesh.check_requirements(&module.manifest, &providers, suggest, &mut problems);
        }
        mesh.check_events(&mut problems);
        mesh.check_people(file, suggest, &mut problems);
        mesh.check_seats(file, &mut problems);
        problems.sort_by(|a, b| {
            let key = |p: &Problem| (p.severity, Arc::clone(&p.file), p.line, p.column);
            key(a).cmp(&key(b))
        });
        (mesh, problems)
    }

    fn check_calls(&self, manifest: &ModuleManifest, suggest: bool, problems: &mut Vec<Problem>) {
        for (index, call) in manifest.calls.iter().enumerate() {
            if let Some((severity, kind)) = self.unserved(call, Some(&manifest.name), suggest) {
                let field = format!("calls[{index}]");
                problems.push(manifest.source.problem(severity, &field, kind));
            }
        }
    }

    fn check_people(&self, file: &MeshFile, suggest: bool, problems: &mut Vec<Problem>) {
        for (person, who) in file.people.iter().enumerate() {
            let Access::Tools(tools) = &who.access else {
                continue;
            };
            for (index, tool) in tools.iter().enumerate() {
                if let Some((severity, kind)) = self.unserved(tool, None, suggest) {
                    let field = format!("people[{person}].tools[{index}]");
                    problems.push(file.source.problem(severity, &field, kind));
                }
            }
        }
    }

    /// Returns the problem with a call of `tool` by the module `caller` or by a person.
    fn unserved(
        &self,
        tool: &ToolRef,
        caller: Option<&ModuleName>,
        suggest: bool,
    ) -> Option<(Severity, ProblemKind)> {
        if self.tool(tool).is_none() {
            let near =
                suggest.then(|| near_name(&tool.to_string(), self.tools_except(caller))).flatten();
            Some((Severity::Error, ProblemKind::UnknownTool { tool: tool.clone(), near }))
        } else if !self.is_served(tool) {
            Some((Severity::Warning, ProblemKind::NobodyServes(tool.clone())))
        } else {
            None
        }
    }

    /// Returns the tools of all modules except `caller`.
    fn tools_except(&self, caller: Option<&ModuleName>) -> impl Iterator<Item = ToolRef> {
        let modules = self.modules().map(|module| &module.manifest);
        let others = modules.filter(move |manifest| Some(&manifest.name) != caller);
        others.flat_map(|manifest| {
            let of =
                |tool: &Tool| ToolRef { module: manifest.name.clone(), tool: tool.name.clone() };
            manifest.tools.iter().map(of)
        })
    }

    /// Returns the provisions of the module `from`, or of all modules.
    fn provided_by(&self, from: Option<&ModuleName>) -> impl Iterator<Item = &ProvisionName> {
        let modules = self.modules().map(|module| &module.manifest);
        let asked = modules.filter(move |m| from.is_none_or(|from| m.name == *from));
        asked.flat_map(|manifest| manifest.provides.iter().map(|provided| &provided.name))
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
        suggest: bool,
        problems: &mut Vec<Problem>,
    ) {
        for (index, requirement) in manifest.requires.iter().enumerate() {
            let all = providers.get(&requirement.provision).map_or(&[][..], Vec::as_slice);
            let provision = requirement.provision.clone();
            let from = requirement.from.clone();
            let kind = match (&requirement.from, all) {
                (Some(from), _) if all.contains(&from) => continue,
                (None, [_]) => continue,
                (Some(_), _) | (None, []) => {
                    let near = suggest
                        .then(|| near_name(provision.as_str(), self.provided_by(from.as_ref())))
                        .flatten();
                    ProblemKind::NobodyProvides { near: near.cloned(), provision, from }
                }
                (None, several) => {
                    let names: Vec<&str> = several.iter().map(|name| name.as_str()).collect();
                    ProblemKind::SeveralProvide { provision, modules: names.join(", ") }
                }
            };
            problems.push(error(manifest, &format!("requires[{index}]"), kind));
        }
    }
}

fn by_name<'a>(
    manifests: &'a [ModuleManifest],
    problems: &mut Vec<Problem>,
) -> BTreeMap<&'a ModuleName, &'a ModuleManifest> {
    let mut by_name: BTreeMap<&ModuleName, &ModuleManifest> = BTreeMap::new();
    for manifest in manifests {
        match by_name.get(&manifest.name) {
            Some(first) => {
                let (module, earlier) = (manifest.name.clone(), Arc::clone(&first.source.file));
                let kind = ProblemKind::ModuleTwice { module, earlier };
                problems.push(error(manifest, "name", kind));
            }
            None => {
                by_name.insert(&manifest.name, manifest);
            }
        }
    }
    by_name
}

fn modules(
    file: &MeshFile,
    manifests: &BTreeMap<&ModuleName, &ModuleManifest>,
    suggest: bool,
    problems: &mut Vec<Problem>,
) -> BTreeMap<ModuleName, AssignedModule> {
    let mut modules = BTreeMap::new();
    let there: HashSet<&NodeName> = file.nodes.iter().collect();
    for (index, assignment) in file.assignments.iter().enumerate() {
        let path = format!("assignments[{index}]");
        let mut push = |severity, field: &str, kind| {
            let field = format!("{path}.{field}");
            problems.push(file.source.problem(severity, &field, kind));
        };
        for (node, name) in assignment.nodes.iter().enumerate() {
            if !there.contains(name) {
                let near =
                    suggest.then(|| near_name(name.as_str(), &file.nodes)).flatten().cloned();
                let kind = ProblemKind::UnknownNode { node: name.clone(), near };
                push(Severity::Error, &format!("nodes[{node}]"), kind);
            }
        }
        if assignment.nodes.is_empty() {
            push(Severity::Warning, "nodes", ProblemKind::Nowhere(assignment.module.clone()));
        }
        match manifests.get(&assignment.module) {
            None => {
                let module = assignment.module.clone();
                let near = suggest
                    .then(|| near_name(module.as_str(), manifests.keys().copied()))
                    .flatten()
                    .cloned();
                push(Severity::Error, "module", ProblemKind::UnknownModule { module, near });
            }
            Some(&manifest) => {
                let nodes = assignment.nodes.iter().filter(|node| there.contains(node)).cloned();
                let module = AssignedModule { manifest: manifest.clone(), nodes: nodes.collect() };
                modules.insert(assignment.module.clone(), module);
            }
        }
    }
    modules
}

pub(super) fn error(manifest: &ModuleManifest, field: &str, kind: ProblemKind) -> Problem {
    manifest.source.problem(Severity::Error, field, kind)
}

pub(super) fn warning(manifest: &ModuleManifest, field: &str, kind: ProblemKind) -> Problem {
    manifest.source.problem(Severity::Warning, field, kind)
}

/// The consumers that share a filter, so that each event is matched once per distinct filter.
#[derive(Default)]
struct Wanted {
    met: bool,
    /// The length of the longest consumer name, `<node>_<module>`, if any instance runs.
    longest: Option<usize>,
}

impl Mesh {
    /// Matches events against patterns through an index, since there can be tens of thousands of
    /// each.
    fn check_events(&self, problems: &mut Vec<Problem>) {
        let mut numbers: HashMap<&Filter, usize> = HashMap::new();
        let mut wanted: Vec<Wanted> = Vec::new();
        for module in self.modules() {
            let longest = longest(module);
            for filter in module.manifest.consumes.iter().flat_map(EventPattern::filters) {
                let number = *numbers.entry(filter).or_insert(wanted.len());
                if number == wanted.len() {
                    wanted.push(Wanted::default());
                }
                wanted[number].longest = wanted[number].longest.max(longest);
            }
        }
        let mut index = FilterIndex::new();
        for (filter, number) in &numbers {
            // A file cannot exhaust the entry IDs.
            let _ = index.add(filter, *number);
        }
        for module in self.modules() {
            let manifest = &module.manifest;
            for (number, event) in manifest.emits.iter().enumerate() {
                let Ok(subject) = Subject::new(format!("{}.{event}", manifest.name)) else {
                    continue;
                };
                let (mut consumed, mut longest) = (false, None);
                index.for_each_match(&subject, |&number| {
                    consumed = true;
                    wanted[number].met = true;
                    longest = longest.max(wanted[number].longest);
                });
                let field = || format!("emits[{number}]");
                // The replay subject is `mesh.replay.<consumer>.<module>.<event>`.
                let length = longest.map(|consumer| {
                    "mesh.replay.".len() + consumer + ".".len() + subject.as_str().len()
                });
                if let Some(length) = length.filter(|length| *length > MAX_SUBJECT_BYTES) {
                    problems.push(error(manifest, &field(), ProblemKind::SubjectTooLong(length)));
                }
                if !consumed {
                    let kind = ProblemKind::NobodyConsumes(event.clone());
                    problems.push(warning(manifest, &field(), kind));
                }
            }
        }
        for manifest in self.modules().map(|module| &module.manifest) {
            for (number, pattern) in manifest.consumes.iter().enumerate() {
                let met = |filter| numbers.get(filter).is_some_and(|at| wanted[*at].met);
                if !pattern.filters().iter().any(met) {
                    let kind = ProblemKind::NobodyEmits(pattern.clone());
                    problems.push(warning(manifest, &format!("consumes[{number}]"), kind));
                }
            }
        }
    }
}

/// The length of the longest consumer name, `<node>_<module>`, if any instance runs.
fn longest(module: &AssignedModule) -> Option<usize> {
    let node = module.nodes.iter().map(|node| node.as_str().len()).max();
    node.map(|node| node + "_".len() + module.manifest.name.as_str().len())
}

impl Mesh {
    /// Returns the instance that holds `seat`, if a running module claims it.
    ///
    /// ```
    /// use mesh_core::manifest::{Mesh, ModuleManifest};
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

    /// Checks seat claims. The first module in name order wins, on its first node.
    fn check_seats(&self, file: &MeshFile, problems: &mut Vec<Problem>) {
        let mut holders: BTreeMap<SeatName, (String, String)> = BTreeMap::new();
        for module in self.modules() {
            let manifest = &module.manifest;
            let Some(node) = module.nodes.first() else { continue };
            for (index, seat) in manifest.claims.iter().enumerate() {
                let field = format!("claims[{index}]");
                if let Some((by, at)) = holders.get(seat) {
                    let (by, earlier) = (by.clone(), at.clone());
                    let kind = ProblemKind::SeatTaken { seat: seat.clone(), by, earlier };
                    problems.push(manifest.source.problem(Severity::Error, &field, kind));
                    continue;
                }
                let by = format!("{} on {node}", manifest.name);
                holders.insert(seat.clone(), (by, location_of(&manifest.source, &field)));
            }
        }
        self.check_nodes_of_seats(file, problems);
        for manifest in self.modules().map(|module| &module.manifest) {
            for (index, seat) in manifest.claims.iter().enumerate() {
                if !SeatName::KNOWN.contains(&seat.as_str()) {
                    let known =
                        SeatName::KNOWN.iter().filter_map(|known| SeatName::new(known).ok());
                    let near = near_name(seat.as_str(), known);
                    let kind = ProblemKind::UnknownSeat { seat: seat.clone(), near };
                    problems.push(warning(manifest, &format!("claims[{index}]"), kind));
                }
            }
        }
    }

    /// Checks that a module with a seat runs on only one node.
    fn check_nodes_of_seats(&self, file: &MeshFile, problems: &mut Vec<Problem>) {
        for (index, assignment) in file.assignments.iter().enumerate() {
            let Some(module) = self.module(&assignment.module) else { continue };
            let Some(seat) = module.manifest.claims.first() else { continue };
            for (number, _) in assignment.nodes.iter().enumerate().skip(1) {
                let at = |number: usize| format!("assignments[{index}].nodes[{number}]");
                let kind = ProblemKind::SeatTaken {
                    seat: seat.clone(),
                    by: format!("{} on {}", assignment.module, assignment.nodes[0]),
                    earlier: location_of(&file.source, &at(0)),
                };
                problems.push(file.source.problem(Severity::Error, &at(number), kind));
            }
        }
    }
}

/// Formats the location of a field as `file:line:column`.
fn location_of(source: &Source, field: &str) -> String {
    let location = source.locate(field);
    format!("{}:{}:{}", source.file, location.line, location.column)
}
