#![doc = include_str!("README.md")]

mod behaviour;
mod collector;
mod error;
mod expiring_set;
mod input;
pub mod invariants;
mod module;
mod node;
mod random_scenario;
pub mod report;
mod schedule;
mod settings;
mod simulation;
mod world;

#[cfg(test)]
mod tests;

pub use behaviour::{Behaviour, HandlerActions, HandlerInput, HandlerOutcome, HandlerProfile};
pub use error::SimulationError;
pub use input::{MeshAction, ScheduledCall, ScheduledEvent};
pub use invariants::Invariant;
pub use random_scenario::RandomScenario;
pub use report::{Digest, Report};
pub use settings::{ConnectionWrapper, InvariantFactory, Settings, StoreFactory};
pub use simulation::Simulation;
