//! Parser for stored headers: a `NATS/1.0` line, `name: value` lines and an empty line.

use mesh_core::message::Headers;

use crate::convert::append_header;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HeaderBlockError {
    #[error("headers do not start with the line NATS/1.0")]
    Version,
    #[error("header line without `:` at offset {offset}")]
    Colon { offset: usize },
    #[error("unexpected data after the headers at offset {offset}")]
    Trailing { offset: usize },
    /// A cluster member discards such a message when it arrives over a route.
    #[error("Nats-Trace-Only header at offset {offset}")]
    TraceOnly { offset: usize },
}

/// Parses a header block, preserving order. Skips headers that are reserved for the broker or invalid.
pub(crate) fn parse(block: &[u8]) -> Result<Headers, HeaderBlockError> {
    let (version, mut rest) = split_line(block);
    if version.trim_ascii_end() != b"NATS/1.0" {
        return Err(HeaderBlockError::Version);
    }
    let mut headers = Headers::default();
    loop {
        let offset = block.len() - rest.len();
        let line;
        (line, rest) = split_line(rest);
        if line.is_empty() {
            let offset = block.len() - rest.len();
            return rest.is_empty().then_some(headers).ok_or(HeaderBlockError::Trailing { offset });
        }
        if !line.contains(&b':') {
            return Err(HeaderBlockError::Colon { offset });
        }
        if line.starts_with(b"Nats-Trace-Only:") {
            return Err(HeaderBlockError::TraceOnly { offset });
        }
        match std::str::from_utf8(line).ok().and_then(|line| line.split_once(':')) {
            Some((name, value)) => {
                append_header(&mut headers, name, value.trim_matches([' ', '\t']));
            }
            None => tracing::debug!("skipped a header that is not UTF-8"),
        }
    }
}

/// Splits at the first CRLF.
fn split_line(bytes: &[u8]) -> (&[u8], &[u8]) {
    match bytes.windows(2).position(|pair| pair == b"\r\n") {
        Some(end) => (&bytes[..end], &bytes[end + 2..]),
        None => (bytes, &[]),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn preserves_order_case_and_repeats() {
        let block = "NATS/1.0\r\nX-One: 1\r\nx-one:é\r\nempty:\r\nx-one: \t3 \r\n\r\n";
        let expected = [("X-One", "1"), ("x-one", "é"), ("empty", ""), ("x-one", "3")];
        assert_eq!(parse(block.as_bytes()).unwrap().iter().collect::<Vec<_>>(), expected);
    }

    #[test]
    fn skips_reserved_and_invalid_headers() {
        let reserved = [b"Nats-Msg-Id: 7".as_slice(), b"nats-rollup: sub"];
        let invalid = [b"a b: c".as_slice(), b": c", b"b: c\nd: e", b" b: c", b"b: \xff"];
        for line in reserved.into_iter().chain(invalid) {
            let headers = parse(&[b"NATS/1.0\r\nx: 1\r\n", line, b"\r\ny: 2\r\n\r\n"].concat());
            assert_eq!(headers.unwrap().iter().collect::<Vec<_>>(), [("x", "1"), ("y", "2")]);
        }
    }

    #[test]
    fn errors_report_the_offset() {
        for (block, error) in [
            ("", HeaderBlockError::Version),
            ("NATS/1.0 503\r\n\r\n", HeaderBlockError::Version),
            ("NATS/1.0\r\na: b\r\nc\r\n\r\n", HeaderBlockError::Colon { offset: 16 }),
            ("NATS/1.0\r\na: b\r\n\r\nc: d\r\n", HeaderBlockError::Trailing { offset: 18 }),
            ("NATS/1.0\r\nNats-Trace-Only:1\r\n\r\n", HeaderBlockError::TraceOnly { offset: 10 }),
        ] {
            assert_eq!(parse(block.as_bytes()), Err(error), "{block:?}");
        }
    }

    proptest! {
        #[test]
        fn parsed_headers_round_trip(block in "(NATS/1.0\r\n)?([a: \r\né\u{0}]|\r\n){0,40}") {
            if let Ok(headers) = parse(block.as_bytes()) {
                let lines: String = headers.iter().map(|(n, v)| format!("{n}: {v}\r\n")).collect();
                prop_assert_eq!(parse(format!("NATS/1.0\r\n{lines}\r\n").as_bytes()), Ok(headers));
            }
        }
    }
}
