//! Ends a cutover by removing the mesh from the source.
//!
//! After `switch`, the processes are still connected to both brokers, so that a rollback is possible.
//! `finish` gives that up. The steps that may refuse to continue come first, while the operator can
//! still roll back.
//!
//! | Step | Why it comes here |
//! |---|---|
//! | 1. Prove again that the source is drained, and wait for the nodes | Days may have passed since `switch` |
//! | 2. Check the modules' credentials | After step 4, a missing one would block both finishing and rolling back |
//! | 3. Move the dead letters to the target | If the target is full, the operator can still roll back |
//! | 4. Record `Finishing` | **From here on, there is no rollback** |
//! | 5. Replace the credentials, and wait for the processes and nodes | They leave the source before it refuses them |
//! | 6. Remove the users, and move any remaining messages | No user can publish, so the queues stay empty |
//! | 7. Remove the controller's user | Step 6 reads the queues as that user |
//! | 8. Delete the marker, and record `Finished` | No process follows the marker any more |
//!
//! An interrupted `finish` can be repeated. It skips steps 1 to 4 if the phase is `Finishing`. Step 6
//! ends by recording `left_behind` in the journal. If that is set, steps 5 and 6 are skipped too,
//! because step 7 may already have removed the command's access to the source.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_core::identity::Principal;
use mesh_core::port::ErrorKind;

use crate::hosts::advise_on_nodes;
use crate::{
    Command, Cutover, CutoverError, Phase, Record, RequestKind, Result, Status, UserState,
    WaitingKind, all, blocked,
};

impl Cutover {
    /// Completes the handovers, moves the dead letters to the target, makes the target credentials
    /// the only ones, and removes the mesh's users from the source. The queues stay.
    ///
    /// The backlog of each module in `abandon` becomes dead letters on the target. With
    /// [hosts](Self::with_hosts), it waits for every node whose host is not in `abandon`, both before
    /// and after it replaces the credentials.
    ///
    /// # Errors
    /// Returns [`Blocked`](CutoverError::Blocked) if a user in `abandon` is unknown or connected, if a
    /// module's credential is missing, or if the messages cannot be stored on the target.
    pub async fn finish(&self, abandon: &BTreeSet<Principal>) -> Result<Status> {
        self.run(|| self.try_finish(abandon)).await
    }

    async fn try_finish(&self, abandon: &BTreeSet<Principal>) -> Result<Status> {
        let phases = [Phase::Switching, Phase::Switched, Phase::Finishing, Phase::Finished];
        let mut record = self.begin(Command::Finish, &phases).await?;
        if record.phase != Phase::Finished && record.left_behind.is_none() {
            self.note_abandoned(&mut record, abandon).await?;
        }
        // Steps 1 to 4. If one of them fails, a rollback is still possible.
        if matches!(record.phase, Phase::Switching | Phase::Switched) {
            let status = self.complete_switch(&mut record, abandon).await?;
            if !status.complete {
                return Ok(advise_on_nodes(status));
            }
            self.check_credentials().await?;
            self.import_dead_letters().await?;
            self.update(&mut record, |record| record.phase = Phase::Finishing).await?;
        }
        self.leave_source(&mut record).await
    }

    /// Like [`finish`](Self::finish), for a source that is permanently unreachable. It accepts the
    /// journalled proofs of `switch`. Each consumer without one must be in `abandon`, and loses the
    /// events that it had on the source. The source keeps its users and dead letters.
    ///
    /// Before `arm`, no process can follow. The status then names the users that need their new
    /// credentials.
    ///
    /// # Errors
    /// Returns [`Blocked`](CutoverError::Blocked) if the source is reachable, if a consumer is neither
    /// proven nor abandoned, or if a module's credential is missing.
    pub async fn finish_without_source(&self, abandon: &BTreeSet<Principal>) -> Result<Status> {
        self.run(|| self.try_finish_without_source(abandon)).await
    }

    async fn try_finish_without_source(&self, abandon: &BTreeSet<Principal>) -> Result<Status> {
        let phases = [
            Phase::Idle,
            Phase::Arming,
            Phase::Armed,
            Phase::Switching,
            Phase::Switched,
            Phase::RollingBack,
            Phase::Finishing,
            Phase::Finished,
        ];
        let mut record = self.begin(Command::Finish, &phases).await?;
        record.abandoned = abandon.iter().map(Principal::amqp_user).collect();
        if !record.source_lost && record.phase != Phase::Finished {
            self.check_source_lost(&record).await?;
            self.check_credentials().await?;
            if matches!(record.phase, Phase::Idle | Phase::Arming) {
                self.create_missing(self.target()?, &self.topology()?).await?;
                self.select_users(&mut record).await;
                record.modules = self.modules()?;
                record.was_unarmed = true;
            }
            record.source_lost = true;
            record.phase = Phase::Finishing;
            self.save(&record).await?;
        }
        self.leave_source(&mut record).await
    }

    /// Puts the abandoned users in the record. They must be offline, because their queues are read.
    async fn note_abandoned(
        &self,
        record: &mut Record,
        abandon: &BTreeSet<Principal>,
    ) -> Result<()> {
        let survey = self.survey(record).await.checked()?;
        for name in abandon.iter().map(Principal::amqp_user) {
            // A user that was abandoned before step 4 may since have started on the target.
            let was_checked = record.phase == Phase::Finishing && record.abandoned.contains(&name);
            if !was_checked && survey.state(&name)? != UserState::Offline {
                let message = format!("{name} is connected; stop it or remove it from `--abandon`");
                return Err(blocked("user-connected", message));
            }
        }
        record.abandoned = abandon.iter().map(Principal::amqp_user).collect();
        Ok(())
    }

    /// Refuses to give up a source that still works, or events that the operator has not given up.
    async fn check_source_lost(&self, record: &Record) -> Result<()> {
        let mut survey = self.survey(record).await;
        if let Some(error) = survey.target_error.take() {
            return Err(error);
        }
        for name in &record.abandoned {
            // This refuses an unknown user.
            survey.state(name)?;
        }
        // A timeout that the operator has chosen says nothing about the source.
        let is_timeout = |error: &mut CutoverError| matches!(error, CutoverError::TimedOut { .. });
        if self.ports.source.is_ok()
            && let Some(error) = survey.source_error.take_if(is_timeout)
        {
            return Err(error);
        }
        // A failure of only the management API does not mean that the messages are lost.
        let is_unreachable =
            self.ports.source.as_ref().is_err_and(|error| error.kind() != ErrorKind::Denied);
        let lacks_queue = match &survey.source_error {
            Some(CutoverError::Broker { step, .. }) => {
                *step == RequestKind::Source && self.ports.source.is_ok()
            }
            _ => false,
        };
        if !is_unreachable && !lacks_queue {
            return Err(blocked(
                "source-reachable",
                "the source is reachable; omit `--source-lost`, or stop the source if it no longer has the mesh",
            ));
        }
        let names = self.consumers().map(|(user, _)| user.name.as_str());
        let unproven: Vec<_> = names
            .filter(|name| !record.drained.contains(*name) && !record.abandoned.contains(*name))
            .collect();
        if !unproven.is_empty() {
            let message = format!(
                "some consumers may still have events on the source; restore it, or give those events \
                 up with `--abandon {}`",
                unproven.join(" ")
            );
            return Err(blocked("drain-unproven", message));
        }
        Ok(())
    }

    /// Repeats the proofs, and waits for the nodes. The status is complete if `finish` can go on.
    async fn complete_switch(
        &self,
        record: &mut Record,
        abandon: &BTreeSet<Principal>,
    ) -> Result<Status> {
        let is_confirmed = self.drain(record, abandon).await?;
        if self.hosts.is_some() && record.phase == Phase::Switched {
            self.wait(record).await?;
        }
        let status = self.survey(record).await.checked()?.status;
        // A drained module need not be running, and `drain` has waited for the phases that matter.
        let mut kinds = status.waiting_for.iter().map(|waiting| waiting.kind);
        let is_ready = kinds.all(|kind| matches!(kind, WaitingKind::Start | WaitingKind::Arming));
        Ok(Status { complete: is_confirmed && is_ready, ..status })
    }

    async fn check_credentials(&self) -> Result<()> {
        for user in self.users.iter().filter(|user| user.is_module()) {
            if let Some(reason) = self.ports.credentials.check(&user.principal).await {
                return Err(blocked("missing-credential", format!("{}: {reason}", user.name)));
            }
        }
        Ok(())
    }

    /// Takes steps 5 to 8, which cannot be undone.
    async fn leave_source(&self, record: &mut Record) -> Result<Status> {
        if record.phase != Phase::Finishing {
            return Ok(self.outcome(record, Phase::Finished).await);
        }
        let mut warnings = Vec::new();
        if record.left_behind.is_none() {
            let status = self.replace_credentials(record).await?;
            if !status.complete {
                return Ok(advise_on_nodes(status));
            }
            // The final status does not read the source, so it would lack these.
            warnings = status.warnings;
            warnings.retain(|warning| warning.code == "source-node-down");
            if !record.source_lost {
                self.remove_users(record).await?;
            }
        }
        if !record.source_lost {
            self.remove_controller(record).await?;
        }
        self.delete_marker().await?;
        self.update(record, |record| record.phase = Phase::Finished).await?;

        let mut status = self.outcome(record, Phase::Finished).await;
        status.warnings.extend(warnings);
        Ok(status)
    }

    /// Replaces the credentials, and waits until every process and node has applied them.
    async fn replace_credentials(&self, record: &Record) -> Result<Status> {
        // If the source was lost before `switch` or during a rollback, the target is still closed.
        let survey = self.survey(record).await.checked()?;
        if !self.resume_target(&survey).await? {
            self.announce_marker(record, &survey).await?;
            self.open_target().await?;
        }
        for user in self.users_in(&record.staged) {
            if self.delivers_to(user).await {
                self.promote(user).await?;
            }
        }
        Ok(self.wait(record).await?.status)
    }

    /// Removes the users, and reads the queues for the last time.
    async fn remove_users(&self, record: &mut Record) -> Result<()> {
        all(self.users.iter().map(|user| self.remove_user(&user.principal))).await?;
        // A fence may have vanished since the last count. Nobody can publish any more.
        let mut left_behind = 0;
        for (user, consumer) in self.consumers() {
            left_behind += self.import_backlog(user, consumer).await?;
        }
        left_behind += self.import_dead_letters().await?;
        record.left_behind = Some(left_behind);
        self.save(record).await
    }

    async fn remove_controller(&self, record: &Record) -> Result<()> {
        if let Ok(source) = &self.ports.source {
            source.transport().close(Duration::from_secs(5)).await;
        }
        if let Some(controller) = Principal::from_amqp_user(&record.controller) {
            self.remove_user(&controller).await?;
        }
        self.report("removed", None, "the mesh has no users on the source");
        Ok(())
    }

    async fn remove_user(&self, user: &Principal) -> Result<()> {
        self.request(RequestKind::Accounts, self.ports.accounts.remove_user(user)).await
    }
}
