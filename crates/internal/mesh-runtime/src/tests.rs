//! Plays the client against an in-memory broker, on tokio's paused clock.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::event::TraceContext;
use mesh_core::tool::ToolFailure;
use mesh_manifest::{Mesh, ModuleManifest};
use mesh_sdk::{Broker, OutgoingEvent, RequestError};
use mesh_transport_mem::InMemoryMesh;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, DuplexStream, Lines, duplex};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::peer::{MAX_LINE_BYTES, Peer};
use crate::session::{MAX_REQUESTS, Session};

const STOCK: &str =
    "name = 'stock'\nversion = '1'\nconsumes = ['shop.placed']\nemits = ['reserved']
    calls = ['shop.price']\ntools = [{ name = 'count', description = 'Counts.' }]
    delivery = { ordered = true, handler_timeout = '60s' }";
const SHOP: &str = "name = 'shop'\nversion = '1'\nconsumes = ['stock.reserved']\nemits = ['placed']
    calls = ['stock.count']\ntools = [{ name = 'price', description = 'Prices.' }]";
const SECOND: Duration = Duration::from_secs(1);
const PIPE_BYTES: usize = 4096;

/// The client of the module `stock`, and the Rust module `shop`.
struct Client {
    input: DuplexStream,
    output: Lines<BufReader<DuplexStream>>,
    manifest: NamedTempFile,
    mesh: Arc<InMemoryMesh>,
    shop: Broker,
}

impl Client {
    async fn new() -> Self {
        let manifests = [STOCK, SHOP].map(|text| ModuleManifest::parse("module", text).unwrap());
        let mesh = Mesh::on_one_node(&"n1".parse().unwrap(), manifests).unwrap();
        Self::on(Arc::new(InMemoryMesh::start(mesh).await.unwrap()))
    }

    fn on(mesh: Arc<InMemoryMesh>) -> Self {
        let connect = |name: &str| mesh.module(&"n1".parse().unwrap(), &name.parse().unwrap());
        let shop = ModuleManifest::parse("shop", SHOP).unwrap();
        let shop = Broker::builder(connect("shop").unwrap()).manifest(&shop).build().unwrap();
        let stock = connect("stock").unwrap();
        let manifest = NamedTempFile::new().unwrap();
        std::fs::write(&manifest, STOCK).unwrap();

        let (input, runtime_input) = duplex(PIPE_BYTES);
        let (output, runtime_output) = duplex(PIPE_BYTES);
        let (peer, writer) = Peer::new(runtime_output);
        let session = Session::new(
            peer,
            Box::new(move |_, _, _, _| Box::pin(std::future::ready(Ok(stock.clone())))),
        );
        tokio::spawn(session.serve(BufReader::new(runtime_input)));
        tokio::spawn(writer);
        Self { input, output: BufReader::new(output).lines(), manifest, mesh, shop }
    }

    /// Initialises the runtime, and subscribes with `/account` as the ordering key.
    async fn subscribed(mut self) -> Self {
        self.call("initialize", json!({ "protocol": 3, "manifest": self.manifest.path() })).await;
        let subscription =
            json!({ "handler": 1, "pattern": "shop.placed", "orderedBy": "/account" });
        let response = self.call("subscribe", json!({ "subscriptions": [subscription] })).await;
        assert_eq!(response["result"], json!({}), "{response}");
        self
    }

    async fn write(&mut self, line: impl ToString) {
        self.input.write_all((line.to_string() + "\n").as_bytes()).await.unwrap();
    }

    async fn send(&mut self, method: &str, params: Value) {
        self.write(json!({ "jsonrpc": "2.0", "id": "a", "method": method, "params": params }))
            .await;
    }

    async fn call(&mut self, method: &str, params: Value) -> Value {
        self.send(method, params).await;
        self.read().await
    }

    async fn answer(&mut self, request: &Value, result: Value) {
        self.write(json!({ "jsonrpc": "2.0", "id": request["id"], "result": result })).await;
    }

    async fn succeed(&mut self, event: &Value) {
        self.answer(event, json!({ "outcome": "succeeded" })).await;
    }

    async fn read(&mut self) -> Value {
        let line = timeout(3600 * SECOND, self.output.next_line()).await;
        serde_json::from_str(&line.unwrap().unwrap().unwrap()).unwrap()
    }

    async fn expect(&mut self, method: &str) -> Value {
        let message = self.read().await;
        assert_eq!(message["method"], method, "{message}");
        message
    }

    /// Expects this attempt of the event with `number`.
    async fn expect_event(&mut self, number: u32, attempt: u32) -> Value {
        let event = self.expect("event").await;
        let body: Value = serde_json::from_str(event["params"]["body"].as_str().unwrap()).unwrap();
        assert_eq!([&body["number"], &event["params"]["attempt"]], [number, attempt]);
        event
    }

    async fn expect_silence(&mut self, duration: Duration) {
        let line = timeout(duration, self.output.next_line()).await;
        assert!(line.is_err(), "{line:?}");
    }

    async fn place(&self, account: &str, number: u32) {
        self.shop
            .publish("placed", &json!({ "account": account, "number": number }))
            .await
            .unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn body_is_detached_in_both_directions_unless_it_has_a_line_feed() {
    let mut client = Client::new().await;
    client.call("initialize", json!({ "protocol": 4, "manifest": client.manifest.path() })).await;
    client.call("handle", json!({ "handler": 1, "tool": "count" })).await;
    let echo = async |call: mesh_sdk::ToolCall| call.decode::<Box<RawValue>>();
    client.shop.handle("price", echo).await.unwrap();
    let body = "{\"a\":\t\"\\\"é\\u001f\"}";

    let request = json!({ "jsonrpc": "2.0", "id": 1, "method": "request", "params": { "tool": "shop.price" } });
    client.write(format!("{request}\x1f{body}")).await;
    let response = client.output.next_line().await.unwrap().unwrap();
    assert_eq!(response, format!("{}\x1f{body}", r#"{"jsonrpc":"2.0","id":1,"result":{}}"#));
    let response = client.call("request", json!({ "tool": "shop.price", "body": "[\n]" })).await;
    assert_eq!(response["result"]["body"], "[\n]");

    let shop = client.shop.clone();
    let output = tokio::spawn(async move { shop.request("stock.count", "lamp").await });
    let line = client.output.next_line().await.unwrap().unwrap();
    let call: Value = serde_json::from_str(line.strip_suffix("\x1f\"lamp\"").unwrap()).unwrap();
    client
        .write(format!("{}\x1f7", json!({ "jsonrpc": "2.0", "id": call["id"], "result": {} })))
        .await;
    assert_eq!(output.await.unwrap().ok(), Some(7));
}

#[tokio::test(start_paused = true)]
async fn invalid_requests_get_an_error_with_the_remedy() {
    let mut client = Client::new().await;
    let initialize = json!({ "protocol": 3, "manifest": client.manifest.path() });
    let pointer = json!([{ "handler": 1, "pattern": "shop.placed", "orderedBy": "id" }]);
    let with = |option: &str, value: Value| json!({ "event": "reserved", "tool": "shop.price", "body": "1", option: value });
    for (method, params, kind, message) in [
        ("close", json!({}), "invalid", "send `initialize` first"),
        ("publish", with("id", "a".into()), "timed_out", "20s, while connecting"),
        ("initialize", json!({ "protocol": 5, "manifest": [] }), "unsupported", "upgrade `mesh`"),
        ("initialize", json!({ "protocol": 3, "manifest": "none.toml" }), "invalid", "none.toml"),
        ("initialize", json!({ "protocol": 3 }), "invalid", "`manifest` or `service`"),
        ("manifest", json!({ "service": { "name": "a", "calls": ["b"] } }), "invalid", "calls[0]"),
        ("initialize", initialize.clone(), "", ""),
        ("test.settle", json!({}), "invalid", "requires `inMemory`"),
        ("publish", json!({ "event": "stock.reserved", "body": "1" }), "", ""),
        ("handle", json!({ "handler": 1, "tool": "stock.count" }), "", ""),
        ("initialize", initialize, "invalid", "already initialised"),
        ("purge", json!({}), "unsupported", "unknown method"),
        ("publish", json!({ "event": "reserved" }), "invalid", "missing field `body`"),
        ("publish", json!({ "event": "reserved", "body": "{" }), "invalid", "invalid body"),
        ("publish", json!({ "event": "*", "body": "1" }), "denied", "add it to `emits`"),
        ("publish", with("context", json!({ "tenant": "a" })), "invalid", "unknown field `tenant`"),
        ("publish", with("context", json!({ "causationId": "" })), "invalid", "causationId"),
        ("publish", with("context", json!({ "baggage": "a=b c" })), "invalid", "percent-encode"),
        ("publish", with("span", json!({ "baggage": "a=b c", "b3": "1" })), "", ""),
        ("publish", with("headers", json!({ "X-A": "1", "x-a": "2" })), "invalid", "twice"),
        ("request", with("headers", json!({ "x-timeout-ms": "1" })), "invalid", "reserved"),
        ("request", json!({ "tool": "a.b", "body": "1" }), "denied", "add it to `calls`"),
        ("request", json!({ "tool": "shop.price", "body": "1" }), "no_responders", "shop.price"),
        ("handle", json!({ "handler": 1, "tool": "b" }), "denied", "add it to `tools`"),
        ("subscribe", json!({ "subscriptions": pointer }), "invalid", "JSON pointer"),
    ] {
        let error = &client.call(method, params).await["error"];
        assert_eq!(error["data"]["kind"].as_str().unwrap_or_default(), kind, "{error}");
        assert!(error["message"].as_str().unwrap_or_default().contains(message), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn declaration_becomes_a_manifest_with_local_names() {
    let service = json!({
        "name": "stock",
        "emits": ["stock.reserved", "gone"],
        "tools": [{ "name": "stock.count", "description": "Counts." }],
        "delivery": { "max_attempts": 3 },
    });
    let response = Client::new().await.call("manifest", json!({ "service": service })).await;
    let expected = "name = \"stock\"\nversion = \"0.1.0\"\nemits = [\"reserved\", \"gone\"]\n\n\
        [delivery]\nmax_attempts = 3\n\n[[tools]]\nname = \"count\"\ndescription = \"Counts.\"\n";
    assert_eq!(response["result"]["text"], expected);
}

#[tokio::test(start_paused = true)]
async fn manifest_omits_only_the_schemas_that_it_cannot_hold() {
    let mut client = Client::new().await;
    let tools = json!([{ "name": "stock.count", "description": "Counts." }]);
    let service = json!({ "name": "stock", "emits": ["stock.gone"], "tools": tools });
    let tree = json!({ "properties": { "parent": { "$ref": "#/$defs/Tree" } } });
    for (input, properties) in [
        (json!({ "$ref": "#/$defs/Tree", "$defs": { "Tree": tree } }), &tree["properties"]),
        (json!({ "type": "integer" }), &json!({})),
        (json!({ "properties": { "a": { "pattern": "(" } } }), &json!({})),
        (json!({ "properties": { "a": { "title": "a".repeat(1 << 20) } } }), &json!({})),
        (json!(true), &json!({})),
    ] {
        let schemas = json!([
            { "of": "input", "name": "stock.count", "text": input.to_string() },
            { "of": "output", "name": "stock.count", "text": r#"{"type":"integer"}"# },
            { "of": "data", "name": "stock.gone", "text": r#"{"type":"string"}"# },
        ]);
        let file = client.call("manifest", json!({ "service": service, "schemas": schemas })).await;
        let manifest = ModuleManifest::parse("", file["result"]["text"].as_str().unwrap()).unwrap();
        assert_eq!(&manifest.tools[0].input.decode::<Value>().unwrap()["properties"], properties);
        assert!(manifest.tools[0].output.is_some() && manifest.schemas.len() == 1);
    }
}

#[tokio::test(start_paused = true)]
async fn settle_skips_retry_delays_but_waits_for_handlers() {
    let mut client = Client::new().await;
    let service = json!({ "name": "stock", "consumes": ["shop.placed"], "emits": ["reserved"] });
    client.call("initialize", json!({ "protocol": 3, "service": service, "inMemory": true })).await;
    let subscriptions = json!([{ "handler": 1, "pattern": "shop.placed" }]);
    client.call("subscribe", json!({ "subscriptions": subscriptions })).await;
    let misspelt = client.call("test.publish", json!({ "event": "shop.plced", "body": "1" })).await;
    assert_eq!(misspelt["error"]["data"]["kind"], "invalid");

    client.send("test.publish", json!({ "event": "shop.placed", "body": r#"{"number":1}"# })).await;
    let messages = [client.read().await, client.read().await];
    let mut event = messages.into_iter().find(|message| message["method"] == "event").unwrap();
    let busy = client.call("test.settle", json!({ "timeoutMs": 100 })).await;
    assert_eq!(busy["error"]["data"]["kind"], "timed_out");

    let start = Instant::now();
    client.send("test.settle", json!({})).await;
    for attempt in 2..=4 {
        let context = &event["params"]["context"];
        client
            .call("publish", json!({ "event": "reserved", "body": "7", "context": context }))
            .await;
        client.answer(&event, json!({ "outcome": "failed", "delayMs": 900_000 })).await;
        event = client.expect_event(1, attempt).await;
    }
    client.answer(&event, json!({ "outcome": "undecodable", "message": "data.id: missing" })).await;
    let history = &client.read().await["result"];
    assert_eq!(history["published"], json!({ "stock.reserved": ["7"] }));
    let letter = json!({
        "name": "shop.placed",
        "body": r#"{"number":1}"#,
        "reason": "undecodable",
        "error": "undecodable: data.id: missing",
    });
    assert_eq!(history["deadLetters"], json!([letter]));
    assert!(start.elapsed() < SECOND);
}

#[tokio::test(start_paused = true)]
async fn timed_out_handler_holds_its_key_until_it_has_stopped() {
    let mut client = Client::new().await.subscribed().await;
    client.place("a", 1).await;
    client.place("a", 2).await;
    let first = client.expect_event(1, 1).await;
    let start = Instant::now();
    assert_eq!(client.expect("cancel").await["params"]["id"], first["id"]);
    assert_eq!(start.elapsed().as_secs(), 60);

    client.place("b", 3).await;
    let other_key = client.expect_event(3, 1).await;
    client.succeed(&other_key).await;
    client.expect_silence(9 * SECOND).await;

    // A handler that returns because it was cancelled has not handled the event.
    client.succeed(&first).await;
    let retry = client.expect_event(1, 2).await;
    client.succeed(&retry).await;
    client.expect_event(2, 1).await;
    assert_eq!(client.call("health", json!({})).await["result"]["timedOutHandlers"], 1);
}

#[tokio::test(start_paused = true)]
async fn handler_that_ignores_its_cancellation_fails_the_module_and_is_not_retried() {
    let mut client = Client::new().await.subscribed().await;
    client.place("a", 1).await;
    client.expect_event(1, 1).await;
    client.expect("cancel").await;
    let exit = client.expect("exit").await.to_string();
    assert!(exit.contains("shop.placed is still running 10s after it was cancelled"), "{exit}");
    client.expect_silence(3600 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn close_cancels_late_handlers_and_uses_no_attempt() {
    let mut client = Client::new().await.subscribed().await;
    client.place("a", 1).await;
    client.place("a", 2).await;
    let first = client.expect_event(1, 1).await;
    client.send("close", json!({ "timeoutMs": 1000 })).await;
    client.expect("cancel").await;
    let mut successor = Client::on(Arc::clone(&client.mesh)).subscribed().await;
    successor.expect_silence(9 * SECOND).await;

    // A rejection that counted would dead-letter the event.
    client.answer(&first, json!({ "outcome": "rejected", "unaffected": true })).await;
    assert_eq!(client.read().await["result"], json!({}));
    successor.expect_event(1, 1).await;
}

#[tokio::test(start_paused = true)]
async fn success_that_a_timeout_or_close_has_not_affected_counts() {
    let success = json!({ "outcome": "succeeded", "unaffected": true });
    let mut client = Client::new().await.subscribed().await;
    client.call("handle", json!({ "handler": 2, "tool": "count" })).await;
    for number in 1..=3 {
        client.place("a", number).await;
    }
    let timed_out = client.expect_event(1, 1).await;
    client.expect("cancel").await;
    client.answer(&timed_out, success.clone()).await;

    let event = client.expect_event(2, 1).await;
    let shop = client.shop.clone();
    let reply = tokio::spawn(async move { shop.request::<_, _, u8>("stock.count", &()).await });
    let call = client.expect("call").await;
    let start = Instant::now();
    client.send("close", json!({})).await;
    client.expect("cancel").await;
    client.expect("cancel").await;
    assert_eq!(start.elapsed().as_secs(), 8);
    let publish =
        json!({ "event": "reserved", "body": "1", "context": event["params"]["context"] });
    assert!(client.call("publish", publish).await["result"].is_object());
    client.answer(&event, success).await;
    client.answer(&call, json!({ "body": "7", "unaffected": true })).await;
    assert_eq!(reply.await.unwrap().unwrap(), 7);
    assert_eq!(client.read().await["result"], json!({}));
    Client::on(Arc::clone(&client.mesh)).subscribed().await.expect_event(3, 1).await;
}

#[tokio::test(start_paused = true)]
async fn malformed_response_never_acknowledges() {
    let mut client = Client::new().await.subscribed().await;
    client.place("a", 1).await;
    let responses = [
        r#""result": null"#,
        r#""result": {}"#,
        r#""result": ["succeeded", "", null]"#,
        r#""result": {"outcome": "ok"}"#,
        r#""result": {"outcome": "failed", "outcome": "succeeded"}"#,
        r#""result": {"outcome": "succeeded"}, "error": {}"#,
    ];
    let mut id = client.expect_event(1, 1).await["id"].take();
    for (attempt, response) in (2..).zip(responses) {
        client.write(format!(r#"{{"jsonrpc": "2.0", "id": {id}, {response}}}"#)).await;
        id = client.expect_event(1, attempt).await["id"].take();
    }

    client.place("a", 2).await;
    let success = json!({ "jsonrpc": "2.0", "id": id, "result": { "outcome": "succeeded" } });
    let success = success.to_string();
    for line in [
        success[..success.len() - 1].to_owned(),
        success.replace("2.0", "1.0"),
        success.replace(&format!(":{id}"), ":0"),
        format!("[{success}]"),
        " ".repeat(MAX_LINE_BYTES) + &success,
    ] {
        client.write(line).await;
        client.expect("exit").await;
    }
    // The module dies before it has written the line feed.
    client.input.write_all(success.as_bytes()).await.unwrap();
    client.input.shutdown().await.unwrap();
    client.expect_silence(30 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn publish_with_a_context_continues_the_trace_and_repeats_its_id_on_a_retry() {
    const TRACE: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-";
    let mut client = Client::new().await.subscribed().await;
    let (sender, mut reserved) = mpsc::channel(4);
    let forward = move |event| std::future::ready(sender.try_send(event).map_err(Into::into));
    client.shop.subscribe("stock.reserved", forward).await.unwrap();
    let trace = TraceContext::read([("traceparent", &*format!("{TRACE}00f067aa0ba902b7-01"))]);
    let placed = OutgoingEvent::try_from("placed").unwrap().trace_context(trace);
    let placed =
        client.shop.publish(placed, &json!({ "account": "a", "number": 1 })).await.unwrap();

    let mut ids = Vec::new();
    let mut publish = Value::Null;
    for (attempt, body) in
        [(1, "100000000000000000001"), (2, "100000000000000000001"), (3, "100000000000000000002")]
    {
        let event = client.expect_event(1, attempt).await;
        publish =
            json!({ "event": "reserved", "body": body, "context": event["params"]["context"] });
        ids.push(client.call("publish", publish.clone()).await["result"]["id"].take());
        client.answer(&event, json!({ "outcome": "failed" })).await;
    }
    client.expect_event(1, 4).await;
    let after_the_run = client.call("publish", publish).await["result"]["id"].take();
    assert_eq!(ids[0], ids[1]);
    assert_ne!(ids[1], ids[2], "these numbers are equal only as floats");
    assert_ne!(ids[2], after_the_run);

    let event = reserved.recv().await.unwrap().event;
    assert_eq!(event.causation(), Some(&placed.id));
    assert!(event.trace().traceparent.as_ref().unwrap().starts_with(TRACE));
}

#[tokio::test(start_paused = true)]
async fn retry_does_not_give_one_tenants_id_to_another() {
    let mut client = Client::new().await.subscribed().await;
    client.place("a", 1).await;
    let mut ids = Vec::new();
    for (attempt, header, baggage) in [(1, "a", "a"), (2, "a", "a"), (3, "b", "a"), (4, "a", "b")] {
        let event = client.expect_event(1, attempt).await;
        let mut publish = json!({ "event": "reserved", "body": "1", "headers": { "x-a": header } });
        publish["context"] = event["params"]["context"].clone();
        publish["context"]["baggage"] = format!("tenant={baggage}").into();
        ids.push(client.call("publish", publish).await["result"]["id"].take());
        client.answer(&event, json!({ "outcome": "failed" })).await;
    }
    assert_eq!(Vec::from_iter(ids.iter().map(|id| *id == ids[0])), [true, true, false, false]);
}

#[tokio::test(start_paused = true)]
async fn invalid_tool_result_is_a_failure() {
    let mut client = Client::new().await.subscribed().await;
    client.call("handle", json!({ "handler": 2, "tool": "count" })).await;
    for (result, code) in [
        (json!({ "failure": { "code": "NO\r\nSTOCK", "message": "" } }), "NO__STOCK"),
        (json!({ "body": "{" }), "MESH.HANDLER_FAILED"),
        (json!({}), "MESH.HANDLER_FAILED"),
    ] {
        let shop = client.shop.clone();
        let reply = tokio::spawn(async move { shop.request::<_, _, u8>("stock.count", &()).await });
        let call = client.expect("call").await;
        client.answer(&call, result).await;
        let reply = reply.await.unwrap();
        assert!(matches!(&reply, Err(RequestError::Tool(it)) if it.code == code), "{reply:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn another_modules_failure_cannot_add_lines_to_the_output() {
    const DETAILS: &str = "[\n{\"method\": \"event\"}\n]";
    let mut client = Client::new().await.subscribed().await;
    let failure = ToolFailure::new("NO", "").with_details(serde_json::from_str(DETAILS).unwrap());
    let fail = move |_| std::future::ready(Err::<(), _>(failure.clone()));
    client.shop.handle("price", fail).await.unwrap();
    let response = client.call("request", json!({ "tool": "shop.price", "body": "1" })).await;
    assert_eq!(response["error"]["data"]["failure"]["details"], DETAILS);
}

#[tokio::test(start_paused = true)]
async fn tool_handler_is_cancelled_when_its_caller_gives_up_and_only_makes_the_module_unhealthy() {
    let mut client = Client::new().await.subscribed().await;
    client.call("handle", json!({ "handler": 2, "tool": "count" })).await;
    assert!(client.shop.request::<_, _, u8>("stock.count", &()).await.is_err());
    let call = client.expect("call").await;
    assert_eq!(client.expect("cancel").await["params"]["id"], call["id"]);
    for (wait, is_healthy) in [(9, true), (2, false), (3600, false)] {
        client.expect_silence(wait * SECOND).await;
        assert_eq!(client.call("health", json!({})).await["result"]["healthy"], is_healthy);
    }
    client.answer(&call, json!({ "body": "1" })).await;
    client.expect_silence(SECOND).await;
    assert_eq!(client.call("health", json!({})).await["result"]["healthy"], true);
}

#[tokio::test(start_paused = true)]
async fn both_directions_have_backpressure() {
    let mut client = Client::new().await.subscribed().await;
    for number in 0..100 {
        client.place(&number.to_string(), number).await;
    }
    for _ in 0..Broker::DEFAULT_CONCURRENCY {
        client.expect("event").await;
    }
    client.expect_silence(SECOND).await;

    // A client that reads no responses can fill only the runtime's slots, its queue and the pipes.
    let mut sent = 0;
    while timeout(SECOND, client.send("health", json!({}))).await.is_ok() {
        sent += 1;
        assert!(sent < 2 * MAX_REQUESTS);
    }
    assert!(sent >= MAX_REQUESTS, "{sent}");
}
