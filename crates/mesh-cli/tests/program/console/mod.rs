//! `mesh console`: its HTTP interface, and its page in a browser.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use mesh_admin::maintenance::Maintenance;
use mesh_admin::standalone::{self, Registration};
use mesh_manifest::ModuleManifest;
use mesh_sdk::{Broker, Endpoint, HandlerError};
use mesh_tests::servers::install::{ensure_chromium, find_node, install_playwright};
use mesh_tests::servers::nats::{MeshServer, NatsConfig, NatsServer};
use mesh_tests::wait::{TIMEOUT, block_until};
use serde_json::{Value, json};

use crate::dlq::Project;
use crate::{TestDir, program, text};

const HOSTILE: &str = "<img src=x onerror=alert()>'; touch pwned #\u{202e}";

/// A running console, which is killed on drop.
pub(crate) struct Console {
    child: Child,
    address: String,
    token: String,
}

impl Console {
    fn start(dir: &TestDir, arguments: &[&str]) -> Self {
        let mut command = program();
        command.current_dir(&dir.0).args(arguments);
        Self::spawn(command)
    }

    pub(crate) fn spawn(mut command: Command) -> Self {
        command.arg("--json").stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let line = BufReader::new(child.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap();
        let output: Value = serde_json::from_str(&line).unwrap();
        let url = output["url"].as_str().unwrap().strip_prefix("http://").unwrap();
        let (address, token) = url.split_once("/#").unwrap();
        Self { child, address: address.to_owned(), token: token.to_owned() }
    }

    fn url(&self) -> String {
        format!("http://{}/#{}", self.address, self.token)
    }

    /// Returns the whole response to a request such as `GET /`.
    fn send(&self, request: &str, headers: &[&str]) -> String {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
        write!(stream, "{request} HTTP/1.0\r\n{headers}\r\n").unwrap();
        std::io::read_to_string(stream).unwrap()
    }

    /// Requests `/api/<name>` until the answer meets `condition`, and returns that answer.
    pub(crate) fn wait_for(&self, name: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let headers = ["Host: localhost", &format!("Authorization: Bearer {}", self.token)];
        block_until(|| {
            let response = self.send(&format!("GET /api/{name}"), &headers);
            let body = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
            if condition(&body) { Ok(body) } else { Err(body) }
        })
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

#[test]
#[cfg(target_os = "linux")]
fn other_addresses_are_served_only_in_a_container() {
    for option in ["--color=never", "--in-container"] {
        let arguments = ["console", "--url=nats://127.0.0.1:1", "--port=0", option];
        let console = Console::start(&TestDir::new("console-container"), &arguments);
        let other = TcpStream::connect(console.address.replace("127.0.0.1", "127.0.0.2"));
        assert_eq!(other.is_ok(), option == "--in-container");
    }
}

#[test]
fn only_local_requests_with_the_token_are_answered() {
    let console = Console::start(&TestDir::new("console-security"), &["demo", "--console"]);
    assert!(console.address.starts_with("127.0.0.1:"));
    let host = &format!("Host: {}", console.address);
    let origin = &format!("Origin: http://{}", console.address);
    let token = &format!("Authorization: Bearer {}", console.token);
    let cases: [(&str, &[&str], &str); 12] = [
        ("GET /", &[host], "200"),
        ("GET /api/snapshot", &[host, origin, token], "200"),
        ("GET /api/snapshot", &["Host: localhost:9", token], "200"),
        ("GET /api/snapshot", &[host], "401"),
        ("GET /api/dead-letters", &[host, &token[..token.len() - 1]], "401"),
        ("GET /api/snapshot", &[token], "403"),
        ("GET /", &["Host: localhost.example.com"], "403"),
        ("GET /api/snapshot", &["Host: example.com:80", token], "403"),
        ("GET /api/snapshot", &[host, "Origin: http://127.0.0.1:9", token], "403"),
        ("GET /api/snapshot", &[host, "Origin: null", token], "403"),
        ("POST /api/dead-letters", &[host, token], "405"),
        ("GET /../Cargo.toml", &[host], "404"),
    ];
    for (request, headers, code) in cases {
        let response = console.send(request, headers);
        assert_eq!(response.split(' ').nth(1), Some(code), "{request} {headers:?}");
        assert!(response.contains("content-security-policy: default-src 'none';"), "{response}");
        assert!(!response.contains(&console.token));
    }
}

/// Starts the maintenance too, which stores the dead letters.
async fn start_nats(project: &Project) -> MeshServer {
    let server = project.on_nats().await;
    let topology = mesh_deploy::MeshFiles::read(&project.dir.0).unwrap().mesh().topology().unwrap();
    let maintenance = Maintenance::new(project.provision().await, topology).unwrap();
    let maintenance = maintenance.with_interval(Duration::from_millis(50));
    tokio::spawn(async move { maintenance.run().await });
    server
}

/// Has `stock` reject two events, and returns it. The first body and both errors are hostile.
async fn reject_two_events(project: &Project) -> Broker {
    let shop = project.broker(0).await;
    let stock = project.broker(1).await;
    let reject = |_| std::future::ready(Err(HandlerError::reject(HOSTILE)));
    stock.subscribe("shop.placed", reject).await.unwrap();
    for body in [HOSTILE.to_owned(), "x".repeat(9_000)] {
        shop.publish("placed", &body).await.unwrap();
    }
    stock
}

/// Checks the data of the page, and that its replay command finds the dead letters intact.
async fn inspect_and_replay(project: &Project) -> Console {
    let stock = reject_two_events(project).await;
    let console = Console::start(&project.dir, &["console"]);
    let snapshot = console.wait_for("snapshot", |snapshot| {
        let status = &snapshot["status"]["Ok"];
        let mut consumers = status["consumers"].as_array().into_iter().flatten();
        let mut streams = status["streams"].as_array().into_iter().flatten();
        streams.any(|it| it["stream"] == "EVENTS" && it["published"] == 2)
            && status["dead_letters"]["count"] == 2
            && consumers.any(|it| it["deliveries"] == 2)
    });
    let placed = json!({ "name": "shop.placed", "provider": "shop", "users": ["audit", "stock"] });
    assert_eq!(snapshot["flows"]["events"][0], placed);
    stock.close(TIMEOUT).await;

    let preview = &console.wait_for("dead-letters", |_| true)["Ok"];
    let id = preview["groups"][0]["id"].as_str().unwrap();
    assert_eq!(preview["groups"][0]["count"], 2);
    let samples = preview["samples"][id].as_array().unwrap();
    assert!(samples.iter().any(|sample| sample["omitted_bytes"] == 9_002 - 8_192), "{preview}");

    let command = format!("$0 dlq replay --group {id} {}", snapshot["options"].as_str().unwrap());
    let shell = Command::new("sh").args(["-c", &command, env!("CARGO_BIN_EXE_mesh")]).output();
    let output = shell.unwrap();
    assert_eq!(text(&output.stdout).matches("replayed").count(), 2, "{output:?}");
    console
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn shows_nats_and_then_its_outage() {
    let project = Project::new("console's $nats", "console");
    let server = start_nats(&project).await;
    let console = inspect_and_replay(&project).await;
    server.server().kill().unwrap();
    console.wait_for("snapshot", |snapshot| snapshot["status"]["Err"]["error"].is_string());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn shows_rabbitmq() {
    let project = Project::new("console-rabbitmq", "console");
    let host = project.on_rabbitmq().await;
    let login = json!({ "url": host.management().url() });
    project.dir.write(".mesh/management.json", login.to_string());
    inspect_and_replay(&project).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn shows_a_standalone_bus_without_its_login() {
    let server = NatsServer::launch(NatsConfig::new().jetstream()).await.unwrap();
    let url = server.url_for("ada", "hunter2");
    let endpoint = url.parse::<Endpoint>().unwrap().into_standalone(standalone::controller());
    let controller = mesh_sdk::connect_endpoint(endpoint).await.unwrap();
    let manifest = "name = 'mail'\nversion = '1'\nconsumes = ['shop.>']";
    let manifest = ModuleManifest::parse("mail.toml", manifest).unwrap();
    Registration::create(&controller, &manifest).await.unwrap();

    let console = Console::start(&TestDir::new("console-url"), &["console", "--url", &url]);
    let snapshot = console.wait_for("snapshot", |it| it["status"]["Ok"].is_object());
    let event = json!({ "name": "shop.>", "provider": "shop", "users": ["mail"] });
    assert_eq!(snapshot["flows"]["events"], json!([event]));
    assert!(!snapshot.to_string().contains("hunter2"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_page_works_in_chromium() {
    let chromium = ensure_chromium().unwrap();
    let project = Project::new("console-page", "console");
    let server = start_nats(&project).await;
    let _stock = reject_two_events(&project).await;
    let console = Console::start(&project.dir, &["console"]);
    console.wait_for("snapshot", |it| it["status"]["Ok"]["dead_letters"]["count"] == 2);
    let demo = Console::start(&project.dir, &["demo", "--console"]);
    let settings = json!({
        "chromium": chromium,
        "demo": demo.url(),
        "url": console.url(),
        "consolePid": console.child.id(),
        "brokerPid": server.server().pid(),
    });
    let mut node = Command::new(find_node().unwrap().join("node"));
    node.arg(project.dir.write("page.cjs", include_str!("page.cjs"))).arg(settings.to_string());
    let output = node.env("NODE_PATH", install_playwright().unwrap()).output().unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
}
