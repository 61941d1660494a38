//! Validated names that are safe to use in subjects (protocol §1).
//!
//! Every constructor validates, including `FromStr`, `TryFrom` and `Deserialize`, so a name can
//! never inject a wildcard.
//!
//! ```
//! use mesh_core::name::{EventName, ModuleName};
//!
//! let module: ModuleName = "mail".parse()?;
//! let event: EventName = "letter.sent".parse()?;
//! assert_eq!(format!("mesh.events.{module}.{event}"), "mesh.events.mail.letter.sent");
//!
//! let error = "mail.>".parse::<ModuleName>().unwrap_err();
//! assert_eq!(error.to_string(), "module name: character '.' at offset 4 is not allowed");
//! # Ok::<(), mesh_core::name::NameError>(())
//! ```

#[cfg(test)]
mod tests;

use std::sync::Arc;

use crate::percent;
use crate::subject::MAX_SUBJECT_BYTES;
use crate::text::impl_text;

/// Module names that would collide with inbox prefixes, dead letters or AMQP names.
const RESERVED_MODULES: &[&str] = &[
    "person",
    "enrol",
    "host",
    "builder",
    "controller",
    "dead",
    "answer",
    "ack",
    "echo",
    "js",
    "replay",
    "events",
    "gateway",
];

/// Node names that would collide with control subjects or AMQP users and queues.
const RESERVED_NODES: &[&str] = &[
    "enrol",
    "built",
    "person",
    "host",
    "builder",
    "controller",
    "serve",
    "reply",
    "node",
    "mesh",
    "replay",
    "gateway",
];

/// A tool named `events` would collide with the module's AMQP event queue.
const RESERVED_TOOLS: &[&str] = &["events"];

fn unless_reserved(text: &str, reserved: &[&str]) -> Result<(), NameProblem> {
    if reserved.contains(&text) { Err(NameProblem::Reserved) } else { Ok(()) }
}

macro_rules! name_type {
    ($(#[$doc:meta])* $name:ident, $kind:literal, $check:expr) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Validates `text`.
            ///
            /// # Errors
            /// Returns [`NameError`] with the byte offset of the error.
            pub fn new(text: impl AsRef<str>) -> Result<Self, NameError> {
                let text = text.as_ref();
                let check: fn(&str) -> Result<(), NameProblem> = $check;
                match check(text) {
                    Ok(()) => Ok(Self(Arc::from(text))),
                    Err(problem) => Err(NameError { kind: $kind, problem }),
                }
            }

            /// Returns the text.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl std::borrow::Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl_text!($name, NameError);
    };
}

name_type!(
    /// A machine of the mesh: `[a-z0-9][a-z0-9-]{0,62}`, one subject token, not reserved.
    NodeName, "node name", |text| {
        label(text)?;
        unless_reserved(text, RESERVED_NODES)
    }
);

name_type!(
    /// A service of the mesh: `[a-z0-9][a-z0-9-]{0,62}`, one subject token, not reserved.
    ModuleName, "module name", |text| {
        label(text)?;
        unless_reserved(text, RESERVED_MODULES)
    }
);

name_type!(
    /// A person who may call tools: `[a-z0-9][a-z0-9-]{0,62}`.
    PersonName, "person name", label
);

name_type!(
    /// The name of a controller, gateway or in-process broker: like a node name, but none is
    /// reserved.
    InstanceName, "instance name", label
);

name_type!(
    /// The name of a resource that a module provides, with the grammar of a tool name.
    ProvisionName, "provision name", word
);

name_type!(
    /// A role held by exactly one instance, such as `mesh-broker`: like a node name, but none is
    /// reserved.
    SeatName, "seat name", label
);

name_type!(
    /// A tool of a module: `[A-Za-z0-9][A-Za-z0-9_-]{0,62}`, one subject token.
    ToolName, "tool name", |text| {
        word(text)?;
        unless_reserved(text, RESERVED_TOOLS)
    }
);

name_type!(
    /// A command from a node to the controller, with the grammar of a tool name.
    CommandName, "command name", word
);

name_type!(
    /// An event of a module: one or more tokens of the tool grammar joined by `.`, ≤ 200 bytes.
    EventName, "event name", words
);

name_type!(
    /// The id of an enrolment token: the grammar of a node, one subject token.
    TokenId, "token id", label
);

name_type!(
    /// A federation tenant: case-sensitive UTF-8 labels joined by `.`, without `/ * > # %`,
    /// whitespace or control characters. All of its topics must fit in 255 bytes (protocol §1, §8).
    RealmName, "realm name", check_realm
);

impl InstanceName {
    /// Returns the default instance name, `c1`.
    #[must_use]
    pub fn first() -> Self {
        Self(Arc::from("c1"))
    }
}

impl RealmName {
    /// Wraps text that is known to be valid.
    pub(crate) fn from_checked(text: &str) -> Self {
        debug_assert_eq!(check_realm(text), Ok(()), "{text}");
        Self(Arc::from(text))
    }
}

name_type!(
    /// A durable consumer: `<node>_<module>` for a module, or the name of the one consumer of a
    /// stream (`controller`, `builder`, a node's name). One subject token.
    ConsumerName, "consumer name", |text| one_or_two_labels(text, '_')
);

name_type!(
    /// A broker user, such as `mail.n1` or `controller-edge`: one or two labels, safe as a file
    /// name.
    UserName, "user name", |text| one_or_two_labels(text, '.')
);

fn one_or_two_labels(text: &str, between: char) -> Result<(), NameProblem> {
    let Some((first, second)) = text.split_once(between) else {
        return label(text);
    };
    label(first)?;
    label(second).map_err(|problem| shifted(problem, first.len() + 1))
}

impl TokenId {
    /// Creates the ID `<node>-<32 hexadecimal digits>`, truncating the node name to fit.
    #[must_use]
    pub fn from_random(node: &NodeName, random: u128) -> Self {
        Self(Arc::from(format!("{}-{random:032x}", Self::cut(node))))
    }

    /// Truncates a node name to leave space for the random suffix.
    fn cut(node: &NodeName) -> &str {
        let most = 63 - 33;
        &node.as_str()[..node.as_str().len().min(most)]
    }

    /// Returns `true` if the ID has the form that [`from_random`](Self::from_random) gives `node`.
    #[must_use]
    pub fn names(&self, node: &NodeName) -> bool {
        let random = self.0.strip_prefix(Self::cut(node)).and_then(|rest| rest.strip_prefix('-'));
        let is_random =
            |text: &str| text.len() >= 32 && text.bytes().all(|b| b.is_ascii_hexdigit());
        random.is_some_and(is_random)
    }
}

impl SeatName {
    /// The names of all seats.
    pub const KNOWN: &[&str] = &["mesh-broker"];

    /// Returns `mesh-broker`, the seat of the module that runs the bus.
    #[must_use]
    pub fn broker() -> Self {
        Self(Arc::from("mesh-broker"))
    }
}

impl ToolName {
    /// Wraps a literal that is known to be valid.
    pub(crate) fn fixed(name: &str) -> Self {
        debug_assert!(Self::new(name).is_ok(), "{name}");
        Self(Arc::from(name))
    }
}

impl ConsumerName {
    /// Returns the name of a module's event consumer, `<node>_<module>`.
    #[must_use]
    pub fn of_module(node: &NodeName, module: &ModuleName) -> Self {
        Self(Arc::from(format!("{node}_{module}")))
    }

    /// Wraps a literal that is known to be valid.
    pub(crate) fn fixed(name: &str) -> Self {
        debug_assert!(Self::new(name).is_ok(), "{name}");
        Self(Arc::from(name))
    }

    /// Returns the name of a node's declaration consumer.
    #[must_use]
    pub fn of_node(node: &NodeName) -> Self {
        Self(Arc::from(node.as_str()))
    }

    /// Returns the node and module if this is a module's consumer.
    #[must_use]
    pub fn module(&self) -> Option<(NodeName, ModuleName)> {
        let (node, module) = self.0.split_once('_')?;
        Some((NodeName::new(node).ok()?, ModuleName::new(module).ok()?))
    }
}

/// `[a-z0-9][a-z0-9-]{0,62}`: nodes, modules, people.
fn label(text: &str) -> Result<(), NameProblem> {
    token(text, |c, first| c.is_ascii_lowercase() || c.is_ascii_digit() || (!first && c == '-'))
}

/// `[A-Za-z0-9][A-Za-z0-9_-]{0,62}`: tools, commands, and the tokens of an event.
fn word(text: &str) -> Result<(), NameProblem> {
    token(text, |c, first| c.is_ascii_alphanumeric() || (!first && matches!(c, '-' | '_')))
}

/// One or more words joined by `.`, at most 200 bytes.
fn words(text: &str) -> Result<(), NameProblem> {
    const MAX: usize = 200;
    let mut start = 0;
    for part in text.split('.') {
        word(part).map_err(|problem| shifted(problem, start))?;
        start += part.len() + 1;
    }
    at_most(text, MAX)
}

/// Validates a realm name.
///
/// The length limits keep the internal reply topics and the escaped legacy mailbox within 255
/// bytes.
pub(crate) fn check_realm(text: &str) -> Result<(), NameProblem> {
    let mut label_start = 0;
    for (offset, found) in text.char_indices() {
        match found {
            '.' if offset == label_start => return Err(NameProblem::Empty { offset }),
            '.' => label_start = offset + 1,
            _ if found == '/' || is_forbidden(found) => {
                return Err(NameProblem::Character { found, offset });
            }
            _ => {}
        }
    }
    if label_start == text.len() {
        return Err(NameProblem::Empty { offset: label_start });
    }
    at_most(text, MAX_SUBJECT_BYTES - "mx/1//_reply.".len() - 32)?;
    let max = MAX_SUBJECT_BYTES - "public.ingress.".len();
    let found = percent::mxesc1_len(text);
    if found > max {
        let fits =
            |end: &usize| text.get(..*end).is_some_and(|part| percent::mxesc1_len(part) <= max);
        let offset = (0..text.len()).rfind(fits).unwrap_or(0);
        return Err(NameProblem::TooLongEscaped { max, found, offset });
    }
    Ok(())
}

/// Returns `true` if neither a realm nor a path may contain this character.
pub(crate) fn is_forbidden(c: char) -> bool {
    matches!(c, '*' | '>' | '#' | '%') || c.is_whitespace() || c.is_control()
}

fn token(text: &str, allowed: impl Fn(char, bool) -> bool) -> Result<(), NameProblem> {
    const MAX: usize = 63;
    if text.is_empty() {
        return Err(NameProblem::Empty { offset: 0 });
    }
    for (offset, found) in text.char_indices() {
        if !allowed(found, offset == 0) {
            return Err(NameProblem::Character { found, offset });
        }
    }
    at_most(text, MAX)
}

fn at_most(text: &str, max: usize) -> Result<(), NameProblem> {
    if text.len() > max {
        return Err(NameProblem::TooLong { max, found: text.len() });
    }
    Ok(())
}

fn shifted(problem: NameProblem, by: usize) -> NameProblem {
    match problem {
        NameProblem::Empty { offset } => NameProblem::Empty { offset: offset + by },
        NameProblem::Character { found, offset } => {
            NameProblem::Character { found, offset: offset + by }
        }
        other => other,
    }
}

/// Lowercases a name and replaces `_` with `-`. Names with the same result would collide in file
/// names, metrics and environment variables.
///
/// ```
/// assert_eq!(mesh_core::name::folded("Get_User"), mesh_core::name::folded("get-user"));
/// ```
#[must_use]
pub fn folded(name: &str) -> String {
    let fold = |c: char| if c == '_' { '-' } else { c.to_ascii_lowercase() };
    name.chars().map(fold).collect()
}

/// The error returned for an invalid name.
///
/// Never contains the input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{kind}: {problem}")]
#[non_exhaustive]
pub struct NameError {
    /// The kind of name, such as `"module name"`.
    pub kind: &'static str,
    /// The kind of error.
    pub problem: NameProblem,
}

/// The kinds of [`NameError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NameProblem {
    /// The name or one of its labels is empty.
    #[error("nothing at offset {offset}")]
    Empty {
        /// Byte offset of the empty part.
        offset: usize,
    },
    /// The text is too long.
    #[error("{found} bytes long, at most {max} are allowed")]
    TooLong {
        /// The limit in bytes.
        max: usize,
        /// The actual length in bytes.
        found: usize,
    },
    /// The name is too long after mxesc1 escaping.
    #[error(
        "{found} bytes long with the escapes that a topic needs, from offset {offset} on more \
         than {max}"
    )]
    TooLongEscaped {
        /// The limit for the escaped length.
        max: usize,
        /// The escaped length.
        found: usize,
        /// Byte offset of the first excess character in the unescaped text.
        offset: usize,
    },
    /// A character is not allowed at this position.
    #[error("character {found:?} at offset {offset} is not allowed")]
    Character {
        /// The character.
        found: char,
        /// The byte offset of the error.
        offset: usize,
    },
    /// The name is reserved.
    #[error("reserved by the mesh")]
    Reserved,
}

impl NameProblem {
    /// Returns the byte offset of the error. For a length error, this is the first excess byte.
    #[must_use]
    pub fn offset(&self) -> usize {
        match self {
            Self::Empty { offset }
            | Self::Character { offset, .. }
            | Self::TooLongEscaped { offset, .. } => *offset,
            Self::TooLong { max, .. } => *max,
            Self::Reserved => 0,
        }
    }
}
