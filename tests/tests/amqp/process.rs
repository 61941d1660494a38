//! Checks that a connection leaks no threads and logs no secrets. Threads and the logger are
//! process-wide, so the test runs itself again in a child process.

use std::process::Command;

use mesh_core::port::{ErrorKind, PublishOptions};
use mesh_testkit::fixtures::message;
use mesh_tests::amqp::*;
use mesh_transport_amqp::{AmqpOptions, Endpoint, connect};
use tracing::level_filters::LevelFilter;

const URL: &str = "MESH_TEST_AMQP_URL";
const PIN: &str = "MESH_TEST_AMQP_PIN";

fn io_threads() -> usize {
    let tasks = std::fs::read_dir("/proc/self/task").unwrap();
    let names =
        tasks.filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("comm")).ok());
    names.filter(|name| name.starts_with("lapin-io-loop")).count()
}

async fn run_child(url: &str, pin: &str) {
    tracing_subscriber::fmt()
        .with_max_level(LevelFilter::TRACE)
        .with_writer(std::io::stderr)
        .init();
    let endpoint = Endpoint::from_credential(&credential(url, pin, "n1.mail")).unwrap();
    let mail = connect(endpoint.clone(), AmqpOptions::default()).await.unwrap();
    assert_eq!(io_threads(), 2);

    // The broker returns this message, including its body.
    let returned = message("mesh.control.enrol", &password("n1.mail"));
    let options = PublishOptions { require_receiver: true, ..PublishOptions::default() };
    expect_error(mail.transport().publish(returned, options).await, ErrorKind::NoResponders);
    mail.transport().close(TIMEOUT).await;
    wait_until(|| io_threads() == 0).await;

    drop(connect(endpoint, AmqpOptions::default()).await.unwrap());
    wait_until(|| io_threads() == 0).await;
}

#[tokio::test]
async fn connection_leaves_no_thread_and_logs_no_secret() {
    if let (Ok(url), Ok(pin)) = (std::env::var(URL), std::env::var(PIN)) {
        return run_child(&url, &pin).await;
    }
    let (fixture, secret) = (Fixture::new().await, password("n1.mail"));
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "process::connection_leaves_no_thread_and_logs_no_secret"])
        .env(URL, fixture.host.url_for("n1.mail", &secret))
        .env(PIN, &fixture.fingerprint)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(log.contains("lapin"), "the log is empty");
    let bytes: Vec<_> = secret.bytes().map(|byte| byte.to_string()).collect();
    for secret in [secret, bytes.join(", ")] {
        assert_eq!(log.lines().find(|line| line.contains(&secret)), None);
    }
}
