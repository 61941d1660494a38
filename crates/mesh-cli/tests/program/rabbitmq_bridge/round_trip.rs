//! Sends arbitrary messages into the mesh, where a module emits their data and headers again, and
//! compares the events and the resulting messages with `docs/reference/bridge.md`.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use mesh_tests::wait::block_until;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use serde_json::{Value, json};

use super::UNCONVERTED;
use super::fixture::{Fixture, Mesh};

const CASES: usize = 300;
const TRACE: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

/// Names that the mesh or the bridge gives a meaning, without their `x-`.
const RESERVED: [&str; 11] = [
    "source",
    "node",
    "event-id",
    "time",
    "dead-reason",
    "replay-id",
    "routing-key",
    "amqp-type",
    "amqp-user-id",
    "bridge-event",
    "bridge-user-id",
];

/// The third outgoing route would loop if an incoming event went back.
const ROUTES: &str = "
    to_mesh = [
        { take = 'json', for = 'relay', event = 'json' },
        { take = 'base64', for = 'relay', event = 'base64', body = 'base64' },
    ]
    to_rabbitmq = [
        { event = 'relay.json', to = { exchange = '', key = 'out' } },
        { event = 'relay.base64', to = { exchange = '', key = 'out' }, body = 'base64' },
        { event = 'shop.>', to = { exchange = 'json', key = 'loop' } },
    ]";

const RELAY: &str = r#"
import json, os, meshbus
relay = meshbus.Service("relay", emits=["json", "base64"], endpoints=os.environ["HTTP"])

@relay.on("shop.>")
async def handle(data: object, event: meshbus.Event):
    await relay.publish(event.name, data, headers=event.headers)
    print(json.dumps({"source": event.source, "headers": event.headers, "context": event.context, "data": data}))

relay.run()
"#;

#[derive(Debug)]
struct Case {
    format: &'static str,
    headers: BTreeMap<String, Value>,
    properties: BTreeMap<&'static str, Value>,
    body: Vec<u8>,
}

fn bytes() -> impl Strategy<Value = Value> {
    vec(any::<u8>(), 0..20).prop_map(|it| json!({ "$bytes": it }))
}

fn value(leaf: impl Strategy<Value = Value> + 'static) -> impl Strategy<Value = Value> {
    let scalar = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        "(?s).{0,20}".prop_map(Value::from),
        leaf,
    ];
    scalar.prop_recursive(3, 8, 3, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..3).prop_map(Value::from),
            btree_map("[a-z é\"]{0,5}", inner, 0..3).prop_map(Value::from_iter),
        ]
    })
}

fn case() -> impl Strategy<Value = Case> {
    let known = [&RESERVED[..], &["a", "A", "traceparent", "Nats-Msg-Id", "Content-Type"]].concat();
    let name = prop_oneof![
        6 => (select(&["", "x-", "X-"][..]), select(known)).prop_map(|(x, it)| format!("{x}{it}")),
        4 => "(?s).{0,12}",
        1 => "[a-z\\\\]{100,140}",
    ];
    let long = (5000..18_000_usize).prop_map(|len| json!("x".repeat(len)));
    let header = value(prop_oneof![4 => bytes(), 4 => Just(json!(TRACE)), 1 => long]);
    let texts = &["type", "correlation_id", "message_id", "app_id", "reply_to", "content_type"][..];
    let property = prop_oneof![
        6 => (select(texts), prop_oneof!["(?s).{0,20}".prop_map(Value::from), bytes()]),
        1 => any::<u8>().prop_map(|it| ("priority", json!(it))),
        1 => any::<u32>().prop_map(|it| ("timestamp", json!(it))),
        1 => select(vec![("user_id", json!("app")), ("expiration", json!("600000"))]),
    ];
    let body = prop_oneof![
        3 => value(Just(json!(0.5))).prop_map(|it| it.to_string().into_bytes()),
        1 => vec(any::<u8>(), 0..40),
    ];
    (select(&["json", "base64"][..]), btree_map(name, header, 0..7), vec(property, 0..5), body)
        .prop_map(|(format, headers, properties, body)| Case {
            format,
            headers,
            properties: properties.into_iter().collect(),
            body,
        })
}

/// Replaces the bytes in a value with their text.
fn without_bytes(value: &Value) -> Value {
    match value {
        Value::Object(it) if it.contains_key("$bytes") => {
            let bytes: Vec<u8> = serde_json::from_value(it["$bytes"].clone()).unwrap();
            let encoded = format!("base64:{}", BASE64_STANDARD.encode(&bytes));
            String::from_utf8(bytes).unwrap_or(encoded).into()
        }
        Value::Object(it) => it.iter().map(|(key, it)| (key.clone(), without_bytes(it))).collect(),
        Value::Array(it) => it.iter().map(without_bytes).collect(),
        other => other.clone(),
    }
}

fn text(value: &Value) -> String {
    match without_bytes(value) {
        Value::Null => String::new(),
        Value::String(text) => text,
        other => other.to_string(),
    }
}

fn property_text(value: &Value) -> String {
    let text = text(value);
    if text.contains('\0') { format!("base64:{}", BASE64_STANDARD.encode(text)) } else { text }
}

fn event_name(name: &str) -> String {
    let encode = |byte: u8| match byte {
        _ if byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte) => {
            char::from(byte).to_string()
        }
        _ => format!("%{byte:02x}"),
    };
    let name = String::from_iter(name.to_ascii_lowercase().bytes().map(encode));
    let name = name.strip_prefix("x-").unwrap_or(&name);
    if RESERVED.contains(&name) { format!("x-amqp-{name}") } else { format!("x-{name}") }
}

impl Case {
    fn has_trace(&self) -> bool {
        self.headers.get("traceparent").is_some_and(|it| *it == TRACE)
    }

    /// Returns the event's headers and data, or parts of the reasons that would be true.
    fn expected(&self, key: &str) -> Result<(Value, Value), Vec<&'static str>> {
        let mut reasons = Vec::new();
        let mut headers = BTreeMap::from([("x-routing-key".to_owned(), key.to_owned())]);
        for (name, value) in &self.properties {
            headers.insert(format!("x-amqp-{}", name.replace('_', "-")), property_text(value));
        }
        for (name, value) in &self.headers {
            let (is_trace, name, value) = (name == "traceparent", event_name(name), text(value));
            if name.len() > 128 || value.len() > 16 * 1024 {
                reasons.push("does not fit");
            }
            if !(is_trace && self.has_trace())
                && headers.insert(name, value.clone()).is_some_and(|other| other != value)
            {
                reasons.push("would both become");
            }
        }
        if headers.values().map(String::len).sum::<usize>() > 32 * 1024 {
            reasons.push("headers of");
        }
        let data = match (self.format, str::from_utf8(&self.body)) {
            ("base64", _) => Ok(json!(BASE64_STANDARD.encode(&self.body))),
            (_, Ok(text)) => serde_json::from_str(text).or(Err("not JSON")),
            (_, Err(_)) => Err("the body is not"),
        };
        reasons.extend(data.as_ref().err());
        if reasons.is_empty() { Ok((json!(headers), data.unwrap())) } else { Err(reasons) }
    }
}

fn by_key(items: impl Iterator<Item = Value>, pointer: &str) -> BTreeMap<String, Value> {
    items.map(|it| (it.pointer(pointer).unwrap().as_str().unwrap().to_owned(), it)).collect()
}

fn body_of(message: &Value) -> Vec<u8> {
    message["body"].as_str().unwrap().chars().map(|it| u8::try_from(it).unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn any_message_arrives_whole_or_is_kept_with_a_true_reason() {
    let mut runner = TestRunner::default();
    let cases =
        (0..CASES).map(|it| (it.to_string(), case().new_tree(&mut runner).unwrap().current()));
    let cases = Vec::from_iter(cases);
    let mut fixture = Fixture::shared(Mesh::Nats).await;
    for queue in ["json", "base64", "out"] {
        fixture.pika(&json!(["declare", queue, {}, queue, "#"]));
    }
    let _relay = fixture.module("relay", RELAY);
    let bridge = fixture.bridge(ROUTES).ready();
    for (key, case) in &cases {
        let mut properties = json!(case.properties);
        properties["headers"] = json!(case.headers);
        fixture.pika(&json!(["publish", case.format, key, { "$bytes": case.body }, properties]));
    }

    let count =
        |fixture: &mut Fixture, queue| fixture.pika(&json!(["depth", queue])).as_u64().unwrap();
    block_until(|| count(&mut fixture, "out") + count(&mut fixture, UNCONVERTED) >= CASES as u64);
    let [sent, kept] =
        [("out", "x-routing-key"), (UNCONVERTED, "x-bridge-key")].map(|(queue, key)| {
            let messages =
                (0..count(&mut fixture, queue)).map(|_| fixture.pika(&json!(["get", queue])));
            by_key(messages, &format!("/properties/headers/{key}"))
        });
    block_until(|| fixture.read("relay").matches('\n').count() >= sent.len());
    let events = fixture.read("relay");
    let events = events.lines().map(|line| serde_json::from_str(line).unwrap());
    let events = by_key(events, "/headers/x-routing-key");
    assert!(sent.len().min(kept.len()) > CASES / 10, "{} of {CASES} are kept", kept.len());
    bridge.wait_for_count("all", "skipped", sent.len());

    for (key, case) in &cases {
        match case.expected(key) {
            Ok((mut headers, data)) => {
                assert!(!kept.contains_key(key), "{case:?}: {}", kept[key]);
                let (event, message) = (&events[key], &sent[key]);
                let trace = case.has_trace().then_some(TRACE);
                let mut out = message["properties"]["headers"].as_object().unwrap().clone();
                assert_eq!(json!(out.remove("traceparent")), json!(trace), "{case:?}");
                for name in ["x-bridge-id", "x-bridge-digest", "x-causation-id"] {
                    out.remove(name).unwrap();
                }
                assert_eq!(json!(out), headers, "{case:?}");
                headers["x-bridge-event"] = json!(format!("shop.{}", case.format));
                assert_eq!((&event["headers"], &event["data"]), (&headers, &data), "{case:?}");
                assert_eq!(event["context"]["traceparent"], json!(trace), "{case:?}");
                assert_eq!(event["source"], "shop");
                if case.format == "json" {
                    assert_eq!(serde_json::from_slice::<Value>(&body_of(message)).unwrap(), data);
                } else {
                    assert_eq!(body_of(message), case.body);
                }
            }
            Err(reasons) => {
                let message = kept.get(key).unwrap_or_else(|| panic!("{case:?}: {reasons:?}"));
                let headers = &message["properties"]["headers"];
                let reason = headers["x-bridge-reason"].as_str().unwrap();
                assert!(reasons.iter().any(|it| reason.contains(it)), "{case:?}: {reason}");
                assert_eq!(body_of(message), case.body);
                for (name, value) in case.headers.iter().filter(|(it, _)| *it != "x-bridge-user-id")
                {
                    let kept = &headers[name.replace('\0', "%00")];
                    assert_eq!(without_bytes(kept), without_bytes(value), "{name}");
                }
                for (name, value) in &case.properties {
                    let moved = headers.get(format!("x-bridge-{}", name.replace('_', "-")));
                    assert_eq!(
                        text(moved.unwrap_or(&message["properties"][name])),
                        property_text(value)
                    );
                }
            }
        }
    }
}
