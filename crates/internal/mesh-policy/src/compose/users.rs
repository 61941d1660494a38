//! The users of a mesh and its realms, with their grants.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use mesh_core::identity::Principal;
use mesh_core::mx::{MailboxKind, MxPath, Shard, Topic};
use mesh_core::name::{InstanceName, ModuleName, NodeName, PersonName, RealmName};
use mesh_core::permissions::{
    AnnotatedPermissions, ModuleGrants, Origin, Permissions, RealmGrants, ReplyMode,
};
use mesh_core::port::QueueGroup;
use mesh_core::store::BucketName;
use mesh_core::subject::SubjectError;
use mesh_core::topology;
use mesh_manifest::{AssignedModule, Bus, Component, Isolation, Mesh, MeshFile, Realm};

use super::model::{Account, ComposeOptions, FieldLocation, Gateway, Grant, GrantSource, User};

const GATEWAY_RULE: &str = "a gateway subscribes to its own mailboxes and publishes to its peers'";

/// Returns all users, sorted by name.
pub(super) fn compose_users(
    mesh: &Mesh,
    bus: &Bus,
    options: &ComposeOptions,
) -> Result<Vec<User>, SubjectError> {
    let locator = Locator::new(mesh.file());
    let account = match bus.isolation {
        Isolation::Split => Account::Edge,
        Isolation::OneAccount => Account::Mesh,
    };
    let mut users = controller_users(bus, &locator);
    for (index, node) in mesh.nodes().iter().enumerate() {
        let mut add = |principal, rules: AnnotatedPermissions, key: &str| {
            let location = locator.locate(format!("nodes[{index}].{key}"));
            users.push(user(account, principal, &rules, Some(location), |field| {
                locator.locate(field)
            }));
        };
        add(Principal::Host { node: node.clone() }, AnnotatedPermissions::for_host(node)?, "name");
        if mesh.builders().contains(node) {
            let rules = AnnotatedPermissions::for_builder(node)?;
            add(Principal::Builder { node: node.clone() }, rules, "builder");
        }
    }
    for module in mesh.modules() {
        users.append(&mut module_users(account, module, bus.reply_mode, &locator)?);
    }
    for (name, access) in mesh.people() {
        let principal = Principal::Person { name: name.clone() };
        let rules = AnnotatedPermissions::for_person(name, &access.grants())?;
        let entry = locator.person_path(name);
        let location = locator.locate(format!("{entry}.name"));
        let locate = |field| locator.locate(format!("{entry}.{field}"));
        users.push(user(account, principal, &rules, Some(location), locate));
    }
    for user in &mut users {
        add_bus_grants(user, bus, &locator);
    }
    users.append(&mut realm_users(mesh, &locator));
    for token in &options.enrolments {
        let rules = AnnotatedPermissions::for_enrolment(token);
        let principal = Principal::Enrolment { token: token.clone() };
        users.push(user(account, principal, &rules, None, |field| locator.locate(field)));
    }
    users.extend(options.gateways.iter().map(|gateway| gateway_user(gateway, &locator)));
    users.retain(|user| !options.revoked.contains(&user.name));
    users.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(users)
}

/// Adds the grants that a user needs only on the target of a cutover, or on an adopted server.
fn add_bus_grants(user: &mut User, bus: &Bus, locator: &Locator<'_>) {
    let account = match user.account {
        Account::Bus => topology::Account::Bus,
        Account::Edge => topology::Account::Edge,
        _ => topology::Account::Single,
    };
    if bus.amqp.is_some() && bus.has_nats {
        let rules = AnnotatedPermissions::for_cutover(&user.principal, account);
        user.grants.extend(to_grants(&rules, |field| locator.locate(field)));
    }
    if bus.adopted.is_some() && matches!(user.principal, Principal::Controller { .. }) {
        let rules = AnnotatedPermissions::for_probe(account);
        user.grants.extend(to_grants(&rules, |field| locator.locate(field)));
    }
}

/// Returns the controller's one or two users.
fn controller_users(bus: &Bus, locator: &Locator<'_>) -> Vec<User> {
    let controller_user = |name, account, rules: AnnotatedPermissions| {
        let instance = bus.controller.clone().unwrap_or_else(InstanceName::default_name);
        let principal = Principal::Controller { name: instance };
        let controller = user(account, principal, &rules, None, |field| locator.locate(field));
        User { name, ..controller }
    };
    match bus.isolation {
        Isolation::Split => vec![
            controller_user(
                bus.controller_user(),
                Account::Bus,
                AnnotatedPermissions::for_controller_bus(),
            ),
            controller_user(
                bus.controller_edge_user(),
                Account::Edge,
                AnnotatedPermissions::for_controller_edge(),
            ),
        ],
        Isolation::OneAccount => {
            vec![controller_user(
                bus.controller_user(),
                Account::Mesh,
                AnnotatedPermissions::for_controller(),
            )]
        }
    }
}

/// Returns a module's user on each of its nodes.
fn module_users(
    account: Account,
    module: &AssignedModule,
    reply_mode: ReplyMode,
    locator: &Locator<'_>,
) -> Result<Vec<User>, SubjectError> {
    let manifest = &module.manifest;
    let grants = ModuleGrants { in_stream_account: account == Account::Mesh, ..module.grants() };
    let reply_mode = manifest.reply_mode(reply_mode);
    let path: Arc<str> = manifest.file().into();
    let locate = |field: String| {
        let (line_number, column) = manifest.location(&field);
        FieldLocation { file: Arc::clone(&path), line: line_number, column, field }
    };
    let nodes = module.nodes.iter();
    nodes
        .map(|node| {
            let principal = Principal::Module { node: node.clone(), module: manifest.name.clone() };
            let rules =
                AnnotatedPermissions::for_module(node, &manifest.name, &grants, reply_mode)?;
            let location = locator.locate_instance(&manifest.name, node);
            Ok(user(account, principal, &rules, Some(location), locate))
        })
        .collect()
}

fn gateway_user(gateway: &Gateway, locator: &Locator<'_>) -> User {
    let Gateway { name, realm, kinds, peers, group } = gateway;
    let permissions = match group {
        Some(group) => Permissions::for_shared_gateway(name, realm, kinds, peers, group),
        None => Permissions::for_gateway(name, realm, kinds, peers),
    };
    let principal = Principal::Gateway { name: name.clone() };
    let rules = AnnotatedPermissions::from_permissions(&permissions, GATEWAY_RULE);
    user(Account::Backbone, principal, &rules, None, |field| locator.locate(field))
}

/// Converts permissions to grants. A grant's source is the field that declares its subject filter,
/// or `rule` if no field does.
fn grants_with_sources(
    permissions: &Permissions,
    rule: &'static str,
    locator: &Locator<'_>,
    declaring_fields: &HashMap<String, String>,
) -> Vec<Grant> {
    let rules = AnnotatedPermissions::from_permissions(permissions, rule);
    let grants = rules.iter().map(|entry| Grant {
        direction: entry.direction,
        effect: entry.effect,
        rule: entry.rule.clone(),
        source: match declaring_fields.get(entry.rule.filter.as_str()) {
            Some(field) => GrantSource::Field(locator.locate(field.clone())),
            None => GrantSource::Rule(rule),
        },
    });
    grants.collect()
}

/// Creates a user whose name is the two subject tokens of the principal's inbox, such as `mail.n1`.
/// `locate` returns the location of the field that a grant comes from.
fn user(
    account: Account,
    principal: Principal,
    rules: &AnnotatedPermissions,
    location: Option<FieldLocation>,
    locate: impl Fn(String) -> FieldLocation,
) -> User {
    let (kind, id) = principal.inbox_tokens();
    let name = format!("{kind}.{id}");
    let grants = to_grants(rules, locate);
    User { name, account, principal, location, grants, responses: rules.responses() }
}

fn to_grants(rules: &AnnotatedPermissions, locate: impl Fn(String) -> FieldLocation) -> Vec<Grant> {
    let to_source = |origin: Origin| match origin {
        Origin::Rule(rule) => GrantSource::Rule(rule),
        origin => GrantSource::Field(locate(origin.field().unwrap_or_default())),
    };
    let grants = rules.iter().map(|entry| Grant {
        direction: entry.direction,
        effect: entry.effect,
        rule: entry.rule.clone(),
        source: to_source(entry.origin),
    });
    grants.collect()
}

/// Locates users in the mesh file.
struct Locator<'f> {
    source: &'f MeshFile,
    file: Arc<str>,
    assignments: HashMap<&'f ModuleName, usize>,
    people: HashMap<&'f PersonName, usize>,
}

impl<'f> Locator<'f> {
    fn new(source: &'f MeshFile) -> Self {
        let assignments = source.assignments.iter().map(|assignment| &assignment.module);
        let people = source.people.iter().map(|person| &person.name);
        Self {
            source,
            file: source.file().into(),
            assignments: assignments.zip(0..).collect(),
            people: people.zip(0..).collect(),
        }
    }

    fn locate(&self, field: String) -> FieldLocation {
        let (line_number, column) = self.source.location(&field);
        FieldLocation { file: Arc::clone(&self.file), line: line_number, column, field }
    }

    /// Locates a module's assignment to a node.
    fn locate_instance(&self, module: &ModuleName, node: &NodeName) -> FieldLocation {
        let Some(index) = self.assignments.get(module) else {
            return self.locate("assignments".to_owned());
        };
        let nodes = &self.source.assignments[*index].nodes;
        match nodes.iter().position(|other| other == node) {
            Some(node_index) => self.locate(format!("assignments[{index}].nodes[{node_index}]")),
            None => self.locate(format!("assignments[{index}]")),
        }
    }

    /// Returns the path of the person's entry.
    fn person_path(&self, name: &PersonName) -> String {
        match self.people.get(name) {
            Some(index) => format!("people[{index}]"),
            None => "people".to_owned(),
        }
    }
}

const COMPONENT_RULE: &str =
    "a component serves requests and subscribes on its realm's bus (protocol §8)";
const OPERATOR_RULE: &str =
    "an operator sends requests and subscribes through the realm's gateways";
const REALM_GATEWAY_RULE: &str =
    "a gateway replies and forwards events to its realm's components and operators";

const STATE_RULE: &str = "a gateway creates, reads and writes its realm's state buckets";

/// Returns the users of all realms.
fn realm_users(mesh: &Mesh, locator: &Locator<'_>) -> Vec<User> {
    let realms = &mesh.file().realms;
    let mut users = Vec::new();
    for (index, realm) in realms.iter().enumerate() {
        let builder = RealmUsers { realm, path: format!("realms[{index}]"), locator };
        users.append(&mut builder.gateways(realms));
        users.extend(builder.state_users());
        users.append(&mut builder.components());
        users.extend(builder.operators());
    }
    users
}

/// A realm and its location in the mesh file.
struct RealmUsers<'r> {
    realm: &'r Realm,
    path: String,
    locator: &'r Locator<'r>,
}

impl RealmUsers<'_> {
    /// Returns two users per gateway: one on the backbone and one inside the realm.
    fn gateways(&self, realms: &[Realm]) -> Vec<User> {
        let Realm { name: realm, gateways, peers, open, .. } = self.realm;
        let own_kinds = self.realm.mailboxes();
        let mut mailbox_fields = HashMap::new();
        let mut peer_mailboxes = Vec::new();
        for (index, peer) in peers.iter().enumerate() {
            for kind in peer_mailbox_kinds(realms, peer) {
                let mailbox = kind.subject(peer).to_string();
                mailbox_fields.insert(mailbox, format!("{}.peers[{index}]", self.path));
                peer_mailboxes.push((peer.clone(), kind));
            }
        }
        mailbox_fields.extend(
            own_kinds
                .iter()
                .map(|kind| (kind.subject(realm).to_string(), format!("{}.name", self.path))),
        );
        let Realm { parent, children, .. } = self.realm;
        let neighbours: Vec<_> = parent.iter().chain(children).cloned().collect();
        let fields = parent.iter().map(|_| "parent".to_owned());
        let fields = fields.chain((0..children.len()).map(|index| format!("children[{index}]")));
        for (realm, field) in neighbours.iter().zip(fields).chain([(realm, "name".to_owned())]) {
            let inbox = Topic::route_inbox(realm, Shard::default());
            mailbox_fields.insert(inbox.to_string(), format!("{}.{field}", self.path));
        }
        let group = QueueGroup::mailboxes();
        let topic_fields = self.topic_fields(&self.path, open);
        let mut users = Vec::new();
        for (index, name) in gateways.iter().enumerate() {
            let principal = Principal::Gateway { name: name.clone() };
            let location = self.locator.locate(format!("{}.gateways[{index}]", self.path));
            let mut permissions =
                Permissions::for_shared_gateway(name, realm, &own_kinds, &peer_mailboxes, &group);
            if !neighbours.is_empty() {
                permissions = permissions.merge(Permissions::for_router(name, realm, &neighbours));
            }
            let grants =
                grants_with_sources(&permissions, GATEWAY_RULE, self.locator, &mailbox_fields);
            users.push(User {
                name: format!("gateway.{name}"),
                account: Account::Backbone,
                principal: principal.clone(),
                location: Some(location.clone()),
                grants,
                responses: None,
            });
            let permissions = Permissions::for_realm_gateway(name, realm, open).unwrap_or_default();
            let grants =
                grants_with_sources(&permissions, REALM_GATEWAY_RULE, self.locator, &topic_fields);
            users.push(User { location: Some(location), ..self.user(principal, grants) });
        }
        users
    }

    /// Returns each gateway's user in the realm's state account, if the realm has one.
    fn state_users(&self) -> impl Iterator<Item = User> + '_ {
        let number = Account::realm_number(&self.realm.name);
        let buckets: Vec<_> = Realm::STATE_BUCKETS.into_iter().flat_map(BucketName::new).collect();
        let gateways = self.realm.gateways.iter().filter(|_| self.realm.shared_state);
        gateways.map(move |name| {
            let permissions = Permissions::for_gateway_state_creator(name, &buckets);
            User {
                name: format!("{STATE_KIND}.{name}"),
                account: Account::State(number),
                principal: Principal::Gateway { name: name.clone() },
                location: Some(self.locator.locate(format!("{}.shared_state", self.path))),
                grants: grants_with_sources(
                    &permissions,
                    STATE_RULE,
                    self.locator,
                    &HashMap::new(),
                ),
                responses: None,
            }
        })
    }

    fn components(&self) -> Vec<User> {
        let mut users = Vec::new();
        for (index, component) in self.realm.components.iter().enumerate() {
            let Component { module, nodes, grants, .. } = component;
            let path = format!("{}.components[{index}]", self.path);
            let topic_fields = self.topic_fields(&path, grants);
            for (node_index, node) in nodes.iter().enumerate() {
                let node = node.clone();
                let module = module.clone();
                let principal = Principal::Module { node, module };
                let permissions = Permissions::for_realm(&principal, &self.realm.name, grants);
                let permissions = permissions.unwrap_or_default();
                let grants =
                    grants_with_sources(&permissions, COMPONENT_RULE, self.locator, &topic_fields);
                let location = self.locator.locate(format!("{path}.nodes[{node_index}]"));
                users.push(User { location: Some(location), ..self.user(principal, grants) });
            }
        }
        users
    }

    fn operators(&self) -> impl Iterator<Item = User> + '_ {
        let operators = self.realm.operators.iter().enumerate();
        operators.map(|(index, name)| {
            let permissions = Permissions::for_realm_operator(name, &self.realm.name);
            let grants =
                grants_with_sources(&permissions, OPERATOR_RULE, self.locator, &HashMap::new());
            let location = self.locator.locate(format!("{}.operators[{index}]", self.path));
            let user = self.user(Principal::Person { name: name.clone() }, grants);
            User { location: Some(location), ..user }
        })
    }

    /// Creates a user inside the realm. Its name includes [`REALM_SUFFIX`], so that it differs from
    /// the name of the same principal's user on the mesh or the backbone.
    fn user(&self, principal: Principal, grants: Vec<Grant>) -> User {
        let (kind, id) = principal.inbox_tokens();
        User {
            name: realm_user_name(kind, id),
            account: Account::Realm(Account::realm_number(&self.realm.name)),
            principal,
            location: None,
            grants,
            responses: None,
        }
    }

    /// Maps each topic to the field that grants it.
    fn topic_fields(&self, path: &str, grants: &RealmGrants) -> HashMap<String, String> {
        let RealmGrants { accepts, calls, emits, subscribes, .. } = grants;
        let lists =
            [("accepts", accepts), ("calls", calls), ("emits", emits), ("subscribes", subscribes)];
        let topic = |path: &MxPath<'_>| Topic::internal(&self.realm.name, path).ok();
        let mut fields = HashMap::new();
        for (field, list) in lists {
            for (index, entry) in list.iter().enumerate() {
                let field = format!("{path}.{field}[{index}]");
                fields.extend(topic(entry).map(|topic| (topic.to_string(), field)));
            }
        }
        fields
    }
}

/// The suffix that marks a user inside a realm, as in `gateway-local.g1` (protocol §8).
pub const REALM_SUFFIX: &str = "-local";

/// The first label of a gateway's user in its realm's state account. No module may have this name.
pub const STATE_KIND: &str = "gateway-state";

/// Returns the name of a user inside a realm.
fn realm_user_name(kind: &str, id: &str) -> String {
    format!("{kind}{REALM_SUFFIX}.{id}")
}

/// Returns a peer's mailbox kinds, or both kinds if the peer is defined elsewhere.
fn peer_mailbox_kinds(realms: &[Realm], peer: &RealmName) -> Vec<MailboxKind> {
    match realms.iter().find(|realm| realm.name == *peer) {
        Some(realm) => realm.mailboxes(),
        None => vec![MailboxKind::Legacy, MailboxKind::Mx(Shard::default())],
    }
}

/// Returns the names of all NATS users that the file defines, even if their manifests are invalid.
#[must_use]
pub fn user_names(file: &MeshFile) -> HashSet<String> {
    let mut names = HashSet::from([file.bus.controller_user(), file.bus.controller_edge_user()]);
    names.extend(file.nodes.iter().map(|node| format!("host.{node}")));
    names.extend(file.builders.iter().map(|node| format!("builder.{node}")));
    for assignment in &file.assignments {
        let nodes = assignment.nodes.iter();
        names.extend(nodes.map(|node| format!("{}.{node}", assignment.module)));
    }
    names.extend(file.people.iter().map(|person| format!("person.{}", person.name)));
    for realm in &file.realms {
        names.extend(realm.gateways.iter().map(|gateway| format!("gateway.{gateway}")));
        let shared = realm.gateways.iter().filter(|_| realm.shared_state);
        names.extend(shared.map(|gateway| format!("{STATE_KIND}.{gateway}")));
    }
    names.extend(realm_user_names(file));
    names
}

/// Returns the names of the users inside realms.
#[must_use]
pub fn realm_user_names(file: &MeshFile) -> HashSet<String> {
    let mut names = HashSet::new();
    for realm in &file.realms {
        names.extend(
            realm.gateways.iter().map(|gateway| realm_user_name("gateway", gateway.as_str())),
        );
        for component in &realm.components {
            let nodes = component.nodes.iter();
            names.extend(
                nodes.map(|node| realm_user_name(component.module.as_str(), node.as_str())),
            );
        }
        names.extend(realm.operators.iter().map(|name| realm_user_name("person", name.as_str())));
    }
    names
}
