//! Tells a node's host that the module is ready, so that a rollout can continue (protocol §2).

use std::path::PathBuf;
use std::{env, fs};

use mesh_core::identity::Principal;
use mesh_core::manifest::ModuleManifest;
use mesh_core::name::ToolName;
use mesh_core::provision::GRANT_TOOL;

use crate::broker::Inner;

/// The file to create, and the handlers that the applied manifest promises.
pub(crate) struct ReadySignal {
    file: PathBuf,
    tools: Vec<String>,
    has_events: bool,
}

impl ReadySignal {
    /// Returns `None` unless a host has started this process as the module of `principal`.
    pub(crate) fn from_env(principal: &Principal) -> Option<Self> {
        let file = env::var_os("MESH_READY_FILE")?.into();
        let text = fs::read_to_string(env::var_os("MESH_MANIFEST")?).map_err(|it| it.to_string());
        let manifest = text
            .and_then(|text| ModuleManifest::parse("manifest", &text).map_err(|it| it.to_string()))
            .inspect_err(|error| tracing::warn!(error, "cannot read MESH_MANIFEST"))
            .ok()?;
        let is_own =
            matches!(principal, Principal::Module { module, .. } if *module == manifest.name);
        is_own.then(|| Self::new(file, &manifest))
    }

    pub(crate) fn new(file: PathBuf, manifest: &ModuleManifest) -> Self {
        let mut tools = Vec::from_iter(manifest.tools.iter().map(|tool| tool.name.to_string()));
        if !manifest.provides.is_empty() {
            tools.push(GRANT_TOOL.to_owned());
        }
        Self { file, tools, has_events: !manifest.consumes.is_empty() }
    }
}

impl Inner {
    /// Signals readiness once every tool is served and the events have a subscription. A backlog or
    /// a failing handler makes no difference, and neither does being a standby.
    pub(crate) fn signal_if_ready(&self) {
        let is_served = |name: &String| {
            ToolName::new(name.as_str())
                .is_ok_and(|name| self.tools.lock().get(&name).is_some_and(Option::is_some))
        };
        let signal = self.ready_signal.lock().take_if(|signal| {
            signal.tools.iter().all(is_served)
                && (!signal.has_events || self.consumer.initialized())
        });
        if let Some(Err(error)) = signal.map(|signal| fs::write(signal.file, "")) {
            tracing::warn!(%error, "cannot create MESH_READY_FILE");
        }
    }
}
