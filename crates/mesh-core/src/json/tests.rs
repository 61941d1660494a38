use proptest::prelude::*;
use serde::Serialize;

use super::*;

fn parse_error(text: &str) -> (JsonErrorKind, usize) {
    let error = RawJson::new(text).unwrap_err();
    (error.kind, error.offset)
}

#[test]
fn values_preserve_their_source_text() {
    for text in [
        "null",
        "true",
        "false",
        "-0",
        "1e400",
        "123456789012345678901234567890",
        "0.1E-7",
        r#""a\u00e9\ud83d\ude00\/\b""#,
        "[]",
        "{}",
        "[ 1 , [ ] , { } ]",
        r#"{"b": 1, "a": {"c": [true, null]}, "b": 2}"#,
    ] {
        assert_eq!(RawJson::new(text).unwrap().as_str(), text);
    }
    assert_eq!(RawJson::new(" \t\r\n[1] ").unwrap().as_str(), "[1]");
    assert_eq!(RawJson::new(" 7 ".to_owned()).unwrap().as_str(), "7");
}

#[test]
fn errors_report_kind_and_offset() {
    use JsonErrorKind::*;
    for (text, kind, offset) in [
        ("", UnexpectedEnd, 0),
        ("  ", UnexpectedEnd, 2),
        ("[1,", UnexpectedEnd, 3),
        ("[1,]", Unexpected, 3),
        ("{\"a\":1,}", Unexpected, 7),
        ("{a:1}", Unexpected, 1),
        ("{\"a\" 1}", Unexpected, 5),
        ("[1}", Unexpected, 2),
        ("tru", Unexpected, 0),
        ("'a'", Unexpected, 0),
        ("1 2", TrailingText, 2),
        ("nullx", TrailingText, 4),
        ("\u{feff}1", ByteOrderMark, 0),
        ("01", BadNumber, 1),
        ("-", BadNumber, 1),
        ("1.", BadNumber, 2),
        ("1e+", BadNumber, 3),
        ("+1", Unexpected, 0),
        (".5", Unexpected, 0),
        ("[NaN]", NotFinite, 1),
        ("Infinity", NotFinite, 0),
        ("-Infinity", NotFinite, 0),
        ("-NaN", NotFinite, 0),
        ("\"a\nb\"", ControlCharacter, 2),
        ("\"é\u{1f}\"", ControlCharacter, 3),
        ("\"abc", UnexpectedEnd, 4),
        (r#""\x""#, BadEscape, 1),
        (r#""\u12g4""#, BadEscape, 1),
        (r#""\u+123""#, BadEscape, 1),
        (r#""\"#, UnexpectedEnd, 2),
        (r#""\ud800""#, LoneSurrogate, 1),
        (r#""a\udc00""#, LoneSurrogate, 2),
        (r#""\ud800\u0041""#, LoneSurrogate, 1),
        (r#""\udc00\udc00""#, LoneSurrogate, 1),
        (r#""\ud800\udbff""#, LoneSurrogate, 1),
        (r#""\ud800\ud800\udc00""#, LoneSurrogate, 1),
    ] {
        assert_eq!(parse_error(text), (kind, offset), "{text}");
    }
    let error = RawJson::from_slice(b"[\"\xff\"]", 99).unwrap_err();
    assert_eq!((error.kind, error.offset), (NotUtf8, 2));
    let error = RawJson::from_slice(b"[1, 2]", 5).unwrap_err();
    assert_eq!(error.kind, TooLarge { max: 5, found: 6 });
    assert_eq!(error.to_string(), "JSON: too large (6 bytes, at most 5) at offset 5");
}

#[test]
fn nesting_is_limited_to_128_levels() {
    for (open, close) in [("[", "]"), ("{\"a\":", "}")] {
        let nested = |depth: usize| format!("{}1{}", open.repeat(depth), close.repeat(depth));
        assert!(RawJson::new(nested(128)).is_ok());
        assert_eq!(parse_error(&nested(129)), (JsonErrorKind::TooDeep, open.len() * 128));
        assert!(RawJson::new(format!("[{0},{0}]", nested(127))).is_ok());
    }
    assert_eq!(parse_error(&"[".repeat(1_000_000)).0, JsonErrorKind::TooDeep);
}

#[test]
fn duplicate_keys_are_rejected_in_any_escaping() {
    let read = |text: &'static str| {
        let mut scanner = Scanner::new(text.as_bytes(), 999).unwrap();
        Fields::<1>::read(&mut scanner, |key| (key == "to").then_some(0))
    };
    assert!(read(r#"{"to":1,"x":{"y":1,"y":2}}"#).is_ok());
    for (text, offset) in [
        (r#"{"to":1,"to":2}"#, 8),
        (r#"{"to":1,"t\u006f":2}"#, 8),
        (r#"{"x":1,"to":1, "\u0078":2}"#, 15),
    ] {
        let error = read(text).unwrap_err();
        assert_eq!((error.kind, error.offset), (JsonErrorKind::DuplicateKey, offset), "{text}");
    }
}

#[test]
fn unknown_fields_are_bounded() {
    let object = |count: usize| {
        let members: Vec<_> = (0..count).map(|n| format!("\"x{n}\":{n}")).collect();
        format!("{{{}}}", members.join(","))
    };
    let count = |text: &str| {
        let mut scanner = Scanner::new(text.as_bytes(), 99_999).unwrap();
        Fields::<0>::read(&mut scanner, |_| None).map(|fields| fields.unknown.iter().count())
    };
    assert_eq!(count(&object(128)), Ok(128));
    assert_eq!(count(&object(129)).unwrap_err().kind, JsonErrorKind::TooManyFields);
}

#[test]
fn non_finite_numbers_fail_to_serialise() {
    #[derive(Serialize)]
    struct Reading {
        value: f64,
        more: Vec<Option<f32>>,
    }
    let good = Reading { value: 1.5, more: vec![None, Some(2.0)] };
    assert_eq!(
        RawJson::from_serialize(&good).unwrap().as_str(),
        r#"{"value":1.5,"more":[null,2.0]}"#
    );
    for bad in [
        Reading { value: f64::NAN, more: vec![] },
        Reading { value: 0.0, more: vec![Some(f32::INFINITY)] },
    ] {
        assert!(matches!(RawJson::from_serialize(&bad), Err(SerializeError::NotFinite)));
    }
    let map = std::collections::BTreeMap::from([("a", (1, f64::NEG_INFINITY))]);
    assert!(matches!(RawJson::from_serialize(&map), Err(SerializeError::NotFinite)));
    let tuple_keys = std::collections::BTreeMap::from([((1, 2), 3)]);
    assert!(matches!(RawJson::from_serialize(&tuple_keys), Err(SerializeError::Serialize(_))));
}

#[test]
fn debug_output_omits_body() {
    let body = RawJson::new(r#"{"token": "s3cret"}"#).unwrap();
    assert_eq!(format!("{body:?}"), "RawJson(Object, 19 bytes)");
}

/// Generates JSON fragments in random order.
fn nearly_json() -> impl Strategy<Value = String> {
    let piece = prop_oneof![
        Just("{".to_owned()),
        Just("}".to_owned()),
        Just("[".to_owned()),
        Just("]".to_owned()),
        Just(",".to_owned()),
        Just(":".to_owned()),
        Just("\"k\"".to_owned()),
        Just("\"\\u00e9\"".to_owned()),
        Just("\"\\ud83d\\ude00\"".to_owned()),
        Just(" ".to_owned()),
        "-?[0-9]{1,3}(\\.[0-9]{0,2})?([eE][+-]?[0-9]{0,2})?",
        "true|false|null|nul",
        "\"[ -~é\\n]{0,12}\"",
    ];
    prop::collection::vec(piece, 0..12).prop_map(|pieces| pieces.concat())
}

/// Generates a valid JSON value.
fn value() -> impl Strategy<Value = serde_json::Value> {
    let leaf = prop_oneof![
        Just(serde_json::Value::Null),
        any::<bool>().prop_map(Into::into),
        any::<i64>().prop_map(Into::into),
        any::<f64>().prop_map(|f| serde_json::json!(f)),
        any::<String>().prop_map(Into::into),
    ];
    leaf.prop_recursive(4, 24, 5, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..5).prop_map(serde_json::Value::Array),
            prop::collection::vec((any::<String>(), inner), 0..5)
                .prop_map(|members| serde_json::Value::Object(members.into_iter().collect())),
        ]
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn validation_agrees_with_serde_json(text in nearly_json()) {
        let reference = serde_json::from_str::<serde::de::IgnoredAny>(&text);
        prop_assert_eq!(RawJson::new(text.as_str()).is_ok(), reference.is_ok(), "{}", text);
    }

    #[test]
    fn accepts_serde_json_output(value in value()) {
        for text in [value.to_string(), serde_json::to_string_pretty(&value).unwrap()] {
            let raw = RawJson::new(text.as_str()).unwrap();
            prop_assert_eq!(raw.as_str(), &text);
        }
    }

    #[test]
    fn parsing_never_panics_and_offsets_are_in_range(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
        if let Err(error) = RawJson::from_slice(&bytes, 60) {
            prop_assert!(error.offset <= bytes.len());
        }
    }

    #[test]
    fn strings_round_trip(text in any::<String>()) {
        let token = RawJson::string(&text);
        prop_assert_eq!(token.as_string().unwrap(), &*text);
        prop_assert_eq!(&token.decode::<String>().unwrap(), &text);
        let reference = serde_json::to_string(&text).unwrap();
        let reference = RawJson::new(reference).unwrap();
        prop_assert_eq!(reference.as_string().unwrap(), &*text);
    }
}

#[test]
fn json_text_fits_inside_envelope() {
    use crate::json::JsonText;

    let nested = |levels: usize| format!("{}{}", "[".repeat(levels), "]".repeat(levels));
    assert!(JsonText::new(nested(126)).is_ok());
    let error = JsonText::new(nested(127)).unwrap_err();
    assert_eq!((error.kind, error.offset), (JsonErrorKind::TooDeep, 126));
    let raw = RawJson::new(nested(126)).unwrap();
    assert!(raw.fits_inside(2) && !raw.fits_inside(3));
}
