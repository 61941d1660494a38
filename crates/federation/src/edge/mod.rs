#![doc = include_str!("README.md")]

mod action;
mod admission;
mod config;
mod decisions;
mod engine;
mod facade_policy;
mod gateway;
mod guard_set;
mod guards;
mod incoming;
mod losses;
mod ordering;
mod path_policy;
mod pending;
mod status;

#[doc(hidden)]
pub use action::{
    Action, DroppedMessage, LocalEvent, LocalRequest, OutgoingReply, PendingCheck, PendingRelease,
    ReplyOutcome, RequestFailure,
};
pub use config::{EdgeConfig, EdgeLimits, GatewayOptions, QueueGroupMode, ReplySubscriptionMode};
pub use decisions::{DecisionRecord, DecisionStream, Lagged, MessageSummary};
#[doc(hidden)]
pub use engine::Edge;
pub(crate) use engine::is_undelivered;
pub use gateway::{EdgeGateway, EdgeReport, GatewayError};
pub use guards::{AsyncGuard, EdgeRules, InternalPathGuard, RulesError};
pub use incoming::IncomingMessage;
pub use path_policy::{DefaultAccess, PathPolicy};
pub use status::{EdgeCounters, EdgeStatus, Side, SubscriptionStatus};

#[cfg(test)]
mod tests;
