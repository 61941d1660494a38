//! What a member needs to run [maintenance](crate::maintenance) without the controller's machine.
//!
//! Each member receives the controller's credential, and the part of the topology that maintenance
//! reads. A member keeps no [floor file](mesh_admin::genesis::FloorFile), because it would not learn that
//! a consumer was retired. It keeps all events of a declared consumer that is missing instead.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use mesh_core::name::ConsumerName;
use mesh_core::subject::Filter;
use mesh_core::topology::{
    ConsumerConfig, ConsumerRef, ConsumerSpec, DeliverFrom, StreamName, StreamSpec, Topology,
};
use serde::{Deserialize, Serialize};

use super::files::MemberFile;
use super::{Cluster, write_json};
use crate::dir::{BusDir, FileError, read_json};
use mesh_admin::genesis::event_consumers;

/// The content of `topology.json`.
#[derive(PartialEq, Serialize, Deserialize)]
struct Events {
    max_age: Option<Duration>,
    consumers: BTreeMap<ConsumerName, Vec<Filter>>,
}

impl Cluster {
    /// Sets the controller's credential file, which [`sync`](Self::sync) then sends to the members
    /// whenever it changes. Default: the members keep the credential that they have.
    #[must_use]
    pub fn with_credential(self, file: PathBuf) -> Self {
        Self { credential: Some(file), ..self }
    }

    /// Records the topology that [`sync`](Self::sync) sends to the members.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn set_topology(&self, topology: &Topology) -> Result<(), FileError> {
        let consumers = event_consumers(topology)
            .map(|spec| (spec.reference.consumer.clone(), spec.filters.clone()))
            .collect();
        let max_age = topology.stream(StreamName::Events).and_then(|spec| spec.max_age);
        let events = Events { max_age, consumers };
        let path = MemberFile::Topology.path(&self.dir);
        if read_json(&path).ok().flatten().as_ref() != Some(&events) {
            self.record_change()?;
        }
        write_json(&path, &events)
    }
}

/// Returns the path of the controller's credential in a member's directory.
#[must_use]
pub fn credential_file(dir: &BusDir) -> PathBuf {
    MemberFile::Credential.path(dir)
}

/// Returns the topology that a member has received, if any. It is suitable only for maintenance.
///
/// # Errors
/// Fails if the file is unreadable or invalid.
pub fn read_topology(dir: &BusDir) -> Result<Option<Topology>, FileError> {
    let Some(events) = read_json::<Events>(&MemberFile::Topology.path(dir))? else {
        return Ok(None);
    };
    let consumers = events.consumers.into_iter().map(|(name, filters)| ConsumerSpec {
        reference: ConsumerRef::new(StreamName::Events, name),
        filters,
        config: ConsumerConfig::for_stream(StreamName::Events),
        deliver_from: DeliverFrom::New,
        legacy: false,
    });
    let topology = Topology::new().with_consumers(consumers);
    let stream = topology.stream(StreamName::Events).cloned();
    Ok(stream.map(|stream| topology.with_stream(StreamSpec { max_age: events.max_age, ..stream })))
}
