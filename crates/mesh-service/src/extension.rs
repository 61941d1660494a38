use std::any::Any;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mesh_core::port::Clock;

use crate::client::Client;

/// A component that starts and stops with a service, such as the outbox relay of `mesh-postgres`.
///
/// [`Service::extension`](crate::Service::extension) adds one, and handlers find it with
/// [`Client::extension`].
pub trait Extension: Any + Debug + Send + Sync {
    /// Returns the background task. It is spawned before the handlers are registered, and aborted
    /// when the service has stopped.
    fn start(&self, client: &Client) -> BoxFuture<'static, ()>;

    /// Completes pending work at the start of a [shutdown](crate::Handle::shutdown), while the
    /// service is still connected. It is cancelled after one second.
    fn flush(&self) -> BoxFuture<'_, ()>;

    /// Returns whether the component works. The service is [healthy](Client::is_healthy) only then.
    fn is_healthy(&self) -> bool;

    /// Returns whether the component has no work in progress. A test mesh waits for this before it
    /// advances its clock or settles. Default: `true`.
    fn is_idle(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { true })
    }

    /// Makes the component's own timers follow the clock of a test mesh, which calls this before
    /// [`start`](Self::start). By default, it does nothing.
    fn use_test_clock(&self, _clock: Arc<dyn Clock>) {}

    /// Returns the time until the component's next timer, at which a test mesh stops while it advances
    /// its clock. Default: `None`.
    fn next_timer(&self) -> BoxFuture<'_, Option<Duration>> {
        Box::pin(async { None })
    }
}
