//! The nats-server configuration parser and its digest.

use mesh_server::conf::{Conf, Map, Value};

use super::check::assert_printable;

/// Parses the input as a configuration file.
pub(super) fn conf(input: &[u8]) {
    let Ok(text) = str::from_utf8(input) else { return };
    match Conf::parse(text) {
        Ok(conf) => check_parsed(text, &conf),
        Err(error) => {
            assert_printable(&error, input);
            let line = usize::try_from(error.line).expect("a number");
            let lines: Vec<&str> = text.split('\n').collect();
            assert!(line >= 1 && line <= lines.len(), "line {line} of {}", lines.len());
            let column = usize::try_from(error.column).expect("a number");
            assert!(column >= 1 && column <= lines[line - 1].chars().count() + 1, "{error}");
        }
    }
}

fn check_parsed(text: &str, conf: &Conf) {
    let line_count = u32::try_from(text.split('\n').count()).expect("a number");
    check_map(conf.root(), line_count);
    for layout in [
        Layout { separator: " ", terminator: "\n", quote: '"' },
        Layout { separator: " : ", terminator: ";", quote: '\'' },
    ] {
        let Some(encoded) = layout.map(conf.root()) else { continue };
        let reparsed = Conf::parse(&encoded);
        let reparsed = reparsed.unwrap_or_else(|error| panic!("{encoded:?}: {error}"));
        assert!(is_equivalent(conf.root(), reparsed.root()), "{encoded:?}");
        assert_eq!(reparsed.digest(), conf.digest(), "{encoded:?}");
    }
    // Comments and blank lines do not affect the digest.
    let commented = format!("# before\n{text}\n# after\n");
    assert_eq!(Conf::parse(&commented).expect("the same file").digest(), conf.digest());
}

fn is_equivalent(left: &Map, right: &Map) -> bool {
    Value::Map(left.clone()).is_equivalent(&Value::Map(right.clone()))
}

/// Line numbers are within the file, keys are unique, and lookups ignore case.
fn check_map(map: &Map, line_count: u32) {
    for (key, node) in map.iter() {
        assert!((1..=line_count).contains(&node.line), "line {} of {line_count}", node.line);
        let found = map.get(&key.to_ascii_uppercase()).expect("the key");
        assert!(std::ptr::eq(found, node), "duplicate key {key}");
        check_value(&node.value, line_count);
    }
}

fn check_value(value: &Value, line_count: u32) {
    match value {
        Value::Map(map) => check_map(map, line_count),
        Value::List(list) => list.iter().for_each(|node| check_value(&node.value, line_count)),
        _ => {}
    }
}

/// The syntax variant in which a configuration is written.
struct Layout {
    separator: &'static str,
    terminator: &'static str,
    quote: char,
}

impl Layout {
    /// Encodes the entries of a map. Returns `None` if this layout cannot represent one of its
    /// strings.
    fn map(&self, map: &Map) -> Option<String> {
        let mut encoded = String::new();
        for (key, node) in map.iter() {
            // Keys have no escape sequences.
            let quote = if key.contains('"') { '\'' } else { '"' };
            encoded.push_str(&format!("{quote}{key}{quote}"));
            encoded.push_str(self.separator);
            encoded.push_str(&self.value(&node.value)?);
            encoded.push_str(self.terminator);
        }
        Some(encoded)
    }

    fn value(&self, value: &Value) -> Option<String> {
        Some(match value {
            Value::String(text) => self.text(text)?,
            Value::Bool(flag) => flag.to_string(),
            Value::Integer(integer) => integer.to_string(),
            Value::Float(real) if real.to_string().contains('.') => real.to_string(),
            Value::Float(real) => format!("{real}.0"),
            Value::List(list) => {
                let parts: Option<Vec<_>> =
                    list.iter().map(|node| self.value(&node.value)).collect();
                format!("[{}]", parts?.join(", "))
            }
            Value::Map(inner) => format!("{{{}}}", self.map(inner)?),
        })
    }

    fn text(&self, text: &str) -> Option<String> {
        if self.quote == '\'' {
            return (!text.contains('\'')).then(|| format!("'{text}'"));
        }
        Some(format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"")))
    }
}
