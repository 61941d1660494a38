//! Follows the first trial in docs/guides/federation.md.

use std::process::Command;

use mesh_core::json::RawJson;
use mesh_core::port::Connection;
use mesh_federation::{Call, ComponentHost, HostOptions};
use mesh_tests::servers::Port;
use mesh_tests::servers::nats::{NatsConfig, NatsServer};
use mesh_tests::servers::rabbit::{Account, RabbitConfig, RabbitServer};
use serde_json::json;

use super::GONE;
use super::fixture::Process;
use crate::{TestDir, composed_server, text};

const GUIDE: &str = include_str!("../../../../../docs/guides/federation.md");

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn first_trial_works_on_an_unconfigured_nats_server() {
    let server = NatsServer::launch(NatsConfig::new()).await.unwrap();
    first_trial("federation-trial", &server.url(), "").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn full_tier_first_trial_works_on_an_unconfigured_rabbitmq() {
    let port = Port::reserve().unwrap();
    let config = RabbitConfig::new().plain_listener(port.address());
    let server = RabbitServer::launch(config).await.unwrap();
    let host = server.virtual_host().await.unwrap();
    host.account(&Account::new("guest", "guest").all_permissions()).await.unwrap();
    let url = format!("amqp://guest:guest@{}/{}", port.address(), host.name());
    // With a name, `--config` connects as the same principal as the running gateway.
    first_trial("federation-trial-amqp", &url, "gateway = \"g1\"\\n").await;
}

async fn first_trial(name: &str, url: &str, settings: &str) {
    let section = section("A first trial").replace("nats://localhost:4222", url);
    let section = section.replace("printf '", &format!("printf '{settings}"));
    follow(&TestDir::new(name), &section, mesh_sdk::connect_endpoint(url).await.unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn composed_routers_carry_an_event_between_realms_that_are_not_peers() {
    let dir = TestDir::new("federation-routers");
    let gone = "emits = ['stock.emits.gone']\nsubscribes = ['stock.emits.gone']";
    let realms = [
        ("acme", "parent = 'hub.example'", ""),
        ("hub", "children = ['acme.example', 'shop.example']", "peers = ['shop.example']"),
        ("shop", "parent = 'hub.example'", &format!("peers = ['hub.example']\n{gone}")),
    ];
    let mut mesh = "credentials = 'credentials'\nnodes = []\n".to_owned();
    for (name, router, rest) in realms {
        mesh += &format!(
            "[[realms]]\nname = '{name}.example'\ngateways = ['{name}']\n{router}\n{rest}\n"
        );
        let file = format!(
            "realm = '{name}.example'\nbackbone.credential = 'credentials/gateway.{name}.json'
             local.credential = 'credentials/gateway-local.{name}.json'
             policy.default_access = 'allow'\n[router]\n{router}"
        );
        dir.write(name, file);
    }
    let _server = composed_server::launch(&dir, &mesh).await;
    let _gateways = ["acme", "hub", "shop"].map(|file| Process::serve(&dir, file));
    let mut watch = Process::start(&dir, &format!("federation watch {GONE} --config hub"));
    watch.wait_for("watching");
    for realm in ["acme", "shop"] {
        let (code, stdout, stderr) =
            dir.run(&format!("--json federation emit {GONE} \"{realm}\" --config {realm}"));
        assert!(code == 0 && stdout.contains("mesh.federation.emit/1"), "{stderr}");
        assert_eq!(watch.wait_for("event")["body"], realm);
    }
    for (command, expected) in [
        ("call matrix://shop.example/stock.accepts.count", "`peers`"),
        ("emit matrix://acme.example/stock.emits.gone", "`emits`"),
        ("emit matrix://acme.example/_edge.emits.reply", "only the gateway"),
    ] {
        let (code, _, stderr) = dir.run(&format!("federation {command} --config acme"));
        assert!(code == 2 && stderr.contains(expected), "{command}: {stderr}");
    }
}

pub(super) fn section(title: &str) -> &'static str {
    GUIDE.split("\n## ").find(|section| section.starts_with(title)).unwrap()
}

pub(super) fn shell_blocks(section: &str) -> impl Iterator<Item = &str> {
    section.split("```sh\n").skip(1).map(|block| block.split("```").next().unwrap())
}

/// Runs the shell blocks of a section. The broker is running, and `stock` is connected to it.
async fn follow(dir: &TestDir, section: &str, stock: Connection) {
    let (programs, setup): (Vec<_>, Vec<_>) = shell_blocks(section)
        .flat_map(str::lines)
        .map(|line| line.split(" #").next().unwrap().trim())
        .partition(|line| line.starts_with("mesh ") || line.starts_with("nats-server"));
    let setup = setup.join("\n");
    let run = Command::new("sh").args(["-ec", &setup]).current_dir(&dir.0).output().unwrap();
    assert!(run.status.success(), "{setup}\n{}", text(&run.stderr));
    let stock = ComponentHost::new("shop.example".parse().unwrap(), stock, HostOptions::default());
    let count = |_: Call| async { Ok(RawJson::string("7 apples")) };
    let _count = stock.accept("stock.accepts.count".parse().unwrap(), count).await.unwrap();

    let mut gateways = Vec::new();
    let mut watch = None;
    for command in programs.iter().filter_map(|line| line.strip_prefix("mesh federation ")) {
        if let Some(file) = command.strip_prefix("serve ") {
            gateways.push(Process::serve(dir, file));
        } else if command.starts_with("watch") {
            let process = Process::start(dir, &format!("federation {command}"));
            watch.insert(process).wait_for("watching");
        } else {
            let mut program = crate::program();
            program.current_dir(&dir.0);
            program.arg("federation").args(command.split(' ').map(|word| word.trim_matches('\'')));
            let run = program.output().unwrap();
            assert!(run.status.success(), "{command}: {}", text(&run.stderr));
            assert!(!command.starts_with("call") || run.stdout == b"\"7 apples\"\n");
            if command.starts_with("emit") {
                assert_eq!(
                    watch.as_mut().unwrap().wait_for("event")["body"],
                    json!({ "apples": 2 })
                );
            }
        }
    }
    stock.emit(&"stock.emits.gone".parse().unwrap(), &RawJson::string("last")).await.unwrap();
    assert_eq!(watch.unwrap().wait_for("event")["body"], "last");
}
