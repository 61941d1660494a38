#![doc = include_str!("../README.md")]

// The core concepts: MXURI and envelopes, the guard chain, and `Transport`.
pub mod guard;
pub mod mx;
pub mod port;

// Messages and storage, as the ports see them.
pub mod message;
pub mod store;

// Naming.
pub mod binding;
pub mod index;
pub mod name;
pub mod subject;
pub mod topology;

// Access.
pub mod credential;
pub mod identity;
pub mod permissions;

// Messages between modules.
pub mod dead_letter;
pub mod event;
pub mod provision;
pub mod tool;

// Utilities.
pub mod json;
mod percent;
pub mod time;

// Public only for the other crates of this workspace.
#[doc(hidden)]
pub mod catalog;
#[doc(hidden)]
pub mod cutover;
#[doc(hidden)]
pub mod declaration;
#[doc(hidden)]
pub mod text;

#[doc(hidden)]
pub mod log_limit;
