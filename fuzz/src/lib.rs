//! What must hold of the readers of this project, whatever they are given. The programs of `fuzz_targets` call
//! this; so do a test on stable, and a debugger.

pub mod targets;
