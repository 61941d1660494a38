//! Diagnostics for manifests and mesh files.

use std::borrow::Cow;
use std::fmt::{self, Display};
use std::ops::{Deref, Range};
use std::sync::Arc;
use std::time::Duration;

use super::source::LineIndex;
use super::{
    EventPattern, MAX_FILE_BYTES, ONE_ACCOUNT_SENTENCE, PatternError, SchemaError, ToolRef,
    ToolRefError,
};
use crate::mx::{PathError, Plane};
use crate::name::{
    EventName, ModuleName, NameError, NameProblem, NodeName, ProvisionName, SeatName,
};
use crate::text::Printable;

/// An error or warning in a manifest or a mesh file.
///
/// Displayed as `file:line:column: error: field: message (hint)`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Problem {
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
    /// The kind of error.
    pub kind: ProblemKind,
}

/// A non-empty list of diagnostics in file order.
///
/// Displayed as one line each.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problems(pub(super) Vec<Problem>);

impl Problems {
    /// Appends the diagnostics of another file.
    #[must_use]
    pub fn and(mut self, others: Self) -> Self {
        self.0.extend(others.0);
        self
    }
}

impl Problem {
    /// Checks that a file of `found` bytes is within the size limit and that `bytes` are UTF-8.
    #[must_use]
    pub fn of_bytes(file: &str, bytes: &[u8], found: usize) -> Option<Self> {
        let (offset, kind) = if found > MAX_FILE_BYTES {
            (0, ProblemKind::TooLarge(found))
        } else {
            let offset = std::str::from_utf8(bytes).err()?.valid_up_to();
            (offset, ProblemKind::NotUtf8 { offset })
        };
        Some(LineIndex::new(&bytes[..offset]).locate(offset..offset).error(file, "", kind))
    }
}

impl From<Problem> for Problems {
    fn from(problem: Problem) -> Self {
        Self(vec![problem])
    }
}

impl Deref for Problems {
    type Target = [Problem];
    fn deref(&self) -> &[Problem] {
        &self.0
    }
}

impl IntoIterator for Problems {
    type Item = Problem;
    type IntoIter = std::vec::IntoIter<Problem>;
    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl Display for Problems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, problem) in self.0.iter().enumerate() {
            if index > 0 {
                f.write_str("\n")?;
            }
            problem.fmt(f)?;
        }
        Ok(())
    }
}

impl std::error::Error for Problems {}

/// The severity of a [`Problem`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The mesh is invalid.
    Error,
    /// The mesh is valid, but probably not as intended.
    Warning,
}

impl Display for Problem {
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

impl std::error::Error for Problem {}

/// Defines [`ProblemKind`] from rows of the form `Variant => code, default hint;`.
macro_rules! problem_kinds {
    ($(#[$attribute:meta])* pub enum ProblemKind; $(
        $(#[$meta:meta])*
        $name:ident $(($($tuple:tt)*))? $({$($fields:tt)*})? => $code:literal $(, $hint:literal)?;
    )*) => {
        $(#[$attribute])*
        pub enum ProblemKind {
            $($(#[$meta])* $name $(($($tuple)*))? $({$($fields)*})?,)*
        }

        impl ProblemKind {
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

problem_kinds! {
    /// The kinds of error and warning in a manifest or a mesh file.
    #[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
    #[non_exhaustive]
    pub enum ProblemKind;

    /// More than [`MAX_FILE_BYTES`].
    #[error("{0} bytes long, at most {max} are allowed", max = MAX_FILE_BYTES)]
    TooLarge(usize) => "too-large",
        "is it the file that is meant? Split what is larger into modules";
    /// A TOML syntax error, with the parser's message.
    #[error("not TOML: {0}")]
    Syntax(String) => "not-toml",
        "TOML has lines like `name = \"mail\"` and `emits = [\"sent\", \"lost\"]`";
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
    } => "unknown-key";
    /// A required key is missing.
    #[error("the key {} is missing", quoted(.0))]
    MissingKey(String) => "missing-key";
    /// A value has the wrong TOML type.
    #[error("invalid type: {found}, expected {expected}")]
    WrongType {
        /// A description of the value.
        found: String,
        /// The expected type.
        expected: &'static str,
    } => "wrong-type";
    /// A name is invalid.
    #[error("{} {}: {}", error.kind, quoted(found), error.problem)]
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
    #[error("{} is not a duration from {least:?} to {most:?}", quoted(found))]
    Span {
        /// The rejected text.
        found: String,
        /// The minimum.
        least: Duration,
        /// The maximum.
        most: Duration,
    } => "bad-duration", "write it as `30s` or `1m 30s`";
    /// A number is out of range.
    #[error("{found} is not a number from {least} to {most}")]
    Number {
        /// The number found.
        found: i64,
        /// The minimum.
        least: i64,
        /// The maximum.
        most: i64,
    } => "bad-number", "write a number within these";
    /// A value is not one of the allowed choices.
    #[error("{} is none of {}", quoted(found), choices.join(", "))]
    Choice {
        /// The rejected text.
        found: String,
        /// The allowed values.
        choices: Vec<&'static str>,
    } => "bad-choice", "write one of these";
    /// An invalid socket address.
    #[error("{} is not an IP address with a port", quoted(.0))]
    Address(String) => "bad-address", "write it as `10.0.0.1:4222` or `[::1]:4222`";
    /// The unauthenticated monitoring endpoint is not on loopback.
    #[error("{} is not on loopback", quoted(.0))]
    NotLoopback(String) => "not-loopback",
        "use `127.0.0.1` or `[::1]`: it tells anybody who is connected";
    /// Two listeners on one port.
    #[error("`listen` has the port {0} already")]
    SamePort(u16) => "same-port", "give each a port of its own";
    /// An invalid account prefix.
    #[error("{} can't begin an account's name", quoted(.0))]
    AccountPrefix(String) => "bad-account-prefix",
        "capital letters, digits and `_`, the first a letter, 32 at most";
    /// An invalid [`ConfigText`](super::ConfigText).
    #[error("{} is too long, or has a control character", quoted(.0))]
    NotConfigurable(String) => "not-configurable", "write it on one line, in 1024 bytes at most";
    /// The one-account layout lacks its exact acknowledgement sentence.
    #[error("one account is not safe: {}", ONE_ACCOUNT_SENTENCE)]
    OneAccount => "one-account";
    /// A key has no effect.
    #[error("it counts only with {unless}")]
    Idle {
        /// The setting that the key requires.
        unless: &'static str,
    } => "idle", "leave it out, or write that too";
    /// A value is empty.
    #[error("it is empty")]
    Empty => "empty", "write something, or leave the key out if it may be";
    /// Two names differ only in case, `-` and `_`, and would collide in file names or metrics.
    #[error(
        "{} and {}, of {earlier} on line {line}, differ only in capitals, `-` and `_`",
        quoted(value),
        quoted(other)
    )]
    Folds {
        /// The name.
        value: String,
        /// The conflicting name.
        other: String,
        /// The path of the conflicting field.
        earlier: String,
        /// The line of the conflicting field.
        line: usize,
    } => "folds", "name one of them otherwise";
    /// A value repeats an earlier field.
    #[error("{} is given already by {earlier}", quoted(value))]
    Duplicate {
        /// The repeated value.
        value: String,
        /// The path of the earlier field.
        earlier: String,
    } => "duplicate", "leave one of them out, or name it otherwise";
    /// A derived subject, such as an event's replay subject, would be too long.
    #[error("its subject would be {0} bytes long, at most {max} are allowed", max = crate::subject::MAX_SUBJECT_BYTES)]
    SubjectTooLong(usize) => "subject-too-long", "shorten the name";
    /// A tool name is reserved for the controller.
    #[error("only the controller calls a tool named {0}")]
    ControllersTool(String) => "controllers-tool", "`provides` and `requires` are enough";
    /// A module calls its own tool.
    #[error("{0} is the module's own tool")]
    OwnTool(ToolRef) => "own-tool", "leave it out: a module runs its own code without the mesh";
    /// A manifest that could not be read.
    #[error("can't read {file}: {why}")]
    Unreadable {
        /// The file name.
        file: String,
        /// The I/O error message.
        why: String,
    } => "unreadable-manifest", "`manifest` is a path relative to the mesh file";
    /// A person with both or neither of `administrator = true` and `tools`.
    #[error("either `administrator = true` or `tools` is wanted")]
    Access => "access", "give one of the two";
    /// An assignment names an unknown node.
    #[error("no node is named {node}")]
    UnknownNode {
        /// The name.
        node: NodeName,
        /// A similar existing name.
        near: Option<NodeName>,
    } => "unknown-node", "list it under `nodes`";
    /// An assignment names a module without a manifest.
    #[error("no manifest has the name {module}")]
    UnknownModule {
        /// The name.
        module: ModuleName,
        /// A similar existing name.
        near: Option<ModuleName>,
    } => "unknown-module", "`module` must equal `name` in the manifest";
    /// A manifest has no assignment.
    #[error("the mesh file has no module {0}")]
    UnassignedManifest(ModuleName) => "unassigned-manifest",
        "add it to `assignments`; `nodes = []` runs it nowhere";
    /// Two manifests have the same name.
    #[error("{earlier} has the name {module} already")]
    ModuleTwice {
        /// The name.
        module: ModuleName,
        /// The file of the first manifest.
        earlier: Arc<str>,
    } => "module-twice", "give one of them another name";
    /// A call or grant names an unknown tool.
    #[error("no module has the tool {tool}")]
    UnknownTool {
        /// The tool.
        tool: ToolRef,
        /// A similar existing name.
        near: Option<ToolRef>,
    } => "unknown-tool", "let its module list it under `tools`, or leave it out";
    /// A call or grant names a module whose manifest is invalid.
    #[error("the manifest of {}, whose tool {} would be, is refused", .0.module, .0)]
    RefusedModule(ToolRef) => "refused-module", "mend that manifest; the call stays granted";
    /// A called tool belongs to a module without nodes.
    #[error("nobody serves {0}: its module is assigned to no node")]
    NobodyServes(ToolRef) => "nobody-serves", "assign its module to a node";
    /// A module is assigned to no node.
    #[error("{0} is assigned to no node")]
    Nowhere(ModuleName) => "runs-nowhere", "list nodes that run it, if it is meant to run";
    /// A pattern that no module's events match.
    #[error("no module emits an event like {0}")]
    NobodyEmits(EventPattern) => "nobody-emits", "let a module emit one, or leave the pattern out";
    /// An event that no module's patterns match.
    #[error("no module consumes {0}")]
    NobodyConsumes(EventName) => "nobody-consumes",
        "let a module consume it, if somebody should get it";
    /// A requirement that no module meets.
    #[error("{} {provision}", provider(from.as_ref()))]
    NobodyProvides {
        /// The provision name.
        provision: ProvisionName,
        /// The provider, if specified. Required when several modules offer the provision.
        from: Option<ModuleName>,
        /// A similar existing name.
        near: Option<ProvisionName>,
    } => "nobody-provides", "let a module list it under `provides`, or leave it out";
    /// Several modules meet a requirement that has no `from`.
    #[error("several modules provide {provision}: {modules}")]
    SeveralProvide {
        /// The provision name.
        provision: ProvisionName,
        /// The providers, separated by commas.
        modules: String,
    } => "several-provide", "say which with `from`";
    /// A seat is claimed by a second module or on a second node.
    #[error("the seat {seat} is {by}'s already, by {earlier}")]
    SeatTaken {
        /// The seat.
        seat: SeatName,
        /// The current holder, such as `nats on n1`.
        by: String,
        /// The location of the first claim, as `file:line:column`.
        earlier: String,
    } => "seat-taken", "a seat has one holder in a mesh: leave one of the two out";
    /// An invalid realm path.
    #[error("{}: {error}", quoted(found))]
    MxPath {
        /// The rejected text.
        found: String,
        /// The underlying error.
        error: PathError,
    } => "bad-path", "write it as `stock.accepts.count` or `stock.emits.gone`";
    /// A path has the wrong plane.
    #[error("{} is not one that a component {wanted}", quoted(found))]
    Plane {
        /// The rejected text.
        found: String,
        /// The expected plane.
        wanted: Plane,
    } => "other-plane", "commands are `….accepts.…`, events `….emits.…`";
    /// A component uses a path reserved for gateways.
    #[error("{} is what gateways serve themselves", quoted(.0))]
    GatewaysPath(String) => "gateways-path", "name the component otherwise";
    /// An invalid mailbox shard.
    #[error("{} is not two hexadecimal digits in small letters", quoted(.0))]
    Shard(String) => "bad-shard", "write it as `00`";
    /// A list has too many entries.
    #[error("at most {0} are possible")]
    TooMany(usize) => "too-many", "give the others a server of their own";
    /// An invalid controller key.
    #[error("it is not the controller's key: 32 bytes of Ed25519 in base64url")]
    Key => "bad-key", "43 letters, digits, `-` and `_`: the public key, which is no secret";
    /// A token ID is guessable or names another node.
    #[error("a token of {node} begins with its name, and ends with 32 or more hexadecimal digits")]
    Token {
        /// The node.
        node: NodeName,
    } => "bad-token", "write it as `n3-` and what `openssl rand -hex 16` prints, for the node n3";
    /// Two entries produce the same broker user.
    #[error("{user} would be a user twice: {earlier} has it already")]
    UserTwice {
        /// The user name.
        user: String,
        /// The path of the earlier field.
        earlier: String,
    } => "user-twice", "name one of them otherwise";
    /// A module claims an unknown seat. This is a warning.
    #[error("no mesh has a seat {seat}")]
    UnknownSeat {
        /// The seat.
        seat: SeatName,
        /// A similar existing name.
        near: Option<SeatName>,
    } => "unknown-seat", "leave it out; the seat of a bus is `mesh-broker`";
}

/// Quotes, escapes and truncates untrusted text for a message.
fn quoted(found: &str) -> String {
    const MOST: usize = 72;
    match found.char_indices().nth(MOST) {
        None => format!("{found:?}"),
        Some((end, _)) => format!("{:?}…", &found[..end]),
    }
}

fn provider(from: Option<&ModuleName>) -> String {
    match from {
        None => "no module provides".to_owned(),
        Some(from) => format!("{from} doesn't provide"),
    }
}

impl ProblemKind {
    /// Returns a suggestion for fixing the problem.
    #[must_use]
    pub fn hint(&self) -> Cow<'static, str> {
        let hint = match self {
            Self::UnknownKey { key, known } => return unknown_key_hint(key, known),
            Self::UnknownNode { near: Some(near), .. } => return did_you_mean(near),
            Self::UnknownModule { near: Some(near), .. } => return did_you_mean(near),
            Self::UnknownTool { near: Some(near), .. } => return did_you_mean(near),
            Self::NobodyProvides { near: Some(near), .. } => return did_you_mean(near),
            Self::UnknownSeat { near: Some(near), .. } => return did_you_mean(near),
            Self::MissingKey(key) => return format!("add `{key} = …`").into(),
            Self::WrongType { expected, .. } => type_hint(expected),
            Self::Name { error, .. } => name_hint(error),
            Self::Pattern { error, .. } => pattern_hint(error),
            Self::ToolRef { error, .. } => match error {
                ToolRefError::NoDot => "write the tool's module before it, such as `mail.send`",
                ToolRefError::Module(error) | ToolRefError::Tool(error) => name_hint(error),
            },
            Self::Schema(error) => match error {
                SchemaError::Date => "put it in quotes",
                SchemaError::NotFinite => "write a number with digits, or a text in quotes",
                SchemaError::NotAnObject => "write that, or leave `type` out",
                SchemaError::Properties => {
                    "write it as `properties = { article = { type = \"string\" } }`"
                }
            },
            Self::OneAccount => return format!(
                "leave `isolation` out, or write `accept_one_account = \"{ONE_ACCOUNT_SENTENCE}\"`"
            )
            .into(),
            _ => self.default_hint(),
        };
        hint.into()
    }
}

fn name_hint(error: &NameError) -> &'static str {
    match (error.problem, error.kind) {
        (NameProblem::Reserved, _) => "choose another",
        (NameProblem::TooLong { .. } | NameProblem::TooLongEscaped { .. }, _) => "shorten it",
        (_, "module name" | "node name" | "person name" | "seat name") => {
            "small letters, digits and `-`, and no `-` first"
        }
        (_, "event name") => "words joined by `.`, each of letters, digits, `-` and `_`",
        _ => "letters, digits, `-` and `_`, the first a letter or a digit",
    }
}

fn pattern_hint(error: &PatternError) -> &'static str {
    match error {
        PatternError::OneToken => {
            "a pattern is <module>.<event>; for all events of a module write `mail.>`"
        }
        PatternError::HashNotLast { .. } => {
            "`#` is AMQP's; write `*` for one word or a last `>` for the rest"
        }
        PatternError::TooLong { .. } => "shorten it",
        PatternError::Token { error, .. } => name_hint(error),
        PatternError::Filter(_) => "words joined by `.`; `*` is one word and a last `>` the rest",
    }
}

fn type_hint(expected: &str) -> &'static str {
    match expected {
        "a string" => "put it in quotes",
        "a sequence" => "put it in brackets: a list",
        "a boolean" => "write `true` or `false`, without quotes",
        "an integer" => "write a number, without quotes",
        _ => "write a table: `[…]` on a line of its own, or `{ key = … }`",
    }
}

fn unknown_key_hint(key: &str, known: &[String]) -> Cow<'static, str> {
    match nearest(key, known) {
        Some(near) => did_you_mean(near),
        None if known.is_empty() => "leave it out".into(),
        None => format!("leave it out; there may be {}", known.join(", ")).into(),
    }
}

fn did_you_mean(near: &impl Display) -> Cow<'static, str> {
    format!("did you mean `{near}`?").into()
}

/// Returns a name similar to `found`, ignoring short names and those that differ only in digits.
pub(super) fn near_name<T: ToString>(found: &str, known: impl IntoIterator<Item = T>) -> Option<T> {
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
    let near = known.into_iter().filter_map(|known| {
        let right = known.to_string();
        let distance = distance(found, &right);
        let begun = found.len() >= 3 && right.starts_with(found);
        (begun || distance <= right.len().div_ceil(3)).then_some((distance, right, known))
    });
    let near = near.min_by(|a, b| (a.0, &a.1).cmp(&(b.0, &b.1)));
    near.map(|(_, _, known)| known)
}

/// Returns the Levenshtein distance. `found` is truncated to about twice the length of `right`.
fn distance(found: &str, right: &str) -> usize {
    let right: Vec<char> = right.chars().collect();
    let mut row: Vec<usize> = (0..=right.len()).collect();
    for (index, c) in found.chars().take(2 * right.len() + 1).enumerate() {
        let mut diagonal = index;
        row[0] = index + 1;
        for (at, expected) in right.iter().enumerate() {
            let change = diagonal + usize::from(c != *expected);
            diagonal = row[at + 1];
            row[at + 1] = change.min(diagonal + 1).min(row[at] + 1);
        }
    }
    row[right.len()]
}
