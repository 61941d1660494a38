//! Checks that nats-server and the memory broker route the same messages between the BUS and EDGE
//! accounts.

use mesh_core::identity::Principal;
use mesh_core::permissions::{Direction, Permissions};
use mesh_core::port::Connection;
use mesh_core::subject::{Filter, Subject};
use mesh_core::topology;
use mesh_policy::compose::{Account, User};
use mesh_policy::perm::Action;
use mesh_testkit::expect::expect_soon;

use super::brokers::{MemoryBroker, NatsBroker, accounts, perform};
use super::meshes::{MeshGenerator, SPLIT_SCOPED};
use super::probes::Probes;

const TAPS: [(&str, Account, topology::Account); 2] = [
    ("tap-bus", Account::Bus, topology::Account::Bus),
    ("tap-edge", Account::Edge, topology::Account::Edge),
];

/// Returns a subject that marks the end of the messages for a tap, which is a test user that
/// subscribes to everything in one account. Only taps publish to this subject, and it does not
/// cross accounts.
fn end_marker() -> Subject {
    Subject::new("test.end").unwrap()
}

async fn route_on_server(nats: &mut NatsBroker, user: &User, subject: &Subject) -> [bool; 2] {
    let publisher = nats.client(user.name()).await;
    publisher.publish(subject.as_str(), None, &[], b"").await.unwrap();
    assert_eq!(publisher.flush().await.unwrap().errors, [""; 0], "{} to {subject}", user.name());
    let mut received = [false; 2];
    for ((tap, _, _), received) in TAPS.iter().zip(&mut received) {
        let messages = nats.client(tap).await.flush().await.unwrap().messages;
        *received = messages.iter().any(|message| message.subject == subject.as_str());
    }
    received
}

async fn route_in_memory(
    publisher: &Connection,
    taps: &mut [(Connection, mesh_core::port::Subscription)],
    subject: &Subject,
) -> [bool; 2] {
    let publish = |subject: Subject| Action::Publish { subject, reply: None };
    perform(publisher, &publish(subject.clone())).await.unwrap();
    let mut received = [false; 2];
    for ((tap, subscription), received) in taps.iter_mut().zip(&mut received) {
        perform(tap, &publish(end_marker())).await.unwrap();
        loop {
            let message =
                expect_soon("the end marker", subscription.next()).await.unwrap().unwrap();
            if *message.subject() == end_marker() {
                break;
            }
            *received |= message.subject() == subject;
        }
    }
    received
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_broker_routes_between_accounts_like_nats_server() {
    let mut generator = MeshGenerator::new(SPLIT_SCOPED);
    let mut bus = 0;
    let mut edge = 0;
    let mut checks = 0;
    for _ in 0..3 {
        let mesh = generator.generate();
        let everything = Permissions::allow_all();
        let granted: Vec<(&User, Permissions)> =
            mesh.composition.users().iter().map(|user| (user, user.permissions())).collect();
        let users = granted.iter().map(|(user, granted)| (user.name(), user.account(), granted));
        let taps = TAPS.map(|(name, account, _)| (name, account, &everything));
        let mut nats =
            NatsBroker::with_accounts(&accounts(&mesh.composition, users.chain(taps))).await;
        for (tap, ..) in TAPS {
            let tap = nats.client(tap).await;
            tap.subscribe(">", None).await.unwrap();
            tap.flush().await.unwrap();
        }
        let mut memory = MemoryBroker::start(&mesh.composition).await;
        let mut subscriptions = Vec::new();
        for (name, _, account) in TAPS {
            let name = Principal::Person { name: name.parse().unwrap() };
            let broker = memory.mesh.broker();
            let tap = broker.connect_in(account, name, everything.clone()).unwrap();
            let subscribe_all =
                Action::Subscribe { filter: Filter::new(">").unwrap(), group: None };
            let subscription = perform(&tap, &subscribe_all).await.unwrap().unwrap();
            subscriptions.push((tap, subscription));
        }
        let probes = Probes::new(&mesh.composition);
        for user in mesh.composition.users() {
            // Skip backbone users. Also skip declarations below, because the memory broker does not
            // accept them as core messages.
            let in_mesh = matches!(user.account(), Account::Bus | Account::Edge);
            for grant in user.grants().iter().filter(|_| in_mesh) {
                let text = probes.example_subject(&grant.rule.filter, generator.rng());
                let Ok(subject) = Subject::new(text) else { continue };
                let sends = grant.direction == Direction::Publish
                    && user.permissions().publish.permits(&subject)
                    && !subject.as_str().starts_with("mesh.node.");
                if !sends {
                    continue;
                }
                let expected = route_on_server(&mut nats, user, &subject).await;
                let publisher = memory.connection(user.name());
                let actual = route_in_memory(publisher, &mut subscriptions, &subject).await;
                // The server consumes these subjects itself, so a tap does not see them.
                if !["$JS.", "$SYS.", "mesh.info."]
                    .iter()
                    .any(|prefix| subject.as_str().starts_with(prefix))
                {
                    assert_eq!(
                        actual,
                        expected,
                        "{} to {subject}, in\n{}",
                        user.name(),
                        mesh.files
                    );
                    bus += usize::from(expected[0]);
                    edge += usize::from(expected[1]);
                    checks += 1;
                }
            }
        }
    }
    println!("{checks} messages: {bus} reached BUS, {edge} reached EDGE");
    assert!(bus > 0 && edge > 0 && bus < checks && edge < checks);
}
