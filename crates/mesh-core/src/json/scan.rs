//! A single-pass, non-recursive JSON validator, and string escaping.

use std::borrow::Cow;

use super::{JsonError, JsonErrorKind, MAX_DEPTH, Value};

/// A cursor in a UTF-8 document.
#[derive(Debug)]
pub(crate) struct Scanner<'a> {
    text: &'a str,
    position: usize,
    depth: usize,
    /// The offset of `text` in its document.
    base: usize,
}

impl<'a> Scanner<'a> {
    /// Checks the size and encoding of `bytes` and returns a scanner at their start.
    pub(crate) fn new(bytes: &'a [u8], max_bytes: usize) -> Result<Self, JsonError> {
        if bytes.len() > max_bytes {
            let kind = JsonErrorKind::TooLarge { max: max_bytes, found: bytes.len() };
            return Err(JsonError::new(kind, max_bytes));
        }
        if bytes.starts_with(b"\xef\xbb\xbf") {
            return Err(JsonError::new(JsonErrorKind::ByteOrderMark, 0));
        }
        match std::str::from_utf8(bytes) {
            Ok(text) => Ok(Self::from_text(text, 0)),
            Err(error) => Err(JsonError::new(JsonErrorKind::NotUtf8, error.valid_up_to())),
        }
    }

    /// Returns a scanner for a value that will be embedded in `levels` containers.
    pub(crate) fn nested(bytes: &'a [u8], levels: usize) -> Result<Self, JsonError> {
        Ok(Self { depth: levels, ..Self::new(bytes, usize::MAX)? })
    }

    /// Returns a scanner for a validated value. Offsets stay relative to the document.
    pub(crate) fn for_value(value: Value<'a>) -> Self {
        Self::from_text(value.text, value.offset)
    }

    fn from_text(text: &'a str, base: usize) -> Self {
        Self { text, position: 0, depth: 0, base }
    }

    /// Returns the document offset of the next byte.
    pub(crate) fn offset(&self) -> usize {
        self.base + self.position
    }

    /// Skips whitespace and returns the next byte.
    pub(crate) fn peek(&mut self) -> Option<u8> {
        loop {
            match self.byte()? {
                b' ' | b'\n' | b'\r' | b'\t' => self.position += 1,
                byte => return Some(byte),
            }
        }
    }

    /// Checks that only whitespace remains.
    pub(crate) fn end(&mut self) -> Result<(), JsonError> {
        match self.peek() {
            None => Ok(()),
            Some(_) => self.fail(JsonErrorKind::TrailingText),
        }
    }

    /// Validates and consumes one value.
    pub(crate) fn value(&mut self) -> Result<Value<'a>, JsonError> {
        let first = self.peek();
        let start = self.position;
        match first {
            Some(b'{' | b'[') => self.containers()?,
            first => self.scalar(first)?,
        }
        Ok(self.slice(start, self.position))
    }

    /// Validates an object and calls `member` with each key, key offset and value.
    pub(crate) fn object<E: From<JsonError>>(
        &mut self,
        mut member: impl FnMut(Cow<'a, str>, usize, Value<'a>) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.peek() != Some(b'{') {
            return Err(self.unexpected().into());
        }
        self.enter()?;
        if self.peek() == Some(b'}') {
            self.leave();
            return Ok(());
        }
        loop {
            self.peek();
            let start = self.position;
            let end = self.key()?;
            let key = self.slice(start, end);
            let value = self.value()?;
            member(key.string(), key.offset, value)?;
            match self.peek() {
                Some(b',') => self.position += 1,
                Some(b'}') => break,
                _ => return Err(self.unexpected().into()),
            }
        }
        self.leave();
        Ok(())
    }

    /// Validates nested containers. `objects` is a bit stack: a set bit marks an open object.
    fn containers(&mut self) -> Result<(), JsonError> {
        const _: () = assert!(MAX_DEPTH <= u128::BITS as usize);
        let initial_depth = self.depth;
        let mut objects: u128 = 0;
        loop {
            // Consume a scalar or an empty container, or open a container and go to its first value.
            let mut closed = true;
            match self.peek() {
                Some(open @ (b'{' | b'[')) => {
                    self.enter()?;
                    objects = objects << 1 | u128::from(open == b'{');
                    match (open, self.peek()) {
                        (b'{', Some(b'}')) | (b'[', Some(b']')) => {
                            self.leave();
                            objects >>= 1;
                        }
                        (b'{', _) => {
                            self.key()?;
                            closed = false;
                        }
                        _ => closed = false,
                    }
                }
                first => self.scalar(first)?,
            }
            // After a complete value, close containers until a comma announces another value.
            while closed {
                if self.depth == initial_depth {
                    return Ok(());
                }
                let in_object = objects & 1 == 1;
                match self.peek() {
                    Some(b',') => {
                        self.position += 1;
                        if in_object {
                            self.key()?;
                        }
                        closed = false;
                    }
                    Some(b'}') if in_object => {
                        self.leave();
                        objects >>= 1;
                    }
                    Some(b']') if !in_object => {
                        self.leave();
                        objects >>= 1;
                    }
                    _ => return Err(self.unexpected()),
                }
            }
        }
    }

    fn enter(&mut self) -> Result<(), JsonError> {
        if self.depth == MAX_DEPTH {
            return self.fail(JsonErrorKind::TooDeep);
        }
        self.depth += 1;
        self.position += 1;
        Ok(())
    }

    fn leave(&mut self) {
        self.depth -= 1;
        self.position += 1;
    }

    /// Consumes a key and its colon. Returns the end offset of the key.
    fn key(&mut self) -> Result<usize, JsonError> {
        if self.peek() != Some(b'"') {
            return Err(self.unexpected());
        }
        self.string()?;
        let end = self.position;
        if self.peek() != Some(b':') {
            return Err(self.unexpected());
        }
        self.position += 1;
        Ok(end)
    }

    fn scalar(&mut self, first: Option<u8>) -> Result<(), JsonError> {
        match first {
            Some(b'"') => self.string(),
            Some(b't') => self.literal("true"),
            Some(b'f') => self.literal("false"),
            Some(b'n') => self.literal("null"),
            Some(b'-' | b'0'..=b'9') => self.number(),
            Some(b'N' | b'I') if self.starts_with("NaN") || self.starts_with("Infinity") => {
                self.fail(JsonErrorKind::NotFinite)
            }
            _ => Err(self.unexpected()),
        }
    }

    fn string(&mut self) -> Result<(), JsonError> {
        let bytes = self.text.as_bytes();
        self.position += 1;
        loop {
            self.position = plain_end(bytes, self.position);
            match bytes.get(self.position) {
                Some(b'"') => {
                    self.position += 1;
                    return Ok(());
                }
                Some(b'\\') => self.position = escape(bytes, self.position)?.1,
                Some(_) => return self.fail(JsonErrorKind::ControlCharacter),
                None => return self.fail(JsonErrorKind::UnexpectedEnd),
            }
        }
    }

    fn number(&mut self) -> Result<(), JsonError> {
        if self.byte() == Some(b'-') {
            self.position += 1;
            if self.starts_with("Infinity") || self.starts_with("NaN") {
                self.position -= 1;
                return self.fail(JsonErrorKind::NotFinite);
            }
        }
        if self.byte() == Some(b'0') {
            self.position += 1;
            if self.byte().is_some_and(|b| b.is_ascii_digit()) {
                return self.fail(JsonErrorKind::BadNumber);
            }
        } else {
            self.digits()?;
        }
        if self.byte() == Some(b'.') {
            self.position += 1;
            self.digits()?;
        }
        if let Some(b'e' | b'E') = self.byte() {
            self.position += 1;
            if let Some(b'+' | b'-') = self.byte() {
                self.position += 1;
            }
            self.digits()?;
        }
        Ok(())
    }

    fn digits(&mut self) -> Result<(), JsonError> {
        let start = self.position;
        while self.byte().is_some_and(|b| b.is_ascii_digit()) {
            self.position += 1;
        }
        if self.position == start {
            return self.fail(JsonErrorKind::BadNumber);
        }
        Ok(())
    }

    fn literal(&mut self, word: &str) -> Result<(), JsonError> {
        if !self.starts_with(word) {
            return Err(self.unexpected());
        }
        self.position += word.len();
        Ok(())
    }

    fn starts_with(&self, word: &str) -> bool {
        self.text.as_bytes()[self.position..].starts_with(word.as_bytes())
    }

    fn byte(&self) -> Option<u8> {
        self.text.as_bytes().get(self.position).copied()
    }

    fn slice(&self, start: usize, end: usize) -> Value<'a> {
        Value { text: &self.text[start..end], offset: self.base + start }
    }

    fn unexpected(&self) -> JsonError {
        let kind = match self.byte() {
            Some(_) => JsonErrorKind::Unexpected,
            None => JsonErrorKind::UnexpectedEnd,
        };
        JsonError::new(kind, self.base + self.position)
    }

    fn fail<T>(&self, kind: JsonErrorKind) -> Result<T, JsonError> {
        Err(JsonError::new(kind, self.base + self.position))
    }
}

/// Returns the offset of the first `"`, `\` or control character at or after `position`, or the
/// length if there is none.
fn plain_end(bytes: &[u8], mut position: usize) -> usize {
    let repeat = |byte| u64::from_le_bytes([byte; 8]);
    // Sets the high bit of the first byte that is less than `limit`, and of no earlier byte.
    let below = |word: u64, limit| word.wrapping_sub(repeat(limit)) & !word & repeat(0x80);
    let equal = |word, byte| below(word ^ repeat(byte), 1);
    while let Some(chunk) = bytes[position..].first_chunk() {
        let word = u64::from_le_bytes(*chunk);
        let found = equal(word, b'"') | equal(word, b'\\') | below(word, 0x20);
        if found != 0 {
            return position + found.trailing_zeros() as usize / 8;
        }
        position += 8;
    }
    let special = bytes[position..].iter().position(|byte| matches!(byte, b'"' | b'\\' | ..0x20));
    special.map_or(bytes.len(), |length| position + length)
}

/// Decodes the escape whose backslash is at `position`. Returns the character and the next offset.
pub(super) fn escape(bytes: &[u8], position: usize) -> Result<(char, usize), JsonError> {
    let fail = |kind| Err(JsonError::new(kind, position));
    let c = match bytes.get(position + 1) {
        Some(b'"') => '"',
        Some(b'\\') => '\\',
        Some(b'/') => '/',
        Some(b'b') => '\u{8}',
        Some(b'f') => '\u{c}',
        Some(b'n') => '\n',
        Some(b'r') => '\r',
        Some(b't') => '\t',
        Some(b'u') => {
            let high = match hex4(bytes, position + 2) {
                Some(unit) => unit,
                None => return fail(JsonErrorKind::BadEscape),
            };
            if let Some(c) = char::from_u32(high) {
                return Ok((c, position + 6));
            }
            let low = match bytes.get(position + 6..position + 8) {
                Some(br"\u") => hex4(bytes, position + 8),
                _ => None,
            };
            // Two low surrogates give a code point above the maximum.
            return low
                .filter(|low| (0xdc00..=0xdfff).contains(low))
                .and_then(|low| char::from_u32(0x1_0000 + ((high - 0xd800) << 10) + (low - 0xdc00)))
                .map_or_else(|| fail(JsonErrorKind::LoneSurrogate), |c| Ok((c, position + 12)));
        }
        Some(_) => return fail(JsonErrorKind::BadEscape),
        None => return Err(JsonError::new(JsonErrorKind::UnexpectedEnd, bytes.len())),
    };
    Ok((c, position + 2))
}

fn hex4(bytes: &[u8], position: usize) -> Option<u32> {
    bytes
        .get(position..position + 4)?
        .iter()
        .try_fold(0, |unit, &byte| Some(unit << 4 | char::from(byte).to_digit(16)?))
}

/// Returns the text of a validated, quoted string token.
pub(super) fn unescape(token: &str) -> Cow<'_, str> {
    let inner = token.get(1..token.len() - 1).unwrap_or_default();
    let bytes = inner.as_bytes();
    let mut next = plain_end(bytes, 0);
    if next == inner.len() {
        return Cow::Borrowed(inner);
    }
    let mut text = String::with_capacity(inner.len());
    let mut start = 0;
    while next < inner.len() {
        text.push_str(&inner[start..next]);
        // The token is validated, so this cannot fail.
        start = match escape(bytes, next) {
            Ok((c, after)) => {
                text.push(c);
                after
            }
            Err(_) => next + 1,
        };
        next = plain_end(bytes, start);
    }
    text.push_str(&inner[start..]);
    Cow::Owned(text)
}

/// Maps the byte offset `decoded` in an unescaped string to the corresponding offset in `token`,
/// its validated JSON form with quotes and escapes.
pub(crate) fn token_offset(token: &[u8], decoded: usize) -> usize {
    let mut position = 1;
    let mut consumed = 0;
    while consumed < decoded {
        let (c, after) = match token.get(position) {
            None | Some(b'"') => break,
            Some(b'\\') => match escape(token, position) {
                Ok((c, after)) => (c.len_utf8(), after),
                Err(_) => break,
            },
            Some(_) => (1, position + 1),
        };
        consumed += c;
        // The offset lies inside an escaped multi-byte character.
        if consumed > decoded {
            break;
        }
        position = after;
    }
    position.min(token.len())
}

/// Appends `text` as a string token.
pub(super) fn write_string(out: &mut Vec<u8>, text: &str) {
    let bytes = text.as_bytes();
    out.push(b'"');
    let mut start = 0;
    loop {
        let end = plain_end(bytes, start);
        out.extend_from_slice(&bytes[start..end]);
        let Some(&byte) = bytes.get(end) else { break };
        match byte {
            b'"' | b'\\' => out.extend_from_slice(&[b'\\', byte]),
            b'\n' => out.extend_from_slice(br"\n"),
            b'\r' => out.extend_from_slice(br"\r"),
            b'\t' => out.extend_from_slice(br"\t"),
            _ => {
                const HEX: &[u8; 16] = b"0123456789abcdef";
                out.extend_from_slice(br"\u00");
                out.push(HEX[usize::from(byte >> 4)]);
                out.push(HEX[usize::from(byte & 15)]);
            }
        }
        start = end + 1;
    }
    out.push(b'"');
}

#[cfg(test)]
mod tests {
    #[test]
    fn plain_end_finds_every_special_byte_at_every_offset() {
        for byte in 0..=u8::MAX {
            let is_special = byte == b'"' || byte == b'\\' || byte < b' ';
            for offset in 0..20 {
                let mut text = [b' '; 20];
                text[offset] = byte;
                assert_eq!(super::plain_end(&text, 0), if is_special { offset } else { 20 });
            }
        }
    }
}
