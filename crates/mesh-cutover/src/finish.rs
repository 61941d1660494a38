//! Moving dead letters to the target, and removing the mesh from the source.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_bus::dead_letters::{Cursor, ScanError, Selection, content_id};
use mesh_core::dead_letter::{DeadLetter, DeadLetterReason};
use mesh_core::identity::Principal;
use mesh_core::message::PublishId;
use mesh_core::port::{AppendOptions, ErrorKind, Limits, Operation, Reason, TransportError};
use mesh_core::topology::ConsumerRef;

use crate::{
    ACCOUNTS, Command, Cutover, Phase, Result, Status, User, UserState, WaitingKind, all, blocked,
    broker,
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
    /// Returns [`Blocked`](crate::CutoverError::Blocked) if a user in `abandon` is unknown or connected, if a
    /// module's credential is missing, or if the messages cannot be stored on the target.
    pub async fn finish(&self, abandon: &BTreeSet<Principal>) -> Result<Status> {
        let phases = [Phase::Switching, Phase::Switched, Phase::Finishing, Phase::Finished];
        let mut record = self.begin(Command::Finish, &phases).await?;
        if record.phase != Phase::Finished && record.left_behind.is_none() {
            let survey = self.survey(&record).await.checked()?;
            for name in abandon.iter().map(Principal::amqp_user) {
                let is_new = record.phase != Phase::Finishing || !record.abandoned.contains(&name);
                if is_new && survey.state(&name)? != UserState::Offline {
                    let message =
                        format!("{name} is connected; stop it or remove it from `--abandon`");
                    return Err(blocked("user-connected", message));
                }
            }
            record.abandoned = abandon.iter().map(Principal::amqp_user).collect();
        }
        if matches!(record.phase, Phase::Switching | Phase::Switched) {
            let abandon = self.users.iter().filter(|user| abandon.contains(&user.principal));
            let abandon: Vec<_> = abandon.collect();
            self.drain(&mut record, &abandon).await?;
            if self.hosts.is_some() && record.phase == Phase::Switched {
                self.wait(&record, self.deadline()).await?;
            }
            let status = self.survey(&record).await.checked()?.status;
            let mut kinds = status.waiting_for.iter().map(|waiting| waiting.kind);
            let is_ready =
                kinds.all(|kind| matches!(kind, WaitingKind::Start | WaitingKind::Arming));
            if record.phase != Phase::Switched || !is_ready {
                return Ok(Status { complete: false, ..status });
            }
            // After this step, a credential that cannot be replaced would block both directions.
            for user in self.users.iter().filter(|user| user.is_module()) {
                if let Some(reason) = self.ports.credentials.check(&user.principal).await {
                    return Err(blocked("missing-credential", format!("{}: {reason}", user.name)));
                }
            }
            self.import(None).await?;
            record.phase = Phase::Finishing;
            self.save(&record).await?;
        }
        if record.phase == Phase::Finishing && record.left_behind.is_none() {
            for user in self.users.iter().filter(|user| record.staged.contains(&user.name)) {
                // As in `arm`, only a module must have credentials.
                if user.is_module() || self.ports.credentials.check(&user.principal).await.is_none()
                {
                    self.promote(user).await?;
                }
            }
            // A node that still has only its source credential would be locked out by the removal.
            let status = self.wait(&record, self.deadline()).await?.status;
            if !status.complete {
                return Ok(status);
            }
            all(self.users.iter().map(|user| self.remove_user(&user.principal))).await?;
            // A fence may have vanished since the last count. Nobody can publish any more.
            let mut left_behind = 0;
            for (_, consumer) in self.consumers() {
                left_behind += self.import(Some(consumer)).await?;
            }
            record.left_behind = Some(left_behind + self.import(None).await?);
            self.save(&record).await?;
        }
        if record.phase == Phase::Finishing {
            if let Ok(source) = &self.ports.source {
                source.transport().close(Duration::from_secs(5)).await;
            }
            if let Some(controller) = Principal::from_amqp_user(&record.controller) {
                self.remove_user(&controller).await?;
            }
            record.phase = Phase::Finished;
            self.save(&record).await?;
            self.report("removed", None, "the mesh has no users on the source");
        }
        Ok(self.outcome(&record, Phase::Finished).await)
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
