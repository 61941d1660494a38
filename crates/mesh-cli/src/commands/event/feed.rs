//! Reads new events from the brokers without affecting their consumers.

use std::error::Error;
use std::time::Duration;

use futures_util::future::try_join_all;
use mesh_admin::standalone;
use mesh_core::message::Message;
use mesh_core::port::{
    Connection, ErrorKind, LogAdministration, Position, ReceiveError, SubscribeOptions,
    TransportError,
};
use mesh_core::subject::Filter;
use mesh_core::topology::StreamName;
use mesh_cutover::Phase;
use mesh_deploy::{BrokerKind, error_chain};
use tokio::sync::mpsc::Sender;
use tokio::time::sleep;

use crate::shell::Failure;
use crate::standalone::Bus;

/// How often the end of the stream and the cutover's phase are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of concurrent reads. Their replies must fit in the server's 64 MiB client buffer.
const BATCH: usize = 32;

pub(super) enum Item {
    Message(Message),
    Note(String),
}

/// Sends new events and notes to a bounded channel.
pub(super) struct Feed {
    pub(super) items: Sender<Item>,
    pub(super) bus: Bus,
}

impl Feed {
    /// Follows the broker in use, and also NATS once a cutover has started.
    pub(super) async fn run(self) -> Result<(), Failure> {
        let project = match &self.bus {
            Bus::Managed(project) => project,
            Bus::Standalone(bus) => {
                return self.follow(&bus.connect(standalone::controller()).await?).await;
            }
        };
        let first = project.connect().await?;
        let second = async {
            self.wait_for_phase(Phase::is_active).await;
            if first.log().is_some() {
                self.note("a cutover is in progress; events on RabbitMQ are not shown").await;
                return Ok(());
            }
            self.follow(&project.connect_to(BrokerKind::Nats).await?).await
        };
        tokio::try_join!(self.follow(&first), second).map(drop)
    }

    async fn follow(&self, connection: &Connection) -> Result<(), Failure> {
        if let Some(log) = connection.log() {
            return self.read_stream(&**log).await;
        }
        tokio::select! {
            result = self.subscribe(connection) => return result,
            () = self.wait_for_phase(|phase| matches!(phase, Phase::Finishing | Phase::Finished)) => {}
        }
        // `mesh cutover finish` deletes this user, and `retire` would count its reconnects.
        connection.transport().close(Duration::from_secs(5)).await;
        self.note("stopped listening on RabbitMQ, because the mesh has moved to NATS").await;
        Ok(())
    }

    /// Receives copies of the events through a temporary queue.
    async fn subscribe(&self, connection: &Connection) -> Result<(), Failure> {
        let filter = Filter::new("mesh.events.*.>").map_err(failure)?;
        let subscription = connection.transport().subscribe(filter, SubscribeOptions::default());
        let mut subscription = subscription.await.map_err(failure)?;
        self.note("listening on RabbitMQ").await;
        while let Some(next) = subscription.next().await {
            match next {
                Ok(message) => self.send(Item::Message(message)).await,
                Err(ReceiveError::Ended(error)) => return Err(failure(error)),
                Err(error) => self.note(error.to_string()).await,
            }
        }
        Ok(())
    }

    /// Polls `EVENTS` from its current end. A consumer would prevent the stream's trimming.
    async fn read_stream(&self, admin: &dyn LogAdministration) -> Result<(), Failure> {
        let missing = || {
            Failure::new(
                "EVENTS does not exist",
                "run `mesh up` first; with --url, start a service",
            )
        };
        let mut seen = last_sequence(admin).await.map_err(failure)?.ok_or_else(missing)?;
        self.note("listening on NATS").await;
        let mut was_failing = false;
        loop {
            let result = self.poll(admin, &mut seen).await;
            match result.clone() {
                Err(error) if error.kind() == ErrorKind::Denied => return Err(failure(error)),
                Err(error) if !was_failing => self.note(format!("{error}; retrying")).await,
                Ok(()) if was_failing => self.note("listening on NATS again").await,
                _ => {}
            }
            was_failing = result.is_err();
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends the messages after the sequence `seen`, and advances it. The reads have no filter, so
    /// a skipped sequence is always a deleted message.
    async fn poll(
        &self,
        admin: &dyn LogAdministration,
        seen: &mut u64,
    ) -> Result<(), TransportError> {
        let Some(last) = last_sequence(admin).await? else { return Ok(()) };
        if last < *seen {
            self.note("the stream was recreated; events may have been missed").await;
            *seen = last;
        }
        while *seen < last {
            let read = |from| admin.read(StreamName::Events, Position::Next { from, filter: None });
            for stored in try_join_all((*seen + 1..=last).take(BATCH).map(read)).await? {
                let sequence = stored.as_ref().map_or(last + 1, |stored| stored.sequence);
                // After a gap, several reads return the same message.
                let Some(deleted) = sequence.checked_sub(*seen + 1) else { continue };
                if deleted > 0 {
                    self.note(format!("{deleted} events were deleted before they were read")).await;
                }
                *seen += deleted;
                if let Some(stored) = stored {
                    *seen += 1;
                    self.send(Item::Message(stored.message)).await;
                }
            }
        }
        Ok(())
    }

    async fn wait_for_phase(&self, matches: fn(Phase) -> bool) {
        let Bus::Managed(project) = &self.bus else { return std::future::pending().await };
        while !project.cutover_phase().is_ok_and(matches) {
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn note(&self, text: impl Into<String>) {
        self.send(Item::Note(text.into())).await;
    }

    async fn send(&self, item: Item) {
        drop(self.items.send(item).await); // Fails only when the command is ending.
    }
}

async fn last_sequence(admin: &dyn LogAdministration) -> Result<Option<u64>, TransportError> {
    Ok(admin.inspect(StreamName::Events).await?.and_then(|state| state.last_sequence))
}

fn failure(error: impl Error + 'static) -> Failure {
    Failure::new(error_chain(&error), "check `mesh status`, then run the command again")
}
