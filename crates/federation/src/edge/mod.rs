#![doc = include_str!("README.md")]

mod arrival;
mod config;
mod decisions;
mod engine;
mod gateway;
mod guards;
mod losses;
mod ordering;
mod pending;
mod status;

pub use arrival::Arrival;
pub use config::{EdgeConfig, EdgeLimits, GatewayOptions, ReplyTopics, Sharing};
pub use decisions::{DecisionRecord, Decisions, Lagged, MessageSummary};
pub use engine::{Ask, Dropped, Edge, Outgoing, Reaction, Release, Replied, Tell, Unsent, Waiting};
pub use gateway::{EdgeGateway, EdgeReport, GatewayError};
pub use guards::{AsyncGuard, Closed, EdgeRules, RulesError};
pub use status::{EdgeCounters, EdgeStatus, On, SubscriptionStatus};

#[cfg(test)]
mod tests;
