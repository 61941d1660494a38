//! The mesh file and module manifests of the fixture.

use mesh_core::mx::{MailboxKind, Shard};
use mesh_core::name::{RealmName, TokenId};
use mesh_core::permissions::Permissions;
use mesh_manifest::ONE_ACCOUNT_SENTENCE;
use mesh_policy::compose::{ComposeOptions, Composition, Gateway, Source};
use mesh_testkit::fixtures::module;

use super::{FixtureResult, Isolation, ReplyPolicy, Setup};
use crate::servers::nats::{Account, Layout, User};

/// A mesh with two nodes and five modules:
///
/// - `svc` emits, consumes, calls, serves tools and provides a resource.
/// - `db` only serves tools.
/// - `evil` runs on both nodes and emits, consumes, calls and serves a tool.
/// - `mute` only emits.
/// - `idle` declares nothing.
const MESH: &str = r#"
nodes = [{ name = "n1", builder = true }, { name = "n2", builder = true }]
assignments = [
    { module = "svc", manifest = "svc.toml", nodes = ["n1"] },
    { module = "db", manifest = "db.toml", nodes = ["n1"] },
    { module = "evil", manifest = "evil.toml", nodes = ["n1", "n2"] },
    { module = "mute", manifest = "mute.toml", nodes = ["n1"] },
    { module = "idle", manifest = "idle.toml", nodes = ["n1"] },
]
people = [{ name = "alice", administrator = true }, { name = "bob", tools = ["svc.echo", "evil.trap"] }]
"#;

const MODULES: [(&str, &str); 5] = [
    (
        "svc.toml",
        r#"
name = "svc"
version = "1"
emits = ["made"]
consumes = ["evil.>", "mute.y"]
calls = ["db.drop", "db.absent"]
tools = [
    { name = "echo", description = "Replies with the request body." },
    { name = "slow", description = "Like echo, after a delay." },
]
provides = [{ name = "rows", credential = ["url"] }]
"#,
    ),
    (
        "db.toml",
        r#"
name = "db"
version = "1"
tools = [
    { name = "drop", description = "Drops a table." },
    { name = "absent", description = "Has no responder." },
    { name = "wipe", description = "Only administrators may call this." },
]
"#,
    ),
    (
        "evil.toml",
        r#"
name = "evil"
version = "1"
emits = ["x"]
consumes = ["svc.made"]
calls = ["svc.echo"]
tools = [{ name = "trap", description = "Lets the attacker receive calls." }]
"#,
    ),
    ("mute.toml", "name = \"mute\"\nversion = \"1\"\nemits = [\"y\"]"),
    (
        "idle.toml",
        "name = \"idle\"\nversion = \"1\"\nemits = []\nconsumes = []\ncalls = []\ntools = []",
    ),
];

/// Renders the `[bus]` section of the mesh file.
fn bus_section(setup: &Setup) -> String {
    let isolation = match setup.isolation {
        Isolation::Split => "isolation = \"split\"\n".to_owned(),
        Isolation::OneAccount => format!(
            "isolation = \"one-account\"\naccept_one_account = \"{ONE_ACCOUNT_SENTENCE}\"\n"
        ),
    };
    let reply_mode = match setup.reply_mode {
        ReplyPolicy::Scoped => "reply_mode = \"scoped\"\n",
        ReplyPolicy::AllowResponses => {
            "reply_mode = \"allow_responses\"\nresponses = { max = 1, expires = \"60s\" }\n"
        }
    };
    let Setup { connections, subscriptions, .. } = setup;
    format!(
        "[bus]\n{isolation}{reply_mode}[bus.limits]\nconnections = {}\nedge_connections = {connections}\n\
         subscriptions = {}\nedge_subscriptions = {subscriptions}\n",
        connections * 4,
        subscriptions * 4,
    )
}

/// Composes the mesh as in production, with `extra_modules` (file name and manifest) added to node
/// `n1`.
pub fn compose(setup: &Setup, extra_modules: &[(&str, &str)]) -> FixtureResult<Composition> {
    let names = extra_modules.iter().map(|(file, _)| file.trim_end_matches(".toml"));
    let assigned = names.map(|name| {
        format!("    {{ module = \"{name}\", manifest = \"{name}.toml\", nodes = [\"n1\"] }},\n]")
    });
    let mesh =
        assigned.fold(MESH.to_owned(), |mesh, line| mesh.replacen("\n]", &format!("\n{line}"), 1));
    let mesh = mesh + &bus_section(setup);
    let modules: Vec<_> =
        MODULES.iter().chain(extra_modules).map(|(file, text)| Source { file, text }).collect();
    let kinds = [MailboxKind::Mx(Shard::default()), MailboxKind::Legacy];
    let peer: RealmName = "umbrella".parse()?;
    let gateway = Gateway {
        name: "gw1".parse()?,
        realm: "acme".parse()?,
        kinds: kinds.to_vec(),
        peers: kinds.map(|kind| (peer.clone(), kind)).into(),
        group: None,
    };
    let enrolments = [TokenId::new("t1")?, TokenId::new("t2")?].into();
    let options =
        ComposeOptions { enrolments, gateways: vec![gateway], ..ComposeOptions::default() };
    Ok(Composition::new(Source { file: "mesh.toml", text: &mesh }, &modules, &options)?)
}

/// A test-only user that observes all traffic in the account that holds the streams.
pub const TAP: &str = "tap";

/// Returns the layout with the mesh's users, two enrolment users, a gateway and [`TAP`].
pub fn layout(setup: &Setup) -> FixtureResult<Layout> {
    let streams = match setup.isolation {
        Isolation::Split => Account::Bus,
        Isolation::OneAccount => Account::Mesh,
    };
    let tap = User::named(TAP, streams, module("n9", TAP), Permissions::allow_all())?;
    let layout = Layout::from_composition(&compose(setup, &[])?)?.with_user(tap);
    // On a cluster, the fixture has its own connection to each member.
    let layout = layout.with_edge_connections(setup.connections + setup.member.map_or(0, |_| 3));
    Ok(match setup.extra_service {
        Some(subject) => layout.with_service(subject),
        None => layout,
    })
}
