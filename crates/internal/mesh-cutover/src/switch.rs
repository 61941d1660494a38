//! The commands `arm` and `switch`, which move a mesh's traffic to the target (protocol §9).
//!
//! `arm` creates the target's streams and consumers, makes its EVENTS stream refuse events, and only
//! then gives each user a credential for it. The processes connect to both brokers, but their traffic
//! stays on the source.
//!
//! `switch` waits until the processes are connected to both brokers. It then moves the traffic, as
//! `target.rs` describes, and proves that the source is empty, as `drain.rs` describes.

use std::collections::BTreeSet;

use mesh_admin::genesis::{Genesis, Mode};
use mesh_core::identity::Principal;
use mesh_core::port::Connection;
use mesh_core::topology::Topology;

use crate::survey::Survey;
use crate::{
    Command, Cutover, CutoverError, Phase, Record, RequestKind, Result, Status, User, UserState,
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
        self.run(|| self.try_arm()).await
    }

    async fn try_arm(&self) -> Result<Status> {
        let phases = [Phase::Idle, Phase::Arming, Phase::Armed];
        let mut record = self.begin(Command::Arm, &phases).await?;
        let topology = self.topology()?;
        let target = self.target()?;
        if record.phase == Phase::Idle {
            let status = self.wait_until_armable(&record).await?;
            // A process that has yet to notice the rollback would leave in the middle of `switch`.
            if status.waiting_for.iter().any(|waiting| waiting.kind == WaitingKind::Disconnection) {
                return Ok(status);
            }
            record = Record {
                phase: Phase::Arming,
                controller: self.source()?.principal().amqp_user(),
                modules: self.modules()?,
                ..Record::default()
            };
        }
        // The users are journalled first, so that a rollback finds every staged credential.
        self.record_users(&mut record).await?;
        // The target must refuse events before any process can connect to it.
        self.create_missing(target, &topology).await?;
        self.close_events().await?;
        self.delete_marker().await?;
        for user in self.users_in(&record.staged) {
            self.stage(user).await?;
        }
        record.phase = Phase::Armed;
        self.save(&record).await?;
        Ok(self.outcome(&record, Phase::Armed).await)
    }

    /// Waits for outstanding builds, refuses the plan's blockers, and then waits for the processes
    /// of an earlier cutover to leave the target.
    async fn wait_until_armable(&self, record: &Record) -> Result<Status> {
        if self.hosts.is_some() {
            self.wait(record).await?;
        }
        let blockers = self.assess(record).await?.blockers;
        if !blockers.is_empty() {
            return Err(CutoverError::Blocked(blockers));
        }
        Ok(self.wait(record).await?.status)
    }

    /// Adds the users that get a target credential to the record.
    pub(crate) async fn select_users(&self, record: &mut Record) {
        for user in &self.users {
            if self.delivers_to(user).await {
                record.staged.insert(user.name.clone());
            }
        }
    }

    /// Journals who gets a target credential, and who needs a restart.
    async fn record_users(&self, record: &mut Record) -> Result<()> {
        self.select_users(record).await;
        let survey = self.survey(record).await.checked()?;
        for name in &self.restart_only {
            // This refuses an unknown user.
            survey.state(name)?;
            record.restart_only.insert(name.clone());
        }
        self.save(record).await
    }

    /// Creates the streams and consumers that the target lacks.
    pub(crate) async fn create_missing(
        &self,
        target: &Connection,
        topology: &Topology,
    ) -> Result<()> {
        let genesis = Genesis::new(topology).with_fence(true);
        let report = self.limit(RequestKind::Target, genesis.run(target, Mode::Create)).await?;
        report.error.map_or(Ok(()), |error| Err(broker(RequestKind::Target)(error.source)))
    }

    /// Waits until every user is armed, moves the traffic, proves that the source is drained, and
    /// waits until the running processes report the new phase. Only the phase waits for slow and
    /// retrying handlers; delivery continues.
    ///
    /// If a publisher has not seen the switch by the timeout, no traffic moves, and the returned phase is
    /// [`Phase::Armed`].
    ///
    /// `without` names users that may be offline and need not report the new phase, in addition to
    /// those of earlier calls.
    ///
    /// # Errors
    /// Returns [`CutoverError::Blocked`] if `without` names an unknown user, or if the target is no
    /// longer as `arm` left it.
    pub async fn switch(&self, without: &BTreeSet<Principal>) -> Result<Status> {
        self.run(|| self.try_switch(without)).await
    }

    async fn try_switch(&self, without: &BTreeSet<Principal>) -> Result<Status> {
        let phases = [Phase::Armed, Phase::Switching, Phase::Switched];
        let mut record = self.begin(Command::Switch, &phases).await?;
        let survey = self.survey(&record).await.checked()?;
        for name in without.iter().map(Principal::amqp_user) {
            survey.state(&name)?;
            record.without.insert(name);
        }
        self.save(&record).await?;
        if record.phase == Phase::Armed {
            let survey = self.wait(&record).await?;
            if !survey.status.complete {
                return Ok(survey.status);
            }
            self.start_switch(&mut record, &survey).await?;
        }
        let is_confirmed = self.drain(&mut record, &BTreeSet::new()).await?;
        let status = self.outcome(&record, Phase::Switched).await;
        Ok(Status { complete: status.complete && is_confirmed, ..status })
    }

    /// Checks that the target is as `arm` left it, and records the phase `Switching`.
    async fn start_switch(&self, record: &mut Record, survey: &Survey<'_>) -> Result<()> {
        let lacks_consumer =
            survey.users.iter().any(|seen| seen.user.consumer.is_some() && seen.target.is_none());
        if lacks_consumer || !self.is_events_closed().await? {
            let message = "on the target, a consumer is missing or EVENTS is open; repeat `arm`";
            return Err(blocked("target-changed", message));
        }
        // A module may have been upgraded since `arm`.
        for seen in survey.users.iter().filter(|seen| seen.state == UserState::Armed) {
            record.restart_only.remove(&seen.user.name);
        }
        record.phase = Phase::Switching;
        record.stopped = record.restart_only.is_empty();
        record.is_unopened = true;
        record.switched_at = self.ports.clock.now().as_millis();
        self.save(record).await
    }

    async fn stage(&self, user: &User) -> Result<()> {
        let result = self.ports.credentials.stage(&user.principal).await;
        result.map_err(storage(format!("staging the credential of {}", user.name)))?;
        self.report("staged", Some(user), "has both credentials");
        Ok(())
    }

    pub(crate) async fn promote(&self, user: &User) -> Result<()> {
        let result = self.ports.credentials.promote(&user.principal).await;
        result.map_err(storage(format!("promoting the credential of {}", user.name)))?;
        self.report("promoted", Some(user), "has only its target credential");
        Ok(())
    }
}
