//! The `[run]` table: how a host starts a module.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::DiagnosticKind;
use super::field::Field;

/// The process that a node's host runs for a module.
///
/// ```
/// use mesh_core::manifest::ModuleManifest;
///
/// let text = "name = 'mail'\nversion = '1'\n[run]\ncommand = ['mail', '--verbose']";
/// let run = ModuleManifest::parse("mail.toml", text)?.run;
/// assert_eq!(run.map(|run| run.command), Some(vec!["mail".into(), "--verbose".into()]));
/// # Ok::<(), mesh_core::manifest::Diagnostics>(())
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// The program and its arguments, which no shell interprets. [`Artefact::PLACEHOLDER`] stands
    /// for the path of the installed artefact. Default: only that path.
    pub command: Vec<String>,
    /// Additional environment variables. They are not encrypted, so they must not hold secrets.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// The file that the host installs before it starts the command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub artefact: Option<Artefact>,
}

impl Run {
    /// The environment variables that the host sets, and that `env` therefore cannot.
    pub const RESERVED_ENV: [&str; 3] = ["MESH_CREDENTIAL", "MESH_PROVISIONS", "MESH_STATE"];
}

/// The location and digest of a single executable file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "UncheckedArtefact")]
pub struct Artefact {
    url: String,
    sha256: String,
}

#[derive(Deserialize)]
struct UncheckedArtefact {
    url: String,
    sha256: String,
}

/// The error returned by [`Artefact::new`]. It omits the input, because a URL can hold a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ArtefactError {
    /// The URL is invalid.
    #[error("expected an https://, http:// or file:/// URL of at most 2048 ASCII characters")]
    Url,
    /// The digest is invalid.
    #[error("expected a SHA-256 digest of 64 lowercase hexadecimal digits")]
    Digest,
}

impl Artefact {
    /// The text in [`Run::command`] that the host replaces with the artefact's path.
    pub const PLACEHOLDER: &str = "{artefact}";

    /// Validates the URL and the hexadecimal digest.
    ///
    /// # Errors
    /// Returns an [`ArtefactError`] that names the invalid part.
    pub fn new(url: impl Into<String>, sha256: impl Into<String>) -> Result<Self, ArtefactError> {
        let (url, sha256) = (url.into(), sha256.into());
        let has_scheme = ["https://", "http://", "file:///"].iter().any(|it| url.starts_with(it));
        let is_plain = url.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"\\".contains(&byte));
        if !has_scheme || !is_plain || url.len() > 2048 {
            return Err(ArtefactError::Url);
        }
        if sha256.len() != 64 || !sha256.bytes().all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f')) {
            return Err(ArtefactError::Digest);
        }
        Ok(Self { url, sha256 })
    }

    /// Returns the URL.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns the SHA-256 digest of the file, in lowercase hexadecimal.
    #[must_use]
    pub fn sha256(&self) -> &str {
        &self.sha256
    }
}

impl TryFrom<UncheckedArtefact> for Artefact {
    type Error = ArtefactError;

    fn try_from(unchecked: UncheckedArtefact) -> Result<Self, ArtefactError> {
        Self::new(unchecked.url, unchecked.sha256)
    }
}

pub(super) fn read_run(table: &Field<'_>) -> Option<Run> {
    table.table()?;
    let (command, artefact) = (table.get("command"), table.get("artefact"));
    match artefact.value {
        Some(_) => table.expect_keys(&[], &["command", "env", "artefact"]),
        None => table.expect_keys(&["command"], &["env", "artefact"]),
    }
    let items = command.items();
    let mut arguments: Vec<_> = items.iter().filter_map(read_argument).collect();
    if command.value.is_none() {
        arguments.push(Artefact::PLACEHOLDER.to_owned());
    } else if command.value.and_then(|it| it.as_array()).is_none() || arguments.len() < items.len()
    {
        // The wrong type has been reported.
    } else if artefact.value.is_some()
        != arguments.iter().any(|argument| argument.contains(Artefact::PLACEHOLDER))
    {
        command.error(DiagnosticKind::Placeholder);
    } else if arguments.first().is_none_or(String::is_empty) {
        command.error(DiagnosticKind::Empty);
    }
    let env = read_env(&table.get("env"));
    Some(Run { command: arguments, env, artefact: read_artefact(&artefact) })
}

fn read_argument(field: &Field<'_>) -> Option<String> {
    field.convert(|text| Ok(text.to_owned()))
}

fn read_env(table: &Field<'_>) -> BTreeMap<String, String> {
    let names = table.table().into_iter().flat_map(|table| table.keys());
    let variables = names.filter_map(|name| {
        let (name, field) = (name.get_ref().to_string(), table.get(name.get_ref()));
        let is_valid = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        if name.is_empty() || !is_valid || Run::RESERVED_ENV.contains(&name.as_str()) {
            field.error(DiagnosticKind::Variable(name.clone()));
        }
        Some((name, read_argument(&field)?))
    });
    variables.collect()
}

fn read_artefact(table: &Field<'_>) -> Option<Artefact> {
    table.expect_keys(&["url", "sha256"], &[]);
    let (url, sha256) = (table.get("url").text(), table.get("sha256").text());
    table.check(Artefact::new(url?, sha256?))
}
