//! A user's handler, and one call of it.

use std::future::ready;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mesh_core::event::{EventPattern, PatternError};
use mesh_core::port::{Clock, Reason, timeout};
use mesh_core::subject::{Filter, Subject};
use mesh_core::text::Printable;
use mesh_core::topology::Topology;
use tracing::field::Empty;

use crate::event::{HandlerError, ReceivedEvent};
use crate::observe::{self, HandlerContext, Labels, Observer, operation_span};
use crate::subscribe_options::{Callback, KeyFn, SubscribeOptions};

pub(crate) struct Handler {
    /// Identifies the handler in the store, in metrics and in health.
    pub(crate) name: Filter,
    pub(crate) pattern: EventPattern,
    pub(super) key_fn: Option<KeyFn>,
    callback: Callback,
    pub(super) labels: Labels,
    process_labels: Labels,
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
        Ok(Self { name, pattern, key_fn: options.key_fn, callback, labels, process_labels })
    }

    /// Returns a handler that always fails, so that an event without a handler is retried and
    /// dead-lettered like any other. No subscription can have its name.
    pub(super) fn missing(consumer: &Labels) -> Result<Self, PatternError> {
        let callback: Callback = Box::new(|ReceivedEvent { module, name, .. }| {
            Box::pin(ready(Err(HandlerError::retry(format!("no handler for {module}.{name}")))))
        });
        let name = Filter::new(">")?;
        Ok(Self { name: name.clone(), ..Self::new(name.into(), callback, consumer)? })
    }

    /// Calls the handler in its span, for at most `limit`.
    pub(super) async fn call(
        &self,
        received: ReceivedEvent,
        limit: Duration,
        clock: &dyn Clock,
        observer: &Observer,
    ) -> Result<(), HandlerError> {
        let cause = received.event.id().clone();
        if received.interrupted {
            observer.interrupted_events.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(
                consumer = %received.consumer.display_name(),
                handler = %self.name,
                event = %Printable(cause.as_str()),
                "rerunning an interrupted handler"
            );
        }
        let span = self.span(&received, observer);
        let context = HandlerContext {
            cause: Some(cause),
            cause_name: Some((received.module.clone(), received.name.clone())),
            trace: received.event.trace().clone(),
        };
        let call = async move {
            // `Observer::process` has made `context` current, with the trace of this run's span.
            let received = ReceivedEvent { context: HandlerContext::current(), ..received };
            let run = observer.wrap_handler((self.callback)(received));
            timeout(clock, limit, run).await.unwrap_or_else(|| {
                observer.timed_out_handlers.fetch_add(1, Ordering::Relaxed);
                self.labels.increment(observe::TIMED_OUT);
                Err(HandlerError::retry(format!("the handler timed out after {limit:?}")))
            })
        };
        observer.process(span, &self.process_labels, context, call).await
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
