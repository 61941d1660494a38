//! Renders diagnostics with their source lines, in the style of rustc.

use std::fmt;
use std::ops::Range;

use annotate_snippets::{AnnotationKind, Group, Level, Origin, Renderer, Snippet};
use mesh_core::text::Printable;
use serde::Serialize;

use super::style::{ERROR, HINT, WARNING};

/// Text that marks a line which may contain a secret, even if the line is malformed.
const SECRET_MARKERS: [&str; 4] = ["@", "password", "token", "nkey"];

/// An error or warning with its source location and a hint.
#[derive(Debug, Clone)]
pub(crate) struct Annotation<'a> {
    pub(crate) is_error: bool,
    /// The stable, machine-readable code.
    pub(crate) code: &'a str,
    pub(crate) message: &'a str,
    pub(crate) file: &'a str,
    /// The line number, starting at 1.
    pub(crate) line: usize,
    /// The column in characters, starting at 1.
    pub(crate) column: usize,
    /// The contents of the file, or `None` to show only the location.
    pub(crate) text: Option<&'a str>,
    /// The byte range of `text` to underline.
    pub(crate) span: Range<usize>,
    /// The label of the underlined range. May be empty.
    pub(crate) label: &'a str,
    pub(crate) hint: &'a str,
}

/// An error in an input other than a mesh file or manifest. `Display` shows the source line.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Diagnostic {
    code: &'static str,
    line: usize,
    column: usize,
    message: String,
    hint: &'static str,
    #[serde(skip)]
    file: String,
    #[serde(skip)]
    source: Option<(String, Range<usize>)>,
}

impl Diagnostic {
    pub(crate) fn new(code: &'static str, message: String, hint: &'static str) -> Self {
        Self { code, message, hint, ..Self::default() }
    }

    /// Locates the error at the bytes `span` of `text`, which starts at `first_line` of `file`.
    pub(crate) fn with_source(
        self,
        file: &str,
        first_line: usize,
        text: &str,
        span: Range<usize>,
    ) -> Self {
        let before = &text[..text.floor_char_boundary(span.start)];
        let line = first_line + before.matches('\n').count();
        let column = 1 + before.chars().rev().take_while(|c| *c != '\n').count();
        Self { line, column, file: file.to_owned(), source: Some((text.to_owned(), span)), ..self }
    }

    /// Like [`with_source`](Self::with_source), for a file into which someone may have put a login.
    pub(crate) fn with_config_source(self, file: &str, text: &str, span: Range<usize>) -> Self {
        let located = self.with_source(file, 1, text, span);
        let line = text.split('\n').nth(located.line - 1).unwrap_or_default();
        let may_be_secret = SECRET_MARKERS.iter().any(|marker| line.contains(marker));
        if may_be_secret { located.without_source() } else { located }
    }

    /// Shows only the location, for a source line that may contain a secret.
    pub(crate) fn without_source(self) -> Self {
        Self { source: None, ..self }
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { code, line, column, hint, .. } = *self;
        let (text, span) =
            self.source.as_ref().map(|(text, span)| (text.as_str(), span.clone())).unzip();
        let message = &self.message;
        let file = &self.file;
        let span = span.unwrap_or_default();
        f.write_str(&render(&Annotation {
            is_error: true,
            code,
            message,
            file,
            line,
            column,
            text,
            span,
            label: "",
            hint,
        }))
    }
}

/// An informational note that points to a line of a file.
#[derive(Debug, Clone)]
pub(crate) struct SourceNote<'a> {
    pub(crate) message: &'a str,
    pub(crate) file: &'a str,
    /// The line number, starting at 1.
    pub(crate) line: usize,
    /// The column in characters, starting at 1.
    pub(crate) column: usize,
    /// The contents of the file, or `None` to show only the location.
    pub(crate) text: Option<&'a str>,
    /// The label of the underlined value. May be empty.
    pub(crate) label: &'a str,
}

/// Renders a note like [`render`], underlining the value at its location.
pub(crate) fn render_note(note: &SourceNote<'_>) -> String {
    let [message, file, label] =
        [note.message, note.file, note.label].map(|text| Printable(text).to_string());
    let span = note.text.map(|text| value_at(text, note.line, note.column)).unwrap_or_default();
    let location =
        Location { line: note.line, column: note.column, text: note.text, span, label: &label };
    let group = add_source(
        Group::with_title(Level::NOTE.primary_title(message.as_str())),
        &file,
        &location,
    );
    Renderer::styled().note(HINT).render(&[group])
}

/// Returns the byte range of the TOML value or key that starts at a line and column.
fn value_at(text: &str, line: usize, column: usize) -> Range<usize> {
    let before: usize = text.split_inclusive('\n').take(line.saturating_sub(1)).map(str::len).sum();
    let bom = if line == 1 { bom_len(text) } else { 0 };
    let rest = text.get(before + bom..).unwrap_or_default();
    let skipped: usize = rest.chars().take(column.saturating_sub(1)).map(char::len_utf8).sum();
    let start = before + bom + skipped;
    let value = text.get(start..).unwrap_or_default().lines().next().unwrap_or_default();
    let length = match value.chars().next() {
        Some(quote @ ('"' | '\'')) => value[1..].find(quote).map(|end| end + 2),
        Some('[' | '{') => Some(value.trim_end().len()),
        _ => value.find(|c: char| c.is_whitespace() || matches!(c, ',' | ']' | '}' | '#' | '=')),
    };
    start..start + length.unwrap_or(value.trim_end().len())
}

/// The maximum number of bytes shown on each side of a span. A file can be one very long line.
const CONTEXT_BYTES: usize = 160;

/// Renders an annotation in [colour](super::style), without a trailing newline.
pub(crate) fn render(annotation: &Annotation<'_>) -> String {
    let level = if annotation.is_error { Level::ERROR } else { Level::WARNING };
    // `annotate-snippets` does not escape titles, paths or labels.
    let [message, file, label, hint] =
        [annotation.message, annotation.file, annotation.label, annotation.hint]
            .map(|text| Printable(text).to_string());
    let group = Group::with_title(level.primary_title(message).id(annotation.code));
    let Annotation { line, column, text, span, .. } = annotation.clone();
    let group = add_source(group, &file, &Location { line, column, text, span, label: &label });
    let group = group.element(Level::HELP.with_name("hint").message(hint));
    Renderer::styled().error(ERROR).warning(WARNING).help(HINT).render(&[group])
}

/// A location in a file. The label is already escaped.
struct Location<'a> {
    line: usize,
    column: usize,
    text: Option<&'a str>,
    span: Range<usize>,
    label: &'a str,
}

/// Adds the source line to `group`, or only the location if the line cannot be shown.
fn add_source<'a>(group: Group<'a>, file: &'a str, location: &Location<'a>) -> Group<'a> {
    let origin = Origin::path(file).line(location.line).char_column(location.column);
    let Some(Excerpt { line, span, preserves_column }) =
        printable_source(location).map(|text| excerpt(text, &location.span))
    else {
        return group.element(origin);
    };
    let label = Some(location.label).filter(|label| !label.is_empty());
    let annotation = AnnotationKind::Primary.span(span).label(label);
    let snippet = Snippet::source(line).line_start(location.line).annotation(annotation);
    match preserves_column {
        // The snippet can compute the column itself.
        true => group.element(snippet.path(file)),
        false => group.element(origin).element(snippet),
    }
}

/// Returns the source text, unless the line contains a URL with a password or sets a `password`.
fn printable_source<'a>(location: &Location<'a>) -> Option<&'a str> {
    let text = location.text?;
    let start = text.floor_char_boundary(location.span.start);
    let first = text[..start].rfind('\n').map_or(0, |newline| newline + 1);
    let line = text[first..].lines().next().unwrap_or_default();
    // A malformed URL may have any character in its password, including a quote.
    let mut urls = line.split("://").skip(1);
    let is_secret = urls.any(|url| url.split(" # ").next().is_some_and(|url| url.contains('@')))
        || line.split("password").skip(1).any(|rest| rest.trim_start().starts_with('='));
    (!is_secret).then_some(text)
}

/// The part of a line that is displayed.
struct Excerpt {
    line: String,
    /// The underlined range, relative to `line`.
    span: Range<usize>,
    /// Whether the text before the span is as in the file, neither truncated nor escaped.
    preserves_column: bool,
}

/// Returns the line in which `span` starts, escaped and truncated to the context around the span.
fn excerpt(text: &str, span: &Range<usize>) -> Excerpt {
    let start = text.floor_char_boundary(span.start);
    let before = &text[..start];
    let first = before.rfind('\n').map_or_else(|| bom_len(before), |newline| newline + 1);
    let rest = &text[start..];
    let last = start + rest.find('\n').unwrap_or(rest.len());
    let last = if text[start..last].ends_with('\r') { last - 1 } else { last };
    let end = text.floor_char_boundary(span.end).clamp(start, last);
    let from = text.ceil_char_boundary(start.saturating_sub(CONTEXT_BYTES)).max(first);
    let to = text.floor_char_boundary(end.min(start + CONTEXT_BYTES) + CONTEXT_BYTES).min(last);
    let cut = |is_cut| if is_cut { "…" } else { "" };
    let [head, marked, tail] =
        [from..start, start..end.min(to), end.min(to)..to].map(|part| escape_source(&text[part]));
    let head = format!("{}{head}", cut(from > first));
    Excerpt {
        line: format!("{head}{marked}{tail}{}", cut(to < last)),
        span: head.len()..head.len() + marked.len(),
        preserves_column: head == text[first..start],
    }
}

/// Escapes source text, except for tabs, which `annotate-snippets` displays as spaces.
///
/// That library replaces some control characters itself, but not those from U+0080 to U+009F, which
/// can start a terminal's escape sequence.
fn escape_source(text: &str) -> String {
    text.split('\t').map(|part| Printable(part).to_string()).collect::<Vec<_>>().join("\t")
}

/// Returns the length of a leading byte order mark, which does not count towards the column.
fn bom_len(text: &str) -> usize {
    if text.starts_with('\u{feff}') { '\u{feff}'.len_utf8() } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render_plain(text: &str, span: Range<usize>) -> String {
        let annotation = Annotation {
            is_error: true,
            code: "code",
            message: "message\u{1b}[2J",
            file: "f\u{1b}[1m\n.toml",
            line: 1,
            column: 1,
            text: Some(text),
            span,
            label: "field\u{1b}",
            hint: "do\u{7}",
        };
        anstream::adapter::strip_str(&render(&annotation)).to_string()
    }

    #[test]
    fn line_with_password_is_hidden() {
        for line in [r#"{"url": "tls://ann:pa55@host"}"#, "x = 'amqps://ann:pa55@host/v' # y"] {
            let output = render_plain(&format!("{line}\nnext"), 0..1);
            assert!(!output.contains("pa55") && output.contains("1:1"), "{output}");
        }
        assert!(render_plain("a = 'https://host/x' # b@c", 0..1).contains("https://host/x"));
    }

    #[test]
    fn unusual_source_lines_are_annotated_and_escaped() {
        for (text, span) in [
            ("", 0..0),
            ("\n", 0..0),
            ("a = 5\r\nb = 6\r\n", 4..20),
            ("\ta = 'é'", 5..9),
            ("a = '日本語' # \u{202e}x\u{7}", 4..15),
            ("\u{feff}a = 1", 3..4),
            ("é", 1..1),
        ] {
            let output = render_plain(text, span);
            assert!(
                output.starts_with("error[code]: message\\u{1b}[2J\n --> f\\u{1b}[1m\\n.toml:"),
                "{output}"
            );
            assert!(output.contains('^') && output.contains("hint: do"), "{output}");
            assert!(!output.contains(['\u{202e}', '\u{7}', '\r']), "{output:?}");
        }
    }

    #[test]
    fn escapes_in_a_source_line_move_the_underline_but_not_the_column() {
        let text = "\u{9b}2J\u{200b} = b\u{85}d # \u{2028}";
        let diagnostic = Diagnostic::new("code", "message".to_owned(), "hint");
        let output = diagnostic.with_source("f", 1, text, 10..14).to_string();
        let output = anstream::adapter::strip_str(&output).to_string();
        assert!(output.contains(" f:1:8\n"), "{output}");
        let line = r"1 | \u{9b}2J\u{200b} = b\u{85}d # \u{2028}";
        let mark = r"  |                    ^^^^^^^^";
        assert!(output.contains(&format!("{line}\n{mark}\n")), "{output:?}");
    }

    #[test]
    fn long_line_is_truncated_around_span() {
        let text = format!("é{}x = 'found'{}é", "a".repeat(1 << 20), "b".repeat(1 << 20));
        let start = text.find("'found'").unwrap();
        let output = render_plain(&text, start..start + 7);
        assert!(output.contains("'found'") && output.contains("^^^^^^^ field"), "{output}");
        assert!(output.len() < 1_000, "{output}");
        let output = render_plain(&text, 0..text.len());
        assert!(output.len() < 2_000, "{output}");
    }

    #[test]
    fn value_at_covers_exactly_one_value() {
        for (line, column, value) in [
            ("emits = ['sent', 'lost'] # x", 10, "'sent'"),
            ("administrator = true # x", 17, "true"),
            ("tools = [{ name = \"a\" }]", 10, "{ name = \"a\" }]"),
            ("[[tools]]", 1, "[[tools]]"),
            ("name = 'é', x", 8, "'é'"),
            ("a", 9, ""),
        ] {
            let text = format!("# é\n{line}\nb = 1");
            assert_eq!(&text[value_at(&text, 2, column)], value, "{line}");
        }
        assert_eq!(value_at("\u{feff}a = 1", 1, 5), 7..8);
        assert_eq!(value_at("", 7, 7), 0..0);
    }

    #[test]
    fn render_accepts_any_span() {
        let text = "é = 1\r\nb = '日'\n";
        for start in 0..=text.len() + 1 {
            for end in 0..=text.len() + 1 {
                drop(render_plain(text, start..end));
            }
        }
    }
}
