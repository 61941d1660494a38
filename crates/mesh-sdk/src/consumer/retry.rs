//! Decides what follows a failed run of a handler (protocol §3). The first row that applies decides.
//!
//! | The failure | Decision |
//! |---|---|
//! | The store is unavailable | Postpone for a second |
//! | The handler rejects the event | Give up |
//! | A full stream has refused what an unordered handler published | Postpone, with growing delays |
//! | It was the last attempt | Give up |
//! | With the default schedule, the event has spent its retry time behind a failing event of its key | Give up |
//! | The event has no handler, and crowds the window | Retry at once |
//! | Any other | Retry after the handler's delay, or else the policy's |
//!
//! A *postponed* run uses no attempt, because the mesh has caused its failure. Its event waits in the
//! process, because each return to the broker would count towards the broker's delivery limit.
//!
//! Unless the module sets `max_attempts`, an event gets more attempts if its handler has named a delay,
//! or during an *outage*, in which every event fails.

use std::time::Duration;

use mesh_core::event::RetryPolicy;

use crate::event::HandlerError;

/// Everything that [`after_failure`] decides from. All times are monotonic.
#[derive(Debug, Clone)]
pub(super) struct Facts<'a> {
    pub(super) policy: RetryPolicy,
    pub(super) error: &'a HandlerError,
    /// The number of the attempt that has failed, from 1.
    pub(super) attempt: u32,
    /// How often this attempt has been postponed before.
    pub(super) postponements: u32,
    pub(super) circumstance: Circumstance,
    /// Whether a full stream has refused the latest event that the handler tried to publish.
    pub(super) is_refused: bool,
    pub(super) is_ordered: bool,
    /// A run that fails slowly can outlast the outage that caused its failure.
    pub(super) began_in_outage: bool,
    /// These include this failure.
    pub(super) recent_runs: RecentRuns,
}

/// How an event's retries affect other events.
#[derive(Debug, Clone, Copy)]
pub(super) enum Circumstance {
    Ordinary,
    /// It was waiting when an earlier event of its key used its last attempt. Its retry time counts from
    /// its arrival, for the reason in [`failing_keys`](super::failing_keys).
    BehindFailure {
        arrival: Duration,
    },
    /// It has no handler, and such events are filling the window, as after a handler has been deleted.
    /// Without delays, they soon reach a replica that has the handler, or the dead letters.
    Crowding,
}

impl Circumstance {
    /// Takes `time` off the retry time that the event has spent.
    pub(super) fn excusing(self, time: Duration) -> Self {
        match self {
            Self::BehindFailure { arrival } => Self::BehindFailure { arrival: arrival + time },
            Self::Ordinary | Self::Crowding => self,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    Retry(Duration),
    Postpone(Awaited, Duration),
    GiveUp,
}

/// What a postponed run waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Awaited {
    Store,
    RoomInStream,
}

pub(super) fn after_failure(facts: &Facts<'_>, now: Duration) -> Decision {
    let Facts { policy, error, attempt, .. } = *facts;
    if error.is_store_unavailable() {
        return Decision::Postpone(Awaited::Store, Duration::from_secs(1));
    }
    if !error.is_retry() {
        return Decision::GiveUp;
    }
    // Maintenance never evicts an ordered event, which could keep the stream full for ever.
    if facts.is_refused && !facts.is_ordered {
        let delay = policy.delay_after(facts.postponements + 1);
        return Decision::Postpone(Awaited::RoomInStream, delay);
    }

    let is_outage = facts.began_in_outage || facts.recent_runs.excuse(attempt, now);
    let max_attempts = match policy.max_attempts {
        Some(max_attempts) => max_attempts,
        None if is_outage || error.delay().is_some() => RetryPolicy::MAX_ATTEMPTS,
        None => RetryPolicy::DEFAULT_ATTEMPTS,
    };
    let has_default_schedule = policy.max_attempts.is_none() && error.delay().is_none();
    let retry_time = || (1..max_attempts).map(|it| policy.delay_after(it)).sum::<Duration>();
    match facts.circumstance {
        _ if attempt >= max_attempts => Decision::GiveUp,
        Circumstance::BehindFailure { arrival }
            if has_default_schedule && now.saturating_sub(arrival) >= retry_time() =>
        {
            Decision::GiveUp
        }
        Circumstance::Crowding => Decision::Retry(Duration::ZERO),
        Circumstance::Ordinary | Circumstance::BehindFailure { .. } => {
            let delay = error.delay().unwrap_or_else(|| policy.delay_after(attempt));
            Decision::Retry(delay.min(RetryPolicy::MAX_DELAY))
        }
    }
}

/// The runs of all handlers, which tell an outage from a few bad events.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecentRuns {
    pub(super) last_success: Option<Duration>,
    /// The number of different events that have failed since then.
    pub(super) failed_events: usize,
}

impl RecentRuns {
    /// The default attempts take 363 s, so an outage shows just before its first dead letter.
    const OUTAGE_TIME: Duration = Duration::from_secs(6 * 60);
    pub(super) const OUTAGE_EVENTS: usize = 8;

    pub(super) fn is_outage(self, now: Duration) -> bool {
        !self.has_recent_success(now) && self.failed_events >= Self::OUTAGE_EVENTS
    }

    /// Returns whether an outage explains the failure of `attempt`.
    pub(super) fn excuse(self, attempt: u32, now: Duration) -> bool {
        if attempt <= RetryPolicy::DEFAULT_ATTEMPTS {
            return self.is_outage(now);
        }
        // A process that has restarted during the outage may not have seen other failures yet.
        !self.has_recent_success(now)
    }

    fn has_recent_success(self, now: Duration) -> bool {
        self.last_success.is_some_and(|time| now.saturating_sub(time) < Self::OUTAGE_TIME)
    }
}

#[cfg(test)]
mod tests {
    use super::Decision::{GiveUp, Postpone, Retry};
    use super::*;

    #[test]
    #[rustfmt::skip]
    fn each_failure_gets_its_decision() {
        let s = Duration::from_secs;
        let now = s(1000);
        let retry = HandlerError::retry("");
        let reject = HandlerError::reject("");
        let no_store = HandlerError::store_unavailable("");
        let after_5 = HandlerError::retry_after("", s(5));
        let never = HandlerError::retry_after("", Duration::MAX);
        let runs = |success: Option<u64>, failed_events| RecentRuns { last_success: success.map(s), failed_events };
        let behind = |waited| Circumstance::BehindFailure { arrival: now - s(waited) };
        let policy = RetryPolicy::default();
        let of_20 = RetryPolicy { max_attempts: Some(20), ..policy };
        let longest = policy.max_delay;
        let first = Facts {
            policy, error: &retry, attempt: 1, postponements: 0, circumstance: Circumstance::Ordinary,
            is_refused: false, is_ordered: false, began_in_outage: false, recent_runs: runs(Some(999), 1),
        };
        let last = Facts { attempt: 12, ..first };
        for (facts, expected) in [
            (Facts { ..first }, Retry(s(1))),
            (Facts { attempt: 3, ..first }, Retry(s(4))),
            (Facts { attempt: 11, ..first }, Retry(longest)),
            (Facts { ..last }, GiveUp),
            (Facts { error: &reject, ..first }, GiveUp),
            (Facts { policy: of_20, ..last }, Retry(longest)),
            // The handler's own delay.
            (Facts { error: &after_5, ..last }, Retry(s(5))),
            (Facts { error: &after_5, attempt: 50, ..first }, GiveUp),
            (Facts { error: &after_5, attempt: 20, policy: of_20, ..first }, GiveUp),
            (Facts { error: &never, ..first }, Retry(RetryPolicy::MAX_DELAY)),
            // Failures that the mesh has caused.
            (Facts { error: &no_store, is_ordered: true, ..last }, Postpone(Awaited::Store, s(1))),
            (Facts { is_refused: true, postponements: 2, ..last }, Postpone(Awaited::RoomInStream, s(4))),
            (Facts { is_refused: true, is_ordered: true, ..first }, Retry(s(1))),
            (Facts { is_refused: true, error: &reject, ..first }, GiveUp),
            // Outages.
            (Facts { recent_runs: runs(Some(640), 8), ..last }, Retry(longest)),
            (Facts { recent_runs: runs(Some(641), 8), ..last }, GiveUp),
            (Facts { recent_runs: runs(None, 7), ..last }, GiveUp),
            (Facts { recent_runs: runs(None, 1), attempt: 13, ..first }, Retry(longest)),
            (Facts { recent_runs: runs(None, 8), attempt: 50, ..first }, GiveUp),
            (Facts { recent_runs: runs(None, 8), attempt: 20, policy: of_20, ..first }, GiveUp),
            (Facts { began_in_outage: true, ..last }, Retry(longest)),
            // The effect on other events.
            (Facts { circumstance: behind(362), ..first }, Retry(s(1))),
            (Facts { circumstance: behind(363), ..first }, GiveUp),
            (Facts { circumstance: behind(999), began_in_outage: true, ..first }, Retry(s(1))),
            (Facts { circumstance: behind(999), error: &after_5, ..first }, Retry(s(5))),
            (Facts { circumstance: behind(999), policy: of_20, ..first }, Retry(s(1))),
            (Facts { circumstance: Circumstance::Crowding, ..first }, Retry(Duration::ZERO)),
            (Facts { circumstance: Circumstance::Crowding, ..last }, GiveUp),
        ] {
            assert_eq!(after_failure(&facts, now), expected, "{facts:?}");
        }
    }
}
