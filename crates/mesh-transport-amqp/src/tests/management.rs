//! The management API. Each test has its own users, because a node's tests share them.

use mesh_core::port::{BrokerAccounts as _, Processes, Restrictions, TransportError};
use mesh_tests::servers::{Certificate, Direction, Proxy};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::connect::Peer;
use super::*;
use crate::management::{ManagementApi, Verdict};

fn open(url: &str, pin: Option<&str>, vhost: &str) -> Result<ManagementApi, TransportError> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, json!({ "url": url, "fingerprint": pin }).to_string()).unwrap();
    ManagementApi::from_file(file.path(), vhost)
}

async fn start() -> (Fixture, ManagementApi) {
    let fixture = Fixture::new().await.with_exchanges().await;
    let api = open(&fixture.host.management().url(), None, fixture.host.name()).unwrap();
    (fixture, api)
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn restriction_never_widens_a_pattern_and_is_reversible() {
    let (fixture, api) = start().await;
    let name = "n1.fenced";
    let user = fixtures::module("n1", "fenced");
    let all = Restrictions { deny_append: true, deny_consume: true };
    fixture.queue("n1.fenced.events", json!({})).await;
    let path = ["permissions", fixture.host.name(), name];
    // Whether the user may read its queue, and write to each exchange.
    let probe = async || {
        let session = session(&fixture, name).await;
        let channel =
            async || session.consuming.channel(Operation::Publish, deadline()).await.unwrap();
        let read = channel().await.basic_get("n1.fenced.events".into(), <_>::default()).await;
        let mut allowed = vec![read.is_ok()];
        for to in ["mesh.events", "", "mesh.rpc", "mesh.live"] {
            let channel = channel().await;
            let options = BasicPublishOptions::default();
            channel.confirm_select(ConfirmSelectOptions::default()).await.unwrap();
            let sent = channel.basic_publish(to.into(), "k".into(), options, b"", sent_by(name));
            allowed.push(async { sent.await?.await }.await.is_ok_and(|confirm| confirm.is_ack()));
        }
        let publishers = api.inventory().await.unwrap().publishers;
        assert_eq!(publishers.iter().any(|publisher| publisher.user == name), allowed[1]);
        allowed
    };
    let host = r"^(?:(?:amq\.default|)|mesh\.rpc)\z";
    for pattern in [".*", "", host, "rpc", "^rpc|events|live$", r"^(?!mesh\.rpc\z)(.)(?!\1)"] {
        fixture.add(account(name).resource_permissions("", pattern, pattern)).await;
        let original = fixture.host.management().get(&path).await.unwrap();
        let before = probe().await;
        assert!(pattern != ".*" || before == [true; 5]);
        assert!(pattern != host || before == [false, false, true, true, false]);
        for restrictions in [all, all, Restrictions { deny_append: false, ..all }, <_>::default()] {
            api.restrict(&user, restrictions).await.unwrap();
            assert_eq!(api.restrictions(&user).await.unwrap(), Some(restrictions));
            if restrictions == all {
                assert_eq!(probe().await, [false, false, false, before[3], before[4]], "{pattern}");
            }
        }
        assert_eq!(fixture.host.management().get(&path).await.unwrap(), original);
    }
    expect_error(api.restrict(&fixtures::controller(), all).await, ErrorKind::Invalid);
    expect_error(api.restrict(&fixtures::person("absent"), all).await, ErrorKind::NotFound);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn users_are_listed_disconnected_and_removed_by_virtual_host() {
    let (fixture, api) = start().await;
    let (other, other_api) = start().await;
    let user = fixtures::module("n1", "leaving");
    let name = "n1.leaving";
    fixture.add(account(name).all_permissions()).await;
    other.add(account(name).all_permissions()).await;
    let marked = AmqpOptions { cutover: true, ..AmqpOptions::default() };
    let _sessions = (session(&fixture, name).await, session_with(&fixture, name, &marked).await);
    let expected = Processes { live: 1, restart_only: 1 };
    poll_api(async || api.processes().await.unwrap().get(&user) == Some(&expected)).await;
    assert!(other_api.activity().await.unwrap().connections.contains(&name.to_owned()));
    assert_eq!(api.connections(&user).await.unwrap().len(), 4);
    assert_eq!(other_api.connections(&user).await.unwrap().len(), 0);
    api.disconnect(&user).await.unwrap();
    poll_api(async || api.connections(&user).await.unwrap().is_empty()).await;
    for (api, is_kept) in [(&api, true), (&other_api, false), (&other_api, false)] {
        api.remove_user(&user).await.unwrap();
        assert_eq!(api.restrictions(&user).await.unwrap(), None);
        let account = fixture.host.management().find(&["users", name]).await.unwrap();
        assert_eq!(account.is_some(), is_kept);
    }
}

#[tokio::test]
#[ignore = "full tier"]
async fn full_tier_frozen_client_of_a_removed_user_does_not_stay_listed() {
    let (fixture, api) = start().await;
    let user = fixtures::module("n1", "frozen");
    fixture.add(account("n1.frozen").all_permissions()).await;
    let proxy = Proxy::start(fixture.address).await.unwrap();
    let credential = fixture.credential_at("n1.frozen", proxy.address());
    let endpoint = Endpoint::from_credential(&credential).unwrap();
    // A missed heartbeat would end the connection too early.
    let options = AmqpOptions { heartbeat: Duration::from_secs(60), ..AmqpOptions::default() };
    let _frozen = Session::open(1, &endpoint, &options).await.unwrap();
    fixture.add(account("n1.awake").all_permissions()).await;
    let _awake = session(&fixture, "n1.awake").await;
    poll_api(async || api.connected_users().await.unwrap().len() == 4).await;

    proxy.stall(Direction::ToClient);
    fixture.host.management().delete(&["users", "n1.frozen"]).await.unwrap();
    // The broker gives the client 30 s to confirm the close.
    let closed = async {
        while !api.connections(&user).await.unwrap().is_empty() {
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert_eq!(api.connections(&fixtures::module("n1", "awake")).await.unwrap().len(), 2);
        }
    };
    tokio::time::timeout(Duration::from_secs(120), closed).await.unwrap();
    assert_eq!(api.connected_users().await.unwrap(), ["n1.awake"; 2]);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn probe_stays_connected_until_it_is_listed_and_returns_once_it_is_not() {
    let (fixture, real) = start().await;
    fixture.add(account("n1.probed").all_permissions()).await;
    let endpoint = Endpoint::from_credential(&fixture.credential("n1.probed")).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let late = open(&format!("http://a:b@{}", listener.local_addr().unwrap()), None, "v").unwrap();
    let serve = async {
        for (open, listed) in [(0, 0), (2, 2), (0, 0)] {
            let (mut socket, _) = listener.accept().await.unwrap();
            assert!(socket.read(&mut [0; 4096]).await.unwrap() > 0);
            let count = async || real.connections(&endpoint.principal).await.unwrap().len();
            poll_api(async || count().await == open).await;
            let entry = |name: u8| json!({ "name": name.to_string(), "user": "", "vhost": "v" });
            let list = Value::from_iter((0..listed).map(entry));
            let response = format!("HTTP/1.1 200 -\r\nconnection: close\r\n\r\n{list}");
            socket.write_all(response.as_bytes()).await.unwrap();
        }
    };
    let ((), verdict) = wait(async { tokio::join!(serve, late.probe(&endpoint, &[])) }).await;
    assert!(matches!(verdict, Ok(Verdict::Allowed)), "{verdict:?}");
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn queue_combines_arguments_and_policy() {
    let (fixture, api) = start().await;
    let policy =
        json!({ "message-ttl": 5000, "delivery-limit": 9, "dead-letter-exchange": "dead" });
    fixture.put("policies", "p", json!({ "pattern": "", "definition": policy })).await;
    fixture
        .event_queue(
            json!({ "x-queue-type": "quorum", "x-message-ttl": 9000, "x-delivery-limit": 4 }),
        )
        .await;
    let queue = async || api.queue(&events_of("n1_mail")).await.unwrap().unwrap();
    poll_api(async || queue().await.dead_letter_exchange.is_some()).await;
    let queue = queue().await;
    assert_eq!((queue.max_age, queue.delivery_limit), (Some(Duration::from_secs(5)), Some(4)));
    assert_eq!(api.inventory().await.unwrap().bindings.len(), 1);
    append(&fixture.connect("n1.mail").await, "mesh.events.mail.sold", "1").await;
    let name = format!("{}/n1.mail.events", fixture.host.name());
    poll_api(async || api.remains().await.unwrap().messages[&name] == Some(1)).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn errors_name_the_cause_but_not_the_password() {
    let fixture = Fixture::new().await;
    let certificate = Certificate::local().unwrap();
    let url = fixture.host.management().url();
    let pin = Some(certificate.fingerprint());
    let login = |login| format!("http://{login}@{}", url.rsplit_once('@').unwrap().1);
    let peer = async || {
        let response = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi";
        let peer = Peer::start("127.0.0.1", Some(&certificate), response).await;
        format!("https://admin:secret@{}", peer.address)
    };
    for (url, pin, kind, cause) in [
        (login("n1.mail:secret"), None, ErrorKind::Denied, "password"),
        (login("n1.mail:secret%20of%20n1.mail"), None, ErrorKind::Denied, "Not management user"),
        (url.clone(), None, ErrorKind::Invalid, "\"a/b\" does not exist"),
        ("http://admin:secret@example.com".into(), None, ErrorKind::Invalid, "https://"),
        ("https://admin:a@secret/b@h".into(), None, ErrorKind::Invalid, "percent-encoded"),
        (peer().await, pin, ErrorKind::Broker, "the broker's management API"),
        (peer().await, Some("07".repeat(32)), ErrorKind::Disconnected, "certificate"),
    ] {
        let api = open(&url, pin.as_deref(), "a/b");
        let user = fixtures::controller();
        let error = expect_error(async { api.clone()?.restrictions(&user).await }.await, kind);
        assert_contains(&error, cause);
        assert!(!format!("{api:?} {error:?}").contains("secret"), "{error:?}");
    }
}

#[tokio::test]
async fn failed_disconnect_succeeds_once_the_old_connections_have_ended() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let api = open(&format!("http://a:b@{}", listener.local_addr().unwrap()), None, "v").unwrap();
    let list = |name| json!([{ "name": name, "user": "n1.mail", "vhost": "v" }]).to_string();
    let responses = [(200, "old"), (500, ""), (200, "old"), (200, "new")];
    let serve = async {
        for (status, name) in responses {
            let (mut socket, _) = listener.accept().await.unwrap();
            assert!(socket.read(&mut [0; 4096]).await.unwrap() > 0);
            let response =
                format!("HTTP/1.1 {status} -\r\nconnection: close\r\n\r\n{}", list(name));
            socket.write_all(response.as_bytes()).await.unwrap();
        }
    };
    let user = fixtures::module("n1", "mail");
    wait(async { tokio::join!(serve, async { api.disconnect(&user).await.unwrap() }) }).await;
}

#[tokio::test]
async fn failed_disconnect_is_repeated_while_a_replica_stays_connected() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let api = open(&format!("http://a:b@{}", listener.local_addr().unwrap()), None, "v").unwrap();
    let list = json!([{ "name": "replica", "user": "n1.mail", "vhost": "v" }]);
    let serve = async {
        let mut delete_statuses = vec![500, 200];
        while !delete_statuses.is_empty() {
            let (mut socket, _) = listener.accept().await.unwrap();
            let mut request = Vec::with_capacity(4096);
            socket.read_buf(&mut request).await.unwrap();
            let is_delete = request.starts_with(b"DELETE");
            let status = if is_delete { delete_statuses.remove(0) } else { 200 };
            let response = format!("HTTP/1.1 {status} -\r\nconnection: close\r\n\r\n{list}");
            socket.write_all(response.as_bytes()).await.unwrap();
        }
    };
    let user = fixtures::module("n1", "mail");
    wait(async { tokio::join!(serve, async { api.disconnect(&user).await.unwrap() }) }).await;
}

/// Reads requests to LavinMQ with their responses, from the files with these names.
fn recorded(names: &str) -> Vec<Value> {
    let read = |name| std::fs::read(format!("../../tests/fixtures/lavinmq-2.9.1/{name}.json"));
    names
        .split(' ')
        .map(|name| mesh_core::json::from_slice(&read(name).unwrap()).unwrap())
        .collect()
}

/// Runs `call` against a server that expects exactly the requests in `script`.
async fn replay<T>(mut script: Vec<Value>, call: impl AsyncFnOnce(ManagementApi) -> T) -> T {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let api =
        open(&format!("http://a:b@{}", listener.local_addr().unwrap()), None, "mesh").unwrap();
    let serve = async {
        while !script.is_empty() {
            let (mut socket, _) = listener.accept().await.unwrap();
            let mut request = Vec::with_capacity(4096);
            socket.read_buf(&mut request).await.unwrap();
            let words = Vec::from_iter(str::from_utf8(&request).unwrap().split(' '));
            let is_requested = |it: &Value| it["method"] == words[0] && it["path"] == words[1];
            let entry = script.remove(script.iter().position(is_requested).expect(words[1]));
            let body =
                if entry["body"].is_null() { String::new() } else { entry["body"].to_string() };
            let response =
                format!("HTTP/1.1 {} -\r\nconnection: close\r\n\r\n{body}", entry["status"]);
            socket.write_all(response.as_bytes()).await.unwrap();
        }
    };
    wait(async { tokio::join!(serve, call(api)).1 }).await
}

#[tokio::test]
async fn only_a_read_that_fails_in_the_broker_is_repeated() {
    for (method, statuses, succeeds) in [
        ("GET", &[500, 500, 200][..], true),
        ("GET", &[500; 4], false),
        ("GET", &[400], false),
        ("POST", &[500], false),
    ] {
        let entry = |status| json!({ "method": method, "path": "/api/definitions", "status": status, "body": {} });
        let result = replay(statuses.iter().map(entry).collect(), async |api| match method {
            "GET" => api.definitions().await.map(drop),
            _ => api.import(&json!({})).await,
        });
        let expected = if succeeds { Ok(()) } else { Err(ErrorKind::Broker) };
        assert_eq!(result.await.map_err(|error| error.kind()), expected, "{method} {statuses:?}");
    }
}

#[tokio::test]
async fn lavinmq_user_is_deleted_and_disconnected() {
    let open = "connections-username-after-user-delete";
    let names =
        format!("user user-permissions user-delete {open} {open} connections-username-delete");
    let user = fixtures::module("n1", "stock");
    replay(recorded(&names), async |api| api.remove_user(&user).await.unwrap()).await;
}

#[tokio::test]
async fn lavinmq_queue_inventory_and_activity_are_read() {
    let mut script = recorded(
        "queue queue-disable-stats vhost-permissions vhost-topic-permissions vhost whoami bindings \
         overview nodes connections",
    );
    for publisher in ["guest", "n1.shop", "substrate"] {
        let mut connections = recorded("connections-username-after-user-delete").remove(0);
        connections["path"] = json!(format!("/api/connections/username/{publisher}"));
        script.push(connections);
    }
    replay(script, async |api| {
        let queue = api.queue(&events_of("n1_stock")).await.unwrap().unwrap();
        assert_eq!((queue.classic, queue.delivery_limit, queue.bytes), (true, Some(99), 852));
        assert_eq!(api.inventory().await.unwrap().broker, "LavinMQ 2.9.1");
        assert_eq!(api.activity().await.unwrap().connections_created, 4);
    })
    .await;
}

#[tokio::test]
async fn lavinmq_denials_name_their_cause() {
    let user = fixtures::module("n1", "shop");
    for (name, cause) in
        [("whoami-wrong-password", "password"), ("permissions-vhost-missing", "virtual host")]
    {
        let mut script = recorded(name);
        script[0]["path"] = json!("/api/permissions/mesh/n1.shop");
        let result = replay(script, async |api| api.restrictions(&user).await).await;
        assert_contains(&expect_error(result, ErrorKind::Denied), cause);
    }
}

#[tokio::test]
async fn remains_include_links_and_queues_without_statistics() {
    let get = |path, body| json!({ "method": "GET", "path": path, "status": 200, "body": body });
    let parameters = ["shovel", "vhost-limits", "federation-upstream"]
        .map(|kind| json!({ "component": kind, "vhost": "v", "name": "a" }));
    let script = vec![
        get("/api/queues", json!([{ "vhost": "v", "name": "down" }])),
        get("/api/definitions", json!({ "parameters": parameters })),
    ];
    let remains = replay(script, async |api| api.remains().await.unwrap()).await;
    assert_eq!(remains.messages["v/down"], None);
    assert_eq!(remains.links, ["shovel v/a", "federation-upstream v/a"]);
}
