#![doc = include_str!("../README.md")]

#[cfg(unix)]
pub mod builder;
#[cfg(unix)]
pub mod controller;
#[cfg(unix)]
pub mod host;
#[cfg(unix)]
pub mod messages;
#[cfg(unix)]
pub mod process;
pub mod signed;
