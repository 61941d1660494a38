//! Compares three permission checkers on generated meshes: a real nats-server, `perm::can` and the
//! memory broker. Also checks that users need every permission that they are given.
//!
//! In these tests, a "grant" is one permission rule of a user.
//!
//! `MESH_PERMISSION_CHECKS` overrides the number of checks per layout, and `MESH_PERMISSION_SEED`
//! the seed.
#![expect(unreachable_pub, reason = "a test")]
#![allow(clippy::print_stdout, reason = "the tests report how many checks they ran")]

mod account_routing;
mod arbitrary;
mod brokers;
mod compare;
mod differential;
mod flow_runner;
mod flows;
mod least_privilege;
mod least_privilege_nats;
mod meshes;
mod probes;
mod replies;
mod self_check;
