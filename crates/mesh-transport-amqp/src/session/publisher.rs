//! Publishing with publisher confirms.
//!
//! The broker rejects a message by closing its channel, which fails every other unconfirmed message
//! there. So the first message with a routing key is sent alone on a *trial* channel, and later ones
//! are pipelined on a *shared* channel. If the shared channel is closed anyway, its unconfirmed
//! messages are resent individually on trial channels, where each gets its own result. Requests
//! must never be sent twice, so they have a separate shared channel and are not resent. Nor are
//! pipelined publishes, which would lose their order.
//!
//! A reply needs no confirm if the broker has already accepted its route and its size, because the
//! responder can do nothing about any other failure. Such replies have a third shared channel. If the
//! broker closes it, the session confirms all later replies, which reports the cause.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Once};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use futures_util::future::BoxFuture;
use lapin::options::{BasicPublishOptions, BasicQosOptions, ConfirmSelectOptions};
use lapin::types::ShortString;
use lapin::{BasicProperties, Channel};
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_core::topology::AmqpExchange;
use mesh_transport_util::closed_error;
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio::sync::{Notify, OnceCell, OwnedMutexGuard, Semaphore};
use tokio::time::Instant;

use super::Session;
use super::frame::Returns;
use super::status::{Cached, IsOpen as _};
use crate::error::{is_channel_error, session_lost};

/// The maximum number of routes for which a session remembers that the broker accepted a message.
const MAX_ROUTES: usize = 4096;
/// The maximum number of trial channels in use at once (see the module documentation).
const MAX_TRIALS: usize = 32;
/// The maximum number of unconfirmed pipelined messages. They have a window of their own, so that a
/// busy pipeline does not delay other publishes.
const MAX_PIPELINED: usize = 4096;

/// An exchange and a routing key.
type Route = (AmqpExchange, ShortString);

/// An outgoing AMQP message.
#[derive(Debug, Clone)]
pub(crate) struct Publication {
    pub(crate) route: Route,
    pub(crate) properties: BasicProperties,
    pub(crate) payload: Bytes,
    /// Whether to report an unroutable message. Requires a unique correlation ID.
    pub(crate) mandatory: bool,
    /// Set for a pipelined publish, and notified when the message is on the shared channel.
    pub(crate) sent: Option<Arc<Notify>>,
}

impl Publication {
    /// Makes the message mandatory, with `id` as its correlation ID.
    pub(crate) fn mandatory(self, id: ShortString) -> Self {
        Self { mandatory: true, properties: self.properties.with_correlation_id(id), ..self }
    }
}

/// Returns 128 random bits in hexadecimal.
pub(crate) fn correlation_id() -> ShortString {
    format!("{:032x}", rand::random::<u128>()).into()
}

/// The broker's response to a published message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Confirmation {
    /// Every matching queue accepted the message.
    Ack,
    /// A queue rejected the message or failed to store it.
    Nack,
    /// The message was mandatory and matched no queue.
    Unroutable,
}

/// The publishing state of a session.
#[derive(Debug)]
pub(super) struct Publisher {
    /// Each message on a shared channel holds its route's `Arc`. Such a route is not evicted, because
    /// its next message would then take a trial channel, and could overtake that one.
    accepted_routes: RwLock<HashMap<Route, Arc<()>>>,
    shared: Cached<Channel>,
    requests: Cached<Channel>,
    replies: OnceCell<Arc<Channel>>,
    warn_about_replies: Once,
    /// The size of the largest payload that the broker has confirmed.
    accepted_size: AtomicUsize,
    /// One lock for each route that is being tried on a trial channel, so that a stalled queue does
    /// not delay other routes.
    route_locks: Mutex<HashMap<Route, Arc<tokio::sync::Mutex<()>>>>,
    trials: Semaphore,
    /// A trial channel is reused only after its message was confirmed.
    idle_trial_channels: Mutex<Vec<Arc<Channel>>>,
    /// One permit for each unconfirmed message.
    window: Arc<Semaphore>,
    window_size: usize,
    pipeline_window: Arc<Semaphore>,
    pub(super) returns: Arc<Returns>,
    runtime: Handle,
}

impl Publisher {
    pub(super) fn new(window_size: usize) -> Self {
        Self {
            accepted_routes: RwLock::default(),
            shared: Cached::default(),
            requests: Cached::default(),
            replies: OnceCell::new(),
            warn_about_replies: Once::new(),
            accepted_size: AtomicUsize::new(0),
            route_locks: Mutex::default(),
            trials: Semaphore::new(MAX_TRIALS),
            idle_trial_channels: Mutex::default(),
            window: Arc::new(Semaphore::new(window_size)),
            window_size,
            pipeline_window: Arc::new(Semaphore::new(MAX_PIPELINED)),
            returns: Arc::default(),
            runtime: Handle::current(),
        }
    }

    /// Returns whether no message is waiting for its confirm.
    pub(super) fn is_idle(&self) -> bool {
        self.window.available_permits() == self.window_size
            && self.pipeline_window.available_permits() == MAX_PIPELINED
    }

    /// Waits for the earlier trials of `route`.
    async fn lock_route(&self, route: &Route) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.route_locks.lock();
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            Arc::clone(locks.entry(route.clone()).or_default())
        };
        lock.lock_owned().await
    }

    fn may_omit_confirm(&self, reply: &Publication) -> bool {
        if self.replies.get().is_some_and(|channel| !channel.is_open()) {
            self.warn_about_replies.call_once(|| {
                tracing::warn!("the broker has rejected a reply; some callers may time out");
            });
            return false;
        }
        reply.payload.len() <= self.accepted_size.load(Ordering::Relaxed)
    }

    fn accepted(&self, route: &Route) -> Option<Arc<()>> {
        self.accepted_routes.read().get(route).cloned()
    }

    fn accept(&self, route: &Route) {
        let mut routes = self.accepted_routes.write();
        if routes.len() >= MAX_ROUTES {
            routes.retain(|_, users| Arc::strong_count(users) > 1);
        }
        routes.entry(route.clone()).or_default();
    }
}

impl Session {
    /// Publishes a message and waits for its confirm.
    ///
    /// Unless `operation` is a request, the message may be delivered twice. If the future is
    /// dropped, it may still be delivered.
    ///
    /// # Errors
    /// `Denied`, `NotFound` for a missing exchange, `TooLarge` or `Broker` if the message was
    /// rejected. `TimedOut` or `Disconnected` if the outcome is unknown.
    pub(crate) async fn publish(
        &self,
        operation: Operation,
        deadline: Instant,
        publication: &Publication,
    ) -> Result<Confirmation, TransportError> {
        // Confirms can stay pending on one connection after the other was lost.
        let publishing = async {
            tokio::select! {
                biased;
                result = self.publish_on_any_channel(operation, deadline, publication) => result,
                reason = self.status.closed() => Err(session_lost(operation, reason)),
            }
        };
        let confirmation = self.with_deadline(operation, deadline, publishing).await?;
        self.publisher.accepted_size.fetch_max(publication.payload.len(), Ordering::Relaxed);
        Ok(confirmation)
    }

    /// Waits until the broker has processed the replies that it does not confirm.
    pub(crate) async fn flush_replies(
        &self,
        operation: Operation,
        deadline: Instant,
    ) -> Result<(), TransportError> {
        let Some(channel) = self.publisher.replies.get().filter(|it| it.is_open()) else {
            return Ok(());
        };
        // A channel answers in order, and this method changes nothing.
        self.call(operation, deadline, channel.basic_qos(0, BasicQosOptions::default())).await
    }

    async fn publish_on_any_channel(
        &self,
        operation: Operation,
        deadline: Instant,
        publication: &Publication,
    ) -> Result<Confirmation, TransportError> {
        let publisher = &self.publisher;
        let mut accepted = publisher.accepted(&publication.route);
        if accepted.is_none() {
            let _guard = publisher.lock_route(&publication.route).await;
            // An earlier trial may have used the same route.
            accepted = publisher.accepted(&publication.route);
            if accepted.is_none() {
                return Box::pin(self.trial_or_declare(operation, deadline, publication)).await;
            }
        }
        let is_request = operation == Operation::Request;
        let shared = if is_request { &publisher.requests } else { &publisher.shared };
        let open = || async {
            // This saves two round trips.
            let idle = publisher.idle_trial_channels.lock().pop();
            if let Some(channel) = idle.filter(|channel| channel.is_open()) {
                return Ok(Channel::clone(&channel));
            }
            let channel = self.publishing.channel(operation, deadline).await?;
            self.enable_confirms(channel, operation, deadline).await
        };
        let channel = if operation == Operation::Reply && publisher.may_omit_confirm(publication) {
            let open = || Box::pin(self.publishing.channel(operation, deadline).map_ok(Arc::new));
            Arc::clone(publisher.replies.get_or_try_init(open).await?)
        } else {
            shared.get_or_create(operation, deadline, open).await?
        };
        let error = match self.send(channel, operation, publication, &publication.sent).await? {
            Ok(confirmation) => return Ok(confirmation),
            Err(error) => error,
        };
        self.check_resend(&error, operation, publication)?;
        let _guard = publisher.lock_route(&publication.route).await;
        Box::pin(self.trial_or_declare(operation, deadline, publication)).await
    }

    /// Succeeds if a message that failed on the shared channel may be sent again on a trial channel.
    fn check_resend(
        &self,
        error: &lapin::Error,
        operation: Operation,
        publication: &Publication,
    ) -> Result<(), TransportError> {
        let cause = self.status.convert(error, operation);
        // `InvalidChannelState` means that the channel was closed before the message was sent.
        let unsent =
            matches!(error.kind(), lapin::ErrorKind::InvalidChannelState(_, "basic.publish"));
        if !self.is_open() || !(unsent || is_channel_error(&cause)) {
            return Err(cause);
        }
        // Any message on the channel may have caused the error.
        self.publisher.accepted_routes.write().clear();
        // The broker's error states the size, and every message of that size is rejected.
        let own_size = format!("message size {} ", publication.payload.len());
        if cause.kind() == ErrorKind::TooLarge && cause.to_string().contains(&own_size) {
            return Err(cause);
        }
        if (operation == Operation::Request || publication.sent.is_some()) && !unsent {
            return Err(TransportError::new(ErrorKind::Disconnected, operation)
                .with_detail("the broker closed the channel before confirming this message")
                .with_source(cause));
        }
        Ok(())
    }

    /// Like [`trial`](Self::trial), but tries again after declaring a missing exchange.
    async fn trial_or_declare(
        &self,
        operation: Operation,
        deadline: Instant,
        publication: &Publication,
    ) -> Result<Confirmation, TransportError> {
        match self.trial(operation, deadline, publication).await {
            Err(error) if error.kind() == ErrorKind::NotFound && !self.endpoint.scoped => {
                self.ensure_exchange(operation, deadline, publication.route.0).await?;
                self.trial(operation, deadline, publication).await
            }
            result => result,
        }
    }

    /// Publishes on a channel without other unconfirmed messages.
    async fn trial(
        &self,
        operation: Operation,
        deadline: Instant,
        publication: &Publication,
    ) -> Result<Confirmation, TransportError> {
        let _permit = self.publisher.trials.acquire().await.map_err(|_| closed_error(operation))?;
        let idle = self.publisher.idle_trial_channels.lock().pop();
        let channel = match idle.filter(|channel| channel.is_open()) {
            Some(channel) => channel,
            None => {
                let channel = self.publishing.channel(operation, deadline).await?;
                Arc::new(self.enable_confirms(channel, operation, deadline).await?)
            }
        };
        let confirmation = self
            .send(Arc::clone(&channel), operation, publication, &None)
            .await?
            .map_err(|error| self.status.convert(&error, operation))?;
        self.publisher.accept(&publication.route);
        self.publisher.idle_trial_channels.lock().push(channel);
        Ok(confirmation)
    }

    /// Checks that the account may publish on the route of `publication`, without delivering it.
    ///
    /// This sends an empty message with a deliberately wrong `user_id`. The broker checks
    /// permissions before `user_id`, so a `PRECONDITION_FAILED` error shows that the publish is
    /// permitted. The broker accepts the wrong `user_id` from an account with the `impersonator`
    /// tag, so the message is also set to expire at once.
    pub(crate) async fn check_permission(
        &self,
        operation: Operation,
        deadline: Instant,
        publication: Publication,
    ) -> Result<(), TransportError> {
        let _guard = self.publisher.lock_route(&publication.route).await;
        if self.publisher.accepted(&publication.route).is_some() {
            return Ok(());
        }
        let properties = BasicProperties::default()
            .with_user_id("mesh permission check".into())
            .with_expiration("0".into());
        let probe = Publication { properties, payload: Bytes::new(), ..publication };
        match self.trial(operation, deadline, &probe).await {
            Err(error) if error.kind() == ErrorKind::Broker => {
                self.publisher.accept(&probe.route);
                Ok(())
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => result.map(drop),
        }
    }

    async fn enable_confirms(
        &self,
        channel: Channel,
        operation: Operation,
        deadline: Instant,
    ) -> Result<Channel, TransportError> {
        let select = channel.confirm_select(ConfirmSelectOptions::default());
        self.call(operation, deadline, select).await?;
        Ok(channel)
    }

    /// Waits for a permit from the publish window, sends the message, notifies `sent` and waits for
    /// the confirm.
    async fn send(
        &self,
        channel: Arc<Channel>,
        operation: Operation,
        publication: &Publication,
        sent: &Option<Arc<Notify>>,
    ) -> Result<lapin::Result<Confirmation>, TransportError> {
        let Publisher { window, pipeline_window, runtime, .. } = &self.publisher;
        let window = if sent.is_some() { pipeline_window } else { window };
        let permit = Arc::clone(window).acquire_owned().await;
        let permit = permit.map_err(|_| closed_error(operation))?;
        let Publication { route: (exchange, key), properties, payload, mandatory, .. } =
            publication.clone();
        let watched = mandatory.then(|| properties.correlation_id().clone()).flatten();
        let returns = Arc::clone(&self.publisher.returns);
        let signal = sent.clone();
        let future = async move {
            let _permit = permit;
            if let Some(id) = &watched {
                returns.watch(id.as_str());
            }
            let options = BasicPublishOptions { mandatory, immediate: false };
            let exchange = exchange.as_str().into();
            let confirm = async {
                let confirm =
                    channel.basic_publish(exchange, key, options, &payload, properties).await?;
                signal.inspect(|sent| sent.notify_one());
                confirm.await
            };
            let confirm = confirm.await;
            let returned = watched.is_some_and(|id| returns.take(id.as_str()));
            Ok(match confirm?.is_nack() {
                _ if returned => Confirmation::Unroutable,
                true => Confirmation::Nack,
                false => Confirmation::Ack,
            })
        };
        if sent.is_some() {
            // The caller may send more before it awaits this, so a task returns the permit.
            return runtime.spawn(future).await.map_err(|_| closed_error(operation));
        }
        Ok(PendingConfirm { future: Some(Box::pin(future)), runtime }.await)
    }
}

/// A publish that continues in the background when dropped.
///
/// A cancelled message therefore counts against the window until it is confirmed. This also avoids
/// dropping lapin's `PublisherConfirm`, which lapin would retain for the life of the channel.
struct PendingConfirm<'a> {
    future: Option<BoxFuture<'static, lapin::Result<Confirmation>>>,
    runtime: &'a Handle,
}

impl Future for PendingConfirm<'_> {
    type Output = lapin::Result<Confirmation>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(future) = &mut self.future else { return Poll::Pending };
        let result = ready!(future.as_mut().poll(cx));
        self.future = None;
        Poll::Ready(result)
    }
}

impl Drop for PendingConfirm<'_> {
    fn drop(&mut self) {
        if let Some(future) = self.future.take() {
            self.runtime.spawn(future);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn trial_blocks_only_its_own_route() {
        let publisher = Publisher::new(1);
        let lock = |key: &str| {
            let route = (AmqpExchange::Events, key.into());
            publisher.lock_route(&route).now_or_never()
        };
        let stalled = lock("stalled").unwrap();
        assert!(lock("stalled").is_none());
        assert!(lock("healthy").is_some());
        drop(stalled);
        assert!(lock("stalled").is_some());
        assert_eq!(publisher.route_locks.lock().len(), 1);
    }
}
