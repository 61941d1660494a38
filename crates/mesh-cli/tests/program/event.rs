//! `mesh event` on NATS and RabbitMQ. The cutover test also runs `mesh event tail`.

use std::fs::{self, File};
use std::path::Path;
use std::process::Stdio;

use mesh_core::message::Message;
use mesh_core::port::AppendOptions;
use mesh_core::topology::StreamName;
use mesh_tests::amqp::assert_contains;
use mesh_tests::wait::{poll_api, wait, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

use crate::dlq::{Project, expect_runs, subscribe};

/// Starts `mesh event tail` with its notes in `notes.log`, and waits until it is listening.
pub(crate) async fn start_tail(dir: &Path, arguments: &str, stdout: Stdio) -> Child {
    let mut command = Command::from(crate::program());
    command.args(format!("event tail {arguments}").split_whitespace()).current_dir(dir);
    let notes = File::create(dir.join("notes.log")).unwrap();
    let child = command.stdout(stdout).stderr(notes).kill_on_drop(true).spawn().unwrap();
    wait_until(async || fs::read_to_string(dir.join("notes.log")).unwrap().contains("listening"))
        .await;
    child
}

/// Waits for a successful exit, and returns the notes followed by stdout.
async fn output(dir: &Path, tail: Child) -> String {
    let output = wait(tail.wait_with_output()).await.unwrap();
    assert!(output.status.success());
    fs::read_to_string(dir.join("notes.log")).unwrap() + &crate::text(&output.stdout)
}

fn publish(project: &Project, events: &[&str]) {
    for event in events {
        let command = format!("event publish {event} --credential .mesh/credentials/shop.json");
        let (code, _, stderr) = project.dir.run(&command);
        assert_eq!(code, if event.starts_with("undeclared") { 2 } else { 0 }, "{stderr}");
    }
}

async fn publish_and_tail(project: &Project) {
    let dir = &project.dir.0;
    let shop = project.connect("shop").await;
    publish(project, &["paid 1", "undeclared"]);
    let mut closed = start_tail(dir, "", Stdio::piped()).await;
    drop(closed.stdout.take());
    let paid = start_tail(dir, "*.paid --count 1", Stdio::piped()).await;
    let invalid = Message::new("mesh.events.shop.paid".parse().unwrap(), "{");
    shop.streams().unwrap().append(invalid, AppendOptions::default()).await.unwrap();
    publish(project, &["shop.placed 7", "paid [1.50,\"\u{202e}\"] --id first"]);
    let printed = output(dir, paid).await;
    assert_contains(&printed, "shop.paid: invalid event");
    assert_contains(&printed, r#"Z shop.paid first [1.50,"\u202e"]"#);
    output(dir, closed).await;
    let stock = project.broker(1).await;
    expect_runs(&mut subscribe(&stock, 0).await, &[(7, 1)]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn tail_on_nats_creates_nothing_and_reports_a_gap_after_a_restart() {
    let project = Project::new("event-nats", "event");
    let server = project.on_nats().await;
    let controller = project.provision().await;
    let admin = controller.require_log().unwrap();
    let resources = admin.list().await.unwrap();
    publish_and_tail(&project).await;
    let tail = start_tail(&project.dir.0, "--count 1 --json", Stdio::piped()).await;
    assert_eq!(admin.list().await.unwrap(), resources);

    let pid = Pid::from_raw(tail.id().unwrap().cast_signed()).unwrap();
    kill_process(pid, Signal::STOP).unwrap();
    publish(&project, &["paid 1", "paid 2", "placed 3"]);
    admin
        .purge(StreamName::Events, Some(&"mesh.events.shop.paid".parse().unwrap()), 99)
        .await
        .unwrap();
    server.server().restart().await.unwrap();
    kill_process(pid, Signal::CONT).unwrap();
    let printed = output(&project.dir.0, tail).await;
    assert!(printed.contains("2 events were deleted") && printed.ends_with(":3}\n"), "{printed}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn tail_on_rabbitmq_uses_a_bounded_queue_that_ends_with_the_process() {
    let project = Project::new("event-rabbitmq", "event");
    let host = project.on_rabbitmq().await;
    let path = ["queues", host.name()];
    let queues = async || host.management().get(&path).await.unwrap().to_string();
    let tail = start_tail(&project.dir.0, "", Stdio::null()).await;
    let limit = r#""x-max-length-bytes":67108864,"x-overflow":"drop-head""#;
    poll_api(async || queues().await.contains(limit)).await;
    publish_and_tail(&project).await;
    drop(tail);
    poll_api(async || !queues().await.contains("live.")).await;
}
