//! Runs modules and builds as child processes, which are not isolated from each other.

mod artefacts;
mod child;
mod program;
mod runtime;
#[cfg(test)]
mod tests;

pub use child::{Child, Exit};
pub use program::BuildProgram;
pub use runtime::ProcessRuntime;

/// The variable for an enrolment token, which modules and builds do not inherit.
const TOKEN_VARIABLE: &str = "MESH_TOKEN";
