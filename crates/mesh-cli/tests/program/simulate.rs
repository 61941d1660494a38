//! `mesh simulate`: recorded events through a mesh.

use std::fs;
use std::io::Write as _;
use std::process::Stdio;

use serde_json::Value;

use super::snapshots::in_each_form;
use super::{Folder, mesh, program, text};

/// A mesh of a shop, its stock and its mail, and what is recorded of it.
fn folder(name: &str) -> Folder {
    let folder = Folder::new(name);
    folder.write(
        "mesh.toml",
        "nodes = [{ name = 'north' }, { name = 'south' }]
         [[assignments]]\nmodule = 'shop'\nmanifest = 'shop.toml'\nnodes = ['north']
         [[assignments]]\nmodule = 'stock'\nmanifest = 'stock.toml'\nnodes = ['south']
         [[assignments]]\nmodule = 'mail'\nmanifest = 'mail.toml'\nnodes = ['north', 'south']\n",
    );
    let module = |name: &str, rest: &str| {
        folder.write(&format!("{name}.toml"), format!("name = '{name}'\nversion = '1'\n{rest}"));
    };
    module("shop", "emits = ['order.placed', 'order.left']");
    module("stock", "emits = ['gone']\nconsumes = ['shop.order.placed']");
    module("mail", "consumes = ['shop.order.placed', 'stock.>']");
    folder.write("events.ndjson", recording(40));
    folder
}

/// Orders, every tenth of which empties a shelf.
fn recording(orders: u32) -> String {
    let mut lines = String::new();
    for n in 0..orders {
        let at = n * 10;
        lines += &format!(r#"{{"at_ms":{at},"module":"shop","event":"order.placed","body":{n}}}"#);
        lines.push('\n');
        if n % 10 == 9 {
            lines += &format!(r#"{{"at_ms":{at}.5,"module":"stock","event":"gone"}}"#);
            lines.push('\n');
        }
    }
    lines
}

const PLAIN: &str = "simulate --mesh mesh.toml --events events.ndjson";

fn run(folder: &Folder, command: &str) -> (Option<i32>, String, String) {
    let run = program().current_dir(&folder.0).args(command.split(' ')).output().unwrap();
    (run.status.code(), text(&run.stdout), text(&run.stderr))
}

fn json(folder: &Folder, command: &str) -> (Option<i32>, Value) {
    let (code, out, told) = run(folder, &format!("{command} --json"));
    assert_eq!(told, "", "{out}");
    (code, serde_json::from_str(&out).unwrap())
}

/// Without what the simulation's own insides decide: its digest, and how often it looked at its promises.
fn shape(shown: &str) -> String {
    let mut shape = shown.to_owned();
    for (begin, end) in [("\"digest\":\"", "\""), ("\"tested\":{", "}")] {
        let Some(from) = shape.find(begin).map(|at| at + begin.len()) else { continue };
        let to = from + shape[from..].find(end).unwrap();
        shape.replace_range(from..to, "…");
    }
    shape
}

#[test]
fn a_recording_without_faults_is_good_in_every_form() {
    let folder = folder("simulate-good");
    insta::assert_snapshot!(shape(&in_each_form(&folder, PLAIN)));
}

#[test]
fn what_is_refused_and_what_cant_be_read_is_listed_with_its_line() {
    let folder = folder("simulate-refused");
    folder.write(
        "events.ndjson",
        r#"{"at_ms":0,"module":"shop","event":"order.placed"}
{"at_ms":1,"module":"shop","event":"order.stolen"}
{"at_ms":2,"module":"ship","event":"order.placed"}
{"at_ms":3,"module":"shop","event":"order.left"}
{"at_ms":4,"module":"stock","event":"gone","node":"north"}
{"at_ms":5,"module":"stock","vent":"gone"}
{"at_ms":1,"module":"stock","event":"gone"}
{"at_ms":6,"module":"stock\u001b[31m","event":"gone"}
"#,
    );
    insta::assert_snapshot!(shape(&in_each_form(&folder, &format!("{PLAIN} --keep-going"))));
}

#[test]
fn a_bad_line_ends_it_with_file_and_line() {
    let folder = folder("simulate-bad");
    for (line, problem) in [
        ("{\"at_ms\":0", "EOF while parsing"),
        ("nope", "expected ident"),
        ("{\"at_ms\":0,\"module\":\"a\0b\",\"event\":\"x\"}", "control character"),
        ("{\"at_ms\":0,\"module\":\"shop\",\"event\":\"gone\",\"bod\":1}", "unknown field `bod`"),
    ] {
        folder.write("events.ndjson", format!("{}{line}\n", recording(2)));
        let (code, out, told) = run(&folder, PLAIN);
        assert_eq!((code, out.as_str()), (Some(2), ""), "{told}");
        assert!(told.contains("events.ndjson:3: ") && told.contains(problem), "{told}");
        assert!(told.contains("hint: "), "{told}");
    }
    let deep = format!("{}{}", "[".repeat(100_000), "]".repeat(100_000));
    let line = format!("{{\"at_ms\":0,\"module\":\"shop\",\"event\":\"gone\",\"body\":{deep}}}");
    folder.write("events.ndjson", line);
    let (code, _, told) = run(&folder, PLAIN);
    assert_eq!(code, Some(2));
    assert!(told.len() < 1000 && told.contains("events.ndjson:1: "), "{told}");
}

#[test]
fn files_that_are_not_there_or_not_theirs_are_told() {
    let folder = folder("simulate-files");
    folder.write("faults.toml", "[[rule]]\nfault = \"drop\"\nlikely = 1\n");
    for (command, told) in [
        (format!("{PLAIN} --faults faults.toml"), "unknown field `likely`"),
        (format!("{PLAIN} --faults nowhere.toml"), "nowhere.toml: can't read it"),
        ("simulate --mesh mesh.toml --events nowhere".to_owned(), "nowhere: can't read it"),
        ("simulate --mesh nowhere --events events.ndjson".to_owned(), "nowhere: can't read it"),
        ("simulate --mesh mesh.toml --events - --runs 2".to_owned(), "stdin can be read once"),
        (format!("{PLAIN} --runs 0"), "invalid value '0'"),
        (format!("{PLAIN} --plot nowhere/a.svg"), "nowhere/a.svg: can't write it"),
    ] {
        let (code, out, err) = run(&folder, &command);
        assert_eq!((code, out.as_str()), (Some(2), ""), "{command}");
        assert!(err.contains(told), "{command}\n{err}");
    }
    folder.write("faults.toml", "[[module]]\nname = \"nobody\"\nfails = 1\n");
    let (code, _, err) = run(&folder, &format!("{PLAIN} --faults faults.toml"));
    assert_eq!(code, Some(2));
    assert!(err.contains("no module nobody"), "{err}");
}

#[test]
fn stdin_is_read_where_a_minus_stands() {
    let folder = folder("simulate-stdin");
    let mut child = program()
        .current_dir(&folder.0)
        .args(["simulate", "--mesh", "mesh.toml", "--events", "-", "--json"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(recording(10).as_bytes()).unwrap();
    let run = child.wait_with_output().unwrap();
    let answer: Value = serde_json::from_slice(&run.stdout).unwrap();
    assert_eq!((run.status.code(), &answer["events"]), (Some(0), &Value::from(11)));
}

#[test]
fn modules_that_fail_are_tried_again_and_buried() {
    let folder = folder("simulate-failing");
    folder.write(
        "faults.toml",
        "seed = 5\n[[module]]\nname = \"stock\"\ntakes_ms = [1, 9]\nfails = 0.7\n",
    );
    let (code, answer) = json(&folder, &format!("{PLAIN} --faults faults.toml"));
    assert_eq!(code, Some(0), "{answer:#}");
    assert_eq!(answer["seed"], 5);
    let of = |consumer: &str| {
        let all = answer["consumers"].as_array().unwrap();
        all.iter().find(|one| one["consumer"] == consumer).unwrap()
    };
    let stock = of("south_stock");
    assert!(stock["again"].as_u64() > Some(0), "{stock}");
    assert_eq!(stock["acked"].as_u64().unwrap() + stock["dead"].as_u64().unwrap(), 40);
    assert_eq!(stock["dead"], answer["counts"]["dead"]);
    assert!(stock["latency_ms"]["max"].as_f64() > Some(1.0));
    assert_eq!(of("north_mail")["acked"], 44);
    assert_eq!(
        answer["dead"].as_array().unwrap().len() as u64,
        answer["counts"]["dead"].as_u64().unwrap()
    );
}

const RULES: &str = "
[[rule]]
fault = \"drop\"
on = [\"settle\"]
rate = 0.1
[[rule]]
fault = \"duplicate\"
on = [\"append\", \"delivery\"]
rate = 0.1
[[rule]]
fault = \"reorder\"
behind = 3
within_ms = 50
rate = 0.1
";

#[test]
fn the_same_seed_is_the_same_in_two_processes_and_another_is_not() {
    let folder = folder("simulate-same");
    folder.write("faults.toml", RULES);
    let command = format!("{PLAIN} --faults faults.toml --seed");
    let (code, first) = json(&folder, &format!("{command} 11"));
    assert_eq!(code, Some(0), "{first:#}");
    assert!(first["faults"]["drop"].as_u64() > Some(0), "{first:#}");
    assert!(first["counts"]["again"].as_u64() > Some(0), "{first:#}");
    assert_eq!(json(&folder, &format!("{command} 11")).1, first);
    assert_ne!(json(&folder, &format!("{command} 12")).1["digest"], first["digest"]);
}

#[test]
fn the_first_seed_that_fails_is_reduced_and_fails_again() {
    let folder = folder("simulate-reduced");
    let cut =
        "[[rule]]\nfault = \"partition\"\nlasting_ms = 3600000\nof = \"shop.*\"\nrate = 0.02\n";
    folder.write("faults.toml", format!("{RULES}{cut}"));
    let command = format!("{PLAIN} --faults faults.toml --seed 1 --runs 50 --reduced least");
    let (code, answer) = json(&folder, &command);
    assert_eq!(code, Some(1), "{answer:#}");
    let reduced = &answer["reduced"];
    assert_eq!(reduced["how"], "refused: disconnected");
    assert_eq!(reduced["is_least"], true);
    let faults = reduced["faults"].as_str().unwrap();
    assert_eq!(faults.matches("[[rule]]").count(), 1, "{faults}");
    assert!(reduced["events"].as_array().unwrap().len() < 44);
    let again = answer["again"].as_str().unwrap().strip_prefix("mesh ").unwrap();
    assert!(again.contains("--events least/events.ndjson --faults least/faults.toml"), "{again}");
    let (code, answer) = json(&folder, again);
    assert_eq!(code, Some(1));
    assert!(answer["refused"].as_array().unwrap().iter().any(|one| one["kind"] == "disconnected"));
    assert_eq!(
        answer["events"].as_u64().unwrap() as usize,
        reduced["events"].as_array().unwrap().len()
    );
}

#[test]
fn many_seeds_without_a_failure_are_good() {
    let folder = folder("simulate-runs");
    folder.write("faults.toml", RULES);
    let (code, answer) = json(&folder, &format!("{PLAIN} --faults faults.toml --runs 5"));
    assert_eq!((code, &answer["runs"], &answer["seed"]), (Some(0), &5.into(), &4.into()));
    assert!(answer.get("reduced").is_none());
}

#[test]
fn the_plot_has_axes_with_units_and_a_line_for_each_consumer() {
    let folder = folder("simulate-plot");
    folder.write("faults.toml", "[[module]]\nname = \"mail\"\ntakes_ms = [5, 50]\n");
    let (code, ..) = run(&folder, &format!("{PLAIN} --faults faults.toml --plot a.svg"));
    assert_eq!(code, Some(0));
    let svg = fs::read_to_string(folder.0.join("a.svg")).unwrap();
    assert!(svg.starts_with("<svg ") && svg.ends_with("</svg>\n"));
    for part in ["(ms)", "(count)", "clock (s)", "north_mail: ", "south_mail: ", "south_stock: "] {
        assert!(svg.contains(part), "{part}\n{svg}");
    }
    assert_eq!(svg.matches("<polyline ").count() + svg.matches("<circle ").count(), 6);
}

#[test]
fn an_empty_recording_is_good() {
    let folder = folder("simulate-empty");
    folder.write("events.ndjson", "\n\n");
    let (code, answer) = json(&folder, PLAIN);
    assert_eq!((code, &answer["events"]), (Some(0), &0.into()));
    let run = mesh(&["simulate", "--help"]);
    assert!(text(&run.stdout).contains("Exit codes:"));
}

#[test]
fn what_can_not_be_read_to_its_end_says_nothing_of_the_mesh() {
    let folder = folder("simulate-folder");
    fs::create_dir(folder.0.join("events")).unwrap();
    for command in ["", " --keep-going", " --runs 2"] {
        let (code, out, told) =
            run(&folder, &format!("simulate --mesh mesh.toml --events events{command}"));
        assert_eq!((code, out.as_str()), (Some(2), ""), "{command}");
        assert!(told.contains("events") && !told.contains("passes over"), "{told}");
    }
}

#[cfg(unix)]
#[test]
fn a_pipe_is_read_once_and_refused_where_each_run_would_read_it() {
    let folder = folder("simulate-pipe");
    let pipe = folder.0.join("pipe");
    assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let command = "simulate --mesh mesh.toml --events pipe";
    let (code, _, told) = run(&folder, &format!("{command} --runs 2"));
    assert_eq!(code, Some(2));
    assert!(told.contains("can be read once"), "{told}");
    // Opening one end waits for the other.
    let writer = std::thread::spawn(move || fs::write(pipe, recording(10)).unwrap());
    let (code, answer) = json(&folder, command);
    writer.join().unwrap();
    assert_eq!((code, &answer["events"]), (Some(0), &11.into()));
}

#[cfg(unix)]
#[test]
fn a_bar_is_drawn_on_a_terminal_alone_and_taken_away() {
    let folder = folder("simulate-bar");
    folder.write("events.ndjson", recording(10_000));
    let mut command = program();
    command.current_dir(&folder.0).args(PLAIN.split(' '));
    let (run, shown) = super::output::on_a_terminal(&mut command);
    assert_eq!(run.status.code(), Some(0), "{shown}");
    assert!(
        shown.contains("] ") && shown.contains(" %  ") && shown.contains(" events"),
        "{shown:?}"
    );
    assert!(shown.ends_with("\r\u{1b}[K"), "{shown:?}");
    let (code, out, told) = self::run(&folder, PLAIN);
    assert_eq!((code, told.as_str()), (Some(0), ""));
    assert_eq!(out, text(&run.stdout));
}

#[test]
fn what_the_page_shows_is_played_and_every_key_is_on_it() {
    const PAGE: &str = include_str!("../../../../docs/simulate.md");
    let block = |begin: &str| PAGE.split(begin).nth(1).unwrap().split("```").next().unwrap();
    let (folder, _) = super::readme::files("simulate-page");
    folder.write("monday.ndjson", block("```json\n"));
    folder.write("bad-day.toml", block("```toml\n"));
    let monday = "simulate --mesh mesh.toml --events monday.ndjson";
    let (code, answer) = json(&folder, monday);
    assert_eq!((code, &answer["events"]), (Some(0), &2.into()), "{answer:#}");
    let (_, answer) = json(&folder, &format!("{monday} --faults bad-day.toml"));
    assert_eq!(answer["seed"], 7);
    let row =
        |key: &str| PAGE.contains(&format!("| `{key}`")) || PAGE.contains(&format!(", `{key}`"));
    let keys =
        answer.as_object().unwrap().keys().chain(answer["counts"].as_object().unwrap().keys());
    for key in keys.filter(|key| *key != "schema") {
        assert!(row(key), "{key} is not on the page");
    }
}

#[test]
fn the_wait_at_a_publisher_that_is_cut_off_is_part_of_the_latency() {
    let folder = folder("simulate-waiting");
    folder
        .write("f.toml", "[[rule]]\nfault = 'partition'\nof = 'shop.*'\nfrom_ms = 5\nto_ms = 4000");
    let (code, answer) = json(&folder, &format!("{PLAIN} --faults f.toml"));
    assert_eq!(code, Some(0), "{answer}");
    assert!(answer["consumers"][0]["latency_ms"]["p50"].as_f64().unwrap() > 3000.0, "{answer}");
}

#[test]
fn a_rule_that_means_nobody_is_refused() {
    let folder = folder("simulate-nobody");
    for (of, expected) in [("no.where", 2), ("shop.south", 2), ("*.south", 0), ("host.*", 0)] {
        folder.write("f.toml", format!("[[rule]]\nfault = 'partition'\nof = '{of}'\nto_ms = 9"));
        let (code, _, told) = run(&folder, &format!("{PLAIN} --faults f.toml"));
        assert_eq!((code, told.contains(of)), (Some(expected), expected == 2), "{of}: {told}");
    }
}

#[test]
fn an_event_without_a_node_is_emitted_on_the_first_by_name() {
    let folder = folder("simulate-first");
    let file = fs::read_to_string(folder.0.join("mesh.toml")).unwrap();
    folder.write("mesh.toml", file.replace("['north']", "['south', 'north']"));
    folder.write("f.toml", "[[rule]]\nfault = 'unconfirmed'\nof = 'shop.north'\ntimes = 1");
    assert_eq!(json(&folder, &format!("{PLAIN} --faults f.toml")).1["faults"]["unconfirmed"], 1);
}

#[test]
fn a_time_decades_after_the_beginning_is_refused() {
    let folder = folder("simulate-decades");
    let line = |when| format!("{{{when},\"module\":\"stock\",\"event\":\"gone\"}}\n");
    let dates = [r#""time":"1970-01-01T00:00:00Z""#, r#""time":"2026-01-01T00:00:00Z""#];
    for (lines, expected) in
        [(line(r#""at_ms":1798159684400"#), "use `time`"), (dates.map(line).concat(), "ten years")]
    {
        folder.write("events.ndjson", lines);
        let (code, _, told) = run(&folder, PLAIN);
        assert!(code == Some(2) && told.contains(expected), "{told}");
    }
}
