//! Arming the users, and starting the switch.

use std::collections::BTreeSet;

use mesh_bus::genesis::{Genesis, Mode};
use mesh_core::identity::Principal;

use crate::{
    Command, Cutover, CutoverError, Phase, Record, Result, Status, TARGET, User, UserState,
    WaitingKind, blocked, broker, storage,
};

impl Cutover {
    /// Prepares the target, closes it for events and gives each user its target credential. It does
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
        let topology = self.topology()?;
        let target = self.target()?;
        if record.phase == Phase::Idle {
            let deadline = self.deadline();
            if self.hosts.is_some() {
                self.wait(&record, deadline).await?;
            }
            let blockers = self.plan().await?.blockers;
            if !blockers.is_empty() {
                return Err(CutoverError::Blocked(blockers));
            }
            // A process that has yet to notice the rollback would leave in the middle of `switch`.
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
        for name in &self.restart_only {
            survey.state(name)?;
            record.restart_only.insert(name.clone());
        }
        self.save(&record).await?;

        let report = Genesis::new(&topology).with_fence(true).run(target, Mode::Create).await;
        report.error.map_or(Ok(()), |error| Err(broker(TARGET)(error.source)))?;
        self.close_events().await?;
        self.delete_marker().await?;
        for user in self.users.iter().filter(|user| record.staged.contains(&user.name)) {
            let result = self.ports.credentials.stage(&user.principal).await;
            result.map_err(storage(format!("staging the credential of {}", user.name)))?;
            self.report("staged", Some(user), "has both credentials");
        }
        record.phase = Phase::Armed;
        self.save(&record).await?;
        Ok(self.outcome(&record, Phase::Armed).await)
    }

    /// Waits until every user is armed, moves the traffic, and proves that the source is drained.
    /// Only the phase waits for slow and retrying handlers; delivery continues.
    ///
    /// `without` names users that may be offline, in addition to those of earlier calls.
    ///
    /// # Errors
    /// Returns [`CutoverError::Blocked`] if `without` names an unknown user, or if the target is no
    /// longer as `arm` left it.
    pub async fn switch(&self, without: &BTreeSet<Principal>) -> Result<Status> {
        let phases = [Phase::Armed, Phase::Switching, Phase::Switched];
        let mut record = self.begin(Command::Switch, &phases).await?;
        let survey = self.survey(&record).await.checked()?;
        for name in without.iter().map(Principal::amqp_user) {
            survey.state(&name)?;
            record.without.insert(name);
        }
        self.save(&record).await?;
        if record.phase == Phase::Armed {
            let survey = self.wait(&record, self.deadline()).await?;
            if !survey.status.complete {
                return Ok(survey.status);
            }
            let has_consumers = survey
                .users
                .iter()
                .all(|seen| seen.user.consumer.is_none() || seen.target.is_some());
            if !has_consumers || !self.is_events_closed().await? {
                return Err(blocked(
                    "target-changed",
                    "on the target, a consumer is missing or EVENTS is open; repeat `arm`",
                ));
            }
            // A module may have been upgraded since `arm`.
            for seen in survey.users.iter().filter(|seen| seen.state == UserState::Armed) {
                record.restart_only.remove(&seen.user.name);
            }
            record.phase = Phase::Switching;
            record.stopped = record.restart_only.is_empty();
            record.switched_at = self.ports.clock.now().as_millis();
            self.save(&record).await?;
        }
        self.drain(&mut record, &BTreeSet::new()).await?;
        Ok(self.outcome(&record, Phase::Switched).await)
    }

    pub(crate) async fn promote(&self, user: &User) -> Result<()> {
        let result = self.ports.credentials.promote(&user.principal).await;
        result.map_err(storage(format!("promoting the credential of {}", user.name)))?;
        self.report("promoted", Some(user), "has only its target credential");
        Ok(())
    }
}
