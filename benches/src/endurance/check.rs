//! Judges the modules' logs by the guarantees in `docs/concepts/delivery.md`.
//!
//! - **Nothing is lost.** The next module in the ring finishes every confirmed event.
//! - **Order holds.** An ordered module first finishes the events of a key in their order.
//! - **A store repeats nothing unannounced.** If a node runs a finished event again, the handler is
//!   told that the earlier run was interrupted.
//!
//! The guarantees allow any repeat on another node, because each node has its own store. This check
//! is stricter: every repeat must also have a kill as its cause. So deployments, the cutover and the
//! loss of the controller must repeat nothing, except around a kill that coincides with them.

use std::collections::{BTreeMap, HashMap};
use std::fmt;

use super::log::{Millis, Outcome, Record, Tick};
use super::{consumer_of, is_ordered};

/// How long before a kill a handler may have finished without its acknowledgement being stored.
const BEFORE_KILL: Millis = 5_000;
/// How long after the kill of a server acknowledgements and confirmations may still be lost.
const AFTER_KILL: Millis = 20_000;
/// How long after a kill its repeats may arrive. It includes the 30 s until a redelivery.
const LAST_REPEAT: Millis = 60_000;

#[derive(Debug, Clone, Copy)]
pub(super) struct Kill {
    pub(super) at: Millis,
    pub(super) victim: Victim,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Victim {
    Module {
        process: u32,
    },
    /// A member of the cluster.
    Server,
}

impl Kill {
    /// Returns whether this kill can have caused `repeat`, by losing the acknowledgement of `previous`.
    fn explains(&self, previous: &Record, repeat: &Record) -> bool {
        let is_affected = match self.victim {
            Victim::Module { process } => process == previous.process,
            Victim::Server => true,
        };
        let was_in_flight = (self.at - BEFORE_KILL..self.at + AFTER_KILL).contains(&previous.at);
        let follows_kill = (self.at..self.at + LAST_REPEAT).contains(&repeat.at);
        is_affected && was_in_flight && follows_kill
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Violation {
    Lost,
    OutOfOrder,
    UnexplainedRepeat,
}

#[derive(Debug, Default)]
pub(super) struct Report {
    confirmed: usize,
    /// Attempts to publish that returned an error.
    unconfirmed: usize,
    /// First runs that succeeded. A stopped publisher may not have logged their confirmation.
    handled: usize,
    rejected: usize,
    failed: usize,
    repeats_after_module_kill: usize,
    repeats_after_server_kill: usize,
    /// The allowed repeats in ordered modules that came after a later event of their key.
    late_repeats: usize,
    /// Each broken guarantee, with the module and the record that shows it.
    pub(super) violations: Vec<(Violation, &'static str, Record)>,
}

/// Checks the records of each module, which are in the order of its log.
pub(super) fn check(modules: &BTreeMap<&'static str, Vec<Record>>, kills: &[Kill]) -> Report {
    let mut report = Report::default();
    // The finished runs of each module and event.
    let mut runs: HashMap<(&str, &Tick), Vec<&Record>> = HashMap::new();
    // The highest sequence that has finished for each key.
    let mut latest: HashMap<&str, u32> = HashMap::new();
    let mut confirmations = Vec::new();

    for (&module, records) in modules {
        for record in records {
            match record.outcome {
                Outcome::Confirmed => confirmations.push((module, record)),
                Outcome::Unconfirmed => report.unconfirmed += 1,
                Outcome::Failed => report.failed += 1,
                Outcome::Handled | Outcome::Rejected => {
                    let latest = latest.entry(&record.tick.key).or_default();
                    let is_late = is_ordered(module) && record.tick.sequence < *latest;
                    *latest = record.tick.sequence.max(*latest);

                    let earlier = runs.entry((module, &record.tick)).or_default();
                    let run = Run { record, earlier, is_late };
                    if let Err(violation) = report.count(&run, kills) {
                        report.violations.push((violation, module, record.clone()));
                    }
                    earlier.push(record);
                }
            }
        }
    }

    report.confirmed = confirmations.len();
    for (module, record) in confirmations {
        if !runs.contains_key(&(consumer_of(module), &record.tick)) {
            report.violations.push((Violation::Lost, module, record.clone()));
        }
    }
    report
}

/// A finished run of a handler.
struct Run<'a> {
    record: &'a Record,
    /// The runs that had already finished the same event.
    earlier: &'a [&'a Record],
    /// Whether the module is ordered, and had already finished a later event of the key.
    is_late: bool,
}

impl Report {
    /// Counts a run, or returns the guarantee that it breaks.
    fn count(&mut self, run: &Run<'_>, kills: &[Kill]) -> Result<(), Violation> {
        let Some(previous) = run.earlier.last() else {
            match run.record.outcome {
                Outcome::Rejected => self.rejected += 1,
                _ => self.handled += 1,
            }
            return if run.is_late { Err(Violation::OutOfOrder) } else { Ok(()) };
        };

        // A store remembers only successes, so it cannot prevent a second rejection.
        let store_knows = run
            .earlier
            .iter()
            .any(|earlier| earlier.node == run.record.node && earlier.outcome == Outcome::Handled);
        if store_knows && !run.record.interrupted {
            return Err(Violation::UnexplainedRepeat);
        }
        let cause = kills.iter().find(|kill| kill.explains(previous, run.record));
        match cause.ok_or(Violation::UnexplainedRepeat)?.victim {
            Victim::Module { .. } => self.repeats_after_module_kill += 1,
            Victim::Server => self.repeats_after_server_kill += 1,
        }
        self.late_repeats += usize::from(run.is_late);
        Ok(())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let broken = |kind| self.violations.iter().filter(move |(it, ..)| *it == kind);
        let rows = [
            ("Confirmed events", self.confirmed),
            ("Handled", self.handled),
            ("Rejected on purpose", self.rejected),
            ("Failed on purpose and retried", self.failed),
            ("Attempts to publish that failed", self.unconfirmed),
            ("Repeats after the kill of a module", self.repeats_after_module_kill),
            ("Repeats after the kill of a server", self.repeats_after_server_kill),
            ("Of these repeats, after a later event of their key", self.late_repeats),
            ("**Lost**", broken(Violation::Lost).count()),
            ("**First runs out of order**", broken(Violation::OutOfOrder).count()),
            ("**Other repeats**", broken(Violation::UnexplainedRepeat).count()),
        ];
        writeln!(f, "| | Count |\n|---|--:|")?;
        for (label, count) in rows {
            writeln!(f, "| {label} | {count} |")?;
        }
        for kind in [Violation::Lost, Violation::OutOfOrder, Violation::UnexplainedRepeat] {
            for (_, module, record) in broken(kind).take(10) {
                writeln!(f, "{kind:?} in {module}: {record:?}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Millis = 1_000_000;
    const MODULE_KILL: Kill = Kill { at: START, victim: Victim::Module { process: 1 } };
    const SERVER_KILL: Kill = Kill { at: START, victim: Victim::Server };

    /// Returns a successful run by the process with the number of its node.
    fn run(node: u32, sequence: u32) -> Record {
        Record {
            at: START,
            node: format!("n{node}"),
            process: node,
            outcome: Outcome::Handled,
            tick: Tick { key: "key".to_owned(), sequence, faulty: false, sent: START },
            interrupted: false,
        }
    }

    fn violations(module: &'static str, records: &[Record], kills: &[Kill]) -> Vec<Violation> {
        let report = check(&BTreeMap::from([(module, records.to_vec())]), kills);
        report.violations.into_iter().map(|(violation, ..)| violation).collect()
    }

    #[test]
    fn confirmed_event_is_lost_until_its_consumer_finishes_it() {
        let is_lost = |consumer, outcome| {
            let confirmed = vec![Record { outcome: Outcome::Confirmed, ..run(1, 0) }];
            let finished = vec![Record { outcome, ..run(1, 0) }];
            let report = check(&BTreeMap::from([("rust", confirmed), (consumer, finished)]), &[]);
            matches!(report.violations[..], [(Violation::Lost, ..)])
        };
        assert!(!is_lost("typescript-ordered", Outcome::Handled));
        assert!(is_lost("typescript-ordered", Outcome::Failed));
        assert!(is_lost("python", Outcome::Handled));
    }

    #[test]
    fn only_a_repeat_may_be_late_in_an_ordered_module() {
        let swapped = [run(1, 1), run(1, 0)];
        assert_eq!(violations("rust", &swapped, &[]), []);
        assert_eq!(violations("rust-ordered", &swapped, &[SERVER_KILL]), [Violation::OutOfOrder]);
        let late_repeat = [run(1, 0), run(1, 1), run(2, 0)];
        assert_eq!(violations("rust-ordered", &late_repeat, &[SERVER_KILL]), []);
    }

    #[test]
    fn repeat_needs_a_recent_kill_of_its_process_or_of_a_server() {
        let log = [run(1, 0), run(2, 0)];
        assert_eq!(violations("rust", &log, &[MODULE_KILL]), []);
        assert_eq!(violations("rust", &log, &[SERVER_KILL]), []);
        let other_process = Kill { victim: Victim::Module { process: 3 }, ..MODULE_KILL };
        let after_repeat = Kill { at: START + 1, ..SERVER_KILL };
        let long_ago = Kill { at: START - AFTER_KILL, ..SERVER_KILL };
        let unrelated = [other_process, after_repeat, long_ago];
        assert_eq!(violations("rust", &log, &unrelated), [Violation::UnexplainedRepeat]);
    }

    #[test]
    fn repeat_on_the_same_node_must_be_announced() {
        let silent = [run(1, 0), run(1, 0)];
        assert_eq!(violations("rust", &silent, &[MODULE_KILL]), [Violation::UnexplainedRepeat]);
        let announced = [run(1, 0), Record { interrupted: true, ..run(1, 0) }];
        assert_eq!(violations("rust", &announced, &[MODULE_KILL]), []);
    }
}
