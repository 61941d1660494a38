//! One delivery: the event in it, and what it holds while it is processed.

use std::future::pending;
use std::time::Duration;

use futures_util::FutureExt as _;
use mesh_core::event::Event;
use mesh_core::message::names;
use mesh_core::name::ConsumerName;
use mesh_core::port::{Delivery, Reason};
use mesh_core::store::Fingerprint;
use mesh_core::subject::Subject;
use mesh_core::topology::MeshSubject;

use super::pacer::{Pacer, Turn};
use super::pool::Permit;
use crate::event::ReceivedEvent;
use crate::observe::HandlerContext;
use crate::worker::{Release, Slot};

pub(super) struct DecodedEvent {
    /// `<module>.<event>`
    pub(super) name: Subject,
    pub(super) event: ReceivedEvent,
    pub(super) fingerprint: Fingerprint,
    /// The ID of the replay, if the event is a replayed dead letter.
    pub(super) replay: Option<u64>,
}

/// Decodes the event in a delivery. The emitter is the module in the subject.
pub(super) fn decode(delivery: &Delivery, consumer: ConsumerName) -> Result<DecodedEvent, Reason> {
    let message = delivery.message();
    let undecodable = |error: &dyn std::fmt::Display| Reason::undecodable(error.to_string());
    let (module, name, replayed) = match MeshSubject::parse(message.subject()) {
        Ok(MeshSubject::Event { module, event }) => (module, event, false),
        Ok(MeshSubject::Replay { module, event, .. }) => (module, event, true),
        Ok(_) => return Err(Reason::undecodable("not the subject of an event")),
        Err(error) => return Err(undecodable(&error)),
    };
    let event = Event::decode(message.headers().iter(), message.payload().clone())
        .map_err(|error| undecodable(&error))?;
    // Each replay has its own count of attempts, so it needs a number that tells it from others.
    let replay_id = || message.headers().value(names::REPLAY_ID.as_str())?.parse().ok();
    Ok(DecodedEvent {
        name: Subject::new(format!("{module}.{name}")).map_err(|error| undecodable(&error))?,
        fingerprint: Fingerprint::of(&event),
        event: ReceivedEvent {
            module,
            sender_verified: delivery.is_sender_verified(),
            name,
            event,
            consumer,
            attempt: 1,
            replayed,
            interrupted: false,
            context: HandlerContext::default(),
        },
        replay: replayed.then(|| replay_id().or(delivery.info().sequence).unwrap_or_default()),
    })
}

/// A delivery that is being processed.
pub(super) struct Task<'a> {
    pub(super) delivery: &'a Delivery,
    pub(super) slot: &'a Slot,
    pub(super) permit: Permit,
    pub(super) pacer: Option<&'a Pacer>,
    /// The pacer's [total wait](Pacer::waited) when the event arrived.
    pub(super) paced_before: Duration,
    /// The monotonic time at which this process first received the event.
    pub(super) arrival: Duration,
    /// Whether the event was redelivered, or its handlers are being retried in this process.
    pub(super) is_repeat: bool,
}

impl<'a> Task<'a> {
    /// Awaits `future` without occupying a handler permit.
    pub(super) async fn wait<T>(
        &mut self,
        future: impl Future<Output = T> + Send,
    ) -> Result<T, Release> {
        self.permit.release();
        unless_released(self.delivery, self.slot, future).await
    }

    /// Waits for the event's turn, if there is a rate.
    pub(super) async fn turn(&self) -> Result<Option<Turn<'a>>, Release> {
        let Some(pacer) = self.pacer else { return Ok(None) };
        unless_released(self.delivery, self.slot, pacer.turn()).await.map(Some)
    }

    /// Waits for the rest of a turn, after which the handler must start.
    pub(super) async fn use_turn(&mut self, turn: Option<Turn<'_>>) {
        if let Some(turn) = turn {
            turn.start().await;
            self.permit.start(false);
        }
    }

    /// Waits until the batch that this event leads may start. A shutdown ends only a wait for the rate.
    pub(super) async fn acquire_for_batch(&mut self) -> Result<(), Release> {
        self.permit.acquire_permits(1).await;
        if let Some(pacer) = self.pacer {
            tokio::select! {
                biased;
                turn = pacer.turn() => turn.start().await,
                released = unless_released(self.delivery, self.slot, pending()) => return released,
            }
        }
        self.permit.start(true);
        self.check_held()
    }

    /// Fails if another process may have taken the event over.
    pub(super) fn check_held(&self) -> Result<(), Release> {
        self.delivery.revoked().now_or_never().map_or(Ok(()), |()| Err(Release))
    }

    /// Returns for how long the rate has held events back since this one arrived.
    pub(super) fn paced(&self) -> Duration {
        self.pacer.map_or(Duration::ZERO, Pacer::waited).saturating_sub(self.paced_before)
    }
}

/// Awaits `future`, unless the worker stops or the delivery is revoked. Both affect all waiting
/// events at once, so an event never starts because its predecessor was released.
pub(super) async fn unless_released<T>(
    delivery: &Delivery,
    slot: &Slot,
    future: impl Future<Output = T> + Send,
) -> Result<T, Release> {
    tokio::select! {
        biased;
        () = delivery.revoked() => Err(Release),
        output = slot.unless_stopped(future) => output,
    }
}
