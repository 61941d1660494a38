//! The configuration file. `routes.toml` explains its keys.

use std::collections::BTreeSet;

use mesh_core::name::{EventName, ModuleName};
use serde::Deserialize;

use crate::rabbitmq::Address;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Routes {
    pub(crate) module: ModuleName,
    #[serde(default)]
    pub(crate) to_mesh: Vec<ToMesh>,
    #[serde(default)]
    pub(crate) to_rabbitmq: Vec<ToRabbitMq>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ToMesh {
    pub(crate) take: Option<String>,
    pub(crate) copy: Option<Address>,
    pub(crate) event: EventName,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ToRabbitMq {
    pub(crate) event: String,
    pub(crate) to: Address,
}

impl Routes {
    /// Returns the module's manifest. Its 50 attempts outlast about an hour of refusals.
    pub(crate) fn manifest(&self) -> String {
        let emits: BTreeSet<_> = self.to_mesh.iter().map(|route| route.event.as_str()).collect();
        let emits = Vec::from_iter(emits);
        let consumes: Vec<_> = self.to_rabbitmq.iter().map(|route| &route.event).collect();
        format!(
            "name = \"{}\"\nversion = \"0.1.0\"\nemits = {emits:?}\nconsumes = {consumes:?}\n\n\
             [delivery]\nordered = true\nmax_attempts = 50\n",
            self.module
        )
    }
}
