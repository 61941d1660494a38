//! Runs the transport conformance suite once per adapter, and tests fault injection on top of them.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a failed helper fails the test")]

mod faults;

use std::process::ExitCode;
use std::sync::Arc;

use mesh_conformance::adapter::memory::{DurableHarness, ExactHarness, FilterHarness};
use mesh_conformance::adapter::suite::{self, FaultyHarness};
use mesh_tests::harness::amqp::AmqpHarness;
use mesh_tests::harness::nats::NatsHarness;

fn main() -> ExitCode {
    let mut trials = suite::trials(vec![
        ("memory_exact", Arc::new(ExactHarness)),
        ("memory_filter", Arc::new(FilterHarness)),
        ("memory_durable", Arc::new(DurableHarness)),
        (
            "memory_inactive_faults",
            Arc::new(FaultyHarness::new(DurableHarness, faults::inactive_plan())),
        ),
        ("nats", Arc::new(NatsHarness::Split)),
        ("amqp", Arc::new(AmqpHarness)),
        ("full_tier_nats_one_account", Arc::new(NatsHarness::OneAccount)),
    ]);
    trials.extend(faults::portable("memory_faults", &DurableHarness));
    trials.extend(faults::manual_clock("memory_faults", &DurableHarness));
    trials.extend(faults::portable("full_tier_nats_faults", &NatsHarness::OneAccount));
    trials.extend(faults::portable("full_tier_amqp_faults", &AmqpHarness));
    mesh_tests::schedule::run_trials(trials).exit_code()
}
