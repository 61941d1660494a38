//! The transport suite on the three brokers in the process, their time moved by hand.
#![allow(missing_docs, unreachable_pub, reason = "a test")]

#[path = "suite/never.rs"]
mod never;

use std::process::ExitCode;
use std::sync::Arc;

use mesh_testkit::faults::{Faulty, Plan};
use mesh_testkit::mesh::beds::{Durable, Exact, Filtering};
use mesh_testkit::suite;

use never::never;

fn main() -> ExitCode {
    suite::main(vec![
        ("exact", Arc::new(Exact)),
        ("filter", Arc::new(Filtering)),
        ("durable", Arc::new(Durable)),
        ("exact_without_faults", Arc::new(Faulty::new(Exact, Plan::new(1)))),
        ("filter_without_faults", Arc::new(Faulty::new(Filtering, Plan::new(1)))),
        ("durable_without_faults", Arc::new(Faulty::new(Durable, Plan::new(1)))),
        ("durable_with_rules_that_never_befall", Arc::new(Faulty::new(Durable, never()))),
    ])
}
