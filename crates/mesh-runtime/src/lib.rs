#![doc = include_str!("../README.md")]

mod error;
mod handlers;
mod peer;
mod process;
mod protocol;
mod session;

#[cfg(test)]
mod tests;

pub use process::run;
