use std::ops::RangeInclusive;

use mesh_core::json::{JsonText, MAX_DEPTH, RawJson};
use mesh_core::time::Timestamp;
use proptest::prelude::*;
use proptest::sample::select;

/// Generates strings with a character count in `length`. Most characters are letters; the rest are
/// arbitrary or special in JSON, URIs, headers or terminals.
pub fn text(length: RangeInclusive<usize>) -> impl Strategy<Value = String> {
    let special = &['"', '\\', '/', '%', '\n', '\r', '\0', '\u{1f}', '\u{7f}'][..];
    let unicode = &[' ', 'é', '\u{a0}', '\u{2028}', '\u{fffd}', '😀', '\u{10ffff}'][..];
    let any = prop_oneof![
        12 => prop::char::range('a', 'z'),
        1 => select(special),
        1 => select(unicode),
        1 => any::<char>(),
    ];
    prop::collection::vec(any, length).prop_map(String::from_iter).boxed()
}

/// Generates non-blank strings without control characters.
pub(super) fn line(max_length: usize) -> impl Strategy<Value = String> {
    let readable = |text: String| {
        let printable: String = text.chars().filter(|c| !c.is_control()).collect();
        if printable.trim().is_empty() { "a".to_owned() } else { printable }
    };
    text(1..=max_length).prop_map(readable)
}

/// Generates timestamps that RFC 3339 can represent.
pub fn timestamp() -> impl Strategy<Value = Timestamp> {
    let all = Timestamp::MIN.as_millis()..=Timestamp::MAX.as_millis();
    let usual = 1_600_000_000_000..1_900_000_000_000_i64;
    prop_oneof![1 => all, 3 => usual].prop_map(Timestamp::from_millis)
}

/// Generates JSON numbers, including ones beyond the range and precision of `u64` and `f64`.
fn number() -> impl Strategy<Value = String> {
    let special =
        select(&["-0", "1e400", "-1E-400", "0.10", "1.50e+2", "18446744073709551616"][..]);
    let digits = prop::collection::vec(0..10_u8, 1..40);
    let big = digits.prop_map(|digits| {
        let digits = digits.iter().map(u8::to_string);
        format!("1{}", String::from_iter(digits))
    });
    prop_oneof![
        3 => any::<i16>().prop_map(|number| number.to_string()),
        1 => special.prop_map(str::to_owned),
        1 => big,
    ]
}

/// Generates JSON strings, either plain or with `\u` escapes.
fn string() -> impl Strategy<Value = String> {
    let encode = |(text, escaped): (String, bool)| {
        if !escaped {
            return RawJson::string(&text).to_string();
        }
        let units = text.encode_utf16();
        let escapes = units.map(|unit| format!("\\u{unit:04X}"));
        format!("\"{}\"", String::from_iter(escapes))
    };
    (text(0..=8), prop::bool::weighted(0.2)).prop_map(encode)
}

/// Generates the text of shallow JSON values, with optional whitespace and possibly duplicate keys.
fn value() -> impl Strategy<Value = String> {
    let keyword = select(&["null", "true", "false"][..]).prop_map(str::to_owned);
    let leaf = prop_oneof![1 => keyword, 2 => number(), 2 => string()];
    leaf.prop_recursive(3, 12, 4, |inner| {
        let space = || select(&["", "", " ", "\n\t"][..]);
        let items = prop::collection::vec(inner.clone(), 0..4);
        let array = (items, space()).prop_map(|(items, space)| {
            let items = items.join(&format!(",{space}"));
            format!("[{space}{items}]")
        });
        let member = (string(), inner, space());
        let member = member.prop_map(|(key, value, space)| format!("{key}{space}:{space}{value}"));
        let members = prop::collection::vec(member, 0..4);
        let object = (members, space()).prop_map(|(members, space)| {
            let members = members.join(&format!("{space},"));
            format!("{{{members}{space}}}")
        });
        prop_oneof![array, object]
    })
}

/// Generates arbitrary JSON values. Some are nested so deeply that they reach the depth limit
/// inside an envelope or a structured event.
pub fn raw_json() -> impl Strategy<Value = RawJson<'static>> {
    let deep = (1..MAX_DEPTH, any::<bool>()).prop_map(|(depth, objects)| nested(depth, objects));
    prop_oneof![19 => value(), 1 => deep]
        .prop_filter_map("always valid", |text| RawJson::new(text).ok())
        .boxed()
}

/// Generates shallow JSON values, which can be nested inside other values.
pub(super) fn shallow_json() -> impl Strategy<Value = RawJson<'static>> {
    value().prop_filter_map("always valid", |text| RawJson::new(text).ok()).boxed()
}

/// Returns the number 1 nested in `depth` objects or arrays.
fn nested(depth: usize, objects: bool) -> String {
    let (open, close) = if objects { ("{\"a\":", "}") } else { ("[", "]") };
    format!("{}1{}", open.repeat(depth), close.repeat(depth))
}

/// Generates JSON objects without duplicate keys, as used for tool inputs and provision
/// contributions.
pub fn json_object() -> impl Strategy<Value = JsonText> {
    let members = prop::collection::btree_map(text(0..=6), value(), 0..=4);
    members
        .prop_filter_map("always valid", |members| {
            let members = members.iter();
            let members = members.map(|(key, value)| format!("{}:{value}", RawJson::string(key)));
            let members: Vec<String> = members.collect();
            JsonText::new(format!("{{{}}}", members.join(","))).ok()
        })
        .boxed()
}

/// Generates JSON payloads with optional surrounding whitespace.
pub fn json_text() -> impl Strategy<Value = JsonText> {
    let space = || select(&["", "", "", " ", "\r\n"][..]);
    (space(), raw_json(), space()).prop_filter_map("always valid", |(before, value, after)| {
        JsonText::new(format!("{before}{value}{after}")).ok()
    })
}
