//! JSON from an argument, a file or stdin.

use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::value::RawValue;

use crate::shell::{Failure, input};

/// The largest message that nats-server can be configured for. The broker's own limit is lower by
/// default, and is reported when the message is sent.
const MAX_BYTES: usize = 64 * 1024 * 1024;

#[derive(Debug, Args)]
pub(crate) struct JsonInput {
    /// The JSON text, or `-` for stdin. Default: stdin if it is a pipe or a file, or else {}.
    #[arg(id = "json_text", value_name = "JSON", allow_negative_numbers = true)]
    text: Option<String>,
    /// Read the JSON from this file.
    #[arg(long, value_name = "FILE", conflicts_with = "json_text")]
    file: Option<PathBuf>,
}

impl JsonInput {
    /// Reads and validates the JSON. Only the whitespace around it is removed.
    pub(crate) fn read(&self) -> Result<Box<RawValue>, Failure> {
        let text = match (&self.file, self.text.as_deref()) {
            (Some(file), _) => input::read_text(file, MAX_BYTES)?,
            (None, Some(input::STDIN)) => input::read_text(Path::new(input::STDIN), MAX_BYTES)?,
            (None, Some(text)) => text.into(),
            (None, None) if io::stdin().is_terminal() => "{}".into(),
            (None, None) => {
                let piped = input::read_text(Path::new(input::STDIN), MAX_BYTES)?;
                if piped.is_empty() { "{}".into() } else { piped }
            }
        };
        serde_json::from_str(&text).map_err(|error| {
            let hint = r#"pass one JSON value, quoted for the shell, such as '{"name": "nut"}'"#;
            Failure::new(format!("the input is not valid JSON: {error}"), hint)
        })
    }
}
