//! Computes nats-server's configuration digest.
//!
//! The digest is the SHA-256 of the parsed configuration as Go's JSON encoder writes it: with
//! sorted keys, with `<`, `>` and `&` escaped, and with a trailing newline.

use std::io::{self, Write};

use super::{Map, Value};
use mesh_secrets::digest::Digest;

pub(super) fn digest(root: &Map) -> Digest {
    let mut json = Vec::new();
    // Writing to a vector cannot fail.
    let _ = write_map(root, &mut json);
    json.push(b'\n');
    Digest::compute(json)
}

fn write_value(value: &Value, out: &mut impl Write) -> io::Result<()> {
    match value {
        Value::String(text) => write_string(text, out),
        Value::Bool(flag) => write!(out, "{flag}"),
        Value::Integer(integer) => write!(out, "{integer}"),
        Value::Float(float) => write!(out, "{float}"),
        Value::Map(inner) => write_map(inner, out),
        Value::List(list) => {
            let mut separator = "[";
            for node in list {
                out.write_all(separator.as_bytes())?;
                write_value(&node.value, out)?;
                separator = ",";
            }
            out.write_all(if list.is_empty() { b"[]" } else { b"]" })
        }
    }
}

fn write_map(map: &Map, out: &mut impl Write) -> io::Result<()> {
    let mut sorted: Vec<_> = map.iter().collect();
    sorted.sort_unstable_by_key(|(key, _)| *key);
    out.write_all(b"{")?;
    for (index, (key, node)) in sorted.into_iter().enumerate() {
        if index > 0 {
            out.write_all(b",")?;
        }
        write_string(key, out)?;
        out.write_all(b":")?;
        write_value(&node.value, out)?;
    }
    out.write_all(b"}")
}

fn write_string(text: &str, out: &mut impl Write) -> io::Result<()> {
    out.write_all(b"\"")?;
    let mut rest = text;
    while let Some(offset) = rest.find(is_escaped) {
        let (plain, special) = rest.split_at(offset);
        out.write_all(plain.as_bytes())?;
        let mut chars = special.chars();
        match chars.next() {
            Some(c @ ('"' | '\\')) => write!(out, "\\{c}")?,
            Some('\n') => out.write_all(b"\\n")?,
            Some('\r') => out.write_all(b"\\r")?,
            Some('\t') => out.write_all(b"\\t")?,
            Some(c) => write!(out, "\\u{:04x}", u32::from(c))?,
            None => {}
        }
        rest = chars.as_str();
    }
    out.write_all(rest.as_bytes())?;
    out.write_all(b"\"")
}

fn is_escaped(c: char) -> bool {
    matches!(c, '"' | '\\' | '<' | '>' | '&' | '\u{2028}' | '\u{2029}') || c < ' '
}
