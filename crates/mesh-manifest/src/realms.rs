//! The `[[realms]]` tables of a mesh file.

use mesh_core::mx::{MailboxKind, MxPath, Plane, Shard, Topic, TopicError};
use mesh_core::name::{
    InstanceName, ModuleName, NameError, NameErrorKind, NodeName, PersonName, RealmName,
};
use mesh_core::permissions::RealmGrants;
use mesh_core::text::parse_hex;
use toml::de::DeValue;

use super::DiagnosticKind;
use super::field::{Field, expect_unique, strings, strings_at_key};

/// A federation realm whose backbone and internal bus are separate accounts on the mesh's server
/// (protocol §8).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Realm {
    /// The realm's name.
    pub name: RealmName,
    /// The realm's gateways, which share its mailboxes. Each has one user on the backbone and one
    /// on the realm's internal bus.
    pub gateways: Vec<InstanceName>,
    /// The realms that the gateways may send to.
    pub peers: Vec<RealmName>,
    /// The shards of the realm's MXENV/1 mailbox. Each shard is a separate backbone topic.
    pub shards: Vec<Shard>,
    /// Whether the realm also has a mailbox for envelopes in the legacy format.
    pub legacy: bool,
    /// The paths that other realms may use. They determine the gateways' permissions on the realm's
    /// internal bus.
    pub open: RealmGrants,
    /// The components.
    pub components: Vec<Component>,
    /// The people who may use the gateways' admin API.
    pub operators: Vec<PersonName>,
    /// The parent of the realm's router.
    pub parent: Option<RealmName>,
    /// The children of the realm's router. A realm without a parent or children has no router.
    pub children: Vec<RealmName>,
    /// Whether the gateways share their state in [key-value buckets](Self::STATE_BUCKETS). Each
    /// gateway then has a third user.
    pub shared_state: bool,
}

/// A component on a realm's internal bus.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Component {
    /// The component's module name.
    pub module: ModuleName,
    /// The nodes that run the component, each with its own user.
    pub nodes: Vec<NodeName>,
    /// The paths that the component uses.
    pub grants: RealmGrants,
}

impl Realm {
    /// The default names of the buckets for leases, sessions and replay entries.
    pub const STATE_BUCKETS: [&'static str; 3] = ["leases", "sessions", "replay"];

    /// Returns the realm's mailbox kinds.
    #[must_use]
    pub fn mailboxes(&self) -> Vec<MailboxKind> {
        let legacy = self.legacy.then_some(MailboxKind::Legacy);
        legacy.into_iter().chain(self.shards.iter().copied().map(MailboxKind::Mx)).collect()
    }
}

/// The maximum length of a component name. It leaves room for the suffix `-local` in the
/// component's broker user name, as in `stock-local.n1`.
const MAX_COMPONENT_NAME: usize = 63 - "-local".len();

/// The maximum number of realms on one server.
const MAX_REALMS: usize = 256;

pub(super) fn read_realms(array: &Field<'_>) -> Vec<Realm> {
    let tables = array.tables(
        &["name", "gateways"],
        &[
            "peers",
            "shards",
            "legacy",
            "calls",
            "emits",
            "subscribes",
            "components",
            "operators",
            "parent",
            "children",
            "shared_state",
        ],
    );
    if let Some(excess) = tables.get(MAX_REALMS) {
        excess.error(DiagnosticKind::TooMany(MAX_REALMS));
    }
    expect_unique(strings_at_key(&tables, "name"));
    // Gateways, operators and component instances become users, so they are unique across realms.
    for key in ["gateways", "operators"] {
        expect_unique(tables.iter().flat_map(|table| strings(&table.get(key))));
    }
    let components: Vec<_> = tables
        .iter()
        .map(|table| {
            table.get("components").tables(
                &["module", "nodes"],
                &["accepts", "calls", "emits", "subscribes", "watches"],
            )
        })
        .collect();
    expect_unique(components.iter().flatten().flat_map(|table| {
        let module = table.get("module").peek().unwrap_or_default();
        let nodes = strings(&table.get("nodes")).into_iter();
        nodes.map(move |(node, field)| (format!("{module} on {node}"), field))
    }));
    tables
        .iter()
        .zip(&components)
        .filter_map(|(table, components)| read_realm(table, components))
        .collect()
}

fn read_realm(table: &Field<'_>, components: &[Field<'_>]) -> Option<Realm> {
    let name: Option<RealmName> = table.get("name").parse();
    let is_empty = |key| {
        table.get(key).value.and_then(DeValue::as_array).is_some_and(|items| items.is_empty())
    };
    if is_empty("gateways") {
        table.get("gateways").error(DiagnosticKind::Empty);
    }
    let legacy = table.get("legacy").bool().unwrap_or(true);
    if is_empty("shards") && !legacy {
        table.get("shards").error(DiagnosticKind::Empty);
    }
    let shards = match table.get("shards").value {
        None => vec![Shard::default()],
        Some(_) => table.get("shards").list(|field| field.convert(parse_shard)),
    };
    let other_realm = |field: &Field<'_>| {
        let other: RealmName = field.parse()?;
        if name.as_ref() == Some(&other) {
            field.error(DiagnosticKind::Duplicate {
                value: other.to_string(),
                earlier: table.get("name").path,
            });
        }
        Some(other)
    };
    Some(Realm {
        gateways: table.get("gateways").items().iter().filter_map(Field::parse).collect(),
        operators: table.get("operators").items().iter().filter_map(Field::parse).collect(),
        peers: table.get("peers").list(other_realm),
        parent: other_realm(&table.get("parent")),
        children: table.get("children").list(other_realm),
        shared_state: table.get("shared_state").bool().unwrap_or(false),
        shards,
        legacy,
        open: read_grants(table, name.as_ref()),
        components: components
            .iter()
            .filter_map(|table| read_component(table, name.as_ref()))
            .collect(),
        name: name?,
    })
}

fn read_component(table: &Field<'_>, realm: Option<&RealmName>) -> Option<Component> {
    let module: Option<ModuleName> = table.get("module").parse();
    if let Some(module) = module.as_ref().filter(|name| name.as_str().len() > MAX_COMPONENT_NAME) {
        let kind = NameErrorKind::TooLong { max: MAX_COMPONENT_NAME, found: module.as_str().len() };
        let error = NameError::new("module name", kind);
        table.get("module").error(DiagnosticKind::Name { found: module.to_string(), error });
    }
    for (path, field) in ["accepts", "emits"].into_iter().flat_map(|key| strings(&table.get(key))) {
        if ["sessions.", "watch.", "_"].iter().any(|reserved| path.starts_with(reserved)) {
            field.error(DiagnosticKind::ReservedPath(path));
        }
    }
    Some(Component {
        nodes: table.get("nodes").items().iter().filter_map(Field::parse).collect(),
        grants: RealmGrants {
            accepts: read_paths(&table.get("accepts"), Plane::Accepts, realm),
            watches: table.get("watches").bool().unwrap_or(false),
            ..read_grants(table, realm)
        },
        module: module?,
    })
}

/// Reads the keys that realms and components have in common.
fn read_grants(table: &Field<'_>, realm: Option<&RealmName>) -> RealmGrants {
    RealmGrants {
        calls: read_paths(&table.get("calls"), Plane::Accepts, realm),
        emits: read_paths(&table.get("emits"), Plane::Emits, realm),
        subscribes: read_paths(&table.get("subscribes"), Plane::Emits, realm),
        ..RealmGrants::default()
    }
}

fn read_paths(array: &Field<'_>, plane: Plane, realm: Option<&RealmName>) -> Vec<MxPath<'static>> {
    let parse = |text: &str| {
        let found = text.to_owned();
        match MxPath::new(found.clone()) {
            Err(error) => Err(DiagnosticKind::MxPath { found, error }),
            Ok(path) if path.plane() != plane => {
                Err(DiagnosticKind::Plane { found, expected: plane })
            }
            Ok(path) => match realm.map(|realm| Topic::internal(realm, &path)) {
                Some(Err(TopicError::TooLong { found })) => {
                    Err(DiagnosticKind::SubjectTooLong(found))
                }
                _ => Ok(path),
            },
        }
    };
    array.list(|field| field.convert(parse))
}

fn parse_shard(text: &str) -> Result<Shard, DiagnosticKind> {
    parse_hex(text, 2)
        .map(|shard| Shard(shard as u8))
        .ok_or_else(|| DiagnosticKind::Shard(text.to_owned()))
}
