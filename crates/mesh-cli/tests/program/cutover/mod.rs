//! `mesh cutover` on real brokers, under traffic from module processes.

mod full_tier;
mod transfers;

use std::fs;

use mesh_cutover::FileJournal;
use mesh_tests::amqp::assert_contains;
use mesh_tests::cutover::{Backend, PREDECESSOR, Record, Rig, Setup, SourceKind, run_module};
use mesh_tests::schedule::{self, Weight};
use mesh_tests::wait::{poll_every, wait, wait_until};

use crate::sdks::Sdk;

const RUNBOOK: &str = include_str!("../../../../../docs/guides/cutover.md");

fn setup(modules: usize, rate: u32) -> Setup {
    let module_arguments = &["--nocapture", "--exact", "cutover::module"];
    let mesh = env!("CARGO_BIN_EXE_mesh").into();
    let source = SourceKind::Node;
    Setup {
        mesh,
        module_arguments,
        programs: Vec::new(),
        modules,
        rate,
        restart_only: None,
        source,
    }
}

/// The entry point of the module processes. In a normal test run, it does nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn module() {
    run_module().await;
}

/// Stops the mesh and checks that no event was lost, repeated or reordered, and nothing failed.
async fn assert_undisturbed(rig: &mut Rig) {
    let logs = rig.stop().await;
    let totals = logs.totals(&[]);
    let (publishes, calls) = logs.failures();
    let problems = [logs.repeats(), publishes, calls].concat();
    assert!(problems.is_empty(), "repeats and failures: {problems:#?}\n{totals:?}");
    assert_eq!((totals.lost, totals.reordered), (0, 0), "{totals:?}");
}

/// Returns the first command with `verb` in the runbook's shell blocks, without its comment.
fn runbook_line(verb: &str) -> &'static str {
    let blocks = RUNBOOK.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    let mut lines = blocks.flat_map(str::lines).filter_map(|line| line.split('#').next());
    lines.find(|line| line.starts_with(&format!("mesh cutover {verb}"))).unwrap()
}

/// Runs a command of the runbook once, and checks that the whole mesh then works on `backend`.
async fn move_to(rig: &mut Rig, verb: &str, backend: Backend) {
    rig.expect(0, runbook_line(verb)).await;
    rig.expect_idle_publish(backend).await;
    rig.expect_traffic(backend).await;
    rig.expect_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn runbook_moves_a_running_mesh_of_three_languages() {
    // Each SDK has an ordered module and an unordered one. `shop`, `ledger` and `cron` use Rust.
    let programs = [
        ("stock", Sdk::TypeScript),
        ("stock-2", Sdk::TypeScript),
        ("audit-2", Sdk::TypeScript),
        ("audit", Sdk::Python),
        ("mail", Sdk::Python),
    ];
    let programs = programs.map(|(process, sdk)| (process, sdk.program("ring"))).into();
    // Installing the SDKs can take a minute, during which other tests may use the machine.
    schedule::declare(Weight::Heavy);
    let source = SourceKind::FromEnvironment;
    let rate = mesh_tests::by_tier(20, 60);
    let mut rig = Rig::start(Setup { source, programs, ..setup(4, rate) }).await;
    let printed = rig.dir.path().join("tail.log");
    let stdout = fs::File::create(&printed).unwrap().into();
    let dir = rig.dir.path();
    let _tail = crate::event::start_tail(dir, "", stdout).await;
    let tail_started = mesh_tests::cutover::now();
    let mesh_id = |rig: &Rig| {
        mesh_core::credential::Credential::parse(rig.read("credentials/n1.shop.json"))
            .unwrap()
            .mesh_id()
    };
    let original_id = mesh_id(&rig);

    check_plan(&rig, runbook_line("plan")).await;
    // Nothing comes between `arm` and `switch`, so a slow call can still be running on RabbitMQ.
    rig.expect(0, runbook_line("arm")).await;
    move_to(&mut rig, "switch", Backend::Nats).await;
    move_to(&mut rig, "rollback", Backend::RabbitMq).await;

    rig.expect(0, runbook_line("arm")).await;
    rig.expect_traffic(Backend::RabbitMq).await;
    assert_contains(&rig.expect(2, "mesh cutover finish").await, "cannot finish");
    let other_command = FileJournal::lock(&rig.dir.path().join(".mesh/cutover")).unwrap();
    assert_contains(&rig.expect(2, "mesh cutover switch").await, "another");
    drop(other_command);
    move_to(&mut rig, "switch", Backend::Nats).await;
    let (_, status) = rig.run("mesh cutover status").await;
    assert_contains(&status, "dead letters on the source, which `finish` moves: 1");
    move_to(&mut rig, "finish", Backend::Nats).await;

    // The predecessor stays connected, so `retire` waits for its whole timeout.
    let retire = runbook_line("retire");
    assert_contains(&rig.expect(1, &format!("{retire} --timeout 5s")).await, PREDECESSOR);

    let letters = rig.expect(0, "mesh dlq list").await;
    assert_eq!(letters.matches("shop.invalid").count(), 1, "{letters}");
    assert_eq!(rig.source.management.names("users").await.unwrap(), rig.source.other_users);
    assert!(rig.source.predecessor.is_connected().await);
    assert_undisturbed(&mut rig).await;
    let ids = rig.logs().records().filter_map(|(_, _, record)| match record {
        Record::Published { stream, number, started, .. } if *started > tail_started => {
            Some(format!("{stream}-{number}"))
        }
        _ => None,
    });
    let ids: std::collections::HashSet<_> = ids.collect();
    let words = || fs::read_to_string(&printed).unwrap().split(' ').map(String::from).collect();
    wait_until(async || ids.is_subset(&words())).await;

    // A rotation updates the file that the module reads, and keeps its deduplication store.
    let file = rig.dir.path().join("credentials/n1.shop.json");
    rig.expect(0, "mesh credential rotate shop").await;
    assert_eq!(mesh_sdk::connect_without_store(&file).await.unwrap().system(), "nats");
    assert_eq!(mesh_id(&rig), original_id);
}

/// Checks that neither `plan` nor an `arm` with a wrong password changes anything.
async fn check_plan(rig: &Rig, line: &str) {
    let state = async || {
        let files = ["credentials", ".mesh"].map(|dir| fs::read_dir(rig.dir.path().join(dir)));
        let files = files.map(|dir| dir.unwrap().count());
        (rig.source.management.get(&["definitions"]).await.unwrap(), files)
    };
    let before = state().await;
    rig.expect(0, line).await;
    assert_eq!(state().await, before);

    let login = rig.read(".mesh/management.json");
    rig.write(".mesh/management.json", &login.replace('@', "wrong@"));
    assert_contains(&rig.expect(2, "mesh cutover arm").await, "401");
    rig.write(".mesh/management.json", &login);
    assert_eq!(state().await.0, before.0);
}
