//! Runs the transport conformance suite against nats-server and RabbitMQ.

use std::process::ExitCode;
use std::sync::Arc;

use mesh_testkit::suite;
use mesh_tests::harness::amqp::Amqp;
use mesh_tests::harness::nats::Nats;

fn main() -> ExitCode {
    suite::main(vec![
        ("nats", Arc::new(Nats::Split)),
        ("amqp", Arc::new(Amqp)),
        ("full_tier_nats_one_account", Arc::new(Nats::OneAccount)),
    ])
}
