#![doc = include_str!("README.md")]

mod cases;
mod context;
pub mod dedup;
pub mod differential;
mod harness;
pub mod kv;
pub mod memory;
pub mod strategies;
pub mod suite;

#[doc(inline)]
pub use differential::model;
