//! Tells a node's host that the module is ready, and whether its tools work, so that a rollout can
//! continue or halt (protocol §2).

use std::fs::File;
use std::io::{Seek as _, Write as _};
use std::path::PathBuf;
use std::{env, fs};

use mesh_core::identity::Principal;
use mesh_core::name::ToolName;
use mesh_core::provision::GRANT_TOOL;
use mesh_core::tool::{ToolFailure, ToolHealth, codes};
use mesh_manifest::ModuleManifest;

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

    /// Returns `None` unless the host has created the directory for these files.
    pub(crate) fn tool_signal(&self, tool: &str) -> Option<ToolSignal> {
        let path = self.file.with_added_extension(ToolHealth::EXTENSION).join(tool);
        Some(ToolSignal {
            file: File::create(path).ok()?,
            written: None,
            has_succeeded: false,
            failures: 0,
        })
    }
}

/// The file whose only byte is a tool's [`ToolHealth`].
pub(crate) struct ToolSignal {
    file: File,
    written: Option<ToolHealth>,
    has_succeeded: bool,
    failures: u32,
}

impl ToolSignal {
    /// Records the outcome of a call. The file is written only if that changes the tool's health.
    pub(crate) fn record(&mut self, failure: Option<&ToolFailure>) {
        let health = match failure.map(|failure| failure.code.as_str()) {
            None => {
                self.has_succeeded = true;
                ToolHealth::Succeeded
            }
            Some(codes::FAILED | codes::PANICKED) => {
                self.failures = self.failures.saturating_add(1);
                let is_broken = !self.has_succeeded && self.failures >= ToolHealth::MIN_FAILURES;
                if is_broken { ToolHealth::Broken } else { ToolHealth::Failed }
            }
            // A coded failure or refused input says more about the call than about the release.
            Some(_) => return,
        };
        if self.written.replace(health) != Some(health)
            && let Err(error) =
                self.file.rewind().and_then(|()| self.file.write_all(&[health as u8]))
        {
            tracing::debug!(%error, "cannot report a tool's health to the host");
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tool_is_broken_after_five_unexpected_failures_without_a_success() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("ready.tools")).unwrap();
        let ready =
            ReadySignal { file: dir.path().join("ready"), tools: Vec::new(), has_events: false };
        let codes =
            [('f', codes::FAILED), ('p', codes::PANICKED), ('b', codes::BAD_REQUEST), ('c', "OWN")];
        for (calls, expected) in
            [("bcbcbc", ""), ("ffffbc", "F"), ("ffpff", "B"), (".fffff", "F"), ("fffff.c", "S")]
        {
            let mut signal = ready.tool_signal("count").unwrap();
            for call in calls.chars() {
                let code = codes.iter().find(|(letter, _)| *letter == call);
                signal.record(code.map(|(_, code)| ToolFailure::new(*code, "")).as_ref());
            }
            let health = fs::read_to_string(dir.path().join("ready.tools/count")).unwrap();
            assert_eq!(health, expected, "{calls}");
        }
    }
}
