//! Moving dead letters to the target, and removing the mesh from the source.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_bus::dead_letters::{Cursor, ScanError, Selection, content_id};
use mesh_core::dead_letter::{DeadLetter, DeadLetterReason};
use mesh_core::identity::Principal;
use mesh_core::message::PublishId;
use mesh_core::port::{AppendOptions, ErrorKind, Limits, Operation, Reason, TransportError};
use mesh_core::topology::ConsumerRef;

use crate::hosts::advise_on_nodes;
use crate::{
    ACCOUNTS, Command, Cutover, CutoverError, Phase, Record, Result, SOURCE, Status, User,
    UserState, WaitingKind, all, blocked, broker,
};

/// Prevents `DeadLetter::to_message` from dropping the body of an oversized event.
const NO_LIMITS: Limits = Limits { max_payload: usize::MAX, max_header_bytes: usize::MAX };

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
        let phases = [Phase::Switching, Phase::Switched, Phase::Finishing, Phase::Finished];
        let mut record = self.begin(Command::Finish, &phases).await?;
        if record.phase != Phase::Finished && record.left_behind.is_none() {
            self.note_abandoned(&mut record, abandon).await?;
        }
        if matches!(record.phase, Phase::Switching | Phase::Switched) {
            let status = self.complete_switch(&mut record, abandon).await?;
            if !status.complete {
                return Ok(advise_on_nodes(status));
            }
            self.check_credentials().await?;
            self.import(None).await?;
            self.update(&mut record, |record| record.phase = Phase::Finishing).await?;
        }
        self.leave_source(&mut record).await
    }

    /// Like [`finish`](Self::finish), for a source that is permanently unreachable. It accepts the
    /// journalled proofs of `switch`. Each consumer without one must be in `abandon`, and loses the
    /// events that it had on the source. The source keeps its users and dead letters.
    ///
    /// # Errors
    /// Returns [`Blocked`](CutoverError::Blocked) if the source is reachable, if a consumer is neither
    /// proven nor abandoned, or if a module's credential is missing.
    pub async fn finish_without_source(&self, abandon: &BTreeSet<Principal>) -> Result<Status> {
        let phases = [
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
            record.source_lost = true;
            record.phase = Phase::Finishing;
            self.save(&record).await?;
        }
        self.leave_source(&mut record).await
    }

    async fn note_abandoned(
        &self,
        record: &mut Record,
        abandon: &BTreeSet<Principal>,
    ) -> Result<()> {
        let survey = self.survey(record).await.checked()?;
        for name in abandon.iter().map(Principal::amqp_user) {
            let is_new = record.phase != Phase::Finishing || !record.abandoned.contains(&name);
            if is_new && survey.state(&name)? != UserState::Offline {
                let message = format!("{name} is connected; stop it or remove it from `--abandon`");
                return Err(blocked("user-connected", message));
            }
        }
        record.abandoned = abandon.iter().map(Principal::amqp_user).collect();
        Ok(())
    }

    async fn check_source_lost(&self, record: &Record) -> Result<()> {
        let mut survey = self.survey(record).await;
        survey.target_error.take().map_or(Ok(()), Err)?;
        for name in &record.abandoned {
            survey.state(name)?;
        }
        // A failure of only the management API does not mean that the messages are lost.
        let is_unreachable =
            self.ports.source.as_ref().is_err_and(|error| error.kind() != ErrorKind::Denied);
        let lacks_queue = matches!(&survey.source_error, Some(CutoverError::Broker { step, .. }) if step == SOURCE);
        if !is_unreachable && !lacks_queue {
            return Err(blocked(
                "source-reachable",
                "the source is reachable; omit `--source-lost`",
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
        self.drain(record, abandon).await?;
        if self.hosts.is_some() && record.phase == Phase::Switched {
            self.wait(record, self.deadline()).await?;
        }
        let status = self.survey(record).await.checked()?.status;
        let mut kinds = status.waiting_for.iter().map(|waiting| waiting.kind);
        let is_ready = kinds.all(|kind| matches!(kind, WaitingKind::Start | WaitingKind::Arming));
        Ok(Status { complete: record.phase == Phase::Switched && is_ready, ..status })
    }

    /// In the phase `Finishing`, a credential that cannot be replaced would block both directions.
    async fn check_credentials(&self) -> Result<()> {
        for user in self.users.iter().filter(|user| user.is_module()) {
            if let Some(reason) = self.ports.credentials.check(&user.principal).await {
                return Err(blocked("missing-credential", format!("{}: {reason}", user.name)));
            }
        }
        Ok(())
    }

    /// Takes the steps that cannot be undone.
    async fn leave_source(&self, record: &mut Record) -> Result<Status> {
        let mut warnings = Vec::new();
        if record.phase == Phase::Finishing {
            if record.left_behind.is_none() {
                let status = self.replace_credentials(record).await?;
                if !status.complete {
                    return Ok(advise_on_nodes(status));
                }
                // The final status does not read the source.
                warnings
                    .extend(status.warnings.into_iter().filter(|it| it.code == "source-node-down"));
            }
            if !record.source_lost {
                self.remove_users(record).await?;
                self.remove_controller(record).await?;
            }
            self.delete_marker().await?;
            self.update(record, |record| record.phase = Phase::Finished).await?;
        }
        let mut status = self.outcome(record, Phase::Finished).await;
        status.warnings.extend(warnings);
        Ok(status)
    }

    /// Replaces the credentials, and waits until every process and node has applied them.
    async fn replace_credentials(&self, record: &Record) -> Result<Status> {
        // If the source was lost before `switch` or during a rollback, the target is still closed.
        self.move_to_target(&self.survey(record).await.checked()?).await?;
        for user in self.users.iter().filter(|user| record.staged.contains(&user.name)) {
            // As in `arm`, only a module must have credentials.
            if user.is_module() || self.ports.credentials.check(&user.principal).await.is_none() {
                self.promote(user).await?;
            }
        }
        Ok(self.wait(record, self.deadline()).await?.status)
    }

    /// Removes the users, and reads the queues for the last time.
    async fn remove_users(&self, record: &mut Record) -> Result<()> {
        if record.left_behind.is_some() {
            return Ok(());
        }
        all(self.users.iter().map(|user| self.remove_user(&user.principal))).await?;
        // A fence may have vanished since the last count. Nobody can publish any more.
        let mut left_behind = 0;
        for (_, consumer) in self.consumers() {
            left_behind += self.import(Some(consumer)).await?;
        }
        record.left_behind = Some(left_behind + self.import(None).await?);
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
        self.ports.accounts.remove_user(user).await.map_err(broker(ACCOUNTS))
    }

    pub(crate) async fn abandon(&self, user: &User) -> Result<()> {
        let Some(consumer) = &user.consumer else { return Ok(()) };
        let (name, kept) = (&user.name, self.import(Some(consumer)).await?);
        if kept > 0 {
            let message = format!(
                "{kept} events of {name} are too large or unreadable, and remain on the source; \
                 start the module, or remove them from its queue"
            );
            return Err(blocked("backlog-not-moved", message));
        }
        Ok(())
    }

    /// Moves a consumer's backlog, or else the source's dead letters, to the target's dead letters.
    /// Returns the number of messages that stay because they could not be replayed there.
    async fn import(&self, backlog: Option<&ConsumerRef>) -> Result<u64> {
        let (source, target, selection) = (self.source()?, self.target()?, Selection::default());
        let (mut moved, mut kept) = (0, 0);
        let scan = async {
            let mut cursor = match backlog {
                Some(consumer) => Cursor::backlog(source, &selection, consumer.clone()).await?,
                None => Cursor::open(source, &selection).await?,
            };
            while let Some(entry) = cursor.next().await? {
                let abandoned = backlog.map(|consumer| DeadLetter {
                    subject: Some(entry.message.subject().clone()),
                    consumer: consumer.clone(),
                    sequence: None,
                    deliveries: None,
                    reason: DeadLetterReason::Terminated,
                    error: Some(Reason::new("abandoned in a cutover")),
                    time: self.ports.clock.now(),
                });
                let letter = abandoned.or(entry.letter.ok());
                let message =
                    letter.map(|letter| letter.to_message(Some(&entry.message), &NO_LIMITS));
                let Some(message) =
                    message.filter(|message| DeadLetter::replay(message, 0).is_ok())
                else {
                    kept += 1;
                    continue;
                };
                let id = PublishId::new(format!("cutover.{}", content_id(&message, 32))).ok();
                match target
                    .streams()?
                    .append(message, AppendOptions { id, ..Default::default() })
                    .await
                {
                    Ok(_) => {
                        cursor.remove().await?;
                        moved += 1;
                    }
                    Err(error)
                        if matches!(error.kind(), ErrorKind::TooLarge | ErrorKind::Invalid) =>
                    {
                        kept += 1;
                    }
                    Err(error) => return Err(error.into()),
                }
            }
            cursor.close().await
        };
        let result = match scan.await {
            Ok(()) | Err(ScanError::Missing) => Ok(()),
            Err(ScanError::Transport(error)) if error.kind() == ErrorKind::Full => {
                let message = "the target's EVENTS_DEAD is full, and the other messages remain on \
                    the source; make room with `mesh dlq`, or start the module that you abandon";
                return Err(blocked("dead-letters-full", message));
            }
            Err(ScanError::Transport(error)) => Err(error),
            Err(other) => Err(TransportError::new(ErrorKind::Broker, Operation::Consume)
                .with_detail(other.to_string())),
        };
        result.map_err(broker("moving messages to the target's dead letters"))?;
        if moved > 0 {
            let user = self
                .users
                .iter()
                .find(|user| backlog.is_some() && user.consumer.as_ref() == backlog);
            let step = if backlog.is_some() { "abandoned" } else { "imported" };
            self.report(step, user, format!("messages moved to dead letters: {moved}"));
        }
        Ok(kept)
    }
}
