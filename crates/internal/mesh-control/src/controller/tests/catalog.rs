use mesh_core::catalog::{CatalogPage, MODULE, ReadingPart, SUBJECT};
use mesh_manifest::{MeshFile, ModuleManifest};
use mesh_testkit::fixtures::{module_name, person};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;

const PEOPLE: &str = "nodes = [{ name = 'n1' }]
    assignments = [{ module = 'web', manifest = 'web', nodes = ['n1'] }]
    people = [{ name = 'ada', administrator = true }, { name = 'bob', tools = ['web.b'] },
        { name = 'sam', inspect = 'status' }, { name = 'cat', inspect = 'contents' }]";

/// Starts a controller whose tools `c`, `b` and `a` have descriptions of `length` bytes.
async fn start(length: usize) -> Fixture {
    let text = "x".repeat(length);
    let tools = ["c", "b", "a"].map(|name| {
        format!("{{ name = '{name}', description = '{text}', timeout = '2s', output = {{}} }}")
    });
    let web = format!("name = 'web'\nversion = '1'\ntools = [{}]", tools.join(","));
    let web = ModuleManifest::parse("web", &web).unwrap();
    let mesh = Mesh::resolve(&MeshFile::parse("mesh", PEOPLE).unwrap(), &[web]).unwrap();
    let f = Fixture::start().await;
    f.apply(Desired { mesh, ..desired("1", "") });
    sleep(2 * POLL_INTERVAL).await;
    f
}

async fn call(f: &Fixture, caller: &str, input: Value) -> Result<CatalogPage, ToolFailure> {
    request(f, caller, input).await
}

async fn inspect(f: &Fixture, person: &str, inspect: Value) -> Result<ReadingPart, ToolFailure> {
    request(f, person, json!({ "person": person, "inspect": inspect })).await
}

async fn request<T: DeserializeOwned>(
    f: &Fixture,
    caller: &str,
    input: Value,
) -> Result<T, ToolFailure> {
    let connection = f.bus.broker().connect(person(caller), Permissions::allow_all()).unwrap();
    let catalog = module_name(MODULE);
    let request = message(SUBJECT, &input.to_string());
    let reply = connection.requests().unwrap();
    let reply = reply.request(Responder::Module(catalog), request, QUIET_AFTER).await.unwrap();
    let failure = ToolFailure::decode(reply.headers(), reply.payload());
    failure.map_or_else(|| Ok(serde_json::from_slice(reply.payload()).unwrap()), Err)
}

#[tokio::test(start_paused = true)]
async fn lists_only_permitted_tools() {
    let page = call(&start(1).await, "bob", json!({ "person": "bob" })).await.unwrap();
    let expected = json!({ "tools": [{
        "module": "web", "tool": "b", "description": "x", "repeatable": false, "timeoutMs": 2000,
        "input": { "type": "object", "properties": {} }, "output": {},
    }] });
    assert_eq!(json!(page), expected);
}

#[tokio::test(start_paused = true)]
async fn pages_are_sorted_and_complete() {
    let f = start(30_000).await;
    let mut after = None;
    for expected in [&["a", "b"][..], &["c"]] {
        let page = call(&f, "ada", json!({ "person": "ada", "after": after })).await.unwrap();
        assert_eq!(page.tools.iter().map(|it| it.tool.as_str()).collect::<Vec<_>>(), expected);
        after = page.next;
    }
    assert_eq!(after, None);
}

#[tokio::test(start_paused = true)]
async fn oversized_tool_is_listed_without_schemas() {
    let desired = start(30_000).await.ports.desired.lock().clone();
    let page = crate::controller::catalog::page(&desired.mesh, &person("bob"), None, 1000).unwrap();
    assert!(page.tools.len() == 1 && json!(page).to_string().len() < 1000, "{page:?}");
}

#[tokio::test(start_paused = true)]
async fn invalid_request_is_a_tool_failure() {
    let f = start(1).await;
    for (caller, input, expected) in [
        ("bob", json!({ "person": "ada" }), "only person ada may ask"),
        ("bob", json!({ "person": "cat", "inspect": { "query": 1 } }), "only person cat may ask"),
        ("ada", json!({ "person": "ada", "inspect": { "query": 1 } }), "no `inspect` grant"),
        ("eve", json!({ "person": "eve" }), "person eve is not in the mesh"),
        ("bob", json!({ "after": "web.a" }), "missing field `person`"),
        ("bob", json!({ "person": "bob", "after": "x".repeat(5000) }), "more than 4096 bytes"),
    ] {
        let failure = call(&f, caller, input).await.unwrap_err();
        assert!(failure.message.contains(expected), "{failure}");
    }
}

#[tokio::test(start_paused = true)]
async fn backlog_of_calls_does_not_delay_node_requests() {
    let f = start(1).await;
    let calls = (0..200).map(|_| call(&f, "bob", json!({ "person": "bob" })));
    let ask = async {
        sleep(Duration::from_millis(1)).await;
        let ask = message("mesh.ask.n1.declare", "{}");
        f.client.requests().unwrap().request(Responder::Controller, ask, QUIET_AFTER).await
    };
    tokio::select! {
        _ = futures_util::future::join_all(calls) => panic!("the backlog was handled first"),
        reply = ask => assert!(reply.is_ok(), "{reply:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn reading_comes_in_parts_and_only_with_its_grant() {
    let f = start(1).await;
    let reading = inspect(&f, "cat", json!({ "query": 40_000 })).await.unwrap().reading;
    sleep(Duration::from_millis(1500)).await;
    let from = |offset| json!({ "query": 40_000, "reading": reading, "offset": offset });
    let first = inspect(&f, "cat", from(0)).await.unwrap();
    let last = inspect(&f, "cat", from(first.text.len())).await.unwrap();
    assert_eq!((first.done, last.done), (false, true));
    assert_eq!(first.text + &last.text, format!("contents {}", "é".repeat(40_000)));

    assert_eq!(inspect(&f, "sam", json!({ "query": 40_000 })).await.unwrap().text, "");
    for (person, offset) in [("sam", 0), ("cat", 10), ("cat", usize::MAX)] {
        inspect(&f, person, from(offset)).await.unwrap_err();
    }
}

#[tokio::test(start_paused = true)]
async fn flood_of_queries_causes_few_readings_and_lets_others_through() {
    let f = start(1).await;
    for query in [1; 100].into_iter().chain(2..100) {
        inspect(&f, "sam", json!({ "query": query })).await.unwrap();
    }
    let reading = inspect(&f, "cat", json!({ "query": 5_000_000 })).await.unwrap().reading;
    sleep(Duration::from_secs(10)).await;
    assert_eq!(*f.ports.calls.lock(), ["inspect 1", "inspect 5000000"]);
    let oversized = inspect(&f, "cat", json!({ "query": 5_000_000, "reading": reading })).await;
    assert_eq!(oversized.unwrap_err().message, "the answer exceeds 8 MiB");
}
