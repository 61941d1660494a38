//! Returning the mesh to the source.

use std::collections::BTreeSet;

use mesh_bus::genesis::{oldest_unsettled, set_events_fenced};
use mesh_core::port::{ErrorKind, Resource};
use mesh_core::topology::StreamName;

use crate::status::{Observation, Survey};
use crate::{
    Command, ConsumerPhase, Cutover, Finding, POLL_INTERVAL, Phase, Record, Result, Status, TARGET,
    all, blocked, broker, storage,
};

impl Cutover {
    /// Returns all traffic to the source, drains the target and withdraws the target credentials.
    ///
    /// With `unordered`, the source delivers again at once, so its events can overtake those on the
    /// target. This also works in the middle of `switch`, and starts while the target is down.
    ///
    /// # Errors
    /// Fails once `finish` has started to replace credentials. Without `unordered`, it also fails
    /// in the middle of `switch`, and after it if the target is down.
    pub async fn rollback(&self, unordered: bool) -> Result<Status> {
        let mut phases =
            vec![Phase::Idle, Phase::Arming, Phase::Armed, Phase::Switched, Phase::RollingBack];
        phases.extend(unordered.then_some(Phase::Switching));
        let mut record = self.begin(Command::Rollback, &phases).await?;
        let is_unswitched = matches!(record.phase, Phase::Arming | Phase::Armed);
        let is_down = async {
            self.target_admin()?.inspect(StreamName::Events).await.map_err(broker(TARGET))
        };
        let is_down = (is_unswitched || (record.phase == Phase::Switched && !unordered))
            && is_down.await.is_err();
        if is_down && !is_unswitched {
            let message = "the target is unreachable; wait, or use `rollback --unordered`";
            return Err(blocked("target-unreachable", message));
        }
        if record.phase != Phase::Idle {
            if is_down {
                // `arm` can continue from here, so the journal must not describe a rollback.
                record.restart_only.clear();
            } else if is_unswitched {
                // No permission has changed, so no connection has to be closed.
                record.closing =
                    self.users.iter().map(|user| (user.name.clone(), Vec::new())).collect();
                record.restart_only.clear();
            } else if record.phase != Phase::RollingBack {
                (record.closing, record.stopped) = Default::default();
            }
            record.unordered |= unordered && !is_down;
            // Nobody has been sent to an unreachable target before `switch`, so it can be skipped.
            record.phase = if is_down { Phase::Arming } else { Phase::RollingBack };
            self.save(&record).await?;
            if is_down || self.hand_back(&mut record).await? {
                self.restore(&record.staged).await?;
                record = Record { restart_only: record.restart_only, ..Record::default() };
                self.save(&record).await?;
            }
        }
        let mut status = self.outcome(&record, Phase::Idle).await;
        if status.complete && status.errors.is_empty() && !record.restart_only.is_empty() {
            self.save(&Record::default()).await?;
        }
        if status.errors.is_empty()
            && let Ok(Some(dead)) = self.target_admin()?.inspect(StreamName::EventsDead).await
            && dead.messages > 0
        {
            let message = format!("{} dead letters stay on the target", dead.messages);
            status.warnings.push(Finding::new("target-dead-letters", message));
        }
        Ok(status)
    }

    /// Returns whether the target has been fenced and drained.
    async fn hand_back(&self, record: &mut Record) -> Result<bool> {
        let (deadline, topology) = (self.deadline(), self.topology()?);
        if record.unordered {
            all(self.consumers().map(|(user, _)| self.deny_consume(user, false))).await?;
        }
        if !self.set_fences(record, false, deadline).await? || self.ports.target.is_err() {
            return Ok(false);
        }
        let (admin, mut is_fenced, mut promoted) = (self.target_admin()?, false, BTreeSet::new());
        loop {
            let mut survey = self.survey(record).await;
            survey.source_error.take().map_or(Ok(()), Err)?;
            if is_fenced && survey.target_error.is_none() && self.has_uncounted(&survey).await? {
                if self.tick(deadline).await {
                    continue;
                }
                return Ok(false);
            }
            if survey.target_error.is_none() {
                // A restart-only module needs an open target until it stops with no backlog there.
                let mut may_fence = true;
                for seen in &survey.users {
                    if record.restart_only.contains(&seen.user.name) {
                        let has_backlog = seen.backlog(record.phase) > 0;
                        may_fence &= !has_backlog && !seen.on_target;
                        if has_backlog && promoted.insert(&seen.user.name) {
                            record.stopped = false;
                            self.save(record).await?;
                            self.promote(seen.user).await?;
                        }
                    }
                }
                if !may_fence || !is_fenced {
                    is_fenced = may_fence;
                    match set_events_fenced(admin, &topology, is_fenced).await {
                        Err(error) if error.kind() == ErrorKind::NotFound => {}
                        result => result.map_err(broker(TARGET))?,
                    }
                    if is_fenced {
                        self.report("target-fenced", None, "the target refuses new events");
                        // Only a count after the fence proves that a consumer is drained.
                        self.ports.clock.sleep(POLL_INTERVAL).await;
                        continue;
                    }
                } else if !record.stopped {
                    self.restore(&record.restart_only).await?;
                    promoted.clear();
                    record.stopped = true;
                    self.save(record).await?;
                }
                all(survey.users.iter().map(|seen| self.return_consumer(seen, is_fenced))).await?;
                let is_drained = survey.users.iter().all(|seen| seen.backlog(record.phase) == 0);
                if is_fenced && is_drained && !survey.is_progressing() {
                    return Ok(true);
                }
            }
            if !survey.is_progressing() || !self.tick(deadline).await {
                return Ok(false);
            }
        }
    }

    /// Returns whether EVENTS has an event for a consumer that reports no backlog. On a cluster, a
    /// consumer's leader counts the events in its own replica, which can lag.
    async fn has_uncounted(&self, survey: &Survey<'_>) -> Result<bool> {
        if !self.target()?.transport().is_clustered() {
            return Ok(false);
        }
        let admin = self.target_admin()?;
        let floors = admin.ack_floors(StreamName::Events).await.map_err(broker(TARGET))?;
        let drained = survey.users.iter().filter(|seen| seen.backlog(Phase::RollingBack) == 0);
        let drained: Vec<_> =
            drained.filter_map(|seen| seen.user.consumer.clone().map(Resource::Consumer)).collect();
        let floors = floors.iter().filter(|floor| drained.contains(&floor.consumer));
        let events = all(floors.map(|floor| oldest_unsettled(admin, floor))).await;
        Ok(events.map_err(broker(TARGET))?.iter().any(Option::is_some))
    }

    /// Lets the target deliver a consumer's backlog, and then hands the consumer back.
    async fn return_consumer(&self, seen: &Observation<'_>, is_fenced: bool) -> Result<()> {
        let Some(consumer) = &seen.user.consumer else { return Ok(()) };
        let paused = seen.target.map(|state| state.paused);
        if seen.backlog(Phase::RollingBack) > 0 {
            if paused == Some(true) {
                self.set_paused(consumer, false).await?;
            }
        } else if is_fenced && seen.consumer_phase(Phase::RollingBack) != ConsumerPhase::Source {
            if paused == Some(false) {
                self.set_paused(consumer, true).await?;
            }
            self.deny_consume(seen.user, false).await?;
            self.report("handed-back", Some(seen.user), "consumes from the source");
        }
        Ok(())
    }

    async fn restore(&self, names: &BTreeSet<String>) -> Result<()> {
        for user in self.users.iter().filter(|user| names.contains(&user.name)) {
            let result = self.ports.credentials.restore(&user.principal).await;
            result.map_err(storage(format!("restoring the credential of {}", user.name)))?;
            self.report("restored", Some(user), "has only its source credential");
        }
        Ok(())
    }
}
