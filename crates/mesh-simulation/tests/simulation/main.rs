//! Whole meshes in storms: what must hold does, the same seed is the same world, and each promise that is
//! broken on purpose is told.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::print_stdout,
    reason = "a test may fail loudly, and shows what it played"
)]

mod breaking;
mod broken;
mod corpus;
mod drives;
mod epochs;
mod found;
mod same;
mod worlds;
