//! Compares the JSON parser, and the functions that read parts of untrusted JSON, with serde_json.

use mesh_core::json::{JsonErrorKind, JsonKind, JsonText, MAX_DEPTH, RawJson};
use mesh_core::mx::{principal_key, without_mx};
use mesh_core::provision::{GrantRequest, GrantedCredential, Handover, WithdrawRequest};
use serde::de::IgnoredAny;

use super::check::{assert_offset_in_input, parsed};

/// Parses arbitrary bytes as a JSON document.
pub(super) fn json(input: &[u8]) {
    let text = str::from_utf8(input).ok();
    let serde_accepts = text.is_some_and(|text| serde_json::from_str::<IgnoredAny>(text).is_ok());
    match RawJson::from_slice(input, usize::MAX) {
        Ok(value) => {
            assert!(serde_accepts, "accepted input that serde_json rejects");
            check_accepted(&value, text.unwrap_or_default());
        }
        Err(error) => {
            assert_offset_in_input(&error, error.offset, input);
            let text = text.unwrap_or_default();
            match error.kind {
                _ if !serde_accepts => {}
                JsonErrorKind::TooDeep => assert!(depth(text) > MAX_DEPTH),
                JsonErrorKind::LoneSurrogate => assert!(text[error.offset..].starts_with("\\u")),
                _ => panic!("rejected input that serde_json accepts: {error}"),
            }
        }
    }
    check_size_limit(input);
    provisioning(input);
}

fn check_accepted(value: &RawJson<'_>, input_text: &str) {
    let text = value.as_str();
    assert_eq!(text, input_text.trim_matches([' ', '\n', '\r', '\t']));
    assert_eq!(&RawJson::new(text.to_owned()).expect("accepted JSON parses again"), value);
    let string = serde_json::from_str::<String>(text).ok();
    assert_eq!(value.as_string().as_deref(), string.as_deref());
    if let Some(string) = string {
        assert_eq!(RawJson::string(&string).as_string().as_deref(), Some(&*string));
    }
    let depth = depth(text);
    for levels in [0, 1, 2, MAX_DEPTH - 1, MAX_DEPTH] {
        assert_eq!(value.fits_inside(levels), depth + levels <= MAX_DEPTH, "{depth} in {levels}");
    }
    let body = JsonText::new(input_text.to_owned());
    assert_eq!(body.is_ok(), value.fits_inside(2));
    if let Ok(body) = body {
        assert_eq!((&body.raw(), body.as_str()), (value, input_text));
    }
    check_without_mx(value);
    if let Some(key) = principal_key(value) {
        assert!(!key.is_empty());
    }
}

/// `without_mx` removes the top-level `_mx` members and leaves the text of the others unchanged.
fn check_without_mx(value: &RawJson<'_>) {
    let stripped = without_mx(value);
    assert_eq!(&without_mx(&stripped), &stripped);
    let read = |value: &RawJson<'_>| members(value.as_str());
    let mut expected = read(value);
    if let Some(members) = &mut expected {
        members.retain(|(key, _)| key != "_mx");
    }
    assert_eq!(read(&stripped), expected);
    assert_eq!(value.kind() == JsonKind::Object, expected.is_some());
}

/// Returns the members of an object in order, as parsed by serde_json.
fn members(text: &str) -> Option<Vec<(String, String)>> {
    use serde::de::{MapAccess, Visitor};
    use serde_json::value::RawValue;

    struct Members;
    impl<'de> Visitor<'de> for Members {
        type Value = Vec<(String, String)>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            let mut all = Vec::new();
            while let Some((key, value)) = map.next_entry::<String, Box<RawValue>>()? {
                all.push((key, value.get().to_owned()));
            }
            Ok(all)
        }
    }
    serde::Deserializer::deserialize_map(&mut serde_json::Deserializer::from_str(text), Members)
        .ok()
}

/// Input that is one byte over the limit is rejected.
fn check_size_limit(input: &[u8]) {
    let Some(max) = input.len().checked_sub(1) else { return };
    let error = RawJson::from_slice(input, max).expect_err("input exceeds the limit");
    assert_eq!(error.kind, JsonErrorKind::TooLarge { max, found: input.len() });
}

/// Returns the maximum nesting depth of valid JSON.
fn depth(text: &str) -> usize {
    let mut open = 0_usize;
    let mut max_depth = 0;
    let mut in_string = false;
    let mut escaped = false;
    for byte in text.bytes() {
        match byte {
            _ if escaped => escaped = false,
            b'\\' if in_string => escaped = true,
            b'"' => in_string = !in_string,
            b'[' | b'{' if !in_string => {
                open += 1;
                max_depth = max_depth.max(open);
            }
            b']' | b'}' if !in_string => open = open.saturating_sub(1),
            _ => {}
        }
    }
    max_depth
}

/// Provisioning documents round-trip.
fn provisioning(input: &[u8]) {
    if let Some(request) = parsed(GrantRequest::decode(input), input) {
        assert_eq!(GrantRequest::decode(request.encode().as_bytes()), Ok(request));
    }
    if let Some(request) = parsed(WithdrawRequest::decode(input), input) {
        assert_eq!(WithdrawRequest::decode(request.encode().as_bytes()), Ok(request));
    }
    if let Some(handover) = parsed(Handover::decode(input), input) {
        assert_eq!(Handover::decode(handover.encode().as_bytes()), Ok(handover));
    }
    let fields = ["user", "password"];
    if let Some(granted) = parsed(GrantedCredential::decode(input, &fields), input) {
        assert!(granted.check(&fields).is_ok());
        assert_eq!(GrantedCredential::decode(granted.encode().as_bytes(), &fields), Ok(granted));
    }
}
