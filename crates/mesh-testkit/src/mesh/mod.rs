//! An in-memory mesh for testing application modules.
//!
//! [`TestMesh`] is built from your mesh file and manifests, so it enforces the same permissions as
//! production. A test registers handlers, publishes events, calls [`settle`](TestMesh::settle) and
//! then makes assertions on the returned [`History`].
//!
//! Time is virtual, so retries with backoff complete immediately. Tests are deterministic on
//! tokio's current-thread runtime, which is the default of `#[tokio::test]`.
//!
//! ```
//! use mesh_core::dead_letter::DeadLetterReason;
//! use mesh_sdk::{Broker, HandlerError, ReceivedEvent, SubscribeError};
//! use mesh_testkit::mesh::{Source, TestMesh};
//!
//! // Production code calls this with a broker that is connected to NATS or RabbitMQ.
//! async fn serve(mail: &Broker) -> Result<(), SubscribeError> {
//!     let handler = |order: ReceivedEvent| async move {
//!         let to: String = order.decode()?;
//!         if to.is_empty() {
//!             return Err(HandlerError::retry("no address yet"));
//!         }
//!         Ok(())
//!     };
//!     mail.subscribe("shop.order.placed", handler).await
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let mesh = "
//!     nodes = [{ name = 'n1' }]
//!     assignments = [
//!         { module = 'shop', manifest = 'shop.toml', nodes = ['n1'] },
//!         { module = 'mail', manifest = 'mail.toml', nodes = ['n1'] },
//!     ]";
//! let shop = "name = 'shop'\nversion = '1'\nemits = ['order.placed']";
//! let mail = "name = 'mail'\nversion = '1'\nconsumes = ['shop.order.*']";
//! let mesh = TestMesh::from_sources(
//!     Source { file: "mesh.toml", text: mesh },
//!     &[Source { file: "shop.toml", text: shop }, Source { file: "mail.toml", text: mail }],
//! )
//! .await?;
//! serve(&mesh.broker("mail")).await?;
//!
//! let shop = mesh.broker("shop");
//! let bob = shop.publish("order.placed", "bob").await?;
//! let empty = shop.publish("order.placed", "").await?;
//! let history = mesh.settle().await;
//!
//! history.event(&bob.id).assert_handled_by(&["mail"]);
//! history.event(&empty.id).assert_dead_lettered("mail", DeadLetterReason::MaxAttempts);
//! assert_eq!(history.event(&empty.id).deliveries("mail"), 10);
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
//! requests.
//!
//! Handlers must use the mesh's clock for delays. `settle` cannot wait for sockets, threads or
//! tokio's timers, so replace external services with fakes. A handler that never returns times out on
//! every attempt, and its event is dead-lettered.

mod files;
mod history;
mod test_mesh;

pub use files::{SetupError, in_memory_user};
pub use history::{EventTrace, History};
pub use mesh_cutover::Phase;
pub use mesh_policy::compose::Source;
pub use mesh_simulation::cutover::Rehearsal;
pub use test_mesh::TestMesh;
