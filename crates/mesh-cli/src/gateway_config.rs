//! Loads a gateway's configuration file.

use std::fmt;
use std::path::Path;

use mesh_federation::service::GatewayConfig;
use mesh_manifest::MAX_FILE_BYTES;
use serde::Serialize;

use crate::shell::snippet::Diagnostic;
use crate::shell::{CommandOutput, Failure, Shell, input};

/// The errors in a configuration file.
#[derive(Debug, Serialize)]
struct ConfigErrors {
    ok: bool,
    file: String,
    diagnostics: Vec<Diagnostic>,
}

impl CommandOutput for ConfigErrors {
    const SCHEMA: &'static str = "mesh.federation.config/1";
}

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.diagnostics.iter().try_for_each(|diagnostic| writeln!(f, "{diagnostic}\n"))
    }
}

/// Parses the contents of a configuration file. Prints its errors and returns `None` if it is invalid.
pub(crate) fn parse_config(
    path: &Path,
    bytes: &[u8],
    shell: &mut Shell,
) -> Result<Option<GatewayConfig>, Failure> {
    let file = input::display_name(path);
    let text = std::str::from_utf8(bytes)
        .map_err(|_| Failure::new("not UTF-8", "save the file as UTF-8").with_location(&file))?;
    let errors = match GatewayConfig::parse(text, path.parent().unwrap_or(Path::new(""))) {
        Ok(config) => return Ok(Some(config)),
        Err(errors) => errors.into_iter(),
    };
    let diagnostics = errors
        .map(|error| {
            Diagnostic::new(error.code, error.message, error.hint)
                .with_config_source(&file, text, error.span)
        })
        .collect();
    shell.print(&ConfigErrors { ok: false, file, diagnostics })?;
    Ok(None)
}

/// Reads the file of a `--config` option.
pub(crate) fn load_config(path: &Path, shell: &mut Shell) -> Result<GatewayConfig, Failure> {
    parse_config(path, &input::read(path, MAX_FILE_BYTES)?, shell)?.ok_or_else(|| {
        Failure::new("invalid gateway configuration", "fix the file, or use --realm instead")
            .with_location(path.display())
    })
}
