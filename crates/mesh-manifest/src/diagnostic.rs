//! Diagnostics for manifests and mesh files.

use std::borrow::Cow;
use std::fmt::{self, Display};
use std::ops::{Deref, Range};
use std::sync::Arc;
use std::time::Duration;

use jiff::SignedDuration;
use mesh_core::event::{EventPattern, PatternError};
use mesh_core::mx::{PathError, Plane};
use mesh_core::name::{
    ConsumerName, EventName, ModuleName, NameError, NameErrorKind, NodeName, ProvisionName,
    SdkName, SeatName,
};
use mesh_core::text::Printable;
use mesh_core::tool::{ToolRef, ToolRefError};

use super::source::LineIndex;
use super::{MAX_FILE_BYTES, ONE_ACCOUNT_SENTENCE, SchemaError, SdkCapability};

/// An error or warning in a manifest or a mesh file.
///
/// Displayed as `file:line:column: error: field: message (hint)`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Diagnostic {
    /// The severity.
    pub severity: Severity,
    /// The file name.
    pub file: Arc<str>,
    /// The field's path in the file, such as `tools[1].timeout`; empty for the whole file.
    pub field: String,
    /// Line, from 1.
    pub line: usize,
    /// Column in characters, from 1.
    pub column: usize,
    /// The byte range in the file. May span several lines, or be empty.
    pub span: Range<usize>,
    /// The kind of diagnostic.
    pub kind: DiagnosticKind,
}

/// A non-empty list of diagnostics in file order.
///
/// Displayed as one line each.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diagnostics(pub(super) Vec<Diagnostic>);

impl Diagnostics {
    /// Appends the diagnostics of another file.
    #[must_use]
    pub fn merge(mut self, others: Self) -> Self {
        self.0.extend(others.0);
        self
    }
}

impl Diagnostic {
    /// Returns an error if the file size, `found`, exceeds the limit or if `bytes` are not UTF-8.
    #[must_use]
    pub fn check_bytes(file: &str, bytes: &[u8], found: usize) -> Option<Self> {
        let (offset, kind) = if found > MAX_FILE_BYTES {
            (0, DiagnosticKind::TooLarge(found))
        } else {
            let offset = std::str::from_utf8(bytes).err()?.valid_up_to();
            (offset, DiagnosticKind::NotUtf8 { offset })
        };
        Some(LineIndex::new(&bytes[..offset]).locate(offset..offset).error(file, "", kind))
    }
}

impl From<Diagnostic> for Diagnostics {
    fn from(diagnostic: Diagnostic) -> Self {
        Self(vec![diagnostic])
    }
}

impl Deref for Diagnostics {
    type Target = [Diagnostic];
    fn deref(&self) -> &[Diagnostic] {
        &self.0
    }
}

impl IntoIterator for Diagnostics {
    type Item = Diagnostic;
    type IntoIter = std::vec::IntoIter<Diagnostic>;
    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl Display for Diagnostics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, diagnostic) in self.0.iter().enumerate() {
            if index > 0 {
                f.write_str("\n")?;
            }
            diagnostic.fmt(f)?;
        }
        Ok(())
    }
}

impl std::error::Error for Diagnostics {}

/// The severity of a [`Diagnostic`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The mesh is invalid.
    Error,
    /// The mesh is valid, but probably not as intended.
    Warning,
}

impl Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let severity = match self.severity {
            Severity::Error => "error",
            Severity::Warning => "warning",
        };
        let Self { file, line, column, field, kind, .. } = self;
        let separator = if field.is_empty() { "" } else { ": " };
        let text = format!(
            "{file}:{line}:{column}: {severity}: {field}{separator}{kind} ({})",
            kind.hint()
        );
        // Keys and paths come from the file, so they may contain newlines or terminal escapes.
        Printable(&text).fmt(f)
    }
}

impl std::error::Error for Diagnostic {}

/// Defines [`DiagnosticKind`] from rows of the form `Variant => code, default hint;`.
macro_rules! diagnostic_kinds {
    ($(#[$attribute:meta])* pub enum DiagnosticKind; $(
        $(#[$meta:meta])*
        $name:ident $(($($tuple:tt)*))? $({$($fields:tt)*})? => $code:literal $(, $hint:literal)?;
    )*) => {
        $(#[$attribute])*
        pub enum DiagnosticKind {
            $($(#[$meta])* $name $(($($tuple)*))? $({$($fields)*})?,)*
        }

        impl DiagnosticKind {
            /// Returns the stable, machine-readable code, such as `unknown-key`.
            #[must_use]
            pub fn code(&self) -> &'static str {
                match self { $(Self::$name { .. } => $code,)* }
            }

            fn default_hint(&self) -> &'static str {
                match self { $(Self::$name { .. } => concat!($($hint)?),)* }
            }
        }
    };
}

diagnostic_kinds! {
    /// The kinds of error and warning in a manifest or a mesh file.
    #[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
    #[non_exhaustive]
    pub enum DiagnosticKind;

    /// More than [`MAX_FILE_BYTES`].
    #[error("{0} bytes long, at most {max} are allowed", max = MAX_FILE_BYTES)]
    TooLarge(usize) => "too-large",
        "check the path, or split the file into several modules";
    /// A TOML syntax error, with the parser's message.
    #[error("invalid TOML: {0}")]
    Syntax(String) => "not-toml",
        "expected TOML such as `name = \"mail\"` and `emits = [\"sent\", \"lost\"]`";
    /// Not UTF-8.
    #[error("not UTF-8 at byte offset {offset}")]
    NotUtf8 {
        /// The offset of the first invalid byte.
        offset: usize,
    } => "not-utf-8", "save it as UTF-8";
    /// An unknown key.
    #[error("unknown key {}", quoted(key))]
    UnknownKey {
        /// The key.
        key: String,
        /// The allowed keys.
        known: Vec<String>,
        /// Whether the key belongs at the top level of the file.
        is_top_level: bool,
    } => "unknown-key";
    /// A required key is missing.
    #[error("missing key {}", quoted(.0))]
    MissingKey(String) => "missing-key";
    /// A value has the wrong TOML type.
    #[error("invalid type: {found}, expected {expected}")]
    WrongType {
        /// A description of the value.
        found: String,
        /// The expected type.
        expected: &'static str,
        /// How to write a value of that type.
        hint: &'static str,
    } => "wrong-type";
    /// A name is invalid.
    #[error("{} {}: {}", error.context, quoted(found), error.kind)]
    Name {
        /// The rejected text.
        found: String,
        /// The underlying error.
        error: NameError,
    } => "bad-name";
    /// An invalid event pattern.
    #[error("{}: {error}", quoted(found))]
    Pattern {
        /// The rejected text.
        found: String,
        /// The underlying error.
        error: PatternError,
    } => "bad-pattern";
    /// An invalid tool reference.
    #[error("{}: {error}", quoted(found))]
    ToolRef {
        /// The rejected text.
        found: String,
        /// The underlying error.
        error: ToolRefError,
    } => "bad-tool";
    /// An invalid JSON value or tool schema.
    #[error("{0}")]
    Schema(#[from] SchemaError) => "bad-schema";
    /// An invalid tool timeout.
    #[error("{} is not a duration from 1 ms to 1 h", quoted(.0))]
    Timeout(String) => "bad-timeout", "write it as `30s` or `1m 30s`";
    /// A duration is invalid or out of range.
    #[error("{} is not a duration from {} to {}", quoted(found), duration(*min), duration(*max))]
    InvalidDuration {
        /// The rejected text.
        found: String,
        /// The minimum.
        min: Duration,
        /// The maximum.
        max: Duration,
    } => "bad-duration", "write it as `30s` or `1m 30s`";
    /// An invalid [`Rate`](mesh_core::event::Rate).
    #[error("{} is not a whole number with /s, /min or /h, or is below 12/h", quoted(.0))]
    Rate(String) => "bad-rate", "write it as `10/s`, `600/min` or `100/h`";
    /// An invalid [`SyncInterval`](super::SyncInterval).
    #[error("{} is neither \"always\" nor a duration from 1s to 1h", quoted(.0))]
    SyncInterval(String) => "bad-sync-interval", "write it as `always` or `2m`";
    /// A number is out of range.
    #[error("{found} is not a number from {min} to {max}")]
    Number {
        /// The number found.
        found: i64,
        /// The minimum.
        min: i64,
        /// The maximum.
        max: i64,
    } => "bad-number", "use a number in this range";
    /// A value is not one of the allowed choices.
    #[error("{} is not one of {}", quoted(found), choices.join(", "))]
    Choice {
        /// The rejected text.
        found: String,
        /// The allowed values.
        choices: Vec<&'static str>,
    } => "bad-choice", "use one of these values";
    /// An invalid socket address.
    #[error("{} is not an IP address with a port", quoted(.0))]
    Address(String) => "bad-address", "write it as `10.0.0.1:4222` or `[::1]:4222`";
    /// The unauthenticated monitoring endpoint is not on loopback.
    #[error("{} is not a loopback address", quoted(.0))]
    NotLoopback(String) => "not-loopback",
        "use `127.0.0.1` or `[::1]`, because monitoring is unauthenticated and lists all connections";
    /// Two listeners on one port.
    #[error("port {0} is already used by `listen`")]
    SamePort(u16) => "same-port", "use a different port";
    /// An invalid address in `[[bus.servers]]`.
    #[error("{} is not a reachable host with a port", quoted(.0))]
    ServerAddress(String) => "bad-server-address", "write it as `10.0.0.1:4222` or `a.example:4222`";
    /// Two listeners of a cluster on one address.
    #[error("the address is already used by {0}")]
    SameAddress(String) => "same-address", "set this key to an address with a different port";
    /// An unsupported number of `[[bus.servers]]`.
    #[error("{0} servers are listed, but a bus has one or three")]
    ServerCount(usize) => "bad-server-count", "add or remove servers";
    /// A key of `[bus]` that `[[bus.servers]]` replaces.
    #[error("the value is already set by `[[bus.servers]]`")]
    SetByServers => "set-by-servers", "remove the key";
    /// An invalid account prefix.
    #[error("invalid account prefix {}", quoted(.0))]
    AccountPrefix(String) => "bad-account-prefix",
        "use at most 32 uppercase letters, digits and `_`, starting with a letter";
    /// An invalid [`ConfigText`](super::ConfigText).
    #[error("{} is too long or contains a control character", quoted(.0))]
    InvalidConfigText(String) => "bad-config-text", "use a single line of at most 1024 bytes";
    /// The single-account layout is selected, but `accept_one_account` is missing or does not have
    /// the required text.
    #[error("a single account is unsafe: {}", ONE_ACCOUNT_SENTENCE)]
    OneAccount => "one-account";
    /// A key has no effect.
    #[error("the key has no effect without {requires}")]
    UnusedKey {
        /// The setting that the key requires.
        requires: &'static str,
    } => "unused-key", "remove the key, or add that setting";
    /// An invalid [`Artefact`](super::Artefact).
    #[error("{0}")]
    Artefact(#[from] super::ArtefactError) => "bad-artefact", "`mesh build list` prints the value";
    /// A command has the artefact's placeholder without an artefact, or the reverse.
    #[error("the command must contain `{{artefact}}` if and only if `artefact` is set")]
    Placeholder => "artefact-placeholder", "write it as `[\"{artefact}\", \"--flag\"]`";
    /// An invalid or reserved name of an environment variable.
    #[error("cannot set the environment variable {}", quoted(.0))]
    Variable(String) => "bad-variable",
        "use letters, digits and `_`; the host sets MESH_CREDENTIAL, MESH_MANIFEST, \
         MESH_PROVISIONS, MESH_READY_FILE and MESH_STATE";
    /// An invalid address for clients.
    #[error("{} is not a host name or IP address", quoted(.0))]
    Host(String) => "bad-host", "write it as `bus.example` or `10.0.0.1`, without a port";
    /// A value does not have the expected form. It is not quoted, because it may hold a password.
    #[error("expected {0}")]
    Expected(&'static str) => "bad-value", "correct the value; secrets never go into the mesh file";
    /// A setting of the mesh's own server is given for an adopted server.
    #[error("the key has no effect on an adopted server")]
    SetByOwner => "set-by-owner", "remove it; the server's own configuration decides this";
    /// A value is empty.
    #[error("must not be empty")]
    Empty => "empty", "set a value, or remove the key if it is optional";
    /// Two names differ only in case, `-` and `_`, and would collide in file names or metrics.
    #[error(
        "{} differs from {} at {earlier}, line {line}, only in case, `-` and `_`",
        quoted(value),
        quoted(other)
    )]
    NameCollision {
        /// The name.
        value: String,
        /// The conflicting name.
        other: String,
        /// The path of the conflicting field.
        earlier: String,
        /// The line of the conflicting field.
        line: usize,
    } => "name-collision", "rename one of them";
    /// A value repeats an earlier field.
    #[error("{} duplicates {earlier}", quoted(value))]
    Duplicate {
        /// The repeated value.
        value: String,
        /// The path of the earlier field.
        earlier: String,
    } => "duplicate", "remove or rename one of them";
    /// A derived subject, such as an event's replay subject, would be too long.
    #[error("its subject would be {0} bytes long, at most {max} are allowed", max = mesh_core::subject::MAX_SUBJECT_BYTES)]
    SubjectTooLong(usize) => "subject-too-long", "shorten the name";
    /// A tool name is reserved for the controller.
    #[error("only the controller may call the reserved tool {0}")]
    ReservedTool(String) => "reserved-tool", "use `provides` and `requires` instead";
    /// A module calls its own tool.
    #[error("{0} is the module's own tool")]
    OwnTool(ToolRef) => "own-tool", "remove the entry and call the code directly";
    /// A manifest that could not be read.
    #[error("cannot read {file}: {error}")]
    Unreadable {
        /// The file name.
        file: String,
        /// The I/O error message.
        error: String,
    } => "unreadable-manifest", "`manifest` is a path relative to the mesh file";
    /// A person with both or neither of `administrator = true` and `tools`.
    #[error("expected either `administrator = true` or `tools`")]
    Access => "access", "set exactly one of them";
    /// An assignment names an unknown node.
    #[error("unknown node {node}")]
    UnknownNode {
        /// The name.
        node: NodeName,
        /// A similar existing name.
        suggestion: Option<NodeName>,
    } => "unknown-node", "add it to `nodes`";
    /// An assignment names a module without a manifest.
    #[error("no manifest for module {module}")]
    UnknownModule {
        /// The name.
        module: ModuleName,
        /// A similar existing name.
        suggestion: Option<ModuleName>,
    } => "unknown-module", "`module` must equal `name` in the manifest";
    /// A manifest has no assignment.
    #[error("module {0} is not in the mesh file")]
    UnassignedManifest(ModuleName) => "unassigned-manifest",
        "add it to `assignments`, with `nodes = []` if it should not run";
    /// Two manifests have the same name.
    #[error("module {module} is already defined in {earlier}")]
    DuplicateModule {
        /// The name.
        module: ModuleName,
        /// The file of the first manifest.
        earlier: Arc<str>,
    } => "duplicate-module", "rename one of them";
    /// A module's `calls` or a person's `tools` names an unknown tool.
    #[error("unknown tool {tool}")]
    UnknownTool {
        /// The tool.
        tool: ToolRef,
        /// A similar existing name.
        suggestion: Option<ToolRef>,
    } => "unknown-tool", "declare it under `tools` in its module, or remove the reference";
    /// A module's `calls` or a person's `tools` names a tool of a module whose manifest is invalid.
    #[error("cannot check tool {}: the manifest of {} is invalid", .0, .0.module)]
    InvalidModule(ToolRef) => "invalid-module", "fix that manifest; the permission is still granted";
    /// A called tool belongs to a module without nodes.
    #[error("{0} is not served: its module is not assigned to any node")]
    UnservedTool(ToolRef) => "unserved-tool", "assign its module to a node";
    /// A module is assigned to no node.
    #[error("{0} is not assigned to any node")]
    NoNodes(ModuleName) => "no-nodes", "add a node if the module should run";
    /// A consuming module has several nodes, and the assignment does not say whether they share events.
    #[error("each node of {0} handles its own copy of every event")]
    CopyPerNode(ModuleName) => "copy-per-node", "add `shared = true` to handle each event once (only on NATS), or `shared = false` to keep the copies";
    /// Two assignments use the same consumer.
    #[error("the consumer {consumer} already belongs to {owner}")]
    ConsumerTaken {
        /// The consumer.
        consumer: ConsumerName,
        /// The module of the earlier assignment.
        owner: ModuleName,
    } => "consumer-taken", "give one of the assignments another `consumer`";
    /// The consumer's name is reserved.
    #[error("the consumer name {0} is reserved")]
    ReservedConsumer(ConsumerName) => "reserved-consumer", "set `consumer` to another name";
    /// An assignment has both `consumer` and `shared = false`.
    #[error("the nodes of an assignment always share a named consumer")]
    UnsharedConsumer => "unshared-consumer", "remove `consumer` or `shared = false`";
    /// `start_from` is neither a keyword nor a time.
    #[error("not a start position")]
    StartFrom => "start-from", "write \"new\", \"oldest\" or a time such as \"2026-01-31T12:00:00Z\"";
    /// A pattern that no module's events match.
    #[error("no module emits an event that matches {0}")]
    UnmatchedPattern(EventPattern) => "unmatched-pattern", "add such an event to a module's `emits`, or remove the pattern";
    /// An event that no module's patterns match.
    #[error("no module consumes {0}")]
    UnconsumedEvent(EventName) => "unconsumed-event",
        "add it to a module's `consumes` if it should be handled";
    /// A `for` names a module that would not receive one of its events.
    #[error("a bridge takes a queue for {successor}, which does not consume {event}")]
    UnreceivedEvent {
        /// The module that inherits the queue.
        successor: ModuleName,
        /// The event's full name.
        event: String,
    } => "unreceived-event",
        "correct `for`, or assign that module to a node with the event in its `consumes`";
    /// A bridge's manifest has a `for` that its assignment lacks.
    #[error("the assignment of {module} does not say for which modules its bridge takes queues")]
    MissingSuccessors {
        /// The bridge's module.
        module: ModuleName,
        /// The key that the assignment needs, as TOML.
        line: String,
    } => "missing-for";
    /// A requirement that no module meets.
    #[error("{} {provision}", missing_provider(from.as_ref()))]
    MissingProvider {
        /// The provision name.
        provision: ProvisionName,
        /// The provider, if specified. Required when several modules offer the provision.
        from: Option<ModuleName>,
        /// A similar existing name.
        suggestion: Option<ProvisionName>,
    } => "missing-provider", "add it to a module's `provides`, or remove the requirement";
    /// Several modules meet a requirement that has no `from`.
    #[error("several modules provide {provision}: {modules}")]
    AmbiguousProvider {
        /// The provision name.
        provision: ProvisionName,
        /// The providers, separated by commas.
        modules: String,
    } => "ambiguous-provider", "select one with `from`";
    /// A seat is claimed by a second module or on a second node.
    #[error("seat {seat} is also claimed by {holder} at {earlier}")]
    SeatTaken {
        /// The seat.
        seat: SeatName,
        /// The other claimant, such as `nats on n1`.
        holder: String,
        /// The location of the other claim, as `file:line:column`.
        earlier: String,
    } => "seat-taken", "a seat has one holder per mesh; remove one of the claims";
    /// An invalid realm path.
    #[error("{}: {error}", quoted(found))]
    MxPath {
        /// The rejected text.
        found: String,
        /// The underlying error.
        error: PathError,
    } => "bad-path", "write it as `stock.accepts.count` or `stock.emits.gone`";
    /// A path names an event (`emits`) where a command (`accepts`) is expected, or the reverse.
    #[error("{} is not an `{expected}` path", quoted(found))]
    Plane {
        /// The rejected text.
        found: String,
        /// The expected plane.
        expected: Plane,
    } => "wrong-plane", "commands are `….accepts.…`, events `….emits.…`";
    /// A component uses a path reserved for gateways.
    #[error("{} is reserved for gateways", quoted(.0))]
    ReservedPath(String) => "reserved-path", "rename the component";
    /// An invalid mailbox shard.
    #[error("{} is not two lowercase hexadecimal digits", quoted(.0))]
    Shard(String) => "bad-shard", "write it as `00`";
    /// A list has too many entries.
    #[error("too many entries, at most {0} are allowed")]
    TooMany(usize) => "too-many", "move the extra entries to a mesh on another server";
    /// Two entries produce the same broker user.
    #[error("user {user} is already defined by {earlier}")]
    DuplicateUser {
        /// The user name.
        user: String,
        /// The path of the earlier field.
        earlier: String,
    } => "duplicate-user", "rename one of them";
    /// A module claims an unknown seat. This is a warning.
    #[error("unknown seat {seat}")]
    UnknownSeat {
        /// The seat.
        seat: SeatName,
        /// A similar existing name.
        suggestion: Option<SeatName>,
    } => "unknown-seat", "remove the claim; the only seat is `mesh-broker`";
    /// A manifest names an SDK that is neither built in nor listed in the mesh file.
    #[error("unknown SDK {sdk}")]
    UnknownSdk {
        /// The SDK.
        sdk: SdkName,
        /// A similar existing name.
        suggestion: Option<SdkName>,
    } => "unknown-sdk", "add the entry that `mesh conformance run` prints to `sdks` in the mesh file";
    /// A module uses a capability that its SDK has not passed.
    #[error("module {module} uses the capability `{capability}`, which SDK {sdk} has not passed")]
    MissingCapability {
        /// The module.
        module: ModuleName,
        /// The module's SDK.
        sdk: SdkName,
        /// The capability.
        capability: SdkCapability,
    } => "missing-capability",
        "use another SDK, or pass `mesh conformance run` and update `sdks` in the mesh file";
}

/// Quotes, escapes and truncates untrusted text for a message.
fn quoted(found: &str) -> String {
    const MAX_CHARS: usize = 72;
    match found.char_indices().nth(MAX_CHARS) {
        None => format!("{found:?}"),
        Some((end, _)) => format!("{:?}…", &found[..end]),
    }
}

/// Formats a duration as it is written in a file, such as `10ms`, `1m 30s` or `90d`.
fn duration(duration: Duration) -> String {
    const DAY_SECS: u64 = 24 * 60 * 60;
    match duration.as_secs() {
        secs if secs > 0 && secs % DAY_SECS == 0 => format!("{}d", secs / DAY_SECS),
        _ => format!("{:#}", SignedDuration::try_from(duration).unwrap_or(SignedDuration::MAX)),
    }
}

fn missing_provider(from: Option<&ModuleName>) -> String {
    match from {
        None => "no module provides".to_owned(),
        Some(from) => format!("{from} does not provide"),
    }
}

impl DiagnosticKind {
    /// Returns a suggestion for resolving the diagnostic.
    #[must_use]
    pub fn hint(&self) -> Cow<'static, str> {
        let hint =
            match self {
                Self::UnknownKey { is_top_level: true, .. } => {
                    "it is a top-level key; move it above the first table"
                }
                Self::UnknownKey { key, known, .. } => return unknown_key_hint(key, known),
                Self::UnknownNode { suggestion: Some(suggestion), .. } => {
                    return did_you_mean(suggestion);
                }
                Self::UnknownModule { suggestion: Some(suggestion), .. } => {
                    return did_you_mean(suggestion);
                }
                Self::UnknownTool { suggestion: Some(suggestion), .. } => {
                    return did_you_mean(suggestion);
                }
                Self::MissingProvider { suggestion: Some(suggestion), .. } => {
                    return did_you_mean(suggestion);
                }
                Self::UnknownSeat { suggestion: Some(suggestion), .. } => {
                    return did_you_mean(suggestion);
                }
                Self::UnknownSdk { suggestion: Some(suggestion), .. } => {
                    return did_you_mean(suggestion);
                }
                Self::MissingSuccessors { line, .. } => return format!("give it `{line}`").into(),
                Self::MissingKey(key) => return format!("add `{key} = …`").into(),
                Self::WrongType { hint, .. } => return (*hint).into(),
                Self::Name { error, .. } => name_hint(error),
                Self::Pattern { error, .. } => pattern_hint(error),
                Self::ToolRef { error, .. } => match error {
                    ToolRefError::Module(error) | ToolRefError::Tool(error) => name_hint(error),
                    _ => "prefix the tool with its module, such as `mail.send`",
                },
                Self::Schema(error) => match error {
                    SchemaError::Json(_) => "write it like `{ type = \"object\" }`",
                    SchemaError::NotEmitted => "use a name from `emits`, in quotes if it has dots",
                    SchemaError::Invalid(_) => "correct the schema",
                    SchemaError::Date => "put it in quotes",
                    SchemaError::NotFinite => "use a finite number or a string",
                    SchemaError::NotAnObject => "set that type, or remove `type`",
                    SchemaError::Properties => {
                        "write it as `properties = { article = { type = \"string\" } }`"
                    }
                },
                Self::OneAccount => return format!(
                    "remove `isolation`, or add `accept_one_account = \"{ONE_ACCOUNT_SENTENCE}\"`"
                )
                .into(),
                _ => self.default_hint(),
            };
        hint.into()
    }
}

fn name_hint(error: &NameError) -> &'static str {
    match (error.kind, error.context) {
        (NameErrorKind::Reserved, _) => "choose another name",
        (NameErrorKind::TooLong { .. } | NameErrorKind::TooLongEscaped { .. }, _) => "shorten it",
        (_, "module name" | "node name" | "person name" | "seat name" | "SDK name") => {
            "use lowercase letters, digits and `-`, not starting with `-`"
        }
        (_, "event name") => "use tokens of letters, digits, `-` and `_`, joined by `.`",
        _ => "use letters, digits, `-` and `_`, starting with a letter or digit",
    }
}

fn pattern_hint(error: &PatternError) -> &'static str {
    match error {
        PatternError::OneToken => {
            "a pattern is <module>.<event>; for all events of a module write `mail.>`"
        }
        PatternError::HashNotLast { .. } => "use `*` for one token or a final `>` for the rest",
        PatternError::TooLong { .. } => "shorten it",
        PatternError::Token { error, .. } => name_hint(error),
        _ => "join tokens with `.`; `*` matches one token and a final `>` the rest",
    }
}

fn unknown_key_hint(key: &str, known: &[String]) -> Cow<'static, str> {
    match nearest(key, known) {
        Some(suggestion) => did_you_mean(suggestion),
        None if known.is_empty() => "remove it".into(),
        None => format!("remove it; the allowed keys are {}", known.join(", ")).into(),
    }
}

fn did_you_mean(suggestion: &impl Display) -> Cow<'static, str> {
    format!("did you mean `{suggestion}`?").into()
}

/// Whether diagnostics suggest similar names. Each suggestion takes a scan of the known names.
#[derive(Clone, Copy)]
pub(super) enum Suggestions {
    On,
    Off,
}

impl Suggestions {
    pub(super) fn similar_name<T: ToString>(
        self,
        found: &str,
        known: impl IntoIterator<Item = T>,
    ) -> Option<T> {
        match self {
            Self::On => similar_name(found, known),
            Self::Off => None,
        }
    }
}

/// Returns a name similar to `found`, ignoring short names and those that differ only in digits.
pub(super) fn similar_name<T: ToString>(
    found: &str,
    known: impl IntoIterator<Item = T>,
) -> Option<T> {
    let unnumbered = |name: &str| name.replace(|c: char| c.is_ascii_digit(), "");
    let found_unnumbered = unnumbered(found);
    let known = known.into_iter().filter(|known| {
        let known = known.to_string();
        known.len() >= 4 && unnumbered(&known) != found_unnumbered
    });
    nearest(found, known)
}

/// Returns the closest candidate that starts with `found` or is within a small edit distance.
fn nearest<T: ToString>(found: &str, known: impl IntoIterator<Item = T>) -> Option<T> {
    let candidates = known.into_iter().filter_map(|known| {
        let candidate = known.to_string();
        let distance = distance(found, &candidate);
        let is_prefix = found.len() >= 3 && candidate.starts_with(found);
        (is_prefix || distance <= candidate.len().div_ceil(3))
            .then_some((distance, candidate, known))
    });
    let best = candidates.min_by(|a, b| (a.0, &a.1).cmp(&(b.0, &b.1)));
    best.map(|(_, _, known)| known)
}

/// Returns the Levenshtein distance. `found` is truncated to about twice the length of `candidate`.
fn distance(found: &str, candidate: &str) -> usize {
    let candidate: Vec<char> = candidate.chars().collect();
    let mut row: Vec<usize> = (0..=candidate.len()).collect();
    for (index, c) in found.chars().take(2 * candidate.len() + 1).enumerate() {
        let mut diagonal = index;
        row[0] = index + 1;
        for (column, expected_char) in candidate.iter().enumerate() {
            let change = diagonal + usize::from(c != *expected_char);
            diagonal = row[column + 1];
            row[column + 1] = change.min(diagonal + 1).min(row[column] + 1);
        }
    }
    row[candidate.len()]
}
