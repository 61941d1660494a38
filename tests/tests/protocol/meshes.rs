//! Topology and permissions of generated meshes.

use mesh_core::identity::{Instance, Principal, Responder};
use mesh_core::name::{ConsumerName, EventName, ModuleName, ToolName};
use mesh_core::permissions::Permissions;
use mesh_core::port::QueueGroup;
use mesh_core::provision::{GRANT_TOOL, WITHDRAW_TOOL};
use mesh_core::subject::{Filter, Subject, overlaps};
use mesh_core::tool::ToolRef;
use mesh_core::topology::{
    AckAddress, ConsumerRef, DeliverySubject, Inbox, MeshSubject, PullSubjects, StreamName,
};
use mesh_manifest::{AssignedModule, Mesh, Severity};
use mesh_testkit::strategies::*;
use proptest::prelude::*;

use crate::protocol::cases;

fn principal_of(instance: &Instance) -> Principal {
    let node = instance.node.clone();
    let module = instance.module.clone();
    Principal::Module { node, module }
}

fn filter(text: &str) -> Filter {
    Filter::new(text).unwrap()
}

fn event_subject(module: &ModuleName, event: &EventName) -> Subject {
    let module = module.clone();
    let event = event.clone();
    MeshSubject::Event { module, event }.to_subject().unwrap()
}

fn tool_subject(tool: &ToolRef) -> Subject {
    let module = tool.module.clone();
    let tool = tool.tool.clone();
    MeshSubject::Tool { module, tool }.to_subject().unwrap()
}

fn consumer_of(instance: &Instance) -> ConsumerRef {
    let name = ConsumerName::for_module(&instance.node, &instance.module);
    ConsumerRef::new(StreamName::Events, name)
}

/// Lists every declared event, plus one undeclared event per module.
fn events(mesh: &Mesh) -> Vec<(ModuleName, EventName)> {
    let undeclared = EventName::new("not.declared").unwrap();
    let expand = |module: &AssignedModule| {
        let mut events = module.manifest.emits.clone();
        events.push(undeclared.clone());
        let name = module.manifest.name.clone();
        events.into_iter().map(move |event| (name.clone(), event)).collect::<Vec<_>>()
    };
    mesh.modules().flat_map(expand).collect()
}

/// Lists every declared tool. For each module, also lists one undeclared tool and the grant and
/// withdrawal tools, which only the controller may call.
fn tools(mesh: &Mesh) -> Vec<ToolRef> {
    let expand = |module: &AssignedModule| {
        let own = module.manifest.tools.iter().map(|tool| tool.name.clone());
        let others = ["no-such-tool", GRANT_TOOL, WITHDRAW_TOOL];
        let others = others.map(|name| ToolName::new(name).unwrap());
        let name = module.manifest.name.clone();
        let all = own.chain(others).collect::<Vec<_>>();
        all.into_iter().map(move |tool| ToolRef { module: name.clone(), tool }).collect::<Vec<_>>()
    };
    mesh.modules().flat_map(expand).collect()
}

/// Lists each module on each of its nodes, with its permissions.
fn accounts(mesh: &Mesh) -> Vec<(Instance, AssignedModule, Permissions)> {
    let expand = |instance: Instance| {
        let module = mesh.module(&instance.module).unwrap().clone();
        let permissions = mesh.permissions(&principal_of(&instance)).unwrap();
        (instance, module, permissions)
    };
    mesh.instances().map(expand).collect()
}

/// Lists the principals other than `instance`, whose inboxes it must not be able to read.
fn others(mesh: &Mesh, instance: &Instance) -> Vec<Principal> {
    let own = principal_of(instance);
    let hosts = mesh.nodes().iter().map(|node| Principal::Host { node: node.clone() });
    let people = mesh.people().map(|(name, _)| Principal::Person { name: name.clone() });
    let controller = [mesh_testkit::fixtures::controller()];
    let modules = mesh.instances().map(|instance| principal_of(&instance));
    let all = modules.chain(hosts).chain(people).chain(controller);
    all.filter(|other| *other != own).collect()
}

proptest! {
    #![proptest_config(cases(300))]

    #[test]
    fn generated_mesh_files_resolve(generated in mesh()) {
        let manifests: Vec<_> = generated.manifests.iter().map(|m| m.value.clone()).collect();
        let mesh = Mesh::resolve(&generated.file.value, &manifests).unwrap();
        prop_assert!(mesh.warnings().iter().all(|warning| warning.severity == Severity::Warning));
        prop_assert_eq!(mesh, generated.mesh);
    }

    #[test]
    fn streams_and_consumers_do_not_overlap(generated in mesh()) {
        let topology = generated.mesh.topology().unwrap();
        let subjects: Vec<Filter> =
            topology.streams().iter().flat_map(|stream| stream.subjects.clone()).collect();
        prop_assert_eq!(overlaps(&subjects).next(), None);
        for consumer in topology.consumers() {
            let stream = topology.stream(consumer.reference.stream).unwrap();
            for (index, filter) in consumer.filters.iter().enumerate() {
                prop_assert!(stream.subjects.iter().any(|captured| captured.contains(filter)), "{}", filter);
                let others = consumer.filters.iter().enumerate();
                let mut others = others.filter(|(other, _)| *other != index);
                prop_assert!(!others.any(|(_, wider)| wider.contains(filter)), "{}", filter);
            }
        }
        let references = topology.consumers().iter().map(|consumer| &consumer.reference);
        let all = references.collect::<std::collections::HashSet<_>>();
        prop_assert_eq!(all.len(), topology.consumers().len());
    }

    #[test]
    fn events_reach_only_their_consumers(generated in mesh()) {
        let mesh = generated.mesh;
        let topology = mesh.topology().unwrap();
        for (module, event) in events(&mesh) {
            let subject = event_subject(&module, &event);
            let consumers: Vec<Instance> = mesh.consumers_of(&module, &event).collect();
            for instance in mesh.instances() {
                let consumer = topology.consumer(&consumer_of(&instance));
                let filters = consumer.map_or(&[][..], |consumer| &consumer.filters);
                let matched = filters.iter().any(|filter| filter.matches(&subject));
                prop_assert_eq!(matched, consumers.contains(&instance), "{} at {}", subject, instance);
            }
        }
    }

    #[test]
    fn modules_emit_only_declared_events(generated in mesh()) {
        let mesh = generated.mesh;
        for (instance, module, permissions) in accounts(&mesh) {
            for (emitter, event) in events(&mesh) {
                let own = emitter == instance.module && module.manifest.emits.contains(&event);
                let subject = event_subject(&emitter, &event);
                prop_assert_eq!(permissions.publish.permits(&subject), own, "{}: {}", instance, subject);
                // Events arrive through the consumer, never by direct subscription.
                prop_assert!(!permissions.subscribe.permits_filter(&subject.into(), None));
            }
        }
    }

    #[test]
    fn modules_call_and_serve_only_declared_tools(generated in mesh()) {
        let mesh = generated.mesh;
        let serve = QueueGroup::new("serve").unwrap();
        for (instance, module, permissions) in accounts(&mesh) {
            let caller = principal_of(&instance);
            for tool in tools(&mesh) {
                let subject = tool_subject(&tool);
                let called = module.manifest.calls.contains(&tool);
                prop_assert_eq!(permissions.publish.permits(&subject), called, "{}: {}", instance, tool);
                prop_assert_eq!(mesh.may_call(&caller, &tool), called);
                let reserved = [GRANT_TOOL, WITHDRAW_TOOL].contains(&tool.tool.as_str());
                let declared = if reserved {
                    !module.manifest.provides.is_empty()
                } else {
                    module.manifest.tool(&tool.tool).is_some()
                };
                let served = tool.module == instance.module && declared;
                let filter = Filter::from(subject);
                prop_assert_eq!(permissions.subscribe.permits_filter(&filter, Some(&serve)), served, "{}: {}", instance, tool);
                prop_assert!(!permissions.subscribe.permits_filter(&filter, None));
            }
        }
    }

    #[test]
    fn people_call_only_declared_tools(generated in mesh()) {
        let mesh = generated.mesh;
        for (name, _) in mesh.people() {
            let caller = Principal::Person { name: name.clone() };
            let permissions = mesh.permissions(&caller).unwrap();
            for tool in tools(&mesh) {
                let permitted = permissions.publish.permits(&tool_subject(&tool));
                prop_assert_eq!(permitted, mesh.may_call(&caller, &tool), "{}: {}", name, tool);
            }
            for (module, event) in events(&mesh) {
                prop_assert!(!permissions.publish.permits(&event_subject(&module, &event)));
            }
        }
    }

    #[test]
    fn modules_use_only_their_own_consumer(generated in mesh()) {
        let mesh = generated.mesh;
        let instances: Vec<Instance> = mesh.instances().collect();
        for (instance, module, permissions) in accounts(&mesh) {
            let consumes = !module.manifest.consumes.is_empty();
            for other in &instances {
                let own = consumes && *other == instance;
                let consumer = consumer_of(other);
                let delivery = DeliverySubject::new(consumer.clone()).rule(true).filter;
                prop_assert_eq!(permissions.subscribe.permits_filter(&delivery, None), own);
                let requests = PullSubjects::new(&consumer.consumer);
                prop_assert_eq!(permissions.publish.permits(&requests.next), own);
                prop_assert_eq!(permissions.publish.permits(&requests.imported_info), own);
                let v1 = format!("$JS.ACK.EVENTS.{}.1.2.3.4.5", consumer.consumer);
                let v2 = format!("$JS.ACK.hub.hash.EVENTS.{}.1.2.3.4.5.x", consumer.consumer);
                for ack in [v1, v2] {
                    let ack = Subject::new(ack).unwrap();
                    prop_assert_eq!(AckAddress::parse(&ack).unwrap().consumer, consumer.clone());
                    prop_assert_eq!(permissions.publish.permits(&ack), own, "{}: {}", instance, ack);
                }
            }
            for stream in StreamName::ALL {
                let name = ConsumerName::for_node(&instance.node);
                for ack in AckAddress::filters(&ConsumerRef::new(stream, name)) {
                    prop_assert!(!permissions.publish.allowed().iter().any(|rule| rule.filter.overlaps(&ack)));
                }
            }
        }
    }

    #[test]
    fn modules_reply_as_themselves_and_read_their_own_inbox(generated in mesh(), random: u128) {
        let mesh = generated.mesh;
        for (instance, module, permissions) in accounts(&mesh) {
            let inbox = Inbox::for_principal(&principal_of(&instance));
            let serves = !module.manifest.tools.is_empty() || !module.manifest.provides.is_empty();
            prop_assert!(permissions.subscribe.permits_filter(&inbox.filter(), None));
            prop_assert!(permissions.publish.permits(&inbox.echo(random)));
            prop_assert!(!permissions.publish.permits(&inbox.confirmation(random)));
            for other in others(&mesh, &instance) {
                let other_inbox = Inbox::for_principal(&other);
                prop_assert!(!permissions.subscribe.allowed().iter().any(|rule| rule.filter.overlaps(&other_inbox.filter())));
                prop_assert!(!permissions.publish.permits(&other_inbox.echo(random)));
                prop_assert!(!permissions.publish.permits(&other_inbox.confirmation(random)));
                for responder in mesh.modules().map(|module| module.manifest.name.clone()) {
                    let own = serves && responder == instance.module;
                    let reply = other_inbox.reply(&Responder::Module(responder), random);
                    prop_assert_eq!(permissions.publish.permits(&reply), own, "{}: {}", instance, reply);
                }
            }
        }
    }

    #[test]
    fn only_the_controller_has_administrative_access(generated in mesh()) {
        let mesh = generated.mesh;
        let hosts = mesh.nodes().iter().map(|node| Principal::Host { node: node.clone() });
        let builders = mesh.builders().iter().map(|node| Principal::Builder { node: node.clone() });
        let people = mesh.people().map(|(name, _)| Principal::Person { name: name.clone() });
        let modules = mesh.instances().map(|instance| principal_of(&instance));
        for principal in modules.chain(people).chain(hosts).chain(builders) {
            let permissions = mesh.permissions(&principal).unwrap();
            prop_assert!(!permissions.publish.allowed().is_empty());
            for forbidden in ["$JS.API.>", "mesh.deliver.>", "mesh.node.>", "mesh.replay.>", "mesh.events.dead", "mesh.build.>", "_INBOX.*.*.ack.>"] {
                let forbidden = filter(forbidden);
                let pulls = filter("$JS.API.CONSUMER.MSG.NEXT.EVENTS.*");
                let mut rules = permissions.publish.allowed().iter().filter(|rule| !pulls.contains(&rule.filter));
                let overlapping = rules.find(|rule| rule.filter.overlaps(&forbidden));
                prop_assert_eq!(overlapping, None, "{} may publish to {}", principal, forbidden);
            }
            for wide in [">", "mesh.>", "_INBOX.>", "$JS.>", "$JS.EVENT.>", "mesh.events.>", "mesh.tools.>"] {
                prop_assert!(!permissions.subscribe.permits_filter(&filter(wide), None), "{} may subscribe to {}", principal, wide);
            }
        }
    }

    #[test]
    fn unknown_principals_have_no_permissions(generated in mesh(), candidate in principal()) {
        let known = match &candidate {
            Principal::Module { node, module } => {
                generated.mesh.instances().any(|i| i.node == *node && i.module == *module)
            }
            Principal::Host { node } => generated.mesh.nodes().contains(node),
            Principal::Builder { node } => generated.mesh.builders().contains(node),
            Principal::Person { name } => generated.mesh.people().any(|(known, _)| known == name),
            Principal::Controller { .. } | Principal::Enrolment { .. } => true,
            Principal::Gateway { .. } => false,
        };
        let permissions = generated.mesh.permissions(&candidate).unwrap();
        prop_assert_eq!(permissions != Permissions::default(), known, "{}", candidate);
    }
}
