//! Reading and safely displaying untrusted text.

use std::fmt;

/// The error of [`decode`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the text is not UTF-8; save it with that encoding")]
pub struct NotUtf8;

impl From<NotUtf8> for std::io::Error {
    fn from(error: NotUtf8) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, error)
    }
}

/// Returns the text of a user's file, without the byte order mark that Windows tools write.
///
/// ```
/// use mesh_core::text::{NotUtf8, decode};
///
/// assert_eq!(decode(b"\xef\xbb\xbf{}"), Ok("{}"));
/// assert_eq!(decode(b"\xff\xfe{\0}\0"), Err(NotUtf8));
/// ```
///
/// # Errors
/// Fails for any encoding but UTF-8.
pub fn decode(bytes: &[u8]) -> Result<&str, NotUtf8> {
    str::from_utf8(bytes).map(|text| text.trim_start_matches('\u{feff}')).map_err(|_| NotUtf8)
}

/// Displays text with terminal control characters and line breaks escaped.
///
/// ```
/// use mesh_core::text::Printable;
///
/// let name = "a\u{1b}[2J\n\u{202e}b\u{200b}";
/// assert_eq!(Printable(name).to_string(), r"a\u{1b}[2J\n\u{202e}b\u{200b}");
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Printable<'a>(
    /// The text to display.
    pub &'a str,
);

impl fmt::Display for Printable<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut plain = self.0.split(needs_escape);
        f.write_str(plain.next().unwrap_or_default())?;
        for (special, plain) in self.0.chars().filter(|c| needs_escape(*c)).zip(plain) {
            write!(f, "{}{plain}", special.escape_default())?;
        }
        Ok(())
    }
}

/// Returns `true` for control, line separator, bidirectional and zero-width characters. All of them
/// are below U+10000.
#[must_use]
pub fn needs_escape(c: char) -> bool {
    c.is_control()
        || matches!(
            c,
            '\u{ad}'
                | '\u{61c}'
                | '\u{180e}'
                | '\u{200b}'..='\u{200f}'
                | '\u{2028}'..='\u{202e}'
                | '\u{2060}'..='\u{206f}'
                | '\u{feff}'
        )
}

/// Parses exactly `digits` lowercase hexadecimal digits.
#[must_use]
pub fn parse_hex(text: &str, digits: usize) -> Option<u128> {
    let valid =
        text.len() == digits && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    u128::from_str_radix(text, 16).ok().filter(|_| valid)
}

/// Implements `Display` for types with an `as_str` method.
macro_rules! impl_display {
    ($($type:ty),+) => {$(
        impl std::fmt::Display for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.as_str())
            }
        }
    )+};
}

/// Implements `AsRef<str>`, `Display` and `Debug` for a string newtype with an `as_str` method.
///
/// With an error type, also implements parsing and serde through the validating `new`.
macro_rules! impl_text {
    ($name:ident $(<$lifetime:lifetime>)?) => {
        $crate::text::impl_display!($name$(<$lifetime>)?);

        impl AsRef<str> for $name$(<$lifetime>)? {
            fn as_ref(&self) -> &str {
                self.as_str()
            }
        }

        impl std::fmt::Debug for $name$(<$lifetime>)? {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                write!(f, concat!(stringify!($name), "({:?})"), self.as_str())
            }
        }
    };
    ($name:ident, $error:ty) => {
        $crate::text::impl_text!($name);

        impl std::str::FromStr for $name {
            type Err = $error;
            fn from_str(text: &str) -> Result<Self, $error> {
                Self::new(text)
            }
        }

        impl TryFrom<&str> for $name {
            type Error = $error;
            fn try_from(text: &str) -> Result<Self, $error> {
                Self::new(text)
            }
        }

        impl TryFrom<String> for $name {
            type Error = $error;
            fn try_from(text: String) -> Result<Self, $error> {
                Self::new(text.as_str())
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = <String as serde::Deserialize>::deserialize(deserializer)?;
                Self::try_from(text).map_err(serde::de::Error::custom)
            }
        }
    };
}

pub(crate) use impl_display;
pub(crate) use impl_text;

/// Implements `From` for the variants of an error whose messages quote their contents. Unlike
/// thiserror's `#[from]`, it does not also make them a `source`, which reporters would print again.
#[doc(hidden)]
#[macro_export]
macro_rules! impl_from {
    ($outer:ty: $($variant:ident($inner:ty)),+) => {
        $(impl From<$inner> for $outer {
            fn from(error: $inner) -> Self {
                Self::$variant(error)
            }
        })+
    };
}

/// Returns the part of a chain of causes that follows the last one that `message` quotes.
///
/// Log lines show only an error's own message, which therefore quotes its cause. Reporters such as
/// anyhow also print each `source`, and would repeat it.
pub(crate) fn unquoted_cause<'a>(
    message: &str,
    cause: &'a (dyn std::error::Error + 'static),
) -> Option<&'a (dyn std::error::Error + 'static)> {
    let is_quoted = |cause: &&(dyn std::error::Error + 'static)| {
        // Libraries put their own prefixes, such as `IO error: `, before the text that matters.
        let text = cause.to_string();
        text.rsplit(": ").next().is_some_and(|end| !end.is_empty() && message.contains(end))
    };
    let causes = std::iter::successors(Some(cause), |&cause| cause.source());
    causes.filter(is_quoted).last().map_or(Some(cause), |quoted| quoted.source())
}

/// Joins an error and its causes with `: `. A cause that the text already contains is omitted.
#[must_use]
pub fn error_chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.map(ToString::to_string).fold(error.to_string(), |text, cause| {
        if text.to_lowercase().contains(&cause.to_lowercase()) {
            text
        } else {
            format!("{text}: {cause}")
        }
    })
}
