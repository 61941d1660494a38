//! The conformance cases. Each has the name by which the port documentation cites it.

mod acks;
mod administration;
mod append;
mod cancellation;
mod close;
mod connection_state;
mod consume;
mod dead_letters;
mod publish;
mod request;
mod revocation;
mod serve;
mod subscribe;
mod support;

use mesh_core::port::Capability;

use crate::adapter::context::Case;

/// Each group of cases, with the capability that its port depends on.
const GROUPS: &[(Option<Capability>, &[Case])] = &[
    (None, connection_state::CASES),
    (None, publish::CASES),
    (None, subscribe::CASES),
    (None, cancellation::CORE),
    (None, revocation::CORE),
    (None, close::CASES),
    (Some(Capability::DurableConsumers), append::CASES),
    (Some(Capability::DurableConsumers), cancellation::STREAMS),
    (Some(Capability::DurableConsumers), revocation::STREAMS),
    (Some(Capability::DurableConsumers), consume::CASES),
    (Some(Capability::DurableConsumers), acks::CASES),
    (Some(Capability::DurableConsumers), dead_letters::CASES),
    (Some(Capability::Requests), request::CASES),
    (Some(Capability::Requests), serve::CASES),
    (Some(Capability::Requests), cancellation::REQUESTS),
    (Some(Capability::DurableConsumers), administration::CASES),
];

pub(crate) fn all() -> impl Iterator<Item = Case> {
    let groups = GROUPS.iter();
    groups.flat_map(|(port, cases)| cases.iter().map(|case| Case { port: *port, ..*case }))
}
