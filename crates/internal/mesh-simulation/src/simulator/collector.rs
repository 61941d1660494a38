//! Consumes trace events: builds the report and runs the invariants.

use std::hash::Hasher as _;
use std::time::Duration;

use mesh_core::port::ErrorKind;
use mesh_core::topology::StreamName;
use mesh_policy::compose::Composition;
use siphasher::sip::SipHasher13;

use super::expiring_set::ExpiringSet;
use super::invariants::{Backlog, Invariant, Violation, fingerprint};
use super::report::{DeadLetterSummary, Digest, RefusedInput, Report};
use super::settings::Settings;
use crate::trace::{EventLog, RequestOutcome, TraceEvent, TraceKind};

/// The most rejected inputs and dead letters that a report lists.
const MAX_LISTED: usize = 1_000;
/// The most violations that a report lists.
const MAX_VIOLATIONS: usize = 100;
/// An upper bound on how long a publisher waits for a confirmation.
const MAX_CONFIRMATION_DELAY: Duration = Duration::from_secs(60);

pub(crate) struct Collector {
    mesh: Composition,
    report: Report,
    digest: SipHasher13,
    invariants: Vec<Box<dyn Invariant>>,
    backlog: Backlog,
    /// Events confirmed within the deduplication window.
    confirmed: ExpiringSet,
    open_requests: u64,
    pub(crate) log: Option<EventLog>,
}

impl Collector {
    pub(crate) fn new(mesh: Composition, settings: &Settings) -> Self {
        let events = mesh.topology().stream(StreamName::Events);
        let window = events.map(|events| events.deduplication_window).unwrap_or_default();
        Self {
            report: Report { seed: settings.seed, ..Report::default() },
            digest: SipHasher13::new(),
            invariants: (settings.invariants)(),
            backlog: Backlog::default(),
            confirmed: ExpiringSet::new(window.saturating_add(MAX_CONFIRMATION_DELAY)),
            open_requests: 0,
            log: settings.keep_trace.then(EventLog::default),
            mesh,
        }
    }

    pub(crate) fn record(&mut self, mut event: TraceEvent) {
        // If the first confirmation was lost, the publisher only sees one that is marked as a
        // duplicate. Clear that mark, so that the event is counted as stored once.
        if let (TraceKind::Appended(appended), Some(key)) = (&mut event.kind, &event.key) {
            appended.duplicate &= !self.confirmed.insert(event.at, fingerprint(key));
        }
        let TraceEvent { at, actor, subject, key, kind, .. } = &event;
        let subject = subject.as_ref().map_or("", |subject| subject.as_str());
        let id = key.as_ref().map_or("", |key| key.id.as_str());
        self.digest.write(format!("{at:?} {actor} {kind} {subject} {id}\n").as_bytes());
        self.count(&event);
        self.backlog.apply(&self.mesh, &event);
        for invariant in &mut self.invariants {
            if let Err(description) = invariant.observe(&self.mesh, &event) {
                add_violation(
                    &mut self.report,
                    Violation { at: *at, invariant: invariant.name(), description },
                );
            }
        }
        if let Some(log) = &self.log {
            log.push(event);
        }
    }

    fn count(&mut self, event: &TraceEvent) {
        let Report { counts, dead_letters, .. } = &mut self.report;
        match (&event.kind, &event.key) {
            (TraceKind::Appended(appended), Some(key)) if !appended.duplicate => {
                let mut consumers = self.mesh.mesh().consumers_of(&key.module, &key.name);
                counts.stored += 1;
                counts.unconsumed += u64::from(consumers.next().is_none());
            }
            (TraceKind::Delivered { delivery_count }, Some(_)) => {
                counts.delivered += 1;
                counts.redelivered += u64::from(*delivery_count > 1);
            }
            (TraceKind::DeadLettered(letter), key) => {
                counts.dead_lettered += 1;
                dead_letters.extend((dead_letters.len() < MAX_LISTED).then(|| DeadLetterSummary {
                    consumer: letter.consumer.consumer.clone(),
                    event: key.as_ref().map(ToString::to_string),
                    reason: letter.reason,
                    error: letter.error.as_ref().map(|error| error.as_str().to_owned()),
                }));
            }
            (TraceKind::Fault(..), _) => counts.faults += 1,
            (TraceKind::Handled(_), _) => counts.handled += 1,
            (TraceKind::RequestSent { .. }, _) => counts.requests += 1,
            (TraceKind::RequestCompleted { outcome: RequestOutcome::Reply(_), .. }, _) => {
                counts.replies += 1;
            }
            (TraceKind::Crashed, _) => counts.crashes += 1,
            (TraceKind::BrokerRestarted, _) => counts.restarts += 1,
            _ => {}
        }
        match event.kind {
            TraceKind::RequestSent { .. } => {
                self.open_requests += 1;
            }
            TraceKind::RequestCompleted { .. } => {
                self.open_requests = self.open_requests.saturating_sub(1);
            }
            _ => {}
        }
    }

    /// Returns whether every confirmed event is settled and every request has completed.
    pub(crate) fn is_idle(&self) -> bool {
        self.open_requests == 0 && self.backlog.confirmed().next().is_none()
    }

    pub(crate) fn reject_input(
        &mut self,
        at: Duration,
        number: u64,
        kind: ErrorKind,
        reason: String,
    ) {
        self.report.counts.refused += 1;
        self.digest.write(format!("{number} {reason}\n").as_bytes());
        if self.report.refused.len() < MAX_LISTED {
            self.report.refused.push(RefusedInput { number, at, kind, reason });
        }
    }

    /// Runs the final checks of the invariants.
    pub(crate) fn finish(&mut self, at: Duration, pending: &[String]) {
        for invariant in &mut self.invariants {
            for description in invariant.finish(pending) {
                add_violation(
                    &mut self.report,
                    Violation { at, invariant: invariant.name(), description },
                );
            }
        }
    }

    pub(crate) fn report(&self, elapsed: Duration) -> Report {
        let exercised = self
            .invariants
            .iter()
            .map(|invariant| (invariant.name(), invariant.exercised()))
            .collect();
        Report { elapsed, digest: Digest(self.digest.finish()), exercised, ..self.report.clone() }
    }
}

fn add_violation(report: &mut Report, violation: Violation) {
    report.counts.violations += 1;
    if report.violations.len() < MAX_VIOLATIONS {
        report.violations.push(violation);
    }
}
