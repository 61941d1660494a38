//! Derives, from a mesh's files, the operations that each user must be able to perform.

use mesh_core::catalog;
use mesh_core::dead_letter::FailureRecord;
use mesh_core::identity::Principal;
use mesh_core::name::{ConsumerName, NodeName, ToolName};
use mesh_core::provision::{GRANT_TOOL, WITHDRAW_TOOL};
use mesh_core::subject::{Filter, Subject};
use mesh_core::topology::{ConsumerRef, MeshSubject, StreamName};
use mesh_manifest::{Access, AssignedModule};
use mesh_policy::compose::{Account, Composition, User};

/// An operation that a user must be able to perform.
#[derive(Debug, Clone)]
pub enum Flow {
    /// Sends a message to the user's own inbox. Receiving it proves that the broker has processed
    /// the user's earlier messages.
    Echo,
    /// Appends a message to a stream.
    Append(Subject),
    /// Publishes a core message.
    Publish(Subject),
    /// Subscribes to the filter and receives a message on the subject.
    Subscribe(Subject, Filter),
    /// Receives a delivery with this subject from a consumer, reports progress and acknowledges it.
    Consume(ConsumerRef, Subject),
    /// Sends a request to the principal and receives a reply.
    Request(Subject, Principal),
    /// Serves the filter and replies to a request that the principal sends to the subject.
    Serve(Filter, Subject, Principal),
    /// Uses the JetStream API.
    Administer,
}

/// Returns the flows that the mesh's files declare for `user`.
pub fn declared(composition: &Composition, user: &User) -> Vec<Flow> {
    let mut flows = vec![Flow::Echo];
    match user.principal() {
        Principal::Module { node, module } => {
            if let Some(assigned) = composition.mesh().module(module) {
                add_module_flows(composition, node, assigned, &mut flows);
            }
        }
        Principal::Host { node } => add_host_flows(node, &mut flows),
        Principal::Builder { .. } => {
            flows.push(Flow::Append(subject(&MeshSubject::Built)));
            let consumer = consumer(StreamName::Builds, ConsumerName::new("builder").unwrap());
            flows.push(Flow::Consume(consumer, subject(&MeshSubject::BuildRequest)));
        }
        Principal::Person { name } => {
            let access = composition.mesh().people().find(|(person, _)| *person == name);
            let tools = match access.unwrap().1 {
                // An administrator may call any tool, so pick one that no file lists.
                Access::Administrator => vec![tool("mail", "any-tool")],
                Access::Tools(tools) => tools
                    .iter()
                    .map(|called| tool(called.module.as_str(), called.tool.as_str()))
                    .collect(),
            };
            flows.extend(tools.into_iter().map(|(subject, target)| Flow::Request(subject, target)));
            flows.push(Flow::Request(parse_subject(catalog::SUBJECT), controller()));
        }
        Principal::Enrolment { token } => {
            flows.push(Flow::Append(subject(&MeshSubject::Enrol)));
            let reply = parse_subject(&format!("_INBOX.enrol.{token}.reply"));
            let inbox = Filter::new(format!("_INBOX.enrol.{token}.>")).unwrap();
            flows.push(Flow::Subscribe(reply, inbox));
        }
        Principal::Controller { .. } => {
            add_controller_flows(composition, user.account(), &mut flows);
        }
        // Gateways use the backbone, which is tested separately.
        Principal::Gateway { .. } => {}
    }
    flows
}

fn add_module_flows(
    composition: &Composition,
    node: &NodeName,
    assigned: &AssignedModule,
    flows: &mut Vec<Flow>,
) {
    let manifest = &assigned.manifest;
    let name = &manifest.name;
    for event in &manifest.emits {
        let event = MeshSubject::Event { module: name.clone(), event: event.clone() };
        flows.push(Flow::Append(subject(&event)));
    }
    if !manifest.consumes.is_empty() {
        let consumer = consumer(StreamName::Events, ConsumerName::for_module(node, name));
        let filters = &composition.topology().consumer(&consumer).unwrap().filters;
        let first_filter =
            filters.iter().find(|filter| filter.as_str().starts_with("mesh.events."));
        let event = first_filter.unwrap().as_str().replace(['*', '>'], "w");
        flows.push(Flow::Append(FailureRecord::subject(&consumer.consumer)));
        flows.push(Flow::Consume(consumer, parse_subject(&event)));
    }
    for called in &manifest.calls {
        let (subject, target) = tool(called.module.as_str(), called.tool.as_str());
        flows.push(Flow::Request(subject, target));
    }
    let caller = Principal::Person { name: "peer".parse().unwrap() };
    for served in &manifest.tools {
        let (subject, _) = tool(name.as_str(), served.name.as_str());
        flows.push(Flow::Serve(subject.clone().into(), subject, caller.clone()));
    }
    for reserved in [GRANT_TOOL, WITHDRAW_TOOL].iter().filter(|_| !manifest.provides.is_empty()) {
        let (subject, _) = tool(name.as_str(), reserved);
        flows.push(Flow::Serve(subject.clone().into(), subject, controller()));
    }
}

fn add_host_flows(node: &NodeName, flows: &mut Vec<Flow>) {
    flows.push(Flow::Append(subject(&MeshSubject::Report { node: node.clone() })));
    flows.push(Flow::Publish(subject(&MeshSubject::Alive { node: node.clone() })));
    flows.push(Flow::Request(parse_subject(&format!("mesh.ask.{node}.credential")), controller()));
    let consumer = consumer(StreamName::Nodes, ConsumerName::for_node(node));
    flows.push(Flow::Consume(consumer, subject(&MeshSubject::Declare { node: node.clone() })));
}

fn add_controller_flows(composition: &Composition, account: Account, flows: &mut Vec<Flow>) {
    let node = composition.mesh().nodes().first().cloned();
    let node = node.unwrap_or_else(|| "n1".parse().unwrap());
    if account != Account::Edge {
        flows.push(Flow::Append(subject(&MeshSubject::Declare { node: node.clone() })));
        flows.push(Flow::Append(subject(&MeshSubject::BuildRequest)));
        flows.push(Flow::Append(subject(&MeshSubject::DeadLetter)));
        flows.push(Flow::Append(parse_subject("mesh.replay.n1_mail.shop.sold")));
        let alive = subject(&MeshSubject::Alive { node: node.clone() });
        flows.push(Flow::Subscribe(alive, Filter::new("mesh.control.*.alive").unwrap()));
        let name = ConsumerName::new("controller").unwrap();
        let report = subject(&MeshSubject::Report { node: node.clone() });
        flows.push(Flow::Consume(consumer(StreamName::Control, name), report));
        flows.push(Flow::Administer);
        // An eviction.
        flows.push(Flow::Publish(parse_subject("$JS.ACK.EVENTS.n1_gone.1.7.0.0.0")));
    }
    if account != Account::Bus {
        for reserved in [GRANT_TOOL, WITHDRAW_TOOL] {
            let (subject, target) = tool("mail", reserved);
            flows.push(Flow::Request(subject, target));
        }
        let request_filter = Filter::new("mesh.ask.*.*").unwrap();
        let request = parse_subject(&format!("mesh.ask.{node}.credential"));
        flows.push(Flow::Serve(request_filter, request, Principal::Host { node }));
        flows.push(Flow::Publish(parse_subject("_INBOX.enrol.t1.reply")));
        let person = Principal::Person { name: "peer".parse().unwrap() };
        flows.push(Flow::Serve(catalog::filter(), parse_subject(catalog::SUBJECT), person));
    }
}

pub fn controller() -> Principal {
    Principal::Controller { name: "c9".parse().unwrap() }
}

/// Returns a tool's subject and a principal that serves it.
fn tool(module: &str, tool: &str) -> (Subject, Principal) {
    let module: mesh_core::name::ModuleName = module.parse().unwrap();
    let tool: ToolName = tool.parse().unwrap();
    let target = Principal::Module { node: "n9".parse().unwrap(), module: module.clone() };
    (subject(&MeshSubject::Tool { module, tool }), target)
}

fn consumer(stream: StreamName, name: ConsumerName) -> ConsumerRef {
    ConsumerRef::new(stream, name)
}

fn subject(mesh_subject: &MeshSubject) -> Subject {
    mesh_subject.to_subject().unwrap()
}

fn parse_subject(value: &str) -> Subject {
    Subject::new(value).unwrap()
}
