//! Wraps the ports of a connection to inject faults and report operations to an optional observer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::stream::unfold;
use mesh_core::identity::Responder;
use mesh_core::message::Message;
use mesh_core::name::ConsumerName;
use mesh_core::port::{
    AckFloor, Administration, AppendAck, AppendOptions, Backlog, Calls, Capabilities, Clock,
    CloseReport, Connection, ConnectionState, ConnectionStates, ConsumeOptions, ConsumerState,
    Deliveries, Drift, ErrorKind, Incoming, LogAdministration, Operation, Position, PublishOptions,
    Requests, Resource, ServeOptions, StoredMessage, StreamSettings, StreamState, Streams,
    SubscribeOptions, SubscriberState, Subscription, Transport, TransportError,
};
use mesh_core::subject::{Filter, Subject};
use mesh_core::tool::ToolFailure;
use mesh_core::topology::{ConsumerRef, StreamName, Topology};

use super::incoming::{self, Context, Inbound};
use super::injector::{Faults, Link, Outage};
use super::plan::InjectionPoint;
use crate::trace::{self, EventLog, Observer, RequestOutcome, TraceKind};

/// The time after which a lost append fails, so that it is sent again as it would be on NATS.
const APPEND_LOSS_TIMEOUT: Duration = Duration::from_secs(2);

type Result<T> = std::result::Result<T, TransportError>;

impl Faults {
    /// Applies the plan to `connection`.
    #[must_use]
    pub fn wrap(&self, connection: Connection) -> Connection {
        self.attach(Arc::clone(connection.clock()), connection, None).0
    }

    /// Applies the plan to `connection` and records the connection's operations in `log`.
    ///
    /// Requests and replies get an extra header, `x-trace-request`, which correlates their log entries.
    #[must_use]
    pub fn wrap_logged(&self, connection: Connection, log: &EventLog) -> Connection {
        self.attach(Arc::clone(connection.clock()), connection, Some(Arc::new(log.clone()))).0
    }

    /// Returns a connection that has the same ports as `inner` and exposes `clock`.
    pub(crate) fn attach(
        &self,
        clock: Arc<dyn Clock>,
        inner: Connection,
        observer: Option<Arc<dyn Observer>>,
    ) -> (Connection, Arc<Link>) {
        let link = self.link(&inner);
        let context = Context { link: Arc::clone(&link), observer };
        let port = Arc::new(Port { context, inner, closed: AtomicBool::new(false) });
        let inner = &port.inner;
        let mut outer = Connection::new(inner.principal().clone(), clock, port.clone())
            .with_system(inner.system());
        if let Some(broker) = inner.broker() {
            outer = outer.with_broker(broker);
        }
        if let Some(store) = inner.dedup_store() {
            outer = outer.with_dedup_store(Arc::clone(store));
        }
        if inner.streams().is_ok() {
            outer = outer.with_streams(port.clone());
        }
        if inner.requests().is_ok() {
            outer = outer.with_requests(port.clone());
        }
        if inner.log().is_some() {
            outer = outer.with_log(port.clone());
        } else if inner.administration().is_ok() {
            outer = outer.with_administration(port.clone());
        }
        (outer, link)
    }
}

#[derive(Debug)]
struct Port {
    context: Context,
    inner: Connection,
    /// After `close`, calls bypass the faults so that the wrapped connection reports `Closed`.
    closed: AtomicBool,
}

impl Port {
    /// Runs `future` unless the connection is down.
    async fn forward<T>(
        &self,
        operation: Operation,
        subject: &str,
        future: impl Future<Output = Result<T>> + Send,
    ) -> Result<T> {
        if self.closed.load(Ordering::Acquire) {
            return future.await;
        }
        self.context.link.while_connected(operation, subject, future).await?
    }

    /// Opens a subscription and applies faults to it.
    async fn open<T: Inbound>(
        &self,
        subject: &str,
        future: impl Future<Output = Result<Incoming<T>>> + Send,
    ) -> Result<Incoming<T>> {
        self.context.transit().await;
        let result = self.forward(T::OPERATION, subject, future).await;
        let inner =
            result.inspect_err(|e| self.context.record(None, TraceKind::Failed(e.clone())))?;
        Ok(incoming::wrap(&self.context, inner))
    }

    /// Sends `message` with faults. `send` runs once per copy.
    ///
    /// If the message is dropped, returns `if_dropped`, or times out if that is `None`.
    async fn send<T: Send, F: Future<Output = Result<T>> + Send>(
        &self,
        (point, operation): (InjectionPoint, Operation),
        message: &Message,
        timeout: Duration,
        if_dropped: Option<T>,
        mut send: impl FnMut() -> F + Send,
    ) -> Result<T> {
        let link = &self.context.link;
        let subject = message.subject().as_str();
        let disconnected = || Err(link.error(operation).with_subject(subject));
        let sleep = |duration| link.while_connected(operation, subject, link.clock.sleep(duration));
        if self.closed.load(Ordering::Acquire) {
            return send().await;
        }

        // The way to the broker.
        self.context.transit().await;
        if link.downtime().is_some() {
            return disconnected();
        }
        if point == InjectionPoint::Append {
            self.context.record(Some(message), TraceKind::Appending);
        }
        let effects = link.inject(point, message.subject());
        if effects.disconnected {
            return disconnected();
        }
        if effects.crash {
            // The process dies between sending and receiving the confirmation.
            if point != InjectionPoint::Request {
                let _unconfirmed = send().await;
            }
            link.crash();
            return disconnected();
        }
        if !effects.delay.is_zero() {
            sleep(effects.delay).await?;
        }

        // The result is `None` if the caller receives no confirmation.
        let result = if effects.dropped {
            // The client's own validation still applies.
            let valid = message.check(self.inner.transport().capabilities().limits());
            valid.map_err(|error| TransportError::from_message_error(error, operation, subject))?;
            if_dropped
        } else {
            let first = link.while_connected(operation, subject, send()).await??;
            for _ in 0..effects.copies {
                let _repeated = link.while_connected(operation, subject, send()).await?;
            }
            (!effects.unconfirmed).then_some(first)
        };
        let Some(value) = result else {
            sleep(timeout).await?;
            let error = TransportError::new(ErrorKind::TimedOut, operation);
            return Err(error.with_subject(subject).with_detail("injected loss"));
        };
        // An outage during the return trip loses the confirmation.
        link.while_connected(operation, subject, self.context.transit()).await?;
        Ok(value)
    }
}

#[async_trait]
impl Transport for Port {
    fn capabilities(&self) -> &Capabilities {
        self.inner.transport().capabilities()
    }

    fn states(&self) -> ConnectionStates {
        let link = Arc::clone(&self.context.link);
        let inner = self.inner.transport().states();
        let states = States { link, inner, last: None, in_outage: false };
        ConnectionStates::new(unfold(states, |mut states| async move {
            Some((states.next().await?, states))
        }))
    }

    fn cutover(&self) -> Option<mesh_core::port::CutoverState> {
        self.inner.transport().cutover()
    }

    fn session(&self) -> u64 {
        self.inner.transport().session()
    }

    async fn publish(&self, message: Message, options: PublishOptions) -> Result<()> {
        let send = || self.inner.transport().publish(message.clone(), options.clone());
        let result = if options.check(&message).is_ok() {
            let point = (InjectionPoint::Publish, Operation::Publish);
            // With `require_receiver`, the publisher waits for a confirmation.
            let if_dropped = (!options.require_receiver).then_some(());
            self.send(point, &message, options.timeout, if_dropped, send).await
        } else {
            send().await
        };
        let kind = result.clone().map_or_else(TraceKind::Failed, |()| TraceKind::Published);
        self.context.record(Some(&message), kind);
        result
    }

    async fn subscribe(&self, filter: Filter, options: SubscribeOptions) -> Result<Subscription> {
        self.open(filter.as_str(), self.inner.transport().subscribe(filter.clone(), options)).await
    }

    async fn flush(&self, timeout: Duration) -> Result<()> {
        self.context.transit().await;
        self.forward(Operation::Flush, "", self.inner.transport().flush(timeout)).await
    }

    async fn close(&self, timeout: Duration) -> CloseReport {
        self.closed.store(true, Ordering::Release);
        self.inner.transport().close(timeout).await
    }
}

#[async_trait]
impl Streams for Port {
    async fn append(&self, message: Message, options: AppendOptions) -> Result<AppendAck> {
        let streams = self.inner.streams()?;
        let send = || streams.append(message.clone(), options.clone());
        let point = (InjectionPoint::Append, Operation::Append);
        let timeout = options.timeout.min(APPEND_LOSS_TIMEOUT);
        let result = self.send(point, &message, timeout, None, send).await;
        let kind = result.clone().map_or_else(TraceKind::Failed, TraceKind::Appended);
        self.context.record(Some(&message), kind);
        result
    }

    async fn consume(&self, consumer: ConsumerRef, options: ConsumeOptions) -> Result<Deliveries> {
        let name = consumer.to_string();
        self.open(&name, self.inner.streams()?.consume(consumer, options)).await
    }

    async fn backlog(&self, consumer: &ConsumerRef, timeout: Duration) -> Result<Backlog> {
        self.forward(Operation::Inspect, "", self.inner.streams()?.backlog(consumer, timeout)).await
    }

    fn subscriber_state(&self, consumer: &ConsumerRef) -> Option<SubscriberState> {
        self.inner.streams().ok()?.subscriber_state(consumer)
    }

    fn event_consumer(&self) -> Option<ConsumerName> {
        self.inner.streams().ok()?.event_consumer()
    }
}

#[async_trait]
impl Requests for Port {
    async fn request(
        &self,
        responder: Responder,
        mut message: Message,
        timeout: Duration,
    ) -> Result<Message> {
        let requests = self.inner.requests()?;
        if message.reply().is_some() {
            return requests.request(responder, message, timeout).await;
        }
        let id = self.context.link.next_request_id();
        if self.context.observer.is_some() {
            let mut headers = message.headers().clone();
            trace::set_request_id(&mut headers, id);
            message = message.with_headers(headers);
        }
        self.context.record(Some(&message), TraceKind::RequestSent { id });
        let outcome = RequestOutcome::Cancelled;
        let mut guard = RequestGuard { context: &self.context, message: &message, id, outcome };
        let send = || requests.request(responder.clone(), message.clone(), timeout);
        let point = (InjectionPoint::Request, Operation::Request);
        let result = self.send(point, &message, timeout, None, send).await;
        guard.outcome = match &result {
            Ok(reply) if trace::request_id(reply.headers()).is_some_and(|other| other != id) => {
                RequestOutcome::WrongReply
            }
            Ok(reply) => {
                RequestOutcome::Reply(ToolFailure::decode(reply.headers(), reply.payload()))
            }
            Err(error) => RequestOutcome::Failed(error.clone()),
        };
        result
    }

    async fn serve(&self, filter: Filter, options: ServeOptions) -> Result<Calls> {
        self.open(filter.as_str(), self.inner.requests()?.serve(filter.clone(), options)).await
    }

    async fn drain(&self, timeout: Duration) {
        if let Ok(requests) = self.inner.requests() {
            requests.drain(timeout).await;
        }
    }
}

/// Records the outcome of a request, even if its future is dropped.
struct RequestGuard<'a> {
    context: &'a Context,
    message: &'a Message,
    id: u64,
    outcome: RequestOutcome,
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        let kind = TraceKind::RequestCompleted { id: self.id, outcome: self.outcome.clone() };
        self.context.record(Some(self.message), kind);
    }
}

#[async_trait]
impl Administration for Port {
    async fn assert(&self, topology: &Topology) -> Result<Vec<Drift>> {
        self.forward(Operation::Assert, "", self.inner.administration()?.assert(topology)).await
    }

    async fn compare(&self, topology: &Topology) -> Result<Vec<Drift>> {
        self.forward(Operation::Assert, "", self.inner.administration()?.compare(topology)).await
    }

    async fn reconcile(&self, topology: &Topology, chosen: &[Drift]) -> Result<Vec<Drift>> {
        let future = self.inner.administration()?.reconcile(topology, chosen);
        self.forward(Operation::Assert, "", future).await
    }

    async fn list(&self) -> Result<Vec<Resource>> {
        self.forward(Operation::Inspect, "", self.inner.administration()?.list()).await
    }

    async fn inspect(&self, stream: StreamName) -> Result<Option<StreamState>> {
        let future = self.inner.administration()?.inspect(stream);
        self.forward(Operation::Inspect, stream.as_str(), future).await
    }

    async fn inspect_consumer(&self, consumer: &ConsumerRef) -> Result<Option<ConsumerState>> {
        let future = self.inner.administration()?.inspect_consumer(consumer);
        self.forward(Operation::Inspect, &consumer.to_string(), future).await
    }

    async fn retire(&self, consumer: &ConsumerRef) -> Result<bool> {
        let future = self.inner.administration()?.retire(consumer);
        self.forward(Operation::Retire, &consumer.to_string(), future).await
    }
}

#[async_trait]
impl LogAdministration for Port {
    async fn settings(&self, stream: StreamName) -> Result<Option<StreamSettings>> {
        let future = self.inner.require_log()?.settings(stream);
        self.forward(Operation::Inspect, stream.as_str(), future).await
    }

    async fn read(&self, stream: StreamName, position: Position) -> Result<Option<StoredMessage>> {
        let future = self.inner.require_log()?.read(stream, position);
        self.forward(Operation::Read, stream.as_str(), future).await
    }

    async fn set_paused(&self, consumer: &ConsumerRef, paused: bool) -> Result<()> {
        let future = self.inner.require_log()?.set_paused(consumer, paused);
        self.forward(Operation::Pause, &consumer.to_string(), future).await
    }

    async fn delete(&self, stream: StreamName, sequence: u64) -> Result<bool> {
        let future = self.inner.require_log()?.delete(stream, sequence);
        self.forward(Operation::Delete, stream.as_str(), future).await
    }

    async fn purge(
        &self,
        stream: StreamName,
        subject: Option<&Subject>,
        through: u64,
    ) -> Result<u64> {
        let future = self.inner.require_log()?.purge(stream, subject, through);
        self.forward(Operation::Purge, subject.map_or(stream.as_str(), Subject::as_str), future)
            .await
    }

    async fn subjects(&self, stream: StreamName) -> Result<BTreeMap<Subject, u64>> {
        let future = self.inner.require_log()?.subjects(stream);
        self.forward(Operation::Inspect, stream.as_str(), future).await
    }

    async fn evict(&self, consumer: &ConsumerRef, sequence: u64) -> Result<u64> {
        let future = self.inner.require_log()?.evict(consumer, sequence);
        self.forward(Operation::Settle, &consumer.to_string(), future).await
    }

    async fn ack_floors(&self, stream: StreamName) -> Result<Vec<AckFloor>> {
        let future = self.inner.require_log()?.ack_floors(stream);
        self.forward(Operation::Inspect, stream.as_str(), future).await
    }
}

/// Merges the states of the wrapped connection with the injected outages.
struct States {
    link: Arc<Link>,
    inner: ConnectionStates,
    /// The latest state of the wrapped connection, reported again after an outage.
    last: Option<ConnectionState>,
    in_outage: bool,
}

impl States {
    async fn next(&mut self) -> Option<ConnectionState> {
        loop {
            let Outage { number, crashed, .. } = self.link.outage();
            let downtime = self.link.downtime();
            match (std::mem::replace(&mut self.in_outage, downtime.is_some()), downtime) {
                (false, Some(_)) => {
                    return Some(ConnectionState::Disconnected(
                        self.link.error(Operation::Connect),
                    ));
                }
                (true, _) if crashed => return Some(ConnectionState::Closed),
                (true, None) if self.last.is_some() => return self.last.clone(),
                _ => {}
            }
            self.last = tokio::select! {
                biased;
                () = self.link.outage_after(number) => continue,
                () = self.link.sleep(downtime) => continue,
                state = self.inner.next() => state,
            };
            if !self.in_outage || matches!(self.last, Some(ConnectionState::Closed) | None) {
                return self.last.clone();
            }
        }
    }
}
