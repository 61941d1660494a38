//! Runs the transport conformance suite once per adapter, and tests fault injection on top of them.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a failed helper fails the test")]

mod faults;

use std::process::ExitCode;
use std::sync::Arc;

use libtest_mimic::Arguments;
use mesh_testkit::mesh::beds::{Durable, Exact, Filtering};
use mesh_testkit::suite::{self, Faulty};
use mesh_tests::harness::amqp::Amqp;
use mesh_tests::harness::nats::Nats;

fn main() -> ExitCode {
    let mut trials = suite::trials(vec![
        ("memory_exact", Arc::new(Exact)),
        ("memory_filter", Arc::new(Filtering)),
        ("memory_durable", Arc::new(Durable)),
        ("memory_inactive_faults", Arc::new(Faulty::new(Durable, faults::inactive_plan()))),
        ("nats", Arc::new(Nats::Split)),
        ("amqp", Arc::new(Amqp)),
        ("full_tier_nats_one_account", Arc::new(Nats::OneAccount)),
    ]);
    trials.extend(faults::portable("memory_faults", &Durable));
    trials.extend(faults::manual_clock("memory_faults", &Durable));
    trials.extend(faults::portable("full_tier_nats_faults", &Nats::OneAccount));
    trials.extend(faults::portable("full_tier_amqp_faults", &Amqp));
    libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
}
