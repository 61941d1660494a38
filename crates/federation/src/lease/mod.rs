//! Leases: time-limited subscriptions of other realms to this realm's events (protocol §8).
//!
//! [`FederationFacade`] serves the lease commands and forwards the events.

mod facade;
mod forward;
mod notice;
pub(crate) mod request;
mod service;
mod store;
mod table;
pub(crate) mod via;

#[cfg(test)]
mod tests;

pub(crate) use request::bad_request;
pub(crate) use service::{ActiveRegistration, LeaseService};
#[cfg(test)]
pub(crate) use {
    request::check_source,
    table::{LeaseRefusal, LeaseRequest, LeaseTable},
};

pub use facade::{FederationFacade, FederationOptions, FederationReport, FederationStatus};
pub use forward::{FederationCounts, OutboxLimits};
pub use notice::{EndReason, Notice, NoticeKind, notice_path};
pub use request::codes;
pub use service::FederationError;
pub use store::FailoverOptions;
pub use table::{Lease, LeaseId, LeaseIdError, LeaseLimits};
