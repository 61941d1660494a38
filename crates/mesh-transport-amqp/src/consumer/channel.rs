//! The channel on which a durable consumer receives and settles deliveries.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::{FutureExt as _, StreamExt as _};
use lapin::message::Delivery;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicQosOptions, BasicRejectOptions};
use lapin::{Channel, Consumer};
use mesh_core::port::{ErrorKind, Operation, TransportError};
use tokio::task::JoinSet;
use tokio::task::coop::unconstrained;
use tokio::time::Instant;

use super::acks::AckBatch;
use super::isolation::Isolation;
use crate::session::{Session, declare_passive};

/// Deliveries can be settled only on the channel that received them.
///
/// lapin queues a frame on the first poll of its future, and then waits until it is written.
/// Settling polls once and does not wait; a frame that is never written causes a redelivery.
pub(super) struct ConsumerChannel {
    pub(super) session: Arc<Session>,
    pub(super) channel: Channel,
    /// One lapin consumer for each queue. Empty during isolation or a renewal.
    pub(super) sources: Vec<Consumer>,
    next_source: usize,
    pub(super) isolation: Option<Isolation>,
    /// Deliveries that were fetched or counted, and that the application has not received.
    pub(super) fetched: VecDeque<Delivery>,
    /// Whether the broker has cancelled a consumer or closed the channel.
    pub(super) cancelled: bool,
    pub(super) acks: AckBatch,
    pub(super) delayed: BTreeSet<Delayed>,
    pub(super) newest_tag: u64,
    /// The value of `newest_tag` at the latest renewal, or 0. Only later tags occupy the prefetch.
    pub(super) renewed_after: u64,
    /// The task that holds the lock of an ordered consumer for as long as this channel exists.
    pub(super) lock_task: JoinSet<()>,
}

/// A delivery to requeue later. RabbitMQ has no delayed nak, so it stays unacknowledged until then.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Delayed {
    pub(super) due: Instant,
    pub(super) tag: u64,
    /// Whether the delay continues after the delivery stream is dropped.
    pub(super) outlives_stream: bool,
}

/// How a new channel receives its first messages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Start {
    Consuming,
    /// By fetching them from the only queue. No consumer is started yet.
    Isolated,
}

impl ConsumerChannel {
    /// Starts consuming from `queues`. The first queue must exist; any other that is missing is
    /// skipped.
    pub(super) async fn open(
        session: Arc<Session>,
        deadline: Instant,
        queues: &[String],
        prefetch: u16,
        start: Start,
    ) -> Result<Self, TransportError> {
        const OPERATION: Operation = Operation::Consume;
        let mut existing = Vec::new();
        for queue in queues {
            let declare = |channel| async move { declare_passive(&channel, queue).await };
            match session.isolated(OPERATION, deadline, declare).await {
                Ok(_) => existing.push(queue.as_str()),
                Err(error) if error.kind() == ErrorKind::NotFound && !existing.is_empty() => {}
                Err(error) => return Err(error),
            }
        }
        if existing.is_empty() {
            return Err(TransportError::new(ErrorKind::NotFound, OPERATION)
                .with_detail("this consumer has no queue on RabbitMQ"));
        }
        let ordered = existing.len() == 1;
        let isolated_queue = existing.pop_if(|_| start == Start::Isolated);
        let isolation = isolated_queue.map(|queue| Isolation::new(queue.to_owned()));
        let channel = session.consuming.channel(OPERATION, deadline).await?;
        let consume = async {
            channel.basic_qos(prefetch, BasicQosOptions::default()).await?;
            let mut sources = Vec::new();
            for queue in existing {
                let options = BasicConsumeOptions::default();
                sources.push(session.consume(&channel, queue, options).await?);
            }
            Ok(sources)
        };
        let sources = session.call(OPERATION, deadline, consume).await?;
        Ok(Self {
            acks: AckBatch::new(prefetch.into(), ordered),
            session,
            channel,
            sources,
            next_source: 0,
            isolation,
            fetched: VecDeque::new(),
            cancelled: false,
            delayed: BTreeSet::new(),
            newest_tag: 0,
            renewed_after: 0,
            lock_task: JoinSet::new(),
        })
    }

    /// Returns a delivery if one is ready.
    pub(super) fn poll_delivery(&mut self, cx: &mut Context<'_>) -> Option<Delivery> {
        let delivery = self.fetched.pop_front().or_else(|| self.poll_sources(cx))?;
        if self.renewed_after > 0 {
            // lapin discards a delivery that follows the cancellation of its consumer. The next
            // batched acknowledgement would cover it.
            for skipped in self.newest_tag + 1..delivery.delivery_tag {
                self.requeue(skipped);
            }
        }
        self.newest_tag = delivery.delivery_tag;
        self.acks.received(delivery.delivery_tag);
        if let Some(isolation) = &mut self.isolation {
            isolation.received(delivery.delivery_tag);
        }
        Some(delivery)
    }

    /// Polls the queues in rotation.
    pub(super) fn poll_sources(&mut self, cx: &mut Context<'_>) -> Option<Delivery> {
        for offset in 0..self.sources.len() {
            let index = (self.next_source + offset) % self.sources.len();
            match self.sources[index].poll_next_unpin(cx) {
                Poll::Ready(Some(Ok(delivery))) => {
                    self.next_source = index + 1;
                    return Some(delivery);
                }
                Poll::Ready(_) => {
                    self.cancelled = true;
                    return None;
                }
                Poll::Pending => {}
            }
        }
        None
    }

    pub(super) fn send_acks(&mut self) {
        for (tag, multiple) in self.acks.take() {
            let _ = self.channel.basic_ack(tag, BasicAckOptions { multiple }).now_or_never();
        }
    }

    /// Returns a delivery to its queue. Returns `false` if the channel is closed.
    pub(super) fn requeue(&mut self, tag: u64) -> bool {
        self.send_acks();
        self.acks.rejected(tag);
        // RabbitMQ 4.3 is reported not to count `basic.nack` towards the delivery limit.
        let options = BasicRejectOptions { requeue: true };
        !matches!(self.channel.basic_reject(tag, options).now_or_never(), Some(Err(_)))
    }

    /// Discards a delivery, which dead-letters it if its queue is configured for that.
    pub(super) fn reject(&mut self, tag: u64) {
        self.send_acks();
        self.acks.rejected(tag);
        let _ =
            self.channel.basic_reject(tag, BasicRejectOptions { requeue: false }).now_or_never();
    }

    /// Returns when the next batch of acknowledgements, delayed nak or fetch is due.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let fetch = self.isolation.as_ref().and_then(|isolation| isolation.deadline);
        let nak = self.delayed.first().map(|delayed| delayed.due);
        [self.acks.deadline, nak, fetch].into_iter().flatten().min()
    }

    /// Sends the acknowledgements and delayed naks that are due, and ends an expired isolation wait.
    pub(super) fn send_due(&mut self, now: Instant) {
        if self.acks.deadline.take_if(|deadline| *deadline <= now).is_some() {
            self.send_acks();
        }
        while self.delayed.first().is_some_and(|delayed| delayed.due <= now)
            && let Some(delayed) = self.delayed.pop_first()
        {
            self.requeue(delayed.tag);
        }
        if let Some(isolation) = &mut self.isolation {
            isolation.expire(now);
        }
    }
}

/// Moves the deliveries that have already arrived to `buffer`. Returns `false` if `source` has ended.
pub(super) fn take_buffered(source: &mut Consumer, buffer: &mut VecDeque<Delivery>) -> bool {
    loop {
        match unconstrained(source.next()).now_or_never() {
            Some(Some(Ok(delivery))) => buffer.push_back(delivery),
            Some(_) => return false,
            None => return true,
        }
    }
}
