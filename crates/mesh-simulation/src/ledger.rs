//! Consumes trace events: builds the report and runs the invariants.

use std::collections::HashMap;
use std::hash::Hasher as _;
use std::time::Duration;

use mesh_control::compose::Composition;
use mesh_core::name::ConsumerName;
use mesh_core::port::ErrorKind;
use mesh_core::topology::StreamName;
use siphasher::sip::SipHasher13;

use crate::invariants::{Backlog, Change, Invariant, Violation, fingerprint};
use crate::recent::Recent;
use crate::report::{Buried, Digest, EventReport, Refused, Report};
use crate::settings::Settings;
use crate::trace::{EventKey, EventLog, RequestOutcome, TraceEvent, TraceKind};

/// The most rejected inputs and dead letters that a report lists.
const MAX_LISTED: usize = 1_000;
/// The most violations that a report lists.
const MAX_VIOLATIONS: usize = 100;
/// An upper bound on how long a publisher waits for a confirmation.
const MAX_CONFIRMATION_DELAY: Duration = Duration::from_secs(60);

pub(crate) struct Ledger {
    mesh: Composition,
    report: Report,
    digest: SipHasher13,
    invariants: Vec<Box<dyn Invariant>>,
    backlog: Backlog,
    /// Events confirmed within the deduplication window.
    confirmed: Recent,
    open_requests: u64,
    pub(crate) log: Option<EventLog>,
    /// The scheduled times of the inputs being published. Their latency starts then.
    pub(crate) scheduled: HashMap<EventKey, Duration>,
}

impl Ledger {
    pub(crate) fn new(mesh: Composition, settings: &Settings) -> Self {
        let consumers = mesh.mesh().instances().map(|one| (one.consumer(), Default::default()));
        let events = mesh.topology().stream(StreamName::Events);
        let window = events.map(|events| events.deduplication_window).unwrap_or_default();
        Self {
            report: Report {
                seed: settings.seed,
                consumers: consumers.collect(),
                ..Report::default()
            },
            digest: SipHasher13::new(),
            invariants: (settings.invariants)(),
            backlog: Backlog::default(),
            confirmed: Recent::of(window.saturating_add(MAX_CONFIRMATION_DELAY)),
            open_requests: 0,
            log: settings.keep_trace.then(EventLog::default),
            scheduled: HashMap::new(),
            mesh,
        }
    }

    pub(crate) fn record(&mut self, mut event: TraceEvent) {
        // If the first confirmation was lost, the duplicate is the first one that the publisher sees.
        if let (TraceKind::Appended(appended), Some(key)) = (&mut event.kind, &event.key) {
            appended.duplicate &= !self.confirmed.insert(event.at, fingerprint(key));
        }
        let TraceEvent { at, actor, subject, key, kind } = &event;
        let subject = subject.as_ref().map_or("", |subject| subject.as_str());
        let id = key.as_ref().map_or("", |key| key.id.as_str());
        self.digest.write(format!("{at:?} {actor} {kind} {subject} {id}\n").as_bytes());
        self.count(&event);
        self.track_lag(&event);
        for invariant in &mut self.invariants {
            if let Err(how) = invariant.observe(&self.mesh, &event) {
                add_violation(
                    &mut self.report,
                    Violation { at: *at, invariant: invariant.name(), how },
                );
            }
        }
        if let Some(log) = &self.log {
            log.push(event);
        }
    }

    fn count(&mut self, event: &TraceEvent) {
        let Report { counts, events, consumers, dead, faults, .. } = &mut self.report;
        let consumer = event.instance().and_then(|one| consumers.get_mut(&one.consumer()));
        counts.happenings += 1;
        match (&event.kind, &event.key) {
            (
                TraceKind::Appending | TraceKind::Appended(_),
                Some(EventKey { module, name, .. }),
            ) => {
                let report =
                    events.entry((module.clone(), name.clone())).or_insert_with(|| EventReport {
                        kept: 0,
                        consumers: self.mesh.mesh().consumers_of(module, name).count(),
                    });
                if matches!(event.kind, TraceKind::Appended(appended) if !appended.duplicate) {
                    counts.kept += 1;
                    report.kept += 1;
                    counts.consumed_by_nobody += u64::from(report.consumers == 0);
                }
            }
            (TraceKind::Delivered { attempt, .. }, Some(_)) => {
                let redelivered = u64::from(*attempt > 1);
                counts.given += 1;
                counts.again += redelivered;
                if let Some(consumer) = consumer {
                    consumer.given += 1;
                    consumer.again += redelivered;
                }
            }
            (TraceKind::DeadLettered(letter), key) => {
                counts.dead += 1;
                if let Some(consumer) = consumer {
                    consumer.dead += 1;
                }
                dead.extend((dead.len() < MAX_LISTED).then(|| Buried {
                    consumer: letter.consumer.consumer.clone(),
                    event: key.as_ref().map(ToString::to_string),
                    reason: letter.reason,
                    error: letter.error.as_ref().map(|error| error.as_str().to_owned()),
                }));
            }
            (TraceKind::Fault(fault, _), _) => {
                counts.faults += 1;
                *faults.entry(fault.as_str()).or_default() += 1;
            }
            (TraceKind::Handled(_), _) => counts.handled += 1,
            (TraceKind::RequestSent { .. }, _) => counts.asked += 1,
            (TraceKind::RequestCompleted { outcome: RequestOutcome::Reply(_), .. }, _) => {
                counts.answered += 1;
            }
            (TraceKind::RealmRequestSent(..), _) => counts.questions += 1,
            (TraceKind::Crashed, _) => counts.crashes += 1,
            (TraceKind::BrokerRestarted, _) => counts.restarts += 1,
            _ => {}
        }
        match event.kind {
            TraceKind::RequestSent { .. } | TraceKind::RealmRequestSent(..) => {
                self.open_requests += 1;
            }
            TraceKind::RequestCompleted { .. } | TraceKind::RealmRequestCompleted(..) => {
                self.open_requests = self.open_requests.saturating_sub(1);
            }
            _ => {}
        }
    }

    /// Updates the lag and latency of the consumers that `event` affects.
    fn track_lag(&mut self, event: &TraceEvent) {
        let due = event.key.as_ref().and_then(|key| self.scheduled.get(key));
        let since = due.copied().unwrap_or(event.at);
        for (name, change) in self.backlog.apply(&self.mesh, event, since) {
            self.update_consumer(&name, event.at, change);
        }
    }

    fn update_consumer(&mut self, name: &ConsumerName, at: Duration, change: Change) {
        let Some(report) = self.report.consumers.get_mut(name) else { return };
        let step = report.course.at(at, report.lag);
        report.lag = report.lag.saturating_add_signed(if change == Change::Added { 1 } else { -1 });
        report.most_lag = report.most_lag.max(report.lag);
        step.most_lag = step.most_lag.max(report.lag);
        if let Change::Acked { latency } = change {
            report.acked += 1;
            report.latency.add(latency);
            step.acked += 1;
            step.latency = step.latency.saturating_add(latency);
            step.most_latency = step.most_latency.max(latency);
        }
    }

    /// Returns whether every confirmed event is settled and every request has completed.
    pub(crate) fn is_idle(&self) -> bool {
        self.open_requests == 0 && self.backlog.confirmed().next().is_none()
    }

    pub(crate) fn reject_input(&mut self, at: Duration, number: u64, kind: ErrorKind, why: String) {
        self.report.counts.refused += 1;
        self.digest.write(format!("{number} {why}\n").as_bytes());
        if self.report.refused.len() < MAX_LISTED {
            self.report.refused.push(Refused { number, at, kind, why });
        }
    }

    /// Runs the final checks of the invariants.
    pub(crate) fn finish(&mut self, at: Duration, pending: &[String]) {
        for invariant in &mut self.invariants {
            for how in invariant.finish(pending) {
                add_violation(&mut self.report, Violation { at, invariant: invariant.name(), how });
            }
        }
    }

    pub(crate) fn report(&self, until: Duration) -> Report {
        let exercised = self.invariants.iter().map(|one| (one.name(), one.exercised())).collect();
        Report { until, digest: Digest(self.digest.finish()), exercised, ..self.report.clone() }
    }
}

fn add_violation(report: &mut Report, violation: Violation) {
    report.counts.breaches += 1;
    if report.breaches.len() < MAX_VIOLATIONS {
        report.breaches.push(violation);
    }
}
