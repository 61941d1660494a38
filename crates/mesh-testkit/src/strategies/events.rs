use mesh_core::event::{Event, EventId, ExtraHeaders, TraceContext};
use proptest::prelude::*;
use proptest::sample::select;

use super::{header_name, header_value, json_text, module_name, node_name, text, timestamp};

/// Generates event IDs: UUIDv7 as the SDK creates them, or arbitrary printable text from other
/// publishers.
pub fn event_id() -> impl Strategy<Value = EventId> {
    let uuid_v7 = (timestamp(), any::<[u8; 10]>()).prop_map(|(time, bits)| EventId::v7(time, bits));
    let arbitrary = header_value().prop_filter_map("empty", |text| EventId::new(text).ok());
    prop_oneof![2 => uuid_v7, 1 => arbitrary]
}

/// Generates valid trace contexts with any combination of fields.
fn trace_context() -> impl Strategy<Value = TraceContext> {
    let well_formed = any::<u128>().prop_map(|id| format!("00-{id:032x}-{:016x}-01", id as u64));
    let parent = prop_oneof![well_formed, header_value().prop_map(|value| value.to_string())];
    let state = header_value().prop_map(|value| value.to_string());
    let baggage = header_value().prop_map(|value| value.to_string());
    let parts = (prop::option::of(parent), prop::option::of(state), prop::option::of(baggage));
    parts.prop_map(|(traceparent, tracestate, baggage)| {
        let mut trace = TraceContext::default();
        (trace.traceparent, trace.tracestate) = (traceparent, tracestate);
        trace.baggage = baggage;
        trace
    })
}

/// Generates up to four application headers, possibly with repeated names. `x-` headers have
/// arbitrary values; other headers have values that need no encoding.
fn extra_headers() -> impl Strategy<Value = ExtraHeaders> {
    let names = select(&["x-tenant", "X-Tenant", "x-a%", "x-time-zone"][..]);
    let encoded = (names.prop_map(str::to_owned), text(0..=12));
    let plain = (header_name(), header_value())
        .prop_map(|(name, value)| (name.to_string(), value.to_string()));
    let headers = prop::collection::vec(prop_oneof![encoded, plain], 0..=4);
    headers.prop_map(|headers| {
        let mut extra = ExtraHeaders::default();
        for (name, text) in headers {
            // Skip names that are reserved for event metadata or are not HTTP tokens.
            let _ = extra.insert(&name, &text);
        }
        extra
    })
}

/// Generates events with any combination of optional fields.
pub fn event() -> impl Strategy<Value = Event> {
    let required = (event_id(), module_name(), node_name(), timestamp(), json_text());
    let cause = prop::option::of(event_id());
    let schema = prop::option::of(text(0..=12));
    let optional = (cause, schema, trace_context(), extra_headers());
    (required, optional).prop_filter_map("always valid", |(required, optional)| {
        let (id, source, node, time, data) = required;
        let (cause, schema, trace, extra) = optional;
        let mut event = Event::new(id, source, node, time, data).with_extra(extra);
        if let Some(cause) = cause {
            event = event.with_causation(cause);
        }
        if let Some(schema) = schema {
            event = event.with_schema(schema);
        }
        event.with_trace(trace).ok()
    })
}
