//! Configuration changes. `nats-server -t` validates each file before it is installed, and a reload
//! is complete when the server reports the new digest.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use rustix::process::Signal;
use serde_json::Value;

use super::server::{TIMEOUT, poll_delay};
use super::{NatsConfig, NatsServer};
use crate::servers::ServerError;

/// The log message of a failed reload.
const RELOAD_FAILED: &str = "Failed to reload server configuration: ";

impl NatsServer {
    /// Applies `config` without a restart and waits until the server's `config_digest` matches the
    /// new file.
    ///
    /// # Errors
    /// Returns [`ServerError::Rejected`] if validation or the reload fails, and
    /// [`ServerError::Failed`] on a timeout. In both cases the previous file is restored.
    pub async fn reload(&self, config: NatsConfig) -> Result<(), ServerError> {
        let previous_load_time = load_time(&self.varz().await?);
        let old = fs::read(self.config_file())
            .map_err(ServerError::io("reading the previous configuration"))?;
        let digest = self.write_config(&config)?;
        let log_offset = self.log().len();
        let result = match self.signal(Signal::HUP) {
            Ok(()) => self.wait_for_reload(&previous_load_time, &digest, log_offset).await,
            Err(error) => Err(error),
        };
        match result {
            Ok(()) => self.set_config(config),
            Err(_) => fs::write(self.config_file(), old)
                .map_err(ServerError::io("restoring the previous configuration"))?,
        }
        result
    }

    async fn wait_for_reload(
        &self,
        previous_load_time: &Value,
        digest: &str,
        log_offset: usize,
    ) -> Result<(), ServerError> {
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            let varz = self.varz().await?;
            if varz["config_digest"] == digest && load_time(&varz) != *previous_load_time {
                return Ok(());
            }
            let log = self.log();
            let new_log = log.get(log_offset..).unwrap_or_default();
            if let Some((_, reason)) = new_log.split_once(RELOAD_FAILED) {
                return Err(ServerError::Rejected(reason.lines().next().unwrap_or("").to_owned()));
            }
            poll_delay().await;
        }
        Err(self.failed(format!("reload timed out after {TIMEOUT:?}")))
    }

    /// Sets the configuration for the next [`start`](Self::start) and returns its digest.
    ///
    /// # Errors
    /// Returns [`ServerError::Rejected`] and keeps the previous file if validation fails.
    pub fn configure(&self, config: NatsConfig) -> Result<String, ServerError> {
        let digest = self.write_config(&config)?;
        self.set_config(config);
        Ok(digest)
    }

    /// Writes a temporary file, validates it and renames it into place. Returns its digest.
    pub(super) fn write_config(&self, config: &NatsConfig) -> Result<String, ServerError> {
        let paths = self.reservation().paths(config.certificate())?;
        let next = self.reservation().directory().join("next.conf");
        fs::write(&next, config.render(&paths))
            .map_err(ServerError::io("writing the configuration"))?;
        let digest = check(self.program(), &next)?;
        fs::rename(&next, self.config_file())
            .map_err(ServerError::io("renaming the configuration"))?;
        Ok(digest)
    }
}

/// Returns the time at which the running configuration was loaded.
fn load_time(varz: &Value) -> Value {
    varz["config_load_time"].clone()
}

/// Validates a file with `nats-server -t` and returns its digest.
fn check(program: &Path, file: &Path) -> Result<String, ServerError> {
    let output = Command::new(program)
        .args(["-t", "-c"])
        .arg(file)
        .stdin(Stdio::null())
        .output()
        .map_err(ServerError::io("checking the configuration"))?;
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    let digest = text.split_once(" is valid (").and_then(|(_, rest)| rest.split_once(')'));
    match digest {
        Some((digest, _)) if output.status.success() => Ok(digest.to_owned()),
        _ => Err(ServerError::Rejected(text.trim().to_owned())),
    }
}
