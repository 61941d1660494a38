//! What a publisher writes, and what the broker says of it, as the client's own writer has it.

use amq_protocol::protocol::basic::{AMQPProperties, gen_properties};
use amq_protocol::protocol::connection::{Close, gen_close};
use amq_protocol::types::{AMQPValue, FieldArray, FieldTable};

use super::{Seeds, kind};

pub(super) fn frames() -> Seeds {
    let mut seeds = Vec::new();
    for depth in 0..24 {
        let mut table = FieldTable::default();
        table.insert("deep".into(), nested(depth));
        table.insert("n".into(), AMQPValue::LongLongInt(7));
        table.insert("x-event-id".into(), AMQPValue::LongString("e-1".into()));
        table.insert("x-delivery-count".into(), AMQPValue::LongInt(2));
        let properties = AMQPProperties::default()
            .with_content_type("application/json".into())
            .with_reply_to("reply.n1.mail".into())
            .with_headers(table)
            .with_correlation_id("c-1".into())
            .with_timestamp(depth)
            .with_user_id("n1.mail".into());
        let (bytes, _) = gen_properties(&properties)(Vec::new().into())?.into_inner();
        let before = [0, 60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 3];
        seeds.push(kind(0, [&before[..], &bytes].concat()));
    }
    let words: [[&[u8]; 3]; 3] =
        [[b"tag", b"mesh.events", b"mail.sent"], [b"", b"", b"\xff"], [b"\xc3\xa9", b"\xfe", b"a"]];
    for [consumer, exchange, key] in words {
        let short = |text: &[u8]| [&[u8::try_from(text.len()).unwrap_or(0)], text].concat();
        let tag = [0, 0, 0, 0, 0, 0, 0, 9, 0];
        let all = [&[0, 60, 0, 60], &short(consumer)[..], &tag, &short(exchange), &short(key)];
        seeds.push(kind(1, all.concat()));
    }
    for reply_code in [200, 320, 541] {
        let close = Close { reply_code, reply_text: "forced".into(), class_id: 0, method_id: 0 };
        let (bytes, _) = gen_close(&close)(vec![0, 10].into())?.into_inner();
        assert!(bytes.starts_with(&[0, 10, 0, 50]));
        seeds.push(kind(1, bytes));
    }
    // Each of these in a stream, which comes and is read in pieces of other sizes.
    for (piece, seed) in (0_u8..).zip(seeds.clone()) {
        let looked = frame(if seed[0] == 0 { 2 } else { 1 }, &seed[1..])?;
        let sizes = vec![piece * 8, 255 - piece * 8];
        seeds.push(kind(2, [sizes, frame(8, b"")?, looked, frame(3, b"abc")?].concat()));
    }
    Ok(seeds)
}

fn frame(kind: u8, payload: &[u8]) -> Result<Vec<u8>, std::num::TryFromIntError> {
    let size = u32::try_from(payload.len())?.to_be_bytes();
    Ok([&[kind, 0, 1], &size[..], payload, &[0xce]].concat())
}

/// Arrays and tables in each other.
fn nested(depth: u64) -> AMQPValue {
    if depth == 0 {
        return AMQPValue::LongString("end".into());
    }
    let inner = nested(depth - 1);
    if depth.is_multiple_of(2) {
        let mut table = FieldTable::default();
        table.insert("in".into(), inner);
        AMQPValue::FieldTable(table)
    } else {
        let mut array = FieldArray::default();
        array.push(inner);
        AMQPValue::FieldArray(array)
    }
}
