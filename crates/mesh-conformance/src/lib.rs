#![doc = include_str!("../README.md")]

#[cfg(feature = "adapter")]
pub mod adapter;
#[cfg(feature = "sdk")]
pub mod sdk;
