//! A resolved mesh, its topology and its permissions.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use mesh_core::catalog;
use mesh_core::identity::{Instance, Principal};
use mesh_core::name::{ConsumerName, EventName, ModuleName, NodeName, PersonName, ToolName};
use mesh_core::permissions::{
    AnnotatedPermissions, ModuleGrants, Permissions, PersonGrants, ReplyMode, ResponseBudget,
};
use mesh_core::provision::is_reserved_tool;
use mesh_core::subject::{Filter, Subject, SubjectError};
use mesh_core::time::Timestamp;
use mesh_core::tool::ToolRef;
use mesh_core::topology::{ConsumerRef, MeshSubject, ModuleConsumers, StreamName, Topology};

use super::{
    Access, Bus, Diagnostic, Diagnostics, MeshFile, ModuleManifest, Provision, Requirement, Tool,
};

/// A mesh whose files are consistent with each other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mesh {
    pub(super) file: MeshFile,
    pub(super) modules: BTreeMap<ModuleName, AssignedModule>,
    pub(super) people: BTreeMap<PersonName, Access>,

    pub(super) warnings: Vec<Diagnostic>,
}

/// A module and the nodes that run it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AssignedModule {
    /// The module's manifest.
    pub manifest: ModuleManifest,
    /// The nodes that run the module. May be empty.
    pub nodes: Vec<NodeName>,
    /// The [consumer that the nodes share](super::Assignment::consumer).
    pub consumer: Option<ConsumerName>,
    /// The [start of a new consumer](super::Assignment::start_from).
    pub start_from: Option<Timestamp>,
}

impl AssignedModule {
    /// Returns the names of the module's event consumers: the shared one, or one for each node. A
    /// shared consumer exists even while the module has no node.
    #[must_use]
    pub fn consumers(&self) -> Vec<ConsumerName> {
        let per_node = |node| ConsumerName::for_module(node, &self.manifest.name);
        match &self.consumer {
            _ if self.manifest.consumes.is_empty() => Vec::new(),
            Some(shared) => vec![shared.clone()],
            None => self.nodes.iter().map(per_node).collect(),
        }
    }

    /// Returns whether the assignment uses a setting that RabbitMQ does not support.
    #[must_use]
    pub fn needs_nats(&self) -> bool {
        self.consumer.is_some() || self.start_from.is_some()
    }

    /// Returns the parts of the manifest and the assignment that determine the permissions.
    #[must_use]
    pub fn grants(&self) -> ModuleGrants {
        ModuleGrants { consumer: self.consumer.clone(), ..self.manifest.grants() }
    }
}

impl Mesh {
    /// Returns the mesh file.
    #[must_use]
    pub fn file(&self) -> &MeshFile {
        &self.file
    }

    /// Returns the nodes in file order.
    #[must_use]
    pub fn nodes(&self) -> &[NodeName] {
        &self.file.nodes
    }

    /// Returns the nodes that have `builder = true`, in file order.
    #[must_use]
    pub fn builders(&self) -> &[NodeName] {
        &self.file.builders
    }

    /// Iterates over all modules in name order, including those without nodes.
    pub fn modules(&self) -> impl ExactSizeIterator<Item = &AssignedModule> {
        self.modules.values()
    }

    /// Returns the named module.
    #[must_use]
    pub fn module(&self, name: &ModuleName) -> Option<&AssignedModule> {
        self.modules.get(name)
    }

    /// Iterates over the people in name order.
    pub fn people(&self) -> impl ExactSizeIterator<Item = (&PersonName, &Access)> {
        self.people.iter()
    }

    /// Returns the server configuration.
    #[must_use]
    pub fn bus(&self) -> &Bus {
        &self.file.bus
    }

    /// Returns the warnings found during resolution.
    #[must_use]
    pub fn warnings(&self) -> &[Diagnostic] {
        &self.warnings
    }

    /// Iterates over every module on each of its nodes.
    pub fn instances(&self) -> impl Iterator<Item = Instance> {
        self.modules.values().flat_map(|module| {
            module
                .nodes
                .iter()
                .map(|node| Instance { node: node.clone(), module: module.manifest.name.clone() })
        })
    }

    /// Returns the name of the consumer from which `instance` reads its events.
    #[must_use]
    pub fn consumer_name(&self, instance: &Instance) -> ConsumerName {
        let shared = self.module(&instance.module).and_then(|module| module.consumer.clone());
        shared.unwrap_or_else(|| instance.consumer())
    }

    /// Returns the instances that consume this event. Of those that share a consumer, only one
    /// receives each event.
    pub fn consumers_of<'a>(
        &'a self,
        module: &'a ModuleName,
        event: &'a EventName,
    ) -> impl Iterator<Item = Instance> + 'a {
        self.instances().filter(move |instance| {
            let consumes = |assigned: &AssignedModule| {
                let mut patterns = assigned.manifest.consumes.iter();
                patterns.any(|pattern| pattern.matches(module, event))
            };
            self.module(&instance.module).is_some_and(consumes)
        })
    }

    /// Returns the tool, even if no node serves it.
    #[must_use]
    pub fn tool(&self, tool: &ToolRef) -> Option<&Tool> {
        self.module(&tool.module)?.manifest.tool(&tool.tool)
    }

    /// Returns `true` if the tool exists and its module runs on a node.
    #[must_use]
    pub fn is_served(&self, tool: &ToolRef) -> bool {
        let runs = self.module(&tool.module).is_some_and(|assigned| !assigned.nodes.is_empty());
        runs && self.tool(tool).is_some()
    }

    /// Returns `true` if `caller` may call `tool`. A module needs an entry in its `calls`. A person
    /// must be an administrator or have an entry in their `tools`, except for the catalogue. The
    /// controller may call only the provisioning tools, which are reserved for it.
    #[must_use]
    pub fn may_call(&self, caller: &Principal, tool: &ToolRef) -> bool {
        let is_reserved = is_reserved_tool(tool.tool.as_str());
        match caller {
            Principal::Controller { .. } => is_reserved,
            Principal::Module { node, module } => self.module(module).is_some_and(|assigned| {
                assigned.nodes.contains(node) && assigned.manifest.calls.contains(tool)
            }),
            Principal::Person { name } => match self.people.get(name) {
                Some(Access::Administrator) => !is_reserved,
                Some(Access::Tools(tools)) => tools.contains(tool) || *tool == catalog::tool(),
                None => false,
            },
            Principal::Host { .. }
            | Principal::Builder { .. }
            | Principal::Enrolment { .. }
            | Principal::Gateway { .. } => false,
        }
    }

    /// Returns the module and provision that satisfy a requirement. Every requirement of this mesh
    /// has exactly one.
    #[must_use]
    pub fn provider_of(&self, required: &Requirement) -> Option<(&AssignedModule, &Provision)> {
        let mut providers = self.modules.values().filter(|module| {
            required.from.as_ref().is_none_or(|from| *from == module.manifest.name)
        });
        providers.find_map(|module| {
            let mut provides = module.manifest.provides.iter();
            let found = provides.find(|provision| provision.name == required.provision)?;
            Some((module, found))
        })
    }
}

impl Mesh {
    /// Builds a mesh in which one node runs all `manifests`. Intended for tests and examples.
    ///
    /// # Errors
    /// Returns the errors of [`resolve`](Self::resolve).
    ///
    /// ```
    /// use mesh_manifest::{Mesh, ModuleManifest};
    ///
    /// let mail = "name = 'mail'\nversion = '1'\nemits = ['sent']";
    /// let mail = ModuleManifest::parse("mail.toml", mail)?;
    /// let mesh = Mesh::on_one_node(&"n1".parse()?, [mail])?;
    /// assert_eq!(mesh.instances().count(), 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn on_one_node(
        node: &NodeName,
        manifests: impl IntoIterator<Item = ModuleManifest>,
    ) -> Result<Self, Diagnostics> {
        let manifests: Vec<ModuleManifest> = manifests.into_iter().collect();
        let mut file = format!("[[nodes]]\nname = \"{node}\"\n");
        // Assign each name once, so that a duplicate is reported in its manifest.
        let names: BTreeSet<&ModuleName> =
            manifests.iter().map(|manifest| &manifest.name).collect();
        for name in names {
            file.push_str(&format!(
                "[[assignments]]\nmodule = \"{name}\"\nmanifest = \"{name}.toml\"\nnodes = [\"{node}\"]\n"
            ));
        }
        Self::resolve(&MeshFile::parse("(one node)", &file)?, &manifests)
    }

    /// Returns the mesh's streams, with a consumer for each node and the
    /// [consumers of each module](AssignedModule::consumers).
    ///
    /// # Errors
    /// Returns `TooLong` if a filter exceeds the maximum subject length once `mesh.events` is
    /// prepended.
    pub fn topology(&self) -> Result<Topology, SubjectError> {
        let legacy = self.file.legacy_modules();
        let modules = self.modules().map(|module| ModuleConsumers {
            names: module.consumers(),
            consumes: &module.manifest.consumes,
            config: module.manifest.delivery.consumer_config(),
            legacy: legacy.contains(&module.manifest.name),
            start_from: module.start_from,
        });
        let topology = Topology::for_mesh(self.nodes(), modules)?
            .with_event_batches(self.bus().allows_batches());
        let replicas = match &self.bus().adopted {
            // Whether it is a cluster shows only on a connection. A single server keeps one replica.
            Some(server) => server.replicas.unwrap_or(3),
            None if self.bus().servers.is_empty() => 1,
            None => 3,
        };
        Ok(topology.with_event_limits(self.bus().events).with_replicas(replicas))
    }

    /// Returns the permissions of `principal`. An unknown principal has none.
    ///
    /// # Errors
    /// Returns `TooLong` if a subject built from the names would exceed the maximum subject length.
    pub fn permissions(&self, principal: &Principal) -> Result<Permissions, SubjectError> {
        match principal {
            Principal::Module { node, module } => match self.module(module) {
                Some(assigned) if assigned.nodes.contains(node) => {
                    let reply_mode = assigned.manifest.reply_mode(self.bus().reply_mode);
                    let grants = assigned.grants();
                    Ok(AnnotatedPermissions::for_module(node, module, &grants, reply_mode)?
                        .permissions())
                }
                _ => Ok(Permissions::default()),
            },
            Principal::Host { node } if self.nodes().contains(node) => Permissions::for_host(node),
            Principal::Builder { node } if self.builders().contains(node) => {
                Permissions::for_builder(node)
            }
            Principal::Person { name } => match self.people.get(name) {
                Some(access) => Permissions::for_person(name, &access.grants()),
                None => Ok(Permissions::default()),
            },
            Principal::Controller { .. } => Ok(Permissions::for_controller()),
            Principal::Enrolment { token } => Ok(Permissions::for_enrolment(token)),
            Principal::Host { .. } | Principal::Builder { .. } | Principal::Gateway { .. } => {
                Ok(Permissions::default())
            }
        }
    }
}

impl ModuleManifest {
    /// Adapts the bus's `reply_mode` to this module. With `AllowResponses`, the expiry time is
    /// extended to cover the timeout of the module's slowest tool (protocol §4).
    #[must_use]
    pub fn reply_mode(&self, reply_mode: ReplyMode) -> ReplyMode {
        let ReplyMode::AllowResponses(budget) = reply_mode else {
            return reply_mode;
        };
        let slowest = self.tools.iter().map(|tool| tool.timeout).max().unwrap_or_default();
        let expires = budget.expires.max(slowest);
        ReplyMode::AllowResponses(ResponseBudget { expires, ..budget })
    }

    /// Returns the parts of the manifest that determine the module's permissions.
    #[must_use]
    pub fn grants(&self) -> ModuleGrants {
        ModuleGrants {
            emits: self.emits.clone(),
            consumes: !self.consumes.is_empty(),
            calls: tool_pairs(&self.calls),
            tools: self.tools.iter().map(|tool| tool.name.clone()).collect(),
            provides: !self.provides.is_empty(),
            ..ModuleGrants::default()
        }
    }
}

impl Access {
    /// Returns the tools that this access grants.
    #[must_use]
    pub fn grants(&self) -> PersonGrants {
        match self {
            Self::Administrator => PersonGrants::Administrator,
            Self::Tools(tools) => PersonGrants::Tools(tool_pairs(tools)),
        }
    }
}

fn tool_pairs(tools: &[ToolRef]) -> Vec<(ModuleName, ToolName)> {
    tools.iter().map(|tool| (tool.module.clone(), tool.tool.clone())).collect()
}

impl Mesh {
    /// Suggests a change to a manifest or the mesh file that would let `principal` publish to
    /// `subject`. Returns `None` if no change would allow it, for example if `subject` is another
    /// module's event.
    ///
    /// ```
    /// use mesh_core::identity::Principal;
    /// use mesh_manifest::{Mesh, ModuleManifest};
    /// use mesh_core::subject::Subject;
    ///
    /// let mail = "name = 'mail'\nversion = '1'\nemits = ['sent']";
    /// let mesh = Mesh::on_one_node(&"n1".parse()?, [ModuleManifest::parse("mail.toml", mail)?])?;
    /// let mail = Principal::Module { node: "n1".parse()?, module: "mail".parse()? };
    /// let hint = mesh.publish_hint(&mail, &Subject::new("mesh.events.mail.lost")?);
    /// assert_eq!(hint.as_deref(), Some(r#"mail.toml:3 needs emits = ["sent", "lost"]"#));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn publish_hint(&self, principal: &Principal, subject: &Subject) -> Option<String> {
        let parsed = MeshSubject::parse(subject).ok()?;
        match (principal, parsed) {
            (Principal::Module { node, module }, parsed) => match parsed {
                MeshSubject::Event { module: owner, event } if owner == *module => self
                    .if_assigned(node, module, |assigned| {
                        let emits = assigned.manifest.emits.iter();
                        suggest_list(assigned, "emits", emits.chain([&event]))
                    }),
                MeshSubject::Tool { module: owner, tool } if owner != *module => {
                    let tool = callable_tool(owner, tool)?;
                    self.if_assigned(node, module, |assigned| {
                        let calls = assigned.manifest.calls.iter();
                        suggest_list(assigned, "calls", calls.chain([&tool]))
                    })
                }
                MeshSubject::FailureRecord { consumer } => {
                    self.consume_hint(principal, &ConsumerRef::new(StreamName::Events, consumer))
                }
                _ => None,
            },
            (Principal::Person { name }, MeshSubject::Tool { module, tool }) => {
                let tool = callable_tool(module, tool)?;
                let tools = match self.people.get(name) {
                    None => return Some(format!("the mesh file has no person {name}")),
                    Some(Access::Administrator) => return None,
                    Some(Access::Tools(tools)) => toml_array(tools.iter().chain([&tool])),
                };
                Some(format!("person {name} in the mesh file needs tools = {tools}"))
            }
            _ => None,
        }
    }

    /// Suggests a change to a manifest or the mesh file that would let `principal` subscribe to
    /// `filter`.
    #[must_use]
    pub fn subscribe_hint(&self, principal: &Principal, filter: &Filter) -> Option<String> {
        let Principal::Module { node, module } = principal else {
            return None;
        };
        self.module(module)?;
        match MeshSubject::parse(&filter.as_subject()?).ok()? {
            MeshSubject::Tool { module: owner, tool } if owner == *module => {
                self.if_assigned(node, module, |assigned| {
                    let file = assigned.manifest.file();
                    if is_reserved_tool(tool.as_str()) {
                        return format!("{file} needs a [[provides]] table");
                    }
                    format!("{file} needs [[tools]] with name = \"{tool}\"")
                })
            }
            MeshSubject::Event { .. } => {
                let message =
                    "events are received through the module's consumer, not by subscribing";
                Some(message.to_owned())
            }
            _ => None,
        }
    }

    /// Suggests a change to a manifest or the mesh file that would let `principal` read from
    /// `consumer`.
    #[must_use]
    pub fn consume_hint(&self, principal: &Principal, consumer: &ConsumerRef) -> Option<String> {
        let Principal::Module { node, module } = principal else {
            return None;
        };
        let own = self.consumer_name(&Instance { node: node.clone(), module: module.clone() });
        if *consumer != ConsumerRef::new(StreamName::Events, own) {
            return None;
        }

        self.if_assigned(node, module, |assigned| {
            format!("{} needs consumes = [\"…\"]", assigned.manifest.file())
        })
    }

    /// Returns the result of `hint` if the module runs on `node`, and otherwise a message that the
    /// module is not assigned to that node.
    fn if_assigned(
        &self,
        node: &NodeName,
        module: &ModuleName,
        hint: impl FnOnce(&AssignedModule) -> String,
    ) -> Option<String> {
        let assigned = self.module(module)?;
        Some(if assigned.nodes.contains(node) {
            hint(assigned)
        } else {
            format!("the mesh file does not assign {module} to {node}")
        })
    }
}

/// Returns a reference to the tool unless it is reserved for the controller.
fn callable_tool(module: ModuleName, tool: ToolName) -> Option<ToolRef> {
    (!is_reserved_tool(tool.as_str())).then_some(ToolRef { module, tool })
}

/// Formats the location of a manifest's list and its suggested contents.
fn suggest_list<T: Display>(
    assigned: &AssignedModule,
    field: &str,
    items: impl Iterator<Item = T>,
) -> String {
    let items: Vec<String> = items.map(|item| item.to_string()).collect();
    let file = assigned.manifest.file();
    let line = match items.len() {
        1 => String::new(),
        _ => format!(":{}", assigned.manifest.location(field).0),
    };
    format!("{file}{line} needs {field} = {}", toml_array(&items))
}

/// Formats the items as a TOML array.
fn toml_array<T: Display>(items: impl IntoIterator<Item = T>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| format!("\"{item}\"")).collect();
    format!("[{}]", items.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MeshFile, ModuleManifest};

    fn mesh() -> Mesh {
        let file = "nodes = [{ name = 'n1' }, { name = 'n2' }]\n\
            assignments = [{ module = 'mail', manifest = 'mail.toml', nodes = ['n1'] },\n\
            { module = 'vault', manifest = 'vault.toml', nodes = ['n1'] }]\n\
            people = [{ name = 'ada', tools = ['vault.open'] }]";
        let mail = "name = 'mail'\nversion = '1'\nemits = ['sent']\n";
        let vault = "name = 'vault'\nversion = '1'\n[[tools]]\nname = 'open'\ndescription = 'Opens.'\n\
            [[tools]]\nname = 'shut'\ndescription = 'Shuts.'\n";
        let manifests = [("mail.toml", mail), ("vault.toml", vault)]
            .map(|(file, text)| ModuleManifest::parse(file, text).unwrap());
        Mesh::resolve(&MeshFile::parse("mesh.toml", file).unwrap(), &manifests).unwrap()
    }

    fn module(name: &str, node: &str) -> Principal {
        Principal::Module { node: node.parse().unwrap(), module: name.parse().unwrap() }
    }

    #[test]
    fn denied_publish_suggests_manifest_change() {
        let mesh = mesh();
        let ada = Principal::Person { name: "ada".parse().unwrap() };
        let publish = |principal: &Principal, text: &str| {
            mesh.publish_hint(principal, &Subject::new(text).unwrap())
        };
        let mail = module("mail", "n1");
        let unassigned = module("mail", "n2");
        for (principal, subject, hint) in [
            (&mail, "mesh.events.mail.lost", r#"mail.toml:3 needs emits = ["sent", "lost"]"#),
            (&mail, "mesh.tools.vault.open", r#"mail.toml needs calls = ["vault.open"]"#),
            (&mail, "mesh.failed.n1_mail", r#"mail.toml needs consumes = ["…"]"#),
            (&unassigned, "mesh.events.mail.sent", "the mesh file does not assign mail to n2"),
            (
                &ada,
                "mesh.tools.vault.shut",
                r#"person ada in the mesh file needs tools = ["vault.open", "vault.shut"]"#,
            ),
        ] {
            assert_eq!(publish(principal, subject).as_deref(), Some(hint), "{subject}");
        }
        for subject in [
            "mesh.events.vault.opened",
            "mesh.tools.vault.provision_grant",
            "mesh.failed.n1_vault",
            "mesh.node.n1.declare",
            "$JS.API.INFO",
        ] {
            assert_eq!(publish(&mail, subject), None, "{subject}");
        }
    }

    #[test]
    fn denied_subscription_suggests_manifest_change() {
        let mesh = mesh();
        let subscribe = |principal: &Principal, text: &str| {
            mesh.subscribe_hint(principal, &Filter::new(text).unwrap())
        };
        let mail = module("mail", "n1");
        let hint = subscribe(&mail, "mesh.tools.mail.send").unwrap();
        assert_eq!(hint, "mail.toml needs [[tools]] with name = \"send\"");
        let hint = subscribe(&mail, "mesh.tools.mail.provision_grant").unwrap();
        assert_eq!(hint, "mail.toml needs a [[provides]] table");
        assert!(
            subscribe(&mail, "mesh.events.vault.opened").unwrap().contains("not by subscribing")
        );
        assert_eq!(subscribe(&mail, "mesh.tools.vault.open"), None);
        assert_eq!(subscribe(&mail, ">"), None);
        let consume = |consumer: &str| {
            let consumer = ConsumerRef::new(StreamName::Events, consumer.parse().unwrap());
            mesh.consume_hint(&mail, &consumer)
        };
        assert_eq!(consume("n1_mail").as_deref(), Some("mail.toml needs consumes = [\"…\"]"));
        assert_eq!(consume("n1_vault"), None);
    }
}
