//! Compares three permission checkers on generated meshes: a real nats-server, `perm::can` and the
//! memory broker. Also checks that every composed grant is necessary.
//!
//! `MESH_BED_CHECKS` overrides the number of checks per layout, and `MESH_BED_SEED` the seed.
#![expect(unreachable_pub, reason = "a test")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "helpers of tests fail the test")]
#![allow(clippy::print_stdout, reason = "how much was tried is part of the result")]

mod answers;
mod arbitrary;
mod compare;
mod crossing;
mod doing;
mod fails;
mod flows;
mod ground;
mod minimal;
mod minimal_on_server;
mod probes;
mod verdicts;
mod world;
