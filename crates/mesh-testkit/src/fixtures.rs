//! Constructors for names, principals and messages in tests.
//!
//! These functions are meant for string literals, and panic if their input is invalid.

use std::fmt::Display;
use std::time::Duration;

use mesh_core::identity::Principal;
use mesh_core::message::{HeaderName, HeaderValue, Message};
use mesh_core::name::{
    ConsumerName, EventName, InstanceName, ModuleName, NodeName, PersonName, ToolName,
};
use mesh_core::permissions::{Permissions, Rules};
use mesh_core::port::QueueGroup;
use mesh_core::subject::{Filter, Subject};
use mesh_core::topology::{
    ConsumerConfig, ConsumerRef, ConsumerSpec, DeliverFrom, Inbox, MeshSubject, StreamName,
    StreamSpec, Topology,
};

/// Unwraps `result`, or panics with its error at the caller's line.
#[track_caller]
#[expect(clippy::panic, reason = "an invalid literal must fail the test")]
pub(crate) fn unwrap_fixture<T, E: Display>(result: Result<T, E>, text: &str) -> T {
    match result {
        Ok(value) => value,
        Err(error) => panic!("fixture {text:?}: {error}"),
    }
}

/// Parses a node name.
#[track_caller]
#[must_use]
pub fn node(name: &str) -> NodeName {
    unwrap_fixture(NodeName::new(name), name)
}

/// Parses a module name.
#[track_caller]
#[must_use]
pub fn module_name(name: &str) -> ModuleName {
    unwrap_fixture(ModuleName::new(name), name)
}

/// Parses an event name.
#[track_caller]
#[must_use]
pub fn event_name(name: &str) -> EventName {
    unwrap_fixture(EventName::new(name), name)
}

/// Parses a tool name.
#[track_caller]
#[must_use]
pub fn tool_name(name: &str) -> ToolName {
    unwrap_fixture(ToolName::new(name), name)
}

/// Parses a subject.
#[track_caller]
#[must_use]
pub fn subject(text: &str) -> Subject {
    unwrap_fixture(Subject::new(text), text)
}

/// Parses a subject filter.
#[track_caller]
#[must_use]
pub fn filter(text: &str) -> Filter {
    unwrap_fixture(Filter::new(text), text)
}

/// Parses a queue group name.
#[track_caller]
#[must_use]
pub fn group(name: &str) -> QueueGroup {
    unwrap_fixture(QueueGroup::new(name), name)
}

/// Creates a message with the subject `to` and a text payload.
#[track_caller]
#[must_use]
pub fn message(to: &str, body: &str) -> Message {
    Message::new(subject(to), body.to_owned())
}

/// Parses a header name and value.
#[track_caller]
#[must_use]
pub fn header(name: &str, value: &str) -> (HeaderName, HeaderValue) {
    (
        unwrap_fixture(HeaderName::new(name.to_owned()), name),
        unwrap_fixture(HeaderValue::new(value.to_owned()), value),
    )
}

/// Returns the principal of a module on a node.
#[track_caller]
#[must_use]
pub fn module(node_name: &str, module: &str) -> Principal {
    Principal::Module { node: node(node_name), module: module_name(module) }
}

/// Returns the principal of a node's host.
#[track_caller]
#[must_use]
pub fn host(node_name: &str) -> Principal {
    Principal::Host { node: node(node_name) }
}

/// Returns the principal of the builder on a node.
#[track_caller]
#[must_use]
pub fn builder(node_name: &str) -> Principal {
    Principal::Builder { node: node(node_name) }
}

/// Returns the principal of a person.
#[track_caller]
#[must_use]
pub fn person(name: &str) -> Principal {
    Principal::Person { name: unwrap_fixture(PersonName::new(name), name) }
}

/// Returns the principal of the controller instance `c1`.
#[must_use]
pub fn controller() -> Principal {
    Principal::Controller { name: unwrap_fixture(InstanceName::new("c1"), "c1") }
}

/// Returns the subject of a module's event.
#[track_caller]
#[must_use]
pub fn event(module: &str, event: &str) -> Subject {
    let subject = MeshSubject::Event { module: module_name(module), event: event_name(event) };
    unwrap_fixture(subject.to_subject(), event)
}

/// Returns the subject of a module's tool.
#[track_caller]
#[must_use]
pub fn tool(module: &str, tool: &str) -> Subject {
    let subject = MeshSubject::Tool { module: module_name(module), tool: tool_name(tool) };
    unwrap_fixture(subject.to_subject(), tool)
}

/// Returns permissions for the given filters. The principal may also subscribe to its own inbox and
/// publish to its own echo subjects, the part of that inbox to which a connection sends messages
/// for itself.
#[track_caller]
#[must_use]
pub fn permissions(principal: &Principal, publish: &[&str], subscribe: &[&str]) -> Permissions {
    let inbox = Inbox::for_principal(principal);
    let filters = |texts: &[&str]| texts.iter().map(|text| filter(text)).collect::<Vec<_>>();
    Permissions {
        publish: Rules::allow(filters(publish)).with_allowed([inbox.echo_filter()]),
        subscribe: Rules::allow(filters(subscribe)).with_allowed([inbox.filter()]),
        responses: None,
    }
}

/// Returns a reference to the consumer `name` on `stream`.
#[track_caller]
#[must_use]
pub fn consumer(stream: StreamName, name: &str) -> ConsumerRef {
    ConsumerRef::new(stream, unwrap_fixture(ConsumerName::new(name), name))
}

/// Returns a shared consumer that starts at the oldest message, with three deliveries and up
/// to 1,000 unacknowledged messages.
#[track_caller]
#[must_use]
pub fn consumer_spec(reference: ConsumerRef, filters: &[&str], ack_wait: Duration) -> ConsumerSpec {
    ConsumerSpec {
        reference,
        filters: filters.iter().map(|text| filter(text)).collect(),
        config: ConsumerConfig {
            ack_wait,
            max_deliver: Some(3),
            max_ack_pending: 1000,
            shared: true,
            ordered: false,
        },
        legacy: false,
        deliver_from: DeliverFrom::All,
    }
}

/// Applies `change` to one stream of `topology`.
///
/// # Panics
/// Panics if the topology has no such stream.
#[track_caller]
#[must_use]
pub fn with_stream(
    topology: Topology,
    name: StreamName,
    change: impl FnOnce(&mut StreamSpec),
) -> Topology {
    let found = topology.stream(name).cloned().ok_or("no such stream");
    let mut spec = unwrap_fixture(found, name.as_str());
    change(&mut spec);
    topology.with_stream(spec)
}
