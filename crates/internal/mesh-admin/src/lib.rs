#![doc = include_str!("../README.md")]

// The CLI and every crate that operates a mesh need these features, so their build stops here. The
// `unix` conditions below keep other errors from burying this one.
#[cfg(all(
    any(feature = "secrets", feature = "supervisor"),
    not(any(target_os = "linux", target_os = "macos"))
))]
compile_error!("the `mesh` command and `mesh-deploy` need Linux or macOS; on Windows, use WSL");

pub mod dead_letters;
pub mod genesis;
pub mod maintenance;
pub mod standalone;

#[cfg(all(any(feature = "secrets", feature = "supervisor"), unix))]
pub mod atomic_write;
#[cfg(all(any(feature = "secrets", feature = "supervisor"), unix))]
pub mod digest;
#[cfg(all(any(feature = "secrets", feature = "supervisor"), unix))]
pub mod format;

#[cfg(all(feature = "secrets", unix))]
pub mod secrets;

#[cfg(all(feature = "supervisor", unix))]
pub mod adoption;
#[cfg(all(feature = "supervisor", unix))]
pub mod cluster;
// Public only for the fuzz targets and the tests against a real server.
#[cfg(all(feature = "supervisor", unix))]
#[doc(hidden)]
pub mod conf;
#[cfg(all(feature = "supervisor", unix))]
pub mod dir;
#[cfg(all(feature = "supervisor", unix))]
pub mod history;
#[cfg(all(feature = "supervisor", unix))]
mod http;
#[cfg(all(feature = "supervisor", unix))]
pub mod monitor;
#[cfg(all(feature = "supervisor", unix))]
pub mod supervisor;
#[cfg(feature = "supervisor")]
mod version;

#[cfg(feature = "supervisor")]
pub use version::Version;
