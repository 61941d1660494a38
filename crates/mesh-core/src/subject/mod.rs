//! Subjects and filters (protocol §1).
//!
//! A [`Subject`] is an address of tokens joined by `.`. In a [`Filter`], `*` matches one token and
//! a final `>` one or more. As in nats-server, `/` and a `*` inside a longer token are ordinary
//! characters.
//!
//! ```
//! use mesh_core::subject::{Filter, Subject};
//!
//! let filter = Filter::new("mesh.events.mail.>")?;
//! assert!(filter.matches(&Subject::new("mesh.events.mail.letter.sent")?));
//! assert!(!filter.matches(&Subject::new("mesh.events.mail")?));
//! # Ok::<(), mesh_core::subject::SubjectError>(())
//! ```

#[cfg(test)]
pub(crate) mod tests;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use crate::text::impl_text;

/// The maximum length of a subject or filter, equal to that of an AMQP routing key.
pub const MAX_SUBJECT_BYTES: usize = 255;

/// An address: 1 to 255 bytes of non-empty tokens joined by `.`, without wildcards, whitespace or
/// control characters. Cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Subject(Arc<str>);

impl Subject {
    /// Validates `text`.
    ///
    /// # Errors
    /// Returns [`SubjectError`] with the byte offset of the error.
    pub fn new(text: impl AsRef<str> + Into<Arc<str>>) -> Result<Self, SubjectError> {
        let invalid = |kind| Err(SubjectError { context: "subject", kind });
        match check(text.as_ref()) {
            Ok(None) => Ok(Self(text.into())),
            Ok(Some(wildcard)) => invalid(SubjectErrorKind::Wildcard { offset: wildcard }),
            Err(kind) => invalid(kind),
        }
    }

    /// Wraps text that is known to be valid.
    pub(crate) fn from_checked(text: String) -> Self {
        debug_assert_eq!(check(&text), Ok(None), "{text}");
        Self(text.into())
    }

    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the dot-separated tokens.
    pub fn tokens(&self) -> impl DoubleEndedIterator<Item = &str> + Clone {
        self.0.split('.')
    }
}

/// Validates a subject or filter and returns the offset of its first wildcard.
fn check(text: &str) -> Result<Option<usize>, SubjectErrorKind> {
    let bytes = text.as_bytes();

    let mut wildcard = None;
    check_tokens(text, |start, end| {
        if end == start + 1 && matches!(bytes[start], b'*' | b'>') {
            if bytes[start] == b'>' && end < bytes.len() {
                return Err(SubjectErrorKind::TailNotLast { offset: start });
            }
            wildcard = wildcard.or(Some(start));
        }
        Ok(())
    })?;
    Ok(wildcard)
}

/// Validates the length, characters and tokens, and calls `token` with each token's byte range.
pub(crate) fn check_tokens(
    text: &str,
    mut token: impl FnMut(usize, usize) -> Result<(), SubjectErrorKind>,
) -> Result<(), SubjectErrorKind> {
    if text.len() > MAX_SUBJECT_BYTES {
        return Err(SubjectErrorKind::TooLong { found: text.len() });
    }
    let bytes = text.as_bytes();
    let mut start = 0;
    let mut ascii = true;
    for offset in 0..=bytes.len() {
        match bytes.get(offset) {
            None | Some(b'.') => {
                if offset == start {
                    return Err(SubjectErrorKind::EmptyToken { offset });
                }
                token(start, offset)?;
                start = offset + 1;
            }
            Some(0..=b' ' | 0x7f) => {
                return Err(SubjectErrorKind::Character { found: bytes[offset].into(), offset });
            }
            Some(0x80..) => ascii = false,
            Some(_) => {}
        }
    }
    if !ascii {
        let is_forbidden = |&(_, c): &(usize, char)| c.is_whitespace() || c.is_control();
        if let Some((offset, found)) = text.char_indices().find(is_forbidden) {
            return Err(SubjectErrorKind::Character { found, offset });
        }
    }
    Ok(())
}

impl_text!(Subject, SubjectError);

impl std::borrow::Borrow<str> for Subject {
    fn borrow(&self) -> &str {
        &self.0
    }
}

/// A set of subjects, where `*` matches one token and a final `>` one or more. Cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Filter {
    text: Arc<str>,
    wildcard: bool,
}

impl Filter {
    /// Validates `text`.
    ///
    /// # Errors
    /// Returns [`SubjectError`] with the byte offset of the error.
    pub fn new(text: impl AsRef<str> + Into<Arc<str>>) -> Result<Self, SubjectError> {
        match check(text.as_ref()) {
            Ok(wildcard) => Ok(Self { text: text.into(), wildcard: wildcard.is_some() }),
            Err(kind) => Err(SubjectError { context: "filter", kind }),
        }
    }

    /// Wraps text that is known to be valid.
    pub(crate) fn from_checked(text: String) -> Self {
        debug_assert!(check(&text).is_ok(), "{text}");
        let wildcard = check(&text).is_ok_and(|wildcard| wildcard.is_some());
        Self { text: text.into(), wildcard }
    }

    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the dot-separated tokens.
    pub fn tokens(&self) -> impl DoubleEndedIterator<Item = &str> + Clone {
        self.text.split('.')
    }

    /// Returns `true` if the filter contains a wildcard.
    #[must_use]
    pub fn has_wildcard(&self) -> bool {
        self.wildcard
    }

    /// Converts to a subject if the filter has no wildcard.
    #[must_use]
    pub fn as_subject(&self) -> Option<Subject> {
        if self.wildcard { None } else { Subject::new(Arc::clone(&self.text)).ok() }
    }

    /// Returns `true` if the filter matches `subject`.
    #[must_use]
    pub fn matches(&self, subject: &Subject) -> bool {
        if self.wildcard {
            self.matches_tokens(subject.as_str())
        } else {
            *self.text == *subject.as_str()
        }
    }

    /// Matches `text` token by token, treating wildcards in `text` as literal tokens.
    pub(crate) fn matches_tokens(&self, text: &str) -> bool {
        let mut tokens = text.split('.');
        for expected in self.tokens() {
            match (expected, tokens.next()) {
                (">", Some(_)) => return true,
                (_, Some(token)) if expected == "*" || expected == token => {}
                _ => return false,
            }
        }
        tokens.next().is_none()
    }

    /// Returns `true` if this filter matches every subject that `other` matches.
    #[must_use]
    pub fn contains(&self, other: &Self) -> bool {
        let mut others = other.tokens();
        for token in self.tokens() {
            match (token, others.next()) {
                (">", Some(_)) => return true,
                ("*", Some(other)) if other != ">" => {}
                (token, Some(other)) if token == other => {}
                _ => return false,
            }
        }
        others.next().is_none()
    }

    /// Returns `true` if some subject matches both filters.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        let mut left = self.tokens();
        let mut right = other.tokens();
        loop {
            match (left.next(), right.next()) {
                (None, None) => return true,
                (Some(">"), Some(_)) | (Some(_), Some(">")) => return true,
                (Some(l), Some(r)) if l == r || l == "*" || r == "*" => {}
                _ => return false,
            }
        }
    }
}

impl From<Subject> for Filter {
    fn from(subject: Subject) -> Self {
        Self { text: subject.as_str().into(), wildcard: false }
    }
}

impl_text!(Filter, SubjectError);

/// Removes duplicates and filters contained in another, keeping the order (protocol §2).
///
/// nats-server rejects a consumer with nested filters (error 10138). Partly overlapping filters
/// remain: see [`overlaps`].
///
/// ```
/// use mesh_core::subject::{Filter, normalise};
///
/// let filters = ["a.b", "a.*", "a.*.c", "a.*"].map(|text| Filter::new(text).unwrap());
/// let minimal = normalise(filters);
/// assert_eq!(minimal, ["a.*", "a.*.c"].map(|text| Filter::new(text).unwrap()));
/// ```
#[must_use]
pub fn normalise(filters: impl IntoIterator<Item = Filter>) -> Vec<Filter> {
    let mut seen = HashSet::new();
    let mut result: Vec<Filter> =
        filters.into_iter().filter(|filter| seen.insert(filter.clone())).collect();
    // Only a wildcard filter can contain another, and only if its first token is equal or a
    // wildcard. Grouping by first token avoids comparing all pairs.
    let mut wildcards: HashMap<String, Vec<Filter>> = HashMap::new();
    for filter in result.iter().filter(|filter| filter.has_wildcard()) {
        wildcards.entry(first_token(filter).to_owned()).or_default().push(filter.clone());
    }
    result.retain(|filter| {
        let candidates = [first_token(filter), "*", ">"].map(|first| wildcards.get(first));
        !candidates.into_iter().flatten().flatten().any(|w| w != filter && w.contains(filter))
    });
    result
}

fn first_token(filter: &Filter) -> &str {
    filter.tokens().next().unwrap_or_default()
}

/// Returns the pairs of filters that share a subject. A stream's subjects must have none.
///
/// [`normalise`] cannot remove such overlaps, since filters have no negation.
///
/// ```
/// use mesh_core::subject::{Filter, overlaps};
///
/// let filters = ["a.*", "*.b", "c"].map(|text| Filter::new(text).unwrap());
/// let pairs: Vec<_> = overlaps(&filters).collect();
/// assert_eq!(pairs, [(&filters[0], &filters[1])]);
/// ```
pub fn overlaps(filters: &[Filter]) -> impl Iterator<Item = (&Filter, &Filter)> {
    filters.iter().enumerate().flat_map(|(index, first)| {
        filters[index + 1..]
            .iter()
            .filter(move |other| first.overlaps(other))
            .map(move |other| (first, other))
    })
}

/// The error returned for an invalid subject, filter or binding pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{}: {}", .context, .kind)]
#[non_exhaustive]
pub struct SubjectError {
    /// The type of input: `"subject"`, `"filter"` or `"binding pattern"`.
    pub context: &'static str,
    /// The kind of error.
    pub kind: SubjectErrorKind,
}

/// The kinds of [`SubjectError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SubjectErrorKind {
    /// A token is empty.
    #[error("empty token at offset {offset}")]
    EmptyToken {
        /// Byte offset of the empty token.
        offset: usize,
    },
    /// The text contains whitespace or a control character.
    #[error("character {found:?} at offset {offset} is not allowed")]
    Character {
        /// The character.
        found: char,
        /// The byte offset of the error.
        offset: usize,
    },
    /// A subject contains a wildcard.
    #[error("unexpected wildcard at offset {offset}")]
    Wildcard {
        /// Byte offset of the wildcard.
        offset: usize,
    },
    /// A `>` token that is not the last token of a filter.
    #[error("`>` at offset {offset} is not last")]
    TailNotLast {
        /// Byte offset of the `>`.
        offset: usize,
    },
    /// The text is longer than [`MAX_SUBJECT_BYTES`].
    #[error("{found} bytes long, at most {MAX_SUBJECT_BYTES} are allowed")]
    TooLong {
        /// The actual length in bytes.
        found: usize,
    },
}

impl SubjectErrorKind {
    /// Returns the byte offset of the error. For a length error, this is the first excess byte.
    #[must_use]
    pub fn offset(&self) -> usize {
        match self {
            Self::EmptyToken { offset }
            | Self::Character { offset, .. }
            | Self::Wildcard { offset }
            | Self::TailNotLast { offset } => *offset,
            Self::TooLong { .. } => MAX_SUBJECT_BYTES,
        }
    }
}
