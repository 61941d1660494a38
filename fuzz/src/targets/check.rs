//! Assertions that several targets share.

use std::fmt::{Debug, Display};

use super::SEPARATOR;

/// Returns the parts of `input` that are valid UTF-8.
pub(super) fn texts(input: &[u8]) -> impl Iterator<Item = &str> {
    input.split(|byte| *byte == SEPARATOR).filter_map(|part| str::from_utf8(part).ok())
}

/// Asserts that an error has no control characters and is not much longer than the input.
pub(super) fn assert_printable(error: &impl Display, input: &[u8]) {
    let text = error.to_string();
    assert!(!text.chars().any(char::is_control), "{text:?}");
    assert!(text.len() <= 16 * input.len() + 1_000, "{} bytes: {text}", text.len());
}

/// Asserts that an error is [printable](assert_printable) and that its offset is within the input.
pub(super) fn assert_offset_in_input(error: &impl Display, offset: usize, input: &[u8]) {
    assert_printable(error, input);
    assert!(offset <= input.len(), "{error}: offset {offset} of {}", input.len());
}

/// Returns the parsed value, or asserts that the error is [printable](assert_printable).
pub(super) fn parsed<T>(result: Result<T, impl Display>, input: impl AsRef<[u8]>) -> Option<T> {
    result.inspect_err(|error| assert_printable(error, input.as_ref())).ok()
}

/// Asserts that parsing `text` succeeded if and only if `valid` is true, and that the parsed value
/// displays as `text`.
#[track_caller]
pub(super) fn assert_follows_rule<T: Debug + Display, E: Debug>(
    text: &str,
    result: Result<T, E>,
    valid: bool,
) -> Option<T> {
    assert_eq!(result.is_ok(), valid, "{text:?} was parsed as {result:?}");
    result.ok().inspect(|value| assert_eq!(value.to_string(), text))
}

/// Asserts that parsing `encoded` yields `value`.
#[track_caller]
pub(super) fn assert_round_trip<T: Debug + PartialEq, E: Debug>(
    value: &T,
    encoded: &str,
    parse: impl FnOnce(&str) -> Result<T, E>,
) {
    match parse(encoded) {
        Ok(again) => assert_eq!(&again, value, "encoded as {encoded:?}"),
        Err(error) => panic!("cannot parse {encoded:?}, the encoding of {value:?}: {error:?}"),
    }
}
