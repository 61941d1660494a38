//! The `[run]` table: how a host starts a module.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_core::event::DeliverySettings;
use serde::{Deserialize, Serialize};

use super::DiagnosticKind;
use super::field::Field;

/// The process that a node's host runs for a module.
///
/// ```
/// use mesh_manifest::ModuleManifest;
///
/// let text = "name = 'mail'\nversion = '1'\n[run]\ncommand = ['mail', '--verbose']";
/// let run = ModuleManifest::parse("mail.toml", text)?.run;
/// assert_eq!(run.map(|run| run.command), Some(vec!["mail".into(), "--verbose".into()]));
/// # Ok::<(), mesh_manifest::Diagnostics>(())
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// The program and its arguments, which no shell interprets. [`Artefact::PLACEHOLDER`] stands
    /// for the path of the installed artefact. Default: only that path.
    pub command: Vec<String>,
    /// The environment variables that `env` gives as text. They are not encrypted.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// The environment variables that `env` gives as a reference. Their values travel encrypted.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, SecretSource>,
    /// The file that the host installs before it starts the command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub artefact: Option<Artefact>,
    /// How the host decides that the process works.
    pub readiness: Readiness,
    /// The module's [`shutdown_timeout`](DeliverySettings::shutdown_timeout) in milliseconds, unless
    /// it is the default.
    #[serde(rename = "shutdownTimeoutMs", default, skip_serializing_if = "Option::is_none")]
    pub shutdown_timeout_ms: Option<u64>,
}

impl Run {
    /// The environment variables that the host sets, and that `env` therefore cannot.
    const RESERVED_ENV: [&str; 5] =
        ["MESH_CREDENTIAL", "MESH_MANIFEST", "MESH_PROVISIONS", "MESH_READY_FILE", "MESH_STATE"];
    /// The time after the shutdown timeout, in which cancelled handlers stop and the module
    /// disconnects.
    const EXIT_TIMEOUT: Duration = Duration::from_secs(15);

    /// Returns how long a host waits between SIGTERM and SIGKILL: the shutdown timeout, plus 15 s.
    #[must_use]
    pub fn stop_timeout(&self) -> Duration {
        let default = DeliverySettings::default().shutdown_timeout;
        self.shutdown_timeout_ms.map_or(default, Duration::from_millis) + Self::EXIT_TIMEOUT
    }
}

/// Where `mesh apply` reads the value of a secret environment variable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SecretSource {
    /// `{ file = "…" }`: a file, relative to the manifest's directory.
    File(String),
    /// `{ variable = "…" }`: an environment variable of `mesh apply`.
    Variable(String),
}

/// The conditions that a new process must meet before a rollout continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Readiness {
    /// `signals_ready`: whether the process creates `MESH_READY_FILE`, as every SDK does. Otherwise
    /// it is ready once it has started. Default: `true`.
    pub signals: bool,
    /// `ready_timeout`: how long the process may take to become ready. Default: 60 s.
    #[serde(rename = "timeoutMs", with = "milliseconds")]
    pub timeout: Duration,
    /// `stable_for`: how long the process must then keep running. Default: 15 s.
    #[serde(rename = "stableForMs", with = "milliseconds")]
    pub stable_for: Duration,
}

impl Default for Readiness {
    fn default() -> Self {
        Self {
            signals: true,
            timeout: Duration::from_secs(60),
            stable_for: Duration::from_secs(15),
        }
    }
}

mod milliseconds {
    use std::time::Duration;

    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(value: &Duration, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u64(value.as_millis().try_into().unwrap_or(u64::MAX))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        u64::deserialize(from).map(Duration::from_millis)
    }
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
        let url = url.into();
        let sha256 = sha256.into();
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

pub(super) fn read_run(table: &Field<'_>, delivery: &DeliverySettings) -> Option<Run> {
    table.table()?;
    let command = table.get("command");
    let artefact = table.get("artefact");
    let keys = ["command", "env", "artefact", "signals_ready", "ready_timeout", "stable_for"];
    // Without an artefact, the command is required.
    let (required, optional) = keys.split_at(usize::from(artefact.value.is_none()));
    table.expect_keys(required, optional);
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
    let shutdown_timeout = Some(delivery.shutdown_timeout)
        .filter(|timeout| *timeout != DeliverySettings::default().shutdown_timeout);
    let mut run = Run {
        command: arguments,
        artefact: read_artefact(&artefact),
        readiness: read_readiness(table),
        shutdown_timeout_ms: shutdown_timeout.and_then(|it| it.as_millis().try_into().ok()),
        ..Run::default()
    };
    read_env(&table.get("env"), &mut run);
    Some(run)
}

fn read_argument(field: &Field<'_>) -> Option<String> {
    field.convert(|text| Ok(text.to_owned()))
}

fn read_readiness(table: &Field<'_>) -> Readiness {
    let default = Readiness::default();
    let at_least = |seconds| Duration::from_secs(seconds)..=Duration::from_secs(60 * 60);
    Readiness {
        signals: table.get("signals_ready").bool().unwrap_or(default.signals),
        timeout: table.get("ready_timeout").duration(at_least(1)).unwrap_or(default.timeout),
        stable_for: table.get("stable_for").duration(at_least(0)).unwrap_or(default.stable_for),
    }
}

fn read_env(table: &Field<'_>, run: &mut Run) {
    for name in table.table().into_iter().flat_map(|table| table.keys()) {
        let name = name.get_ref().to_string();
        let field = table.get(&name);
        if !is_variable_name(&name) || Run::RESERVED_ENV.contains(&name.as_str()) {
            field.error(DiagnosticKind::Variable(name.clone()));
        }
        if field.value.is_some_and(|value| value.is_table()) {
            run.secrets.extend(read_secret_source(&field).map(|source| (name, source)));
        } else {
            run.env.extend(read_argument(&field).map(|value| (name, value)));
        }
    }
}

fn is_variable_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

fn read_secret_source(table: &Field<'_>) -> Option<SecretSource> {
    let has_one_key = table.table()?.len() == 1;
    let source = match (table.get("file").peek(), table.get("variable").peek()) {
        (Some(path), _) if !path.is_empty() => Some(SecretSource::File(path.to_owned())),
        (_, Some(name)) if is_variable_name(name) => Some(SecretSource::Variable(name.to_owned())),
        _ => None,
    };
    let expected = r#"text, `{ file = "PATH" }` or `{ variable = "NAME" }`"#;
    table.check(source.filter(|_| has_one_key).ok_or(DiagnosticKind::Expected(expected)))
}

fn read_artefact(table: &Field<'_>) -> Option<Artefact> {
    table.expect_keys(&["url", "sha256"], &[]);
    let url = table.get("url").text();
    let sha256 = table.get("sha256").text();
    table.check(Artefact::new(url?, sha256?))
}
