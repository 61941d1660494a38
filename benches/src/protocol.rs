//! Compares the parsers, codecs and guards of `mesh-core` with common libraries, on one thread.

use std::collections::HashSet;
use std::hint::black_box;
use std::time::{Duration, Instant};

use governor::RateLimiter;
use mesh_core::guard::{GuardChain, GuardConfig, HashSecret, Inbound, Now, Quota};
use mesh_core::mx::{DEFAULT_MAX_BYTES, MxUri, Profile, decode};
use mesh_core::name::RealmName;
use mesh_core::time::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::json;
use serde_json::value::RawValue;

use crate::Result;
use crate::table::compare;

const ROUNDS: usize = 9;
const OPERATIONS: usize = 100_000;
const URI: &str = "matrix://shop.example/eu/stock.accepts.count";

/// The usual fields of an envelope. It borrows all of them, and validates no name or path.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Derived<'a> {
    msg_type: &'a str,
    #[serde(borrow)]
    to: Address<'a>,
    from: Address<'a>,
    reply_to: Option<Address<'a>>,
    msg_id: &'a str,
    correlation_id: Option<&'a str>,
    timestamp: Option<u64>,
    body: Option<&'a RawValue>,
}

#[derive(Serialize, Deserialize)]
struct Address<'a> {
    realm: &'a str,
    path: &'a str,
}

/// Prints a row for each operation.
pub(crate) fn run() -> Result {
    println!(
        "| Operation | Compared with | mesh, ns | Other, ns | Ratio (range) |\n|---|---|--:|--:|--:|"
    );
    row("Parse an MXURI | `url`", || {
        Ok([
            time(|_| MxUri::parse(black_box(URI)).ok())?,
            time(|_| url::Url::parse(black_box(URI)).ok())?,
        ])
    })?;

    let shop = RealmName::new("shop.example")?;
    let bytes = &*command();
    let ours = |_| decode(black_box(bytes), DEFAULT_MAX_BYTES).ok()?.into_envelope(&shop);
    let theirs = |_| serde_json::from_slice::<Derived<'_>>(black_box(bytes)).ok();
    row("Decode an envelope | A serde derive", || Ok([time(ours)?, time(theirs)?]))?;

    let (envelope, derived) = ours(0).zip(theirs(0)).ok_or("the envelope is invalid")?;
    row("Encode an envelope | A serde derive", || {
        Ok([
            time(|_| black_box(&envelope).encode().ok())?,
            time(|_| serde_json::to_vec(black_box(&derived)).ok())?,
        ])
    })?;

    let inbound = Inbound::from_envelope(&envelope, Profile::MxEnv1, None, bytes.len());
    row("Run the standard guards | governor and a `HashSet`", || guards(&shop, inbound))
}

/// Returns a command of about 1 KiB.
fn command() -> Vec<u8> {
    let client = json!({ "realm": "acme.example", "path": "client.accepts.reply" });
    let item =
        |number| json!({ "article": format!("lamp-{number}"), "count": number, "gift": false });
    let envelope = json!({
        "msgType": "Cmd",
        "to": { "realm": "shop.example", "path": "stock.accepts.count" },
        "from": client,
        "replyTo": client,
        "msgId": format!("{:032x}", 1),
        "correlationId": format!("{:032x}", 2),
        "timestamp": 0,
        "body": { "items": Vec::from_iter((0..15).map(item)) },
    });
    envelope.to_string().into_bytes()
}

/// Times the guards for messages that pass. The reference never forgets an ID or a realm.
fn guards(realm: &RealmName, inbound: Inbound<'_>) -> Result<[f64; 2]> {
    let ids = Vec::from_iter((0..OPERATIONS).map(|number| format!("{number:032x}")));
    let burst = u32::try_from(OPERATIONS)?.try_into()?;
    let mut config = GuardConfig::new(realm.clone(), HashSecret::new([7; 16]));
    config.rate.listed.insert("acme.example".parse()?, Quota::per_second(burst));
    config.replay = config.replay.sized_for(&config.rate);
    let chain = GuardChain::standard(config).build();
    let start = Instant::now();
    let ours = time(|number| {
        let mut inbound = inbound;
        inbound.msg_id = Some(&ids[number]);
        let now = Now { wall: Timestamp::UNIX_EPOCH, monotonic: start.elapsed() };
        chain.check(&inbound, now).outcome.is_pass().then_some(())
    })?;

    let limiter = RateLimiter::keyed(governor::Quota::per_second(burst));
    let seen = parking_lot::Mutex::new(HashSet::new());
    let theirs = time(|number| {
        let sender = inbound.from_realm?;
        let passes = inbound.to_realm == Some(realm.as_str())
            && inbound.reply_to_realm == Some(sender)
            && seen.lock().insert((sender.to_owned(), ids[number].clone()))
            && limiter.check_key(&sender).is_ok();
        passes.then_some(())
    })?;
    Ok([ours, theirs])
}

fn row(name: &str, round: impl Fn() -> Result<[f64; 2]>) -> Result {
    let rounds = (0..ROUNDS).map(|_| round()).collect::<Result<Vec<_>>>()?;
    println!("| {name} | {} |", compare(&rounds));
    Ok(())
}

/// Returns the mean time of `operation` in nanoseconds.
fn time<T>(operation: impl Fn(usize) -> Option<T>) -> Result<f64> {
    let start = Instant::now();
    for number in 0..OPERATIONS {
        black_box(operation(number).ok_or("an operation has failed")?);
    }
    Ok(start.elapsed().div_duration_f64(Duration::from_nanos(1)) / OPERATIONS as f64)
}
