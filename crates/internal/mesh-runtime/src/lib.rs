#![doc = include_str!("../README.md")]

mod declaration;
mod declared;
mod error;
mod handlers;
mod ordering_key;
mod outgoing;
mod peer;
mod postgres;
mod process;
mod protocol;
mod session;
mod stdio;
mod test_mesh;

#[cfg(test)]
mod tests;

pub use process::run;
