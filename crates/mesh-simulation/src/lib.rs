#![cfg_attr(feature = "simulator", doc = include_str!("../README.md"))]
#![cfg_attr(not(feature = "simulator"), doc = "A manual clock, fault injection and an event log.")]

pub mod clock;
#[cfg(feature = "cutover")]
pub mod cutover;
pub mod faults;
pub mod trace;

#[cfg(feature = "simulator")]
mod behaviour;
#[cfg(feature = "simulator")]
mod collector;
#[cfg(feature = "simulator")]
mod error;
#[cfg(feature = "simulator")]
mod executor;
#[cfg(feature = "simulator")]
mod expiring_set;
#[cfg(feature = "simulator")]
mod input;
#[cfg(feature = "simulator")]
pub mod invariants;
#[cfg(feature = "simulator")]
mod module;
#[cfg(feature = "simulator")]
mod node;
#[cfg(feature = "simulator")]
mod random_scenario;
#[cfg(feature = "simulator")]
pub mod report;
#[cfg(feature = "simulator")]
mod rng;
#[cfg(feature = "simulator")]
mod schedule;
#[cfg(feature = "simulator")]
mod settings;
#[cfg(feature = "simulator")]
mod simulation;
#[cfg(feature = "simulator")]
mod world;

#[cfg(test)]
#[cfg(feature = "simulator")]
mod tests;

#[cfg(feature = "simulator")]
pub use {
    behaviour::{Behaviour, HandlerActions, HandlerInput, HandlerOutcome, HandlerProfile},
    error::SimulationError,
    input::{MeshAction, ScheduledCall, ScheduledEvent},
    invariants::Invariant,
    random_scenario::RandomScenario,
    report::{Digest, Report},
    rng::Rng,
    settings::{ConnectionWrapper, InvariantFactory, Settings, StoreFactory},
    simulation::Simulation,
};
