//! Moving messages from the source to the target's dead letters.
//!
//! A message is removed from the source only after the target has stored it. Its ID on the target
//! follows from its content, so the target recognises a repeat after an interruption.

use mesh_admin::dead_letters::{Cursor, ScanError, Selection, content_id};
use mesh_core::dead_letter::{DeadLetter, DeadLetterReason};
use mesh_core::message::{Message, PublishId};
use mesh_core::port::{
    AppendOptions, Connection, ErrorKind, Limits, Operation, Reason, TransportError,
};
use mesh_core::topology::ConsumerRef;

use crate::{Cutover, CutoverError, RequestKind, Result, User, blocked, broker};

/// Prevents `DeadLetter::to_message` from dropping the body of an oversized event.
const NO_LIMITS: Limits = Limits { max_payload: usize::MAX, max_header_bytes: usize::MAX };

#[derive(Default)]
struct Counts {
    moved: u64,
    /// The messages that stay on the source, because they could not be replayed on the target.
    kept: u64,
}

impl Cutover {
    /// Turns a module's whole backlog into dead letters.
    pub(crate) async fn abandon(&self, user: &User) -> Result<()> {
        let Some(consumer) = &user.consumer else { return Ok(()) };
        let kept = self.import_backlog(user, consumer).await?;
        if kept > 0 {
            let message = format!(
                "{kept} events of {} are too large or unreadable, and remain on the source; \
                 start the module, or remove them from its queue",
                user.name
            );
            return Err(blocked("backlog-not-moved", message));
        }
        Ok(())
    }

    /// Moves a module's backlog, and returns the number of events that stay.
    pub(crate) async fn import_backlog(&self, user: &User, consumer: &ConsumerRef) -> Result<u64> {
        let Counts { moved, kept } = self.import(Some(consumer)).await?;
        if moved > 0 {
            let message = format!("messages moved to dead letters: {moved}");
            self.report("abandoned", Some(user), message);
        }
        Ok(kept)
    }

    /// Moves the source's dead letters, and returns the number that stay.
    pub(crate) async fn import_dead_letters(&self) -> Result<u64> {
        let Counts { moved, kept } = self.import(None).await?;
        if moved > 0 {
            self.report("imported", None, format!("messages moved to dead letters: {moved}"));
        }
        Ok(kept)
    }

    /// Moves the backlog of a consumer, or else the source's dead letters.
    async fn import(&self, backlog: Option<&ConsumerRef>) -> Result<Counts> {
        let source = self.source()?;
        let target = self.target()?;
        let everything = Selection::default();
        let mut counts = Counts::default();
        let open = async {
            match backlog {
                Some(consumer) => Cursor::backlog(source, &everything, consumer.clone()).await,
                None => Cursor::open(source, &everything).await,
            }
        };
        let Some(mut cursor) = self.scan(open).await? else { return Ok(counts) };
        while let Some(entry) = self.scan(cursor.next()).await?.flatten() {
            let letter = match backlog {
                Some(consumer) => Some(self.abandoned_letter(consumer, &entry.message)),
                None => entry.letter.ok(),
            };
            if let Some(letter) = letter
                && let stored =
                    self.limit(RequestKind::Target, store(target, &letter, &entry.message)).await?
                && stored.map_err(|error| import_error(error.into()))?
            {
                self.scan(cursor.remove()).await?;
                counts.moved += 1;
            } else {
                counts.kept += 1;
            }
        }
        self.scan(cursor.close()).await?;
        Ok(counts)
    }

    /// Runs one operation of a cursor on the source. Returns `None` if its queue does not exist.
    async fn scan<T>(
        &self,
        operation: impl Future<Output = Result<T, ScanError>> + Send,
    ) -> Result<Option<T>> {
        match self.limit(RequestKind::Source, operation).await? {
            Err(ScanError::Missing) => Ok(None),
            result => result.map(Some).map_err(import_error),
        }
    }

    fn abandoned_letter(&self, consumer: &ConsumerRef, event: &Message) -> DeadLetter {
        DeadLetter {
            subject: Some(event.subject().clone()),
            consumer: consumer.clone(),
            sequence: None,
            deliveries: None,
            reason: DeadLetterReason::Rejected,
            error: Some(Reason::new("abandoned in a cutover")),
            time: self.ports.clock.now(),
        }
    }
}

/// Stores a dead letter on the target. Returns `false` if it could not be replayed or does not fit.
async fn store(
    target: &Connection,
    letter: &DeadLetter,
    event: &Message,
) -> Result<bool, TransportError> {
    let message = letter.to_message(Some(event), &NO_LIMITS);
    if DeadLetter::replay(&message, 0).is_err() {
        return Ok(false);
    }
    let id = PublishId::new(format!("cutover.{}", content_id(&message, 32))).ok();
    let options = AppendOptions { id, ..Default::default() };
    match target.streams()?.append(message, options).await {
        Ok(_) => Ok(true),
        Err(error) if matches!(error.kind(), ErrorKind::TooLarge | ErrorKind::Invalid) => Ok(false),
        Err(error) => Err(error),
    }
}

fn import_error(error: ScanError) -> CutoverError {
    let cause = match error {
        ScanError::Transport(error) if error.kind() == ErrorKind::Full => {
            let message = "the target's EVENTS_DEAD is full, and the other messages remain on \
                the source; make room with `mesh dlq`, or start the module that you abandon";
            return blocked("dead-letters-full", message);
        }
        ScanError::Transport(error) => error,
        other => TransportError::new(ErrorKind::Broker, Operation::Consume)
            .with_detail(other.to_string()),
    };
    broker(RequestKind::Import)(cause)
}
