//! Arming the users, fencing the publishers and handing over the consumers.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_bus::genesis::{Genesis, Mode, events_fenced, set_events_fenced};
use mesh_core::identity::Principal;
use mesh_core::port::Restrictions;
use mesh_core::topology::ConsumerRef;

use crate::status::{Survey, is_drained};
use crate::{
    ACCOUNTS, Command, Cutover, CutoverError, Phase, Record, Result, STATISTICS_LAG, Status,
    TARGET, User, UserState, WaitingKind, all, blocked, broker, storage,
};

/// The progress of one handover. Each poll advances it by one step.
#[derive(PartialEq)]
enum Drain {
    /// The module reads its queue.
    Reading,
    /// The queue had no ready messages at the last poll.
    Empty,
    /// The module may not read, and these connections have yet to end.
    Closing(Vec<String>),
    /// Closing returned unacknowledged messages to the queue.
    Failed,
    /// The queue is empty and has no reader.
    Proven,
    /// The module has a backlog and is not expected to connect.
    Offline,
}

impl Cutover {
    /// Prepares the target, pauses its consumers and gives each user its target credential. It does
    /// not wait for the processes to connect.
    ///
    /// After a rollback, it first waits until every process has disconnected from the target. If
    /// that times out, nothing has changed and the returned phase is still [`Phase::Idle`].
    ///
    /// # Errors
    /// Returns [`CutoverError::Blocked`] with the blockers of [`plan`](Self::plan).
    pub async fn arm(&self) -> Result<Status> {
        let mut record =
            self.begin(Command::Arm, &[Phase::Idle, Phase::Arming, Phase::Armed]).await?;
        let (topology, target, admin) = (self.topology()?, self.target()?, self.target_admin()?);
        if record.phase == Phase::Idle {
            let deadline = self.deadline();
            if self.hosts.is_some() {
                self.wait(&record, deadline).await?;
            }
            let blockers = self.plan().await?.blockers;
            if !blockers.is_empty() {
                return Err(CutoverError::Blocked(blockers));
            }
            // A process closes its old connection some seconds after it has stopped using it. Until
            // then, `switch` would count the process as armed and fence its only usable broker.
            let status = self.wait(&record, deadline).await?.status;
            if status.waiting_for.iter().any(|waiting| waiting.kind == WaitingKind::Disconnection) {
                return Ok(status);
            }
            let (controller, modules) = (self.source()?.principal().amqp_user(), self.modules()?);
            record = Record { phase: Phase::Arming, controller, modules, ..Record::default() };
        }
        for user in &self.users {
            if user.is_module() || self.ports.credentials.check(&user.principal).await.is_none() {
                record.staged.insert(user.name.clone());
            }
        }
        let survey = self.survey(&record).await.checked()?;
        note_restart_only(&mut record, &survey);
        self.save(&record).await?;

        let report = Genesis::new(&topology).with_fence(true).run(target, Mode::Create).await;
        report.error.map_or(Ok(()), |error| Err(broker(TARGET)(error.source)))?;
        all(self.consumers().map(|(_, consumer)| self.set_paused(consumer, true))).await?;
        set_events_fenced(admin, &topology, false).await.map_err(broker(TARGET))?;
        self.verify_target().await?;
        self.report("paused", None, "the target's consumers deliver nothing yet");
        for user in self.users.iter().filter(|user| record.staged.contains(&user.name)) {
            let result = self.ports.credentials.stage(&user.principal).await;
            result.map_err(storage(format!("staging the credential of {}", user.name)))?;
            self.report("staged", Some(user), "has both credentials");
        }
        record.phase = Phase::Armed;
        self.save(&record).await?;
        Ok(self.outcome(&record, Phase::Armed).await)
    }

    /// Waits until every user is armed, fences the publishers and hands over the consumers.
    ///
    /// `without` names offline and restart-only users, in addition to those of earlier calls.
    ///
    /// # Errors
    /// Returns [`CutoverError::Blocked`] if `without` names another user, or if the target is no
    /// longer as `arm` left it.
    pub async fn switch(&self, without: &BTreeSet<Principal>) -> Result<Status> {
        let phases = [Phase::Armed, Phase::Switching, Phase::Switched];
        let mut record = self.begin(Command::Switch, &phases).await?;
        let survey = self.survey(&record).await.checked()?;
        for name in without.iter().map(Principal::amqp_user) {
            let state = survey.state(&name)?;
            let may_skip = matches!(state, UserState::Offline | UserState::RestartOnly);
            if record.without.insert(name.clone()) && !may_skip {
                let message =
                    format!("{name} is connected and can switch live; remove it from `--without`");
                return Err(blocked("user-connected", message));
            }
        }
        note_restart_only(&mut record, &survey);
        self.save(&record).await?;
        if record.phase == Phase::Armed {
            let survey = self.wait(&record, self.deadline()).await?;
            if !survey.status.complete {
                return Ok(survey.status);
            }
            self.verify_target().await?;
            note_restart_only(&mut record, &survey);
            (record.phase, record.stopped) = (Phase::Switching, record.restart_only.is_empty());
            record.switched_at = self.ports.clock.now().as_millis();
            self.save(&record).await?;
        }
        self.drain(&mut record, &[]).await?;
        Ok(self.outcome(&record, Phase::Switched).await)
    }

    async fn verify_target(&self) -> Result<()> {
        let states = all(self.consumers().map(|(_, consumer)| self.target_state(consumer))).await?;
        let fenced = events_fenced(self.target_admin()?, &self.topology()?).await;
        if fenced.map_err(broker(TARGET))?
            || !states.iter().all(|state| state.is_some_and(|state| state.paused))
        {
            let message =
                "on the target, a consumer is not paused or EVENTS is closed; repeat `arm`";
            return Err(blocked("target-changed", message));
        }
        Ok(())
    }

    /// Fences and hands over whatever remains. Afterwards, the phase is `Switched` if nothing does.
    pub(crate) async fn drain(&self, record: &mut Record, abandon: &[&User]) -> Result<()> {
        if self.try_drain(record, abandon).await? {
            record.phase = Phase::Switched;
            // The source may reuse the name of a connection that has ended.
            record.closing.values_mut().for_each(Vec::clear);
        } else {
            record.phase = Phase::Switching;
            let release = self.consumers().map(|(user, consumer)| async {
                match self.target_state(consumer).await? {
                    Some(state) if !state.paused => Ok(()),
                    _ => self.deny_consume(user, false).await,
                }
            });
            all(release).await?;
        }
        self.save(record).await?;
        for user in self.users.iter().filter(|user| record.restart_only.contains(&user.name)) {
            let is_handed_over = match &user.consumer {
                Some(consumer) => {
                    self.target_state(consumer).await?.is_some_and(|state| !state.paused)
                }
                None => record.stopped,
            };
            if is_handed_over {
                self.promote(user).await?;
            }
        }
        Ok(())
    }

    async fn try_drain(&self, record: &mut Record, abandon: &[&User]) -> Result<bool> {
        let deadline = self.deadline();
        loop {
            if !record.closing.is_empty() {
                // If a fence has vanished, pause before the publishers return to the target.
                self.pause_undrained(record).await?;
            }
            if !self.set_fences(record, true, deadline).await? {
                return Ok(false);
            }
            for user in abandon {
                self.abandon(user).await?;
            }
            if !record.stopped {
                if !self.wait(record, deadline).await?.status.complete {
                    return Ok(false);
                }
                record.stopped = true;
                self.save(record).await?;
            } else if let Some(is_done) = self.hand_over(record, deadline).await? {
                return Ok(is_done);
            } else if !self.tick(deadline).await {
                return Ok(false);
            }
        }
    }

    /// Removes or restores write permission, and closes the connections that may have cached the
    /// old one. Returns whether they have all ended.
    pub(crate) async fn set_fences(
        &self,
        record: &mut Record,
        fenced: bool,
        deadline: Duration,
    ) -> Result<bool> {
        // Restart-only modules publish on the source until they are stopped.
        let is_exempt =
            |user: &User| fenced && !record.stopped && record.restart_only.contains(&user.name);
        let users: Vec<_> = self.users.iter().filter(|user| !is_exempt(user)).collect();
        let current = all(users.iter().map(|user| self.restrictions(user))).await?;
        let changes = users.iter().zip(current).filter_map(|(user, old)| Some((*user, old?)));
        let changes: Vec<_> = changes.filter(|(_, old)| old.deny_append != fenced).collect();
        if changes.iter().filter_map(|(user, _)| record.closing.remove(&user.name)).count() > 0 {
            self.save(record).await?;
        }
        let restrict = |&(user, old): &(_, _)| {
            self.restrict(user, Restrictions { deny_append: fenced, ..old })
        };
        all(changes.iter().map(restrict)).await?;

        // The journalled names prevent a second close after a crash, which could reorder events.
        let unlisted = users.iter().filter(|user| !record.closing.contains_key(&user.name));
        let listed = all(unlisted.map(|user| async {
            let names = if user.appends { self.connections(user).await? } else { Vec::new() };
            Ok((user.name.clone(), names))
        }));
        let listed = listed.await?;
        if !listed.is_empty() {
            record.closing.extend(listed);
            self.save(record).await?;
        }
        let mut open = self.still_open(record, &users).await?;
        all(open.iter().map(|user| self.disconnect(user))).await?;
        while !open.is_empty() {
            if !self.tick(deadline).await {
                return Ok(false);
            }
            open = self.still_open(record, &open).await?;
        }
        let (step, side) = if fenced { ("fenced", "target") } else { ("unfenced", "source") };
        for (user, _) in changes.iter().filter(|(user, _)| user.appends) {
            self.report(step, Some(user), format!("publishes on the {side}"));
        }
        Ok(true)
    }

    /// Returns the users that still have one of their journalled connections.
    async fn still_open<'a>(&self, record: &Record, users: &[&'a User]) -> Result<Vec<&'a User>> {
        let open = all(users.iter().map(|user| async {
            let names = record.closing.get(&user.name).map_or(&[][..], Vec::as_slice);
            Ok(self.has_any(user, names).await?.then_some(*user))
        }));
        Ok(open.await?.into_iter().flatten().collect())
    }

    async fn has_any(&self, user: &User, names: &[String]) -> Result<bool> {
        Ok(!names.is_empty()
            && self.connections(user).await?.iter().any(|name| names.contains(name)))
    }

    /// Returns the consumers that have yet to be handed over, and pauses any that had been.
    async fn pause_undrained(&self, record: &mut Record) -> Result<Vec<(&User, &ConsumerRef)>> {
        let undrained = all(self.consumers().map(|(user, consumer)| async move {
            if !self.target_state(consumer).await?.is_some_and(|state| state.paused) {
                if is_drained(self.restrictions(user).await?, self.source_state(consumer).await?) {
                    return Ok(None);
                }
                self.set_paused(consumer, true).await?;
            }
            Ok(Some((user, consumer)))
        }));
        let undrained: Vec<_> = undrained.await?.into_iter().flatten().collect();
        if !undrained.is_empty() && record.phase == Phase::Switched {
            record.phase = Phase::Switching;
            self.save(record).await?;
        }
        Ok(undrained)
    }

    /// Returns whether all consumers were handed over, or `None` if a restriction has vanished.
    async fn hand_over(&self, record: &mut Record, deadline: Duration) -> Result<Option<bool>> {
        let undrained = self.pause_undrained(record).await?.into_iter();
        let mut drains: Vec<_> =
            undrained.map(|(user, consumer)| (user, consumer, Drain::Reading)).collect();
        loop {
            let steps = drains.into_iter().map(|(user, consumer, drain)| {
                let step = self.advance(record, user, consumer, drain);
                async move { Ok((user, consumer, step.await?)) }
            });
            drains = all(steps).await?;
            let retry_at = self.ports.clock.now().saturating_add(STATISTICS_LAG).as_millis();
            let failed = drains.iter().filter(|(.., drain)| *drain == Drain::Failed);
            if failed.map(|(user, ..)| record.retry_at.insert(user.name.clone(), retry_at)).count()
                > 0
            {
                self.save(record).await?;
            }
            let proven: Vec<_> =
                drains.extract_if(.., |(.., drain)| *drain == Drain::Proven).collect();
            if !proven.is_empty() {
                // A proof is valid only if the restrictions still hold after it.
                let is_proven =
                    |user: &User| proven.iter().any(|(other, ..)| other.name == user.name);
                let users = self.users.iter().filter(|user| user.appends || is_proven(user));
                let holding = all(users.map(|user| async {
                    let actual = self.restrictions(user).await?;
                    Ok(actual.is_none_or(|now| {
                        now.deny_append && (now.deny_consume || !is_proven(user))
                    }))
                }));
                if holding.await?.contains(&false) {
                    return Ok(None);
                }
                all(proven.iter().map(|(_, consumer, _)| self.set_paused(consumer, false))).await?;
                for (user, ..) in &proven {
                    self.report("handed-over", Some(user), "consumes from the target");
                }
            }
            if drains.iter().all(|(.., drain)| *drain == Drain::Offline)
                || !self.tick(deadline).await
            {
                return Ok(Some(drains.is_empty()));
            }
        }
    }

    async fn advance(
        &self,
        record: &Record,
        user: &User,
        consumer: &ConsumerRef,
        drain: Drain,
    ) -> Result<Drain> {
        let state = self.source_state(consumer).await?;
        if state.pending > 0 {
            self.deny_consume(user, false).await?;
            if matches!(drain, Drain::Closing(_)) {
                return Ok(Drain::Failed);
            }
            let is_offline =
                record.without.contains(&user.name) && !self.is_connected(user).await?;
            return Ok(if is_offline { Drain::Offline } else { Drain::Reading });
        }
        Ok(match drain {
            // This count comes a whole poll after the connections ended, because the broker returns
            // their messages asynchronously, and lists no subscriber for `basic.get`.
            Drain::Closing(names) if names.is_empty() && is_drained(None, state) => Drain::Proven,
            Drain::Closing(names) if self.has_any(user, &names).await? => Drain::Closing(names),
            Drain::Closing(_) => Drain::Closing(Vec::new()),
            Drain::Empty => {
                self.deny_consume(user, true).await?;
                let names = self.connections(user).await?;
                if !names.is_empty() {
                    self.disconnect(user).await?;
                }
                Drain::Closing(names)
            }
            _ if self.is_busy(record, user, consumer).await? => Drain::Reading,
            _ => Drain::Empty,
        })
    }

    /// Returns whether the handler that made the last handover fail may still be running.
    async fn is_busy(&self, record: &Record, user: &User, consumer: &ConsumerRef) -> Result<bool> {
        let Some(retry_at) = record.retry_at.get(&user.name) else { return Ok(false) };
        if self.ports.clock.now().as_millis() < *retry_at {
            return Ok(true);
        }
        let queue = self.ports.accounts.queue(consumer).await.map_err(broker(ACCOUNTS))?;
        Ok(queue.is_some_and(|queue| queue.unacknowledged > 0))
    }

    async fn is_connected(&self, user: &User) -> Result<bool> {
        let clients = self.ports.clients.clients().await.map_err(broker(TARGET))?;
        Ok(clients.contains_key(&user.principal) || !self.connections(user).await?.is_empty())
    }

    /// Changes only the read permission, so that a vanished fence stays detectable.
    pub(crate) async fn deny_consume(&self, user: &User, deny_consume: bool) -> Result<()> {
        match self.restrictions(user).await? {
            Some(old) if old.deny_consume != deny_consume => {
                self.restrict(user, Restrictions { deny_consume, ..old }).await
            }
            _ => Ok(()),
        }
    }

    async fn restrict(&self, user: &User, restrictions: Restrictions) -> Result<()> {
        self.ports.accounts.restrict(&user.principal, restrictions).await.map_err(broker(ACCOUNTS))
    }

    async fn disconnect(&self, user: &User) -> Result<()> {
        self.ports.accounts.disconnect(&user.principal).await.map_err(broker(ACCOUNTS))
    }

    pub(crate) async fn set_paused(&self, consumer: &ConsumerRef, paused: bool) -> Result<()> {
        self.target_admin()?.set_paused(consumer, paused).await.map_err(broker(TARGET))
    }

    pub(crate) async fn promote(&self, user: &User) -> Result<()> {
        let result = self.ports.credentials.promote(&user.principal).await;
        result.map_err(storage(format!("promoting the credential of {}", user.name)))?;
        self.report("promoted", Some(user), "has only its target credential");
        Ok(())
    }
}

/// Remembers which users are restart-only, because the source shows this only while they run.
fn note_restart_only(record: &mut Record, survey: &Survey<'_>) {
    for seen in survey.users.iter().filter(|seen| seen.user.is_module() || seen.user.appends) {
        if seen.state == UserState::RestartOnly {
            record.restart_only.insert(seen.user.name.clone());
        } else if seen.state == UserState::Armed && record.phase == Phase::Armed {
            record.restart_only.remove(&seen.user.name);
        }
    }
}
