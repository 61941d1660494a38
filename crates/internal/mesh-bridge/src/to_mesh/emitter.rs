//! Publishes the events of an incoming route, and checks that they reach a module.
//!
//! Both brokers confirm an event that has no consumer, and a broker can come back without its storage.
//! So the consumers are checked again after each reconnect, before anything more is acknowledged.

use std::time::Duration;

use futures_util::FutureExt as _;
use mesh_admin::standalone;
use mesh_core::credential::Credential;
use mesh_core::name::{EventName, ModuleName};
use mesh_core::port::{ConnectionStates, ErrorKind};
use mesh_manifest::successors_toml;
use mesh_sdk::{OutgoingEvent, PublishError};
use mesh_transport_util::read_credential_file;
use parking_lot::Mutex;
use serde_json::value::RawValue;
use tokio::task::unconstrained;
use tokio::time::sleep;

use crate::Module;
use crate::config::Incoming;
use crate::convert::full_name;
use crate::status::{CHECK_INTERVAL, Obstacle};

/// Listing all consumers is too expensive for every second.
const LIST_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct Emitter {
    mesh: Module,
    module: ModuleName,
    events: Vec<EventName>,
    successor: Option<ModuleName>,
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
            successor: route.successor.clone(),
            states: Mutex::new((mesh.connections.module.transport().states(), 0)),
            checked: <_>::default(),
        }
    }

    /// Checks that the mesh is reachable, and that the events would reach their module.
    pub(crate) async fn check(&self) -> Result<(), Obstacle> {
        self.mesh.check_connection()?;
        let Self { module, events, successor, .. } = self;
        let Some(controller) = &self.mesh.connections.controller else {
            return successor.as_ref().map_or(Ok(()), |it| self.check_credential(it));
        };
        let event = standalone::first_unreceived(controller, module, events, successor.as_ref());
        let Some(event) = event.await.map_err(mesh_service::Error::from)? else { return Ok(()) };
        Err(match successor {
            Some(successor) => Obstacle::Unreceived(successor.clone(), full_name(module, event)),
            None => Obstacle::Unconsumed(full_name(module, event)),
        })
    }

    /// A credential cannot see consumers, but it lists what `mesh apply` has checked and created.
    fn check_credential(&self, successor: &ModuleName) -> Result<(), Obstacle> {
        let read = || Ok(Credential::parse(read_credential_file(&mesh_sdk::credential_path()?)?)?);
        let credential = read().map_err(Obstacle::Credential)?;
        let mut needed = credential.successors().clone();
        needed.entry(successor.clone()).or_default().extend(self.events.iter().cloned());
        if needed == *credential.successors() {
            return Ok(());
        }
        Err(Obstacle::Unvouched(successor.clone(), self.module.clone(), successors_toml(&needed)))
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
    /// stopped module, which holds up a route only if the route is for that module.
    pub(crate) async fn watch_consumers(&self) -> ! {
        let can_list =
            self.mesh.connections.controller.as_ref().is_some_and(|it| it.log().is_some());
        loop {
            sleep(if self.successor.is_some() { CHECK_INTERVAL } else { LIST_INTERVAL }).await;
            if (can_list || self.successor.is_some()) && self.check().await.is_err() {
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
