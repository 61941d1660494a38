#![doc = include_str!("../README.md")]

mod declaration;
mod error;
mod handlers;
mod ordering_key;
mod peer;
mod process;
mod protocol;
mod session;
mod stdio;
mod test_mesh;

#[cfg(test)]
mod tests;

pub use process::run;
