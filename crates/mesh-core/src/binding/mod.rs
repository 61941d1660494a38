//! AMQP binding patterns, and their exact translation from and to filters (protocol §1).
//!
//! A [`BindingPattern`] binds a queue to a topic exchange. A translation either matches exactly the
//! same subjects or fails with a [`TranslationError`] that holds a counter-example.
//!
//! ```
//! use mesh_core::binding::BindingPattern;
//! use mesh_core::subject::Filter;
//!
//! let filter = Filter::new("mail.>")?;
//! assert_eq!(BindingPattern::from_filter(&filter)?.as_str(), "mail.*.#");
//! assert_eq!(
//!     BindingPattern::new("mail.#")?.to_filters()?,
//!     [Filter::new("mail")?, Filter::new("mail.>")?],
//! );
//!
//! let error = BindingPattern::new("mail.#.sent")?.to_filters().unwrap_err();
//! assert_eq!(error.counter_example.as_str(), "mail.x");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;

use crate::subject::{Filter, MAX_SUBJECT_BYTES, Subject, SubjectError, check_tokens};
use crate::text::impl_text;

/// An AMQP 0-9-1 topic binding: words joined by `.`, where `*` matches one word and `#` zero or
/// more. The length and character limits are those of a [`Subject`]. Cheap to clone.
///
/// `>` is an ordinary word. Equality compares the text, not the matched subjects.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BindingPattern(Arc<str>);

impl BindingPattern {
    /// Validates `text`.
    ///
    /// # Errors
    /// Returns [`SubjectError`] with the byte offset of the error.
    pub fn new(text: impl AsRef<str> + Into<Arc<str>>) -> Result<Self, SubjectError> {
        match check_tokens(text.as_ref(), |_, _| Ok(())) {
            Ok(()) => Ok(Self(text.into())),
            Err(kind) => Err(SubjectError { context: "binding pattern", kind }),
        }
    }

    /// Wraps text that was built from the tokens of a filter.
    fn from_checked(text: String) -> Self {
        debug_assert_eq!(check_tokens(&text, |_, _| Ok(())), Ok(()), "{text}");
        Self(text.into())
    }

    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the dot-separated words.
    pub fn words(&self) -> impl DoubleEndedIterator<Item = &str> + Clone {
        self.0.split('.')
    }

    /// Returns `true` if a topic exchange routes this key to a queue with this binding.
    ///
    /// ```
    /// use mesh_core::binding::BindingPattern;
    /// use mesh_core::subject::Subject;
    ///
    /// let pattern = BindingPattern::new("#.sent")?;
    /// assert!(pattern.matches(&Subject::new("mail.letter.sent")?));
    /// assert!(pattern.matches(&Subject::new("sent")?));
    /// # Ok::<(), mesh_core::subject::SubjectError>(())
    /// ```
    #[must_use]
    pub fn matches(&self, subject: &Subject) -> bool {
        let mut words = self.words();
        let mut tokens = subject.tokens();
        // The backtracking point: the words after the last `#`, and the unconsumed tokens.
        let mut hash = None;
        loop {
            match words.next() {
                Some("#") => {
                    hash = Some((words.clone(), tokens.clone()));
                    continue;
                }
                Some(word) => match tokens.next() {
                    Some(token) if word == "*" || word == token => continue,
                    _ => {}
                },
                None if tokens.next().is_none() => return true,
                None => {}
            }
            // Only the last `#` backtracks, since it can consume every token that an earlier one
            // could.
            let Some((after, rest)) = &mut hash else {
                return false;
            };
            if rest.next().is_none() {
                return false;
            }
            (words, tokens) = (after.clone(), rest.clone());
        }
    }
}

impl_text!(BindingPattern, SubjectError);

impl BindingPattern {
    /// Returns equivalent filters: one, or two if a trailing `#` can also match no word.
    ///
    /// A `#` followed only by `*` counts as trailing: `a.#.*` equals `a.*.#`.
    ///
    /// # Errors
    /// Returns [`TranslationError`] if an ordinary word follows a `#`, or if a word is `>`.
    pub fn to_filters(&self) -> Result<Vec<Filter>, TranslationError> {
        let mut tokens = Vec::new();
        let mut hash = None;
        let mut offset = 0;
        for word in self.words() {
            match (word, hash) {
                ("#", _) => hash = hash.or(Some(offset)),
                ("*", _) => tokens.push(word),
                (_, Some(hash_offset)) => {
                    return Err(self.translation_error(
                        TranslationErrorKind::InnerHash,
                        hash_offset,
                        tokens,
                    ));
                }
                (">", _) => {
                    return Err(self.translation_error(
                        TranslationErrorKind::TailWord,
                        offset,
                        tokens,
                    ));
                }
                _ => tokens.push(word),
            }
            offset += word.len() + 1;
        }
        Ok(match (hash, tokens.last()) {
            (None, _) => vec![join(&tokens)],
            (Some(_), None) => vec![tail(tokens)],
            (Some(_), Some(&"*")) => {
                tokens.pop();
                vec![tail(tokens)]
            }
            (Some(_), Some(_)) => vec![join(&tokens), tail(tokens)],
        })
    }

    /// Returns the equivalent binding pattern: `a.>` becomes `a.*.#`.
    ///
    /// If ending in `*.#` would make the pattern longer than 255 bytes, it ends in `*` instead.
    /// This is still exact, because a subject with a further token would also be too long.
    ///
    /// # Errors
    /// Returns [`TranslationError`] if a token is `#`.
    pub fn from_filter(filter: &Filter) -> Result<Self, TranslationError> {
        let mut text = String::new();
        let mut hash = None;
        let mut offset = 0;
        for token in filter.tokens() {
            if offset > 0 {
                text.push('.');
            }
            if token == "#" {
                hash = hash.or(Some(offset));
            }
            text.push_str(match token {
                ">" if offset + "*.#".len() > MAX_SUBJECT_BYTES => "*",
                ">" => "*.#",
                token => token,
            });
            offset += token.len() + 1;
        }
        let Some(offset) = hash else {
            return Ok(Self::from_checked(text));
        };
        Err(TranslationError {
            pattern: filter.as_str().to_owned(),
            kind: TranslationErrorKind::HashToken,
            offset,
            nearest: text,
            counter_example: example_subject(filter.tokens(), "x"),
        })
    }

    /// Builds the error for the word at `offset`, given the `tokens` translated before it. The
    /// nearest filter ends in `>`, and the counter-example ends in a token that the pattern does
    /// not contain.
    fn translation_error(
        &self,
        kind: TranslationErrorKind,
        offset: usize,
        tokens: Vec<&str>,
    ) -> TranslationError {
        let rest = || self.as_str()[offset..].split('.');
        let mut unused_token = "x".to_owned();
        while rest().any(|word| word == unused_token) {
            unused_token.push('x');
        }
        let nearest = tail(tokens);
        TranslationError {
            pattern: self.as_str().to_owned(),
            kind,
            offset,
            counter_example: example_subject(nearest.tokens(), &unused_token),
            nearest: nearest.as_str().to_owned(),
        }
    }
}

fn join(tokens: &[&str]) -> Filter {
    Filter::from_checked(tokens.join("."))
}

fn tail(mut tokens: Vec<&str>) -> Filter {
    tokens.push(">");
    join(&tokens)
}

/// Builds a subject by replacing `*` and `#` with `x`, and `>` with `end`. Callers choose `end` so
/// that the result is no longer than the pattern.
fn example_subject<'a>(tokens: impl Iterator<Item = &'a str>, end: &str) -> Subject {
    let tokens: Vec<&str> = tokens
        .map(|token| match token {
            ">" => end,
            "*" | "#" => "x",
            token => token,
        })
        .collect();
    Subject::from_checked(tokens.join("."))
}

/// The error returned when a filter or binding pattern has no exact translation.
///
/// ```
/// use mesh_core::binding::BindingPattern;
///
/// let error = BindingPattern::new("a.#.b")?.to_filters().unwrap_err();
/// assert_eq!(
///     error.to_string(),
///     "binding pattern `a.#.b`: `#` at offset 2 is not last: the nearest filter, `a.>`, also matches `a.x`"
/// );
/// # Ok::<(), mesh_core::subject::SubjectError>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{} `{pattern}`: {kind} at offset {offset} {}: the nearest {}, `{nearest}`, also matches `{counter_example}`",
    kind.source_grammar(), kind.explanation(), kind.target_grammar()
)]
#[non_exhaustive]
pub struct TranslationError {
    /// The original pattern.
    pub pattern: String,
    /// The construct that cannot be translated.
    pub kind: TranslationErrorKind,
    /// The byte offset of that construct in `pattern`.
    pub offset: usize,
    /// The closest pattern in the other grammar.
    pub nearest: String,
    /// A subject that `nearest` matches and `pattern` does not.
    pub counter_example: Subject,
}

/// A construct that has no equivalent in the other grammar.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum TranslationErrorKind {
    /// A `#` before an ordinary word in a binding pattern.
    InnerHash,
    /// The word `>` in a binding pattern, which is a wildcard in a filter.
    TailWord,
    /// The token `#` in a filter, which is a wildcard in a binding pattern.
    HashToken,
}

impl TranslationErrorKind {
    fn source_grammar(self) -> &'static str {
        match self {
            Self::InnerHash | Self::TailWord => "binding pattern",
            Self::HashToken => "filter",
        }
    }

    fn target_grammar(self) -> &'static str {
        match self {
            Self::InnerHash | Self::TailWord => "filter",
            Self::HashToken => "binding pattern",
        }
    }

    fn explanation(self) -> &'static str {
        match self {
            Self::InnerHash => "is not last",
            Self::TailWord => "is an ordinary word here and a wildcard in a filter",
            Self::HashToken => "is an ordinary token here and a wildcard in a binding pattern",
        }
    }
}

impl fmt::Display for TranslationErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::InnerHash | Self::HashToken => "`#`",
            Self::TailWord => "`>`",
        })
    }
}
