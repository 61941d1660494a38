//! Event patterns, as written in a manifest's `consumes` list.

use smallvec::SmallVec;

use crate::binding::BindingPattern;
use crate::name::{EventName, ModuleName, NameError};
use crate::subject::{Filter, MAX_SUBJECT_BYTES, Subject, SubjectError, normalise};
use crate::text::impl_text;

/// A set of events, written `<module>.<event>`. `*` matches one token and a final `>` one or more.
///
/// Every event has at least two tokens, so `>` means `*.>`. A final AMQP `#` is translated by
/// [`BindingPattern::to_filters`]: `a.b.#` means `a.b` and `a.b.>`, and `a.#` means `a.>`.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct EventPattern {
    text: String,
    filters: SmallVec<Filter, 2>,
}

/// The error returned for an invalid [`EventPattern`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PatternError {
    /// The text is not a valid filter.
    #[error(transparent)]
    Filter(#[from] SubjectError),
    /// The resulting subject would be too long.
    #[error("{found} bytes long, at most {} are allowed", EventPattern::MAX_BYTES)]
    TooLong {
        /// The actual length in bytes.
        found: usize,
    },
    /// A `#` is not the last token. No set of NATS filters is equivalent to `a.#.b`.
    #[error("`#` at offset {offset} is not last")]
    HashNotLast {
        /// Byte offset of the `#`.
        offset: usize,
    },
    /// The pattern has a single token and so matches no event.
    #[error("matches no event")]
    OneToken,
    /// A token is neither a wildcard nor valid in a module or event name.
    #[error("{error}, in the token at offset {offset}")]
    Token {
        /// Byte offset of the token.
        offset: usize,
        /// The underlying error.
        error: NameError,
    },
}

impl EventPattern {
    const PREFIX: &str = "mesh.events.";

    /// The maximum length in bytes.
    pub(crate) const MAX_BYTES: usize = MAX_SUBJECT_BYTES - Self::PREFIX.len();

    /// Validates `text`.
    ///
    /// # Errors
    /// Returns [`PatternError`] with the byte offset of the error.
    pub fn new(text: &str) -> Result<Self, PatternError> {
        if text.len() > Self::MAX_BYTES {
            return Err(PatternError::TooLong { found: text.len() });
        }
        let filter = Filter::new(text)?;
        let last = filter.tokens().count() - 1;
        let mut offset = 0;
        for (index, token) in filter.tokens().enumerate() {
            let validation = match token {
                "#" if index == last => Ok(()),
                // Protocol §1 also rejects `#` before `*`, although that could be translated.
                "#" => return Err(PatternError::HashNotLast { offset }),
                "*" | ">" => Ok(()),
                _ if index == 0 => ModuleName::new(token).map(drop),
                _ => EventName::new(token).map(drop),
            };
            validation.map_err(|error| PatternError::Token { offset, error })?;
            offset += token.len() + 1;
        }
        let filters: SmallVec<_, _> = if text.ends_with('#') {
            let pattern = BindingPattern::new(text)?;
            let translated = pattern
                .to_filters()
                .map_err(|error| PatternError::HashNotLast { offset: error.offset })?;
            translated.into_iter().filter_map(Self::restrict_to_events).collect()
        } else {
            Self::restrict_to_events(filter).into_iter().collect()
        };
        if filters.is_empty() {
            return Err(PatternError::OneToken);
        }
        let text = text.to_owned();
        Ok(Self { text, filters })
    }

    /// Restricts `filter` to event subjects, which have at least two tokens: `>` becomes `*.>`, and
    /// any other single-token filter gives `None`.
    fn restrict_to_events(filter: Filter) -> Option<Filter> {
        match filter.as_str() {
            ">" => Some(Filter::from_checked("*.>".into())),
            _ if filter.tokens().count() == 1 => None,
            _ => Some(filter),
        }
    }

    /// Returns the original text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the one or two equivalent filters, relative to `mesh.events.`.
    #[must_use]
    pub fn filters(&self) -> &[Filter] {
        &self.filters
    }

    /// Returns `true` if the pattern matches this event.
    #[must_use]
    pub fn matches(&self, module: &ModuleName, event: &EventName) -> bool {
        Subject::new(format!("{module}.{event}"))
            .is_ok_and(|subject| self.filters.iter().any(|filter| filter.matches(&subject)))
    }

    /// Returns `true` if each filter of `other` is contained in a filter of this pattern.
    #[must_use]
    pub fn contains(&self, other: &Self) -> bool {
        other.filters.iter().all(|inner| self.filters.iter().any(|outer| outer.contains(inner)))
    }

    /// Returns the filters of all `patterns`, [normalised](normalise) for use in a consumer.
    #[must_use]
    pub fn minimal_filters(patterns: &[Self]) -> Vec<Filter> {
        normalise(patterns.iter().flat_map(|pattern| pattern.filters.iter().cloned()))
    }
}

impl_text!(EventPattern, PatternError);
