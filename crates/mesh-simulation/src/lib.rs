#![cfg_attr(feature = "simulator", doc = include_str!("../README.md"))]
#![cfg_attr(not(feature = "simulator"), doc = "A manual clock, fault injection and an event log.")]

pub mod clock;
pub mod faults;
pub mod trace;

#[cfg(feature = "simulator")]
mod agenda;
#[cfg(feature = "simulator")]
mod behaviour;
#[cfg(feature = "simulator")]
mod draw;
#[cfg(feature = "simulator")]
mod error;
#[cfg(feature = "simulator")]
mod executor;
#[cfg(feature = "simulator")]
mod input;
#[cfg(feature = "simulator")]
pub mod invariants;
#[cfg(feature = "simulator")]
mod ledger;
#[cfg(feature = "simulator")]
mod module;
#[cfg(feature = "simulator")]
mod node;
#[cfg(feature = "simulator")]
mod realms;
#[cfg(feature = "simulator")]
mod recent;
#[cfg(feature = "simulator")]
pub mod replay;
#[cfg(feature = "simulator")]
pub mod report;
#[cfg(feature = "simulator")]
mod settings;
#[cfg(feature = "simulator")]
mod simulation;
#[cfg(feature = "simulator")]
mod storm;
#[cfg(feature = "simulator")]
mod world;

#[cfg(test)]
#[cfg(feature = "simulator")]
mod tests;

#[cfg(feature = "simulator")]
pub use {
    behaviour::{Behaviour, Ends, Given, Rates, Reaction},
    draw::Draw,
    error::SimulationError,
    input::{Blow, Calling, Input},
    invariants::Invariant,
    realms::Between,
    report::{Digest, Report, Spread},
    settings::{Around, Invariants, Settings, Stores},
    simulation::Simulation,
    storm::Storm,
};
