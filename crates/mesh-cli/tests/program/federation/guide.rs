//! Follows the two-realm setup in docs/federation.md.

use std::fs;
use std::process::Command;

use mesh_core::json::RawJson;
use mesh_federation::{Call, ComponentHost, HostOptions};
use mesh_tests::servers::Certificate;
use mesh_tests::servers::nats::{NatsConfig, NatsServer, ServerPaths};

use super::fixture::Process;
use crate::{TestDir, composed_server, text};

const GUIDE: &str = include_str!("../../../../../docs/federation.md");
const SERVER_CONF: &str = include_str!("../../../../../docs/federation-server.conf");
const MESH: &str = include_str!("../../../../../docs/federation-mesh.toml");

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn hand_written_server_configuration_works() {
    let configure = |paths: &ServerPaths| {
        let (certificate, key) = paths.certificate.clone().unwrap();
        let conf = SERVER_CONF
            .replace("0.0.0.0:4222", &paths.client.to_string())
            .replace("/etc/nats/cert.pem", certificate.to_str().unwrap())
            .replace("/etc/nats/key.pem", key.to_str().unwrap());
        // The fixture uses the monitoring port as its readiness check.
        format!("http: \"{}\"\n{conf}", paths.monitoring)
    };
    let config = NatsConfig::composed(configure).tls(Certificate::local().unwrap());
    let server = NatsServer::launch(config).await.unwrap();
    let script = script("credential()").replace("127.0.0.1:4222", &server.address().to_string());
    let script = format!("PIN={}\n{script}", server.fingerprint().unwrap());
    follow_guide(&TestDir::new("federation-guide"), &script).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn composed_server_configuration_works() {
    let dir = TestDir::new("federation-composed");
    let (mesh, _) = MESH.split_once("[bus]\n").unwrap();
    let (server, bus) = composed_server::launch(&dir, mesh).await;
    let recomposed = composed_server::compose(&dir.0, &bus, mesh);
    assert_eq!(recomposed, fs::read_to_string(server.config_file()).unwrap());
    follow_guide(&dir, &script("gateway-inside.acme.json").replace("store acme", "acme")).await;
    assert!(!server.log().contains("Permissions Violation"), "{}", server.log());
}

/// Returns the guide's shell block that contains `marker`, without the lines that the test replaces.
fn script(marker: &str) -> String {
    let mut blocks = GUIDE.split("```sh\n").skip(1).map(|block| block.split("```").next().unwrap());
    let lines = blocks.find(|block| block.contains(marker)).unwrap().lines();
    let is_replaced = |line: &str| {
        ["mesh ", "nats-server ", "PIN="].iter().any(|start| line.trim_start().starts_with(start))
    };
    lines.filter(|line| !is_replaced(line)).collect::<Vec<_>>().join("\n")
}

/// Creates the credentials and gateways, then runs each `mesh federation` command of the guide.
async fn follow_guide(dir: &TestDir, credentials: &str) {
    let setup = format!("set -e\n{credentials}\n{}", script("for realm in"));
    let run = Command::new("sh").args(["-c", &setup]).current_dir(&dir.0).output().unwrap();
    assert!(run.status.success(), "{setup}\n{}", text(&run.stderr));
    let _gateways =
        ["acme/gateway.toml", "shop/gateway.toml"].map(|file| Process::serve(dir, file));
    let bus = mesh_sdk::connect(dir.0.join("shop/stock.json")).await.unwrap();
    let stock = ComponentHost::new("shop.example".parse().unwrap(), bus, HostOptions::default());
    let count = |_: Call| async { Ok(RawJson::string("7 apples")) };
    let _count = stock.accept("stock.accepts.count".parse().unwrap(), count).await.unwrap();

    let commands = GUIDE.lines().filter_map(|line| line.trim().strip_prefix("mesh federation "));
    let commands: Vec<_> = commands.map(|line| line.split(" #").next().unwrap()).collect();
    assert!(commands.len() >= 7, "{commands:?}");
    for command in commands {
        if command.starts_with("watch") {
            let mut watch =
                Process::start(dir, &format!("federation {command} --credential acme/ann.json"));
            watch.wait_for("watching");
            stock.emit(&"stock.emits.gone".parse().unwrap(), &RawJson::NULL).await.unwrap();
            watch.wait_for("event");
        } else if !command.starts_with("serve") || command.contains("--check") {
            let mut program = crate::program();
            program.current_dir(&dir.0).env("MESH_CREDENTIAL", "acme/ann.json");
            let run = program.arg("federation").args(command.split_whitespace()).output().unwrap();
            assert!(run.status.success(), "{command}: {}", text(&run.stderr));
            assert!(!command.starts_with("call") || run.stdout == b"\"7 apples\"\n");
        }
    }
}
