//! Follows `docs/guides/celery.md` under traffic, with real workers and a traced producer.

use std::collections::BTreeMap;
use std::process::Command;

use mesh_tests::servers::install::find_python;
use mesh_tests::wait::block_until;

use super::fixture::{Fixture, Mesh};
use super::guide::block_of;
use crate::sdks::run;

const GUIDE: &str = include_str!("../../../../../docs/guides/celery.md");
const PACKAGES: [&str; 3] =
    ["celery==5.7.0", "opentelemetry-instrumentation-celery==0.67b2", "opentelemetry-sdk==1.46.2"];

/// Sends `invoice` with even numbers and `mail` with odd ones, and prints each with its trace.
const SHOP: &str = r#"
import itertools, signal, time
from opentelemetry import trace
from opentelemetry.instrumentation.celery import CeleryInstrumentor
from opentelemetry.sdk.trace import TracerProvider
import tasks

trace.set_tracer_provider(TracerProvider())
CeleryInstrumentor().instrument()
signals = []
signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
for order in itertools.takewhile(lambda _: not signals, itertools.count()):
    task = tasks.mail if order % 2 else tasks.invoice
    with trace.get_tracer("shop").start_as_current_span("request") as span:
        task.apply_async([order], headers={"tenant": f"é{order}"}, compression=None if order % 3 else "gzip")
    print(order, f"{span.get_span_context().trace_id:032x}")
    time.sleep(0.05)
"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_celery_application_moves_one_task_at_a_time() {
    let block = |name| block_of(GUIDE, name);
    let fixture = Fixture::shared(Mesh::Nats).await;
    let environment = fixture.dir().join("venv");
    run(Command::new(find_python().unwrap()).args(["-m", "venv"]).arg(&environment));
    run(Command::new(environment.join("bin/pip")).arg("install").args(PACKAGES));
    let python = |name: &str, arguments: &str| {
        let mut command = Command::new(environment.join("bin/python"));
        command.arg("-u").args(arguments.split(' ')).current_dir(fixture.dir());
        fixture.spawn(name, command.envs(fixture.env.clone()))
    };
    let worker = |queue: &str| {
        let options = format!("--pool solo --queues {queue} --hostname {queue}@localhost");
        python(queue, &format!("-m celery --app tasks worker {options}"))
    };
    // Celery sends what a task prints to its log.
    let output = |process: &str| fixture.read(process) + &fixture.read(&format!("{process}.log"));
    let runs = |process: &str, task: &str| {
        let output = output(process);
        let lines = output.lines().map(|line| line.rsplit("] ").next().unwrap());
        Vec::from_iter(lines.filter_map(|line| Some(line.strip_prefix(task)?.trim().to_owned())))
    };
    let wait_for_runs = |process, task| block_until(|| runs(process, task).len() >= 10);
    fixture.write("tasks.py", block("tasks.py"));
    fixture.write("shop.py", SHOP);
    let first_worker = worker("celery");
    let shop = python("shop", "shop.py");
    wait_for_runs("celery", "invoice");

    // Step 1.
    let _worker = worker("old");
    let source = block("jobs.py").replace("\"127.0.0.1:9465\"", "os.environ['HTTP']");
    let jobs = fixture.module("jobs", &format!("import os\n{source}"));
    fixture.write("bridge.toml", block("jobs.toml"));
    let _outgoing = fixture.start_bridge().ready();
    let routes = block("shop.toml").replace("celery.old", "old");
    fixture.write("bridge.toml", &routes);
    let incoming = fixture.start_bridge().waiting_for("another consumer");
    first_worker.stop();
    wait_for_runs("jobs", "invoice");
    wait_for_runs("old", "mail");

    // Step 2.
    jobs.stop();
    let source =
        source.replace("jobs.run()", &format!("{}jobs.run()", block("jobs.py, continued")));
    let _jobs = fixture.module("jobs", &format!("import os\n{source}"));
    incoming.stop();
    fixture.write("bridge.toml", &(routes + block("shop.toml, continued")));
    let _incoming = fixture.start_bridge();
    let moved_at = fixture.read("shop").lines().count();
    block_until(|| fixture.read("shop").lines().count() > moved_at + 20);
    shop.stop();

    let sent = fixture.read("shop");
    let traces = BTreeMap::from_iter(sent.lines().map(|line| line.split_once(' ').unwrap()));
    for (task, step) in [("invoice", 2), ("mail", 1)] {
        let all = || ["celery", "old", "jobs"].into_iter().flat_map(|process| runs(process, task));
        let expected = Vec::from_iter((0..traces.len()).step_by(step));
        block_until(|| all().count() >= expected.len());
        let mut orders = Vec::new();
        for run in all() {
            let [order, tenant, ..] = Vec::from_iter(run.split(' '))[..] else { panic!("{run}") };
            assert_eq!(tenant, format!("é{order}"));
            orders.push(order.parse::<usize>().unwrap());
        }
        orders.sort_unstable();
        assert_eq!(orders, expected, "each {task} runs once");
        let new = runs("jobs", task);
        assert!(new.len() >= 10, "{new:?}");
        // The workers have no tracer, so a `mail` that one of them has sent lacks a trace.
        let by_workers = Vec::from_iter(runs("celery", "invoice"));
        for run in
            new.iter().filter(|run| !by_workers.iter().any(|it| run.starts_with(&format!("{it} "))))
        {
            assert!(run.contains(traces[run.split(' ').next().unwrap()]), "{run}");
        }
    }
    assert_eq!(runs("old", "invoice"), [""; 0]);

    fixture.write("later.py", "import tasks\ntasks.mail.apply_async([0], countdown=600)");
    let _later = python("later", "later.py");
    block_until(|| fixture.mesh("dlq list").contains("shop.mail"));
}
