//! A user's handler, and one call of it.

use std::future::ready;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mesh_core::event::{EventPattern, PatternError};
use mesh_core::port::{Clock, Reason, timeout};
use mesh_core::subject::{Filter, Subject};
use mesh_core::text::Printable;
use mesh_core::topology::Topology;
use tracing::field::Empty;

use super::batch::Batcher;
use crate::event::{HandlerError, ReceivedEvent};
use crate::observe::{self, HandlerContext, Labels, Observer, operation_span};
use crate::subscribe_options::{Callback, Function, KeyFn, SubscribeOptions};

pub(crate) struct Handler {
    /// Identifies the handler in the store, in metrics and in health.
    pub(crate) name: Filter,
    pub(crate) pattern: EventPattern,
    pub(super) key_fn: Option<KeyFn>,
    kind: Kind,
    pub(super) labels: Labels,
    process_labels: Labels,
}

enum Kind {
    Event(Function<ReceivedEvent>),
    Batch(Function<Vec<ReceivedEvent>>, Batcher),
}

impl Handler {
    pub(crate) fn new(
        options: SubscribeOptions,
        callback: Callback,
        consumer: &Labels,
    ) -> Result<Self, PatternError> {
        let pattern = EventPattern::new(options.pattern.as_str())?;
        // Equivalent patterns, such as `shop.#` and `shop.>`, have the same name.
        let name = match pattern.filters() {
            [only] => only.clone(),
            _ => options.pattern,
        };
        let labels = consumer.destination(Topology::events(&name));
        let process_labels = labels.operation("process", "process");
        let kind = match callback {
            Callback::Event(function) => Kind::Event(function),
            Callback::Batch(function, limits) => Kind::Batch(function, Batcher::new(limits)),
        };
        Ok(Self { name, pattern, key_fn: options.key_fn, kind, labels, process_labels })
    }

    pub(super) fn batcher(&self) -> Option<&Batcher> {
        if let Kind::Batch(_, batcher) = &self.kind { Some(batcher) } else { None }
    }

    /// Returns the most events that one call takes.
    pub(crate) fn batch_size(&self) -> usize {
        self.batcher().map_or(1, |batcher| batcher.limits.size)
    }

    /// Returns a handler that always fails, so that an event without a handler is retried and
    /// dead-lettered like any other. No subscription can have its name.
    pub(super) fn missing(consumer: &Labels) -> Result<Self, PatternError> {
        let callback = Callback::Event(Box::new(|ReceivedEvent { module, name, .. }| {
            Box::pin(ready(Err(HandlerError::retry(format!("no handler for {module}.{name}")))))
        }));
        let name = Filter::new(">")?;
        Ok(Self { name: name.clone(), ..Self::new(name.into(), callback, consumer)? })
    }

    pub(super) fn report_interruption(&self, received: &ReceivedEvent, observer: &Observer) {
        if received.interrupted {
            observer.interrupted_events.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(
                consumer = %received.consumer.display_name(),
                handler = %self.name,
                event = %Printable(received.event.id().as_str()),
                "rerunning an interrupted handler"
            );
        }
    }

    /// Calls the handler in its span, for at most `limit`.
    pub(super) async fn call(
        &self,
        received: ReceivedEvent,
        limit: Duration,
        clock: &dyn Clock,
        observer: &Observer,
    ) -> Result<(), HandlerError> {
        let Kind::Event(function) = &self.kind else {
            return Box::pin(self.call_batch(vec![received], limit, clock, observer)).await;
        };
        let (span, context) = (self.span(&received, observer), context_of(&received));
        let call = async move {
            // `Observer::process` has made `context` current, with the trace of this run's span.
            let received = ReceivedEvent { context: HandlerContext::current(), ..received };
            self.limit(function(received), limit, clock, observer).await
        };
        observer.process(span, &self.process_labels, context, call).await
    }

    /// Like [`call`](Self::call). The events have different traces, so the span starts a new one.
    pub(super) async fn call_batch(
        &self,
        mut events: Vec<ReceivedEvent>,
        limit: Duration,
        clock: &dyn Clock,
        observer: &Observer,
    ) -> Result<(), HandlerError> {
        let Kind::Batch(function, _) = &self.kind else {
            return Err(HandlerError::retry("the handler takes no batches"));
        };
        let count = events.len();
        let span = operation_span!(
            "process",
            parent: None,
            kind: "consumer",
            observer,
            otel.name = format_args!("process {}", Topology::events(&self.name)),
            messaging.operation.type = "process",
            messaging.destination.template = %Topology::events(&self.name),
            messaging.batch.message_count = count,
        );
        for event in &mut events {
            let context = context_of(event);
            event.context = HandlerContext { trace: context.trace.sanitised(), ..context };
        }
        let call = async move { self.limit(function(events), limit, clock, observer).await };
        let result = observer.process(span, &self.process_labels, <_>::default(), call).await;
        if let Err(error) = &result
            && count > 1
            && !error.is_cancelled()
        {
            tracing::warn!(handler = %self.name, events = count, error = %Printable(&error.to_string()),
                "a batch has failed; running its events one at a time");
        }
        result
    }

    async fn limit(
        &self,
        run: BoxFuture<'static, Result<(), HandlerError>>,
        limit: Duration,
        clock: &dyn Clock,
        observer: &Observer,
    ) -> Result<(), HandlerError> {
        timeout(clock, limit, observer.wrap_handler(run)).await.unwrap_or_else(|| {
            observer.timed_out_handlers.fetch_add(1, Ordering::Relaxed);
            self.labels.increment(observe::TIMED_OUT);
            Err(HandlerError::retry(format!("the handler timed out after {limit:?}")))
        })
    }

    fn span(&self, received: &ReceivedEvent, observer: &Observer) -> tracing::Span {
        let ReceivedEvent { module, name, event, consumer, attempt, .. } = received;
        operation_span!(
            "process",
            parent: None,
            kind: "consumer",
            observer,
            otel.name = format_args!("process {}", Topology::events(format_args!("{module}.{name}"))),
            messaging.operation.type = "process",
            messaging.destination.name = %Topology::events(format_args!("{module}.{name}")),
            messaging.destination.template = %Topology::events(&self.name),
            messaging.consumer.group.name = %consumer,
            messaging.message.id = %Printable(event.id().as_str()),
            messaging.message.body.size = event.data().as_bytes().len(),
            mesh.attempt = *attempt,
            trace_id = Empty,
            span_id = Empty,
        )
    }
}

fn context_of(received: &ReceivedEvent) -> HandlerContext {
    HandlerContext {
        cause: Some(received.event.id().clone()),
        cause_name: Some((received.module.clone(), received.name.clone())),
        trace: received.event.trace().clone(),
    }
}

/// Returns whether `pattern` matches the name `<module>.<event>`.
pub(super) fn matches(pattern: &EventPattern, name: &Subject) -> bool {
    pattern.filters().iter().any(|filter| filter.matches(name))
}

/// The state of an event for one handler.
#[derive(Debug)]
pub(super) enum HandlerState {
    Processed,
    /// The handler has processed a different event with the same ID, and does not run for this one.
    Conflict,
    /// The handler failed and has attempts left.
    Retry {
        delay: Duration,
        error: String,
    },
    /// The handler will not run again.
    Failed(Reason),
}
