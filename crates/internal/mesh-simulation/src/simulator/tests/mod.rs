//! Whole-mesh tests: random scenarios, determinism, and one injected defect per invariant.

mod defects;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use defects::{Defect, NoopStore, inject};
use mesh_core::dead_letter::DeadLetterReason;
use mesh_core::json::JsonText;
use mesh_policy::compose::{ComposeOptions, Composition, Source};
use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use crate::faults::{Fault, InjectionPoint, Plan, Rule};
use crate::simulator::*;
use crate::trace::TraceKind;

/// Returns a mesh in which `mail` consumes `shop.sold` and serves `mail.send`.
pub(crate) fn mesh() -> Composition {
    let source = |file, text| Source { file, text };
    let mesh = "nodes = [{ name = 'n1' }]
        assignments = [
            { module = 'shop', manifest = 'shop.toml', nodes = ['n1'] },
            { module = 'mail', manifest = 'mail.toml', nodes = ['n1'] },
        ]";
    let shop = "name = 'shop'\nversion = '1'\nemits = ['sold', 'left']\ncalls = ['mail.send']";
    let mail = "name = 'mail'\nversion = '1'\nconsumes = ['shop.sold']
        [[tools]]\nname = 'send'\ndescription = 'Sends.'\ntimeout = '30s'";
    let modules = [source("shop.toml", shop), source("mail.toml", mail)];
    Composition::new(source("mesh.toml", mesh), &modules, &ComposeOptions::default()).unwrap()
}

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn sale(at: u64, number: u64) -> ScheduledEvent {
    let body = JsonText::from_value(&number).unwrap();
    ScheduledEvent::new(seconds(at), "shop".parse().unwrap(), "sold".parse().unwrap(), body)
}

fn request(at: u64) -> ScheduledCall {
    let body = JsonText::from_value(&at).unwrap();
    ScheduledCall::new(seconds(at), "shop".parse().unwrap(), "mail.send".parse().unwrap(), body)
}

fn finish_ok(simulation: &mut Simulation) -> Report {
    let report = simulation.finish();
    assert!(report.is_ok(), "{report}");
    report
}

/// Runs a random scenario on a random mesh.
fn run_seed(seed: u64, print_trace: bool) -> Report {
    let bytes = [seed.to_le_bytes(), [0; 8], [0; 8], [0; 8]].concat();
    let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &bytes);
    let mut runner = TestRunner::new_with_rng(Config::default(), rng);
    let mesh = mesh_testkit::strategies::mesh().new_tree(&mut runner).unwrap().current().mesh;
    let mesh = Composition::from_mesh(&mesh, mesh.bus(), &ComposeOptions::default()).unwrap();
    let mut scenario = RandomScenario::new(seed).with_duration(seconds(60));
    let settings = Settings { keep_trace: print_trace, ..scenario.settings(mesh.mesh()).unwrap() };
    let mut simulation = Simulation::new(&mesh, settings).unwrap();
    scenario.schedule_inputs(&mut simulation).unwrap();
    let report = simulation.finish();
    for event in simulation.trace() {
        println!("{event}  {:?} {:?}", event.subject, event.key.as_ref().map(|key| &key.id));
    }
    report
}

#[test]
fn random_scenarios_satisfy_and_exercise_every_invariant() {
    let variable = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    if let Some(seed) = variable("MESH_SIM_SEED") {
        let report = run_seed(seed, true);
        return assert!(report.is_ok(), "{report}");
    }
    let by_tier = if std::env::var_os("MESH_TEST_FULL").is_some() { 200 } else { 20 };
    let mut totals = BTreeMap::<&str, u64>::new();
    for seed in 0..variable("MESH_SIM_SEEDS").unwrap_or(by_tier) {
        let report = run_seed(seed, false);
        assert!(report.is_ok(), "{report}rerun with MESH_SIM_SEED={seed} to print the trace");
        let report::Counts { dead_lettered, replies, faults, crashes, restarts, .. } =
            report.counts;
        let names = ["dead letters", "replies", "faults", "crashes", "restarts"];
        let counts = names.into_iter().zip([dead_lettered, replies, faults, crashes, restarts]);
        for (name, count) in counts.chain(report.exercised) {
            *totals.entry(name).or_default() += count;
        }
    }
    assert!(totals.values().all(|count| *count > 0), "{totals:#?}");
}

/// A second process has different memory addresses and hash keys, which must not affect the run.
#[test]
fn same_seed_gives_same_digest_in_another_process() {
    const CHILD: &str = "MESH_SIM_CHILD";
    let digests = [0, 1, 2, 3].map(|seed| run_seed(seed, false).digest.to_string());
    if std::env::var_os(CHILD).is_some() {
        return println!("{digests:?}");
    }
    assert_eq!(BTreeSet::from(digests.clone()).len(), digests.len());
    let child = std::process::Command::new(std::env::current_exe().unwrap())
        .args([
            "simulator::tests::same_seed_gives_same_digest_in_another_process",
            "--exact",
            "--nocapture",
        ])
        .env(CHILD, "1")
        .output();
    let output = String::from_utf8(child.unwrap().stdout).unwrap();
    assert!(output.contains(&format!("{digests:?}")), "expected {digests:?} in {output}");
}

/// Runs a scenario that exercises every invariant.
fn run_with(defect: Defect) -> Report {
    let mut settings = Settings { wrap_connection: Some(inject(defect)), ..Settings::new(3) };
    if defect == Defect::NoopStore {
        settings.stores = Some(Arc::new(|_| Arc::new(NoopStore)));
    }
    let mut simulation = Simulation::new(&mesh(), settings).unwrap();
    for at in 0..20 {
        simulation.publish(sale(at, at)).unwrap();
        simulation.call(request(at)).unwrap();
        simulation.call(request(at)).unwrap();
    }
    let node = || "n1".parse().unwrap();
    for at in [1, 2, 3] {
        simulation.schedule(seconds(at), MeshAction::Declare { node: node() }).unwrap();
    }
    simulation.schedule(seconds(5), MeshAction::ReplayDeclaration { node: node() }).unwrap();
    let crashing = Behaviour::from_fn(|input, rng| {
        let outcome = match input {
            HandlerInput::Event { body, .. } if body.as_str() == "19" => HandlerOutcome::Reject,
            HandlerInput::Event { .. } if rng.below(3) == 0 => HandlerOutcome::CrashBeforeAck,
            _ => HandlerOutcome::Success,
        };
        HandlerActions { handler_time: Duration::from_millis(300), ..HandlerActions::new(outcome) }
    });
    // Crashes can hide the other defects: they requeue deliveries, and leave requests unanswered.
    if matches!(defect, Defect::None | Defect::NoopStore) {
        simulation.set_behaviour(&"mail".parse().unwrap(), crashing).unwrap();
    }
    simulation.finish()
}

#[test]
fn each_defect_violates_its_invariant() {
    let report = run_with(Defect::None);
    assert!(report.is_ok() && report.unexercised().next().is_none(), "{report:?}");
    for (defect, invariant) in [
        (Defect::LostAppend, "no stored event is lost"),
        (Defect::NoopStore, "each handler processes an event at most once"),
        (Defect::RepeatedRequeue, "a healthy event is never dead-lettered"),
        (Defect::ForgedDeclaration, "a stale declaration is never applied"),
        (Defect::ForeignEvent, "messages stay within their grants"),
        (Defect::WrongReply, "each request completes exactly once"),
        (Defect::RepeatedRequest, "each request completes exactly once"),
        (Defect::WithheldAck, "nothing is pending at the end"),
    ] {
        let report = run_with(defect);
        assert!(report.violations.iter().any(|v| v.invariant == invariant), "{defect:?}: {report}");
    }
}

/// Returns a simulation in which `events` arrive at once at a handler that runs for `handler_time`.
fn with_slow_handler(settings: Settings, events: usize, handler_time: Duration) -> Simulation {
    let mut simulation = Simulation::new(&mesh(), settings).unwrap();
    let profile =
        HandlerProfile { handler_time: (handler_time, handler_time), ..HandlerProfile::default() };
    simulation.set_behaviour(&"mail".parse().unwrap(), profile.try_into().unwrap()).unwrap();
    for number in 0..events {
        simulation.publish(sale(0, number as u64)).unwrap();
    }
    simulation
}

#[test]
fn only_events_that_crash_the_process_are_dead_lettered() {
    let mut simulation = with_slow_handler(Settings::new(1), 500, seconds(1));
    let crashing = Behaviour::from_fn(|input, rng| {
        let crashes =
            matches!(input, HandlerInput::Event { body, .. } if body.as_str().ends_with("99"));
        let outcome = if crashes { HandlerOutcome::Crash } else { HandlerOutcome::Success };
        let handler_time = rng.duration_between(Duration::ZERO, seconds(1));
        HandlerActions { handler_time, ..HandlerActions::new(outcome) }
    });
    simulation.set_behaviour(&"mail".parse().unwrap(), crashing).unwrap();
    let report = finish_ok(&mut simulation);
    let reasons: Vec<_> = report.dead_letters.iter().map(|letter| letter.reason).collect();
    assert_eq!((report.counts.handled, reasons), (495, vec![DeadLetterReason::Crashed; 5]));
}

#[test]
fn broker_restarts_use_no_attempts() {
    let mut simulation = with_slow_handler(Settings::new(1), 10, seconds(100));
    for restart in 1..=20 {
        simulation.schedule(seconds(3 * restart), MeshAction::RestartBroker).unwrap();
    }
    let counts = finish_ok(&mut simulation).counts;
    assert_eq!((counts.handled, counts.dead_lettered), (10, 0));
    assert!(counts.redelivered >= 100, "{counts:?}");
}

#[test]
fn new_epoch_supersedes_higher_versions_of_old_epoch() {
    let settings = Settings { keep_trace: true, ..Settings::new(1) };
    let mut simulation = Simulation::new(&mesh(), settings).unwrap();
    let declare = || MeshAction::Declare { node: "n1".parse().unwrap() };
    let replay = MeshAction::ReplayDeclaration { node: "n1".parse().unwrap() };
    for (at, step) in
        (1..).zip([declare(), declare(), MeshAction::RestoreController, declare(), replay])
    {
        simulation.schedule(seconds(at), step).unwrap();
    }
    finish_ok(&mut simulation);
    let decisions = simulation.trace().into_iter().filter_map(|event| match event.kind {
        TraceKind::DeclarationApplied(number) => Some(Ok(number)),
        TraceKind::DeclarationIgnored(number) => Some(Err(number)),
        _ => None,
    });
    assert_eq!(decisions.collect::<Vec<_>>(), [Ok(1), Ok(2), Ok(3), Err(2)]);
}

#[test]
fn process_that_fails_to_start_stops_handling_events() {
    let wrap_connection = Some(inject(Defect::FailedStart));
    let settings = Settings { wrap_connection, ..Settings::new(1) };
    let report = finish_ok(&mut with_slow_handler(settings, 1, seconds(10)));
    assert_eq!((report.counts.delivered, report.counts.handled), (2, 1));
}

#[test]
fn finish_waits_for_request_in_transit() {
    // At the first idle check, after one minute, the broker has not seen the request yet.
    let delay = Rule::new(Fault::Delay { by: seconds(10), jitter: Duration::ZERO });
    let faults = Plan::new(1).with(delay.on([InjectionPoint::Request])).unwrap();
    let mut simulation = Simulation::new(&mesh(), Settings { faults, ..Settings::new(1) }).unwrap();
    simulation.call(request(55)).unwrap();
    assert_eq!(finish_ok(&mut simulation).counts.replies, 1);
}

/// Returns a simulation of one sale under the fault plan `rules`.
fn sale_with_faults(rules: &str) -> Simulation {
    let faults = Plan::from_toml(rules).unwrap();
    with_slow_handler(Settings { faults, ..Settings::new(1) }, 1, Duration::ZERO)
}

#[test]
fn event_with_lost_confirmation_is_stored_once_and_delivered() {
    let rule = "[[rule]]\nfault = 'unconfirmed'\non = ['append']\ntimes = 1";
    let counts = finish_ok(&mut sale_with_faults(rule)).counts;
    assert_eq!((counts.faults, counts.stored, counts.handled), (1, 1, 1));
}

#[test]
#[ignore = "full tier"]
fn full_tier_permanently_down_module_ends_run_with_unprocessed_inputs() {
    // The first sale partitions `mail` permanently, so it cannot subscribe again after the crash.
    let rule = "[[rule]]\nfault = 'partition'\nprincipal = 'mail.*'\nto = '800000h'";
    let mut simulation = sale_with_faults(rule);
    simulation.schedule(seconds(1), MeshAction::CrashNode { node: "n1".parse().unwrap() }).unwrap();
    simulation.publish(ScheduledEvent { module: "mail".parse().unwrap(), ..sale(9, 1) }).unwrap();
    let report = simulation.finish().to_string();
    assert!(report.contains("1 inputs were never processed"), "{report}");
}

#[test]
fn undeclared_event_is_reported_as_refused() {
    let mut simulation = Simulation::new(&mesh(), Settings::new(1)).unwrap();
    let event = ScheduledEvent { event: "undeclared".parse().unwrap(), ..sale(0, 0) };
    let number = simulation.publish(event).unwrap();
    let report = finish_ok(&mut simulation);
    assert_eq!((report.refused[0].number, report.counts.stored), (number, 0));
}
