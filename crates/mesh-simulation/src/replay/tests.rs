use std::time::Duration;

use mesh_control::compose::{Composition, More, Source};
use proptest::prelude::*;

use super::*;

const MESH: &str = "
    nodes = [{ name = 'n1' }, { name = 'n2' }]
    assignments = [
        { module = 'shop', manifest = 'shop.toml', nodes = ['n1'] },
        { module = 'mail', manifest = 'mail.toml', nodes = ['n1', 'n2'] },
    ]
";

fn mesh() -> Composition {
    let source = |file, text| Source { file, text };
    let shop = "name = 'shop'\nversion = '1'\nemits = ['sold', 'left']";
    let mail = "name = 'mail'\nversion = '1'\nemits = ['sent']\nconsumes = ['shop.sold']";
    let modules = [source("shop.toml", shop), source("mail.toml", mail)];
    Composition::of(source("mesh.toml", MESH), &modules, &More::default()).unwrap()
}

fn read(text: &str) -> Vec<Result<Recorded, LineError>> {
    Recording::new(text.as_bytes()).collect()
}

fn play(text: &str, scenario: &str) -> Replayed {
    let (mesh, scenario) = (mesh(), Scenario::from_toml(scenario).unwrap());
    Replay::new(&mesh, &scenario).lenient(true).play(7, read(text), &mut |_| true).unwrap()
}

/// So many sales, a millisecond apart.
fn sales(count: u32) -> String {
    let line =
        |n| format!("{{\"at_ms\":{n},\"module\":\"shop\",\"event\":\"sold\",\"body\":{n}}}\n");
    (0..count).map(line).collect()
}

#[test]
fn a_recording_is_played_to_each_that_consumes_it() {
    let played = play(&sales(5_000), "");
    assert_eq!(played.failing(), None, "{:?}", played.report);
    let counts = played.report.counts;
    assert_eq!((played.events, counts.kept, counts.handled), (5_000, 5_000, 10_000));
    assert_eq!(counts.consumed_by_nobody, 0);
    assert!(played.report.until >= Duration::from_millis(4_999));
}

#[test]
fn an_id_that_comes_again_is_kept_once_and_nothing_is_lost() {
    let line =
        |at| format!("{{\"at_ms\":{at},\"module\":\"shop\",\"event\":\"sold\",\"id\":\"one\"}}\n");
    for again in [0, 1, 5_000] {
        let played = play(&[line(0), line(again)].concat(), "");
        assert_eq!(played.failing(), None, "{}", played.report);
        let counts = played.report.counts;
        assert_eq!((counts.kept, counts.handled), (1, 2), "{}", played.report);
        assert!(played.report.consumers.values().all(|consumer| consumer.lag == 0));
    }
}

#[test]
fn what_was_kept_unconfirmed_is_owed_once_the_broker_knows_it() {
    let rule = "[[rule]]\nfault = 'unconfirmed'\non = ['append']\ntimes = 1";
    let played = play(&sales(1), rule);
    assert_eq!(played.report.faults["unconfirmed"], 1, "{}", played.report);
    let counts = played.report.counts;
    assert_eq!((counts.kept, counts.handled, played.failing()), (1, 2, None));
}

#[test]
fn a_module_that_never_stays_up_ends_the_run_and_what_it_never_did_is_told() {
    // Cut off for good by the first sale, its process crashes, and none after it comes as far as to publish.
    let rules = "[[rule]]\nfault = 'partition'\nof = 'mail.*'\nto = '800000h'
        [[rule]]\nfault = 'crash'\nof = 'mail.*'\ntimes = 1";
    let sent = "{\"at_ms\":9000,\"module\":\"mail\",\"event\":\"sent\"}";
    let played = play(&[&sales(1), sent].concat(), rules);
    assert_eq!(played.failing(), Some(Failing::Broken("nothing that was kept is lost")));
    let told = played.report.breaches.iter().map(|breach| &*breach.how);
    assert!(
        told.into_iter().any(|how| how == "1 inputs were never processed"),
        "{}",
        played.report
    );
}

#[test]
fn what_nobody_consumes_is_counted_and_is_no_failure() {
    let played = play("{\"at_ms\":0,\"module\":\"shop\",\"event\":\"left\"}", "");
    assert_eq!((played.report.counts.consumed_by_nobody, played.failing()), (1, None));
}

#[test]
fn each_refusal_is_told_with_its_line() {
    let text = [
        r#"{"at_ms":0,"module":"shop","event":"sold"}"#,
        r#"{"at_ms":0,"module":"shop","#,
        r#"{"at_ms":0,"module":"nobody","event":"sold"}"#,
        "",
        r#"{"at_ms":0,"module":"mail","event":"sold"}"#,
        r#"{"at_ms":0,"module":"no name","event":"sold"}"#,
        r#"{"at_ms":0,"module":"shop","event":"sold","node":"n2"}"#,
        r#"{"at_ms":0,"module":"shop","event":"stolen"}"#,
    ];
    let played = play(&text.join("\n"), "");
    let unread: Vec<_> = played.unread.iter().map(|error| error.line).collect();
    assert_eq!((unread, played.events), (vec![2], 6));
    let refused: Vec<_> = played.refused.iter().map(|one| (one.line, one.kind)).collect();
    let expected = [(3, "name"), (5, "denied"), (6, "name"), (7, "name"), (8, "denied")];
    assert_eq!(refused, expected, "{:?}", played.refused);
    assert_eq!(played.refused_count, 5);
    assert_eq!(played.failing(), Some(Failing::Refused("name")));
}

#[test]
fn a_line_that_is_bad_ends_a_strict_run_with_its_number() {
    let (mesh, scenario) = (mesh(), Scenario::default());
    let lines = read("{\"at_ms\":0,\"module\":\"shop\",\"event\":\"sold\"}\nnothing");
    let error = Replay::new(&mesh, &scenario).play(1, lines, &mut |_| true).unwrap_err();
    assert_eq!(error.to_string(), "line 2: column 2: expected ident");
}

#[test]
fn what_is_wrong_with_a_line_is_told_with_its_field() {
    let around = |rest: &str| format!("{{\"module\":\"shop\",\"event\":\"sold\",{rest}}}");
    let deep = format!("\"at_ms\":0,\"body\":{}1{}", "[".repeat(200), "]".repeat(200));
    for (line, told) in [
        (around("\"at_ms\":0,\"x\":1"), "unknown field `x`"),
        (around("\"body\":1"), "missing field `at_ms` or `time`"),
        (around("\"at_ms\":0,\"time\":\"2026-01-01T00:00:00Z\""), "one of them says when"),
        (around("\"at_ms\":-1"), "`at_ms` is no time"),
        (around("\"at_ms\":1e300"), "`at_ms` is no time"),
        (around("\"time\":\"yesterday\""), "`time`: "),
        (around("\"at_ms\":0,\"at_ms\":0"), "duplicate field `at_ms`"),
        (around(&deep), "`body`: "),
        ("{\"at_ms\":0,\"event\":\"sold\"}".to_owned(), "missing field `module`"),
        ("{\"at_ms\":0,\"module\":\"a\0b\"}".to_owned(), "control character"),
        ("\u{1f600}".to_owned(), "column 1: expected value"),
        ("[]".to_owned(), "invalid"),
    ] {
        let error = read(&line).remove(0).unwrap_err().to_string();
        assert!(error.contains(told), "{line}\n{error}");
    }
}

#[test]
fn a_line_that_goes_back_in_time_is_bad_and_the_next_one_is_not() {
    let at = |at| format!("{{\"at_ms\":{at},\"module\":\"shop\",\"event\":\"sold\"}}\n");
    let lines = read(&[at(5), at(4), at(5)].concat());
    let problem = &lines[1].as_ref().unwrap_err().problem;
    assert_eq!(problem, &LineProblem::Back { by: Duration::from_millis(1) });
    assert!(lines[2].is_ok());
}

#[test]
fn a_line_without_an_end_is_passed_over_and_told() {
    let long = "x".repeat(Recording::<&[u8]>::MAX_LINE + 1);
    let lines = read(&format!("{long}\n{}", sales(1)));
    assert!(matches!(lines[0].as_ref().unwrap_err().problem, LineProblem::TooLong { .. }));
    assert_eq!(lines[1].as_ref().unwrap().line, 2);
    assert_eq!(lines.len(), 2);
}

#[test]
fn times_of_day_count_from_the_first() {
    let at = |at| {
        format!("{{\"time\":\"2026-03-01T10:00:{at}Z\",\"source\":\"shop\",\"event\":\"sold\"}}\n")
    };
    let lines = read(&[at("07.250"), at("09")].concat());
    let times: Vec<_> = lines.iter().map(|line| line.as_ref().unwrap().at).collect();
    assert_eq!(times, [Duration::ZERO, Duration::from_millis(1750)]);
}

proptest! {
    #[test]
    fn no_bytes_make_a_reader_panic_and_every_line_is_read_or_told(
        bytes in prop::collection::vec(any::<u8>(), 0..400),
    ) {
        let lines = bytes.split(|byte| *byte == b'\n').filter(|line| !line.trim_ascii().is_empty());
        prop_assert_eq!(Recording::new(&bytes[..]).count(), lines.count());
    }

    #[test]
    fn a_line_that_is_written_reads_back(
        at in 0..1_000_000_000_u64,
        id in prop::option::of("[a-z\"\\\\]{1,9}"),
        node in prop::option::of(mesh_testkit::strategies::node_name()),
        module in mesh_testkit::strategies::module_name(),
        event in mesh_testkit::strategies::event_name(),
        body in mesh_testkit::strategies::json_text(),
    ) {
        let mut input = crate::Input::new(Duration::from_micros(at), module, event, body);
        input.node = node;
        input.id = id.and_then(|id| id.parse().ok()).or("line-1".parse().ok());
        let recorded = Recorded { line: 1, at: input.at, event: Ok(input.clone()) };
        // A body over several lines is none of a recording.
        let text = recorded.to_string().replace(['\n', '\r'], " ");
        let back = read(&text).remove(0).unwrap().event.unwrap();
        prop_assert_eq!(back.at, input.at);
        prop_assert_eq!((back.module, back.event, back.id), (input.module, input.event, input.id));
    }
}

#[test]
fn a_line_that_never_ends_is_told() {
    let endless = std::io::BufReader::new(std::io::repeat(b'x'));
    let first = Recording::new(endless).next().unwrap().unwrap_err();
    let max = Recording::<&[u8]>::MAX_LINE;
    assert_eq!((first.line, first.problem), (1, LineProblem::TooLong { max }));
}

/// Some lines, and then an error.
struct Torn(&'static [u8]);

impl std::io::Read for Torn {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        match self.0.read(buffer)? {
            0 => Err(std::io::Error::other("torn")),
            count => Ok(count),
        }
    }
}

#[test]
fn a_file_that_can_not_be_read_on_is_no_bad_line_to_be_passed_over() {
    let (mesh, scenario) = (mesh(), Scenario::default());
    let text = "{\"at_ms\":1,\"module\":\"shop\",\"event\":\"sold\"}\nno line\n";
    let lines = Recording::new(std::io::BufReader::new(Torn(text.as_bytes())));
    let replay = Replay::new(&mesh, &scenario).lenient(true);
    let error = replay.play(1, lines, &mut |_| true).unwrap_err();
    assert_eq!(error.to_string(), "line 3: can't be read: torn");
}

#[test]
fn what_is_refused_is_owed_by_nobody() {
    let source = |file, text| Source { file, text };
    let shop = "name = 'shop'\nversion = '1'\nemits = ['sold']";
    let mail = "name = 'mail'\nversion = '1'\nconsumes = ['shop.>']";
    let modules = [source("shop.toml", shop), source("mail.toml", mail)];
    let mesh = Composition::of(source("mesh.toml", MESH), &modules, &More::default()).unwrap();
    let text = "{\"at_ms\":1,\"module\":\"shop\",\"event\":\"stolen\"}";
    let scenario = Scenario::default();
    let played = Replay::new(&mesh, &scenario).play(1, read(text), &mut |_| true).unwrap();
    assert_eq!(played.failing(), Some(Failing::Refused("denied")));
    assert!(played.report.consumers.values().all(|one| one.lag == 0), "{}", played.report);
}

#[test]
fn a_scenario_says_what_is_wrong_with_its_field() {
    for (text, told) in [
        ("modul = 1", "unknown field `modul`"),
        ("[[module]]\nname = 'mail'\nfail = 1", "unknown field `fail`"),
        ("[[module]]\nname = 'mail'\nfails = 2", "fails: 2 is no rate"),
        ("[[module]]\nname = 'no name'", "name"),
        ("[[module]]\nname = 'a'\n[[module]]\nname = 'a'", "a is there twice"),
        ("[[rule]]\nfault = 'drop'\ncopies = 1", "`copies` is not a parameter"),
    ] {
        let error = Scenario::from_toml(text).unwrap_err().to_string();
        assert!(error.contains(told), "{text}\n{error}");
    }
}

#[test]
fn a_scenario_for_a_module_that_is_not_there_is_refused() {
    let scenario = Scenario::from_toml("[[module]]\nname = 'nobody'\nfails = 1").unwrap();
    let mesh = mesh();
    let error = Replay::new(&mesh, &scenario).play(1, read(""), &mut |_| true).unwrap_err();
    assert!(error.to_string().contains("no module nobody"), "{error}");
}

#[test]
fn a_module_that_fails_is_tried_again_and_buried_in_the_end() {
    let played = play(&sales(50), "[[module]]\nname = 'mail'\nfails = 0.6");
    let counts = played.report.counts;
    assert!(counts.again > 0 && counts.dead > 0, "{counts:?}");
    assert_eq!(played.failing(), None);
}

#[test]
fn lost_verdicts_come_again_and_the_promises_hold() {
    let rule = "[[rule]]\nfault = 'drop'\non = ['settle']\nrate = 0.1";
    let played = play(&sales(200), rule);
    assert!(played.report.counts.again > 0);
    assert_eq!(played.failing(), None, "{}", played.report);
    assert!(played.report.faults["drop"] > 0);
}

#[test]
fn a_run_that_fails_is_reduced_to_what_it_takes() {
    let text = "[[rule]]\nfault = 'delay'\nby = '1ms'\non = ['message']
        [[rule]]\nfault = 'partition'\nlasting = '1h'\nof = 'shop.*'\nrate = 0.05
        [[module]]\nname = 'mail'\nfails = 0.1";
    let (mesh, scenario) = (mesh(), Scenario::from_toml(text).unwrap());
    let played = Replay::new(&mesh, &scenario).play(3, read(&sales(60)), &mut |_| true).unwrap();
    let how = played.failing().expect("a shop that is cut off for an hour gives up");
    assert_eq!(how, Failing::Refused("disconnected"));
    let events = read(&sales(60)).into_iter().map(Result::unwrap).collect();
    let least = reduce(&mesh, &scenario, 3, how, events, 2000, &mut |_, _| true).unwrap().unwrap();
    assert!(least.is_least);
    assert_eq!(least.scenario.modules, []);
    assert_eq!(least.scenario.plan.rules().len(), 1, "{}", least.scenario);
    assert!(least.events.len() < 60);
    // And it does fail, from its own words.
    let again = Scenario::from_toml(&least.scenario.to_string()).unwrap();
    let lines: Vec<String> = least.events.iter().map(ToString::to_string).collect();
    let played =
        Replay::new(&mesh, &again).play(3, read(&lines.join("\n")), &mut |_| true).unwrap();
    assert!(played.fails(how));
}

#[test]
fn a_part_that_does_not_fail_is_not_reduced_and_takes_one_run() {
    let (mesh, scenario) = (mesh(), Scenario::default());
    let stolen = "{\"at_ms\":9,\"module\":\"shop\",\"event\":\"stolen\"}";
    let played = play(&[&sales(9), stolen].concat(), "");
    let how = played.failing().unwrap();
    let events = read(&sales(9)).into_iter().map(Result::unwrap).collect();
    let mut runs = 0;
    let mut watch = |_, _| {
        runs += 1;
        true
    };
    assert!(reduce(&mesh, &scenario, 7, how, events, 2000, &mut watch).unwrap().is_none());
    assert_eq!(runs, 1);
}

#[test]
fn a_name_that_is_none_is_reduced_to_a_line_that_fails_again() {
    let (mesh, scenario) = (mesh(), Scenario::default());
    let misnamed = r#"{"at_ms":6.500,"module":"no \"name","event":"sold","node":"n1","body":[1]}"#;
    let all = read(&[&sales(6), misnamed].concat()).into_iter().map(Result::unwrap).collect();
    let how = Failing::Refused("name");
    let least = reduce(&mesh, &scenario, 7, how, all, 100, &mut |_, _| true).unwrap().unwrap();
    let lines: Vec<String> = least.events.iter().map(ToString::to_string).collect();
    assert_eq!(lines, [misnamed]);
    let played = play(&lines.concat(), "");
    assert_eq!((played.failing(), played.unread_count), (Some(how), 0));
}

#[test]
fn what_is_owed_is_told_after_the_last_event_too() {
    let played = play(&sales(50), "[[module]]\nname = 'mail'\ntakes = ['30s', '30s']");
    let (_, consumer) = played.report.consumers.iter().find(|(_, one)| one.given > 0).unwrap();
    let steps = &consumer.course.steps;
    let emitted = steps.iter().position(|step| step.most_lag == 50).unwrap();
    let acked = steps.iter().position(|step| step.acked > 0).unwrap();
    assert!(acked > emitted, "{acked} {emitted}");
    assert!(steps[acked].most_lag > 0, "{:?}", steps[acked]);
    // And in between, where nothing happens.
    let between = &steps[emitted..acked];
    assert!(between.len() > 100 && between.iter().all(|step| step.most_lag == 50));
}

#[test]
fn an_unknown_key_of_a_line_is_told_in_print() {
    let error = Recording::new(&br#"{"a\u001b\nb": 1}"#[..]).next().unwrap().unwrap_err();
    assert!(error.to_string().contains(r"`a\u{1b}\nb`"), "{error:?}");
}
