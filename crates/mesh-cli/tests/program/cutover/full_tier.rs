//! Cutovers with faults.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

use mesh_simulation::Rng;
use mesh_tests::cutover::REPLICATED;
use mesh_tests::schedule::{self, Weight};
use mesh_tests::servers::rabbit::MemberChange;
use rustix::process::Signal;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Child;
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
/// The ordered modules of the smallest mesh.
const ORDERED: [&str; 4] = ["shop", "stock", "mail", "ledger"];

/// Starts a command and returns it, still running, once it reports a step that `is_wanted`.
async fn run_until(
    rig: &Rig,
    line: &str,
    mut is_wanted: impl FnMut(&str) -> bool,
) -> Option<Child> {
    let mut child = rig.command(line).arg("--json").stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.as_mut().unwrap()).lines();
    while let Some(line) = lines.next_line().await.unwrap() {
        // These lines repeat with changing counts, and are not steps.
        let is_live = line.contains("\"draining\"") || line.contains("\"waiting\"");
        if line.contains("mesh.cutover.progress/") && !is_live && is_wanted(&line) {
            return Some(child);
        }
    }
    assert_ne!(child.wait().await.unwrap().code(), Some(2), "{line}");
    None
}

/// Waits for a command from [`run_until`], reading its output so that it cannot block.
async fn exit_code(command: Child) -> i32 {
    command.wait_with_output().await.unwrap().status.code().unwrap()
}

async fn switched_rig() -> Rig {
    let rig = Rig::start(setup(4, 20)).await;
    rig.complete(ARM).await;
    rig.complete(SWITCH).await;
    rig
}

fn is_back_on_source(rig: &Rig) -> bool {
    !FileJournal::has_pending_rollback(&rig.dir.path().join(".mesh/cutover")).unwrap()
}

/// Checks the totals after faults. Order is not promised for the consumers in `unordered`.
async fn assert_nothing_lost(rig: &mut Rig, unordered: &[&str]) {
    let logs = rig.stop().await;
    assert_eq!(logs.totals(&[]).lost, 0);
    assert_eq!(logs.totals(&REPLICATED).duplicated, 0, "{:#?}", logs.repeats());
    assert_eq!(logs.totals(unordered).reordered, 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn killed_orchestrator_resumes_at_every_step() {
    let mut rig = Rig::start(setup(4, 60)).await;
    let mut rng = Rng::new(1);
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
    assert!(rig.source.predecessor.is_connected().await);
    rig.source.predecessor.disconnect().await;
    rig.expect(0, "mesh cutover retire --quiet 15s").await;
    assert_undisturbed(&mut rig).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn controller_moves_the_traffic_for_a_killed_rollback() {
    let mut rig = switched_rig().await;
    let mut rollback = rig.command(ROLLBACK).stdout(Stdio::null()).spawn().unwrap();
    let is_journalled = async || rig.read(".mesh/cutover/journal.json").contains("rolling-back");
    poll_every(Duration::from_millis(1), is_journalled).await;
    rollback.kill().await.unwrap();

    wait_until(async || is_back_on_source(&rig)).await;
    rig.expect_traffic(Backend::RabbitMq).await;
    assert_undisturbed(&mut rig).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn rollback_refuses_a_source_that_blocks_publishers() {
    let mut rig = switched_rig().await;
    let lower_limit = ["set_vm_memory_high_watermark", "absolute", "1000"];
    rig.source.nodes[0].control(&lower_limit).await.unwrap();
    let nodes = async || rig.source.management.get(&["nodes"]).await.unwrap();
    poll_every(Duration::from_millis(200), async || nodes().await[0]["mem_alarm"] == true).await;
    assert_contains(&rig.expect(1, ROLLBACK).await, "memory or disk alarm");
    rig.expect_traffic(Backend::Nats).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn killed_brokers_lose_nothing() {
    let mut rig = Rig::start(setup(4, 60)).await;
    let start_switch = async |rig: &Rig, step| {
        rig.complete(ARM).await;
        rig.complete(STATUS).await;
        let line = "mesh cutover switch --timeout 30s";
        run_until(rig, line, |progress| progress.contains(step)).await.unwrap()
    };

    let switch = start_switch(&rig, "\"handed-over\"").await;
    rig.kill_nats();
    exit_code(switch).await;
    let output = rig.expect(1, "mesh cutover rollback --unordered --timeout 5s").await;
    rig.start_module("mail");
    rig.expect_traffic(Backend::RabbitMq).await;
    for text in [output, rig.read("logs/ledger.log")] {
        assert_contains(&text, "order is given up");
    }
    rig.start_nats().await;
    wait_until(async || is_back_on_source(&rig)).await;
    rig.expect_traffic(Backend::RabbitMq).await;
    rig.complete("mesh cutover rollback --unordered").await;

    let switch = start_switch(&rig, "\"fenced\"").await;
    rig.source.nodes[0].kill().unwrap();
    assert_ne!(exit_code(switch).await, 0);
    rig.source.nodes[0].start().await.unwrap();
    for line in [SWITCH, FINISH] {
        rig.complete(line).await;
        rig.expect_traffic(Backend::Nats).await;
    }
    assert_nothing_lost(&mut rig, &ORDERED).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn offline_frozen_and_restart_only_modules_keep_their_order() {
    let mut rig = Rig::start(Setup { restart_only: Some("module5"), ..setup(7, 70) }).await;
    rig.stop_module("mail").await;
    // RabbitMQ takes a few seconds to list the properties of a new client.
    wait(async { while rig.run("mesh cutover plan").await.0 == 0 {} }).await;
    assert_contains(&rig.expect(1, ARM).await, "n1.module5");
    rig.complete("mesh cutover arm --restart-only n1.module5").await;
    assert_contains(&rig.expect(1, "mesh cutover switch --timeout 10s").await, "n1.mail");

    // A frozen process does not count as armed, so it freezes once the switch has begun. It stays
    // frozen until `switch` closes its connections, or RabbitMQ does so first for missed heartbeats.
    let line = "mesh cutover switch --without n1.mail --timeout 25s";
    let switch = run_until(&rig, line, |step| step.contains("\"opened\"")).await.unwrap();
    rig.signal("module4", Signal::STOP);
    assert_eq!(exit_code(switch).await, 1);

    // Follows the instructions until only the offline module's backlog remains.
    let switch = "mesh cutover switch --without n1.mail --timeout 5s --json";
    let mut seen = BTreeSet::new();
    let mut stopped = false;
    let mut was_closed = false;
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
            let users = status["users"].as_array().unwrap();
            let frozen = users.iter().find(|user| user["user"] == "n1.module4").unwrap();
            let has_left_source = frozen["state"] == "target" || frozen["state"] == "offline";
            if has_left_source || output.contains("n1.module4 has a connection that is closing") {
                was_closed = true;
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
    assert!(was_closed && seen.contains("start n1.module5"));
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
async fn ordered_modules_that_crash_during_switch_keep_their_order() {
    let mut rig = Rig::start(setup(4, 120)).await;
    rig.complete(ARM).await;
    rig.complete(STATUS).await;

    // `ledger` hangs before it crashes, so it restarts with a backlog on each broker. The one on
    // RabbitMQ exceeds the prefetch, so newer events could overtake it.
    rig.signal("ledger", Signal::STOP);
    wait_for_events_of_shop(&mut rig, Backend::RabbitMq, 1100).await;
    let line = "mesh cutover switch --without n1.ledger";
    let switch = run_until(&rig, line, |step| step.contains("\"opened\"")).await.unwrap();
    wait_for_events_of_shop(&mut rig, Backend::Nats, 10).await;
    for process in ["ledger", "stock", "stock-2", "mail"] {
        rig.start_module(process);
    }
    assert_ne!(exit_code(switch).await, 2);

    for line in [SWITCH, FINISH] {
        rig.complete(line).await;
        rig.expect_traffic(Backend::Nats).await;
    }
    assert_nothing_lost(&mut rig, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn rollback_keeps_the_order_while_nats_is_frozen() {
    let mut rig = Rig::start(setup(4, 120)).await;
    rig.complete(ARM).await;
    rig.complete(SWITCH).await;
    // Both modules get a backlog on each broker. One continues during the freeze, and one starts.
    rig.signal("ledger", Signal::STOP);
    rig.stop_module("mail").await;
    wait_for_events_of_shop(&mut rig, Backend::Nats, 300).await;
    rig.expect(1, "mesh cutover rollback --timeout 1s").await;

    rig.signal_nats(Signal::STOP);
    rig.signal("ledger", Signal::CONT);
    rig.start_module("mail");
    for log in ["logs/ledger.log", "logs/mail.log"] {
        wait_until(async || rig.read(log).contains("waiting for the cutover's target")).await;
    }
    wait_for_events_of_shop(&mut rig, Backend::RabbitMq, 300).await;
    rig.signal_nats(Signal::CONT);

    rig.complete(ROLLBACK).await;
    rig.expect_healthy().await;
    assert_nothing_lost(&mut rig, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn frozen_nats_ends_commands_at_their_timeout_and_does_not_disturb_an_armed_mesh() {
    let mut rig = Rig::start(setup(4, 20)).await;
    rig.complete(ARM).await;
    rig.complete(STATUS).await;

    rig.signal_nats(Signal::STOP);
    for command in [SWITCH, STATUS] {
        let output = rig.expect(1, &format!("{command} --timeout 3s")).await;
        assert_contains(&output, "connecting to NATS (the target) has had no answer for 2s");
        assert_contains(&output, "no answer within the timeout");
        rig.expect_traffic(Backend::RabbitMq).await;
    }
    rig.signal_nats(Signal::CONT);

    rig.complete(SWITCH).await;
    rig.expect_traffic(Backend::Nats).await;
    assert_undisturbed(&mut rig).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn modules_restart_in_each_phase_with_each_broker_down() {
    let mut rig = Rig::start(setup(4, 8)).await;
    // Each command, and the only broker that the mesh needs after it, unless it needs both.
    for (line, needed) in [
        (ARM, Some(Backend::RabbitMq)),
        ("mesh cutover switch --without n1.ledger", None),
        (SWITCH, Some(Backend::Nats)),
        (ROLLBACK, None),
    ] {
        if needed.is_some() {
            rig.complete(line).await;
        } else {
            // The backlog of `ledger` keeps the command from completing.
            rig.stop_module("ledger").await;
            let from = if line == ROLLBACK { Backend::Nats } else { Backend::RabbitMq };
            wait_for_events_of_shop(&mut rig, from, 5).await;
            assert_contains(&rig.expect(1, line).await, "n1.ledger has a backlog");
        }
        // The broker with the older events is stopped first, while it still has them.
        let mut brokers = [Backend::RabbitMq, Backend::Nats];
        brokers.rotate_left(usize::from(line == ROLLBACK));
        for down in brokers {
            match down {
                Backend::RabbitMq => rig.source.nodes[0].kill().unwrap(),
                Backend::Nats => rig.kill_nats(),
            }
            let working = needed.filter(|needed| *needed != down);
            rig.start_module("mail");
            rig.restart_module("ledger", working.is_some()).await;
            if let Some(backend) = working {
                rig.expect_traffic(backend).await;
            }
            match down {
                Backend::RabbitMq => rig.source.nodes[0].start().await.unwrap(),
                Backend::Nats => rig.start_nats().await,
            }
            rig.expect_healthy().await;
        }
    }
    rig.complete(ROLLBACK).await;
    assert_nothing_lost(&mut rig, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn mesh_leaves_a_slow_rabbitmq() {
    let mut rig = Rig::start(Setup { source: SourceKind::Proxied, ..setup(4, 1) }).await;
    rig.complete(ARM).await;
    rig.source.proxy.as_ref().unwrap().delay(Duration::from_secs(3));
    rig.expect(0, "mesh cutover switch --timeout 10m").await;
    rig.expect_traffic(Backend::Nats).await;
    // Otherwise each module would take 10 s to close its connections.
    rig.source.proxy.as_ref().unwrap().delay(Duration::ZERO);
    assert_nothing_lost(&mut rig, &[]).await;
}

/// Waits until `broker` has confirmed `count` more `shop.tick` events.
async fn wait_for_events_of_shop(rig: &mut Rig, broker: Backend, count: usize) {
    let start = mesh_tests::cutover::now();
    let is_tick = |record: &&Record| match record {
        Record::Published { stream, backend, .. } => stream == "shop.tick" && *backend == broker,
        _ => false,
    };
    wait_until(async || rig.logs().since("shop", start).filter(is_tick).count() >= count).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn twenty_modules_move_under_load_while_some_are_killed() {
    schedule::declare(Weight::Exclusive);
    let mut rig = Rig::start(setup(20, 500)).await;
    let killed = ["audit", "module9", "module15"];
    let events_per_round = mesh_tests::by_tier(2_500, 12_500);
    for (round, (line, backend)) in (1..).zip(ROUND_TRIP) {
        if let Some(command) = run_until(&rig, line, |_| true).await {
            killed.iter().for_each(|module| rig.start_module(module));
            assert_ne!(exit_code(command).await, 2, "{line}");
        }
        rig.complete(line).await;
        rig.expect_traffic(backend).await;
        while rig.logs().totals(&[]).published < round * events_per_round {
            sleep(Duration::from_secs(5)).await;
            rig.expect_traffic(backend).await;
        }
    }
    assert_nothing_lost(&mut rig, &[]).await;
    assert_eq!(rig.logs().failures().0, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn mesh_moves_to_a_cluster_whose_leader_is_killed() {
    let mut rig = Rig::start_with_members(setup(4, 20), &["a", "b", "c"]).await;
    for (round, (line, backend)) in ROUND_TRIP.into_iter().enumerate() {
        // The first switch is undisturbed. Each later move loses the leader after its first step.
        if round >= 3 && [ROLLBACK, SWITCH, FINISH].contains(&line) {
            let leader = async || rig.events_leader().await;
            let victim = poll_every(Duration::from_millis(100), leader).await;
            let command = run_until(&rig, line, |_| true).await.unwrap();
            rig.kill_server(victim);
            rig.start_member(victim);
            exit_code(command).await;
            let is_current = async || rig.run("mesh status").await.1.contains("all replicas are");
            wait(async { while !is_current().await {} }).await;
        }
        rig.complete(line).await;
        rig.expect_traffic(backend).await;
    }
    assert_eq!(rig.expect(0, "mesh dlq list").await.matches("shop.invalid").count(), 1);
    assert_nothing_lost(&mut rig, &[]).await;
    assert_eq!(rig.logs().failures().0, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn mesh_leaves_a_rabbitmq_cluster_that_lost_its_classic_queues() {
    let mut rig = Rig::start(Setup { source: SourceKind::Cluster, ..setup(4, 20) }).await;
    let victim = rig.source.nodes[2].name().to_owned();
    let control = rig.source.management.get(&["queues", "mesh", "control"]).await.unwrap();
    assert_eq!(control["node"], victim);
    // `apply` has spread the reply queues, although its administrator has no permissions here.
    assert!(!rig.run("mesh status").await.1.contains("the only node of these queues"));
    rig.complete(ARM).await;
    rig.complete(STATUS).await;

    rig.source.nodes[2].kill().unwrap();
    rig.expect_traffic(Backend::RabbitMq).await;
    assert_contains(&rig.run(STATUS).await.1, &victim);
    for line in [SWITCH, FINISH] {
        let output = rig.complete(line).await;
        let warns = output.lines().any(|line| line.contains("warning") && line.contains(&victim));
        assert!(warns, "`{line}` did not warn about {victim}\n{output}");
        rig.expect_traffic(Backend::Nats).await;
    }
    assert_nothing_lost(&mut rig, &ORDERED).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn commands_wait_for_a_queue_that_has_lost_its_majority() {
    let mut rig = Rig::start(Setup { source: SourceKind::Cluster, ..setup(4, 20) }).await;
    let change_majority = async |rig: &Rig, change| {
        // The last node has declared the queue, and so leads it at first.
        for node in &rig.source.nodes[1..] {
            node.change_member("mesh", "n1.ledger.events", change).await.unwrap();
        }
    };
    let expect_waiting = async |rig: &Rig, lines: &[&str]| {
        change_majority(rig, MemberChange::Stop).await;
        for line in lines {
            let output = rig.expect(1, &format!("{line} --timeout 10s")).await;
            assert_contains(&output, "n1.ledger.events does not answer");
        }
    };
    rig.complete(ARM).await;
    rig.stop_module("ledger").await;
    wait_for_events_of_shop(&mut rig, Backend::RabbitMq, 20).await;
    let switch = "mesh cutover switch --without n1.ledger";
    assert_contains(&rig.expect(1, switch).await, "n1.ledger has a backlog");
    rig.source.nodes[2]
        .change_member("mesh", "n1.ledger.events", MemberChange::Lead)
        .await
        .unwrap();
    expect_waiting(&rig, &[switch, FINISH]).await;

    // The module starts without its queue, and must not begin with the newer events on NATS.
    rig.start_module("ledger");
    let recover = async {
        rig.expect(1, STATUS).await;
        change_majority(&rig, MemberChange::Start).await;
    };
    tokio::join!(rig.complete(SWITCH), recover);

    expect_waiting(&rig, &[ROLLBACK, FINISH]).await;
    rig.expect_traffic(Backend::Nats).await;
    change_majority(&rig, MemberChange::Start).await;
    rig.complete(FINISH).await;
    assert_nothing_lost(&mut rig, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn switched_mesh_runs_and_finishes_without_rabbitmq() {
    let mut rig = Rig::start(setup(4, 60)).await;
    let expect_working = async |rig: &mut Rig| {
        rig.expect_traffic(Backend::Nats).await;
        rig.expect_healthy().await;
        rig.expect_idle_publish(Backend::Nats).await;
    };
    // The last broker that the idle publisher uses before the loss is RabbitMQ.
    rig.expect_idle_publish(Backend::RabbitMq).await;
    rig.complete(ARM).await;
    rig.complete(SWITCH).await;
    rig.source.nodes[0].kill().unwrap();
    expect_working(&mut rig).await;

    for module in ["mail", "ledger", "cron"] {
        rig.stop_module(module).await;
        rig.start_module(module);
    }
    expect_working(&mut rig).await;
    rig.stop_nats();
    rig.start_nats().await;
    expect_working(&mut rig).await;

    assert_ne!(rig.run(ROLLBACK).await.0, 0);
    assert_contains(&rig.run(STATUS).await.1, "phase: switched");
    let (code, output) = rig.run(FINISH).await;
    assert_ne!(code, 0, "{output}");
    assert_contains(&output, "--source-lost");
    expect_working(&mut rig).await;

    rig.expect(0, "mesh cutover finish --source-lost").await;
    expect_working(&mut rig).await;
    assert_nothing_lost(&mut rig, &[]).await;
}
