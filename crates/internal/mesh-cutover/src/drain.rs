//! Proves that nothing is left on the source, while the traffic already runs on the target.
//!
//! An empty queue is no proof by itself. An open connection keeps the permissions that it had, so it
//! may still publish, and the queue's count omits its unacknowledged messages. The orchestrator
//! therefore *fences* each user of the source by withdrawing its permissions, closes its connections,
//! and only then trusts the count. The processes reconnect with the new permissions.
//!
//! Recent brokers close the connections themselves whenever a permission changes. A user is therefore
//! fenced only at the moment at which it is closed.
//!
//! Each round surveys both brokers, asks the processes for their state, and advances every user that is
//! ready. A process is *idle* if it sees the marker, and has no event, publish or call on the source.
//!
//! ```text
//!                (1)                             (2)             (3)
//!  may read ──────────▶ may not write or read ────────▶ closed ──────▶ drained
//!      ▲                         │                        │
//!      └──────────────── the queue has a message ─────────┘
//! ```
//!
//! | | Guard | Invariant |
//! |---|---|---|
//! | 1 | EVENTS on the target accepts events, every publisher has moved, and the queue is empty | A publisher that the source refuses can use the target. An ordered module stops waiting for its queue only when no older event can be in it |
//! | 1, 2 | The user's processes are idle. If they serve tools, no process of any user has a call on the source | No handler, publish or call is interrupted |
//! | 3 | The connections that the user and all publishers had are gone; then the queue has no message and no reader; then the restrictions still hold | No event is stranded |
//!
//! Guards 1 and 2 rely on the answers of the processes, and only choose a harmless moment to close the
//! connections. Guard 3 is the proof, and relies only on the broker. A process that does not answer for
//! [`MAX_SILENCE`] can therefore count as idle. A publisher that is silent, offline or without a queue
//! is denied writing and closed without waiting for the other publishers.
//!
//! Once every user is drained, the phase is `Switched`. The rounds continue until the running processes
//! have read that phase from their `.move` files, which may be copies that arrive late. A process with
//! an older phase would assume that an unreachable target holds none of its events, and could reorder
//! them after a rollback.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use mesh_core::cutover::{QueueAccess, takes_part};
use mesh_core::identity::Principal;
use mesh_core::port::Restrictions;
use mesh_core::time::Timestamp;

use crate::observation::Observation;
use crate::survey::Survey;
use crate::{Cutover, CutoverError, Phase, Record, RequestKind, Result, Round, User, all};

const MAX_SILENCE: Duration = Duration::from_secs(10);
/// How many users are closed at a time. If all reconnected at once, that would delay their events.
const CLOSE_CONCURRENCY: usize = 2;

/// What one run of `drain` has done so far.
#[derive(Default)]
struct Run {
    /// The restart-only modules that were given their target credential.
    promoted: BTreeSet<String>,
    /// The publishers for which the target stays closed.
    silent: BTreeSet<String>,
    /// Whether the source is drained, and the running processes have reported that phase.
    is_confirmed: bool,
}

/// The next step for one user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Goes back to "may read", because the queue has a message or a process thinks that it may not
    /// read.
    AllowReading,
    /// Takes transitions 1 and 2.
    DenyReadingAndClose,
    /// Denies writing, and closes the connections.
    Close,
    /// Denies writing to a user that has no events on the source, and so needs no proof.
    DenyWriting,
}

impl Cutover {
    /// Moves the traffic and drains the source. Returns whether that is done, and the running
    /// processes know it. The backlog of the modules in `abandon` becomes dead letters.
    pub(crate) async fn drain(
        &self,
        record: &mut Record,
        abandon: &BTreeSet<Principal>,
    ) -> Result<bool> {
        let mut run = Run::default();
        while self.repeats(self.drain_once(record, abandon, &mut run).await).await? {}
        if !run.silent.is_empty() && record.is_unopened {
            return self.return_to_armed(record, &run.silent).await.map(|()| false);
        }
        self.promote_drained(record, &mut run).await?;
        Ok(run.is_confirmed)
    }

    /// Lets each restart-only module start on the target once it has nothing left on the source.
    async fn promote_drained(&self, record: &Record, run: &mut Run) -> Result<()> {
        for user in self.users_in(&record.restart_only) {
            let is_drained = user.consumer.is_none() || record.drained.contains(&user.name);
            if record.stopped && is_drained && run.promoted.insert(user.name.clone()) {
                self.promote(user).await?;
            }
        }
        Ok(())
    }

    /// Surveys the brokers, and takes every step whose guard holds.
    async fn drain_once(
        &self,
        record: &mut Record,
        abandon: &BTreeSet<Principal>,
        run: &mut Run,
    ) -> Result<Round> {
        let survey = self.survey(record).await.checked()?;
        self.update(record, |record| observe(record, &survey, self.ports.clock.now())).await?;
        run.silent = self.move_to_target(record, &survey, abandon).await?;
        if !run.silent.is_empty() {
            return Ok(Round::Repeat);
        }
        // This precedes any report that tells the operator to start such a module.
        self.promote_drained(record, run).await?;
        let mut has_advanced = false;
        for seen in survey.users.iter().filter(|seen| seen.source_ready() > 0) {
            if abandon.contains(&seen.user.principal) {
                self.abandon(seen.user).await?;
                has_advanced = true;
            }
        }
        // No queue stays empty while a restart-only module can publish on the source.
        if record.stopped {
            has_advanced |= self.prove_drained(record, &survey).await?;
            // This precedes the steps, because the survey does not show their effects.
            let is_switched = survey.users.iter().all(|seen| seen.is_switched(record));
            has_advanced |= self.take_steps(record, &survey).await?;
            if is_switched {
                return self.confirm_phase(record, &survey, run).await;
            }
        }
        Ok(if has_advanced { Round::Repeat } else { self.waiting(&survey) })
    }

    /// Records the phase `Switched`, and in later rounds checks whether the processes have read it.
    async fn confirm_phase(
        &self,
        record: &mut Record,
        survey: &Survey<'_>,
        run: &mut Run,
    ) -> Result<Round> {
        if record.phase != Phase::Switched {
            self.update(record, |record| record.phase = Phase::Switched).await?;
            return Ok(Round::Repeat);
        }
        run.is_confirmed = !survey.users.iter().any(|seen| seen.owes_phase(record));
        Ok(if run.is_confirmed { Round::Done } else { self.waiting(survey) })
    }

    /// Journals the consumers that pass guard 3. Returns whether there were any to check.
    async fn prove_drained(&self, record: &mut Record, survey: &Survey<'_>) -> Result<bool> {
        let empty =
            survey.users.iter().filter(|seen| seen.is_closed(record) && seen.is_queue_drained());
        let proven: Vec<_> =
            empty.filter(|seen| !record.drained.contains(&seen.user.name)).collect();
        if proven.is_empty() || !survey.publishers().all(|seen| seen.is_closed(record)) {
            return Ok(false);
        }
        // A restriction that was lifted during the survey would make its counts worthless.
        let involved = survey.publishers().chain(proven.iter().copied());
        let unchanged = all(involved
            .map(|seen| async { Ok(self.restrictions(seen.user).await? == seen.restrictions) }));
        if !unchanged.await?.contains(&false) {
            record.drained.extend(proven.iter().map(|seen| seen.user.name.clone()));
            self.save(record).await?;
            for seen in proven {
                self.report("handed-over", Some(seen.user), "has nothing left on the source");
            }
        }
        Ok(true)
    }

    /// Takes each user's next step. Returns whether there was any.
    async fn take_steps(&self, record: &mut Record, survey: &Survey<'_>) -> Result<bool> {
        let now = self.ports.clock.now();
        let publishers_have_moved = survey.publishers().all(|seen| has_moved(seen, record));
        // Only the caller knows of a call that is still on its way to the tool.
        let has_calls = survey.users.iter().flat_map(|seen| &seen.answers.list).any(|it| it.busy);
        let mut steps = Vec::new();
        for seen in &survey.users {
            // A person's processes do not answer, so any call may be theirs.
            let may_have_calls = seen.user.serves || !takes_part(&seen.user.principal);
            let may_close = !(has_calls && may_have_calls && seen.on_source());
            let step = next_step(seen, record, now, publishers_have_moved);
            let step = step.filter(|step| may_close || *step == Step::AllowReading);
            steps.extend(step.map(|step| (seen, step)));
        }
        // Only connections that were listed after the latest denial count.
        let forget = |record: &mut Record| {
            for (seen, _) in steps.iter().filter(|(_, step)| *step == Step::DenyReadingAndClose) {
                record.closing.remove(&seen.user.name);
            }
        };
        self.update(record, forget).await?;

        let running = steps
            .iter()
            .map(|&(seen, step)| async move { (seen.user, self.take_step(seen, step).await) });
        let mut results = stream::iter(Vec::from_iter(running)).buffered(CLOSE_CONCURRENCY);
        while let Some((user, closed)) = results.next().await {
            let Some(names) = closed? else { continue };
            if !names.is_empty() {
                self.report("fenced", Some(user), "reconnects to the source with its restrictions");
            }
            record.closing.insert(user.name.clone(), names);
            record.silent_since.remove(&user.name);
        }
        if !steps.is_empty() {
            self.save(record).await?;
        }
        Ok(!steps.is_empty())
    }

    /// Returns the names of the connections that are closing, if the step has closed them.
    async fn take_step(&self, seen: &Observation<'_>, step: Step) -> Result<Option<Vec<String>>> {
        let user = seen.user;
        let expected = seen.answers.on_source();
        if step != Step::AllowReading && !self.is_still_ready(seen, step).await? {
            return Ok(None);
        }
        let access = match step {
            Step::AllowReading => QueueAccess::Allowed,
            Step::Close | Step::DenyWriting if seen.may_read() => QueueAccess::Allowed,
            Step::Close | Step::DenyWriting | Step::DenyReadingAndClose => QueueAccess::Denied,
        };
        // The permissions are read again, so that a fence that has just vanished stays detectable.
        if let Some(current) = self.restrictions(user).await? {
            let denies_writing = step != Step::AllowReading && seen.may_write();
            let deny_consume = match step {
                Step::AllowReading | Step::DenyReadingAndClose => access == QueueAccess::Denied,
                Step::Close | Step::DenyWriting => current.deny_consume,
            };
            let deny_append = current.deny_append || denies_writing;
            self.restrict(user, Restrictions { deny_append, deny_consume }).await?;
        }
        if step == Step::DenyWriting {
            return Ok(None);
        }
        let names = self.connections(user).await?;
        let answers = self.ask(user, Some(access), expected).await?;
        // A process that has connected since the survey has not been asked.
        let is_idle = answers.on_source() >= expected
            && answers.are_idle()
            && names.len() <= seen.connections.len();
        if step == Step::AllowReading || !is_idle {
            return Ok(None);
        }
        if !names.is_empty() {
            match self
                .request(RequestKind::Disconnect, self.ports.accounts.disconnect(&user.principal))
                .await
            {
                // Even a healthy broker is slow to close a frozen client. The command can still end
                // with its status, and the next one repeats this step.
                Err(CutoverError::TimedOut { .. }) => return Ok(None),
                result => result?,
            }
        }
        Ok(Some(names))
    }

    /// Asks the processes again, because the survey precedes the other steps of its round. It may also
    /// have asked them before the last publisher had moved.
    async fn is_still_ready(&self, seen: &Observation<'_>, step: Step) -> Result<bool> {
        let expected = seen.answers.on_source();
        let answers = self.ask(seen.user, None, expected).await?;
        let needs_proof = step == Step::DenyReadingAndClose && seen.user.is_ordered;
        let may_hide_events = needs_proof && !answers.prove_empty(seen.source);
        Ok(answers.on_source() >= expected && answers.are_idle() && !may_hide_events)
    }

    pub(crate) async fn restrict(&self, user: &User, restrictions: Restrictions) -> Result<()> {
        self.request(
            RequestKind::Accounts,
            self.ports.accounts.restrict(&user.principal, restrictions),
        )
        .await
    }
}

/// Updates the record from a survey, and withdraws the proofs that no longer hold.
fn observe(record: &mut Record, survey: &Survey<'_>, now: Timestamp) {
    for seen in &survey.users {
        let name = &seen.user.name;
        if seen.may_write() {
            record.closing.remove(name);
        }
        // A publisher without a fence can reach any queue.
        if seen.may_write() && seen.user.appends {
            record.drained.clear();
        } else if !seen.is_queue_drained() {
            record.drained.remove(name);
        }
        // The source may reuse the name of a connection that has ended.
        if let Some(names) = record.closing.get_mut(name) {
            names.retain(|name| seen.connections.contains(name));
        }
        if seen.has_answered() {
            record.silent_since.remove(name);
        } else {
            record.silent_since.entry(name.clone()).or_insert(now.as_millis());
        }
    }
    if !survey.users.iter().all(|seen| seen.is_switched(record)) {
        record.phase = Phase::Switching;
    }
    let mut restart_only =
        survey.users.iter().filter(|seen| record.restart_only.contains(&seen.user.name));
    record.stopped |= restart_only.all(|seen| !seen.on_source() && seen.source_ready() == 0);
}

/// Returns whether a publisher can no longer add an event to the source.
fn has_moved(seen: &Observation<'_>, record: &Record) -> bool {
    let follows_marker = seen.answers.list.iter().all(|answer| answer.marker && !answer.busy);
    seen.is_closed(record) || (seen.has_answered() && follows_marker)
}

/// Applies guards 1 and 2 to one user.
fn next_step(
    seen: &Observation<'_>,
    record: &Record,
    now: Timestamp,
    publishers_have_moved: bool,
) -> Option<Step> {
    let name = &seen.user.name;
    let has_queue = seen.user.consumer.is_some();
    let reads_queue = has_queue && seen.may_read();
    let is_queue_empty = seen.source_ready() == 0;

    let is_misinformed =
        reads_queue && seen.answers.list.iter().any(|answer| answer.queue == QueueAccess::Denied);
    let is_denied = seen.restrictions.is_some_and(|it| it.deny_consume);
    if is_misinformed || (is_denied && !is_queue_empty) {
        return Some(Step::AllowReading);
    }

    let silent_since = record.silent_since.get(name).copied().map(Timestamp::from_millis);
    let is_unresponsive = !record.restart_only.contains(name)
        && silent_since.is_some_and(|since| now >= since.saturating_add(MAX_SILENCE));
    let is_idle = seen.answers.are_idle() && (seen.has_answered() || is_unresponsive);
    if !is_idle {
        return None;
    }
    if !seen.user.appends && !has_queue {
        return seen.may_write().then_some(Step::DenyWriting);
    }
    let may_hide_events = seen.user.is_ordered && !seen.answers.prove_empty(seen.source);
    if reads_queue && publishers_have_moved && is_queue_empty && !may_hide_events {
        return Some(Step::DenyReadingAndClose);
    }
    // The queue counts the events of a silent process only after that has been closed.
    let is_closing = record.closing.contains_key(name) && !seen.is_closed(record);
    if reads_queue && may_hide_events && is_unresponsive && !is_closing {
        return Some(Step::Close);
    }
    // A running reader is closed only once, unless the other consumers would wait for it.
    let is_due = !reads_queue || (seen.user.appends && (is_unresponsive || !seen.on_source()));
    (is_due && !record.closing.contains_key(name)).then_some(Step::Close)
}
