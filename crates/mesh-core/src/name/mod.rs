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

use std::borrow::Borrow;
use std::sync::Arc;

use crate::percent;
use crate::subject::MAX_SUBJECT_BYTES;
use crate::text::impl_text;

/// Module names that would collide with inbox prefixes, users, dead letters or AMQP names.
const RESERVED_MODULES: &[&str] = &[
    "person",
    "enrol",
    "host",
    "builder",
    "controller",
    "dead",
    "reply",
    "ack",
    "echo",
    "js",
    "replay",
    "events",
    "gateway",
    "gateway-state",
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

fn check_not_reserved(text: &str, reserved: &[&str]) -> Result<(), NameErrorKind> {
    if reserved.contains(&text) { Err(NameErrorKind::Reserved) } else { Ok(()) }
}

macro_rules! name_type {
    ($(#[$doc:meta])* $name:ident, $context:literal, $check:expr) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Arc<str>);

        impl From<$name> for Arc<str> {
            fn from(name: $name) -> Self {
                name.0
            }
        }

        impl $name {
            /// Validates `text`.
            ///
            /// # Errors
            /// Returns [`NameError`] with the byte offset of the error.
            pub fn new(text: impl AsRef<str>) -> Result<Self, NameError> {
                let text = text.as_ref();
                let check: fn(&str) -> Result<(), NameErrorKind> = $check;
                match check(text) {
                    Ok(()) => Ok(Self(Arc::from(text))),
                    Err(kind) => Err(NameError { context: $context, kind }),
                }
            }

            /// Returns the text.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl_text!($name, NameError);
    };
}

name_type!(
    /// A machine of the mesh: `[a-z0-9][a-z0-9-]{0,62}`, one subject token, not reserved.
    NodeName,
    "node name",
    |text| {
        check_label(text)?;
        check_not_reserved(text, RESERVED_NODES)
    }
);

name_type!(
    /// A service of the mesh: `[a-z0-9][a-z0-9-]{0,62}`, one subject token, not reserved.
    ModuleName,
    "module name",
    |text| {
        check_label(text)?;
        check_not_reserved(text, RESERVED_MODULES)
    }
);

name_type!(
    /// A person who may call tools: `[a-z0-9][a-z0-9-]{0,62}`.
    PersonName,
    "person name",
    check_label
);

name_type!(
    /// The name of a controller, gateway or in-process broker. It has the grammar of a node name,
    /// but no names are reserved.
    InstanceName,
    "instance name",
    check_label
);

name_type!(
    /// The name of a resource that a module provides, with the grammar of a tool name.
    ProvisionName,
    "provision name",
    check_word
);

name_type!(
    /// A role held by exactly one module instance, such as `mesh-broker`. It has the grammar of a
    /// node name, but no names are reserved.
    SeatName,
    "seat name",
    check_label
);

name_type!(
    /// An implementation of the protocol, such as `mesh-py`: `[a-z0-9][a-z0-9-]{0,62}`.
    SdkName,
    "SDK name",
    check_label
);

name_type!(
    /// A tool of a module: `[A-Za-z0-9][A-Za-z0-9_-]{0,62}`, one subject token.
    ToolName,
    "tool name",
    |text| {
        check_word(text)?;
        check_not_reserved(text, RESERVED_TOOLS)
    }
);

name_type!(
    /// A command from a node to the controller, with the grammar of a tool name.
    CommandName,
    "command name",
    check_word
);

name_type!(
    /// An event of a module: one or more tokens of the tool grammar joined by `.`, at most 200
    /// bytes.
    EventName,
    "event name",
    check_words
);

name_type!(
    /// The ID of an enrolment token: one subject token with the grammar of a node name.
    TokenId,
    "token id",
    check_label
);

name_type!(
    /// A federation tenant: case-sensitive UTF-8 labels joined by `.`, without `/ * > # %`,
    /// whitespace or control characters. All of its topics must fit in 255 bytes (protocol §1, §8).
    RealmName,
    "realm name",
    check_realm
);

impl InstanceName {
    /// Returns the default instance name, `c1`.
    #[must_use]
    pub fn default_name() -> Self {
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
    /// The name of a durable consumer: `<node>_<module>` or the assignment's `consumer` for a
    /// module's events, the node name for a node's declarations, or `controller` or `builder`. One
    /// subject token.
    ConsumerName,
    "consumer name",
    |text| check_one_or_two_labels(text, '_')
);

name_type!(
    /// A broker user, such as `mail.n1` or `controller-edge`: one or two labels, safe as a file
    /// name.
    UserName,
    "user name",
    |text| check_one_or_two_labels(text, '.')
);

fn check_one_or_two_labels(text: &str, separator: char) -> Result<(), NameErrorKind> {
    let Some((first, second)) = text.split_once(separator) else {
        return check_label(text);
    };
    check_label(first)?;
    check_label(second).map_err(|kind| shift_offset(kind, first.len() + 1))
}

impl TokenId {
    /// Creates the ID `<node>-<32 hexadecimal digits>`, truncating the node name to fit.
    #[must_use]
    pub fn from_random(node: &NodeName, random: u128) -> Self {
        Self(Arc::from(format!("{}-{random:032x}", Self::node_prefix(node))))
    }

    /// Truncates a node name to leave space for the random suffix.
    fn node_prefix(node: &NodeName) -> &str {
        let max_len = 63 - 33;
        &node.as_str()[..node.as_str().len().min(max_len)]
    }

    /// Returns `true` if the ID has the form that [`from_random`](Self::from_random) produces for
    /// `node`.
    #[must_use]
    pub fn is_for_node(&self, node: &NodeName) -> bool {
        let random =
            self.0.strip_prefix(Self::node_prefix(node)).and_then(|rest| rest.strip_prefix('-'));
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

impl ModuleName {
    /// Removes this module's name from a full name, such as `shop.order.placed`.
    #[must_use]
    pub fn strip_from<'a>(&self, name: &'a str) -> Option<&'a str> {
        name.strip_prefix(self.as_str())?.strip_prefix('.')
    }

    /// Finds `name` among the `declared` events or tools of this module. It may start with the
    /// module's name, but an exact match takes precedence.
    #[must_use]
    pub fn find_own<'a, T: Borrow<str>>(&self, name: &str, declared: &'a [T]) -> Option<&'a T> {
        let find = |name: &str| declared.iter().find(|it| (*it).borrow() == name);
        find(name).or_else(|| find(self.strip_from(name)?))
    }

    /// Wraps a literal that is known to be valid.
    pub(crate) fn from_checked(name: &str) -> Self {
        debug_assert!(Self::new(name).is_ok(), "{name}");
        Self(Arc::from(name))
    }
}

impl ToolName {
    /// Wraps a literal that is known to be valid.
    pub(crate) fn from_checked(name: &str) -> Self {
        debug_assert!(Self::new(name).is_ok(), "{name}");
        Self(Arc::from(name))
    }
}

impl NodeName {
    /// Returns `standalone`, the node of every module that connects by URL.
    #[must_use]
    pub fn standalone() -> Self {
        Self("standalone".into())
    }
}

impl InstanceName {
    /// Returns `standalone`, the name under which such a module does the controller's work.
    #[must_use]
    pub fn standalone() -> Self {
        Self("standalone".into())
    }
}

impl ConsumerName {
    /// Returns the name of a module's event consumer, `<node>_<module>`.
    #[must_use]
    pub fn for_module(node: &NodeName, module: &ModuleName) -> Self {
        Self(Arc::from(format!("{node}_{module}")))
    }

    /// Wraps a literal that is known to be valid.
    pub(crate) fn from_checked(name: &str) -> Self {
        debug_assert!(Self::new(name).is_ok(), "{name}");
        Self(Arc::from(name))
    }

    /// Returns the name of a node's declaration consumer.
    #[must_use]
    pub fn for_node(node: &NodeName) -> Self {
        Self(Arc::from(node.as_str()))
    }

    /// Returns the node and module if this is a module's consumer.
    #[must_use]
    pub fn module(&self) -> Option<(NodeName, ModuleName)> {
        let (node, module) = self.0.split_once('_')?;
        Some((NodeName::new(node).ok()?, ModuleName::new(module).ok()?))
    }

    /// Returns the name that commands and logs show: `n1.shop` for a module's consumer on one node,
    /// and the name on the broker for any other.
    #[must_use]
    pub fn display_name(&self) -> String {
        self.module().map_or_else(|| self.to_string(), |(node, module)| format!("{node}.{module}"))
    }
}

/// Validates `[a-z0-9][a-z0-9-]{0,62}`, the grammar of node, module and person names.
fn check_label(text: &str) -> Result<(), NameErrorKind> {
    check_token(text, |c, first| {
        c.is_ascii_lowercase() || c.is_ascii_digit() || (!first && c == '-')
    })
}

/// Validates `[A-Za-z0-9][A-Za-z0-9_-]{0,62}`, the grammar of tools, commands and event tokens.
fn check_word(text: &str) -> Result<(), NameErrorKind> {
    check_token(text, |c, first| c.is_ascii_alphanumeric() || (!first && matches!(c, '-' | '_')))
}

/// Validates one or more words joined by `.`, at most 200 bytes in total.
fn check_words(text: &str) -> Result<(), NameErrorKind> {
    const MAX: usize = 200;
    let mut start = 0;
    for part in text.split('.') {
        check_word(part).map_err(|kind| shift_offset(kind, start))?;
        start += part.len() + 1;
    }
    check_length(text, MAX)
}

/// Validates a realm name.
///
/// The length limits keep the internal reply topics and the escaped legacy mailbox within 255
/// bytes.
pub(crate) fn check_realm(text: &str) -> Result<(), NameErrorKind> {
    let mut label_start = 0;
    for (offset, found) in text.char_indices() {
        match found {
            '.' if offset == label_start => return Err(NameErrorKind::Empty { offset }),
            '.' => label_start = offset + 1,
            _ if found == '/' || is_forbidden(found) => {
                return Err(NameErrorKind::Character { found, offset });
            }
            _ => {}
        }
    }
    if label_start == text.len() {
        return Err(NameErrorKind::Empty { offset: label_start });
    }
    check_length(text, MAX_SUBJECT_BYTES - "mx/1//_reply.".len() - 32)?;
    let max = MAX_SUBJECT_BYTES - "public.ingress.".len();
    let found = percent::mxesc1_len(text);
    if found > max {
        let fits =
            |end: &usize| text.get(..*end).is_some_and(|part| percent::mxesc1_len(part) <= max);
        let offset = (0..text.len()).rfind(fits).unwrap_or(0);
        return Err(NameErrorKind::TooLongEscaped { max, found, offset });
    }
    Ok(())
}

/// Returns `true` if neither a realm nor a path may contain this character.
pub(crate) fn is_forbidden(c: char) -> bool {
    matches!(c, '*' | '>' | '#' | '%') || c.is_whitespace() || c.is_control()
}

fn check_token(text: &str, allowed: impl Fn(char, bool) -> bool) -> Result<(), NameErrorKind> {
    const MAX: usize = 63;
    if text.is_empty() {
        return Err(NameErrorKind::Empty { offset: 0 });
    }
    for (offset, found) in text.char_indices() {
        if !allowed(found, offset == 0) {
            return Err(NameErrorKind::Character { found, offset });
        }
    }
    check_length(text, MAX)
}

fn check_length(text: &str, max: usize) -> Result<(), NameErrorKind> {
    if text.len() > max {
        return Err(NameErrorKind::TooLong { max, found: text.len() });
    }
    Ok(())
}

fn shift_offset(kind: NameErrorKind, distance: usize) -> NameErrorKind {
    match kind {
        NameErrorKind::Empty { offset } => NameErrorKind::Empty { offset: offset + distance },
        NameErrorKind::Character { found, offset } => {
            NameErrorKind::Character { found, offset: offset + distance }
        }
        other => other,
    }
}

/// Lowercases a name and replaces `_` with `-`. Names with the same result would collide in file
/// names, metrics and environment variables.
///
/// ```
/// assert_eq!(mesh_core::name::fold_name("Get_User"), "get-user");
/// ```
#[must_use]
pub fn fold_name(name: &str) -> String {
    let fold = |c: char| if c == '_' { '-' } else { c.to_ascii_lowercase() };
    name.chars().map(fold).collect()
}

/// The error returned for an invalid name.
///
/// Never contains the input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}: {}", .context, .kind)]
#[non_exhaustive]
pub struct NameError {
    /// The type of name, such as `"module name"`.
    pub context: &'static str,
    /// The kind of error.
    pub kind: NameErrorKind,
}

impl NameError {
    /// Creates an error for a rule that the name's own type does not check.
    #[must_use]
    pub fn new(context: &'static str, kind: NameErrorKind) -> Self {
        Self { context, kind }
    }
}

/// The kinds of [`NameError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NameErrorKind {
    /// The name or one of its labels is empty.
    #[error("empty label at offset {offset}")]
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
        "{found} bytes long after escaping, at most {max} are allowed (exceeded at offset {offset})"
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

impl NameErrorKind {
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
