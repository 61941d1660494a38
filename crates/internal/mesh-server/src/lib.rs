#![doc = include_str!("../README.md")]

pub mod adoption;
pub mod cluster;
// Public only for the fuzz targets and the tests against a real server.
#[doc(hidden)]
pub mod conf;
pub mod dir;
pub mod history;
mod http;
pub mod monitor;
pub mod supervisor;
mod version;

pub use version::Version;
