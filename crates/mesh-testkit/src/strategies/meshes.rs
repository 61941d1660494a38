use std::collections::{BTreeMap, BTreeSet};

use mesh_core::name::{EventName, ModuleName, NodeName, PersonName, ProvisionName, ToolName};
use mesh_core::tool::ToolRef;
use mesh_manifest::{Mesh, MeshFile, ModuleManifest};
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::manifests::{
    ManifestDraft, Requirement, assignment, contributes, file, person, tools,
    without_name_collisions,
};
use super::toml_text::{Layout, Table, TomlText, join_diagnostics, layout};
use super::{
    few_events, few_modules, few_nodes, few_tools, module_name, node_name, person_name, tool_name,
};
use crate::fixtures::unwrap_fixture;

/// A consistent mesh and the files that define it.
#[derive(Debug, Clone)]
pub struct GeneratedMesh {
    /// The mesh file.
    pub file: TomlText<MeshFile>,
    /// The module manifests.
    pub manifests: Vec<TomlText<ModuleManifest>>,
    /// The mesh that the files resolve to.
    pub mesh: Mesh,
}

/// The random choices for one module: its events, tools and provisions; its dependencies; and its
/// nodes and TOML layout.
type ModuleSeed = (
    (BTreeSet<EventName>, BTreeMap<ToolName, Table>, BTreeSet<ProvisionName>),
    Dependencies,
    (Vec<Index>, Layout),
);

/// Indices into the [`Catalogue`] for the events that a module consumes, the tools that it calls
/// and the provisions that it requires.
type Dependencies = (Vec<(Index, u8)>, Vec<Index>, Vec<(Index, bool, Option<&'static str>)>);

fn module_seed() -> impl Strategy<Value = ModuleSeed> {
    let index = any::<Index>;
    let short = "[a-zA-Z0-9]{1,6}(\\.[a-z0-9][a-z0-9_-]{0,3})?"
        .prop_filter_map("always valid", |text| EventName::new(text).ok());
    let emits = prop::collection::btree_set(prop_oneof![3 => few_events(), 1 => short], 0..=3)
        .prop_map(without_name_collisions);
    let provision = select(&["database", "queue"][..])
        .prop_filter_map("always valid", |name| ProvisionName::new(name).ok());
    let provided = (
        emits,
        tools(prop_oneof![3 => few_tools(), 1 => tool_name()]),
        prop::collection::btree_set(provision, 0..=1),
    );
    let dependencies = (
        prop::collection::vec((index(), 0..8_u8), 0..=3),
        prop::collection::vec(index(), 0..=3),
        prop::collection::vec((index(), any::<bool>(), contributes()), 0..=2),
    );
    (provided, dependencies, (prop::collection::vec(index(), 0..=3), layout()))
}

/// Generates consistent meshes of one to six modules on one to four nodes.
///
/// The modules depend on each other's events, tools and provisions. The mesh also has up to two
/// people, each of whom may call no tools, some tools or all tools.
pub fn mesh() -> impl Strategy<Value = GeneratedMesh> {
    let module = prop_oneof![2 => few_modules(), 1 => module_name()];
    let modules = prop::collection::btree_map(module, module_seed(), 1..=6);
    let node = prop_oneof![2 => few_nodes(), 1 => node_name()];
    let nodes = prop::collection::btree_set(node, 1..=4);
    let access = prop::option::of(prop::collection::vec(any::<Index>(), 0..=3));
    let people = prop::collection::btree_map(person_name(), access, 0..=2);
    (nodes, modules, people, layout()).prop_map(|(nodes, modules, people, layout)| {
        let nodes = Vec::from_iter(nodes);
        let catalogue = Catalogue::new(&modules);
        let mut assignments = Vec::new();
        let mut manifests = Vec::new();
        for (name, seed) in &modules {
            let assigned_nodes: BTreeSet<&NodeName> =
                seed.2.0.iter().map(|index| index.get(&nodes)).collect();
            assignments.push(assignment(name, assigned_nodes));
            manifests.push(catalogue.draft(name, seed).to_toml(seed.2.1));
        }
        let people = people.iter().map(|(name, access)| catalogue.person(name, access.as_deref()));
        let file = file(layout, &nodes, assignments, people.collect());
        let parsed: Vec<ModuleManifest> = manifests.iter().map(|m| m.value.clone()).collect();
        let resolved = Mesh::resolve(&file.value, &parsed)
            .map_err(|diagnostics| join_diagnostics(&diagnostics));
        let mesh = unwrap_fixture(resolved, &file.text);
        GeneratedMesh { file, manifests, mesh }
    })
}

/// The events, tools and provisions of all modules.
struct Catalogue {
    events: Vec<(ModuleName, EventName)>,
    tools: Vec<ToolRef>,
    provisions: Vec<(ProvisionName, ModuleName)>,
}

/// Collects the selected items of every module, each paired with the module's name.
fn collect_by_module<'m, T: Clone + 'm, I: IntoIterator<Item = &'m T>>(
    modules: &'m BTreeMap<ModuleName, ModuleSeed>,
    select_items: impl Fn(&'m ModuleSeed) -> I,
) -> Vec<(ModuleName, T)> {
    let all = modules.iter();
    let all = all.map(|(module, seed)| {
        select_items(seed)
            .into_iter()
            .map(|item| (module.clone(), item.clone()))
            .collect::<Vec<_>>()
    });
    all.flatten().collect()
}

impl Catalogue {
    fn new(modules: &BTreeMap<ModuleName, ModuleSeed>) -> Self {
        let tools = collect_by_module(modules, |seed| seed.0.1.keys()).into_iter();
        let provisions = collect_by_module(modules, |seed| &seed.0.2).into_iter();
        Self {
            events: collect_by_module(modules, |seed| &seed.0.0),
            tools: tools.map(|(module, tool)| ToolRef { module, tool }).collect(),
            provisions: provisions.map(|(module, name)| (name, module)).collect(),
        }
    }

    fn draft(&self, name: &ModuleName, seed: &ModuleSeed) -> ManifestDraft {
        let (emits, tools, provides) = &seed.0;
        let (consumes, calls, requires) = &seed.1;
        let consumes: BTreeSet<String> =
            consumes.iter().map(|(index, shape)| self.pattern(index, *shape)).collect();
        let fields = || vec!["url".to_owned(), "pass word".to_owned()];
        ManifestDraft {
            name: name.clone(),
            version: "1.0.0".to_owned(),
            emits: emits.iter().cloned().collect(),
            consumes: Vec::from_iter(consumes),
            // A module may not call its own tool.
            calls: self.selected_tools(calls).into_iter().filter(|t| t.module != *name).collect(),
            tools: tools.clone(),
            provides: provides.iter().map(|name| (name.clone(), fields())).collect(),
            requires: self.requirements(requires),
        }
    }

    /// Returns a pattern derived from one of the events, or `>` if there are none.
    fn pattern(&self, index: &Index, shape: u8) -> String {
        if self.events.is_empty() {
            return ">".to_owned();
        }
        let (module, event) = index.get(&self.events);
        match shape {
            0 => "#".to_owned(),
            1 => format!("{module}.>"),
            2 => format!("*.{event}"),
            3 => format!("{module}.#"),
            4 => format!("{module}.{event}.#"),
            5 => format!("{module}.*"),
            _ => format!("{module}.{event}"),
        }
    }

    fn selected_tools(&self, indices: &[Index]) -> Vec<ToolRef> {
        if self.tools.is_empty() {
            return Vec::new();
        }
        let selected: BTreeSet<&ToolRef> =
            indices.iter().map(|index| index.get(&self.tools)).collect();
        selected.into_iter().cloned().collect()
    }

    /// Selects each provision at most once, and names its provider if there are several.
    fn requirements(&self, requires: &[(Index, bool, Option<&'static str>)]) -> Vec<Requirement> {
        let mut selected = BTreeMap::new();
        for (index, is_explicit, contributes) in
            requires.iter().filter(|_| !self.provisions.is_empty())
        {
            let (provision, from) = index.get(&self.provisions);
            let is_ambiguous =
                self.provisions.iter().filter(|(other, _)| other == provision).count() > 1;
            let from = (*is_explicit || is_ambiguous).then(|| from.clone());
            selected.insert(
                provision.clone(),
                Requirement { provision: provision.clone(), from, contributes: *contributes },
            );
        }
        selected.into_values().collect()
    }

    fn person(&self, name: &PersonName, access: Option<&[Index]>) -> Table {
        let tools = access.map(|indices| self.selected_tools(indices));
        person(name.as_str(), tools.as_deref())
    }
}
