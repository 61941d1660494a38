//! The locations of the fields in a TOML file.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::{Diagnostic, DiagnosticKind, Severity};

/// The maximum length of a path whose nested fields are recorded. No valid field has a longer path,
/// and the limit prevents a long key from being copied once for every field nested in it.
const MAX_PATH: usize = 128;

/// A file name and the location of every field, by path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Source {
    pub(super) file: Arc<str>,
    locations: Arc<HashMap<String, Location>>,
}

/// A byte range with the line and column of its start, both counted from 1.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Location {
    pub(super) line: usize,
    pub(super) column: usize,
    span: Range<usize>,
}

impl Source {
    pub(super) fn new(file: &str, lines: &LineIndex, table: &DeTable<'_>) -> Self {
        let mut locations = HashMap::new();
        let mut pending: Vec<(String, &Spanned<DeValue<'_>>)> =
            table.iter().map(|(key, value)| (key.get_ref().to_string(), value)).collect();
        while let Some((path, value)) = pending.pop() {
            match value.get_ref() {
                _ if path.len() > MAX_PATH => {}
                DeValue::Table(table) => pending.extend(
                    table.iter().map(|(key, value)| (format!("{path}.{}", key.get_ref()), value)),
                ),
                DeValue::Array(items) => pending.extend(
                    items.iter().enumerate().map(|(i, item)| (format!("{path}[{i}]"), item)),
                ),
                _ => {}
            }
            locations.insert(path, lines.locate(value.span()));
        }
        Self { file: file.into(), locations: Arc::new(locations) }
    }

    /// Returns the location of the field at `path`, or of its closest ancestor in the file.
    pub(super) fn locate(&self, mut path: &str) -> Location {
        loop {
            match (self.locations.get(path), path.rfind(['.', '['])) {
                (Some(location), _) => return location.clone(),
                (None, Some(end)) => path = &path[..end],
                (None, None) => return Location { line: 1, column: 1, span: 0..0 },
            }
        }
    }

    pub(super) fn diagnostic(
        &self,
        severity: Severity,
        path: &str,
        kind: DiagnosticKind,
    ) -> Diagnostic {
        Diagnostic { severity, ..self.locate(path).error(&self.file, path, kind) }
    }
}

impl Location {
    pub(super) fn error(self, file: &str, field: &str, kind: DiagnosticKind) -> Diagnostic {
        let Self { line, column, span } = self;
        let file = file.into();
        let field = field.to_owned();
        Diagnostic { severity: Severity::Error, file, field, line, column, span, kind }
    }
}

/// Converts byte offsets to lines and columns in logarithmic time, however long the lines are.
pub(super) struct LineIndex {
    line_starts: Vec<usize>,
    /// The offsets of bytes that take no column: UTF-8 continuation bytes and a byte order mark.
    zero_width: Vec<usize>,
}

impl LineIndex {
    pub(super) fn new(text: &[u8]) -> Self {
        let has_bom = text.starts_with("\u{feff}".as_bytes());
        Self {
            line_starts: (0..=text.len()).filter(|&i| i == 0 || text[i - 1] == b'\n').collect(),
            zero_width: (0..text.len())
                .filter(|&i| text[i] & 0xc0 == 0x80 || (i == 0 && has_bom))
                .collect(),
        }
    }

    pub(super) fn locate(&self, span: Range<usize>) -> Location {
        let characters = |offset| offset - self.zero_width.partition_point(|&i| i < offset);
        let line = self.line_starts.partition_point(|&start| start <= span.start);
        let column = characters(span.start) - characters(self.line_starts[line - 1]) + 1;
        Location { line, column, span }
    }
}
