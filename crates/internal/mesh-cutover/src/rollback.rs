//! Returns the mesh to the source.
//!
//! After a switch, the source refuses the mesh's users, and the target may have a backlog. A rollback
//! sends new events to the source again, while the consumers finish that backlog. No step waits
//! for a handler before the source delivers again.
//!
//! 1. Record `RollingBack`, and allow writing to the source, so that publishers have a broker after
//!    step 2. Unordered modules may also read their queues again.
//! 2. Make EVENTS on the target refuse events, and delete the marker. This moves the publishers.
//! 3. Let the ordered modules read their queues. Such a module returns to its queue once its consumer
//!    on the target reports no backlog. NATS confirms an event before its consumers count it, so this
//!    step first waits until the last events are counted.
//! 4. Give the processes the phase `RollingBack`. This moves the calls.
//! 5. Wait until the target is drained, withdraw the target credentials, and record `Idle`.
//!
//! The source may close a user's connections in steps 1 and 3. In step 1 they are idle. In step 3 they
//! carry only appends, which pause for that moment, because the calls have not moved yet.
//!
//! A restart-only publisher cannot change brokers while it runs. While one still uses the target,
//! EVENTS stays open and steps 3 and 4 wait.
//!
//! The journal has `is_returning` set until the traffic has moved. If the command is interrupted before
//! then, the controller takes steps 1 to 4 by itself.

use std::collections::BTreeSet;

use mesh_core::cutover::QueueAccess;
use mesh_core::port::Restrictions;

use crate::advice::UNORDERED;
use crate::observation::{Observation, STOP};
use crate::survey::Survey;
use crate::{
    Command, Cutover, Phase, Record, RequestKind, Result, Round, Status, all, blocked, storage,
};

/// What one run of `rollback` has done so far.
#[derive(Default)]
struct Run {
    /// `None` until the traffic has been moved.
    events: Option<Events>,
    /// The restart-only modules that were given their target credential to drain the target.
    promoted: BTreeSet<String>,
    handed_back: BTreeSet<String>,
}

/// What a rollback does about the order of events.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    Keep,
    Ignore,
}

/// Whether the target accepts events.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Events {
    Open,
    Closed,
}

impl Cutover {
    /// Returns all traffic to the source, drains the target and withdraws the target credentials.
    ///
    /// # Errors
    /// Fails in the middle of `switch`, and once `finish` has started to replace credentials. After
    /// `switch`, it fails if a broker is down, if the source blocks publishers, or if a restart-only
    /// publisher has to be stopped first. Nothing has changed in these cases.
    pub async fn rollback(&self) -> Result<Status> {
        self.run(|| self.roll_back(Order::Keep)).await
    }

    /// Like [`rollback`](Self::rollback), but also works in the middle of `switch` or `rollback`,
    /// and while the target is down. Events on the source can overtake those on the target.
    ///
    /// # Errors
    /// Fails once `finish` has started to replace credentials, and after `switch` if the source is
    /// down or blocks publishers. Nothing has changed in these cases.
    pub async fn rollback_unordered(&self) -> Result<Status> {
        self.run(|| self.roll_back(Order::Ignore)).await
    }

    async fn roll_back(&self, order: Order) -> Result<Status> {
        let unordered = order == Order::Ignore;
        let mut phases =
            vec![Phase::Idle, Phase::Arming, Phase::Armed, Phase::Switched, Phase::RollingBack];
        phases.extend(unordered.then_some(Phase::Switching));
        let mut record = self.begin(Command::Rollback, &phases).await?;
        match record.phase {
            Phase::Idle => {}
            // No traffic has moved, so neither broker is needed. `arm` can continue from here too.
            Phase::Arming | Phase::Armed => {
                self.update(&mut record, |record| record.phase = Phase::Arming).await?;
                record.restart_only.clear();
                self.disarm(&mut record).await?;
            }
            _ => {
                record.unordered |= unordered;
                self.start_rollback(&mut record).await?;
                if record.unordered {
                    self.report("unordered", None, UNORDERED);
                }
                self.hand_back(&mut record).await?;
            }
        }
        let status = self.outcome(&record, Phase::Idle).await;
        // The journal names the restart-only modules until they are all running on the source.
        if status.complete && status.errors.is_empty() && !record.restart_only.is_empty() {
            self.save(&Record::default()).await?;
        }
        Ok(status)
    }

    /// Moves the traffic for a rollback that was interrupted, or that could not reach the target.
    /// Otherwise it does nothing. It replaces no credential, so it can run unattended.
    ///
    /// # Errors
    /// Fails if a broker is unreachable.
    pub async fn resume_rollback(&self) -> Result<()> {
        let mut record = self.start().await?;
        if !record.has_pending_rollback() {
            return Ok(());
        }
        self.start_rollback(&mut record).await?;
        let survey = self.survey(&record).await.checked()?;
        let is_in_use = survey.publishers().any(|seen| seen.is_restart_only_on_target(&record));
        let events = if is_in_use { Events::Open } else { Events::Closed };
        self.move_to_source(&mut record, &survey, events).await
    }

    /// Refuses a rollback that would interrupt the service.
    async fn check_rollback(&self, record: &Record, survey: &Survey<'_>) -> Result<()> {
        if self.request(RequestKind::Accounts, self.ports.accounts.has_resource_alarm()).await? {
            let message = "the source blocks publishers because of a memory or disk alarm";
            return Err(blocked("source-alarm", message));
        }
        if record.unordered {
            return Ok(());
        }
        if survey.target_error.is_some() {
            let message = "the target is unreachable; wait, or use `rollback --unordered`";
            return Err(blocked("target-unreachable", message));
        }
        // Ordered modules wait for such a publisher. One that also consumes has to drain first.
        let running = survey
            .publishers()
            .find(|seen| seen.is_restart_only_on_target(record) && seen.user.consumer.is_none());
        match running {
            Some(seen) => Err(blocked("user-connected", format!("{} {STOP}", seen.user.name))),
            None => Ok(()),
        }
    }

    /// Checks the brokers, journals the rollback, and allows writing to the source.
    async fn start_rollback(&self, record: &mut Record) -> Result<()> {
        let mut survey = self.survey(record).await;
        if let Some(error) = survey.source_error.take() {
            return Err(error);
        }
        if record.phase != Phase::RollingBack {
            self.check_rollback(record, &survey).await?;
            let ordered = survey.users.iter().filter(|it| it.user.is_ordered && !record.unordered);
            for seen in ordered.filter(|seen| seen.has_outdated_phase()) {
                let message = "has an outdated `.move` file; until the current one arrives, a \
                    restart while the target is down can reorder its events";
                self.report("unconfirmed", Some(seen.user), message);
            }
            record.phase = Phase::RollingBack;
            record.is_returning = true;
            record.stopped = false;
            record.closing.clear();
            record.drained.clear();
        }
        self.write_journal(record).await?;
        let users = survey.users.iter().filter(|seen| seen.restrictions.is_some());
        let changes = all(users.map(|seen| {
            // Only an ordered module has to wait until the target is closed.
            let deny_consume = !seen.may_read() && seen.user.is_ordered && !record.unordered;
            self.restrict(seen.user, Restrictions { deny_append: false, deny_consume })
        }));
        changes.await?;
        // The phase `Unordered` moves the calls, which those changes could have interrupted.
        self.distribute_phases(record).await
    }

    async fn hand_back(&self, record: &mut Record) -> Result<()> {
        // In an unordered rollback, the armed processes return to the source by themselves.
        if self.ports.target.is_err() {
            if record.unordered {
                self.restore(&record.restart_only).await?;
            }
            return Ok(());
        }
        let mut run = Run::default();
        while self.repeats(self.hand_back_once(record, &mut run).await).await? {}
        Ok(())
    }

    async fn hand_back_once(&self, record: &mut Record, run: &mut Run) -> Result<Round> {
        let survey = self.survey(record).await.checked()?;
        let remaining = self.keep_restart_only_on_target(record, &survey, run).await?;
        let is_in_use = remaining.iter().any(|seen| seen.user.appends);
        let events = if is_in_use { Events::Open } else { Events::Closed };
        if run.events != Some(events) {
            self.move_to_source(record, &survey, events).await?;
            run.events = Some(events);
            // Only a count after the stream was closed proves that a consumer is drained.
            return Ok(Round::Repeat);
        }
        if events == Events::Open {
            return Ok(self.waiting(&survey));
        }
        if self.has_uncounted(&survey).await? {
            return Ok(Round::Repeat);
        }

        for seen in &survey.users {
            let is_drained = seen.target.is_some_and(|consumer| consumer.backlog() == 0);
            if is_drained && run.handed_back.insert(seen.user.name.clone()) {
                self.report("handed-back", Some(seen.user), "has nothing left on the target");
            }
            let is_lost = seen.user.consumer.is_some() && seen.target.is_none();
            if is_lost && run.handed_back.insert(seen.user.name.clone()) {
                let message =
                    "has no consumer on the target, so any backlog that it had there is lost";
                self.report("backlog-lost", Some(seen.user), message);
            }
        }
        if remaining.is_empty() && !record.stopped {
            self.restore(&record.restart_only).await?;
            run.promoted.clear();
            self.update(record, |record| record.stopped = true).await?;
        }
        let is_drained = survey.users.iter().all(|seen| seen.backlog(record.phase) == 0);
        if !is_drained || !remaining.is_empty() || survey.is_progressing() {
            return Ok(self.waiting(&survey));
        }
        self.disarm(record).await?;
        Ok(Round::Done)
    }

    /// Returns the restart-only modules that still run on the target, or have to drain it.
    async fn keep_restart_only_on_target<'s, 'u>(
        &self,
        record: &mut Record,
        survey: &'s Survey<'u>,
        run: &mut Run,
    ) -> Result<Vec<&'s Observation<'u>>> {
        let mut remaining = Vec::new();
        for seen in &survey.users {
            let has_backlog = seen.backlog(record.phase) > 0;
            if record.restart_only.contains(&seen.user.name) && (has_backlog || seen.on_target()) {
                remaining.push(seen);
                if has_backlog && run.promoted.insert(seen.user.name.clone()) {
                    self.update(record, |record| record.stopped = false).await?;
                    self.promote(seen.user).await?;
                }
            }
        }
        Ok(remaining)
    }

    /// Moves the armed publishers to the source, and lets the consumers follow them.
    async fn move_to_source(
        &self,
        record: &mut Record,
        survey: &Survey<'_>,
        events: Events,
    ) -> Result<()> {
        self.update(record, |record| record.is_returning = true).await?;
        self.resume_consumers(survey).await?;
        let readers = survey.users.iter().filter(|seen| seen.may_read());
        all(readers.map(|seen| self.ask(seen.user, Some(QueueAccess::Allowed), 0))).await?;
        match events {
            Events::Open => self.open_events().await?,
            Events::Closed => self.close_events().await?,
        }
        self.delete_marker().await?;
        let keeps_order = !record.unordered;
        let returns = all(survey.users.iter().map(|seen| async move {
            let may_return = events == Events::Closed && seen.restrictions.is_some();
            if may_return && !seen.may_read() {
                if let Some(consumer) = &seen.user.consumer
                    && seen.user.is_ordered
                    && keeps_order
                {
                    self.wait_until_counted(consumer).await?;
                }
                if seen.user.appends {
                    self.pause(seen.user, seen.answers.list.len()).await?;
                }
                self.restrict(seen.user, Restrictions::default()).await?;
            }
            self.ask(seen.user, may_return.then_some(QueueAccess::Allowed), 0).await
        }));
        returns.await?;
        let is_denied =
            |seen: &Observation<'_>| seen.restrictions.is_some_and(|it| it.deny_consume);
        self.update(record, |record| {
            record.is_returning = false;
            record.holds_readers = events == Events::Open && survey.users.iter().any(is_denied);
        })
        .await?;
        if events == Events::Closed {
            self.report("target-fenced", None, "new events go to the source");
        }
        Ok(())
    }

    async fn disarm(&self, record: &mut Record) -> Result<()> {
        self.restore(&record.staged).await?;
        let restart_only = std::mem::take(&mut record.restart_only);
        *record = Record { restart_only, ..Record::default() };
        self.save(record).await
    }

    async fn restore(&self, names: &BTreeSet<String>) -> Result<()> {
        for user in self.users_in(names) {
            let result = self.ports.credentials.restore(&user.principal).await;
            result.map_err(storage(format!("restoring the credential of {}", user.name)))?;
            self.report("restored", Some(user), "has only its source credential");
        }
        Ok(())
    }
}
