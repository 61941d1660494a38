//! Runs modules and builds as child processes, which are not isolated from each other.

mod artefacts;
mod child;
mod output;
mod program;
mod runtime;
#[cfg(test)]
mod tests;

pub use child::{Child, Exit};
pub use program::BuildProgram;
pub use runtime::ProcessRuntime;
