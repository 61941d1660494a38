#![doc = include_str!("README.md")]

mod config;
mod decisions;
mod engine;
mod facade_policy;
mod gateway;
mod guards;
mod incoming;
mod losses;
mod ordering;
mod pending;
mod status;

pub use config::{EdgeConfig, EdgeLimits, GatewayOptions, QueueGroupMode, ReplySubscriptionMode};
pub use decisions::{DecisionRecord, DecisionStream, Lagged, MessageSummary};
pub use engine::{
    Action, DroppedMessage, Edge, LocalEvent, LocalRequest, OutgoingReply, PendingCheck,
    PendingRelease, ReplyOutcome, RequestFailure,
};
pub use gateway::{EdgeGateway, EdgeReport, GatewayError};
pub use guards::{AsyncGuard, EdgeRules, InternalPathGuard, RulesError};
pub use incoming::IncomingMessage;
pub use status::{EdgeCounters, EdgeStatus, Side, SubscriptionStatus};

#[cfg(test)]
mod tests;
