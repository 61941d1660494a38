//! `mesh mcp`.

use std::io::Write as _;
use std::sync::mpsc;

use mesh_tests::servers::install::find_python;

use super::*;

/// `mesh mcp` with the most verbose logging, after the handshake of an old protocol version.
struct Session {
    child: Child,
    lines: mpsc::Receiver<String>,
}

impl Session {
    fn start(project: &Project) -> Self {
        let mut command = project.command(&["mcp --credential bob.json"]);
        command.env("MESH_LOG", "trace").stderr(File::create(project.path("mcp.log")).unwrap());
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let stdout = child.stdout.take().unwrap();
        let (sender, lines) = mpsc::channel();
        let mut stdout = BufReader::new(stdout).lines();
        std::thread::spawn(move || stdout.try_for_each(|line| sender.send(line.unwrap())));
        let mut session = Self { child, lines };
        let client = json!({ "name": "test", "version": "1" });
        let hello =
            json!({ "protocolVersion": "2024-11-05", "capabilities": {}, "clientInfo": client });
        let reply = session.request("initialize", &hello);
        assert_eq!(reply["result"]["protocolVersion"], "2024-11-05");
        session
    }

    fn receive(&self) -> Value {
        let message: Value = self.lines.recv_timeout(TIMEOUT).unwrap().parse().unwrap();
        assert_eq!(message["jsonrpc"], "2.0");
        message
    }

    /// Returns the response, and skips notifications.
    fn request(&mut self, method: &str, params: &Value) -> Value {
        let request = json!({ "jsonrpc": "2.0", "id": 1, "method": method, "params": params });
        writeln!(self.child.stdin.as_ref().unwrap(), "{request}").unwrap();
        std::iter::repeat_with(|| self.receive()).find(|message| message["id"] == 1).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn session_outlasts_outages_and_writes_only_protocol_messages() {
    let (project, up) = Project::up_with_people();
    drop(up);
    let mut session = Session::start(&project);
    let none = json!({});
    let count = json!({ "name": "stock_count" });
    assert_contains!(session.request("tools/list", &none)["error"].to_string(), "is running");
    assert_eq!(session.request("tools/call", &count)["result"]["isError"], true);

    let up = project.up_without_host();
    assert_eq!(session.receive()["method"], "notifications/tools/list_changed");
    let tools = session.request("tools/list", &none);
    assert_eq!(tools["result"]["tools"][0]["name"], "stock_count");
    let catalog = json!({ "name": "mesh-catalog_catalog_tools", "arguments": { "person": "bob" } });
    assert_contains!(session.request("tools/call", &catalog).to_string(), "unknown tool");
    assert!(project.read("mcp.log").contains("TRACE"));
    assert!(!project.read("mcp.log").contains(project.login("bob.json").password().expose()));

    // This leaves the mesh without a controller.
    let _stock = project.serve_stock(STOCK_FILE).await;
    let _server = Orphan::without_watchdog(project.up_server_pid());
    signal(up.child.id(), Signal::KILL);
    up.wait();
    assert_eq!(session.request("tools/list", &none), tools);
    for mut session in [session, Session::start(&project)] {
        let reply = session.request("tools/call", &count);
        assert_eq!(reply["result"]["structuredContent"], json!({ "count": 3 }));
        drop(session.child.stdin.take());
        block_until(|| session.child.try_wait().unwrap().is_some());
        assert!(session.child.wait().unwrap().success());
        assert_eq!(session.lines.iter().collect::<String>(), "");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn official_client_works_with_old_and_current_protocol_versions() {
    let (project, _up) = Project::up_with_people();
    let stock = project.serve_stock(STOCK_FILE).await;
    stock.handle("idle", |_| pending::<Result<(), _>>()).await.unwrap();
    let mut python = Command::new(find_python().unwrap());
    python.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/interop/mcp_client.py"));
    python.arg(env!("CARGO_BIN_EXE_mesh")).current_dir(&project.dir);
    let output = python.env("XDG_CONFIG_HOME", project.path("config")).output().unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
}
