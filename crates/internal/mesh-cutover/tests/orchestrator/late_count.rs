//! NATS confirms an event before its consumers count it.

use std::collections::BTreeMap;

use mesh_core::port::{
    AckFloor, Administration, ConsumerState, Drift, LogAdministration, Position, Resource,
    StoredMessage, StreamSettings, StreamState,
};
use mesh_core::subject::Subject;
use mesh_core::topology::{ConsumerRef, StreamName, Topology};

use super::*;

type Result<T> = std::result::Result<T, TransportError>;

/// A target whose consumers omit their last event from their count until the monotonic time `until`.
#[derive(Debug)]
struct LateCount {
    inner: Arc<dyn LogAdministration>,
    clock: ManualClock,
    until: Duration,
}

impl LateCount {
    fn count(&self, events: u64) -> u64 {
        events.saturating_sub((self.clock.monotonic() < self.until).into())
    }
}

#[async_trait::async_trait]
impl Administration for LateCount {
    async fn inspect_consumer(&self, consumer: &ConsumerRef) -> Result<Option<ConsumerState>> {
        let state = self.inner.inspect_consumer(consumer).await?;
        Ok(state.map(|state| ConsumerState { pending: self.count(state.pending), ..state }))
    }

    async fn assert(&self, topology: &Topology) -> Result<Vec<Drift>> {
        self.inner.assert(topology).await
    }

    async fn compare(&self, topology: &Topology) -> Result<Vec<Drift>> {
        self.inner.compare(topology).await
    }

    async fn reconcile(&self, topology: &Topology, selected: &[Drift]) -> Result<Vec<Drift>> {
        self.inner.reconcile(topology, selected).await
    }

    async fn list(&self) -> Result<Vec<Resource>> {
        self.inner.list().await
    }

    async fn inspect(&self, stream: StreamName) -> Result<Option<StreamState>> {
        self.inner.inspect(stream).await
    }

    async fn retire(&self, consumer: &ConsumerRef) -> Result<bool> {
        self.inner.retire(consumer).await
    }
}

#[async_trait::async_trait]
impl LogAdministration for LateCount {
    async fn read(&self, stream: StreamName, position: Position) -> Result<Option<StoredMessage>> {
        self.inner.read(stream, position).await
    }

    async fn settings(&self, stream: StreamName) -> Result<Option<StreamSettings>> {
        self.inner.settings(stream).await
    }

    async fn set_paused(&self, consumer: &ConsumerRef, paused: bool) -> Result<()> {
        self.inner.set_paused(consumer, paused).await
    }

    async fn delete(&self, stream: StreamName, sequence: u64) -> Result<bool> {
        self.inner.delete(stream, sequence).await
    }

    async fn purge(&self, stream: StreamName, subject: Option<&Subject>, last: u64) -> Result<u64> {
        self.inner.purge(stream, subject, last).await
    }

    async fn subjects(&self, stream: StreamName) -> Result<BTreeMap<Subject, u64>> {
        self.inner.subjects(stream).await
    }

    async fn evict(&self, consumer: &ConsumerRef, sequence: u64) -> Result<u64> {
        self.inner.evict(consumer, sequence).await
    }

    async fn ack_floors(&self, stream: StreamName) -> Result<Vec<AckFloor>> {
        let floors = self.inner.ack_floors(stream).await?.into_iter();
        Ok(floors.map(|floor| AckFloor { backlog: self.count(floor.backlog), ..floor }).collect())
    }
}

#[test]
fn rollback_holds_an_ordered_module_back_until_its_last_event_is_counted() {
    scenario(async |context, _| {
        let mail = context.mail().await;
        context.switch().await;
        mail.close(Duration::ZERO).await;
        for order in 1..=70 {
            context.publish(order).await;
        }

        let target = context.rehearsal.target().controller().clone();
        let admin = LateCount {
            inner: Arc::clone(target.log().unwrap()),
            clock: context.clock.clone(),
            until: context.clock.monotonic() + SECOND * 20,
        };
        let cutover = context.with_target(Ok(target.with_log(Arc::new(admin))));
        let restart_mail = async {
            context.clock.sleep(SECOND * 15).await;
            let restrictions = context.rehearsal.source().restrictions(&user("n1.mail")).await;
            assert!(restrictions.unwrap().unwrap().deny_consume);
            // Publishers do not wait for the count.
            context.publish(71).await;
            context.mail().await
        };
        let (status, _mail) = tokio::join!(cutover.rollback(), restart_mail);
        assert_complete(status, Phase::Idle);
        context.assert_mailed(&Vec::from_iter(1..=71)).await;
    });
}
