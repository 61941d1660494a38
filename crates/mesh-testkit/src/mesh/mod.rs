//! An in-memory mesh for testing application modules.
//!
//! [`TestMesh`] is built from your services or your mesh file, and enforces the same permissions as
//! production. A test starts services, publishes events, calls [`settle`](TestMesh::settle) and
//! then makes assertions on the returned [`History`].
//!
//! Time is virtual, so retries with backoff complete immediately. That needs tokio's
//! current-thread runtime, which is the default of `#[tokio::test]`. Event IDs are random, as in
//! production, because a database may remember those of an earlier test. They do not affect the
//! order or the timing of a run.
//!
//! ```
//! use mesh_service::{Context, Event, Service};
//! use mesh_testkit::mesh::TestMesh;
//!
//! #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
//! struct OrderPlaced(u32);
//!
//! impl Event for OrderPlaced {
//!     const NAME: &str = "shop.order.placed";
//! }
//!
//! async fn send_receipt(_: Context, _: OrderPlaced) -> mesh_service::Result {
//!     Ok(())
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let mesh = TestMesh::run([Service::new("mail").on(send_receipt)]).await?;
//! let order = mesh.publish(&OrderPlaced(7)).await?;
//! let history = mesh.settle().await;
//!
//! history.event(&order.id).assert_handled_by(&["mail"]);
//! assert_eq!(history.published::<OrderPlaced>(), [OrderPlaced(7)]);
//! # Ok(())
//! # }
//! ```
//!
//! A failed assertion prints the trace of the event, with the virtual time and actor of each entry:
//!
//! ```text
//! handled by: none; expected: audit, mail
//! shop.order.placed 019b76da-e800-7…
//!   0.000 s  shop on n1  published, EVENTS 2
//!   0.000 s  mail on n1  delivered
//!   0.000 s  mail on n1  retry in 1s
//!   …
//!   audit on n1 consumes it and is not running in this test
//! ```
//!
//! # Limits of `settle`
//!
//! [`settle`](TestMesh::settle) runs all ready tasks and advances the [clock](TestMesh::clock) to
//! the next timer. It returns when no running module has pending events, active handlers or open
//! requests, and every [extension](mesh_service::Extension::is_idle), such as an outbox, is idle.
//!
//! The clock stands still while a handler waits for a socket, a thread or one of tokio's timers, up to
//! the [I/O timeout](TestMesh::with_io_timeout). Concurrent handlers complete such I/O in any order.
//! `settle` does not wait for a task that outlives the handler that spawned it.

mod cutover;
mod files;
mod history;
pub(crate) mod property;
mod running;
mod services;
mod test_mesh;

pub use cutover::{CutoverStep, RehearsalError};
pub use files::{SetupError, in_memory_user};
pub use history::{EventTrace, History};
pub use mesh_core::dead_letter::DeadLetterReason;
pub use mesh_cutover::{CutoverError, Phase, RequestKind, Status as CutoverStatus};
pub use mesh_policy::compose::Source;
pub use property::run_case;
pub use services::AnyService;
pub use test_mesh::TestMesh;

/// Unwraps the result of a step that fails only if the test itself is wrong.
pub(crate) fn or_fail<T>(operation: &str, result: Result<T, impl std::fmt::Display>) -> T {
    result.unwrap_or_else(|error| fail(&format!("cannot {operation}: {error}")))
}

#[track_caller]
#[expect(clippy::panic, reason = "test assertion")]
fn fail(message: &str) -> ! {
    panic!("{message}")
}
