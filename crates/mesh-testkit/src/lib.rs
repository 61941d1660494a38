#![doc = include_str!("../README.md")]

mod cases;
mod context;
pub mod differential;
pub mod expect;
pub mod fixtures;
mod harness;
pub mod kv;
#[cfg(feature = "mesh")]
pub mod mesh;
pub mod strategies;
pub mod suite;

#[doc(inline)]
pub use differential::model;
#[doc(inline)]
pub use mesh_simulation::{clock, faults, trace};
