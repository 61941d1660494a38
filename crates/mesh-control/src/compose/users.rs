//! The users of a mesh and its realms, with their grants.

use std::collections::HashMap;
#[cfg(all(feature = "secrets", unix))]
use std::collections::HashSet;
use std::sync::Arc;

use mesh_core::identity::Principal;
use mesh_core::manifest::{AssignedModule, Bus, Component, Isolation, Mesh, MeshFile, Realm};
use mesh_core::mx::{MailboxKind, MxPath, Shard, Topic};
use mesh_core::name::{InstanceName, ModuleName, NodeName, PersonName, RealmName};
use mesh_core::permissions::{Answers, Origin, Permissions, RealmGrants, Rights};
use mesh_core::port::QueueGroup;
use mesh_core::subject::SubjectError;

use super::model::{Account, Because, Gateway, Grant, Line, More, User};

const GATEWAYS: &str = "a gateway subscribes to its own mailboxes and publishes to its peers'";

/// Returns all users, sorted by name.
pub(super) fn users(mesh: &Mesh, bus: &Bus, more: &More) -> Result<Vec<User>, SubjectError> {
    let lines = Lines::of(mesh.file());
    let home = match bus.isolation {
        Isolation::Split => Account::Edge,
        Isolation::OneAccount => Account::Mesh,
    };
    let mut users = controllers(bus.isolation, &lines);
    for (index, node) in mesh.nodes().iter().enumerate() {
        for (principal, rights) in [
            (Principal::Host { node: node.clone() }, Rights::of_host(node)?),
            (Principal::Builder { node: node.clone() }, Rights::of_builder(node)?),
        ] {
            let line = lines.at(format!("nodes[{index}].name"));
            users.push(user(home, principal, &rights, Some(line), |field| lines.at(field)));
        }
    }
    for module in mesh.modules() {
        users.append(&mut instances(home, module, bus.answers, &lines)?);
    }
    for (name, access) in mesh.people() {
        let principal = Principal::Person { name: name.clone() };
        let rights = Rights::of_person(name, &access.grants())?;
        let entry = lines.person(name);
        let line = lines.at(format!("{entry}.name"));
        let written = |field| lines.at(format!("{entry}.{field}"));
        users.push(user(home, principal, &rights, Some(line), written));
    }
    users.append(&mut realm_users(mesh, &lines));
    for (index, enrolment) in mesh.file().enrolments.iter().enumerate() {
        let principal = Principal::Enrolment { token: enrolment.token.clone() };
        let rights = Rights::of_enrolment(&enrolment.token);
        let line = lines.at(format!("enrolments[{index}].token"));
        users.push(user(home, principal, &rights, Some(line), |field| lines.at(field)));
    }
    for token in &more.enrolments {
        let rights = Rights::of_enrolment(token);
        let principal = Principal::Enrolment { token: token.clone() };
        users.push(user(home, principal, &rights, None, |field| lines.at(field)));
    }
    users.extend(more.gateways.iter().map(|of| gateway(of, &lines)));
    users.retain(|user| !more.revoked.contains(&user.name));
    users.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(users)
}

/// Returns the controller's one or two users.
fn controllers(isolation: Isolation, lines: &Lines<'_>) -> Vec<User> {
    let named = |name: &str, account, rights: Rights| {
        let principal = Principal::Controller { name: InstanceName::first() };
        let controller = user(account, principal, &rights, None, |field| lines.at(field));
        User { name: name.to_owned(), ..controller }
    };
    match isolation {
        Isolation::Split => vec![
            named("controller", Account::Bus, Rights::of_controller_bus()),
            named("controller-edge", Account::Edge, Rights::of_controller_edge()),
        ],
        Isolation::OneAccount => {
            vec![named("controller", Account::Mesh, Rights::of_controller())]
        }
    }
}

/// Returns a module's user on each of its nodes.
fn instances(
    home: Account,
    module: &AssignedModule,
    answers: Answers,
    lines: &Lines<'_>,
) -> Result<Vec<User>, SubjectError> {
    let manifest = &module.manifest;
    let (grants, answers) = (manifest.grants(), manifest.answers(answers));
    let path: Arc<str> = manifest.file().into();
    let written = |field: String| {
        let (line, column) = manifest.place(&field);
        Line { file: Arc::clone(&path), line, column, field }
    };
    let nodes = module.nodes.iter();
    nodes
        .map(|node| {
            let principal = Principal::Module { node: node.clone(), module: manifest.name.clone() };
            let rights = Rights::of_module(node, &manifest.name, &grants, answers)?;
            let line = lines.instance(&manifest.name, node);
            Ok(user(home, principal, &rights, Some(line), written))
        })
        .collect()
}

fn gateway(gateway: &Gateway, lines: &Lines<'_>) -> User {
    let Gateway { name, realm, kinds, peers, group } = gateway;
    let permissions = match group {
        Some(group) => Permissions::of_shared_gateway(name, realm, kinds, peers, group),
        None => Permissions::of_gateway(name, realm, kinds, peers),
    };
    let principal = Principal::Gateway { name: name.clone() };
    let rights = Rights::by_rule(&permissions, GATEWAYS);
    user(Account::Backbone, principal, &rights, None, |field| lines.at(field))
}

/// Converts permissions to grants, justified by the line that declares the filter or else by the
/// rule.
fn by_filter(
    permissions: &Permissions,
    rule: &'static str,
    lines: &Lines<'_>,
    because: &HashMap<String, String>,
) -> Vec<Grant> {
    let rights = Rights::by_rule(permissions, rule);
    let grants = rights.iter().map(|right| Grant {
        side: right.side,
        effect: right.effect,
        rule: right.rule.clone(),
        because: match because.get(right.rule.filter.as_str()) {
            Some(field) => Because::Line(lines.at(field.clone())),
            None => Because::Rule(rule),
        },
    });
    grants.collect()
}

/// Creates a user named after its inbox tokens. `written` locates the field that justifies a grant.
fn user(
    account: Account,
    principal: Principal,
    rights: &Rights,
    line: Option<Line>,
    written: impl Fn(String) -> Line,
) -> User {
    let (kind, id) = principal.inbox_tokens();
    let name = format!("{kind}.{id}");
    let because = |origin: Origin| match origin {
        Origin::Rule(rule) => Because::Rule(rule),
        origin => Because::Line(written(origin.field().unwrap_or_default())),
    };
    let grants = rights.iter().map(|right| Grant {
        side: right.side,
        effect: right.effect,
        rule: right.rule.clone(),
        because: because(right.origin),
    });
    let (grants, responses) = (grants.collect(), rights.responses());
    User { name, account, principal, line, grants, responses }
}

/// Locates users in the mesh file.
struct Lines<'f> {
    source: &'f MeshFile,
    file: Arc<str>,
    assignments: HashMap<&'f ModuleName, usize>,
    people: HashMap<&'f PersonName, usize>,
}

impl<'f> Lines<'f> {
    fn of(source: &'f MeshFile) -> Self {
        let assignments = source.assignments.iter().map(|assignment| &assignment.module);
        let people = source.people.iter().map(|person| &person.name);
        Self {
            source,
            file: source.file().into(),
            assignments: assignments.zip(0..).collect(),
            people: people.zip(0..).collect(),
        }
    }

    fn at(&self, field: String) -> Line {
        let (line, column) = self.source.place(&field);
        Line { file: Arc::clone(&self.file), line, column, field }
    }

    /// Locates a module's assignment to a node.
    fn instance(&self, module: &ModuleName, node: &NodeName) -> Line {
        let Some(index) = self.assignments.get(module) else {
            return self.at("assignments".to_owned());
        };
        let nodes = &self.source.assignments[*index].nodes;
        match nodes.iter().position(|other| other == node) {
            Some(number) => self.at(format!("assignments[{index}].nodes[{number}]")),
            None => self.at(format!("assignments[{index}]")),
        }
    }

    /// Returns the path of the person's entry.
    fn person(&self, name: &PersonName) -> String {
        match self.people.get(name) {
            Some(index) => format!("people[{index}]"),
            None => "people".to_owned(),
        }
    }
}

const COMPONENTS: &str =
    "a component serves requests and subscribes on its realm's bus (protocol §8)";
const OPERATORS: &str = "an operator sends requests and subscribes through the realm's gateways";
const INSIDE: &str =
    "a gateway replies and forwards events to its realm's components and operators";

/// Returns the users of all realms.
fn realm_users(mesh: &Mesh, lines: &Lines<'_>) -> Vec<User> {
    let realms = &mesh.file().realms;
    let mut users = Vec::new();
    for (index, realm) in realms.iter().enumerate() {
        // The parser limits the number of realms.
        let Ok(number) = u8::try_from(index) else { break };
        let builder = RealmUsers { realm, path: format!("realms[{index}]"), lines, number };
        users.append(&mut builder.gateways(realms));
        users.append(&mut builder.components());
        users.extend(builder.operators());
    }
    users
}

/// A realm and its location in the mesh file.
struct RealmUsers<'r> {
    realm: &'r Realm,
    path: String,
    lines: &'r Lines<'r>,
    number: u8,
}

impl RealmUsers<'_> {
    /// Returns two users per gateway: one on the backbone and one inside the realm.
    fn gateways(&self, realms: &[Realm]) -> Vec<User> {
        let Realm { name: realm, gateways, peers, open, .. } = self.realm;
        let own = self.realm.mailboxes();
        let mut because = HashMap::new();
        let mut to = Vec::new();
        for (index, peer) in peers.iter().enumerate() {
            for kind in mailboxes(realms, peer) {
                let mailbox = kind.subject(peer).to_string();
                because.insert(mailbox, format!("{}.peers[{index}]", self.path));
                to.push((peer.clone(), kind));
            }
        }
        because.extend(
            own.iter().map(|kind| (kind.subject(realm).to_string(), format!("{}.name", self.path))),
        );
        let group = QueueGroup::mailboxes();
        let inside = self.because(&self.path, open);
        let mut users = Vec::new();
        for (index, name) in gateways.iter().enumerate() {
            let principal = Principal::Gateway { name: name.clone() };
            let line = self.lines.at(format!("{}.gateways[{index}]", self.path));
            let permissions = Permissions::of_shared_gateway(name, realm, &own, &to, &group);
            let grants = by_filter(&permissions, GATEWAYS, self.lines, &because);
            users.push(User {
                name: format!("gateway.{name}"),
                account: Account::Backbone,
                principal: principal.clone(),
                line: Some(line.clone()),
                grants,
                responses: None,
            });
            let permissions = Permissions::of_realm_gateway(name, realm, open).unwrap_or_default();
            let grants = by_filter(&permissions, INSIDE, self.lines, &inside);
            users.push(User { line: Some(line), ..self.user(principal, grants) });
        }
        users
    }

    fn components(&self) -> Vec<User> {
        let mut users = Vec::new();
        for (index, component) in self.realm.components.iter().enumerate() {
            let Component { module, nodes, grants, .. } = component;
            let path = format!("{}.components[{index}]", self.path);
            let because = self.because(&path, grants);
            for (number, node) in nodes.iter().enumerate() {
                let (node, module) = (node.clone(), module.clone());
                let principal = Principal::Module { node, module };
                let permissions = Permissions::of_realm(&principal, &self.realm.name, grants);
                let permissions = permissions.unwrap_or_default();
                let grants = by_filter(&permissions, COMPONENTS, self.lines, &because);
                let line = self.lines.at(format!("{path}.nodes[{number}]"));
                users.push(User { line: Some(line), ..self.user(principal, grants) });
            }
        }
        users
    }

    fn operators(&self) -> impl Iterator<Item = User> + '_ {
        let operators = self.realm.operators.iter().enumerate();
        operators.map(|(index, name)| {
            let permissions = Permissions::of_realm_operator(name, &self.realm.name);
            let grants = by_filter(&permissions, OPERATORS, self.lines, &HashMap::new());
            let line = self.lines.at(format!("{}.operators[{index}]", self.path));
            let user = self.user(Principal::Person { name: name.clone() }, grants);
            User { line: Some(line), ..user }
        })
    }

    /// Creates a user inside the realm. The plain name stays free for its mesh or backbone user.
    fn user(&self, principal: Principal, grants: Vec<Grant>) -> User {
        let (kind, id) = principal.inbox_tokens();
        User {
            name: inside(kind, id),
            account: Account::Realm(self.number),
            principal,
            line: None,
            grants,
            responses: None,
        }
    }

    /// Maps each topic to the field that grants it.
    fn because(&self, path: &str, grants: &RealmGrants) -> HashMap<String, String> {
        let RealmGrants { accepts, calls, emits, hears, .. } = grants;
        let lists = [("accepts", accepts), ("calls", calls), ("emits", emits), ("hears", hears)];
        let topic = |path: &MxPath<'_>| Topic::internal(&self.realm.name, path).ok();
        let mut because = HashMap::new();
        for (field, list) in lists {
            for (index, it) in list.iter().enumerate() {
                let field = format!("{path}.{field}[{index}]");
                because.extend(topic(it).map(|topic| (topic.to_string(), field)));
            }
        }
        because
    }
}

/// The suffix of the kind in the name of a user inside a realm (protocol §8).
pub(crate) const REALM_SUFFIX: &str = "-inside";

/// Returns the name of a user inside a realm.
fn inside(kind: &str, id: &str) -> String {
    format!("{kind}{REALM_SUFFIX}.{id}")
}

/// Returns a peer's mailbox kinds, or both kinds if the peer is defined elsewhere.
fn mailboxes(realms: &[Realm], peer: &RealmName) -> Vec<MailboxKind> {
    match realms.iter().find(|realm| realm.name == *peer) {
        Some(realm) => realm.mailboxes(),
        None => vec![MailboxKind::Legacy, MailboxKind::Mx(Shard::default())],
    }
}

/// Returns the names of all NATS users that the file defines, even if their manifests are invalid.
#[cfg(all(feature = "secrets", unix))]
pub(crate) fn user_names(file: &MeshFile) -> HashSet<String> {
    let mut names = HashSet::from(["controller", "controller-edge"].map(str::to_owned));
    for node in &file.nodes {
        names.extend([format!("host.{node}"), format!("builder.{node}")]);
    }
    for assignment in &file.assignments {
        let nodes = assignment.nodes.iter();
        names.extend(nodes.map(|node| format!("{}.{node}", assignment.module)));
    }
    names.extend(file.people.iter().map(|person| format!("person.{}", person.name)));
    names.extend(file.enrolments.iter().map(|enrolment| format!("enrol.{}", enrolment.token)));
    for realm in &file.realms {
        names.extend(realm.gateways.iter().map(|gateway| format!("gateway.{gateway}")));
    }
    names.extend(realm_user_names(file));
    names
}

/// Returns the names of the users inside realms.
#[cfg(all(feature = "secrets", unix))]
pub(crate) fn realm_user_names(file: &MeshFile) -> HashSet<String> {
    let mut names = HashSet::new();
    for realm in &file.realms {
        names.extend(realm.gateways.iter().map(|gateway| inside("gateway", gateway.as_str())));
        for component in &realm.components {
            let nodes = component.nodes.iter();
            names.extend(nodes.map(|node| inside(component.module.as_str(), node.as_str())));
        }
        names.extend(realm.operators.iter().map(|name| inside("person", name.as_str())));
    }
    names
}
