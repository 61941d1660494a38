use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::{FutureExt, StreamExt};
use mesh_core::port::{ConnectionState, ErrorKind, Operation, TransportError};
use mesh_core::time::Backoff;
use tokio::sync::watch;

use super::*;
use crate::slot::Phase;

const BACKOFF: Backoff = Backoff { min: Duration::from_secs(1), max: Duration::from_secs(8) };

/// A session that ends only when `end` is called.
#[derive(Debug)]
struct FakeSession {
    id: u64,
    end_reason: watch::Sender<Option<TransportError>>,
}

impl FakeSession {
    fn new(id: u64) -> Arc<Self> {
        Arc::new(Self { id, end_reason: watch::Sender::new(None) })
    }
}

impl Session for FakeSession {
    fn id(&self) -> u64 {
        self.id
    }

    fn is_connected(&self) -> bool {
        self.end_reason.borrow().is_none()
    }

    async fn ended(&self) -> TransportError {
        self.end_reason.subscribe().wait_for(Option::is_some).await.unwrap().clone().unwrap()
    }

    fn end(&self, reason: &TransportError) {
        self.end_reason.send_replace(Some(reason.clone()));
    }

    fn ping_interval(&self) -> Duration {
        Duration::from_hours(1)
    }

    async fn ping(&self, _: tokio::time::Instant) -> Result<(), TransportError> {
        Ok(())
    }
}

fn connection_lost() -> TransportError {
    TransportError::new(ErrorKind::Disconnected, Operation::Connect).with_detail("connection reset")
}

fn test_deadline() -> tokio::time::Instant {
    deadline(Duration::from_secs(60))
}

fn state_names(states: Vec<ConnectionState>) -> Vec<&'static str> {
    let name = |state| match state {
        ConnectionState::Connected => "connected",
        ConnectionState::Connecting => "connecting",
        ConnectionState::Disconnected(_) => "disconnected",
        _ => "closed",
    };
    states.into_iter().map(name).collect()
}

#[tokio::test(start_paused = true)]
async fn reconnects_after_failed_attempts() {
    let first = FakeSession::new(1);
    let slot = ConnectionSlot::new(Arc::clone(&first));
    let mut states = slot.states();
    assert!(states.next().await.unwrap().is_connected());
    let attempts = Arc::new(AtomicU32::new(0));
    let open = {
        let attempts = Arc::clone(&attempts);
        move |id| {
            let attempt = attempts.fetch_add(1, Ordering::Relaxed);
            async move {
                if attempt < 3 {
                    Err(connection_lost().with_detail(format!("attempt {attempt}")))
                } else {
                    Ok(FakeSession::new(id))
                }
            }
        }
    };
    let supervisor =
        tokio::spawn(supervise(Arc::clone(&slot), BACKOFF, Some(Arc::clone(&first)), open));
    first.end(&connection_lost());
    let next = slot.session(Operation::Publish, test_deadline()).await.unwrap();
    assert_eq!((next.id(), attempts.load(Ordering::Relaxed)), (5, 4));
    assert!(slot.session_after(1).now_or_never().flatten().is_some());
    assert!(slot.session_after(5).now_or_never().is_none());
    slot.close();
    supervisor.await.unwrap();
    slot.notify_closed();
    // The number of `Disconnected` states observed depends on when the stream is polled.
    let mut observed = state_names(states.collect().await);
    observed.dedup();
    assert_eq!(observed.last(), Some(&"closed"));
    assert!(
        slot.session(Operation::Publish, test_deadline()).await.unwrap_err().kind()
            == ErrorKind::Closed
    );
}

#[tokio::test(start_paused = true)]
async fn timeout_without_session_reports_disconnect_cause() {
    let first = FakeSession::new(1);
    let slot = ConnectionSlot::new(Arc::clone(&first));
    let never = |_| std::future::pending::<Result<Arc<FakeSession>, TransportError>>();
    let supervisor =
        tokio::spawn(supervise(Arc::clone(&slot), BACKOFF, Some(Arc::clone(&first)), never));
    first.end(&connection_lost());
    let error =
        slot.session_for_subject(Operation::Append, "a.b", test_deadline()).await.unwrap_err();
    assert_eq!((error.kind(), error.subject()), (ErrorKind::Disconnected, Some("a.b")));
    assert!(error.to_string().contains("connection reset"), "{error}");
    supervisor.abort();
}

#[tokio::test]
async fn connected_only_after_subscriptions_are_restored() {
    let slot = ConnectionSlot::new(FakeSession::new(1));
    let second = FakeSession::new(2);
    slot.register_subscription(7, &FakeSession::new(1));
    assert!(slot.set_phase(Phase::Connected(Arc::clone(&second))));
    let mut states = slot.states();
    assert!(matches!(states.next().await, Some(ConnectionState::Connecting)));
    slot.register_subscription(7, &second);
    assert!(matches!(states.next().await, Some(ConnectionState::Connected)));
    slot.remove_subscription(7);
    assert!(states.next().now_or_never().is_none(), "the state must not change");
}

#[tokio::test]
async fn dropping_supervisor_closes_connection_and_session() {
    let first = FakeSession::new(1);
    let slot = ConnectionSlot::new(Arc::clone(&first));
    let never = |_| std::future::pending::<Result<Arc<FakeSession>, TransportError>>();
    assert!(
        supervise(Arc::clone(&slot), BACKOFF, Some(Arc::clone(&first)), never)
            .now_or_never()
            .is_none()
    );
    assert!(slot.is_closed() && !first.is_connected());
    assert!(first.ended().await.to_string().contains("runtime has shut down"));
    assert!(matches!(slot.states().next().await, Some(ConnectionState::Closed)));
}

#[tokio::test(start_paused = true)]
async fn close_starts_once_and_advances_through_stages() {
    let slot = ConnectionSlot::new(FakeSession::new(1));
    assert!(slot.check_open(Operation::Publish).is_ok());
    assert!(slot.begin_close(test_deadline()).await);
    assert!(slot.is_closing());
    assert_eq!(slot.check_open(Operation::Publish).unwrap_err().kind(), ErrorKind::Closed);
    let mut other = std::pin::pin!(slot.begin_close(test_deadline()));
    assert!(other.as_mut().now_or_never().is_none(), "a second close waits for the first");
    let mut draining = std::pin::pin!(slot.wait_for_stage(CloseStage::Draining));
    assert!(draining.as_mut().now_or_never().is_none());
    slot.register_subscription(1, &FakeSession::new(1));
    let mut drained = std::pin::pin!(slot.drain(test_deadline()));
    assert!(drained.as_mut().now_or_never().is_none(), "one subscription is still active");
    draining.await;
    slot.remove_subscription(1);
    assert_eq!(drained.await.map(|session| session.id()), Some(1));
    assert_eq!(slot.close().map(|session| session.id()), Some(1));
    assert!(!other.await);
    assert!(!slot.set_phase(Phase::Disconnected(connection_lost())), "the closed phase is final");
}
