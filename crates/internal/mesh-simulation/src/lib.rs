#![doc = include_str!("../README.md")]
#![cfg_attr(
    not(feature = "simulator"),
    expect(dead_code, reason = "only the simulator uses some hooks of the other modules")
)]

pub mod clock;
pub mod cutover;
pub mod faults;
#[cfg(feature = "simulator")]
pub mod simulator;
pub mod trace;

mod executor;
mod rng;

pub use executor::Executor;
pub use rng::Rng;
