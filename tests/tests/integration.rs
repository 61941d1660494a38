//! The suites that use the standard test runner. One binary compiles what they share only once.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "test helpers")]

mod admin;
mod amqp;
mod federation;
mod nats;
mod permissions;
mod postgres;
mod protocol;
mod sdk;
