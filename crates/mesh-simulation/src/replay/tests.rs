use std::time::Duration;

use mesh_control::compose::{ComposeOptions, Composition, Source};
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
    Composition::new(source("mesh.toml", MESH), &modules, &ComposeOptions::default()).unwrap()
}

fn read(text: &str) -> Vec<Result<RecordedEvent, LineError>> {
    Recording::new(text.as_bytes()).collect()
}

fn play(text: &str, scenario: &str) -> ReplayReport {
    let (mesh, scenario) = (mesh(), Scenario::from_toml(scenario).unwrap());
    Replay::new(&mesh, &scenario).lenient(true).run(7, read(text), &mut |_| true).unwrap()
}

/// Returns a recording of `count` sales, one millisecond apart.
fn sales(count: u32) -> String {
    let line =
        |n| format!("{{\"at_ms\":{n},\"module\":\"shop\",\"event\":\"sold\",\"body\":{n}}}\n");
    (0..count).map(line).collect()
}

#[test]
fn recording_is_delivered_to_every_consumer() {
    let replayed = play(&sales(5_000), "");
    assert_eq!(replayed.first_failure(), None, "{:?}", replayed.report);
    let counts = replayed.report.counts;
    assert_eq!((replayed.events, counts.stored, counts.handled), (5_000, 5_000, 10_000));
    assert_eq!(counts.unconsumed, 0);
    assert!(replayed.report.elapsed >= Duration::from_millis(4_999));
}

#[test]
fn repeated_id_is_handled_once_per_consumer() {
    let line =
        |at| format!("{{\"at_ms\":{at},\"module\":\"shop\",\"event\":\"sold\",\"id\":\"one\"}}\n");
    for repeat_at in [0, 1, 5_000] {
        let replayed = play(&[line(0), line(repeat_at)].concat(), "");
        assert_eq!(replayed.first_failure(), None, "{}", replayed.report);
        let counts = replayed.report.counts;
        assert_eq!((counts.stored, counts.handled), (2, 2), "{}", replayed.report);
        assert!(replayed.report.consumers.values().all(|consumer| consumer.backlog == 0));
    }
}

#[test]
fn event_with_lost_confirmation_is_stored_once_and_delivered() {
    let rule = "[[rule]]\nfault = 'unconfirmed'\non = ['append']\ntimes = 1";
    let replayed = play(&sales(1), rule);
    assert_eq!(replayed.report.faults["unconfirmed"], 1, "{}", replayed.report);
    let counts = replayed.report.counts;
    assert_eq!((counts.stored, counts.handled, replayed.first_failure()), (1, 2, None));
}

#[test]
fn permanently_down_module_ends_run_with_unprocessed_inputs() {
    // The first sale partitions `mail` permanently and crashes it, so it can never restart and
    // publish.
    let rules = "[[rule]]\nfault = 'partition'\nprincipal = 'mail.*'\nto = '800000h'
        [[rule]]\nfault = 'crash'\nprincipal = 'mail.*'\ntimes = 1";
    let sent = "{\"at_ms\":9000,\"module\":\"mail\",\"event\":\"sent\"}";
    let replayed = play(&[&sales(1), sent].concat(), rules);
    assert_eq!(replayed.first_failure(), Some(FailureKind::Violation("no stored event is lost")));
    let descriptions = replayed.report.violations.iter().map(|violation| &*violation.description);
    assert!(
        descriptions.into_iter().any(|description| description == "1 inputs were never processed"),
        "{}",
        replayed.report
    );
}

#[test]
fn unconsumed_event_is_counted_but_does_not_fail() {
    let replayed = play("{\"at_ms\":0,\"module\":\"shop\",\"event\":\"left\"}", "");
    assert_eq!((replayed.report.counts.unconsumed, replayed.first_failure()), (1, None));
}

#[test]
fn refused_events_report_line_numbers() {
    let text = [
        r#"{"at_ms":0,"module":"shop","event":"sold"}"#,
        r#"{"at_ms":0,"module":"shop","#,
        r#"{"at_ms":0,"module":"absent","event":"sold"}"#,
        "",
        r#"{"at_ms":0,"module":"mail","event":"sold"}"#,
        r#"{"at_ms":0,"module":"no name","event":"sold"}"#,
        r#"{"at_ms":0,"module":"shop","event":"sold","node":"n2"}"#,
        r#"{"at_ms":0,"module":"shop","event":"stolen"}"#,
    ];
    let replayed = play(&text.join("\n"), "");
    let invalid: Vec<_> = replayed.invalid_lines.iter().map(|error| error.line).collect();
    assert_eq!((invalid, replayed.events), (vec![2], 6));
    let refused: Vec<_> = replayed.refused.iter().map(|entry| (entry.line, entry.kind)).collect();
    let expected = [(3, "name"), (5, "denied"), (6, "name"), (7, "name"), (8, "denied")];
    assert_eq!(refused, expected, "{:?}", replayed.refused);
    assert_eq!(replayed.refused_count, 5);
    assert_eq!(replayed.first_failure(), Some(FailureKind::Refused("name")));
}

#[test]
fn invalid_line_ends_strict_run() {
    let (mesh, scenario) = (mesh(), Scenario::default());
    let lines = read("{\"at_ms\":0,\"module\":\"shop\",\"event\":\"sold\"}\nnothing");
    let error = Replay::new(&mesh, &scenario).run(1, lines, &mut |_| true).unwrap_err();
    assert_eq!(error.to_string(), "line 2: column 2: expected ident");
}

#[test]
fn line_errors_name_invalid_field() {
    let with_fields = |rest: &str| format!("{{\"module\":\"shop\",\"event\":\"sold\",{rest}}}");
    let deep = format!("\"at_ms\":0,\"body\":{}1{}", "[".repeat(200), "]".repeat(200));
    for (line, expected) in [
        (with_fields("\"at_ms\":0,\"x\":1"), "unknown field `x`"),
        (with_fields("\"body\":1"), "missing field `at_ms` or `time`"),
        (with_fields("\"at_ms\":0,\"time\":\"2026-01-01T00:00:00Z\""), "mutually exclusive"),
        (with_fields("\"at_ms\":-1"), "`at_ms` must be between"),
        (with_fields("\"at_ms\":1e300"), "`at_ms` must be between"),
        (with_fields("\"time\":\"yesterday\""), "`time`: "),
        (with_fields("\"at_ms\":0,\"at_ms\":0"), "duplicate field `at_ms`"),
        (with_fields(&deep), "`body`: "),
        ("{\"at_ms\":0,\"event\":\"sold\"}".to_owned(), "missing field `module`"),
        ("{\"at_ms\":0,\"module\":\"a\0b\"}".to_owned(), "control character"),
        ("\u{1f600}".to_owned(), "column 1: expected value"),
        ("[]".to_owned(), "invalid"),
    ] {
        let error = read(&line).remove(0).unwrap_err().to_string();
        assert!(error.contains(expected), "{line}\n{error}");
    }
}

#[test]
fn out_of_order_line_does_not_affect_next_line() {
    let at = |at| format!("{{\"at_ms\":{at},\"module\":\"shop\",\"event\":\"sold\"}}\n");
    let lines = read(&[at(5), at(4), at(5)].concat());
    let kind = &lines[1].as_ref().unwrap_err().kind;
    assert_eq!(kind, &LineErrorKind::OutOfOrder { by: Duration::from_millis(1) });
    assert!(lines[2].is_ok());
}

#[test]
fn oversized_line_is_reported_and_skipped() {
    let long = "x".repeat(Recording::<&[u8]>::MAX_LINE_BYTES + 1);
    let lines = read(&format!("{long}\n{}", sales(1)));
    assert!(matches!(lines[0].as_ref().unwrap_err().kind, LineErrorKind::TooLong { .. }));
    assert_eq!(lines[1].as_ref().unwrap().line, 2);
    assert_eq!(lines.len(), 2);
}

#[test]
fn absolute_times_are_relative_to_first_event() {
    let at = |at| {
        format!("{{\"time\":\"2026-03-01T10:00:{at}Z\",\"source\":\"shop\",\"event\":\"sold\"}}\n")
    };
    let lines = read(&[at("07.250"), at("09")].concat());
    let times: Vec<_> = lines.iter().map(|line| line.as_ref().unwrap().at).collect();
    assert_eq!(times, [Duration::ZERO, Duration::from_millis(1750)]);
}

proptest! {
    #[test]
    fn recorded_event_round_trips(
        at in 0..1_000_000_000_u64,
        id in prop::option::of("[a-z\"\\\\]{1,9}"),
        node in prop::option::of(mesh_testkit::strategies::node_name()),
        module in mesh_testkit::strategies::module_name(),
        event in mesh_testkit::strategies::event_name(),
        body in mesh_testkit::strategies::json_text(),
    ) {
        let mut input = crate::ScheduledEvent::new(Duration::from_micros(at), module, event, body);
        input.node = node;
        input.id = id.and_then(|id| id.parse().ok()).or("line-1".parse().ok());
        let recorded = RecordedEvent { line: 1, at: input.at, event: Ok(input.clone()) };
        // A recording has one event per line, so the body must not contain line breaks.
        let text = recorded.to_string().replace(['\n', '\r'], " ");
        let parsed = read(&text).remove(0).unwrap().event.unwrap();
        prop_assert_eq!(parsed.at, input.at);
        prop_assert_eq!((parsed.module, parsed.event, parsed.id), (input.module, input.event, input.id));
    }
}

#[test]
fn endless_line_is_reported() {
    let endless = std::io::BufReader::new(std::io::repeat(b'x'));
    let first = Recording::new(endless).next().unwrap().unwrap_err();
    let max = Recording::<&[u8]>::MAX_LINE_BYTES;
    assert_eq!((first.line, first.kind), (1, LineErrorKind::TooLong { max }));
}

/// A reader that returns its bytes and then an I/O error.
struct FailingReader(&'static [u8]);

impl std::io::Read for FailingReader {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        match self.0.read(buffer)? {
            0 => Err(std::io::Error::other("disk failure")),
            count => Ok(count),
        }
    }
}

#[test]
fn io_error_ends_lenient_run() {
    let (mesh, scenario) = (mesh(), Scenario::default());
    let text = "{\"at_ms\":1,\"module\":\"shop\",\"event\":\"sold\"}\nno line\n";
    let lines = Recording::new(std::io::BufReader::new(FailingReader(text.as_bytes())));
    let replay = Replay::new(&mesh, &scenario).lenient(true);
    let error = replay.run(1, lines, &mut |_| true).unwrap_err();
    assert_eq!(error.to_string(), "line 3: cannot read the recording: disk failure");
}

#[test]
fn refused_event_leaves_no_backlog() {
    let source = |file, text| Source { file, text };
    let shop = "name = 'shop'\nversion = '1'\nemits = ['sold']";
    let mail = "name = 'mail'\nversion = '1'\nconsumes = ['shop.>']";
    let modules = [source("shop.toml", shop), source("mail.toml", mail)];
    let mesh =
        Composition::new(source("mesh.toml", MESH), &modules, &ComposeOptions::default()).unwrap();
    let text = "{\"at_ms\":1,\"module\":\"shop\",\"event\":\"stolen\"}";
    let scenario = Scenario::default();
    let replayed = Replay::new(&mesh, &scenario).run(1, read(text), &mut |_| true).unwrap();
    assert_eq!(replayed.first_failure(), Some(FailureKind::Refused("denied")));
    assert!(
        replayed.report.consumers.values().all(|entry| entry.backlog == 0),
        "{}",
        replayed.report
    );
}

#[test]
fn scenario_errors_name_invalid_field() {
    for (text, expected) in [
        ("modul = 1", "unknown field `modul`"),
        ("[[module]]\nname = 'mail'\nfail = 1", "unknown field `fail`"),
        ("[[module]]\nname = 'mail'\nfailure_rate = 2", "failure_rate is 2, expected 0 to 1"),
        ("[[module]]\nname = 'no name'", "name"),
        ("[[module]]\nname = 'a'\n[[module]]\nname = 'a'", "duplicate module a"),
        ("[[rule]]\nfault = 'drop'\ncopies = 1", "`copies` is not a parameter"),
    ] {
        let error = Scenario::from_toml(text).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}\n{error}");
    }
}

#[test]
fn scenario_with_unknown_module_is_rejected() {
    let scenario = Scenario::from_toml("[[module]]\nname = 'absent'\nfailure_rate = 1").unwrap();
    let mesh = mesh();
    let error = Replay::new(&mesh, &scenario).run(1, read(""), &mut |_| true).unwrap_err();
    assert!(error.to_string().contains("no module absent"), "{error}");
}

#[test]
fn failing_handler_causes_redeliveries_and_dead_letters() {
    let replayed = play(&sales(50), "[[module]]\nname = 'mail'\nfailure_rate = 0.8");
    let counts = replayed.report.counts;
    assert!(counts.redelivered > 0 && counts.dead_lettered > 0, "{counts:?}");
    assert_eq!(replayed.first_failure(), None);
}

#[test]
fn lost_acks_cause_redeliveries_without_violations() {
    let rule = "[[rule]]\nfault = 'drop'\non = ['settle']\nrate = 0.1";
    let replayed = play(&sales(200), rule);
    assert!(replayed.report.counts.redelivered > 0);
    assert_eq!(replayed.first_failure(), None, "{}", replayed.report);
    assert!(replayed.report.faults["drop"] > 0);
}

#[test]
fn failing_run_shrinks_to_minimal_reproduction() {
    let text = "[[rule]]\nfault = 'delay'\nby = '1ms'\non = ['message']
        [[rule]]\nfault = 'partition'\nduration = '1h'\nprincipal = 'shop.*'\nrate = 0.05
        [[module]]\nname = 'mail'\nfailure_rate = 0.1";
    let (mesh, scenario) = (mesh(), Scenario::from_toml(text).unwrap());
    let replayed = Replay::new(&mesh, &scenario).run(3, read(&sales(60)), &mut |_| true).unwrap();
    let failure = replayed.first_failure().expect("publishing fails during a one-hour partition");
    assert_eq!(failure, FailureKind::Refused("disconnected"));
    let events = read(&sales(60)).into_iter().map(Result::unwrap).collect();
    let shrunk =
        shrink(&mesh, &scenario, 3, failure, events, 2000, &mut |_, _| true).unwrap().unwrap();
    assert!(shrunk.is_minimal);
    assert_eq!(shrunk.scenario.modules, []);
    assert_eq!(shrunk.scenario.plan.rules().len(), 1, "{}", shrunk.scenario);
    assert!(shrunk.events.len() < 60);
    // The serialised reproduction fails in the same way.
    let reparsed = Scenario::from_toml(&shrunk.scenario.to_string()).unwrap();
    let lines: Vec<String> = shrunk.events.iter().map(ToString::to_string).collect();
    let replayed =
        Replay::new(&mesh, &reparsed).run(3, read(&lines.join("\n")), &mut |_| true).unwrap();
    assert!(replayed.has_failure(failure));
}

#[test]
fn shrinking_stops_after_one_run_if_failure_does_not_reproduce() {
    let (mesh, scenario) = (mesh(), Scenario::default());
    let undeclared = "{\"at_ms\":9,\"module\":\"shop\",\"event\":\"stolen\"}";
    let replayed = play(&[&sales(9), undeclared].concat(), "");
    let failure = replayed.first_failure().unwrap();
    let events = read(&sales(9)).into_iter().map(Result::unwrap).collect();
    let mut runs = 0;
    let mut on_progress = |_, _| {
        runs += 1;
        true
    };
    assert!(
        shrink(&mesh, &scenario, 7, failure, events, 2000, &mut on_progress).unwrap().is_none()
    );
    assert_eq!(runs, 1);
}

#[test]
fn invalid_name_shrinks_to_one_line() {
    let (mesh, scenario) = (mesh(), Scenario::default());
    let invalid_name =
        r#"{"at_ms":6.500,"module":"no \"name","event":"sold","node":"n1","body":[1]}"#;
    let all = read(&[&sales(6), invalid_name].concat()).into_iter().map(Result::unwrap).collect();
    let failure = FailureKind::Refused("name");
    let shrunk = shrink(&mesh, &scenario, 7, failure, all, 100, &mut |_, _| true).unwrap().unwrap();
    let lines: Vec<String> = shrunk.events.iter().map(ToString::to_string).collect();
    assert_eq!(lines, [invalid_name]);
    let replayed = play(&lines.concat(), "");
    assert_eq!((replayed.first_failure(), replayed.invalid_line_count), (Some(failure), 0));
}

#[test]
fn backlog_is_tracked_after_last_event() {
    let replayed = play(&sales(50), "[[module]]\nname = 'mail'\nhandler_time = ['30s', '30s']");
    let (_, consumer) =
        replayed.report.consumers.iter().find(|(_, entry)| entry.delivered > 0).unwrap();
    let buckets = &consumer.time_series.buckets;
    let emitted = buckets.iter().position(|bucket| bucket.max_backlog == 50).unwrap();
    let acked = buckets.iter().position(|bucket| bucket.acked > 0).unwrap();
    assert!(acked > emitted, "{acked} {emitted}");
    assert!(buckets[acked].max_backlog > 0, "{:?}", buckets[acked]);
    // The idle buckets in between carry the backlog forward.
    let between = &buckets[emitted..acked];
    assert!(between.len() > 100 && between.iter().all(|bucket| bucket.max_backlog == 50));
}

#[test]
fn control_characters_in_unknown_key_are_escaped() {
    let error = Recording::new(&br#"{"a\u001b\nb": 1}"#[..]).next().unwrap().unwrap_err();
    assert!(error.to_string().contains(r"`a\u{1b}\nb`"), "{error:?}");
}
