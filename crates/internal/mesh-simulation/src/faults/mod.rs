#![doc = include_str!("README.md")]

mod incoming;
mod injector;
mod plan;
mod port;

#[cfg(feature = "simulator")]
pub(crate) use injector::Link;
pub use injector::{FaultLog, Faults, InjectedFault};
pub use plan::{Fault, InjectionPoint, Plan, PlanError, Rate, Rule};
