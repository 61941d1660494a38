//! What a broker takes from its manifest and its builder.

use std::time::Duration;

use mesh_core::event::{DeliverySettings, EventPattern};
use mesh_core::name::{EventName, ProvisionName};
use mesh_manifest::Provision;

pub(crate) struct Settings {
    pub(crate) emits: Vec<EventName>,
    pub(crate) consumes: Vec<EventPattern>,
    pub(crate) provides: Vec<Provision>,
    pub(crate) requires: Vec<ProvisionName>,
    pub(crate) delivery: DeliverySettings,
    pub(crate) concurrency: usize,
    pub(crate) publish_timeout: Duration,
    pub(crate) tool_errors: ErrorText,
}

/// Who sees the text of a tool's unexpected failure, which may contain a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorText {
    OnlyInLog,
    SentToCaller,
}
