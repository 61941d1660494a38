#![doc = include_str!("README.md")]

mod incoming;
mod injector;
mod plan;
mod port;

pub use injector::{FaultLog, Faults, InjectedFault};
pub use plan::{Fault, InjectionPoint, Plan, PlanError, Rate, Rule};
#[cfg(feature = "simulator")]
pub(crate) use {
    injector::Link,
    plan::{DurationString, Seed},
};
