//! W3C trace context.

use std::fmt;
use std::num::{NonZeroU64, NonZeroU128};
use std::str::FromStr;

use super::headers::{Headers, line_break};
use super::{BAGGAGE, TRACEPARENT, TRACESTATE};
use crate::text::parse_hex;

/// The W3C trace context of a message, as received. An invalid context never invalidates an event.
/// Call [`sanitised`](Self::sanitised) before propagating it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TraceContext {
    /// `traceparent`.
    pub traceparent: Option<String>,
    /// `tracestate`; several headers are joined with `,`.
    pub tracestate: Option<String>,
    /// `baggage`; several headers are joined with `,`.
    pub baggage: Option<String>,
}

/// The error returned by [`TraceContext::check`]. It omits the text, which may be personal data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TraceContextError {
    /// `traceparent` is invalid.
    #[error(transparent)]
    Parent(#[from] TraceParentError),
    /// `tracestate` is invalid, or has no `traceparent`.
    #[error(
        "tracestate: expected a traceparent, and up to 32 members like `key=value` in 512 bytes"
    )]
    State,
    /// `baggage` is invalid.
    #[error(
        "baggage: expected up to 64 members like `key=value` in 8192 bytes, separated by commas; \
         percent-encode each value, as in `user=Ann%20Lee`"
    )]
    Baggage,
}

impl TraceContext {
    /// The maximum size of a propagated `tracestate`, which may have 32 members.
    pub(crate) const MAX_STATE_BYTES: usize = 512;
    /// The maximum size of a propagated `baggage`, which may have 64 members.
    pub(crate) const MAX_BAGGAGE_BYTES: usize = 8192;

    /// Extracts the context from message headers. Lowercase names take precedence. Conflicting
    /// `traceparent` values and values with line breaks are discarded.
    #[must_use]
    pub fn read<'a>(headers: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        Self::from_headers(&Headers(headers.into_iter().collect()))
    }

    pub(super) fn from_headers(headers: &Headers<'_>) -> Self {
        let one_line = |text: &String| line_break(text).is_none();
        Self {
            // As W3C specifies, conflicting values invalidate the trace context but not the
            // message.
            traceparent: headers
                .single(TRACEPARENT)
                .unwrap_or(None)
                .map(Into::into)
                .filter(one_line),
            tracestate: headers.joined(TRACESTATE).filter(one_line),
            baggage: headers.joined(BAGGAGE).filter(one_line),
        }
    }

    /// Returns the parsed `traceparent`, if valid.
    #[must_use]
    pub fn parent(&self) -> Option<TraceParent> {
        self.traceparent.as_deref()?.parse().ok()
    }

    /// Returns the parts that W3C allows to propagate: a valid `traceparent`, its `tracestate`, and
    /// a valid `baggage`. Each is kept or discarded whole.
    #[must_use]
    pub fn sanitised(self) -> Self {
        let parent = self.parent();
        let state = self.tracestate.filter(|state| parent.is_some() && is_tracestate(state));
        let baggage = self.baggage.filter(|baggage| is_baggage(baggage));
        // W3C allows tabs as whitespace, but message headers do not.
        let trim = |text: String| trimmed(&text).replace('\t', " ");
        Self {
            traceparent: parent.map(|parent| parent.to_string()),
            tracestate: state.map(trim),
            baggage: baggage.map(trim),
        }
    }

    /// Checks that [`sanitised`](Self::sanitised) would discard nothing. An empty part counts as
    /// absent.
    ///
    /// # Errors
    /// Returns a [`TraceContextError`] that names the first invalid part.
    pub fn check(&self) -> Result<(), TraceContextError> {
        let [parent, state, baggage] = [&self.traceparent, &self.tracestate, &self.baggage]
            .map(|part| part.as_deref().filter(|text| !text.is_empty()));
        let parent = parent.map(TraceParent::from_str).transpose()?;
        if state.is_some_and(|state| parent.is_none() || !is_tracestate(state)) {
            return Err(TraceContextError::State);
        }
        if baggage.is_some_and(|baggage| !is_baggage(baggage)) {
            return Err(TraceContextError::Baggage);
        }
        Ok(())
    }

    /// Returns `true` if no part is present.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.headers().next().is_none()
    }

    /// Returns the parts as header names and values.
    pub fn headers(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let all = [
            (TRACEPARENT, &self.traceparent),
            (TRACESTATE, &self.tracestate),
            (BAGGAGE, &self.baggage),
        ];
        all.into_iter().filter_map(|(name, value)| Some((name, value.as_deref()?)))
    }
}

/// Validates `tracestate` members of the form `key=value`. Empty members are allowed.
fn is_tracestate(state: &str) -> bool {
    let key =
        |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-' | b'*' | b'/' | b'@');
    let is_valid = |member: &str| {
        let Some((name, value)) = member.split_once('=') else {
            return false;
        };
        let starts = name.starts_with(|c: char| c.is_ascii_lowercase() || c.is_ascii_digit());
        starts
            && name.len() <= 256
            && name.bytes().all(key)
            && (1..=256).contains(&value.len())
            && value.bytes().all(|byte| matches!(byte, b' '..=b'~') && byte != b'=')
    };
    is_member_list(state, TraceContext::MAX_STATE_BYTES, 32, is_valid)
}

/// Validates `baggage` members of the form `name=value`, with optional properties after `;`.
fn is_baggage(baggage: &str) -> bool {
    let is_valid = |member: &str| {
        let mut parts = member.split(';');
        let pair = parts.next().and_then(|first| first.split_once('='));
        pair.is_some_and(|(name, value)| {
            is_token(trimmed(name)) && is_baggage_value(trimmed(value))
        }) && parts.all(|property| match property.split_once('=') {
            None => is_token(trimmed(property)),
            Some((name, value)) => is_token(trimmed(name)) && is_baggage_value(trimmed(value)),
        })
    };
    is_member_list(baggage, TraceContext::MAX_BAGGAGE_BYTES, 64, is_valid)
}

fn is_member_list(
    text: &str,
    max_bytes: usize,
    max_members: usize,
    is_valid: impl Fn(&str) -> bool,
) -> bool {
    let members = || text.split(',').map(trimmed).filter(|member| !member.is_empty());
    text.len() <= max_bytes
        && (1..=max_members).contains(&members().count())
        && members().all(is_valid)
}

/// Trims spaces and tabs.
fn trimmed(text: &str) -> &str {
    text.trim_matches([' ', '\t'])
}

/// Returns `true` for an HTTP token.
fn is_token(text: &str) -> bool {
    let is_symbol = |byte: u8| b"!#$%&'*+-.^_`|~".contains(&byte);
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || is_symbol(byte))
}

/// Returns `true` for a valid baggage value: visible ASCII except `"`, `,`, `;` and `\`.
fn is_baggage_value(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_graphic() && !b"\",;\\".contains(&byte))
}

/// A W3C `traceparent`: a trace ID and the ID of the sending span.
///
/// ```
/// use mesh_core::event::TraceParent;
///
/// let received: TraceParent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".parse()?;
/// assert_eq!(received.span_id().get(), 0x00f0_67aa_0ba9_02b7);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct TraceParent {
    trace: NonZeroU128,
    span: NonZeroU64,
    flags: u8,
}

/// The error returned for an invalid [`TraceParent`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TraceParentError {
    /// The length is not 55 bytes, or 55 to 256 bytes for a later version.
    #[error("traceparent: invalid length of {found} bytes")]
    Length {
        /// The actual length in bytes.
        found: usize,
    },
    /// A character is not the expected lowercase hexadecimal digit or `-`.
    #[error("traceparent: character not allowed at offset {offset}")]
    Character {
        /// The byte offset of the error.
        offset: usize,
    },
    /// The version is `ff`, which is forbidden.
    #[error("traceparent: version ff is not allowed")]
    Version,
    /// The trace ID or the span ID is all zeros.
    #[error("traceparent: all-zero ID at offset {offset}")]
    Zero {
        /// The byte offset of the ID.
        offset: usize,
    },
}

/// The flags defined in version 00: sampled and random trace ID.
const KNOWN_FLAGS: u8 = 0b11;
const SAMPLED: u8 = 0b01;

const LENGTH: usize = 55;
const TRACE_OFFSET: usize = 3;
const SPAN_OFFSET: usize = 36;
const FLAGS_OFFSET: usize = 53;

impl TraceParent {
    /// The maximum length accepted for a later version.
    pub(crate) const MAX_BYTES: usize = 256;

    /// Returns the trace ID.
    #[must_use]
    pub fn trace_id(&self) -> NonZeroU128 {
        self.trace
    }

    /// Returns the ID of the sending span.
    #[must_use]
    pub fn span_id(&self) -> NonZeroU64 {
        self.span
    }
}

impl FromStr for TraceParent {
    type Err = TraceParentError;

    /// Parses version 00 strictly. A later version is reduced to its version 00 fields, as W3C
    /// requires.
    fn from_str(text: &str) -> Result<Self, TraceParentError> {
        let bytes = text.as_bytes();
        let length = TraceParentError::Length { found: bytes.len() };
        if !(LENGTH..=Self::MAX_BYTES).contains(&bytes.len()) {
            return Err(length);
        }
        for (offset, byte) in bytes.iter().enumerate().take(LENGTH) {
            let is_valid = match offset {
                2 | 35 | 52 => *byte == b'-',
                _ => matches!(byte, b'0'..=b'9' | b'a'..=b'f'),
            };
            if !is_valid {
                return Err(TraceParentError::Character { offset });
            }
        }
        let known = match (&bytes[..2], bytes.get(LENGTH)) {
            (b"ff", _) => return Err(TraceParentError::Version),
            (b"00", None) => KNOWN_FLAGS,
            (b"00", Some(_)) => return Err(length),
            (_, None | Some(b'-')) => SAMPLED,
            (_, Some(_)) => return Err(TraceParentError::Character { offset: LENGTH }),
        };
        let zero = |offset| TraceParentError::Zero { offset };
        let field = |start, digits| parse_hex(&text[start..start + digits], digits).unwrap_or(0);
        let trace = NonZeroU128::new(field(TRACE_OFFSET, 32)).ok_or(zero(TRACE_OFFSET))?;
        let span = NonZeroU64::new(field(SPAN_OFFSET, 16) as u64).ok_or(zero(SPAN_OFFSET))?;
        let flags = field(FLAGS_OFFSET, 2) as u8;
        Ok(Self { trace, span, flags: flags & known })
    }
}

impl fmt::Display for TraceParent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "00-{:032x}-{:016x}-{:02x}", self.trace, self.span, self.flags)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    fn context(parent: &str, state: &str, baggage: &str) -> TraceContext {
        TraceContext {
            traceparent: Some(parent.into()),
            tracestate: Some(state.into()),
            baggage: Some(baggage.into()),
        }
    }

    #[test]
    fn traceparent_is_parsed_strictly() {
        let parse = |text: &str| text.parse::<TraceParent>();
        let parent = parse(PARENT).unwrap();
        assert_eq!(parent.trace_id().get(), 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736);
        assert_eq!(parent.span_id().get(), 0x00f0_67aa_0ba9_02b7);
        assert_eq!(parent.flags, SAMPLED);
        assert_eq!(parent.to_string(), PARENT);
        let zeros = PARENT.replace("4bf92f3577b34da6a3ce929d0e0e4736", &"0".repeat(32));
        assert_eq!(parse(&zeros), Err(TraceParentError::Zero { offset: 3 }));
        let zeros = PARENT.replace("00f067aa0ba902b7", &"0".repeat(16));
        assert_eq!(parse(&zeros), Err(TraceParentError::Zero { offset: 36 }));
        for (text, offset) in [
            (PARENT.replace("4bf", "4Bf"), 4),
            (PARENT.replace("36-", "36 "), 35),
            (PARENT.replace("00-4", "0x-4"), 1),
            (format!("01{}x", &PARENT[2..]), 55),
        ] {
            assert_eq!(parse(&text), Err(TraceParentError::Character { offset }), "{text}");
        }
        assert_eq!(parse(&PARENT.replace("00-4", "ff-4")), Err(TraceParentError::Version));
        for text in ["", &PARENT[..54], &format!("{PARENT}-x"), &format!("cc{}", "-".repeat(300))] {
            assert_eq!(parse(text), Err(TraceParentError::Length { found: text.len() }));
        }
        assert!(parse(&"é".repeat(30)).is_err());
    }

    #[test]
    fn later_versions_are_forwarded_as_version_zero() {
        let later: TraceParent = format!("cc{}-future-field", &PARENT[2..]).parse().unwrap();
        assert_eq!(later.to_string(), PARENT);
        let flags: TraceParent = PARENT.replace("-01", "-ff").parse().unwrap();
        assert_eq!(flags.flags, 3, "undefined flags are cleared");
        let flags: TraceParent = PARENT.replace("-01", "-00").parse().unwrap();
        assert_eq!(flags.flags, 0);
    }

    #[test]
    fn valid_tracestate_is_forwarded_unchanged() {
        let state = "rojo=00f067aa0ba902b7,congo=t61rcWkgMzE , 1t@vendor=a b";
        let baggage = "user%20id = caf%C3%A9;a;b = 1 , k=v=w,k2=";
        let received = context(PARENT, state, baggage);
        assert_eq!(received.clone().sanitised(), received);
    }

    #[test]
    fn tabs_are_forwarded_as_spaces() {
        let sanitised = context(PARENT, "a=1,\tb=2", "a\t=1 ,\tb=2").sanitised();
        assert_eq!(sanitised.tracestate.as_deref(), Some("a=1, b=2"));
        assert_eq!(sanitised.baggage.as_deref(), Some("a =1 , b=2"));
        for (_, value) in sanitised.headers() {
            assert!(crate::message::HeaderValue::new(value.to_owned()).is_ok(), "{value:?}");
        }
    }

    #[test]
    fn invalid_tracestate_is_dropped() {
        let long = |bytes: usize| format!("k={}", "v".repeat(bytes - 2));
        let many = |count| vec!["k=v"; count].join(",");
        for state in ["", ",", "k", "=v", "K=v", "k=", "k=é", "k=a=b", &long(513), &many(33)] {
            assert_eq!(context(PARENT, state, "k=v").sanitised().tracestate, None, "{state}");
        }
        for baggage in
            ["", "k", "=v", "k=\"v\"", "a b=c", "k=v;", "k=v;p=\\", "k=é", &long(8193), &many(65)]
        {
            assert_eq!(context(PARENT, "k=v", baggage).sanitised().baggage, None, "{baggage}");
        }
        assert!(context(PARENT, &many(32), &long(8192)).sanitised().baggage.is_some());
        let invalid_parent = context("00-x", "k=v", "k=v").sanitised();
        assert_eq!(
            (invalid_parent.traceparent, invalid_parent.tracestate),
            (None, None),
            "tracestate requires a valid traceparent"
        );
        assert_eq!(
            invalid_parent.baggage.as_deref(),
            Some("k=v"),
            "baggage is independent of traceparent"
        );
    }

    #[test]
    fn line_breaks_are_dropped_and_lower_case_takes_precedence() {
        let context = TraceContext::read([
            ("Traceparent", "other"),
            ("traceparent", PARENT),
            ("TRACESTATE", "a=1"),
            ("Tracestate", "b=2"),
            ("baggage", "a\r\nx-source: root"),
        ]);
        assert_eq!(context.traceparent.as_deref(), Some(PARENT));
        assert_eq!(context.tracestate.as_deref(), Some("a=1,b=2"));
        assert_eq!(context.baggage, None);
        assert!(TraceContext::read([("traceparent", "a"), ("traceparent", "b")]).is_empty());
    }
}
