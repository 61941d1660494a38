//! Percent-encoding with strict decoding. The `percent-encoding` crate accepts invalid escapes.

use std::borrow::Cow;

/// A decoding error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PercentError {
    BadEscape { offset: usize },
    NotUtf8 { offset: usize },
}

/// Escapes every byte for which `is_literal` is false, with uppercase digits.
pub(crate) fn encode(text: &str, is_literal: impl Fn(u8) -> bool) -> Cow<'_, str> {
    if text.bytes().all(&is_literal) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len() + 16);
    for byte in text.bytes() {
        if is_literal(byte) {
            escaped.push(byte.into());
        } else {
            escaped.push_str(percent_encoding::percent_encode_byte(byte));
        }
    }
    Cow::Owned(escaped)
}

/// Decodes uppercase and lowercase escapes, borrowing `text` if it has none.
pub(crate) fn decode(text: &str) -> Result<Cow<'_, str>, PercentError> {
    let bytes = text.as_bytes();
    if !text.contains('%') {
        return Ok(Cow::Borrowed(text));
    }
    let mut decoded = Vec::with_capacity(bytes.len());
    let mut offset = 0;
    while let Some(&byte) = bytes.get(offset) {
        if byte == b'%' {
            let digit = |index: usize| char::from(*bytes.get(index)?).to_digit(16);
            let (Some(high), Some(low)) = (digit(offset + 1), digit(offset + 2)) else {
                return Err(PercentError::BadEscape { offset });
            };
            decoded.push((high << 4 | low) as u8);
            offset += 3;
        } else {
            decoded.push(byte);
            offset += 1;
        }
    }
    match String::from_utf8(decoded) {
        Ok(decoded) => Ok(Cow::Owned(decoded)),
        Err(error) => Err(PercentError::NotUtf8 {
            offset: raw_offset(text, error.utf8_error().valid_up_to()),
        }),
    }
}

/// Maps an offset in the decoded text to the offset in the encoded `text`.
pub(crate) fn raw_offset(text: &str, decoded: usize) -> usize {
    let bytes = text.as_bytes();
    let mut offset = 0;
    for _ in 0..decoded {
        offset += if bytes.get(offset) == Some(&b'%') { 3 } else { 1 };
    }
    offset.min(bytes.len())
}

/// Returns `true` if mxesc1, the percent-encoding for backbone topics, leaves this byte unescaped
/// (protocol §8).
pub(crate) fn is_mxesc1_literal(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'~')
}

/// Returns the length of `text` after mxesc1 encoding.
pub(crate) fn mxesc1_len(text: &str) -> usize {
    text.bytes().map(|byte| if is_mxesc1_literal(byte) { 1 } else { 3 }).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_escapes_and_utf8_have_offsets() {
        assert_eq!(decode("p%40ss%c3%A9").unwrap(), "p@ssé");
        assert_eq!(decode("a%zz"), Err(PercentError::BadEscape { offset: 1 }));
        assert_eq!(decode("a%4"), Err(PercentError::BadEscape { offset: 1 }));
        assert_eq!(decode("a%"), Err(PercentError::BadEscape { offset: 1 }));
        assert_eq!(decode("é%40%ff"), Err(PercentError::NotUtf8 { offset: 5 }));
        assert_eq!(decode("a%+1"), Err(PercentError::BadEscape { offset: 1 }));
    }
}
