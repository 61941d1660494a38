//! Publishes the events of an incoming route, and checks that they reach a module.
//!
//! Both brokers confirm an event that has no consumer, and a broker can come back without its storage.
//! So the consumers are checked again after each reconnect, before anything more is acknowledged.

use std::time::Duration;

use futures_util::FutureExt as _;
use mesh_admin::standalone;
use mesh_core::name::{EventName, ModuleName};
use mesh_core::port::{ConnectionStates, ErrorKind};
use mesh_sdk::{OutgoingEvent, PublishError};
use parking_lot::Mutex;
use serde_json::value::RawValue;
use tokio::task::unconstrained;
use tokio::time::sleep;

use crate::Module;
use crate::config::Incoming;
use crate::convert::full_name;
use crate::status::Obstacle;

/// Listing the consumers is too expensive for every second.
const LIST_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct Emitter {
    mesh: Module,
    module: ModuleName,
    events: Vec<EventName>,
    /// The states of the connection, and how many there have been.
    states: Mutex<(ConnectionStates, u64)>,
    /// That number at the latest successful check.
    checked: tokio::sync::Mutex<Option<u64>>,
}

impl Emitter {
    pub(crate) fn new(mesh: &Module, route: &Incoming) -> Self {
        Self {
            mesh: mesh.clone(),
            module: route.module.clone(),
            events: route.events.names().cloned().collect(),
            states: Mutex::new((mesh.connections.module.transport().states(), 0)),
            checked: <_>::default(),
        }
    }

    /// Checks that the mesh is reachable, and that a module consumes each event if that can be seen.
    pub(crate) async fn check(&self) -> Result<(), Obstacle> {
        self.mesh.check_connection()?;
        let Some(controller) = &self.mesh.connections.controller else { return Ok(()) };
        for event in &self.events {
            let is_consumed = standalone::is_consumed(controller, &self.module, event).await;
            if !is_consumed.map_err(mesh_service::Error::from)? {
                return Err(Obstacle::Unconsumed(full_name(&self.module, event)));
            }
        }
        Ok(())
    }

    /// Repeats the check if the connection has changed. Returns the number of its states so far.
    pub(crate) async fn check_if_changed(&self) -> Result<u64, Obstacle> {
        let mut checked = self.checked.lock().await;
        let current = self.count_states();
        if *checked != Some(current) {
            self.check().await?;
            *checked = Some(current);
        }
        Ok(current)
    }

    /// Withdraws the latest check when an operator has removed a consumer. On AMQP that looks like a
    /// stopped module, which must not hold up the route's other events.
    pub(crate) async fn watch_consumers(&self) -> ! {
        let can_list = self.mesh.connections.controller.as_ref().is_some_and(standalone::is_nats);
        loop {
            sleep(LIST_INTERVAL).await;
            if can_list && matches!(self.check().await, Err(Obstacle::Unconsumed(_))) {
                *self.checked.lock().await = None;
            }
        }
    }

    /// Publishes once. The inner error means that the mesh can never accept the event.
    pub(crate) async fn publish(
        &self,
        event: &OutgoingEvent,
        data: &RawValue,
    ) -> Result<Result<(), PublishError>, Obstacle> {
        let before = self.check_if_changed().await?;
        match self.mesh.broker.publish(event.clone(), data).await {
            // The next attempt has the same ID, so the consumers that have this one skip it.
            Ok(_) if self.count_states() != before => Err(Obstacle::MeshReconnected),
            Err(PublishError::Transport(error)) if error.kind() != ErrorKind::TooLarge => {
                Err(mesh_service::Error::from(PublishError::Transport(error)).into())
            }
            result => Ok(result.map(drop)),
        }
    }

    fn count_states(&self) -> u64 {
        let (states, count) = &mut *self.states.lock();
        while unconstrained(states.next()).now_or_never().flatten().is_some() {
            *count += 1;
        }
        *count
    }
}
