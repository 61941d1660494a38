//! Parser for the text of the server's `-ERR` messages.

/// A parsed `-ERR` message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ServerError {
    Denied(Denial),
    InvalidSubject,
    MaxSubscriptions,
    MaxConnections,
    /// The credentials were revoked or have expired.
    AuthenticationRevoked,
    AuthenticationTimeout,
    Other,
}

/// A permissions violation. The connection stays open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Denial {
    /// A publish to this subject.
    Publish(String),
    /// A publish with this reply subject.
    Reply(String),
    Subscription {
        subject: String,
        queue: Option<String>,
        /// The subscription was active until a configuration reload removed the permission.
        revoked: bool,
    },
}

impl ServerError {
    pub(crate) fn parse(text: &str) -> Self {
        if let Some(denial) = Denial::parse(text) {
            return Self::Denied(denial);
        }
        let known = [
            ("Invalid Subject", Self::InvalidSubject),
            ("Maximum Subscriptions Exceeded", Self::MaxSubscriptions),
            ("Maximum Connections Exceeded", Self::MaxConnections),
            ("Maximum Account Active Connections Exceeded", Self::MaxConnections),
            ("User Authentication Revoked", Self::AuthenticationRevoked),
            ("User Authentication Expired", Self::AuthenticationRevoked),
            ("Account Authentication Expired", Self::AuthenticationRevoked),
            ("Authentication Timeout", Self::AuthenticationTimeout),
        ];
        let found = known.into_iter().find(|(prefix, _)| strip_prefix(text, prefix).is_some());
        found.map_or(Self::Other, |(_, error)| error)
    }
}

impl Denial {
    /// Trailing text is ignored, because newer servers append details.
    fn parse(text: &str) -> Option<Self> {
        let text = strip_prefix(text, "Permissions Violation for ")?;
        if let Some(subject) = strip_prefix(text, "Publish to ") {
            return Some(Self::Publish(unquote(subject)?.0));
        }
        if let Some(reply) = strip_prefix(text, "Publish with Reply of ") {
            return Some(Self::Reply(unquote(reply)?.0));
        }
        let (subject, rest) = unquote(strip_prefix(text, "Subscription to ")?)?;
        let (queue, rest) = match strip_prefix(rest, " using queue ").and_then(unquote) {
            Some((queue, rest)) => (Some(queue), rest),
            None => (None, rest),
        };
        let revoked = strip_prefix(rest, " (sid ").is_some();
        Some(Self::Subscription { subject, queue, revoked })
    }
}

/// Strips a prefix, ignoring ASCII case.
fn strip_prefix<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    let (start, rest) = text.split_at_checked(prefix.len())?;
    start.eq_ignore_ascii_case(prefix).then_some(rest)
}

/// Parses a string in Go's `%q` format from the start of `text`. Returns it and the remaining text.
fn unquote(text: &str) -> Option<(String, &str)> {
    let mut chars = text.strip_prefix('"')?.chars();
    let mut value = String::new();
    loop {
        let next = match chars.next()? {
            '"' => return Some((value, chars.as_str())),
            '\\' => unescape(&mut chars)?,
            other => other,
        };
        value.push(next);
    }
}

/// Parses the escape sequence after a backslash.
fn unescape(chars: &mut std::str::Chars<'_>) -> Option<char> {
    let digits = match chars.next()? {
        'a' => return Some('\x07'),
        'b' => return Some('\x08'),
        't' => return Some('\t'),
        'n' => return Some('\n'),
        'v' => return Some('\x0b'),
        'f' => return Some('\x0c'),
        'r' => return Some('\r'),
        literal @ ('"' | '\\') => return Some(literal),
        'x' => 2,
        'u' => 4,
        'U' => 8,
        _ => return None,
    };
    let code = (0..digits).try_fold(0, |code, _| Some(code << 4 | chars.next()?.to_digit(16)?))?;
    // Go writes `\x` above 0x7f only for bytes that are not valid UTF-8.
    if digits == 2 && code > 0x7f {
        Some(char::REPLACEMENT_CHARACTER)
    } else {
        char::from_u32(code)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn denial(text: &str) -> Option<Denial> {
        Denial::parse(&format!("Permissions Violation for {text}"))
    }

    fn subscription(subject: &str, queue: Option<&str>, revoked: bool) -> Denial {
        Denial::Subscription { subject: subject.into(), queue: queue.map(Into::into), revoked }
    }

    /// Quotes like Go's `%q`, but escapes every character that is not printable ASCII as `\U`.
    fn quote(text: &str) -> String {
        let escape = |c: char| match c {
            '"' | '\\' => format!("\\{c}"),
            ' '..='~' => c.to_string(),
            _ => format!("\\U{:08x}", u32::from(c)),
        };
        format!("\"{}\"", text.chars().map(escape).collect::<String>())
    }

    #[test]
    fn parses_denials() {
        for (text, expected) in [
            (r#"publish to "A.é""#, Denial::Publish("A.é".into())),
            (r#"Publish to "\xff\x7f\u00e9""#, Denial::Publish("\u{fffd}\x7fé".into())),
            (r#"Publish to "\a\b\t\n\v\f\r""#, Denial::Publish("\x07\x08\t\n\x0b\x0c\r".into())),
            (r#"Publish with Reply of "$JS.ACK.x""#, Denial::Reply("$JS.ACK.x".into())),
            (r#"Subscription to "a.>""#, subscription("a.>", None, false)),
            (r#"Subscription to "a" (sid "3")"#, subscription("a", None, true)),
            (
                r#"Subscription to "a" using queue "q" (sid "3")"#,
                subscription("a", Some("q"), true),
            ),
            (r#"Subscription to "a.b", too many tokens"#, subscription("a.b", None, false)),
            (
                r#"Subscription to "a\" using queue ""#,
                subscription("a\" using queue ", None, false),
            ),
        ] {
            assert_eq!(denial(text), Some(expected), "{text}");
        }
    }

    #[test]
    fn rejects_malformed_denials() {
        for subject in ["a", r#""a"#, r#""a\q""#, r#""a\x4""#, r#""\u12é4""#, r#""\ud800""#] {
            assert_eq!(denial(&format!("Publish to {subject}")), None, "{subject}");
        }
    }

    proptest! {
        #[test]
        fn quoted_names_round_trip(subject in any::<String>(), queue in any::<String>()) {
            let text = format!("Subscription to {} using queue {}", quote(&subject), quote(&queue));
            prop_assert_eq!(denial(&text), Some(subscription(&subject, Some(&queue), false)));
        }

        #[test]
        fn parser_never_panics(
            text in r#"(Permissions Violation for (Publish|Subscription) to )?["\\xuUa-f0-9é ]*"#,
        ) {
            let _ = ServerError::parse(&text);
        }
    }
}
