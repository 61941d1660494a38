//! Declaring exchanges.

use lapin::options::ExchangeDeclareOptions;
use lapin::types::FieldTable;
use lapin::{Channel, ExchangeKind};
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_core::topology::AmqpExchange;
use tokio::time::Instant;

use super::Session;
use crate::error::{disconnected, session_lost};

impl Session {
    /// Declares a durable topic exchange, or only looks it up if `passive` is set.
    pub(crate) async fn declare_exchange(
        &self,
        operation: Operation,
        deadline: Instant,
        exchange: AmqpExchange,
        passive: bool,
    ) -> Result<(), TransportError> {
        let options = ExchangeDeclareOptions { passive, durable: true, ..Default::default() };
        let declare = |channel: Channel| async move {
            let name = exchange.as_str().into();
            let arguments = FieldTable::default();
            channel.exchange_declare(name, ExchangeKind::Topic, options, arguments).await
        };
        self.isolated(operation, deadline, declare).await
    }

    /// Declares `exchange` if it is missing and the endpoint is not scoped. An
    /// existing exchange can have any type.
    ///
    /// Ends the session if the exchange was deleted, so that subscriptions restore their bindings.
    pub(crate) async fn ensure_exchange(
        &self,
        operation: Operation,
        deadline: Instant,
        exchange: AmqpExchange,
    ) -> Result<(), TransportError> {
        if self.endpoint.scoped {
            return Ok(());
        }
        let existed = self.exchanges.lock().contains(&exchange);
        let declare = |passive| self.declare_exchange(operation, deadline, exchange, passive);
        match declare(true).await {
            Err(error) if error.kind() == ErrorKind::NotFound && existed => {
                // The sockets stay open so that subscriptions can cancel their consumers. RabbitMQ
                // can miss an abrupt close of a TLS socket and keep delivering to that connection.
                self.status.close(disconnected("an exchange was deleted"));
                return Err(session_lost(operation, self.status.closed().await));
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                declare(false).await.map_err(|error| match error.kind() {
                    ErrorKind::Denied => error.with_detail(format!(
                        "exchange {exchange} does not exist, and this account may not declare it"
                    )),
                    _ => error,
                })?;
            }
            // An account may be able to use an exchange that it cannot look up.
            Err(error) if error.kind() == ErrorKind::Denied => return Ok(()),
            result => result?,
        }
        self.exchanges.lock().insert(exchange);
        Ok(())
    }
}
