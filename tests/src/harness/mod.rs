//! Conformance suite harnesses for the real brokers.

pub mod amqp;
pub mod nats;
