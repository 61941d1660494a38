//! Selects the broker for each operation.

use std::future::ready;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mesh_core::cutover::QueueAccess;
use mesh_core::identity::Responder;
use mesh_core::message::Message;
use mesh_core::name::ConsumerName;
use mesh_core::port::{
    AppendAck, AppendOptions, Backlog, Calls, Capabilities, Capability, CloseReport,
    ConnectionState, ConnectionStates, ConsumeOptions, CutoverState, Deliveries, ErrorKind,
    Incoming, Operation, PendingPublish, PublishOptions, Requests, ServeOptions, Streams,
    SubscribeOptions, SubscriberState, Subscription, Transport, TransportError,
};
use mesh_core::subject::Filter;
use mesh_core::topology::{ConsumerRef, MeshSubject, StreamName};

use super::append::Append;
use super::events::Events;
use super::merge::{History, merge};
use super::{Route, Shared, Side};

type Result<T> = std::result::Result<T, TransportError>;

#[derive(Debug)]
pub(super) struct Ports(pub(super) Arc<Shared>);

impl Ports {
    /// Returns a function that gives the remainder of `timeout`, which starts now.
    fn countdown(&self, timeout: Duration) -> impl Fn() -> Duration + Send + Sync {
        let clock = self.0.clock();
        let start = clock.monotonic();
        move || timeout.saturating_sub(clock.monotonic().saturating_sub(start))
    }
}

fn failed_with<T>(result: &Result<T>, kind: ErrorKind) -> bool {
    result.as_ref().is_err_and(|error| error.kind() == kind)
}

/// Waits for a state whose `Debug` text differs from `last`. Returns `None` once the connection has
/// been closed or dropped.
async fn next_state(shared: &Weak<Shared>, last: &str) -> Option<ConnectionState> {
    loop {
        let open = shared.upgrade()?;
        let changed = Arc::clone(&open.changed).notified_owned();
        let states = |side: Arc<Side>| side.connection.transport().states();
        let mut streams = Vec::from_iter(open.route().sides().into_iter().map(states));
        // Each stream starts with its current state. After that, it yields only changes.
        for stream in &mut streams {
            stream.next().await?;
        }
        let state = open.connection_state();
        drop(open);
        if format!("{state:?}") != last {
            return Some(state);
        }
        let mut changes = stream::select_all(streams);
        tokio::select! {
            biased;
            () = changed => {}
            change = changes.next() => drop(change?),
        }
    }
}

#[async_trait]
impl Transport for Ports {
    fn capabilities(&self) -> &Capabilities {
        &self.0.capabilities
    }

    fn states(&self) -> ConnectionStates {
        // Like an adapter's stream of states, this one does not keep the connection open.
        let next = |(shared, last): (Weak<Shared>, String)| async move {
            let state = next_state(&shared, &last).await?;
            let text = format!("{state:?}");
            Some((state, (shared, text)))
        };
        ConnectionStates::new(stream::unfold((Arc::downgrade(&self.0), String::new()), next))
    }

    fn session(&self) -> u64 {
        self.0.source.connection.transport().session()
    }

    fn is_clustered(&self) -> bool {
        self.0.route().sides().iter().any(|side| side.connection.transport().is_clustered())
    }

    fn cutover(&self) -> Option<CutoverState> {
        let sides = self.0.route().sides();
        let error = {
            let state = self.0.state.lock();
            state.error.clone().or_else(|| state.request_error.clone())
        };
        Some(CutoverState {
            source: sides.iter().find(|side| side.is_source()).map(|side| side.state()),
            target: sides.iter().find(|side| !side.is_source()).map(|side| side.state()),
            publishes_to_target: !self.0.in_use().is_source(),
            error,
        })
    }

    async fn publish(&self, message: Message, options: PublishOptions) -> Result<()> {
        let route = self.0.route();
        let remaining = self.countdown(options.timeout);
        let publish = async |side: Arc<Side>| {
            let _guard = side.operations.begin();
            let options = PublishOptions { timeout: remaining(), ..options };
            side.connection.transport().publish(message.clone(), options).await
        };
        let is_heartbeat =
            matches!(MeshSubject::parse(message.subject()), Ok(MeshSubject::Alive { .. }));
        if is_heartbeat {
            // One success is enough.
            let connected = route.sides().into_iter().filter(|side| !side.is_disconnected());
            let results = join_all(Vec::from_iter(connected.map(&publish))).await;
            if let Some(result) = results.into_iter().reduce(Result::or) {
                return result;
            }
        }
        let result = publish(self.0.in_use()).await;
        match route {
            // The source may have been fenced before this process has seen the marker.
            Route::Both { target, .. } if failed_with(&result, ErrorKind::Denied) => {
                publish(target).await
            }
            _ => result,
        }
    }

    async fn publish_pipelined(
        &self,
        message: Message,
        options: PublishOptions,
    ) -> Result<PendingPublish> {
        let (Route::Source(side) | Route::Target(side)) = self.0.route() else {
            // The outcome on one broker decides whether the other is tried.
            self.publish(message, PublishOptions { confirm: true, ..options }).await?;
            return Ok(Box::pin(ready(Ok(()))));
        };
        let guard = side.operations.begin_owned();
        let pending = side.connection.transport().publish_pipelined(message, options).await?;
        Ok(Box::pin(async move {
            let _guard = guard;
            pending.await
        }))
    }

    async fn subscribe(&self, filter: Filter, options: SubscribeOptions) -> Result<Subscription> {
        merge(&self.0, Operation::Subscribe, None, move |side, _| {
            let filter = filter.clone();
            let options = options.clone();
            async move { side.connection.transport().subscribe(filter, options).await }
        })
        .await
    }

    async fn flush(&self, timeout: Duration) -> Result<()> {
        let in_use = self.0.in_use();
        let mut sides = self.0.route().sides();
        sides.retain(|side| Arc::ptr_eq(side, &in_use) || !side.is_disconnected());
        let flushes = sides.iter().map(|side| side.connection.transport().flush(timeout));
        join_all(flushes).await.into_iter().collect()
    }

    async fn close(&self, timeout: Duration) -> CloseReport {
        let sides = self.0.update(|state| {
            state.closed = true;
            [state.route.sides(), state.removed.clone()].concat()
        });
        let mut total = CloseReport::default();
        let closes = sides.iter().map(|side| side.connection.transport().close(timeout));
        for report in join_all(closes).await {
            total.flushed += report.flushed;
            total.released += report.released;
            total.lost += report.lost;
        }
        total
    }
}

#[async_trait]
impl Streams for Ports {
    async fn append(&self, message: Message, options: AppendOptions) -> Result<AppendAck> {
        let started = self.0.clock().monotonic();
        Append { shared: &self.0, message, options, started }.run().await
    }

    async fn consume(&self, consumer: ConsumerRef, options: ConsumeOptions) -> Result<Deliveries> {
        let is_ordered = options.config.is_some_and(|config| config.ordered);
        let events = (consumer.stream == StreamName::Events)
            .then(|| Events::new(&self.0, consumer.clone(), is_ordered));
        merge(&self.0, Operation::Consume, events.clone(), move |side, history| {
            let events = events.clone();
            let consumer = consumer.clone();
            let mut options = options.clone();
            options.isolate_redeliveries &= history == History::NeverOpened;
            async move {
                let opened = side.connection.streams()?.consume(consumer, options).await;
                let deliveries = match events {
                    Some(events) => events.guard(side.kind, opened)?,
                    None => opened?,
                };
                // A removed broker stays connected until its deliveries are settled.
                let guarded = deliveries.map_ok(move |delivery| {
                    delivery
                        .with_guard((side.in_flight.begin_owned(), side.unsettled.begin_owned()))
                });
                Ok(Incoming::new(guarded))
            }
        })
        .await
    }

    async fn backlog(&self, consumer: &ConsumerRef, timeout: Duration) -> Result<Backlog> {
        self.0.in_use().backlog(consumer, timeout).await
    }

    fn subscriber_state(&self, consumer: &ConsumerRef) -> Option<SubscriberState> {
        let events = self.0.state.lock().events.upgrade().filter(|it| it.consumer == *consumer);
        let in_use = self.0.in_use().connection.streams().ok()?.subscriber_state(consumer);
        let Some(events) = events.filter(|_| self.0.may_be_fenced()) else { return in_use };

        // The process may be waiting for its turn on the broker in use.
        let on_target = self.0.target().and_then(|target| target.subscriber_state(consumer));
        let waiting = SubscriberState {
            ordered: events.gate.is_some(),
            standby: on_target.is_some_and(|state| state.standby),
            ..SubscriberState::default()
        };
        let mut state = in_use.unwrap_or(waiting);
        state.error = events.error().or(state.error);
        // Until the fence, the election on the source decides which process is active.
        if self.0.queue_access() == QueueAccess::Allowed
            && let Some(source) = self.0.source.subscriber_state(consumer)
        {
            state.standby = source.standby;
            state.full |= source.full;
        }
        Some(state)
    }

    fn event_consumer(&self) -> Option<ConsumerName> {
        self.0.in_use().connection.streams().ok()?.event_consumer()
    }
}

#[async_trait]
impl Requests for Ports {
    async fn request(
        &self,
        responder: Responder,
        message: Message,
        timeout: Duration,
    ) -> Result<Message> {
        let remaining = self.countdown(timeout);
        let request = async |side: Arc<Side>| {
            let _guard = side.operations.begin();
            side.connection
                .requests()?
                .request(responder.clone(), message.clone(), remaining())
                .await
        };
        let (preferred, other) = match self.0.route() {
            Route::Source(side) | Route::Target(side) => return request(side).await,
            Route::Both { source, target } if self.0.calls_on_target() => (target, source),
            Route::Both { source, target } => (source, target),
        };
        if preferred.is_disconnected() && !other.is_disconnected() {
            return request(other).await;
        }
        let result = request(preferred).await;
        // After any other error, the call may have run. A broker that is down would only hide the
        // error of the preferred one.
        if failed_with(&result, ErrorKind::NoResponders) && !other.is_disconnected() {
            return request(other).await;
        }
        result
    }

    async fn serve(&self, filter: Filter, options: ServeOptions) -> Result<Calls> {
        let clock = Arc::clone(self.0.source.connection.clock());
        merge(&self.0, Operation::Serve, None, move |side, _| {
            let filter = filter.clone();
            let options = options.clone();
            let clock = Arc::clone(&clock);
            async move {
                let calls = side.connection.requests()?.serve(filter, options).await?;
                let is_scoped = side.has(Capability::ScopedReplies);
                let served = side.tools.begin_owned();
                Ok(Incoming::new(calls.map_ok(move |mut call| {
                    // The closure owns the guard, so the tool counts until the subscription ends.
                    let _ = &served;
                    // The monotonic time of each connection has its own origin.
                    if let Some(time) = call.received_at() {
                        let age = side.connection.clock().monotonic().saturating_sub(time);
                        call = call.with_received_at(clock.monotonic().saturating_sub(age));
                    }
                    call.with_scoped_reply(is_scoped).with_guard(side.operations.begin_owned())
                })))
            }
        })
        .await
    }

    async fn drain(&self, timeout: Duration) {
        let sides = self.0.route().sides();
        let ports = sides.iter().filter_map(|side| side.connection.requests().ok());
        join_all(ports.map(|requests| requests.drain(timeout))).await;
    }
}
