//! A minimal TOML writer, so that the tests do not depend on the library that also parses
//! manifests.

use mesh_core::json::RawJson;
use mesh_manifest::{Diagnostic, Diagnostics};
use proptest::prelude::*;
use proptest::sample::select;

use crate::fixtures::unwrap_fixture;

/// A TOML document and its parsed value.
#[derive(Debug, Clone)]
pub struct TomlText<T> {
    /// The document.
    pub text: String,
    /// The parsed value.
    pub value: T,
}

impl<T> TomlText<T> {
    /// Parses `text`, and panics if it is invalid. Discarding it instead would hide a bug in the
    /// strategy.
    #[track_caller]
    pub(super) fn parse_valid(
        text: String,
        parse: impl Fn(&str) -> Result<T, Diagnostics>,
    ) -> Self {
        let value = unwrap_fixture(
            parse(&text).map_err(|diagnostics| join_diagnostics(&diagnostics)),
            &text,
        );
        Self { text, value }
    }
}

/// Joins diagnostics into one line.
pub(super) fn join_diagnostics(diagnostics: &[Diagnostic]) -> String {
    let diagnostics = diagnostics.iter().map(ToString::to_string);
    diagnostics.collect::<Vec<_>>().join("; ")
}

/// Keys and their TOML-encoded values.
pub(super) type Table = Vec<(&'static str, String)>;

/// The formatting of a document.
#[derive(Debug, Clone, Copy)]
pub(super) struct Layout {
    /// Whether arrays of tables use `[[name]]` sections instead of inline tables.
    sections: bool,
    line_ending: &'static str,
}

/// Generates layouts with inline tables or sections, and with blank lines, comments or CRLF line
/// endings.
pub(super) fn layout() -> impl Strategy<Value = Layout> {
    let line_endings = select(&["\n", "\n\n", "\r\n", " # a comment\n"][..]);
    (any::<bool>(), line_endings)
        .prop_map(|(sections, line_ending)| Layout { sections, line_ending })
}

/// Encodes a TOML basic string. It uses the JSON escapes, and TOML also requires DEL to be escaped.
pub(super) fn quoted(text: &str) -> String {
    RawJson::string(text).as_str().replace('\u{7f}', "\\u007f")
}

/// Encodes an array of strings.
pub(super) fn strings<T: ToString>(texts: impl IntoIterator<Item = T>) -> String {
    let texts = texts.into_iter().map(|text| quoted(&text.to_string()));
    format!("[{}]", texts.collect::<Vec<_>>().join(", "))
}

/// Writes a document with top-level values followed by arrays of tables.
pub(super) fn document(
    layout: Layout,
    values: &Table,
    arrays: &[(&'static str, Vec<Table>)],
) -> String {
    let mut text = String::new();
    let mut line = |line: String| {
        text.push_str(&line);
        text.push_str(layout.line_ending);
    };
    for (key, value) in values {
        line(format!("{key} = {value}"));
    }
    for (name, tables) in arrays {
        if !layout.sections {
            let tables: Vec<String> = tables.iter().map(inline_table).collect();
            line(format!("{name} = [{}]", tables.join(", ")));
        }
    }
    for (name, tables) in arrays.iter().filter(|_| layout.sections) {
        for table in tables {
            line(format!("[[{name}]]"));
            for (key, value) in table {
                line(format!("{key} = {value}"));
            }
        }
    }
    text
}

fn inline_table(table: &Table) -> String {
    let pairs = table.iter().map(|(key, value)| format!("{key} = {value}"));
    format!("{{ {} }}", pairs.collect::<Vec<_>>().join(", "))
}
