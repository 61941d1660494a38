//! Builds a [`Graph`] from a composition.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use mesh_core::name::{ModuleName, NodeName};
use mesh_core::provision::is_reserved_tool;
use mesh_core::text::Printable;
use mesh_core::tool::ToolRef;
use mesh_manifest::{Access, AssignedModule, Mesh};

use super::model::{Graph, Group, Link, LinkKind, Row};
use crate::compose::Composition;

const UNASSIGNED_GROUP: &str = "unassigned";
const ADMINISTRATOR_NOTE: &str = "may call every tool";
/// The maximum number of node names in a group's title.
const MAX_TITLE_NODES: usize = 4;

impl Graph {
    /// Builds the graph of a composition, with the title `mesh`.
    #[must_use]
    pub fn new(composition: &Composition) -> Self {
        let mesh = composition.mesh();
        let mut builder = GraphBuilder::new(mesh);
        let mut links = builder.events(mesh);
        links.extend(builder.tools(mesh));
        links.extend(builder.provisions(mesh));
        for link in &mut links {
            link.users.sort_unstable();
            link.users.dedup();
        }
        // Sort by provider, so that each provider's links are adjacent. Links without one come last.
        links.sort_by(|a, b| sort_key(a).cmp(&sort_key(b)));
        let omitted = composition.rejected().iter();
        let omitted = omitted.map(|rejected| {
            Printable(rejected.module.as_deref().unwrap_or(&rejected.file)).to_string()
        });
        let omitted: BTreeSet<String> = omitted.collect();
        Self {
            title: "mesh".to_owned(),
            groups: builder.groups,
            rows: builder.rows,
            links,
            omitted: omitted.into_iter().collect(),
        }
    }
}

fn sort_key(link: &Link) -> (usize, LinkKind, &str) {
    (link.provider.unwrap_or(usize::MAX), link.kind, &link.name)
}

pub(super) struct GraphBuilder<'m> {
    groups: Vec<Group>,
    pub(super) rows: Vec<Row>,
    modules: HashMap<&'m ModuleName, usize>,
    /// The row of each person and the tools that the person may call.
    callers: Vec<(usize, &'m [ToolRef])>,
    has_administrator: bool,
}

impl<'m> GraphBuilder<'m> {
    pub(super) fn new(mesh: &'m Mesh) -> Self {
        // Single-node groups come first, then multi-node groups, then unassigned modules.
        let mut modules_by_group: BTreeMap<(bool, usize, Vec<&NodeName>), Vec<&ModuleName>> =
            BTreeMap::new();
        let mut used: BTreeSet<&NodeName> = BTreeSet::new();
        for AssignedModule { manifest, nodes, .. } in mesh.modules() {
            let nodes: BTreeSet<&NodeName> = nodes.iter().collect();
            used.extend(&nodes);
            let nodes: Vec<&NodeName> = nodes.into_iter().collect();
            modules_by_group.entry(group_key(nodes)).or_default().push(&manifest.name);
        }
        for idle in mesh.nodes().iter().filter(|node| !used.contains(node)) {
            modules_by_group.entry(group_key(vec![idle])).or_default();
        }
        let mut builder = Self {
            groups: Vec::new(),
            rows: Vec::new(),
            modules: HashMap::new(),
            callers: Vec::new(),
            has_administrator: false,
        };
        for ((_, _, nodes), modules) in modules_by_group {
            builder.groups.push(Group { title: title(&nodes), is_people: false });
            for name in modules {
                builder.modules.insert(name, builder.rows.len());
                builder.push_row(name.to_string(), None);
            }
        }
        if mesh.people().len() > 0 {
            builder.groups.push(Group { title: "people".to_owned(), is_people: true });
        }
        for (name, access) in mesh.people() {
            match access {
                Access::Administrator => {
                    builder.has_administrator = true;
                    builder.push_row(name.to_string(), Some(ADMINISTRATOR_NOTE));
                }
                Access::Tools(tools) => {
                    builder.callers.push((builder.rows.len(), tools));
                    builder.push_row(name.to_string(), None);
                }
            }
        }
        builder
    }

    fn push_row(&mut self, name: String, note: Option<&'static str>) {
        self.rows.push(Row { name, group: self.groups.len() - 1, note });
    }

    pub(super) fn events(&mut self, mesh: &'m Mesh) -> Vec<Link> {
        // Exact patterns are looked up by event name. Wildcard patterns are matched against every
        // event.
        let mut exact = HashMap::<String, Vec<usize>>::new();
        let mut wildcards = Vec::new();
        let mut consumers_by_pattern: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        for module in mesh.modules() {
            let row = self.modules[&module.manifest.name];
            for pattern in &module.manifest.consumes {
                let text = pattern.to_string();
                consumers_by_pattern.entry(text.clone()).or_default().push(row);
                if text.contains(['*', '>', '#']) {
                    wildcards.push((pattern, row));
                } else {
                    exact.entry(text).or_default().push(row);
                }
            }
        }
        let mut links = Vec::new();
        let mut matched = BTreeSet::new();
        for module in mesh.modules() {
            let name = &module.manifest.name;
            for event in &module.manifest.emits {
                let full_name = format!("{name}.{event}");
                let mut users = exact.get(&full_name).cloned().unwrap_or_default();
                if !users.is_empty() {
                    matched.insert(full_name.clone());
                }
                for (pattern, row) in &wildcards {
                    if pattern.matches(name, event) {
                        users.push(*row);
                        matched.insert(pattern.to_string());
                    }
                }
                links.push(new_link(LinkKind::Event, &full_name, Some(self.modules[name]), users));
            }
        }
        let unmatched =
            consumers_by_pattern.into_iter().filter(|(text, _)| !matched.contains(text));
        links.extend(unmatched.map(|(text, users)| new_link(LinkKind::Event, &text, None, users)));
        links
    }

    pub(super) fn tools(&mut self, mesh: &'m Mesh) -> Vec<Link> {
        let mut callers: BTreeMap<&ToolRef, Vec<usize>> = BTreeMap::new();
        for module in mesh.modules() {
            let row = self.modules[&module.manifest.name];
            for tool in &module.manifest.calls {
                callers.entry(tool).or_default().push(row);
            }
        }
        for (row, tools) in &self.callers {
            for tool in *tools {
                callers.entry(tool).or_default().push(*row);
            }
        }
        let mut links = Vec::new();
        for module in mesh.modules() {
            let name = &module.manifest.name;
            for tool in &module.manifest.tools {
                let tool_ref = ToolRef { module: name.clone(), tool: tool.name.clone() };
                let users = callers.remove(&tool_ref).unwrap_or_default();
                let mut link = new_link(
                    LinkKind::Tool,
                    &tool_ref.to_string(),
                    Some(self.modules[name]),
                    users,
                );
                link.description = Some(Printable(&tool.description).to_string());
                link.allows_administrators =
                    self.has_administrator && !is_reserved_tool(tool.name.as_str());
                links.push(link);
            }
        }
        links.extend(
            callers
                .into_iter()
                .map(|(tool, users)| new_link(LinkKind::Tool, &tool.to_string(), None, users)),
        );
        links
    }

    fn provisions(&mut self, mesh: &'m Mesh) -> Vec<Link> {
        let mut dependents: BTreeMap<(Option<&ModuleName>, String), Vec<usize>> = BTreeMap::new();
        for module in mesh.modules() {
            let row = self.modules[&module.manifest.name];
            for required in &module.manifest.requires {
                let from = mesh.provider_of(required).map(|(provider, _)| &provider.manifest.name);
                let name = match from.or(required.from.as_ref()) {
                    Some(provider) => format!("{provider}.{}", required.provision),
                    None => required.provision.to_string(),
                };
                dependents.entry((from, name)).or_default().push(row);
            }
        }
        let mut links = Vec::new();
        for module in mesh.modules() {
            let provider = &module.manifest.name;
            for provision in &module.manifest.provides {
                let name = format!("{provider}.{}", provision.name);
                let users = dependents.remove(&(Some(provider), name.clone())).unwrap_or_default();
                let mut link =
                    new_link(LinkKind::Provision, &name, Some(self.modules[provider]), users);
                let fields = provision.credential.len();
                let noun = if fields == 1 { "field" } else { "fields" };
                link.description = Some(format!("credential with {fields} {noun}"));
                links.push(link);
            }
        }
        let unmatched = dependents.into_iter();
        links.extend(
            unmatched.map(|((_, name), users)| new_link(LinkKind::Provision, &name, None, users)),
        );
        links
    }
}

/// Returns the sort key of a group: unassigned last, then by node count, then by node names.
fn group_key(nodes: Vec<&NodeName>) -> (bool, usize, Vec<&NodeName>) {
    (nodes.is_empty(), nodes.len(), nodes)
}

fn title(nodes: &[&NodeName]) -> String {
    if nodes.is_empty() {
        return UNASSIGNED_GROUP.to_owned();
    }
    let named: Vec<&str> = nodes.iter().take(MAX_TITLE_NODES).map(|node| node.as_str()).collect();
    match nodes.len().saturating_sub(MAX_TITLE_NODES) {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

fn new_link(kind: LinkKind, name: &str, provider: Option<usize>, users: Vec<usize>) -> Link {
    Link {
        kind,
        name: Printable(name).to_string(),
        provider,
        users,
        allows_administrators: false,
        description: None,
    }
}
