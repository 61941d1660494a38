//! What `mesh simulate` is given: a recording, and what is to go wrong.

use std::io::{BufRead, BufReader};
use std::time::Duration;

use mesh_simulation::replay::{LineError, Recording, Scenario};
use mesh_testkit::faults::Plan;

use super::check::{comes_back, legible};

/// `at_ms` is a floating number: it holds each microsecond of the first 35 years.
const EXACT: Duration = Duration::from_micros(1 << 50);

/// Each line that is not empty is an event or a mistake, in whatever pieces it comes; time never goes back; an
/// event is read as the same from what is written of it.
pub(super) fn recording(bytes: &[u8]) {
    let lines = (1..).zip(bytes.split(|byte| *byte == b'\n'));
    let mut numbers = lines.filter(|(_, line)| !line.trim_ascii().is_empty()).map(|(at, _)| at);
    let mut last = Duration::ZERO;
    for read in Recording::new(bytes) {
        match read {
            Ok(recorded) => {
                assert_eq!(numbers.next(), Some(recorded.line));
                assert!(recorded.at >= last);
                last = recorded.at;
                if last < EXACT {
                    let line = recorded.to_string();
                    assert_eq!(written(line.as_bytes()), [Ok(line)]);
                }
            }
            Err(error) => {
                assert_eq!(numbers.next(), Some(error.line));
                legible(&error, bytes);
            }
        }
    }
    assert_eq!(numbers.next(), None, "a line was passed over");
    assert_eq!(written(BufReader::with_capacity(3, bytes)), written(bytes));
}

fn written(from: impl BufRead) -> Vec<Result<String, LineError>> {
    Recording::new(from).map(|read| read.map(|recorded| recorded.to_string())).collect()
}

/// A plan is the same as TOML, as JSON, and as a scenario without modules.
pub(super) fn faults(text: &str) {
    for plan in [Plan::from_toml(text), Plan::from_json(text)].into_iter().flatten() {
        let toml = plan.to_string();
        comes_back(&plan, &toml, Plan::from_toml);
        comes_back(&plan, &serde_json::to_string(&plan).expect("JSON"), Plan::from_json);
        comes_back(&Scenario::of(plan), &toml, Scenario::from_toml);
    }
    if let Ok(scenario) = Scenario::from_toml(text) {
        comes_back(&scenario, &scenario.to_string(), Scenario::from_toml);
    }
}
