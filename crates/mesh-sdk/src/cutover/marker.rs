//! Follows the marker on the target, and answers the orchestrator's requests (protocol §9).

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mesh_core::cutover::{Answer, QueueAccess, Request, marker, takes_part};
use mesh_core::message::Message;
use mesh_core::port::{Backlog, ErrorKind, Subscription, TransportError, timeout};

use super::{Shared, Side};

/// How often the marker is checked, in case a request of the orchestrator was lost.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The timeout of a check of the marker or a backlog. It allows two round trips to a slow broker.
pub(super) const CHECK_TIMEOUT: Duration = Duration::from_secs(8);
/// How long an answer waits for the source. A process that answers too late counts as idle.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(1);
/// The end of a pause that the orchestrator does not end itself, for example because it was killed.
const MAX_PAUSE: Duration = Duration::from_secs(3);

/// What a process knows about the marker.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Marker {
    /// `None` until a check has succeeded.
    pub(super) exists: Option<bool>,
    /// Whether the latest check has failed. A failure leaves `exists` as it was.
    pub(super) is_stale: bool,
    /// Checks run concurrently. They are numbered so that a late result cannot replace a newer one.
    started: u64,
    applied: u64,
}

impl Side {
    pub(super) fn has_marker(&self) -> bool {
        self.marker.lock().exists == Some(true)
    }
}

impl Shared {
    /// Returns whether the marker exists, or `None` if the target does not say.
    pub(super) async fn check_marker(&self, target: &Side, timeout: Duration) -> Option<bool> {
        let number = {
            let mut marker = target.marker.lock();
            marker.started += 1;
            marker.started
        };
        // The marker is a consumer, so asking for its backlog shows whether it exists.
        let exists = match target.backlog(&marker(), timeout).await {
            Ok(_) => Some(true),
            Err(error) if error.kind() == ErrorKind::NotFound => Some(false),
            Err(_) => None,
        };

        let mut marker = target.marker.lock();
        marker.is_stale = exists.is_none();
        let is_newest_result = exists.is_some() && number > marker.applied;
        if is_newest_result {
            marker.applied = number;
            if std::mem::replace(&mut marker.exists, exists) != exists {
                self.changed.notify_waiters();
            }
        }
        exists
    }

    fn resume(&self) {
        if !std::mem::take(&mut self.state.lock().paused_until).is_zero() {
            self.changed.notify_waiters();
        }
    }

    /// Applies a request of the orchestrator, and reports what this process still does on the source.
    async fn answer(&self, target: &Side, request: Request) -> Result<(), TransportError> {
        // An ordered consumer must know the direction before it returns to its queue.
        self.check_marker(target, CHECK_TIMEOUT).await;
        if let Some(access) = request.queue {
            self.set_queue_access(access);
        }
        let source_timeout = SOURCE_TIMEOUT + Duration::from_millis(request.extra_ms.into());
        if request.pause {
            self.state.lock().paused_until = self.clock().monotonic() + MAX_PAUSE;
            timeout(self.clock(), source_timeout, self.source.operations.wait_until_idle()).await;
        } else if request.queue == Some(QueueAccess::Allowed) {
            self.resume();
        }
        let consumer = self.state.lock().consumer.clone();
        let on_source = !self.source.is_disconnected();
        // `None` if the source does not say, which counts as busy.
        let backlog = match consumer.filter(|_| on_source) {
            Some(consumer) => self.source.backlog(&consumer, source_timeout).await.ok(),
            None => Some(Backlog { caught_up: false, unsettled: 0 }),
        };
        let unsettled = backlog.and_then(|backlog| u32::try_from(backlog.unsettled).ok());
        let answer = Answer {
            id: request.id,
            marker: target.has_marker(),
            on_source,
            queue: self.queue_access(),
            unsettled: unsettled.unwrap_or(0),
            caught_up: backlog.is_some_and(|backlog| backlog.caught_up),
            busy: unsettled.is_none() || !self.source.operations.is_idle(),
            phase: self.phase().unwrap_or_default(),
            lacks_tools: target.tools.active() < self.source.tools.active(),
        };
        // Serializing numbers and flags cannot fail.
        let payload = serde_json::to_vec(&answer).unwrap_or_default();
        let message = Message::new(Answer::subject(target.connection.principal()), payload);
        target.connection.transport().publish(message, Default::default()).await
    }
}

/// Runs until the process has left the cutover, or the connection is closed or dropped.
pub(super) async fn follow(shared: Weak<Shared>, target: Arc<Side>) {
    let connection = &target.connection;
    if !takes_part(connection.principal()) {
        return;
    }
    let subject = Request::subject(connection.principal());
    let mut requests: Option<Subscription> = None;
    let mut request = None;
    while let Some(shared) = shared.upgrade() {
        let has_left =
            [&shared.source, &target].iter().any(|side| side.is_draining.load(Ordering::SeqCst));
        if has_left || shared.state.lock().closed {
            return;
        }
        if requests.is_none() {
            let result =
                connection.transport().subscribe(subject.clone().into(), Default::default()).await;
            shared.state.lock().request_error = result.as_ref().err().cloned();
            requests = result.ok();
        }
        if let Some(request) = request.take() {
            // The orchestrator repeats its request.
            let _ = shared.answer(&target, request).await;
        } else {
            shared.check_marker(&target, CHECK_TIMEOUT).await;
        }
        // This task must not keep the connection alive while it waits.
        drop(shared);

        let Some(subscription) = &mut requests else {
            connection.clock().sleep(CHECK_INTERVAL).await;
            continue;
        };
        match timeout(&**connection.clock(), CHECK_INTERVAL, subscription.next()).await {
            // A delivery that was redirected to this subscription has another subject.
            Some(Some(Ok(message))) if *message.subject() == subject => {
                request = serde_json::from_slice(message.payload()).ok();
            }
            Some(None) => requests = None,
            _ => {}
        }
    }
}
