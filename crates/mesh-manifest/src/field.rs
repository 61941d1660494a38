//! A cursor over a parsed TOML file that collects errors instead of stopping at the first one.

use std::cell::{OnceCell, RefCell};
use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use mesh_core::event::PatternError;
use mesh_core::name::{NameError, fold_name};
use mesh_core::time::parse_duration;
use mesh_core::tool::ToolRefError;
use toml::de::{DeTable, DeValue};

use super::document::{prune, too_deep_message};
use super::source::{LineIndex, Source};
use super::{Diagnostic, DiagnosticKind, Diagnostics, MAX_FILE_BYTES, Severity};

/// Parses `text` and passes the root field to `build`, which may return `None` only if it has
/// reported an error.
///
/// Returns all syntax errors if there are any, and otherwise all errors that `build` reported.
pub(super) fn read_file<T>(
    file: &str,
    text: &str,
    build: impl FnOnce(&Field<'_>) -> Option<T>,
) -> Result<T, Diagnostics> {
    if text.len() > MAX_FILE_BYTES {
        return Err(Diagnostics(Vec::from_iter(Diagnostic::check_bytes(file, &[], text.len()))));
    }
    let lines = LineIndex::new(text.as_bytes());
    let syntax =
        |span, message| lines.locate(span).error(file, "", DiagnosticKind::Syntax(message));
    let (table, errors) = DeTable::parse_recoverable(text);
    let mut table = table.into_inner();
    if let Some(span) = prune(&mut table) {
        return Err(syntax(span, too_deep_message()).into());
    }
    let mut diagnostics: Vec<Diagnostic> = errors
        .iter()
        .map(|error| syntax(error.span().unwrap_or_default(), error.message().to_owned()))
        .collect();
    if diagnostics.is_empty() {
        let source = Source::new(file, &lines, &table);
        let context =
            Context { source, lines, top_level: OnceCell::new(), diagnostics: RefCell::default() };
        let root = DeValue::Table(table);
        let built = build(&Field { context: &context, path: String::new(), value: Some(&root) });
        diagnostics = context.diagnostics.into_inner();
        if let Some(built) = built.filter(|_| diagnostics.is_empty()) {
            return Ok(built);
        }
    }
    diagnostics.sort_by_key(|diagnostic| (diagnostic.line, diagnostic.column));
    Err(Diagnostics(diagnostics))
}

struct Context {
    source: Source,
    lines: LineIndex,
    /// The keys that may be added at the top level: the optional and the missing ones.
    top_level: OnceCell<Vec<String>>,
    diagnostics: RefCell<Vec<Diagnostic>>,
}

/// A possibly absent value and its path, such as `tools[1].timeout`.
///
/// Accessors return `None` if the value is absent or invalid, and report an invalid value.
#[derive(Clone)]
pub(super) struct Field<'a> {
    context: &'a Context,
    pub(super) path: String,
    pub(super) value: Option<&'a DeValue<'a>>,
}

impl<'a> Field<'a> {
    pub(super) fn source(&self) -> Source {
        self.context.source.clone()
    }

    pub(super) fn error(&self, kind: DiagnosticKind) {
        let diagnostic = self.context.source.diagnostic(Severity::Error, &self.path, kind);
        self.context.diagnostics.borrow_mut().push(diagnostic);
    }

    /// Reports the error in `result`, if any.
    pub(super) fn check<T>(&self, result: Result<T, impl Into<DiagnosticKind>>) -> Option<T> {
        result.map_err(|kind| self.error(kind.into())).ok()
    }

    /// Returns the child with this key.
    pub(super) fn get(&self, key: &str) -> Self {
        let value = self.value.and_then(|value| value.get(key)).map(|child| child.get_ref());
        let path =
            if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) };
        Self { context: self.context, path, value }
    }

    /// Checks that the value is a table with every `required` key and no keys but those and `optional`.
    pub(super) fn expect_keys(&self, required: &[&str], optional: &[&str]) {
        let Some(table) = self.table() else { return };
        let Context { source, lines, top_level, diagnostics } = self.context;
        if self.path.is_empty() {
            let missing = required.iter().filter(|key| !table.contains_key(**key));
            top_level.get_or_init(|| missing.chain(optional).map(ToString::to_string).collect());
        }
        let known = [required, optional].concat();
        for key in table.keys().filter(|key| !known.contains(&&**key.get_ref())) {
            let known = known.iter().map(ToString::to_string).collect();
            let name = key.get_ref().to_string();
            let is_top_level = top_level.get().is_some_and(|keys| keys.contains(&name));
            let kind = DiagnosticKind::UnknownKey { key: name, known, is_top_level };
            let path = self.get(key.get_ref()).path;
            diagnostics.borrow_mut().push(lines.locate(key.span()).error(
                &source.file,
                &path,
                kind,
            ));
        }
        for &key in required.iter().filter(|key| !table.contains_key(**key)) {
            self.get(key).error(DiagnosticKind::MissingKey(key.to_owned()));
        }
    }

    pub(super) fn table(&self) -> Option<&'a DeTable<'a>> {
        self.typed(
            "a table",
            "write a table: `[…]` on a line of its own, or `{ key = … }`",
            DeValue::as_table,
        )
    }

    /// Returns the items of an array.
    pub(super) fn items(&self) -> Vec<Self> {
        let items = self
            .typed("an array", "put it in square brackets", DeValue::as_array)
            .into_iter()
            .flatten()
            .enumerate();
        items
            .map(|(index, item)| Self {
                context: self.context,
                path: format!("{}[{index}]", self.path),
                value: Some(item.get_ref()),
            })
            .collect()
    }

    /// Returns the items of an array of tables, after [`expect_keys`](Self::expect_keys) on each.
    pub(super) fn tables(&self, required: &[&str], optional: &[&str]) -> Vec<Self> {
        let items = self.items();
        items.iter().for_each(|item| item.expect_keys(required, optional));
        items
    }

    pub(super) fn bool(&self) -> Option<bool> {
        self.typed("a boolean", "write `true` or `false`, without quotes", DeValue::as_bool)
    }

    pub(super) fn integer<T: TryFrom<i64>>(&self, range: RangeInclusive<i64>) -> Option<T> {
        let found = self.typed("an integer", "write a number, without quotes", as_i64)?;
        let value = T::try_from(found).ok().filter(|_| range.contains(&found));
        let (min, max) = range.into_inner();
        self.check(value.ok_or(DiagnosticKind::Number { found, min, max }))
    }

    pub(super) fn duration(&self, range: RangeInclusive<Duration>) -> Option<Duration> {
        self.convert(|text| {
            let duration = parse_duration(text).ok().filter(|found| range.contains(found));
            let (min, max) = range.into_inner();
            duration.ok_or_else(|| DiagnosticKind::InvalidDuration { found: text.into(), min, max })
        })
    }

    /// Returns the value if it is a string, without reporting an error otherwise.
    pub(super) fn peek(&self) -> Option<&'a str> {
        self.value?.as_str()
    }

    /// Like [`peek`](Self::peek), for an integer.
    pub(super) fn peek_integer(&self) -> Option<i64> {
        as_i64(self.value?)
    }

    /// Converts a string.
    pub(super) fn convert<T>(
        &self,
        convert: impl FnOnce(&'a str) -> Result<T, DiagnosticKind>,
    ) -> Option<T> {
        self.check(convert(self.typed("a string", "put it in quotes", DeValue::as_str)?))
    }

    /// Returns a string that is not blank.
    pub(super) fn text(&self) -> Option<String> {
        self.convert(|text| {
            if text.trim().is_empty() { Err(DiagnosticKind::Empty) } else { Ok(text.to_owned()) }
        })
    }

    pub(super) fn parse<T: FromStr<Err: ParseError>>(&self) -> Option<T> {
        self.convert(|text| text.parse().map_err(|error: T::Err| error.into_kind(text.to_owned())))
    }

    /// Reads an array of distinct strings and omits the invalid ones.
    pub(super) fn list<T>(&self, read: impl Fn(&Self) -> Option<T>) -> Vec<T> {
        let (fields, values): (Vec<_>, _) = self
            .items()
            .into_iter()
            .filter_map(|item| read(&item).map(|value| (item, value)))
            .unzip();
        expect_unique(with_text(fields));
        values
    }

    fn typed<T>(
        &self,
        expected: &'static str,
        hint: &'static str,
        cast: impl FnOnce(&'a DeValue<'a>) -> Option<T>,
    ) -> Option<T> {
        let value = self.value?;
        self.check(cast(value).ok_or_else(|| {
            let found = match value {
                DeValue::Integer(number) => format!("integer `{number}`"),
                other => other.type_str().to_owned(),
            };
            DiagnosticKind::WrongType { found, expected, hint }
        }))
    }
}

pub(super) fn as_i64(value: &DeValue<'_>) -> Option<i64> {
    let integer = value.as_integer()?;
    i64::from_str_radix(integer.as_str(), integer.radix()).ok()
}

/// Pairs each string field with its text.
fn with_text<'a>(
    fields: impl IntoIterator<Item = Field<'a>>,
) -> impl Iterator<Item = (String, Field<'a>)> {
    fields.into_iter().filter_map(|field| Some((field.peek()?.to_owned(), field)))
}

/// Returns the string under `key` in each table.
pub(super) fn strings_at_key<'a>(tables: &[Field<'a>], key: &str) -> Vec<(String, Field<'a>)> {
    with_text(tables.iter().map(|table| table.get(key))).collect()
}

/// Returns the strings of an array without reporting errors.
pub(super) fn strings<'a>(array: &Field<'a>) -> Vec<(String, Field<'a>)> {
    with_text(array.value.filter(|value| value.is_array()).into_iter().flat_map(|_| array.items()))
        .collect()
}

/// Reports each value that repeats an earlier one.
pub(super) fn expect_unique<'a>(values: impl IntoIterator<Item = (String, Field<'a>)>) {
    let mut first: HashMap<String, String> = HashMap::new();
    for (value, field) in values {
        let earlier = first.entry(value.clone()).or_insert_with(|| field.path.clone()).clone();
        if earlier != field.path {
            field.error(DiagnosticKind::Duplicate { value, earlier });
        }
    }
}

/// Reports each value that differs from an earlier one only in case, `-` and `_`.
pub(super) fn expect_distinct_when_folded<'a>(
    values: impl IntoIterator<Item = (String, Field<'a>)>,
) {
    let mut first = HashMap::new();
    for (value, field) in values {
        let (other, earlier) = first
            .entry(fold_name(&value))
            .or_insert_with(|| (value.clone(), field.path.clone()))
            .clone();
        if other != value {
            let line = field.context.source.locate(&earlier).line;
            field.error(DiagnosticKind::NameCollision { value, other, earlier, line });
        }
    }
}

/// A parse error that becomes a [`DiagnosticKind`] together with the rejected text.
pub(super) trait ParseError {
    fn into_kind(self, found: String) -> DiagnosticKind;
}

impl ParseError for NameError {
    fn into_kind(self, found: String) -> DiagnosticKind {
        DiagnosticKind::Name { found, error: self }
    }
}

impl ParseError for PatternError {
    fn into_kind(self, found: String) -> DiagnosticKind {
        DiagnosticKind::Pattern { found, error: self }
    }
}

impl ParseError for ToolRefError {
    fn into_kind(self, found: String) -> DiagnosticKind {
        DiagnosticKind::ToolRef { found, error: self }
    }
}
