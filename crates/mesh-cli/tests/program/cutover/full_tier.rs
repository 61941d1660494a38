//! Cutovers with faults. Each test runs many processes, so only one runs at a time.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

use mesh_simulation::Rng;
use mesh_tests::amqp::wait;
use rustix::process::Signal;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Child;
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::*;

const ARM: &str = "mesh cutover arm";
const STATUS: &str = "mesh cutover status";
const SWITCH: &str = "mesh cutover switch";
const ROLLBACK: &str = "mesh cutover rollback";
const FINISH: &str = "mesh cutover finish";
/// Each command, and the broker that stores new events after it.
const ROUND_TRIP: [(&str, Backend); 8] = [
    (ARM, Backend::RabbitMq),
    (STATUS, Backend::RabbitMq),
    (SWITCH, Backend::Nats),
    (ROLLBACK, Backend::RabbitMq),
    (ARM, Backend::RabbitMq),
    (STATUS, Backend::RabbitMq),
    (SWITCH, Backend::Nats),
    (FINISH, Backend::Nats),
];

static EXCLUSIVE: Mutex<()> = Mutex::const_new(());

/// Starts a command and returns it, still running, once it reports a step that `is_wanted`.
async fn run_until(
    rig: &Rig,
    line: &str,
    mut is_wanted: impl FnMut(&str) -> bool,
) -> Option<Child> {
    let mut child = rig.command(line).arg("--json").stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.as_mut().unwrap()).lines();
    while let Some(line) = lines.next_line().await.unwrap() {
        if line.contains("mesh.cutover.progress/") && is_wanted(&line) {
            return Some(child);
        }
    }
    assert_ne!(child.wait().await.unwrap().code(), Some(2), "{line}");
    None
}

/// Checks the totals after faults. Order is not promised for the consumers in `unordered`.
async fn assert_nothing_lost(rig: &mut Rig, unordered: &[&str]) {
    let logs = rig.stop().await;
    let (all, ordered) = (logs.totals(&[]), logs.totals(unordered));
    assert_eq!((all.lost, all.duplicated, ordered.reordered), (0, 0, 0), "{all:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn killed_orchestrator_resumes_at_every_step() {
    let _exclusive = EXCLUSIVE.lock().await;
    let (mut rig, mut rng) = (Rig::start(setup(4, 60)).await, Rng::new(1));
    for (round, (line, backend)) in ROUND_TRIP.into_iter().enumerate() {
        // The first half is killed after each step, and the second half also between steps.
        for _ in 0..if round < 4 { 0 } else { 8 } {
            let mut child = rig.command(line).stdout(Stdio::null()).spawn().unwrap();
            sleep(rng.duration_between(Duration::ZERO, Duration::from_millis(700))).await;
            child.kill().await.unwrap();
        }
        let mut steps = BTreeSet::new();
        while let Some(mut child) =
            run_until(&rig, line, |step| steps.insert(step.to_owned())).await
        {
            child.kill().await.unwrap();
        }
        assert!(round >= 4 || line == STATUS || !steps.is_empty(), "{line} reported no step");
        rig.complete(line).await;
        rig.expect_traffic(backend).await;
    }
    assert_eq!(rig.expect(0, "mesh dlq list").await.matches("shop.invalid").count(), 1);
    assert!(rig.predecessor.is_connected().await);
    rig.predecessor.disconnect().await;
    rig.expect(0, "mesh cutover retire --quiet 15s").await;
    assert_undisturbed(&mut rig).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn killed_brokers_lose_nothing() {
    let _exclusive = EXCLUSIVE.lock().await;
    let mut rig = Rig::start(setup(4, 60)).await;
    let start_switch = async |rig: &Rig, step| {
        rig.complete(ARM).await;
        rig.complete(STATUS).await;
        let line = "mesh cutover switch --timeout 10s";
        run_until(rig, line, |progress| progress.contains(step)).await.unwrap()
    };

    let mut switch = start_switch(&rig, "\"handed-over\"").await;
    rig.kill_nats();
    switch.wait().await.unwrap();
    rig.expect(1, "mesh cutover rollback --unordered --timeout 5s").await;
    rig.expect_traffic(Backend::RabbitMq).await;
    rig.start_nats().await;
    rig.complete("mesh cutover rollback --unordered").await;

    let mut switch = start_switch(&rig, "\"fenced\"").await;
    rig.rabbit.kill().unwrap();
    assert!(!switch.wait().await.unwrap().success());
    rig.rabbit.start().await.unwrap();
    for line in [SWITCH, FINISH] {
        rig.complete(line).await;
        rig.expect_traffic(Backend::Nats).await;
    }
    assert_nothing_lost(&mut rig, &["shop", "stock", "audit", "mail"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn offline_frozen_and_restart_only_modules_keep_their_order() {
    let _exclusive = EXCLUSIVE.lock().await;
    let mut rig = Rig::start(Setup { restart_only: Some("module5"), ..setup(7, 70) }).await;
    rig.stop_module("mail").await;
    rig.complete(ARM).await;
    assert_contains(&rig.expect(1, "mesh cutover switch --timeout 10s").await, "n1.mail");
    rig.signal("module4", Signal::STOP);

    // Follows the instructions until only the offline module's backlog remains.
    let switch = "mesh cutover switch --without n1.mail n1.module5 --timeout 3s --json";
    let (mut seen, mut stopped) = (BTreeSet::new(), false);
    let follow = async {
        loop {
            let output = rig.expect(1, switch).await;
            let status = output.lines().find(|line| line.contains("mesh.cutover.status/"));
            let status: Value = serde_json::from_str(status.expect(&output)).unwrap();
            let waiting = status["waiting_for"].as_array().unwrap().iter();
            let waiting =
                waiting.map(|item| ["kind", "user"].map(|key| item[key].as_str().unwrap()));
            let waiting: Vec<_> = waiting.map(|item| item.join(" ")).collect();
            let has = |item: &str| waiting.iter().any(|waiting| waiting == item);
            if !has("disconnection n1.module4") {
                rig.signal("module4", Signal::CONT);
            }
            if has("stop n1.module5") && !std::mem::replace(&mut stopped, true) {
                rig.stop_module("module5").await;
            } else if has("start n1.module5") && std::mem::take(&mut stopped) {
                rig.start_module("module5");
            } else if waiting.iter().all(|item| item.ends_with("n1.mail")) {
                break;
            }
            seen.extend(waiting);
        }
    };
    wait(follow).await;
    assert!(seen.contains("disconnection n1.module4") && seen.contains("start n1.module5"));
    assert_ne!(rig.run("mesh cutover finish --timeout 1s").await.0, 0);

    rig.start_module("mail");
    for line in [SWITCH, FINISH] {
        rig.complete(line).await;
        rig.expect_traffic(Backend::Nats).await;
    }
    assert_nothing_lost(&mut rig, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn twenty_modules_move_100_000_events_while_some_are_killed() {
    let _exclusive = EXCLUSIVE.lock().await;
    let (mut rig, killed) = (Rig::start(setup(20, 500)).await, ["audit", "module9", "module15"]);
    for (round, (line, backend)) in (1..).zip(ROUND_TRIP) {
        if let Some(mut command) = run_until(&rig, line, |_| true).await {
            killed.iter().for_each(|module| rig.start_module(module));
            assert_ne!(command.wait().await.unwrap().code(), Some(2), "{line}");
        }
        rig.complete(line).await;
        while rig.logs().totals(&[]).published < round * 12_500 {
            rig.expect_traffic(backend).await;
            sleep(Duration::from_secs(5)).await;
        }
        rig.expect_traffic(backend).await;
    }
    assert_nothing_lost(&mut rig, &killed).await;
    assert_eq!(rig.logs().failures().0, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn mesh_moves_to_a_cluster_whose_members_are_killed() {
    let _exclusive = EXCLUSIVE.lock().await;
    let mut rig = Rig::start_with_members(setup(4, 20), &["a", "b", "c"]).await;
    let mut victims = ["a", "b", "c"].into_iter();
    for (round, (line, backend)) in ROUND_TRIP.into_iter().enumerate() {
        // The first switch is undisturbed. Each later move loses a member after its first step.
        if round == 3 {
            assert_eq!(rig.logs().totals(&[]).reordered, 0);
        }
        if round >= 3 && [ROLLBACK, SWITCH, FINISH].contains(&line) {
            let mut command = run_until(&rig, line, |_| true).await.unwrap();
            let victim = victims.next().unwrap();
            rig.kill_server(victim);
            rig.start_member(victim);
            command.wait().await.unwrap();
            let is_current = async || rig.run("mesh status").await.1.contains("all replicas are");
            wait(async { while !is_current().await {} }).await;
        }
        rig.complete(line).await;
        rig.expect_traffic(backend).await;
    }
    assert_eq!(rig.expect(0, "mesh dlq list").await.matches("shop.invalid").count(), 1);
    assert_nothing_lost(&mut rig, &["shop", "stock", "audit", "mail"]).await;
    assert_eq!(rig.logs().failures().0, [""; 0]);
}
