//! `mesh-cli` has the property test of headers, which passes them through real brokers.

use std::io::Read;

use flate2::Compression;
use flate2::read::{GzEncoder, ZlibEncoder};
use lapin::types::{DecimalValue, FieldTable};
use mesh_core::event::{Event, ExtraHeaders};
use mesh_core::json::JsonText;
use mesh_core::time::Timestamp;

use super::*;
use crate::Config;
use crate::config::Incoming;
use crate::rabbitmq::text;

const TAKE: &str = "take = 'q'\nfor = 'stock'\n";

fn route(keys: &str) -> Incoming {
    let config = Config::parse(&format!("module = 'shop'\n[[to_mesh]]\n{keys}")).unwrap();
    config.to_mesh.unwrap().routes.remove(0)
}

/// `fields` are like `type=a; Tenant=b`, and are headers unless a property has that name.
fn message(key: &str, fields: &str, body: impl Into<Vec<u8>>) -> Delivery {
    let mut message = Delivery::mock(1, "e".into(), key.into(), false, body.into());
    let mut headers = FieldTable::default();
    for (name, value) in fields.split("; ").filter_map(|it| it.split_once('=')) {
        match Property::find(name) {
            Ok(property) => property.set(&mut message.properties, value).unwrap(),
            Err(_) if name == "CC" => {
                headers.insert(name.into(), AMQPValue::FieldArray(vec![text(value)].into()));
            }
            Err(_) => drop(headers.insert(name.into(), text(value))),
        }
    }
    message.properties = message.properties.with_headers(headers);
    message
}

fn outcome(route: &Incoming, message: &Delivery) -> String {
    match to_event(route, message) {
        Ok(Conversion::Event(event)) => format!("{} {}", event.name, event.data),
        Ok(other) => format!("{other:?}"),
        Err(reason) => reason.to_string(),
    }
}

fn read_all(mut reader: impl Read) -> Vec<u8> {
    let mut bytes = Vec::new();
    reader.read_to_end(&mut bytes).unwrap();
    bytes
}

#[test]
fn body_is_decoded_as_the_message_declares() {
    let json = r#"{"é":1}"#.as_bytes();
    let gzip = |it| read_all(GzEncoder::new(it, Compression::fast()));
    let zlib = read_all(ZlibEncoder::new(json, Compression::fast()));
    let utf16 = Vec::from_iter("\u{feff}{\"é\":1}".encode_utf16().flat_map(u16::to_be_bytes));
    let spaces = vec![b' '; Event::MAX_DATA_BYTES + 1];
    let decoded = r#"e {"é":1}"#;
    for (format, fields, body, expected) in [
        ("json", "", [b"\xef\xbb\xbf", json].concat(), decoded),
        ("json", "content-encoding=utf-8", utf16, decoded),
        ("json", "content-type=text/json;charset=\"ISO-8859-1\"", b"{\"\xe9\":1}".into(), decoded),
        ("json", "content-encoding=gzip, UTF-8", gzip(json), decoded),
        ("json", "content-encoding=gzip:latin1", gzip(b"{\"\xe9\":1}"), decoded),
        ("json", "content-encoding=deflate", zlib.clone(), decoded),
        ("json", "compression=application/x-gzip", zlib.clone(), decoded),
        ("json", "content-encoding=application/json", json.into(), decoded),
        ("json", "content-encoding=US-ASCII", json.into(), decoded),
        ("json", "content-encoding=deflate", zlib.repeat(2), "after the end"),
        ("json", "content-encoding=br", zlib.clone(), "cannot decode \"br\""),
        ("json", "content-encoding=gzip", zlib, "not compressed as"),
        ("json", "content-encoding=gzip", gzip(&spaces), "exceeds the limit"),
        ("json", "", b"\"\xe9\"".into(), "not UTF-8 text"),
        ("json", "", b"<a/>".into(), "not JSON"),
        ("text", "content-encoding=gzip", gzip(b"<a b=\"\"/>"), r#"e "<a b=\"\"/>""#),
        ("text", "", Vec::new(), r#"e """#),
        ("base64", "content-encoding=gzip", vec![0xff, 0], r#"e "/wA=""#),
    ] {
        let route = route(&format!("{TAKE}event = 'e'\nbody = '{format}'"));
        let found = outcome(&route, &message("k", fields, body));
        assert!(found.contains(expected), "{fields}: {found}");
    }
}

#[test]
fn event_is_chosen_by_any_part_of_a_message() {
    for (keys, fields, body, expected) in [
        ("by = 'header:__TypeId__'", "__TypeId__=a.*", "1", "placed 1"),
        ("by = 'header:task'", "Task=7", "1", "paid 1"),
        ("by = 'property:type'", "type=7", "1", "paid 1"),
        ("by = '/types/0'", "", r#"{"types":["a\u002e*"]}"#, "placed {"),
        ("by = '/type'", "", r#"{"type":7}"#, "paid {"),
        ("by = '/type'", "", "{}", "has no field /type"),
        ("by = 'header:task'", "task=b", "1", "no event for the header task \"b\""),
        ("by = 'header:task'\nrest = 'old'", "task=b", "not JSON", "Rest("),
        ("by = 'header:task'\nrest = 'old'", "task=7", "not JSON", "not JSON"),
        ("by = 'header:task'\nrest = 'old'", "x-bridge-queue=old", "1", "has passed to it"),
    ] {
        let route = route(&format!("{TAKE}event = {{ 'a.*' = 'placed', 7 = 'paid' }}\n{keys}"));
        let found = outcome(&route, &message("7", fields, body));
        assert!(found.contains(expected), "{keys}, {fields}: {found}");
    }
}

#[test]
fn copy_converts_only_what_matches_its_key() {
    for (pattern, key, fields, matches) in [
        ("invoice", "invoice", "", true),
        ("invoice", "payslip", "", false),
        ("invoice", "payslip", "CC=invoice", true),
        ("", "payslip", "", true),
        ("#", "", "", true),
        ("*", "", "", false),
        ("a.*", "a.b.c", "", false),
        ("#.b.#.*", "b.a.b.c", "", true),
        ("a.#.c", "a.c", "", true),
    ] {
        let route = route(&format!("event = 'e'\ncopy = {{ exchange = 'e', key = '{pattern}' }}"));
        let found = outcome(&route, &message(key, fields, "1"));
        assert!(found.contains(if matches { "e 1" } else { "not match" }), "{pattern}: {found}");
    }
}

#[test]
fn moved_message_becomes_the_same_event() {
    // The name of the queue, under which the message returns, is a key too.
    let route = route(&format!("{TAKE}event = {{ a = 'a', q = 'q' }}\nunique_message_id = true"));
    let original = message("a", "message-id=1; priority=3; Tenant=acme", "1");
    let mut moved = Delivery::mock(2, "".into(), "q".into(), false, original.data.clone());
    moved.properties = to_moved(&route, &original, Move::Held);
    moved.properties = to_returned(&moved);
    let [before, after] = [&original, &moved].map(|it| format!("{:?}", to_event(&route, it)));
    assert!(before == after && before.contains("acme"), "{before}\n{after}");
}

#[test]
fn values_that_are_not_strings_become_text() {
    let mut table = FieldTable::default();
    table.insert("a".into(), AMQPValue::FieldArray(vec![AMQPValue::Void, text("\"")].into()));
    for (value, expected) in [
        (AMQPValue::FieldTable(table), r#"{"a":[null,"\""]}"#),
        (AMQPValue::Float(0.1), "0.1"),
        (AMQPValue::Double(f64::NAN), "NaN"),
        (AMQPValue::DecimalValue(DecimalValue { scale: 2, value: -1999_i32 as u32 }), "-19.99"),
        (AMQPValue::ByteArray(b"text"[..].into()), "text"),
        (AMQPValue::LongString([0xff].into()), "base64:/w=="),
        (AMQPValue::Void, ""),
    ] {
        assert_eq!(value_text(&value), expected);
    }
}

#[test]
fn route_sets_headers_and_properties_or_sends_nothing() {
    let send = |keys: &str, data: &str| {
        let route = format!("event = 'shop.a'\nto = {{ exchange = 'e', key = '' }}\n{keys}");
        let config = Config::parse(&format!("module = 'shop'\n[[to_rabbitmq]]\n{route}")).unwrap();
        let mut extra = ExtraHeaders::default();
        extra.insert("x-tenant", "Acme Ltd").unwrap();
        let (id, module, node) = ("e1".parse(), "shop".parse(), "n1".parse());
        let (time, data) = (Timestamp::from_millis(0), JsonText::new(data.to_owned()).unwrap());
        let event = Event::new(id.unwrap(), module.unwrap(), node.unwrap(), time, data);
        let destination = &config.to_rabbitmq.unwrap().routes[0].destinations[0];
        to_message(destination, "shop.a", &event.with_extra(extra))
            .map(|message| message.map(|it| (it.properties, it.body.into_owned())).unwrap())
            .map_err(|error| error.to_string())
    };
    let data = r#"{"n": 7, "big": 12345678901234567890123, "list": [1], "none": null}"#;
    for (setting, expected) in [
        ("'tasks.add'", Some(text("tasks.add"))),
        ("0", Some(AMQPValue::LongLongInt(0))),
        ("{ from = 'id' }", Some(text("e1"))),
        ("{ from = 'header:X-Tenant' }", Some(text("Acme Ltd"))),
        ("{ from = '/n' }", Some(AMQPValue::LongLongInt(7))),
        ("{ from = '/big' }", Some(text("12345678901234567890123"))),
        ("{ from = '/list' }", Some(text("[1]"))),
        ("{ from = '/none', optional = true }", None),
    ] {
        let keys = format!("headers.'A.b' = {setting}\nproperties.type = {setting}");
        let (properties, _) = send(&keys, data).unwrap();
        assert_eq!(header(&properties, "A.b"), expected.as_ref(), "{setting}");
        let kind = properties.kind().as_ref().map(|it| it.as_str().into());
        assert_eq!(kind, expected.as_ref().map(value_text), "{setting}");
    }
    assert_eq!(send("body = 'text'", r#""<é/>""#).unwrap().1, "<é/>".as_bytes());

    let large = format!(r#"{{"a": "{}"}}"#, "x".repeat(MAX_PROPERTIES_BYTES));
    for (keys, data, expected) in [
        ("headers.type = { from = '/tpye' }", data, "no value in the field /tpye"),
        (
            "properties.reply-to = { from = '/a' }",
            r#"{"a": "amq.rabbitmq.reply-to"}"#,
            "queue's name",
        ),
        ("properties.content-encoding = 'gzip'", data, "plain UTF-8"),
        ("properties.expiration = { from = '/list' }", data, "must be milliseconds"),
        ("headers.a = { from = '/a' }", &large, "exceed 128 KiB"),
        ("body = 'text'", data, "is a string"),
        ("body = 'base64'", "\"?\"", "not Base64"),
    ] {
        assert!(send(keys, data).unwrap_err().contains(expected), "{keys}");
    }
}
