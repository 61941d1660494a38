//! An interrupted genesis resumes without recreating a resource or losing an event.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use mesh_admin::genesis::{Genesis, Mode};
use mesh_core::port::{
    AckFloor, Administration, Connection, ConsumerState, Drift, ErrorKind, LogAdministration,
    Operation, Position, Resource, StoredMessage, StreamSettings, StreamState, TransportError,
};
use mesh_core::subject::Subject;
use mesh_core::topology::{ConsumerRef, StreamName, Topology};
use mesh_tests::servers::nats::MeshServer;
use tokio::sync::Notify;

use crate::admin::fixture::*;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Fault {
    DropRequest,
    DropReply,
    /// Delays the request until [`Faulty::resume`] is notified.
    Pause,
    KillBefore,
    KillDuring,
}

/// Injects a fault into one administration call.
pub(crate) struct Faulty {
    inner: Arc<dyn LogAdministration>,
    server: Option<Arc<MeshServer>>,
    fault: Fault,
    target: usize,
    calls: AtomicUsize,
    pub(crate) resume: Notify,
    /// The largest number of events that one request has purged.
    pub(crate) largest_purge: AtomicU64,
}

impl fmt::Debug for Faulty {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} at call {}", self.fault, self.target)
    }
}

impl Faulty {
    /// Returns the injector and a copy of the connection that uses it.
    pub(crate) fn wrap(
        controller: &Connection,
        server: Option<Arc<MeshServer>>,
        fault: Fault,
        target: usize,
    ) -> (Arc<Self>, Connection) {
        let inner = Arc::clone(controller.log().unwrap());
        let calls = AtomicUsize::new(0);
        let resume = Notify::new();
        let largest_purge = AtomicU64::new(0);
        let faulty = Arc::new(Self { inner, server, fault, target, calls, resume, largest_purge });
        (Arc::clone(&faulty), controller.clone().with_log(faulty))
    }

    pub(crate) fn calls(&self) -> usize {
        self.calls.load(Ordering::SeqCst)
    }

    async fn run<T: Send>(
        &self,
        call: impl Future<Output = Result<T, TransportError>> + Send,
    ) -> Result<T, TransportError> {
        let disconnected = || Err(TransportError::new(ErrorKind::Disconnected, Operation::Assert));
        let index = self.calls.fetch_add(1, Ordering::SeqCst);
        match self.fault {
            _ if index < self.target => call.await,
            Fault::DropRequest | Fault::DropReply | Fault::Pause if index > self.target => {
                call.await
            }
            Fault::Pause => {
                self.resume.notified().await;
                call.await
            }
            Fault::DropReply => call.await.and(disconnected()),
            Fault::KillBefore if index == self.target => {
                self.server.as_ref().unwrap().server().kill().unwrap();
                disconnected()
            }
            Fault::KillDuring if index == self.target => {
                // Vary how far the call gets before the kill. The timeout below stops the adapter
                // from retrying against the dead server.
                let kill = async {
                    for _ in 0..index % 12 {
                        tokio::task::yield_now().await;
                    }
                    self.server.as_ref().unwrap().server().kill().unwrap();
                };
                let (result, ()) =
                    tokio::join!(tokio::time::timeout(Duration::from_millis(300), call), kill);
                result.unwrap_or_else(|_| disconnected())
            }
            _ => disconnected(),
        }
    }
}

#[async_trait]
impl Administration for Faulty {
    async fn assert(&self, topology: &Topology) -> Result<Vec<Drift>, TransportError> {
        self.run(self.inner.assert(topology)).await
    }

    async fn compare(&self, topology: &Topology) -> Result<Vec<Drift>, TransportError> {
        self.run(self.inner.compare(topology)).await
    }

    async fn reconcile(
        &self,
        topology: &Topology,
        selected: &[Drift],
    ) -> Result<Vec<Drift>, TransportError> {
        self.run(self.inner.reconcile(topology, selected)).await
    }

    async fn list(&self) -> Result<Vec<Resource>, TransportError> {
        self.run(self.inner.list()).await
    }

    async fn inspect(&self, stream: StreamName) -> Result<Option<StreamState>, TransportError> {
        self.run(self.inner.inspect(stream)).await
    }

    async fn inspect_consumer(
        &self,
        consumer: &ConsumerRef,
    ) -> Result<Option<ConsumerState>, TransportError> {
        self.run(self.inner.inspect_consumer(consumer)).await
    }

    async fn retire(&self, consumer: &ConsumerRef) -> Result<bool, TransportError> {
        self.run(self.inner.retire(consumer)).await
    }
}

#[async_trait]
impl LogAdministration for Faulty {
    async fn settings(&self, stream: StreamName) -> Result<Option<StreamSettings>, TransportError> {
        self.run(self.inner.settings(stream)).await
    }

    async fn set_paused(&self, consumer: &ConsumerRef, paused: bool) -> Result<(), TransportError> {
        self.run(self.inner.set_paused(consumer, paused)).await
    }

    async fn read(
        &self,
        stream: StreamName,
        position: Position,
    ) -> Result<Option<StoredMessage>, TransportError> {
        self.run(self.inner.read(stream, position)).await
    }

    async fn delete(&self, stream: StreamName, sequence: u64) -> Result<bool, TransportError> {
        self.run(self.inner.delete(stream, sequence)).await
    }

    async fn purge(
        &self,
        stream: StreamName,
        subject: Option<&Subject>,
        through: u64,
    ) -> Result<u64, TransportError> {
        let count = self.run(self.inner.purge(stream, subject, through)).await?;
        self.largest_purge.fetch_max(count, Ordering::SeqCst);
        Ok(count)
    }

    async fn subjects(&self, stream: StreamName) -> Result<BTreeMap<Subject, u64>, TransportError> {
        self.run(self.inner.subjects(stream)).await
    }

    async fn evict(&self, consumer: &ConsumerRef, sequence: u64) -> Result<u64, TransportError> {
        self.run(self.inner.evict(consumer, sequence)).await
    }

    async fn ack_floors(&self, stream: StreamName) -> Result<Vec<AckFloor>, TransportError> {
        self.run(self.inner.ack_floors(stream)).await
    }
}

/// For each administration call in turn, runs genesis with the fault injected at that call, then
/// checks that a second run completes the work.
async fn resume_after(fault: Fault) {
    let mut bus = TestBus::empty().await;
    for target in 0.. {
        let server = Some(Arc::clone(&bus.server));
        let (faulty, connection) = Faulty::wrap(&bus.controller, server, fault, target);
        let first = Genesis::new(&topology()).run(&connection, Mode::Create).await;
        if faulty.calls() <= target {
            return assert!(first.is_converged() && target > 10, "{faulty:?}: {first:?}");
        }
        let killed = matches!(fault, Fault::KillBefore | Fault::KillDuring);
        if killed {
            bus.server.server().start().await.unwrap();
            bus = TestBus::attach(bus.server).await;
        }

        // After a kill, the server may also have resources that the report does not list.
        let listed: BTreeSet<Resource> =
            bus.controller.administration().unwrap().list().await.unwrap().into_iter().collect();
        let reported: BTreeSet<Resource> = first.created.into_iter().collect();
        assert!(reported == listed || (killed && reported.is_subset(&listed)), "{faulty:?}");
        let creation_times = async || {
            let mut times = Vec::new();
            for resource in &listed {
                times.push(bus.info(&resource.to_string()).await["created"].take());
            }
            times
        };
        let before = creation_times().await;
        let shop = bus.connect("shop.n1").await;
        let expected = match publish(&shop, "early").await {
            Ok(()) => &["early", "late"][..],
            Err(_) => &["late"],
        };

        let second = bus.genesis(Mode::Create).await;
        assert!(second.is_converged(), "{faulty:?}: {second:?}");
        assert_eq!(
            (second.existing, second.created.len()),
            (listed.len(), RESOURCES - listed.len()),
            "{faulty:?}"
        );
        assert_eq!(creation_times().await, before, "{faulty:?}");
        publish(&shop, "late").await.unwrap();
        assert_eq!(bus.receive(expected.len()).await, expected, "{faulty:?}");
        bus.delete_streams().await;
    }
}

#[tokio::test]
async fn genesis_resumes_after_a_lost_reply() {
    resume_after(Fault::DropReply).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_genesis_resumes_after_a_lost_request_or_a_server_kill() {
    for fault in [Fault::DropRequest, Fault::KillBefore, Fault::KillDuring] {
        resume_after(fault).await;
    }
}
