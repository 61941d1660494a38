//! The text and JSON output of `mesh simulate`.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use mesh_core::manifest::Mesh;
use mesh_core::name::ConsumerName;
use mesh_core::text::Printable;
use mesh_simulation::replay::ReplayReport;
use mesh_simulation::report::ConsumerReport;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use crate::shell::CommandOutput;
use crate::shell::style::{ERROR, FAINT, GOOD, STRONG};

/// The text output shows this many entries of each list.
const MAX_LISTED: usize = 20;

pub(super) struct SimulationReport<'a> {
    pub(super) mesh: &'a Mesh,
    /// The last run.
    pub(super) result: &'a ReplayReport,
    pub(super) runs: u32,
    /// The errors of modules that did not run because their manifests are invalid.
    pub(super) skipped_modules: Vec<String>,
    pub(super) repro: Option<Repro>,
    pub(super) shrink_error: Option<String>,
    /// The command that repeats the run.
    pub(super) command: String,
}

/// A shrunk failing run.
#[derive(Debug, Serialize)]
pub(super) struct Repro {
    pub(super) failure: String,
    /// The lines of the recording.
    pub(super) events: Vec<String>,
    /// The contents of the fault file.
    pub(super) faults: String,
    /// The number of runs that shrinking took.
    pub(super) runs: u32,
    /// False if shrinking stopped at its run limit.
    pub(super) minimal: bool,
}

impl SimulationReport<'_> {
    pub(super) fn is_ok(&self) -> bool {
        self.result.first_failure().is_none() && self.skipped_modules.is_empty()
    }

    /// Returns the consumers, except those of modules that consume nothing.
    fn consumers(&self) -> impl Iterator<Item = (&ConsumerName, &ConsumerReport)> {
        let is_idle = |name: &_| {
            self.mesh.module(name).is_none_or(|module| module.manifest.consumes.is_empty())
        };
        let idle = self.mesh.instances().filter(|instance| is_idle(&instance.module));
        let idle: BTreeSet<_> = idle.map(|instance| instance.consumer()).collect();
        self.result.report.consumers.iter().filter(move |(name, _)| !idle.contains(*name))
    }
}

/// Converts to milliseconds with microsecond precision.
fn millis(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1e6).round() / 1e3
}

impl CommandOutput for SimulationReport<'_> {
    const SCHEMA: &'static str = "mesh.simulate/2";
}

impl Serialize for SimulationReport<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (result, report) = (self.result, &self.result.report);
        let published = report.events.iter().map(|((module, event), stats)| {
            json!({ "module": module.as_str(), "event": event.as_str(), "stored": stats.stored, "consumers": stats.consumers })
        });
        let consumers = self.consumers().map(|(name, stats)| {
            let latency = &stats.latency;
            json!({
                "consumer": name.as_str(),
                "delivered": stats.delivered,
                "redelivered": stats.redelivered,
                "acked": stats.acked,
                "dead_lettered": stats.dead_lettered,
                "backlog": stats.backlog,
                "max_backlog": stats.max_backlog,
                "latency_ms": (latency.count() > 0).then(|| json!({
                    "mean": millis(latency.mean()),
                    "p50": millis(latency.quantile(0.5)),
                    "p99": millis(latency.quantile(0.99)),
                    "max": millis(latency.max()),
                })),
            })
        });
        let refused = result
            .refused
            .iter()
            .map(|event| json!({ "line": event.line, "kind": event.kind, "reason": event.reason }));
        let dead_letters = report.dead_letters.iter().map(|letter| {
            json!({
                "consumer": letter.consumer.as_str(),
                "event": letter.event,
                "reason": letter.reason.to_string(),
                "error": letter.error,
            })
        });
        let invalid_lines = result
            .invalid_lines
            .iter()
            .map(|error| json!({ "line": error.line, "error": error.kind.to_string() }));
        let violations = report.violations.iter().map(|violation| {
            json!({ "invariant": violation.invariant, "at_ms": millis(violation.at), "detail": violation.description })
        });
        json!({
            "ok": self.is_ok(),
            "seed": report.seed,
            "runs": self.runs,
            "events": result.events,
            "elapsed_ms": millis(report.elapsed),
            "digest": report.digest.to_string(),
            "counts": {
                "stored": report.counts.stored,
                "unconsumed": report.counts.unconsumed,
                "refused": result.refused_count,
                "invalid_lines": result.invalid_line_count,
                "delivered": report.counts.delivered,
                "handled": report.counts.handled,
                "redelivered": report.counts.redelivered,
                "dead_lettered": report.counts.dead_lettered,
                "crashes": report.counts.crashes,
                "restarts": report.counts.restarts,
                "violations": report.counts.violations,
            },
            "published": Value::from_iter(published),
            "consumers": Value::from_iter(consumers),
            "refused": Value::from_iter(refused),
            "dead_letters": Value::from_iter(dead_letters),
            "invalid_lines": Value::from_iter(invalid_lines),
            "faults": report.faults,
            "violations": Value::from_iter(violations),
            "checked": report.exercised,
            "skipped_modules": self.skipped_modules,
            "repro": self.repro,
            "shrink_error": self.shrink_error,
            "command": self.command,
        })
        .serialize(serializer)
    }
}

impl fmt::Display for SimulationReport<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (result, report) = (self.result, &self.result.report);
        let counts = &report.counts;
        let runs = match self.runs {
            1 => String::new(),
            runs => format!(" (the last of {runs} runs)"),
        };
        writeln!(f, "{STRONG}{} events, seed {}{runs}{STRONG:#}", result.events, report.seed)?;
        write!(
            f,
            "{} stored, {} handled, {} redelivered, ",
            counts.stored, counts.handled, counts.redelivered
        )?;
        write!(f, "{} dead-lettered, {} refused, ", counts.dead_lettered, result.refused_count)?;
        writeln!(f, "{} without a consumer", counts.unconsumed)?;
        let faults = report.faults.iter().map(|(fault, count)| format!("{fault}: {count}"));
        list(f, "Injected faults", report.faults.len() as u64, faults)?;

        writeln!(f, "\n{STRONG}{:32} {:>9} {:>11}{STRONG:#}", "Event", "stored", "consumers")?;
        for ((module, event), stats) in &report.events {
            writeln!(
                f,
                "{:32} {:>9} {:>11}",
                format!("{module}.{event}"),
                stats.stored,
                stats.consumers
            )?;
        }
        let columns = "delivered redelivered      dead max backlog       p50       p99       max";
        writeln!(f, "\n{STRONG}{:24} {columns}{STRONG:#}", "Consumer")?;
        for (name, stats) in self.consumers() {
            let ConsumerReport {
                delivered, redelivered, dead_lettered, max_backlog, latency, ..
            } = stats;
            write!(
                f,
                "{:24} {delivered:>9} {redelivered:>11} {dead_lettered:>9} {max_backlog:>11}",
                name.as_str()
            )?;
            for value in [latency.quantile(0.5), latency.quantile(0.99), latency.max()] {
                let text = if latency.count() > 0 {
                    format!("{:.1}ms", millis(value))
                } else {
                    "-".into()
                };
                write!(f, " {text:>9}")?;
            }
            writeln!(f)?;
        }

        let refused = result
            .refused
            .iter()
            .map(|event| format!("line {}: {}: {}", event.line, event.kind, event.reason));
        list(f, "Refused events", result.refused_count, refused)?;
        let dead_letters = report.dead_letters.iter().map(|letter| {
            let event = letter.event.as_deref().unwrap_or("unknown event");
            let error = letter.error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
            format!("{event} at {}: {}{error}", letter.consumer, letter.reason)
        });
        list(f, "Dead letters", counts.dead_lettered, dead_letters)?;
        let invalid =
            result.invalid_lines.iter().map(|error| format!("line {}: {}", error.line, error.kind));
        list(f, "Invalid lines", result.invalid_line_count, invalid)?;
        let violations = report.violations.iter().map(|violation| {
            format!("{} at {:?}: {}", violation.invariant, violation.at, violation.description)
        });
        list(f, "Invariant violations", counts.violations, violations)?;
        list(f, "Skipped modules", self.skipped_modules.len() as u64, &self.skipped_modules)?;

        if let Some(Repro { failure, events, faults, runs, minimal }) = &self.repro {
            let quality = if *minimal { "minimal" } else { "possibly not minimal" };
            writeln!(
                f,
                "\n{STRONG}Shrunk in {runs} runs ({quality}){STRONG:#}: {}",
                Printable(failure)
            )?;
            faults.lines().try_for_each(|line| writeln!(f, "  {}", Printable(line)))?;
            list(f, "Remaining events", events.len() as u64, events)?;
        }
        if let Some(error) = &self.shrink_error {
            writeln!(f, "\n{STRONG}Not shrunk{STRONG:#}: {}", Printable(error))?;
        }
        if self.is_ok() {
            writeln!(f, "\n{GOOD}ok{GOOD:#}: no event was refused and no invariant was violated")?;
        } else {
            writeln!(f, "\n{ERROR}failed{ERROR:#}")?;
        }
        writeln!(f, "{FAINT}To repeat:{FAINT:#} {}", Printable(&self.command))
    }
}

/// Prints the first entries of a list with `count` entries, or nothing if it is empty.
fn list(
    f: &mut fmt::Formatter<'_>,
    title: &str,
    count: u64,
    entries: impl IntoIterator<Item = impl AsRef<str>>,
) -> fmt::Result {
    if count == 0 {
        return Ok(());
    }
    writeln!(f, "\n{STRONG}{title}{STRONG:#}")?;
    for entry in entries.into_iter().take(MAX_LISTED) {
        writeln!(f, "  {}", Printable(entry.as_ref()))?;
    }
    match count.saturating_sub(MAX_LISTED as u64) {
        0 => Ok(()),
        more => writeln!(f, "  … and {more} more"),
    }
}
