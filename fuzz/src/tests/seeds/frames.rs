//! Seeds for AMQP frames, NATS header blocks and NATS errors.

use lapin::protocol::basic::{AMQPProperties, gen_properties};
use lapin::types::{AMQPValue, FieldTable};

use super::{Seeds, tagged};

pub(super) fn frames() -> Seeds {
    // `basic.deliver` and `basic.get-ok` with valid and invalid UTF-8, and `connection.close`.
    let methods: [&[u8]; 7] = [
        b"\0\x3c\0\x3c\x03tag\0\0\0\0\0\0\0\x09\0\x0bmesh.events\x09mail.sent",
        b"\0\x3c\0\x3c\x02\xc3\xa9\0\0\0\0\0\0\0\x09\0\x01\xfe\x01\xff",
        b"\0\x3c\0\x47\0\0\0\0\0\0\0\x09\0\x0bmesh.events\x09mail.sent\0\0\0\x02",
        b"\0\x3c\0\x47\0\0\0\0\0\0\0\x09\0\x01\xfe\x01\xff\0\0\0\0",
        b"\0\x0a\0\x32\0\xc8\x02ok\0\0\0\0",
        b"\0\x0a\0\x32\x01\x40\x06forced\0\0\0\0",
        b"\0\x0a\0\x32\x02\x1d\x08internal\0\0\0\0",
    ];
    let mut seeds = Vec::from(methods.map(|method| tagged(1, method)));
    let mut nested = AMQPValue::LongString("end".into());
    for depth in 0..24_u64 {
        let mut table = FieldTable::default();
        table.insert("nested".into(), nested.clone());
        table.insert("n".into(), AMQPValue::LongLongInt(7));
        table.insert("x-event-id".into(), AMQPValue::LongString("e-1".into()));
        table.insert("x-delivery-count".into(), AMQPValue::LongInt(2));
        nested = match depth % 2 {
            0 => AMQPValue::FieldArray(vec![nested].into()),
            _ => AMQPValue::FieldTable(table.clone()),
        };
        let properties = AMQPProperties::default()
            .with_content_type("application/json".into())
            .with_reply_to("reply.n1.mail".into())
            .with_headers(table)
            .with_correlation_id("c-1".into())
            .with_timestamp(depth)
            .with_user_id("n1.mail".into());
        let prefix = vec![0, 60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 3];
        seeds.push(tagged(0, gen_properties(&properties)(prefix.into())?.into_inner().0));
    }
    // Also wrap each seed so far in a frame, between a heartbeat and a body frame. Each of these
    // streams is read in chunks of a different size.
    for (index, seed) in (0_u8..).zip(seeds.clone()) {
        let middle = frame(if seed[0] == 0 { 2 } else { 1 }, &seed[1..]);
        seeds.push([vec![2, index * 8], frame(8, b""), middle, frame(3, b"a")].concat());
    }

    for headers in ["", "Nats-Msg-Id: 1\r\na:\tb \r\n", "x-event-id: e-1\r\nA: é\r\nA: b:c\r\n"] {
        seeds.push(tagged(3, format!("NATS/1.0\r\n{headers}\r\n")));
    }
    for name in [r#""mesh.events.mail.sent""#, r#""a\"\\\n\x1bé\u202e\U000e0001""#] {
        let actions = [
            format!("Publish to {name}"),
            format!("Publish with Reply of {name}"),
            format!("Subscription to {name} using queue {name}"),
            format!("Subscription to {name} (sid \"7\")"),
        ];
        seeds
            .extend(actions.map(|action| tagged(4, format!("Permissions Violation for {action}"))));
    }
    let errors = ["Invalid Subject", "Stale Connection", "User Authentication Revoked"];
    seeds.extend(errors.map(|text| tagged(4, text)));
    Ok(seeds)
}

fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    let size = u32::try_from(payload.len()).expect("a small payload").to_be_bytes();
    [&[kind, 0, 1], &size[..], payload, &[0xce]].concat()
}
