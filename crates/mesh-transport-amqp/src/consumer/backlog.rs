//! Determines whether a subscriber has received everything in its queue.

use std::sync::Arc;
use std::task::{Context, Waker};

use mesh_core::port::{Backlog, Operation, TransportError};
use mesh_core::topology::ConsumerRef;
use tokio::time::Instant;

use super::{Consumer, Consumers, State};
use crate::counts::Counts;
use crate::session::declare_passive;

impl Consumers {
    pub(crate) async fn backlog(
        &self,
        reference: &ConsumerRef,
        deadline: Instant,
    ) -> Result<Backlog, TransportError> {
        let mut total = Backlog { caught_up: false, unsettled: 0 };
        // A subscription that has been dropped can still have deliveries. The latest one comes last.
        for consumer in self.active().iter().filter(|it| it.reference == *reference) {
            let backlog = consumer.backlog(deadline).await?;
            total = Backlog { unsettled: total.unsettled + backlog.unsettled, ..backlog };
        }
        Ok(total)
    }
}

impl Consumer {
    async fn backlog(&self, deadline: Instant) -> Result<Backlog, TransportError> {
        let (before, generation, session, channel) = {
            let state = &mut *self.state.lock();
            let unsettled = state.unsettled();
            let Some(current) = &mut state.channel else {
                return Ok(Backlog { caught_up: false, unsettled });
            };
            current.send_acks();
            (unsettled, state.generation, Arc::clone(&current.session), current.channel.clone())
        };
        let mut has_arrived = true;
        for name in self.reference.amqp_queues() {
            let declare =
                || session.call(Operation::Inspect, deadline, declare_passive(&channel, &name));
            let queue = declare().await?;
            // A second consumer can be a dead predecessor that still holds messages.
            has_arrived &= Counts::reported(&queue) == Some(Counts { ready: 0, consumers: 1 });
            // Deliveries can trail the first reply, but the channel sends them before its next one.
            declare().await?;
        }

        let state = &mut *self.state.lock();
        let is_buffer_empty = state.buffer_arrivals() == 0;
        Ok(Backlog {
            caught_up: has_arrived && is_buffer_empty && state.generation == generation,
            // A retry that became due in the meantime is on its way back.
            unsettled: state.unsettled().max(before),
        })
    }
}

impl State {
    /// Takes the deliveries from lapin, which cannot count them. Returns the number of buffered ones.
    fn buffer_arrivals(&mut self) -> usize {
        // Polling replaces the application's waker in lapin, so the application must poll again.
        self.wake();
        let Some(current) = &mut self.channel else { return 0 };
        while let Some(delivery) = current.poll_sources(&mut Context::from_waker(Waker::noop())) {
            current.fetched.push_back(delivery);
        }
        current.fetched.len()
    }

    fn unsettled(&self) -> usize {
        let waiting = self.channel.as_ref().map_or(0, |it| it.fetched.len() + it.delayed.len());
        self.in_flight.len() + waiting
    }
}
