//! Whole meshes whose files agree, raised and run: each event reaches whom the files say.

use std::collections::{BTreeMap, BTreeSet};

use mesh_control::compose::{Composition, More};
use mesh_core::identity::{Instance, Principal};
use mesh_core::manifest::Mesh;
use mesh_core::message::Message;
use mesh_core::name::{EventName, ModuleName};
use mesh_core::port::{ErrorKind, QueueGroup, SubscribeOptions};
use mesh_core::subject::{Filter, Subject};
use mesh_sdk::{Broker, Subscription};
use mesh_testkit::fixtures::{filter, module, subject};
use mesh_testkit::mesh::TestMesh;
use mesh_testkit::strategies::{few_filters, few_subjects, mesh};
use mesh_transport_mem::InMemoryFilterBroker;
use proptest::prelude::*;

use super::support::{run, small};
use crate::cases;

/// Every event of every module.
fn events(mesh: &Mesh) -> Vec<(ModuleName, EventName)> {
    let modules = mesh.modules();
    let of = |module: &mesh_core::manifest::AssignedModule| {
        let (name, emits) = (module.manifest.name.clone(), module.manifest.emits.clone());
        emits.into_iter().map(move |event| (name.clone(), event)).collect::<Vec<_>>()
    };
    modules.flat_map(of).collect()
}

/// Who gets it by the text of the patterns, token by token: no code of the product's decides it.
fn declared(mesh: &Mesh, module: &ModuleName, event: &EventName) -> BTreeSet<Instance> {
    let name = format!("{module}.{event}");
    let consumes = |instance: &Instance| {
        let patterns = &mesh.module(&instance.module).unwrap().manifest.consumes;
        patterns.iter().any(|pattern| plain(pattern.as_str(), &name))
    };
    mesh.instances().filter(consumes).collect()
}

/// Whether a pattern of a manifest has this event: `*` is one token, a last `>` one or more, a last `#` none or
/// more.
pub fn plain(pattern: &str, name: &str) -> bool {
    let tokens: Vec<&str> = name.split('.').collect();
    let mut at = 0;
    for token in pattern.split('.') {
        match token {
            ">" => return at < tokens.len(),
            "#" => return true,
            "*" if at < tokens.len() => {}
            token if tokens.get(at) == Some(&token) => {}
            _ => return false,
        }
        at += 1;
    }
    at == tokens.len()
}

/// Lets each module handle whatever it consumes.
async fn serve_all(mesh: &TestMesh) -> BTreeMap<Instance, Broker> {
    let mut brokers = BTreeMap::new();
    for instance in mesh.composition().mesh().instances() {
        let broker = mesh.broker_on(instance.node.as_str(), instance.module.as_str());
        let manifest = &mesh.composition().mesh().module(&instance.module).unwrap().manifest;
        for filter in manifest.consumes.iter().flat_map(|pattern| pattern.filters()) {
            let filter = Subscription::new(filter.clone());
            broker.subscribe(filter, |_| async { Ok(()) }).await.unwrap();
        }
        brokers.insert(instance, broker);
    }
    brokers
}

async fn each_event_reaches_its_consumers(files: Mesh) -> Result<(), TestCaseError> {
    let bus = files.bus().clone();
    let composed = Composition::of_mesh(&files, &bus, &More::default()).unwrap();
    let mesh = TestMesh::of(composed).await.unwrap();
    let brokers = serve_all(&mesh).await;
    let mut expected = Vec::new();
    for (module, event) in events(&files) {
        // A module that runs nowhere says nothing.
        let Some(emitter) = brokers.iter().find(|(instance, _)| instance.module == module) else {
            continue;
        };
        let published = emitter.1.publish(event.as_str(), &()).await.unwrap();
        expected.push((published.id, declared(&files, &module, &event)));
    }
    let settled = mesh.settle().await;
    for (id, declared) in expected {
        let way = settled.event(&id);
        prop_assert_eq!(&way.reached(), &declared, "{}", way);
        prop_assert_eq!(&way.handled(), &declared, "{}", way);
        prop_assert_eq!(&way.declared(), &declared, "{}", way);
        // Once each.
        prop_assert_eq!(way.steps().count(), 1 + 2 * declared.len(), "{}", way);
    }
    Ok(())
}

proptest! {
    #![proptest_config(cases(120))]

    #[test]
    fn each_event_of_any_mesh_reaches_exactly_whom_its_files_say(written in mesh()) {
        run(each_event_reaches_its_consumers(written.mesh))?;
    }

    #[test]
    fn nobody_may_publish_what_its_manifest_does_not_emit(written in mesh()) {
        let mesh = written.mesh;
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
                let may = permissions.publish.permits(subject);
                prop_assert_eq!(may, own.contains(subject.as_str()), "{}", subject);
                let filter = Filter::from(subject.clone());
                prop_assert!(!permissions.subscribe.permits_filter(&filter, None));
            }
        }
    }
}

#[test]
fn a_pattern_is_what_its_manual_says() {
    let cases = [
        ("shop.order.*", "shop.order.placed", true),
        ("shop.order.*", "shop.order", false),
        ("shop.*", "shop.order.placed", false),
        ("shop.>", "shop.order.placed", true),
        ("shop.>", "shop", false),
        ("shop.order.#", "shop.order", true),
        ("#", "shop.order", true),
        ("*.order", "shop.order", true),
        ("shop.ord", "shop.order", false),
    ];
    for (pattern, name, matches) in cases {
        assert_eq!(plain(pattern, name), matches, "{pattern} {name}");
    }
}

#[test]
fn what_is_denied_is_told_to_the_caller_and_kept_by_nobody() {
    run(async {
        let mesh = small(&[("shop", "emits = ['sold']"), ("mail", "consumes = ['shop.>']")]).await;
        let mail = mesh.broker("mail");
        mail.subscribe("shop.sold", |_| async { Ok(()) }).await.unwrap();
        // In the name of another, and what its own manifest does not have.
        let connection = mesh.connect(module("n1", "mail")).unwrap();
        for to in ["mesh.events.shop.sold", "mesh.events.mail.sent", "mesh.events.dead"] {
            let message = Message::new(subject(to), "{}");
            let refused = connection.streams().unwrap().append(message, Default::default()).await;
            assert_eq!(refused.unwrap_err().kind(), ErrorKind::Denied, "{to}");
        }
        let listening =
            connection.transport().subscribe(filter("mesh.events.>"), Default::default());
        assert_eq!(listening.await.unwrap_err().kind(), ErrorKind::Denied);
        let settled = mesh.settle().await;
        assert_eq!(settled.events(">").len(), 0);
        settled.assert_denied("shop.sold");
    });
}

#[test]
fn of_a_queue_group_one_member_hears_each_message_and_who_is_in_none_hears_all() {
    run(async {
        let clock = mesh_testkit::clock::ManualClock::new();
        let broker = InMemoryFilterBroker::seeded(std::sync::Arc::new(clock.clone()), 1);
        let mut readers = Vec::new();
        for (name, group) in [("a", Some("g")), ("b", Some("g")), ("c", Some("h")), ("d", None)] {
            let group = group.map(|group| QueueGroup::new(group).unwrap());
            let options = SubscribeOptions { group, ..SubscribeOptions::default() };
            let connection = broker.connect(module("n1", name));
            let heard = connection.transport().subscribe(filter("orders.*"), options).await;
            readers.push((connection.clone(), heard.unwrap()));
        }
        let sender = broker.connect(module("n1", "shop"));
        for number in 0..30 {
            let message = Message::new(subject("orders.new"), number.to_string());
            sender.transport().publish(message, Default::default()).await.unwrap();
        }
        sender.transport().flush(std::time::Duration::from_secs(1)).await.unwrap();
        let mut heard = Vec::new();
        for (_connection, reader) in &mut readers {
            let mut count = 0;
            while let Some(Some(Ok(_))) = futures_util::FutureExt::now_or_never(reader.next()) {
                count += 1;
            }
            heard.push(count);
        }
        assert_eq!((heard[0] + heard[1], heard[2], heard[3]), (30, 30, 30), "{heard:?}");
    });
}

proptest! {
    #![proptest_config(cases(1_500))]

    #[test]
    fn containment_and_overlap_agree_with_matching(
        wide in few_filters(),
        narrow in few_filters(),
        subjects in prop::collection::vec(few_subjects(), 1..12),
    ) {
        for subject in &subjects {
            let both = wide.matches(subject) && narrow.matches(subject);
            prop_assert!(!both || wide.overlaps(&narrow), "{} {} {}", wide, narrow, subject);
            let only = narrow.matches(subject) && !wide.matches(subject);
            prop_assert!(!only || !wide.contains(&narrow), "{} {} {}", wide, narrow, subject);
        }
        // `*` matches one token, so it cannot contain `>`.
        let tail = narrow.as_str().ends_with('>') && !wide.as_str().ends_with('>');
        prop_assert!(!tail || !wide.contains(&narrow), "{} {}", wide, narrow);
    }
}
