//! Runs generated meshes and checks that each event reaches exactly the declared consumers.

use std::collections::{BTreeMap, BTreeSet};

use mesh_core::identity::{Instance, Principal};
use mesh_core::message::Message;
use mesh_core::name::{EventName, ModuleName};
use mesh_core::port::{ErrorKind, QueueGroup, SubscribeOptions};
use mesh_core::subject::{Filter, Subject};
use mesh_manifest::Mesh;
use mesh_policy::compose::{ComposeOptions, Composition};
use mesh_sdk::Broker;
use mesh_testkit::fixtures::{filter, module, subject};
use mesh_testkit::mesh::TestMesh;
use mesh_testkit::strategies::mesh;
use mesh_transport_mem::InMemoryFilterBroker;
use proptest::prelude::*;

use super::support::{run, single_node_mesh};
use crate::cases;

/// Returns every event of every module.
fn events(mesh: &Mesh) -> Vec<(ModuleName, EventName)> {
    let modules = mesh.modules();
    let events_of = |module: &mesh_manifest::AssignedModule| {
        let name = module.manifest.name.clone();
        let emits = module.manifest.emits.clone();
        emits.into_iter().map(move |event| (name.clone(), event)).collect::<Vec<_>>()
    };
    modules.flat_map(events_of).collect()
}

/// Returns the consumers of an event. It matches the pattern text itself, so that the result does
/// not depend on the code under test.
fn expected_consumers(mesh: &Mesh, module: &ModuleName, event: &EventName) -> BTreeSet<Instance> {
    let name = format!("{module}.{event}");
    let consumes = |instance: &Instance| {
        let patterns = &mesh.module(&instance.module).unwrap().manifest.consumes;
        patterns.iter().any(|pattern| pattern_matches(pattern.as_str(), &name))
    };
    mesh.instances().filter(consumes).collect()
}

/// Returns whether a manifest pattern matches an event name. `*` matches one token, a trailing `>`
/// one or more, and a trailing `#` zero or more.
pub fn pattern_matches(pattern: &str, name: &str) -> bool {
    let tokens: Vec<&str> = name.split('.').collect();
    let mut index = 0;
    for token in pattern.split('.') {
        match token {
            ">" => return index < tokens.len(),
            "#" => return true,
            "*" if index < tokens.len() => {}
            token if tokens.get(index) == Some(&token) => {}
            _ => return false,
        }
        index += 1;
    }
    index == tokens.len()
}

/// Subscribes each module to every event that it consumes.
async fn serve_all(mesh: &TestMesh) -> BTreeMap<Instance, Broker> {
    let mut brokers = BTreeMap::new();
    for instance in mesh.composition().mesh().instances() {
        let broker = mesh.broker_on(instance.node.as_str(), instance.module.as_str());
        let manifest = &mesh.composition().mesh().module(&instance.module).unwrap().manifest;
        let filters = manifest.consumes.iter().flat_map(|pattern| pattern.filters());
        for filter in filters.collect::<BTreeSet<_>>() {
            let filter = mesh_sdk::SubscribeOptions::new(filter.clone());
            broker.subscribe(filter, |_| async { Ok(()) }).await.unwrap();
        }
        brokers.insert(instance, broker);
    }
    brokers
}

async fn check_routing(files: Mesh) -> Result<(), TestCaseError> {
    let bus = files.bus().clone();
    let composed = Composition::from_mesh(&files, &bus, &ComposeOptions::default()).unwrap();
    let mesh = TestMesh::from_composition(composed).await.unwrap();
    let brokers = serve_all(&mesh).await;
    let mut expected = Vec::new();
    for (module, event) in events(&files) {
        // A module that is not assigned to a node cannot publish.
        let Some(emitter) = brokers.iter().find(|(instance, _)| instance.module == module) else {
            continue;
        };
        let published = emitter.1.publish(event.as_str(), &()).await.unwrap();
        expected.push((published.id, expected_consumers(&files, &module, &event)));
    }
    let history = mesh.settle().await;
    for (id, consumers) in expected {
        let trace = history.event(&id);
        prop_assert_eq!(&trace.delivered_to(), &consumers, "{}", trace);
        prop_assert_eq!(&trace.handled_by(), &consumers, "{}", trace);
        prop_assert_eq!(&trace.declared_consumers(), &consumers, "{}", trace);
        // One publish, then one delivery and one ack per consumer.
        prop_assert_eq!(trace.entries().count(), 1 + 2 * consumers.len(), "{}", trace);
    }
    Ok(())
}

proptest! {
    #![proptest_config(cases(120))]

    #[test]
    fn events_reach_exactly_their_declared_consumers(generated in mesh()) {
        run(check_routing(generated.mesh))?;
    }

    #[test]
    fn modules_may_publish_only_declared_events(generated in mesh()) {
        let mesh = generated.mesh;
        let all: Vec<Subject> = events(&mesh)
            .iter()
            .map(|(module, event)| subject(&format!("mesh.events.{module}.{event}")))
            .collect();
        for instance in mesh.instances() {
            let emits = &mesh.module(&instance.module).unwrap().manifest.emits;
            let own: BTreeSet<String> = emits
                .iter()
                .map(|event| format!("mesh.events.{}.{event}", instance.module))
                .collect();
            let permissions = mesh.permissions(&Principal::from(instance)).unwrap();
            for subject in &all {
                let permitted = permissions.publish.permits(subject);
                prop_assert_eq!(permitted, own.contains(subject.as_str()), "{}", subject);
                let filter = Filter::from(subject.clone());
                prop_assert!(!permissions.subscribe.permits_filter(&filter, None));
            }
        }
    }
}

#[test]
fn denied_operations_fail_and_store_nothing() {
    run(async {
        let mesh =
            single_node_mesh(&[("shop", "emits = ['sold']"), ("mail", "consumes = ['shop.>']")])
                .await;
        let mail = mesh.broker("mail");
        mail.subscribe("shop.sold", |_| async { Ok(()) }).await.unwrap();
        // Another module's event, an undeclared event, and the dead-letter subject.
        let connection = mesh.connect(module("n1", "mail")).unwrap();
        for to in ["mesh.events.shop.sold", "mesh.events.mail.sent", "mesh.events.dead"] {
            let message = Message::new(subject(to), "{}");
            let result = connection.streams().unwrap().append(message, Default::default()).await;
            assert_eq!(result.unwrap_err().kind(), ErrorKind::Denied, "{to}");
        }
        let subscribing =
            connection.transport().subscribe(filter("mesh.events.>"), Default::default());
        assert_eq!(subscribing.await.unwrap_err().kind(), ErrorKind::Denied);
        let history = mesh.settle().await;
        assert_eq!(history.events(">").len(), 0);
        history.assert_denied("shop.sold");
    });
}

#[test]
fn queue_group_members_share_messages() {
    run(async {
        let clock = mesh_testkit::clock::ManualClock::new();
        let broker = InMemoryFilterBroker::seeded(std::sync::Arc::new(clock.clone()), 1);
        let mut readers = Vec::new();
        for (name, group) in [("a", Some("g")), ("b", Some("g")), ("c", Some("h")), ("d", None)] {
            let group = group.map(|group| QueueGroup::new(group).unwrap());
            let options = SubscribeOptions { group, ..SubscribeOptions::default() };
            let connection = broker.connect(module("n1", name));
            let subscription = connection.transport().subscribe(filter("orders.*"), options).await;
            readers.push((connection.clone(), subscription.unwrap()));
        }
        let sender = broker.connect(module("n1", "shop"));
        for number in 0..30 {
            let message = Message::new(subject("orders.new"), number.to_string());
            sender.transport().publish(message, Default::default()).await.unwrap();
        }
        sender.transport().flush(std::time::Duration::from_secs(1)).await.unwrap();
        let mut counts = Vec::new();
        for (_connection, reader) in &mut readers {
            let mut count = 0;
            while let Some(Some(Ok(_))) = futures_util::FutureExt::now_or_never(reader.next()) {
                count += 1;
            }
            counts.push(count);
        }
        assert_eq!((counts[0] + counts[1], counts[2], counts[3]), (30, 30, 30), "{counts:?}");
    });
}
