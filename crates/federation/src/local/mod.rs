//! Request/reply and events inside one realm.

mod client;
mod handler;
mod host;
mod subscription;
mod task;

#[cfg(test)]
mod tests;

pub use client::{LocalError, LocalOptions, LocalRequestReplyClient};
pub use handler::{Call, Handler, Remote};
pub use host::{ComponentHost, HostCounts, HostError, HostOptions, HostReport, Registration};

pub(crate) use client::{first_message, reply_filter};
pub(crate) use subscription::{RetryingSubscription, SubscriptionEvent};
pub(crate) use task::Task;
