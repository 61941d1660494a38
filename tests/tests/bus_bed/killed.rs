//! A broker that is killed (`kill -9`) between the controller's calls, or under one of them.

use std::cmp::Ordering::{Equal, Greater, Less};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join;
use mesh_core::port::{
    Administration, Connection, ConsumerState, Drift, DriftMode, ErrorKind, Held, Operation,
    Position, Stored, StreamState, TransportError,
};
use mesh_core::topology::{ConsumerRef, StreamName, Topology};
use mesh_tests::servers::nats::MeshServer;
use tokio::time::timeout;

/// Where the kill is, seen from the call that it meets.
#[derive(Debug, Clone, Copy)]
pub enum When {
    /// As behind the call before it.
    Before,
    Under,
}

impl When {
    pub const ALL: [Self; 2] = [Self::Before, Self::Under];
}

/// What the controller asks of a server that is killed at one of the calls, a look or a change.
pub struct Killed {
    inner: Arc<dyn Administration>,
    server: Arc<MeshServer>,
    /// How many calls there were.
    calls: AtomicUsize,
    /// How many go through before the one that meets the kill.
    count: usize,
    when: When,
}

/// How long the call that meets the kill is waited for.
const PRESSED: Duration = Duration::from_millis(300);

/// How often others have their turn between a call and the kill under it, at most.
const TURNS: usize = 12;

impl std::fmt::Debug for Killed {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Killed").field("when", &self.when).finish_non_exhaustive()
    }
}

impl Killed {
    /// The same connection, whose server is killed at the call after so many.
    pub fn at(count: usize, when: When, server: &Arc<MeshServer>, of: &Connection) -> Connection {
        let inner = Arc::clone(of.administration().unwrap());
        let server = Arc::clone(server);
        let killed = Self { inner, server, calls: AtomicUsize::new(0), count, when };
        of.clone().with_administration(Arc::new(killed))
    }

    async fn kill_after(&self, turns: usize) {
        for _turn in 0..turns {
            tokio::task::yield_now().await;
        }
        self.kill();
    }

    fn kill(&self) {
        self.server.server().kill().unwrap();
    }

    /// A call, up to the one that meets the kill. What is asked behind that is not answered by anybody.
    async fn through<T: Send>(
        &self,
        call: impl Future<Output = Result<T, TransportError>> + Send,
    ) -> Result<T, TransportError> {
        match self.calls.fetch_add(1, Ordering::SeqCst).cmp(&self.count) {
            Less => call.await,
            Greater => Err(gone()),
            Equal => match self.when {
                When::Before => {
                    self.kill();
                    unanswered(call).await
                }
                // The call is polled first; how far it has come since is another one each time.
                When::Under => join(unanswered(call), self.kill_after(self.count % TURNS)).await.0,
            },
        }
    }
}

fn gone() -> TransportError {
    TransportError::new(ErrorKind::Disconnected, Operation::Assert)
}

/// A call whose server is gone: the adapter hopes for it to come back for seconds, and a controller that is pressed
/// gives up before.
async fn unanswered<T>(
    call: impl Future<Output = Result<T, TransportError>>,
) -> Result<T, TransportError> {
    timeout(PRESSED, call).await.unwrap_or_else(|_| Err(gone()))
}

#[async_trait]
impl Administration for Killed {
    async fn assert(
        &self,
        topology: &Topology,
        mode: DriftMode,
    ) -> Result<Vec<Drift>, TransportError> {
        self.through(self.inner.assert(topology, mode)).await
    }

    async fn mend(
        &self,
        topology: &Topology,
        chosen: &[Drift],
    ) -> Result<Vec<Drift>, TransportError> {
        self.through(self.inner.mend(topology, chosen)).await
    }

    async fn list(&self) -> Result<Vec<Held>, TransportError> {
        self.through(self.inner.list()).await
    }

    async fn read(
        &self,
        stream: StreamName,
        position: Position,
    ) -> Result<Option<Stored>, TransportError> {
        self.through(self.inner.read(stream, position)).await
    }

    async fn inspect(&self, stream: StreamName) -> Result<Option<StreamState>, TransportError> {
        self.through(self.inner.inspect(stream)).await
    }

    async fn inspect_consumer(
        &self,
        consumer: &ConsumerRef,
    ) -> Result<Option<ConsumerState>, TransportError> {
        self.through(self.inner.inspect_consumer(consumer)).await
    }

    async fn retire(&self, consumer: &ConsumerRef) -> Result<bool, TransportError> {
        self.through(self.inner.retire(consumer)).await
    }
}
