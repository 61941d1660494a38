//! The reader of JSON, and what reads parts of JSON that a stranger wrote, beside serde_json.

use mesh_core::json::{JsonKind, JsonProblem, JsonText, MAX_DEPTH, RawJson};
use mesh_core::mx::{principal_key, without_mx};
use mesh_core::provision::{GrantRequest, Granted, Handover, WithdrawRequest};
use serde::de::IgnoredAny;

use super::check::{located, parsed};

/// Any bytes as a JSON document.
pub(super) fn json(input: &[u8]) {
    let text = str::from_utf8(input).ok();
    let theirs = text.is_some_and(|text| serde_json::from_str::<IgnoredAny>(text).is_ok());
    match RawJson::from_slice(input, usize::MAX) {
        Ok(value) => {
            assert!(theirs, "serde_json refuses it");
            taken(&value, text.unwrap_or_default());
        }
        Err(error) => {
            located(&error, error.offset, input);
            let text = text.unwrap_or_default();
            match error.problem {
                _ if !theirs => {}
                JsonProblem::TooDeep => assert!(depth(text) > MAX_DEPTH),
                JsonProblem::LoneSurrogate => assert!(text[error.offset..].starts_with("\\u")),
                _ => panic!("serde_json takes it: {error}"),
            }
        }
    }
    bounded(input);
    provisioning(input);
}

fn taken(value: &RawJson<'_>, whole: &str) {
    let text = value.as_str();
    assert_eq!(text, whole.trim_matches([' ', '\n', '\r', '\t']));
    assert_eq!(&RawJson::new(text.to_owned()).expect("the same again"), value);
    let string = serde_json::from_str::<String>(text).ok();
    assert_eq!(value.as_string().as_deref(), string.as_deref());
    if let Some(string) = string {
        assert_eq!(RawJson::string(&string).as_string().as_deref(), Some(&*string));
    }
    let depth = depth(text);
    for levels in [0, 1, 2, MAX_DEPTH - 1, MAX_DEPTH] {
        assert_eq!(value.fits_inside(levels), depth + levels <= MAX_DEPTH, "{depth} in {levels}");
    }
    let body = JsonText::new(whole.to_owned());
    assert_eq!(body.is_ok(), value.fits_inside(2));
    if let Ok(body) = body {
        assert_eq!((&body.raw(), body.as_str()), (value, whole));
    }
    stripped(value);
    if let Some(key) = principal_key(value) {
        assert!(!key.is_empty());
    }
}

/// No member at the top is `_mx` any more, and all others are the same text.
fn stripped(value: &RawJson<'_>) {
    let left = without_mx(value);
    assert_eq!(&without_mx(&left), &left);
    let read = |value: &RawJson<'_>| members(value.as_str());
    let mut expected = read(value);
    if let Some(members) = &mut expected {
        members.retain(|(key, _)| key != "_mx");
    }
    assert_eq!(read(&left), expected);
    assert_eq!(value.kind() == JsonKind::Object, expected.is_some());
}

/// The members of an object in their order, read by serde_json.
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

/// One byte less than there are is too few.
fn bounded(input: &[u8]) {
    let Some(most) = input.len().checked_sub(1) else { return };
    let error = RawJson::from_slice(input, most).expect_err("it is too large");
    assert_eq!(error.problem, JsonProblem::TooLarge { max: most, found: input.len() });
}

/// How many containers are open at once at most, in what is JSON.
fn depth(text: &str) -> usize {
    let (mut open, mut most, mut string, mut escaped) = (0_usize, 0, false, false);
    for byte in text.bytes() {
        match byte {
            _ if escaped => escaped = false,
            b'\\' if string => escaped = true,
            b'"' => string = !string,
            b'[' | b'{' if !string => {
                open += 1;
                most = most.max(open);
            }
            b']' | b'}' if !string => open = open.saturating_sub(1),
            _ => {}
        }
    }
    most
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
    if let Some(granted) = parsed(Granted::decode(input, &fields), input) {
        assert!(granted.check(&fields).is_ok());
        assert_eq!(Granted::decode(granted.encode().as_bytes(), &fields), Ok(granted));
    }
}
