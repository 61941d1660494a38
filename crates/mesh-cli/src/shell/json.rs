//! JSON output that is safe to print on a terminal.

use std::io;

use mesh_core::text::needs_escape;
use serde::Serialize;
use serde_json::ser::{Formatter, Serializer};
use serde_json::value::RawValue;

/// A command's output, preceded by the `schema` key.
#[derive(Serialize)]
struct Document<'a, A> {
    schema: &'a str,
    #[serde(flatten)]
    output: &'a A,
}

/// Serialises `output` as one line of JSON with `schema` as the first key. Terminal control
/// characters are escaped.
pub(crate) fn to_line(schema: &str, output: &impl Serialize) -> io::Result<String> {
    let mut line = Vec::new();
    Document { schema, output }
        .serialize(&mut Serializer::with_formatter(&mut line, TerminalSafeFormatter))?;
    line.push(b'\n');
    String::from_utf8(line).map_err(io::Error::other)
}

/// Writes compact JSON, and also escapes the terminal control characters that JSON allows
/// unescaped.
struct TerminalSafeFormatter;

impl Formatter for TerminalSafeFormatter {
    fn write_string_fragment<W>(&mut self, writer: &mut W, fragment: &str) -> io::Result<()>
    where
        W: ?Sized + io::Write,
    {
        let mut rest = fragment;
        while let Some((index, control)) = rest.char_indices().find(|(_, c)| needs_escape(*c)) {
            writer.write_all(&rest.as_bytes()[..index])?;
            writer.write_all(escape(control).as_bytes())?;
            rest = &rest[index + control.len_utf8()..];
        }
        writer.write_all(rest.as_bytes())
    }

    /// Escapes raw JSON in the same way. Literal line breaks and tabs can only occur between
    /// tokens, so they are replaced with spaces.
    fn write_raw_fragment<W>(&mut self, writer: &mut W, fragment: &str) -> io::Result<()>
    where
        W: ?Sized + io::Write,
    {
        let mut text = String::with_capacity(fragment.len());
        for c in fragment.chars() {
            match c {
                '\n' | '\r' | '\t' => text.push(' '),
                _ if needs_escape(c) => text.push_str(&escape(c)),
                _ => text.push(c),
            }
        }
        writer.write_all(text.as_bytes())
    }
}

/// Returns the JSON escape of a control character. All of them are in the Basic Multilingual Plane,
/// so one `\u` escape is enough.
fn escape(control: char) -> String {
    format!("\\u{:04x}", u32::from(control))
}

/// Removes whitespace between tokens and escapes terminal control characters. Number formats and
/// key order are preserved.
pub(crate) fn compact(text: &RawValue) -> Box<RawValue> {
    let mut result = String::with_capacity(text.get().len());
    let mut in_string = false;
    let mut after_backslash = false;
    for c in text.get().chars() {
        match c {
            _ if after_backslash => after_backslash = false,
            '\\' => after_backslash = true,
            '"' => in_string = !in_string,
            _ if !in_string && c.is_ascii_whitespace() => continue,
            _ => {}
        }
        if needs_escape(c) {
            result.push_str(&escape(c));
        } else {
            result.push(c);
        }
    }
    RawValue::from_string(result).unwrap_or_else(|_| text.to_owned())
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    #[test]
    fn control_characters_in_strings_are_escaped_and_round_trip() {
        let name = "é\u{9b}31m\u{7f}\u{202e}\"\\\n\u{1b}[0m😀";
        let line = to_line("test/1", &HashMap::from([("name", name)])).unwrap();
        let escaped = r#"é\u009b31m\u007f\u202e\"\\\n\u001b[0m😀"#;
        assert_eq!(line, format!("{{\"schema\":\"test/1\",\"name\":\"{escaped}\"}}\n"));
    }

    #[test]
    fn control_characters_in_raw_json_are_escaped_and_round_trip() {
        let text = "{ \"a\\\\\" :\n[1.50,\t\"x \u{202e}\u{7f}\\\" ]\",  1e400 ] }";
        let body = RawValue::from_string(text.to_owned()).unwrap();
        let expected = r#"{"a\\":[1.50,"x \u202e\u007f\" ]",1e400]}"#;
        assert_eq!(compact(&body).get(), expected);
        let line = to_line("test/1", &HashMap::from([("body", body)])).unwrap();
        assert!(!line.trim_end().contains(needs_escape), "{line}");
        let parsed: HashMap<String, Box<RawValue>> = serde_json::from_str(&line).unwrap();
        assert_eq!(compact(&parsed["body"]).get(), expected);
    }
}
