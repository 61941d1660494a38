//! `mesh simulate`.

use std::fs;

use serde_json::Value;

use super::snapshots::transcript;
use super::{TestDir, program, text};

const SIMULATE: &str = "simulate --events events.ndjson";

const UNRELIABLE: &str = "
[[rule]]
fault = 'drop'
on = ['settle']
rate = 0.1
[[rule]]
fault = 'duplicate'
on = ['append', 'delivery']
rate = 0.1
";

/// Creates a mesh of three modules and a recording of 44 events.
fn shop(name: &str) -> TestDir {
    let dir = TestDir::new(name);
    dir.write(
        "mesh.toml",
        "nodes = [{ name = 'north' }, { name = 'south' }]
         [[assignments]]\nmodule = 'shop'\nmanifest = 'shop.toml'\nnodes = ['north']
         [[assignments]]\nmodule = 'stock'\nmanifest = 'stock.toml'\nnodes = ['south']
         [[assignments]]\nmodule = 'mail'\nmanifest = 'mail.toml'\nnodes = ['north', 'south']\n",
    );
    for (name, rest) in [
        ("shop", "emits = ['order.placed', 'order.left']"),
        ("stock", "emits = ['gone']\nconsumes = ['shop.order.placed']"),
        ("mail", "consumes = ['shop.order.placed', 'stock.>']"),
    ] {
        dir.write(&format!("{name}.toml"), format!("name = '{name}'\nversion = '1'\n{rest}"));
    }
    dir.write("events.ndjson", recording(40));
    dir
}

fn line(at_ms: u32, module: &str, event: &str) -> String {
    format!("{{\"at_ms\":{at_ms},\"module\":\"{module}\",\"event\":\"{event}\"}}\n")
}

/// Returns a recording of orders, with a `stock.gone` event after every tenth.
fn recording(orders: u32) -> String {
    let gone = |n| if n % 10 == 9 { line(n * 10, "stock", "gone") } else { String::new() };
    (0..orders).map(|n| line(n * 10, "shop", "order.placed") + &gone(n)).collect()
}

/// Runs the simulation with a fault file, and returns the exit code and the JSON report.
fn simulate(dir: &TestDir, faults: &str, arguments: &str) -> (i32, Value) {
    dir.write("faults.toml", faults);
    let (code, stdout, stderr) =
        dir.run(&format!("{SIMULATE} --faults faults.toml {arguments} --json"));
    assert_eq!(stderr, "");
    (code, serde_json::from_str(&stdout).unwrap())
}

#[test]
fn text_report() {
    let dir = shop("simulate-report");
    let lines = [
        line(0, "shop", "order.placed"),
        line(1, "shop", "order.stolen"),
        line(3, "shop", "order.left"),
        line(1, "stock", "gone"),
        line(6, "stock\\u001b[31m", "gone"),
    ];
    dir.write("mixed.ndjson", lines.concat());
    let commands = [SIMULATE, "simulate --events mixed.ndjson --keep-going"];
    insta::assert_snapshot!(transcript(&dir, &commands));
}

#[test]
fn invalid_input_exits_2_with_its_location() {
    let dir = shop("simulate-invalid");
    let deep = format!("{{\"at_ms\":0,\"body\":{}{}}}", "[".repeat(100_000), "]".repeat(100_000));
    let dated = |year| {
        format!("{{\"time\":\"{year}-01-01T00:00:00Z\",\"module\":\"stock\",\"event\":\"gone\"}}\n")
    };
    dir.write("bad", recording(2) + "nope\n");
    dir.write("deep", deep);
    dir.write("unix", r#"{"at_ms":1798159684400,"module":"stock","event":"gone"}"#);
    dir.write("decades", dated(1970) + &dated(2026));
    dir.write("key.toml", "[[rule]]\nfault = 'drop'\nlikely = 1");
    dir.write("module.toml", "[[module]]\nname = 'absent'\nfailure_rate = 1");
    dir.write("rule.toml", "[[rule]]\nfault = 'partition'\nprincipal = 'shop.south'\nto = '9ms'");
    for (arguments, expected) in [
        ("bad", "bad:3: "),
        ("deep", "deep:1: "),
        ("unix", "unix:1: "),
        ("decades", "decades:2: "),
        ("missing", "missing: "),
        (". --keep-going", ".:1: "),
        ("- --runs 2", "cannot reread"),
        ("/dev/null --runs 2", "cannot reread"),
        ("events.ndjson --faults key.toml", "likely"),
        ("events.ndjson --faults module.toml", "absent"),
        ("events.ndjson --faults rule.toml", "shop.south"),
        ("events.ndjson --plot missing/a.svg", "missing/a.svg: cannot write"),
    ] {
        let (code, stdout, stderr) = dir.run(&format!("simulate --events {arguments}"));
        assert_eq!((code, stdout.as_str()), (2, ""), "{arguments}");
        assert!(stderr.contains(expected) && stderr.len() < 1000, "{arguments}: {stderr}");
    }
}

#[test]
fn recording_can_be_stdin_or_empty() {
    let dir = shop("simulate-stdin");
    let stdin = fs::File::open(dir.0.join("events.ndjson")).unwrap();
    let run =
        program().current_dir(&dir.0).args(["simulate", "--events", "-"]).stdin(stdin).output();
    assert!(text(&run.unwrap().stdout).starts_with("44 events"));
    let (code, stdout, _) = dir.run("simulate --events - --plot empty.svg");
    assert!(code == 0 && stdout.starts_with("0 events"), "{stdout}");
}

#[test]
fn failing_handler_causes_redeliveries_and_dead_letters() {
    let faults =
        "seed = 5\n[[module]]\nname = 'stock'\nhandler_time = ['1ms', '9ms']\nfailure_rate = 0.7";
    let (code, report) = simulate(&shop("simulate-failing"), faults, "");
    assert_eq!((code, &report["seed"]), (0, &5.into()), "{report:#}");
    let consumers = report["consumers"].as_array().unwrap();
    let stock = consumers.iter().find(|consumer| consumer["consumer"] == "south_stock").unwrap();
    let count = |key: &str| stock[key].as_u64().unwrap();
    assert!(count("redelivered") > 0 && count("acked") + count("dead_lettered") == 40, "{stock}");
    assert_eq!(report["dead_letters"].as_array().unwrap().len() as u64, count("dead_lettered"));
}

#[test]
fn seed_determines_the_result_across_processes() {
    let dir = shop("simulate-seed");
    let (code, first) = simulate(&dir, UNRELIABLE, "--seed 11");
    assert!(code == 0 && first["faults"]["drop"].as_u64() > Some(0), "{first:#}");
    assert_eq!(simulate(&dir, UNRELIABLE, "--seed 11").1, first);
    let (code, last) = simulate(&dir, UNRELIABLE, "--seed 11 --runs 3");
    assert_eq!((code, &last["runs"], &last["seed"]), (0, &3.into(), &13.into()));
    assert_ne!(last["digest"], first["digest"]);
}

#[test]
fn first_failing_seed_is_shrunk_and_reproduces() {
    let dir = shop("simulate-shrink");
    let partition =
        "[[rule]]\nfault = 'partition'\nduration = '1h'\nprincipal = 'shop.*'\nrate = 0.02";
    let faults = format!("{UNRELIABLE}{partition}");
    let (code, report) = simulate(&dir, &faults, "--seed 1 --runs 50 --repro-dir repro");
    let repro = &report["repro"];
    assert_eq!((code, &repro["minimal"]), (1, &true.into()), "{report:#}");
    assert_eq!(repro["faults"].as_str().unwrap().matches("[[rule]]").count(), 1, "{repro}");
    let command = report["command"].as_str().unwrap().strip_prefix("mesh ").unwrap();
    let (code, stdout, _) = dir.run(command);
    let events = repro["events"].as_array().unwrap().len();
    assert!(
        events < 44 && code == 1 && stdout.starts_with(&format!("{events} events")),
        "{stdout}"
    );
}

#[test]
fn latency_includes_the_wait_at_a_partitioned_publisher() {
    let faults = "[[rule]]\nfault = 'partition'\nprincipal = 'shop.*'\nfrom = '5ms'\nto = '4s'";
    let (_, report) = simulate(&shop("simulate-partition"), faults, "");
    assert!(report["consumers"][0]["latency_ms"]["p50"].as_f64() > Some(3000.0), "{report}");
}

#[test]
fn default_node_is_the_first_by_name() {
    let dir = shop("simulate-node");
    let mesh = fs::read_to_string(dir.0.join("mesh.toml")).unwrap();
    dir.write("mesh.toml", mesh.replace("['north']", "['south', 'north']"));
    let faults = "[[rule]]\nfault = 'unconfirmed'\nprincipal = 'shop.north'\ntimes = 1";
    assert_eq!(simulate(&dir, faults, "").1["faults"]["unconfirmed"], 1);
}

#[test]
fn plot_labels_its_axes_and_consumers() {
    let dir = shop("simulate-plot");
    simulate(&dir, "[[module]]\nname = 'mail'\nhandler_time = ['5ms', '50ms']", "--plot a.svg");
    let svg = fs::read_to_string(dir.0.join("a.svg")).unwrap();
    for label in
        ["latency (ms)", "backlog (events)", "time (s)", "north_mail", "south_stock", "</svg>"]
    {
        assert!(svg.contains(label), "{label}");
    }
}

#[cfg(unix)]
#[test]
fn progress_is_drawn_on_a_terminal() {
    let dir = shop("simulate-progress");
    let mut command = program();
    command.current_dir(&dir.0).env("TERM", "xterm").args(SIMULATE.split(' '));
    let (run, terminal) = super::shell::on_terminal(&mut command);
    assert!(terminal.contains('%'), "{terminal:?}");
    assert_eq!(text(&run.stdout), dir.run(SIMULATE).1);
}

#[test]
fn guide_examples_run_and_all_keys_are_documented() {
    const GUIDE: &str = include_str!("../../../../docs/simulate.md");
    let block = |fence: &str| GUIDE.split(fence).nth(1).unwrap().split("```").next().unwrap();
    let dir = TestDir::with_readme_files("simulate-guide");
    dir.write("events.ndjson", block("```json\n"));
    let (_, report) = simulate(&dir, block("```toml\n"), "");
    assert_eq!((&report["events"], &report["seed"]), (&2.into(), &7.into()));
    for object in [&report, &report["counts"], &report["consumers"][0]] {
        for key in object.as_object().unwrap().keys().filter(|key| *key != "schema") {
            assert!(GUIDE.contains(&format!("`{key}`")), "{key} is not documented");
        }
    }
}
