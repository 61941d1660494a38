//! Turns events into messages on existing exchanges.
//!
//! All routes share one ordering key, because two of them may lead to the same queue. Whatever holds
//! up one event therefore holds up all. An event that no queue can ever receive becomes a dead letter
//! at once. For anything else, the handler waits instead of failing, so that no attempt is used.

use std::collections::BTreeSet;
use std::sync::Arc;

use lapin::ExchangeKind;
use lapin::options::ExchangeDeclareOptions;
use mesh_core::port::{ErrorKind, Operation};
use mesh_sdk::{Endpoint, HandlerError, Handlers, ReceivedEvent, SubscribeError, SubscribeOptions};
use metrics::Counter;
use tokio::time::sleep;

use crate::Module;
use crate::config::Outgoing;
use crate::convert::to_message;
use crate::rabbitmq::{Address, Client, failed};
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
            unroutable: status.counter("unroutable"),
        }
    }

    /// Returns a handler for each pattern.
    pub(crate) fn handlers(self: &Arc<Self>) -> Result<Handlers, SubscribeError> {
        let mut handlers = Handlers::new();
        for Outgoing { pattern, addresses } in &self.routes {
            let options = SubscribeOptions::try_from(pattern.as_str())?.ordered_by(|_| "");
            let (sink, addresses) = (Arc::clone(self), Arc::<[_]>::from(addresses.as_slice()));
            handlers = handlers.on(options, move |event| {
                let (sink, addresses) = (Arc::clone(&sink), Arc::clone(&addresses));
                async move { sink.forward(&event, &addresses).await }
            });
        }
        Ok(handlers)
    }

    async fn forward(&self, event: &ReceivedEvent, to: &[Address]) -> Result<(), HandlerError> {
        let Some(properties) = to_message(event) else {
            self.skipped.increment(1);
            return Ok(());
        };
        let body = event.event.data().as_bytes();
        let mut result = Ok(());
        for address in to {
            let attempt = || async {
                let send = self.publishing.send(address, body, properties.clone());
                match self.status.answer_of(Peer::RabbitMq, send).await {
                    Err(obstacle) if !is_final(&obstacle) => Err(obstacle),
                    result => Ok(result),
                }
            };
            match self.status.retry(attempt).await {
                Ok(()) => self.forwarded.increment(1),
                Err(obstacle) => {
                    self.unroutable.increment(1);
                    result = Err(HandlerError::reject(obstacle.to_string()));
                }
            }
        }
        result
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
        let addresses = self.routes.iter().flat_map(|route| &route.addresses);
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
