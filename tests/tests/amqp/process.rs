//! Checks that a connection leaks no threads and logs no secrets or errors. Threads and the logger
//! are process-wide, so the test runs itself again in a child process.

use std::process::Command;

use mesh_core::port::{ErrorKind, PublishOptions};
use mesh_testkit::fixtures::message;
use mesh_tests::amqp::*;
use mesh_tests::wait::wait_until;
use mesh_transport_amqp::{AmqpOptions, Endpoint, connect};
use tracing::level_filters::LevelFilter;

use crate::amqp::{EVENT, TOOL};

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
    // Close with open channels of every kind and an unacknowledged delivery.
    let _subscription = subscribe(&mail, EVENT).await.unwrap();
    let mut calls = serve(&mail, TOOL).await.unwrap();
    round_trip(&mail, TOOL, &mut calls).await;
    // Only the first consumer declares the queue, and warns about it.
    let consume = async || try_consume(&mail, events_of("n1_mail"), &[EVENT]).await.unwrap();
    drop(consume().await);
    let mut deliveries = consume().await;
    append(&mail, EVENT, "1").await;
    let _delivery = next(&mut deliveries, "1").await;
    mail.transport().close(TIMEOUT).await;
    wait_until(async || io_threads() == 0).await;

    drop(connect(endpoint, AmqpOptions::default()).await.unwrap());
    wait_until(async || io_threads() == 0).await;
}

#[tokio::test]
async fn connection_leaves_no_thread_and_logs_no_secret_or_error() {
    if let (Ok(url), Ok(pin)) = (std::env::var(URL), std::env::var(PIN)) {
        return run_child(&url, &pin).await;
    }
    let fixture = Fixture::new().await.with_exchanges().await;
    let secret = password("n1.mail");
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "amqp::process::connection_leaves_no_thread_and_logs_no_secret_or_error"])
        .env(URL, fixture.host.url_for("n1.mail", &secret))
        .env(PIN, &fixture.fingerprint)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(log.contains("lapin"), "the log is empty");
    assert_eq!(log.matches("destroys its rejected events").count(), 1);
    let bytes: Vec<_> = secret.bytes().map(|byte| byte.to_string()).collect();
    // lapin's internal task logs an error in only some closes, so it must log nothing.
    for forbidden in [&secret, &bytes.join(", "), "ERROR", "Handling internal RPC"] {
        assert_eq!(log.lines().find(|line| line.contains(forbidden)), None);
    }
}
