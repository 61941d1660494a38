//! Compares nats-server and the memory broker on arbitrary permissions, including ones that are
//! never generated from a mesh file: overlapping rules, rules with and without a queue group for
//! the same subject, and deny rules that cover part of an allow rule.
//!
//! Subjects use a tiny alphabet so that rules often overlap. Both brokers must make the same
//! decisions and deliver the same messages.

use std::sync::Arc;

use mesh_core::identity::Principal;
use mesh_core::permissions::{Permissions, Rules};
use mesh_core::port::{Connection, QueueGroup};
use mesh_core::subject::{Filter, Subject};
use mesh_policy::compose::{Account, Accounts, ComposeOptions, Composition, Source};
use mesh_policy::perm::Action;
use mesh_testkit::expect::expect_soon;
use mesh_testkit::strategies::{few_filters, few_subjects, permissions};
use mesh_transport_mem::InMemoryDurableBroker;
use mesh_transport_util::SystemClock;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use super::brokers::{Decision, NatsBroker, accounts, perform, to_decision};
use super::compare::ComparisonReport;
use super::meshes::{checks, seed};

/// The number of generated users.
const USERS: usize = 40;
/// The number of subscriptions per user whose deliveries are compared.
const SUBSCRIPTIONS_PER_USER: usize = 4;

fn runner() -> TestRunner {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&seed().to_le_bytes());
    TestRunner::new_with_rng(Config::default(), TestRng::from_seed(RngAlgorithm::ChaCha, &bytes))
}

fn any_action() -> impl Strategy<Value = Action> {
    let group = prop::sample::select(&["g", "h", "i", "_sys_"][..]);
    let group = group.prop_map(|name| QueueGroup::new(name).unwrap());
    let reply = prop::sample::select(&["a", "_R_.a", "$JS.ACK.a", "_GR_.a", "$JS.API.a"][..]);
    let reply = reply.prop_map(|text| Subject::new(text).unwrap());
    prop_oneof![
        (few_subjects(), prop::option::weighted(0.3, reply))
            .prop_map(|(subject, reply)| Action::Publish { subject, reply }),
        (few_filters(), prop::option::of(group))
            .prop_map(|(filter, group)| Action::Subscribe { filter, group }),
    ]
}

/// Generates permissions without queue groups in publish rules, which the server rejects.
fn any_permissions(runner: &mut TestRunner) -> Permissions {
    let granted = permissions().new_tree(runner).unwrap().current();
    let filters = granted.publish.allowed().iter().map(|rule| rule.filter.clone());
    let publish = Rules::allow(filters).with_denied(granted.publish.denied().iter().cloned());
    Permissions { publish, ..granted }
}

/// Returns every subject of one to three tokens from the alphabet.
fn all_subjects() -> Vec<Subject> {
    let letters = ["a", "b", "c"];
    let mut all: Vec<String> = Vec::new();
    let mut previous = vec![String::new()];
    for _ in 0..3 {
        let longer = previous.iter().flat_map(|head| {
            letters.map(|letter| {
                if head.is_empty() { letter.to_owned() } else { format!("{head}.{letter}") }
            })
        });
        previous = longer.collect();
        all.extend(previous.iter().cloned());
    }
    all.into_iter().map(|text| Subject::new(text).unwrap()).collect()
}

async fn received_on_server(nats: &mut NatsBroker, user: &str, filter: &Filter) -> Vec<String> {
    let subscriber = nats.client(user).await;
    let sid = subscriber.subscribe(filter.as_str(), None).await.unwrap();
    subscriber.flush().await.unwrap();
    let publisher = nats.client("publisher").await;
    for subject in all_subjects() {
        publisher.publish(subject.as_str(), None, &[], b"").await.unwrap();
    }
    publisher.flush().await.unwrap();
    let subscriber = nats.client(user).await;
    subscriber.send(format!("UNSUB {sid}\r\n")).await.unwrap();
    let received = subscriber.flush().await.unwrap().messages;
    received.into_iter().map(|message| message.subject).collect()
}

async fn received_in_memory(
    subscriber: &Connection,
    publisher: &Connection,
    filter: &Filter,
) -> Vec<String> {
    let subscribe = Action::Subscribe { filter: filter.clone(), group: None };
    let Ok(Some(mut subscription)) = perform(subscriber, &subscribe).await else {
        return Vec::new();
    };
    for subject in all_subjects() {
        let publish = Action::Publish { subject, reply: None };
        perform(publisher, &publish).await.unwrap();
    }
    subscriber.transport().close(std::time::Duration::from_secs(1)).await;
    let mut received = Vec::new();
    while let Some(message) =
        expect_soon("a message or the end of the subscription", subscription.next()).await
    {
        received.push(message.unwrap().subject().to_string());
    }
    received
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn arbitrary_permissions_match_nats_server() {
    let mut runner = runner();
    let unrestricted = Permissions::allow_all();
    let generated: Vec<(String, Permissions)> =
        (0..USERS).map(|index| (format!("u{index}"), any_permissions(&mut runner))).collect();
    let empty_mesh = Composition::new(
        Source { file: "mesh.toml", text: "nodes = []" },
        &[],
        &ComposeOptions::default(),
    );
    let users = generated.iter().map(|(name, granted)| (name.as_str(), Account::Edge, granted));
    let users = users.chain([("publisher", Account::Edge, &unrestricted)]);
    let all_accounts: Accounts = accounts(&empty_mesh.unwrap(), users);
    let mut nats = NatsBroker::with_accounts(&all_accounts).await;
    let broker = InMemoryDurableBroker::new(Arc::new(SystemClock::new()));
    let principal = |name: &str| Principal::Person { name: name.parse().unwrap() };
    let publisher = broker.connect(principal("publisher"), unrestricted.clone()).unwrap();
    let mut report = ComparisonReport::default();
    for (name, granted) in &generated {
        let count = (checks() / 2).div_ceil(USERS);
        let actions: Vec<Action> =
            (0..count).map(|_| any_action().new_tree(&mut runner).unwrap().current()).collect();
        let nats_decisions = nats.decide(name, &actions).await;
        let connection = broker.connect(principal(name), granted.clone()).unwrap();
        for (action, nats_decision) in actions.iter().zip(nats_decisions) {
            let memory = to_decision(perform(&connection, action).await.map(drop));
            let rules: Decision = match action {
                Action::Publish { subject, reply } => {
                    granted.check_publish(subject, reply.as_ref()).into()
                }
                Action::Subscribe { filter, group } => {
                    granted.check_subscribe(filter, group.as_ref()).into()
                }
            };
            report.record(|| format!("{action} with {granted:?}"), [rules, memory, nats_decision]);
        }
        for _ in 0..SUBSCRIPTIONS_PER_USER {
            let filter = few_filters().new_tree(&mut runner).unwrap().current();
            let connection = broker.connect(principal(name), granted.clone()).unwrap();
            let memory = received_in_memory(&connection, &publisher, &filter).await;
            let expected = received_on_server(&mut nats, name, &filter).await;
            assert_eq!(memory, expected, "messages received on {filter} with {granted:?}");
        }
    }
    assert_eq!(report.differences, [""; 0]);
    println!("{} checks for {USERS} users with arbitrary permissions", report.checks);
}
