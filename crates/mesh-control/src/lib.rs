#![doc = include_str!("../README.md")]

#[cfg(all(feature = "supervisor", unix))]
pub mod adoption;
#[cfg(all(any(feature = "supervisor", feature = "secrets", feature = "cutover"), unix))]
mod atomic_write;
#[cfg(all(feature = "control-plane", unix))]
pub mod builder;
#[cfg(all(feature = "supervisor", unix))]
pub mod cluster;
pub mod compose;
// Public only for the fuzz targets and the tests against a real server.
#[cfg(all(feature = "supervisor", unix))]
#[doc(hidden)]
pub mod conf;
#[cfg(all(feature = "control-plane", unix))]
pub mod controller;
#[cfg(feature = "cutover")]
pub mod cutover;
#[cfg(feature = "genesis")]
pub mod dead_letters;
#[cfg(all(any(feature = "supervisor", feature = "control-plane"), unix))]
mod digest;
#[cfg(feature = "genesis")]
pub mod genesis;
pub mod graph;
#[cfg(all(feature = "control-plane", unix))]
pub mod host;
#[cfg(feature = "genesis")]
pub mod maintenance;
#[cfg(all(feature = "control-plane", unix))]
pub mod messages;
#[cfg(all(feature = "supervisor", unix))]
pub mod monitor;
pub mod perm;
#[cfg(all(feature = "process", unix))]
pub mod process;
#[cfg(all(feature = "secrets", unix))]
pub mod secrets;
#[cfg(any(feature = "genesis", feature = "supervisor"))]
mod serde_text;
#[cfg(feature = "signed")]
pub mod signed;
#[cfg(all(feature = "supervisor", unix))]
pub mod supervisor;
mod version;

pub use version::Version;
