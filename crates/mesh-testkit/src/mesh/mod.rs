//! A whole mesh in memory for the tests of who embeds one: publish, let all settle, assert.
//!
//! [`TestMesh`] is raised from *your* mesh file and manifests, so that whoever may not do something in
//! production may not do it here. Your modules register their handlers as they do in production; then the test
//! publishes, [settles](TestMesh::settle), and asks what became of each message. Time is virtual: five tries with
//! their waits take a millisecond. Nothing sleeps, and on tokio's current-thread runtime, which `#[tokio::test]`
//! is, the same test does the same each time.
//!
//! ```
//! use mesh_core::dead_letter::DeadReason;
//! use mesh_sdk::{Broker, HandlerError, ReceivedEvent, SubscribeError};
//! use mesh_testkit::mesh::{Source, TestMesh};
//!
//! // What a service does on any mesh: production hands it a broker that was dialled.
//! async fn serve(mail: &Broker) -> Result<(), SubscribeError> {
//!     let letter = |order: ReceivedEvent| async move {
//!         let to: String = order.decode()?;
//!         if to.is_empty() {
//!             return Err(HandlerError::retry("no address yet"));
//!         }
//!         Ok(())
//!     };
//!     mail.subscribe("shop.order.placed", letter).await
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
//! let mesh = TestMesh::raise(
//!     Source { file: "mesh.toml", text: mesh },
//!     &[Source { file: "shop.toml", text: shop }, Source { file: "mail.toml", text: mail }],
//! )
//! .await?;
//! serve(&mesh.broker("mail")).await?;
//!
//! let shop = mesh.broker("shop");
//! let bob = shop.publish("order.placed", "bob").await?;
//! let nobody = shop.publish("order.placed", "").await?;
//! let settled = mesh.settle().await;
//!
//! settled.event(&bob.id).assert_handled_by(&["mail"]);
//! settled.event(&nobody.id).assert_dead_at("mail", DeadReason::Terminated);
//! assert_eq!(settled.event(&nobody.id).attempts("mail"), 5);
//! # Ok(())
//! # }
//! ```
//!
//! An assertion that fails prints the trace of the event, with the virtual time and actor of each entry:
//!
//! ```text
//! handled by: none; expected: audit, mail
//! shop.order.placed 019b76da-e800-7…
//!   0.000 s  shop on n1  published, EVENTS 2
//!   0.000 s  mail on n1  delivered, attempt 1 of 5
//!   0.000 s  mail on n1  retry in 1s
//!   …
//!   audit on n1 consumes it and is not running in this test
//! ```
//!
//! # What it waits for
//!
//! [`settle`](TestMesh::settle) lets every task run, moves time to whatever is due next, and returns once nothing
//! that was published waits at a module that is running here, no handler is busy and no call is open. It
//! knows tokio's tasks and the [clock](TestMesh::clock), on which whatever a handler waits for must be. A handler
//! that waits for a socket, a thread or tokio's own timers is not waited for: give it a stand-in for the world
//! outside. One that never returns is told as such, with what it holds.

pub mod beds;

mod files;
mod settled;
mod test_mesh;

pub use files::{RaiseError, user};
pub use mesh_control::compose::Source;
pub use settled::{EventTrace, Settled};
pub use test_mesh::TestMesh;
