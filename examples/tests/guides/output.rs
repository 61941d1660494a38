//! Runs each example and compares its output with `expected/<name>.txt`.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use mesh_tests::schedule::{self, Weight};
use mesh_tests::servers::Port;
use mesh_tests::servers::nats::{NatsConfig, NatsServer};
use mesh_tests::servers::rabbit::{Account, RabbitConfig, RabbitServer};
use mesh_tests::wait::wait_until;
use tokio::io::{AsyncBufReadExt as _, BufReader};

const PACKAGE: &str = env!("CARGO_MANIFEST_DIR");

/// These examples need a broker, and have their own tests. Those of `realm_bridge` are in
/// `mesh-cli`, because they run gateways.
const BROKER_EXAMPLES: [&str; 5] =
    ["any_broker", "deploy", "embed_in_axum", "quickstart", "realm_bridge"];

fn file_stems(directory: &str) -> BTreeSet<String> {
    let entries = fs::read_dir(Path::new(PACKAGE).join(directory)).unwrap();
    entries.map(|entry| entry.unwrap().path().file_stem().unwrap().display().to_string()).collect()
}

/// Returns the binary that `cargo test` built for an example.
fn binary(name: &str) -> PathBuf {
    let test = env::current_exe().unwrap().canonicalize().unwrap();
    let build = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap().canonicalize().unwrap();
    let profile = test.ancestors().find(|path| path.parent() == Some(&build)).unwrap();
    // With a separate build directory, Cargo links the examples into the target directory.
    let target = env::var_os("CARGO_TARGET_DIR")
        .map(|target| Path::new(&target).join(profile.file_name().unwrap()));
    let file = format!("examples/{name}{}", env::consts::EXE_SUFFIX);
    let mut candidates =
        target.into_iter().chain([profile.to_owned()]).map(|directory| directory.join(&file));
    candidates
        .find(|path| path.exists())
        .expect("the examples are not built: run `cargo test -p mesh-examples` without `--test`")
}

pub(crate) fn example(name: &str) -> Command {
    schedule::declare(Weight::Normal);
    let mut command = Command::new(binary(name));
    command.env_remove("MESH_CREDENTIAL").stdin(Stdio::null());
    command
}

/// Runs an example, and returns its log.
fn assert_output(example: &mut Command) -> String {
    let run = example.output().unwrap();
    let name = Path::new(example.get_program()).file_stem().unwrap().display();
    assert!(run.status.success(), "{name}: {}", String::from_utf8_lossy(&run.stderr));
    let expected = fs::read_to_string(format!("{PACKAGE}/expected/{name}.txt")).unwrap();
    assert_eq!(String::from_utf8_lossy(&run.stdout), expected, "{name}");
    String::from_utf8_lossy(&run.stderr).into_owned()
}

#[test]
fn examples_print_the_expected_output() {
    for name in file_stems("examples") {
        if !BROKER_EXAMPLES.contains(&name.as_str()) {
            assert_output(&mut example(&name));
        }
    }
}

async fn run_url_examples(url: &str) {
    let state = tempfile::tempdir().unwrap();
    let environment = [("MESH_URL", url), ("MESH_STATE", state.path().to_str().unwrap())];
    crate::core_libraries::federate_at(url).await.unwrap();
    assert_output(example("any_broker").arg(url));
    let log = assert_output(example("quickstart").envs(environment).env("RUST_LOG", "info"));
    assert!(log.contains("INFO") && !log.to_lowercase().contains("error"), "{log}");
    crate::embedding::publish_at(url).await.unwrap();

    let unused = Port::reserve().unwrap();
    let no_broker = format!("nats://{}", unused.address());
    for (url, placed) in [(url, " 202 "), (&no_broker, " 503 ")] {
        let mut server = tokio::process::Command::from(example("embed_in_axum"));
        server.envs(environment).env("MESH_URL", url).stderr(Stdio::piped()).kill_on_drop(true);
        let mut server = server.spawn().unwrap();
        let mut lines = BufReader::new(server.stderr.take().unwrap()).lines();
        let line = lines.next_line().await.unwrap().unwrap();
        for (request, status) in [("POST /orders/7", placed), ("GET /stock/lamp", " 503 ")] {
            wait_until(async || {
                let mut stream = TcpStream::connect(line.split('/').nth(2).unwrap()).unwrap();
                stream.set_read_timeout(Some(mesh_tests::wait::TIMEOUT)).unwrap();
                write!(stream, "{request} HTTP/1.0\r\n\r\n").unwrap();
                std::io::read_to_string(stream).unwrap().contains(status)
            })
            .await;
        }
    }
}

#[tokio::test]
async fn url_examples_run_on_an_unconfigured_nats_server() {
    let nats = NatsServer::launch(NatsConfig::new().jetstream()).await.unwrap();
    run_url_examples(&nats.url()).await;
    crate::core_libraries::start_replicas_at(&nats.url()).await.unwrap();
}

#[tokio::test]
async fn full_tier_url_examples_run_on_an_unconfigured_rabbitmq() {
    let port = Port::reserve().unwrap();
    let config = RabbitConfig::new().plain_listener(port.address());
    let server = RabbitServer::launch(config).await.unwrap();
    let host = server.virtual_host().await.unwrap();
    host.account(&Account::new("guest", "guest").all_permissions()).await.unwrap();
    run_url_examples(&format!("amqp://{}/{}", port.address(), host.name())).await;
}

#[test]
fn full_tier_deploy_example_prints_the_expected_output() {
    assert_output(&mut example("deploy"));
}
