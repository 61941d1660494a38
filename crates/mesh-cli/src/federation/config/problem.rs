use std::ops::Range;

use serde::Serialize;

use super::Place;

/// A mistake in a gateway's file, in its place.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Problem {
    /// Its name for programs.
    pub(super) code: &'static str,
    pub(super) line: usize,
    pub(super) column: usize,
    pub(super) message: String,
    pub(super) hint: String,
    #[serde(skip)]
    pub(super) span: Range<usize>,
}

impl Problem {
    pub(super) fn new(
        text: &str,
        span: Range<usize>,
        code: &'static str,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) -> Self {
        let place = Place::of(text.as_bytes(), span.start);
        Self {
            code,
            line: place.line,
            column: place.column,
            message: message.into(),
            hint: hint.into(),
            span,
        }
    }
}
