//! The accounts of a bus as it is today (protocol §7): each does what its rows say, on queues that were
//! declared for it, and nothing else; what is refused is told on the very call and harms nobody.

#![allow(clippy::unwrap_used, clippy::panic, reason = "helpers of tests fail the test")]
#![allow(clippy::future_not_send, reason = "looks of a test stay on its task")]

mod allowed;
mod bed;
mod beside;
mod declarations;
mod exact;
mod refused;
use mesh_tests::amqp_target as target;

/// How long a call may take on a busy machine.
const LONG: std::time::Duration = std::time::Duration::from_secs(30);
