//! Trace context propagation.

use mesh_core::event::TraceContext;
use mesh_core::message::{HeaderName, HeaderValue};
use tracing::Span;

use super::*;
use crate::Propagator;

const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
const STATE: &str = "rojo=00f067aa0ba902b7,congo=t61rcWkgMzE";
const BAGGAGE: &str = "tenant=a%20b;ttl=1";

fn trace() -> TraceContext {
    TraceContext::read([("traceparent", PARENT), ("tracestate", STATE), ("baggage", BAGGAGE)])
}

fn event_with_trace(trace: TraceContext) -> OutgoingEvent {
    OutgoingEvent::new(event_name("sent")).trace_context(trace)
}

/// Starts a fixture in which `audit` handles `mail.sent` by publishing `seen` and calling
/// `mail.send`. That tool publishes `lost`.
async fn start(propagator: Option<Arc<dyn Propagator>>) -> Fixture {
    let fixture = Fixture::new().await;
    let mut audit = Broker::builder(fixture.connect("audit")).consumes([filter("mail.>")]);
    if let Some(propagator) = propagator {
        audit = audit.propagator(propagator);
    }
    let audit = audit.build().unwrap();
    let mail = fixture.mail.clone();
    // The handler's clone keeps the broker alive.
    let sender = audit.clone();
    let handler = move |event: ReceivedEvent| {
        let audit = sender.clone();
        async move {
            audit.publish("seen", &()).await?;
            // On another task, the context has to be explicit.
            let send = ToolRequest::try_from("mail.send")?.context(event.context);
            let call = async move { audit.request::<_, _, bool>(send, &()).await.map(drop) };
            Ok(tokio::spawn(call).await??)
        }
    };
    audit.subscribe("mail.sent", handler).await.unwrap();
    let send = move |_| {
        let mail = mail.clone();
        async move { Ok(mail.publish("lost", &()).await.is_ok()) }
    };
    fixture.mail.handle("send", send).await.unwrap();
    fixture
}

async fn trace_of(fixture: &Fixture, event: &str) -> TraceContext {
    let message = fixture.last(StreamName::Events, &format!("mesh.events.{event}")).await;
    TraceContext::read(message.headers().iter())
}

async fn expect_continued(fixture: &Fixture, event: &str) {
    assert_eq!(trace_of(fixture, event).await, trace());
}

fn with_headers(message: Message, headers: &[(&'static str, &str)]) -> Message {
    headers.iter().fold(message, |message, (name, value)| {
        let value = HeaderValue::new((*value).to_owned()).unwrap();
        message.with_header(HeaderName::new(*name).unwrap(), value)
    })
}

#[tokio::test]
async fn without_a_tracer_each_message_carries_the_trace_unchanged() {
    let fixture = start(None).await;
    fixture.mail.publish(event_with_trace(trace()), &()).await.unwrap();
    for event in ["mail.sent", "audit.seen", "mail.lost"] {
        expect_continued(&fixture, event).await;
    }
    fixture.publish(()).await;
    assert!(trace_of(&fixture, "mail.lost").await.is_empty(), "no trace is started");
}

#[tokio::test]
async fn invalid_trace_headers_are_dropped_and_the_event_is_handled() {
    let fixture = start(None).await;
    let upper = PARENT.to_uppercase();
    let zero = PARENT.replace("00f067aa0ba902b7", &"0".repeat(16));
    let long = format!("k={}", "v".repeat(9000));
    let cases: [&[(&str, &str)]; 6] = [
        &[("traceparent", "00-0-0-00"), ("tracestate", STATE)],
        &[("traceparent", &upper)],
        &[("traceparent", &zero)],
        &[("tracestate", STATE), ("baggage", "no pair")],
        &[("baggage", &long)],
        &[("traceparent", PARENT), ("tracestate", "a=b=c")],
    ];
    for (count, headers) in (1..).zip(cases) {
        fixture.append(with_headers(fixture.event("mail", &format!("e{count}")), headers)).await;
        let sent = trace_of(&fixture, "audit.seen").await;
        assert_eq!(fixture.stored_events().await, 3 * count);
        assert_eq!(sent.traceparent.is_some(), headers[0].1 == PARENT, "{headers:?}");
        assert_eq!((sent.tracestate, sent.baggage), (None, None));
    }
    let invalid = [("traceparent", "x"), ("tracestate", "é"), ("baggage", " a=b\t")];
    let received = TraceContext::read(invalid).sanitised();
    fixture.mail.publish(event_with_trace(received), &()).await.unwrap();
    assert_eq!(trace_of(&fixture, "mail.sent").await, TraceContext::read([("baggage", "a=b")]));
}

#[tokio::test]
async fn callers_own_invalid_trace_fails_a_publish_or_a_request() {
    let fixture = start(None).await;
    let audit = fixture.audit().build().unwrap();
    for (name, value) in
        [("traceparent", "x"), ("tracestate", STATE), ("baggage", "tenant=acme,user=Ann Lee")]
    {
        let trace = TraceContext::read([(name, value)]);
        let context = crate::HandlerContext { trace: trace.clone(), ..Default::default() };
        let event = OutgoingEvent::try_from("sent").unwrap();
        for event in [event.clone().trace_context(trace.clone()), event.context(context.clone())] {
            let error = fixture.mail.publish(event, &()).await.unwrap_err();
            assert!(error.to_string().starts_with(name), "{error}");
        }
        let request = ToolRequest::try_from("mail.send").unwrap();
        for request in [request.clone().trace_context(trace), request.context(context)] {
            let error = audit.request::<_, _, bool>(request, &()).await.unwrap_err();
            assert!(error.to_string().starts_with(name), "{error}");
        }
    }
    assert_eq!(fixture.stored_events().await, 0);
}

#[tokio::test]
async fn request_carries_an_explicit_trace_and_survives_an_invalid_one() {
    let fixture = start(None).await;
    let request = ToolRequest::new(module_name("mail"), tool_name("send")).trace_context(trace());
    let audit = fixture.audit().build().unwrap();
    assert!(audit.request::<_, _, bool>(request, &()).await.unwrap());
    expect_continued(&fixture, "mail.lost").await;
    let invalid = with_headers(Message::new(tool("mail", "send"), "0"), &[("traceparent", "00-x")]);
    assert_eq!(fixture.raw_request(invalid).await.unwrap().payload(), "true");
    assert!(trace_of(&fixture, "mail.lost").await.is_empty());
}

/// Records each extracted `tracestate` and injects a fixed context. Panics if it has no context.
struct FixedPropagator(Option<TraceContext>, Recorder);

impl Propagator for FixedPropagator {
    fn extract(&self, trace: &TraceContext, _: &Span) {
        assert!(self.0.is_some(), "injected panic");
        self.1.push(trace.tracestate.clone().unwrap());
    }

    fn inject(&self, _: &Span) -> TraceContext {
        self.0.clone().expect("injected panic")
    }
}

#[tokio::test]
async fn propagators_context_takes_precedence_and_keeps_the_baggage() {
    let own = ("traceparent", "00-0000000000000000000000000000000a-000000000000000b-00");
    let extracted = Recorder::default();
    let propagator = FixedPropagator(Some(TraceContext::read([own])), extracted.clone());
    let fixture = start(Some(Arc::new(propagator))).await;
    fixture.mail.publish(event_with_trace(trace()), &()).await.unwrap();
    let expected = TraceContext::read([own, ("baggage", BAGGAGE)]);
    assert_eq!(trace_of(&fixture, "audit.seen").await, expected);
    assert_eq!(extracted.read(), [STATE]);
}

#[tokio::test]
async fn sdk_propagates_if_the_propagator_is_empty_or_panics() {
    for context in [Some(TraceContext::default()), None] {
        let fixture = start(Some(Arc::new(FixedPropagator(context, Recorder::default())))).await;
        fixture.mail.publish(event_with_trace(trace()), &()).await.unwrap();
        expect_continued(&fixture, "audit.seen").await;
    }
}
