//! The conformance cases. Each has the name by which the port documentation cites it.

mod administration;
mod append;
mod cancellation;
mod close;
mod consume;
mod dead;
mod publish;
mod request;
mod serve;
mod settle;
mod states;
mod subscribe;
mod support;
mod withdrawn;

use mesh_core::port::Capability;

use crate::context::Case;

/// Each group of cases, with the capability that its port depends on.
const GROUPS: &[(Option<Capability>, &[Case])] = &[
    (None, states::CASES),
    (None, publish::CASES),
    (None, subscribe::CASES),
    (None, cancellation::LIVE),
    (None, withdrawn::LIVE),
    (None, close::CASES),
    (Some(Capability::DurableConsumers), append::CASES),
    (Some(Capability::DurableConsumers), cancellation::STREAMS),
    (Some(Capability::DurableConsumers), withdrawn::STREAMS),
    (Some(Capability::DurableConsumers), consume::CASES),
    (Some(Capability::DurableConsumers), settle::CASES),
    (Some(Capability::DurableConsumers), dead::CASES),
    (Some(Capability::Requests), request::CASES),
    (Some(Capability::Requests), serve::CASES),
    (Some(Capability::Requests), cancellation::REQUESTS),
    (Some(Capability::DurableConsumers), administration::CASES),
];

pub(crate) fn all() -> impl Iterator<Item = Case> {
    let groups = GROUPS.iter();
    groups.flat_map(|(port, cases)| cases.iter().map(|case| Case { port: *port, ..*case }))
}
