//! The NATS adapter against real servers.
#![allow(clippy::future_not_send, reason = "polling closures stay on the test's task")]

mod batches;
mod calls;
mod close;
mod consumer;
mod differential;
mod documentation;
mod durability;
mod endpoints;
mod failures;
mod fixture;
mod hostile;
mod kv;
mod network;
mod permissions;
mod reconnect;
mod resends;
mod seats;
mod split_accounts;
