//! Turns events into messages on existing exchanges.
//!
//! All routes share one ordering key, because two of them may lead to the same queue. Whatever holds
//! up one event therefore holds up all. An event that no queue can ever receive, or that cannot become
//! a message, is a dead letter at once. For anything else, the handler waits instead of failing, so that
//! no attempt is used.

use std::collections::BTreeSet;
use std::slice;
use std::sync::Arc;

use lapin::ExchangeKind;
use lapin::options::ExchangeDeclareOptions;
use mesh_core::port::{ErrorKind, Operation};
use mesh_sdk::{Endpoint, HandlerError, Handlers, ReceivedEvent, SubscribeError, SubscribeOptions};
use metrics::Counter;
use tokio::time::sleep;

use crate::Module;
use crate::config::{Destination, Outgoing};
use crate::convert::{full_name, to_message};
use crate::rabbitmq::{Client, Message, failed};
use crate::status::{CHECK_INTERVAL, Obstacle, Peer, Status, Wait};

/// The running outgoing routes.
pub(crate) struct Sink {
    routes: Vec<Outgoing>,
    publishing: Client,
    /// Checking a missing exchange closes the channel, so that has a connection of its own.
    checking: Client,
    status: Arc<Status>,
    forwarded: Counter,
    skipped: Counter,
    unconverted: Counter,
    unroutable: Counter,
}

impl Sink {
    pub(crate) fn new(routes: Vec<Outgoing>, rabbitmq: &Endpoint, status: &Arc<Status>) -> Self {
        Self {
            routes,
            publishing: Client::new(rabbitmq.clone()),
            checking: Client::new(rabbitmq.clone()),
            status: Arc::clone(status),
            forwarded: status.counter("forwarded"),
            skipped: status.counter("skipped"),
            unconverted: status.counter("unconverted"),
            unroutable: status.counter("unroutable"),
        }
    }

    /// Returns a handler for each pattern.
    pub(crate) fn handlers(self: &Arc<Self>) -> Result<Handlers, SubscribeError> {
        let mut handlers = Handlers::new();
        for (index, Outgoing { pattern, .. }) in self.routes.iter().enumerate() {
            let options = SubscribeOptions::try_from(pattern.as_str())?.ordered_by(|_| "");
            let sink = Arc::clone(self);
            handlers = handlers.on(options, move |event| {
                let sink = Arc::clone(&sink);
                async move { sink.forward(&event, &sink.routes[index].destinations).await }
            });
        }
        Ok(handlers)
    }

    async fn forward(
        &self,
        ReceivedEvent { module, name, event, .. }: &ReceivedEvent,
        destinations: &[Destination],
    ) -> Result<(), HandlerError> {
        let name = full_name(module, name);
        let mut result = Ok(());
        for destination in destinations {
            let (outcome, reason) = match to_message(destination, &name, event) {
                Ok(None) => {
                    self.skipped.increment(1);
                    return Ok(());
                }
                Ok(Some(message)) => match self.send(&message).await {
                    Ok(()) => (&self.forwarded, None),
                    Err(obstacle) => (&self.unroutable, Some(obstacle.to_string())),
                },
                Err(error) => (&self.unconverted, Some(error.to_string())),
            };
            outcome.increment(1);
            result = reason.map_or(result, |reason| Err(HandlerError::reject(reason)));
        }
        result
    }

    /// Fails only if no retry can succeed.
    async fn send(&self, message: &Message<'_>) -> Result<(), Obstacle> {
        let attempt = || async {
            let send = self.publishing.send(slice::from_ref(message));
            match self.status.answer_of(Peer::RabbitMq, send).await {
                Err(obstacle) if !is_final(&obstacle) => Err(obstacle),
                result => Ok(result),
            }
        };
        self.status.retry(attempt).await
    }

    /// Keeps the status true while no event arrives. Runs until the future is dropped.
    pub(crate) async fn monitor(self: Arc<Self>, mesh: Module, starting: Wait) {
        let check = || async {
            mesh.check_connection()?;
            // A service on standby is healthy, but the active bridge may have other routes.
            if mesh.broker.health().standby {
                return Err(Obstacle::Standby);
            }
            self.status.answer_of(Peer::RabbitMq, self.check_exchanges()).await
        };
        self.status.retry(check).await;
        drop(starting);
        loop {
            sleep(CHECK_INTERVAL).await;
            self.status.retry(check).await;
        }
    }

    async fn check_exchanges(&self) -> Result<(), Obstacle> {
        let channel = self.checking.channel().await?;
        let passive = ExchangeDeclareOptions { passive: true, ..ExchangeDeclareOptions::default() };
        let addresses = self.routes.iter().flat_map(|route| &route.destinations).map(|it| &it.to);
        let named = addresses.filter(|it| !it.is_direct()).map(|it| it.exchange.as_str());
        for exchange in BTreeSet::from_iter(named) {
            let kind = ExchangeKind::Direct;
            let declared = channel.exchange_declare(exchange.into(), kind, passive, <_>::default());
            declared.await.map_err(failed(Operation::Inspect))?;
        }
        Ok(())
    }
}

/// Returns whether no queue is bound, the exchange is missing, or the message exceeds RabbitMQ's limit.
fn is_final(obstacle: &Obstacle) -> bool {
    if let Obstacle::RabbitMq(error) = obstacle {
        error.operation() == Operation::Publish
            && matches!(error.kind(), ErrorKind::NotFound | ErrorKind::TooLarge)
    } else {
        matches!(obstacle, Obstacle::Unroutable(_))
    }
}
