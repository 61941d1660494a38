#![doc = include_str!("README.md")]

pub mod amqp;
mod compare;
mod driver;
mod fixture;
mod impostor;
pub mod nats;
mod protocol;
mod proxy;
pub mod reference;
mod report;
mod runner;
mod steps;
pub mod test_mesh;
pub mod wire;

pub use report::Report;
pub use runner::{DEFAULT_TIMEOUT, RunError, run};
