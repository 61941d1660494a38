//! The reader of a nats-server's configuration, and the digest of what was read.

use mesh_control::conf::{Conf, Map, Value};

use super::check::printable;

/// A text as a server's file.
pub(super) fn conf(input: &[u8]) {
    let Ok(text) = str::from_utf8(input) else { return };
    match Conf::read(text) {
        Ok(conf) => read(text, &conf),
        Err(error) => {
            printable(&error, input);
            let line = usize::try_from(error.line).expect("a number");
            let lines: Vec<&str> = text.split('\n').collect();
            assert!(line >= 1 && line <= lines.len(), "line {line} of {}", lines.len());
            let column = usize::try_from(error.column).expect("a number");
            assert!(column >= 1 && column <= lines[line - 1].chars().count() + 1, "{error}");
        }
    }
}

fn read(text: &str, conf: &Conf) {
    let most = u32::try_from(text.split('\n').count()).expect("a number");
    lines(conf.root(), most);
    for layout in [
        Layout { between: " ", ends: "\n", quote: '"' },
        Layout { between: " : ", ends: ";", quote: '\'' },
    ] {
        let Some(written) = layout.map(conf.root()) else { continue };
        let again = Conf::read(&written);
        let again = again.unwrap_or_else(|error| panic!("{written:?}: {error}"));
        assert!(says_the_same(conf.root(), again.root()), "{written:?}");
        assert_eq!(again.digest(), conf.digest(), "{written:?}");
    }
    // Comments and the ends of lines don't count.
    let more = format!("# before\n{text}\n# behind\n");
    assert_eq!(Conf::read(&more).expect("the same file").digest(), conf.digest());
}

fn says_the_same(one: &Map, other: &Map) -> bool {
    Value::Map(one.clone()).says_the_same(&Value::Map(other.clone()))
}

/// Every line is one of the file's, keys stand once, and each is found however it is written.
fn lines(map: &Map, most: u32) {
    for (key, node) in map.iter() {
        assert!((1..=most).contains(&node.line), "line {} of {most}", node.line);
        let found = map.field(&key.to_ascii_uppercase()).expect("the key");
        assert!(std::ptr::eq(found, node), "{key} stands twice");
        inner(&node.value, most);
    }
}

fn inner(value: &Value, most: u32) {
    match value {
        Value::Map(map) => lines(map, most),
        Value::List(list) => list.iter().for_each(|node| inner(&node.value, most)),
        _ => {}
    }
}

/// A way to write a file.
struct Layout {
    between: &'static str,
    ends: &'static str,
    quote: char,
}

impl Layout {
    /// The keys of a map, unless the language has no way to write one of its texts like this.
    fn map(&self, map: &Map) -> Option<String> {
        let mut written = String::new();
        for (key, node) in map.iter() {
            // Nothing is escaped in a key.
            let quote = if key.contains('"') { '\'' } else { '"' };
            written.push_str(&format!("{quote}{key}{quote}"));
            written.push_str(self.between);
            written.push_str(&self.value(&node.value)?);
            written.push_str(self.ends);
        }
        Some(written)
    }

    fn value(&self, value: &Value) -> Option<String> {
        Some(match value {
            Value::Text(text) => self.text(text)?,
            Value::Flag(flag) => flag.to_string(),
            Value::Integer(integer) => integer.to_string(),
            Value::Real(real) if real.to_string().contains('.') => real.to_string(),
            Value::Real(real) => format!("{real}.0"),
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
