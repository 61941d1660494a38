//! With an OpenTelemetry tracer, the work of two modules forms one trace.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::event::TraceContext;
use mesh_sdk::{Broker, HandlerError, Propagator, ReceivedEvent};
use mesh_tests::amqp::TIMEOUT;
use mesh_tests::wait::wait;
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{Status, TracerProvider as _};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{InMemorySpanExporterBuilder, SdkTracerProvider, SpanData};
use tracing::{Instrument as _, Span};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::SubscriberExt as _;

use crate::sdk::backend::{Backend, Kind};

struct OpenTelemetry(TraceContextPropagator);

impl Propagator for OpenTelemetry {
    fn extract(&self, trace: &TraceContext, span: &Span) {
        let carrier = trace.headers().map(|(name, value)| (name.to_owned(), value.to_owned()));
        // This fails if the span is disabled.
        let _ = span.set_parent(self.0.extract(&carrier.collect::<HashMap<_, _>>()));
    }

    fn inject(&self, span: &Span) -> TraceContext {
        let mut carrier = HashMap::<String, String>::new();
        self.0.inject_context(&span.context(), &mut carrier);
        TraceContext::read(carrier.iter().map(|(name, value)| (&**name, &**value)))
    }
}

async fn traced_broker(backend: &Backend, module: &str) -> Broker {
    let propagator = Arc::new(OpenTelemetry(TraceContextPropagator::new()));
    backend.builder(module).await.propagator(propagator).build().unwrap()
}

/// Publishes an event whose handler fails once and then calls a tool, which publishes another.
async fn place_order() {
    let backend = Backend::start(Kind::Memory).await;
    let mail = traced_broker(&backend, "mail").await;
    let audit = traced_broker(&backend, "audit").await;
    let publisher = mail.clone();
    let send = move |_| {
        let mail = publisher.clone();
        async move { Ok(mail.publish("answered", &1).await.is_ok()) }
    };
    mail.handle("send", send).await.unwrap();
    let (sender, mut replies) = tokio::sync::mpsc::unbounded_channel();
    let caller = audit.clone();
    let handler = move |event: ReceivedEvent| {
        let audit = caller.clone();
        let sender = sender.clone();
        async move {
            if event.attempt == 1 {
                return Err(HandlerError::retry_after("not yet", Duration::from_millis(1)));
            }
            let reply: bool = audit.request(("mail", "send"), &()).await?;
            Ok(sender.send(reply)?)
        }
    };
    audit.subscribe("mail.sent", handler).await.unwrap();
    mail.publish("sent", "bob").instrument(tracing::info_span!("order")).await.unwrap();
    assert_eq!(wait(replies.recv()).await, Some(true));
    for broker in [audit, mail] {
        broker.close(TIMEOUT).await;
    }
}

#[tokio::test]
async fn spans_of_two_modules_form_one_trace() {
    let exporter = InMemorySpanExporterBuilder::new().build();
    let provider = SdkTracerProvider::builder().with_simple_exporter(exporter.clone()).build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    // While a process has one dispatcher, any thread that reaches a callsite first can disable it for
    // all. This one enables no level, so that no callsite is reached until there are two.
    let _first = tracing::Dispatch::new(tracing_subscriber::registry().with(LevelFilter::OFF));
    let _guard = tracing::subscriber::set_default(tracing_subscriber::registry().with(layer));
    place_order().await;
    provider.force_flush().unwrap();

    let mut spans = exporter.get_finished_spans().unwrap();
    let trace = spans.iter().find(|span| span.name == "order").unwrap().span_context.trace_id();
    spans.retain(|span| span.span_context.trace_id() == trace);
    let describe = |span: &SpanData| {
        let parent = spans.iter().find(|other| other.span_context.span_id() == span.parent_span_id);
        let parent = parent.map_or("-", |parent| &*parent.name);
        let status = if matches!(span.status, Status::Error { .. }) { ", failed" } else { "" };
        format!("{} ({:?}{status}) in {parent}", span.name, span.span_kind)
    };
    let mut lines: Vec<_> = spans.iter().map(describe).collect();
    lines.sort();
    let expected = [
        "handle mesh.tools.mail.send (Server) in request mesh.tools.mail.send",
        "order (Internal) in -",
        "process mesh.events.mail.sent (Consumer) in publish mesh.events.mail.sent",
        "process mesh.events.mail.sent (Consumer, failed) in publish mesh.events.mail.sent",
        "publish mesh.events.mail.answered (Producer) in handle mesh.tools.mail.send",
        "publish mesh.events.mail.sent (Producer) in order",
        "request mesh.tools.mail.send (Client) in process mesh.events.mail.sent",
    ];
    assert_eq!(lines, expected);
}
