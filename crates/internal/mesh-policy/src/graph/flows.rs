//! The graph as data, for programs that draw it themselves.

use std::collections::BTreeMap;

use mesh_core::topology::{ConsumerRef, StreamName, Topology};
use mesh_manifest::Mesh;
use serde::Serialize;

use super::build::GraphBuilder;
use super::model::Link;

/// The modules of a mesh, and the events and tool calls between them. People are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Flows {
    /// The event consumers of each module, such as `EVENTS/n1_mail`.
    pub modules: BTreeMap<String, Vec<String>>,
    /// The events, each provided by its emitter.
    pub events: Vec<Flow>,
    /// The tools, each provided by the module that serves it.
    pub tools: Vec<Flow>,
}

/// An event or a tool, and the modules at both of its ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Flow {
    /// The full name, or the consumers' pattern if no manifest declares the event.
    pub name: String,
    /// The module that emits or serves it, if one is known.
    pub provider: Option<String>,
    /// The modules that consume or may call it.
    pub users: Vec<String>,
}

impl Flows {
    /// Returns the flows that the manifests declare.
    #[must_use]
    pub fn declared(mesh: &Mesh) -> Self {
        let mut modules = BTreeMap::new();
        for module in mesh.modules() {
            let names = module.consumers().into_iter();
            let consumers =
                names.map(|name| ConsumerRef::new(StreamName::Events, name).to_string());
            modules.insert(module.manifest.name.to_string(), consumers.collect());
        }
        let mut builder = GraphBuilder::new(mesh);
        let events = builder.events(mesh);
        let tools = builder.tools(mesh);
        let to_flow = |mut link: Link| {
            let name = |row: usize| builder.rows[row].name.clone();
            link.users.sort_unstable();
            link.users.dedup();
            // The rows of people follow those of the modules.
            link.users.retain(|row| *row < modules.len());
            let users = link.users.into_iter().map(name).collect();
            Flow { name: link.name, provider: link.provider.map(name), users }
        };
        let events = events.into_iter().map(to_flow).collect();
        let tools = tools.into_iter().map(to_flow).collect();
        Self { modules, events, tools }
    }

    /// Returns the flows that the consumers' filters reveal, for a bus without manifests.
    #[must_use]
    pub fn observed(topology: &Topology) -> Self {
        let mut flows = Self::default();
        let mut users = BTreeMap::<&str, Vec<String>>::new();
        for spec in topology.consumers() {
            let Some((_, module)) = spec.reference.consumer.module() else { continue };
            flows.modules.entry(module.to_string()).or_default().push(spec.reference.to_string());
            let filters = spec.filters.iter();
            for pattern in filters.filter_map(|it| it.as_str().strip_prefix("mesh.events.")) {
                users.entry(pattern).or_default().push(module.to_string());
            }
        }
        for (pattern, users) in users {
            let emitter = pattern.split('.').next().filter(|token| !matches!(*token, "*" | ">"));
            let provider = emitter.map(str::to_owned);
            if let Some(emitter) = &provider {
                flows.modules.entry(emitter.clone()).or_default();
            }
            flows.events.push(Flow { name: pattern.to_owned(), provider, users });
        }
        flows
    }
}
