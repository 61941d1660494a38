//! The parser. It accepts a subset of nats-server's syntax and interprets it in the same way.

use std::collections::HashSet;

use super::scanner::{Scanner, is_newline, is_space};
use super::{ConfError, Map, Node, Value};

/// The maximum nesting depth of lists and maps.
const MAX_DEPTH: u32 = 32;

/// Parses a whole file. Entries are separated by newlines, commas or semicolons.
pub(super) fn parse_file(text: &str) -> Result<Map, ConfError> {
    let mut scanner = Scanner::new(text);
    let mut map = Map::default();
    loop {
        scanner.skip_trivia();
        if scanner.peek().is_none() {
            return check_unique_keys(map);
        }
        let line = scanner.line();
        let key = parse_key(&mut scanner)?;
        // At the top level, unlike inside a map, the value must start on the separator's line.
        scanner.take_while(is_space);
        if take_separator(&mut scanner) {
            scanner.skip_blanks();
        }
        parse_entry(&mut map, &mut scanner, line, key, 0)?;
        scanner.skip_blanks();
        let is_terminated = scanner.skip_comment()
            || scanner.take(',')
            || scanner.take(';')
            || scanner.peek().is_none_or(is_newline);
        if !is_terminated {
            return Err(scanner.expected("the end of the line"));
        }
    }
}

/// Rejects duplicate keys, of which the server would silently use the last.
fn check_unique_keys(map: Map) -> Result<Map, ConfError> {
    let mut seen = HashSet::with_capacity(map.len());
    let duplicate = map.iter().find(|(key, _)| !seen.insert(key.to_ascii_lowercase()));
    if let Some((key, node)) = duplicate {
        let message = format!("duplicate key {key:?} (keys are case-insensitive)");
        return Err(ConfError { line: node.line, column: 1, message });
    }
    Ok(map)
}

fn parse_entry(
    map: &mut Map,
    scanner: &mut Scanner<'_>,
    line: u32,
    key: String,
    depth: u32,
) -> Result<(), ConfError> {
    let value = parse_value(scanner, depth)?;
    map.0.push((key, Node { line, value }));
    Ok(())
}

fn parse_key(scanner: &mut Scanner<'_>) -> Result<String, ConfError> {
    let quote = scanner.peek().filter(|c| matches!(c, '"' | '\''));
    if let Some(quote) = quote {
        scanner.next();
        // Keys do not support escape sequences.
        let key = scanner.take_while(|c| c != quote && !c.is_control() && c != '\\');
        return if scanner.take(quote) {
            Ok(key.to_owned())
        } else {
            Err(scanner.expected("a closing quote"))
        };
    }
    let key = scanner.take_while(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.'));
    if key.is_empty() {
        return Err(scanner.expected("a key"));
    }
    // The server would treat everything up to the next space or separator as part of the key.
    if !scanner.peek().is_some_and(|c| is_space(c) || is_separator(c)) {
        return Err(scanner.expected("a space or a colon"));
    }
    if key.eq_ignore_ascii_case("include") {
        return Err(scanner.error(
            "`include` is not supported, because changes to included files are not detected",
        ));
    }
    Ok(key.to_owned())
}

fn is_separator(c: char) -> bool {
    matches!(c, ':' | '=')
}

fn take_separator(scanner: &mut Scanner<'_>) -> bool {
    scanner.take(':') || scanner.take('=')
}

fn parse_value(scanner: &mut Scanner<'_>, depth: u32) -> Result<Value, ConfError> {
    if depth == MAX_DEPTH {
        return Err(scanner.error(format!(
            "lists and maps are nested {MAX_DEPTH} levels deep, which is the limit"
        )));
    }
    match scanner.peek() {
        Some('[') => parse_list(scanner, depth + 1).map(Value::List),
        Some('{') => parse_map(scanner, depth + 1).map(Value::Map),
        Some('"') => parse_double_quoted(scanner).map(Value::String),
        Some('\'') => parse_single_quoted(scanner).map(Value::String),
        Some(c) if c == '-' || c.is_ascii_digit() => parse_number(scanner),
        _ => parse_unquoted(scanner),
    }
}

fn parse_list(scanner: &mut Scanner<'_>, depth: u32) -> Result<Vec<Node>, ConfError> {
    scanner.next();
    let mut list = Vec::new();
    loop {
        scanner.skip_trivia();
        if scanner.take(']') {
            return Ok(list);
        }
        let line = scanner.line();
        list.push(Node { line, value: parse_value(scanner, depth)? });
        scanner.skip_blanks();
        scanner.skip_comment();
        if scanner.take(']') {
            return Ok(list);
        }
        if !scanner.take(',') && !scanner.peek().is_some_and(is_newline) {
            return Err(scanner.expected("a comma or `]`"));
        }
    }
}

fn parse_map(scanner: &mut Scanner<'_>, depth: u32) -> Result<Map, ConfError> {
    scanner.next();
    let mut map = Map::default();
    loop {
        scanner.skip_trivia();
        if scanner.take('}') {
            return check_unique_keys(map);
        }
        let line = scanner.line();
        let key = parse_key(scanner)?;
        scanner.take_while(is_space);
        if take_separator(scanner) {
            scanner.take_while(is_space);
        }
        parse_entry(&mut map, scanner, line, key, depth)?;
        scanner.skip_blanks();
        scanner.skip_comment();
        if scanner.take('}') {
            return check_unique_keys(map);
        }
        let has_delimiter =
            scanner.take(',') || scanner.take(';') || scanner.peek().is_some_and(is_newline);
        if !has_delimiter {
            return Err(scanner.expected("a comma or `}`"));
        }
    }
}

fn parse_double_quoted(scanner: &mut Scanner<'_>) -> Result<String, ConfError> {
    scanner.next();
    let mut text = String::new();
    loop {
        text.push_str(scanner.take_while(|c| c != '"' && c != '\\' && is_plain(c)));
        match scanner.peek() {
            Some('"') => {
                scanner.next();
                return Ok(text);
            }
            Some('\\') => {
                scanner.next();
                text.push(parse_escape(scanner)?);
            }
            _ => return Err(scanner.expected("a closing quote")),
        }
    }
}

fn parse_escape(scanner: &mut Scanner<'_>) -> Result<char, ConfError> {
    let expected = "one of `\\t`, `\\n`, `\\r`, `\\\"`, `\\\\` or `\\x` with two hex digits";
    let start = scanner.clone();
    match scanner.next() {
        Some('t') => Ok('\t'),
        Some('n') => Ok('\n'),
        Some('r') => Ok('\r'),
        Some(c @ ('"' | '\\')) => Ok(c),
        Some('x') => {
            // `from_str_radix` would accept a leading `+`.
            let digits = scanner.rest().get(..2).filter(|digits| !digits.starts_with('+'));
            let digits = digits.ok_or_else(|| start.expected(expected))?;
            let code = u8::from_str_radix(digits, 16).map_err(|_| start.expected(expected))?;
            let c = char::from(code);
            // Bytes above 127 may not be valid UTF-8, and control characters have several JSON
            // encodings.
            if !c.is_ascii() || !is_plain(c) {
                return Err(start.error("expected a printable ASCII character"));
            }
            scanner.next();
            scanner.next();
            Ok(c)
        }
        _ => Err(start.expected(expected)),
    }
}

fn parse_single_quoted(scanner: &mut Scanner<'_>) -> Result<String, ConfError> {
    scanner.next();
    let text = scanner.take_while(|c| c != '\'' && is_plain(c));
    if scanner.take('\'') { Ok(text.to_owned()) } else { Err(scanner.expected("a closing quote")) }
}

fn is_plain(c: char) -> bool {
    !c.is_control() || matches!(c, '\t' | '\n' | '\r')
}

/// Parses an integer with an optional size suffix, or a float. A second dot makes it an IP address,
/// which is a string.
fn parse_number(scanner: &mut Scanner<'_>) -> Result<Value, ConfError> {
    let start = scanner.clone();
    let is_digit = |c: char| c.is_ascii_digit();
    let sign = if scanner.take('-') { "-" } else { "" };
    let integer_part = scanner.take_while(is_digit);
    if integer_part.is_empty() {
        return Err(scanner.expected("a digit"));
    }
    if scanner.take('.') {
        let fraction = scanner.take_while(is_digit);
        if fraction.is_empty() {
            return Err(scanner.expected("a digit"));
        }
        if scanner.peek() == Some('.') && sign.is_empty() {
            let rest = scanner.take_while(|c| c.is_ascii_digit() || matches!(c, '.' | ':' | '-'));
            return Ok(Value::String(format!("{integer_part}.{fraction}{rest}")));
        }
        let float: f64 = format!("{sign}{integer_part}.{fraction}")
            .parse()
            .map_err(|_| start.expected("a number"))?;
        // Outside this range, Go's JSON encoder uses exponent notation, which would change the
        // digest.
        let is_in_range = float == 0.0 || (1e-6..1e21).contains(&float.abs());
        return if is_in_range {
            Ok(Value::Float(float))
        } else {
            Err(start.error("the number is out of range"))
        };
    }
    let suffix = scanner.take_while(|c| c.is_ascii_alphabetic());
    let multiplier =
        match suffix.to_ascii_lowercase().as_str() {
            "" => 1,
            "k" => 1000,
            "kb" => 1 << 10,
            "m" => 1_000_000,
            "mb" => 1 << 20,
            "g" => 1_000_000_000,
            "gb" => 1 << 30,
            _ => return Err(start.error(
                "invalid number suffix: expected k, kb, m, mb, g or gb (strings must be quoted)",
            )),
        };
    let integer: Option<i64> = format!("{sign}{integer_part}").parse().ok();
    let integer = integer.and_then(|integer| integer.checked_mul(multiplier));
    integer.map(Value::Integer).ok_or_else(|| start.error("the number is out of range"))
}

fn parse_unquoted(scanner: &mut Scanner<'_>) -> Result<Value, ConfError> {
    let start = scanner.clone();
    if scanner.peek() == Some('$') {
        return Err(
            scanner.error("variables are not supported: write the value, or quote the string")
        );
    }
    let word = scanner.take_while(|c| {
        c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.' | '/' | ':' | '@' | '*')
    });
    let is_terminated =
        scanner.peek().is_none_or(|c| is_space(c) || matches!(c, ',' | ';' | ']' | '}'));
    if word.is_empty() || !is_terminated || word.starts_with(['.', '/', ':']) {
        return Err(start.expected("a value (strings must be quoted)"));
    }
    Ok(match word.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" => Value::Bool(true),
        "false" | "no" | "off" => Value::Bool(false),
        _ => Value::String(word.to_owned()),
    })
}
