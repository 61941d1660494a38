#![doc = include_str!("../README.md")]

pub mod expect;
pub mod fixtures;
pub mod mesh;
pub mod strategies;

#[doc(inline)]
pub use mesh_simulation::{clock, faults, trace};
