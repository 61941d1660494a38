//! Keeps the bytes of binary properties, such as a UUID in `correlation-id`, which lapin cannot parse.

use base64::prelude::{BASE64_STANDARD, Engine as _};

use super::PROPERTIES_OFFSET;

/// Returns a content header whose first binary property has become `base64:…`, or `None` if
/// it has none that is short enough for that.
pub(super) fn encode_properties(payload: &[u8]) -> Option<Vec<u8>> {
    let (flags, mut rest) = payload.get(PROPERTIES_OFFSET..)?.split_first_chunk()?;
    for bit in (2..16).rev().filter(|bit| u16::from_be_bytes(*flags) & (1 << bit) != 0) {
        let len = match bit {
            // headers
            13 => usize::try_from(u32::from_be_bytes(*rest.first_chunk()?)).ok()?.checked_add(4)?,
            // delivery-mode, priority
            12 | 11 => 1,
            // timestamp
            6 => 8,
            _ => {
                let len = 1 + usize::from(*rest.first()?);
                if let Some(encoded) = encode(rest.get(1..len)?) {
                    return Some(
                        [&payload[..payload.len() - rest.len()], &encoded, &rest[len..]].concat(),
                    );
                }
                len
            }
        };
        rest = rest.get(len..)?;
    }
    None
}

/// Returns a short string with its length, unless `bytes` are text.
fn encode(bytes: &[u8]) -> Option<Vec<u8>> {
    // lapin reads NUL, but cannot send it again.
    if str::from_utf8(bytes).is_ok_and(|text| !text.contains('\0')) {
        return None;
    }
    let text = format!("base64:{}", BASE64_STANDARD.encode(bytes));
    Some([&[u8::try_from(text.len()).ok()?], text.as_bytes()].concat())
}
