//! Deletes the messages that a hidden trace leaves in CONTROL and NODES (`docs/security.md`).

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_core::message::names;
use mesh_core::port::{Position, StoredMessage, TransportError};
use mesh_core::time::Timestamp;
use mesh_core::topology::StreamName;

use super::Maintenance;
use crate::genesis::floors::Log;

/// The time per stream after which sweeping pauses, so that a flood cannot delay the other steps.
const TIME_SLICE: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Sweeper {
    /// The creation time of each stream, and the last sequence number that was checked.
    checked: BTreeMap<StreamName, (Timestamp, u64)>,
}

impl Sweeper {
    /// Checks each new message once, on a cluster only. Returns `true` if some remain unchecked.
    pub(super) async fn run(&mut self, task: &Maintenance) -> Result<bool, TransportError> {
        let has_control_plane = task.topology().stream(StreamName::Control).is_some();
        if !has_control_plane || !task.controller.transport().is_clustered() {
            return Ok(false);
        }
        // A malformed message may never be delivered, and then blocks the queue.
        let control = self.sweep(task, StreamName::Control, |stored| stored.malformed).await;
        // The topology cannot identify a trace, because it may lag behind the controller's.
        let is_unsigned = |stored: &StoredMessage| {
            stored.message.headers().value(names::SIGNATURE.as_str()).is_none()
        };
        let nodes = self.sweep(task, StreamName::Nodes, is_unsigned).await;
        Ok(control? | nodes?)
    }

    async fn sweep(
        &mut self,
        task: &Maintenance,
        stream: StreamName,
        is_invalid: fn(&StoredMessage) -> bool,
    ) -> Result<bool, TransportError> {
        let log = Log::inspect(&*task.admin, stream).await?;
        let (created, checked) = self.checked.entry(stream).or_insert((log.created, 0));
        if *created != log.created || *checked > log.last {
            (*created, *checked) = (log.created, 0);
        }
        let deadline = task.clock().monotonic() + TIME_SLICE;
        let mut count = 0_u64;
        while *checked < log.last && task.clock().monotonic() < deadline {
            let next = Position::Next { from: *checked + 1, filter: None };
            let stored = task.admin.read(stream, next).await?;
            if let Some(stored) = stored.as_ref().filter(|stored| is_invalid(stored)) {
                // In a recreated stream, the same sequence number belongs to another message.
                if Log::inspect(&*task.admin, stream).await?.created != log.created {
                    break;
                }
                count += u64::from(task.admin.delete(stream, stored.sequence).await?);
            }
            *checked = stored.map_or(log.last, |stored| stored.sequence);
        }
        if count > 0 {
            tracing::warn!(%stream, count, "deleted malformed or unsigned messages");
        }
        Ok(*checked < log.last)
    }
}
