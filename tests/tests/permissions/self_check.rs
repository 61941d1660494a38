//! Tests the comparison itself: it must detect a server whose permissions differ slightly from the
//! composed ones.

use mesh_core::permissions::{Permissions, Rule, Rules};
use mesh_core::subject::Filter;
use mesh_policy::compose::{Account, ComposeOptions, Composition, Source, User};
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::brokers::{MemoryBroker, NatsBroker, accounts};
use super::compare::compare;
use super::meshes::MeshCase;

const MESH: &str = "nodes = [{ name = 'n1', builder = true }]\n\
    assignments = [{ module = 'mail', manifest = 'mail.toml', nodes = ['n1'] },\n\
    { module = 'audit', manifest = 'audit.toml', nodes = ['n1'] }]\n\
    people = [{ name = 'ada', administrator = true }]\n";
const MAIL: &str = "name = 'mail'\nversion = '1'\nemits = ['sent', 'lost']\n\
    [[tools]]\nname = 'send'\ndescription = 'Sends.'\n";
const AUDIT: &str = "name = 'audit'\nversion = '1'\nconsumes = ['mail.>']\ncalls = ['mail.send']\n";

fn small_mesh() -> MeshCase {
    let source = |file, text| Source { file, text };
    let manifests = [source("mail.toml", MAIL), source("audit.toml", AUDIT)];
    let mesh = source("mesh.toml", MESH);
    let composition = Composition::new(mesh, &manifests, &ComposeOptions::default()).unwrap();
    MeshCase { composition, revoked: None, files: String::new() }
}

/// Returns `rules` without the allow rules that match `remove`.
fn without(rules: &Rules, remove: impl Fn(&Rule) -> bool) -> Rules {
    let remaining = rules.allowed().iter().filter(|rule| !remove(rule)).cloned();
    Rules::allow(remaining).with_denied(rules.denied().iter().cloned())
}

/// A modification of a user's permissions on the server.
type Change = Box<dyn Fn(Permissions) -> Permissions>;

/// Applies `change` to one user on the server and returns the mismatches that the comparison finds.
async fn differences_after(
    target: &str,
    change: impl Fn(Permissions) -> Permissions,
) -> Vec<String> {
    let mesh = small_mesh();
    let permissions = mesh.composition.users().iter().map(|user: &User| {
        let permissions = user.permissions();
        let changed =
            if user.name() == target { change(permissions.clone()) } else { permissions.clone() };
        assert_eq!(user.name() == target, changed != permissions, "only {target} must change");
        (user.name(), user.account(), changed)
    });
    let permissions: Vec<(&str, Account, Permissions)> = permissions.collect();
    let users =
        permissions.iter().map(|(name, account, permissions)| (*name, *account, permissions));
    let mut nats = NatsBroker::with_accounts(&accounts(&mesh.composition, users)).await;
    let mut memory = MemoryBroker::start(&mesh.composition).await;
    let mut rng = StdRng::seed_from_u64(1);
    compare(&mut nats, &mut memory, &mesh, &mut rng, 2000).await.differences
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unmodified_server_shows_no_difference() {
    let mesh = small_mesh();
    let mut nats = NatsBroker::launch(&mesh.composition).await;
    let mut memory = MemoryBroker::start(&mesh.composition).await;
    let mut rng = StdRng::seed_from_u64(1);
    let report = compare(&mut nats, &mut memory, &mesh, &mut rng, 2000).await;
    assert_eq!(report.differences, [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extra_or_missing_grant_is_detected() {
    let filter = |text: &str| Filter::new(text).unwrap();
    let without_publish = |text: &'static str| {
        move |permissions: Permissions| Permissions {
            publish: without(&permissions.publish, |rule| rule.filter.as_str() == text),
            ..permissions
        }
    };
    let changes: Vec<(&str, &str, Change)> = vec![
        ("missing event", "mail.n1", Box::new(without_publish("mesh.events.mail.lost"))),
        (
            "wildcard over own events",
            "mail.n1",
            Box::new(move |permissions| {
                let wider =
                    permissions.publish.clone().with_allowed([filter("mesh.events.mail.*")]);
                Permissions { publish: wider, ..permissions }
            }),
        ),
        (
            "wildcard over ack subjects",
            "audit.n1",
            Box::new(move |permissions| {
                let wider =
                    permissions.publish.clone().with_allowed([filter("$JS.ACK.EVENTS.n1_audit.>")]);
                Permissions { publish: wider, ..permissions }
            }),
        ),
        (
            "tool without queue group",
            "mail.n1",
            Box::new(move |permissions| {
                let tool = |rule: &Rule| rule.filter.as_str() == "mesh.tools.mail.send";
                let plain = [filter("mesh.tools.mail.send")];
                Permissions {
                    subscribe: without(&permissions.subscribe, tool).with_allowed(plain),
                    ..permissions
                }
            }),
        ),
        (
            "missing deny rules",
            "person.ada",
            Box::new(|permissions| {
                let publish = Rules::allow(permissions.publish.allowed().iter().cloned());
                Permissions { publish, ..permissions }
            }),
        ),
        (
            "access to other inboxes",
            "host.n1",
            Box::new(move |permissions| {
                let wider = permissions.subscribe.clone().with_allowed([filter("_INBOX.*.n1.>")]);
                Permissions { subscribe: wider, ..permissions }
            }),
        ),
    ];
    for (description, user, change) in changes {
        let differences = differences_after(user, change).await;
        assert!(!differences.is_empty(), "{description}: not detected");
        for difference in differences {
            assert!(difference.starts_with(&format!("{user}: ")), "{description}: {difference}");
        }
    }
}
