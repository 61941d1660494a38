//! Runs each example and compares its output with `expected/<name>.txt`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use mesh_tests::servers::Port;
use mesh_tests::servers::nats::{NatsConfig, NatsServer};
use mesh_tests::servers::rabbit::{Account, RabbitConfig, RabbitServer};

const PACKAGE: &str = env!("CARGO_MANIFEST_DIR");

/// These examples start a private RabbitMQ node.
const SLOW_EXAMPLES: [&str; 2] = ["on_amqp", "deploy"];
/// This example takes the URL of a broker.
const URL_EXAMPLE: &str = "any_broker";

fn file_stems(directory: &str) -> BTreeSet<String> {
    let entries = fs::read_dir(Path::new(PACKAGE).join(directory)).unwrap();
    entries.map(|entry| entry.unwrap().path().file_stem().unwrap().display().to_string()).collect()
}

/// Returns the binary that `cargo test` built for an example.
fn binary(name: &str) -> PathBuf {
    let test = env::current_exe().unwrap();
    let profile = test.ancestors().nth(2).unwrap();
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

fn assert_output(name: &str, args: &[&str]) {
    let run = Command::new(binary(name)).args(args).stdin(Stdio::null()).output().unwrap();
    assert!(run.status.success(), "{name}: {}", String::from_utf8_lossy(&run.stderr));
    let expected = fs::read_to_string(format!("{PACKAGE}/expected/{name}.txt")).unwrap();
    assert_eq!(String::from_utf8_lossy(&run.stdout), expected, "{name}");
}

#[test]
fn examples_print_the_expected_output() {
    let examples = file_stems("examples");
    assert_eq!(examples, file_stems("expected"));
    for name in examples
        .iter()
        .filter(|name| *name != URL_EXAMPLE && !SLOW_EXAMPLES.contains(&name.as_str()))
    {
        assert_output(name, &[]);
    }
}

#[tokio::test]
async fn url_example_runs_on_an_unconfigured_nats_server() {
    let nats = NatsServer::launch(NatsConfig::new()).await.unwrap();
    assert_output(URL_EXAMPLE, &[&nats.url()]);
}

#[tokio::test]
async fn full_tier_url_example_runs_on_an_unconfigured_rabbitmq() {
    let port = Port::reserve().unwrap();
    let config = RabbitConfig::new().plain_listener(port.address());
    let server = RabbitServer::launch(config).await.unwrap();
    let host = server.virtual_host().await.unwrap();
    host.account(&Account::new("guest", "guest").all_permissions()).await.unwrap();
    assert_output(URL_EXAMPLE, &[&format!("amqp://{}/{}", port.address(), host.name())]);
}

#[test]
fn full_tier_amqp_examples_print_the_expected_output() {
    SLOW_EXAMPLES.iter().for_each(|name| assert_output(name, &[]));
}
