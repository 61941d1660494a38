//! Cases for `Transport::publish`.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use mesh_core::message::{HeaderValue, Headers, Message};
use mesh_core::permissions::Permissions;
use mesh_core::port::{Capability, Connection, ErrorKind, Limits, Subscription};

use crate::context::{
    Case, CaseResult, Context, Fixture, case, closed, ensure, ensure_eq, refused, same, text,
    unsupported,
};
use crate::fixtures::{header, message, module, permissions, subject};

pub(super) const CASES: &[Case] = &[
    case!(publish_reaches_every_subscriber),
    case!(publish_keeps_the_whole_message),
    case!(publish_keeps_the_order_of_one_publisher),
    case!(publish_without_subscribers_is_accepted),
    case!(publish_requiring_a_receiver_needs_one, ReceiverCheck, else a_receiver_cannot_be_required),
    case!(publish_requiring_a_receiver_tells_each_its_own, ReceiverCheck),
    case!(publish_requiring_a_receiver_brings_no_reply_address, ReceiverCheck),
    case!(publish_at_the_limit_is_delivered),
    case!(publish_over_the_limit_is_too_large),
    case!(publish_of_a_repeated_header_is_invalid),
    case!(publish_of_a_broker_header_is_invalid),
    case!(publish_to_a_denied_subject_is_denied, Permissions, else permissions_are_not_ignored),
    case!(publish_with_a_broker_reply_is_denied, Permissions),
    case!(publish_after_close_is_closed),
    case!(publish_denials_reach_their_own_calls, Permissions),
];

async fn publish_reaches_every_subscriber(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let (mail, crm) = (fixture.join("mail").await?, fixture.join("crm").await?);
    let shop = fixture.join("shop").await?;
    let mut subscriptions = [
        fixture.subscribe(&mail, "test.a").await?,
        fixture.subscribe(&crm, "test.a").await?,
        fixture.subscribe(&crm, "test.a").await?,
    ];
    fixture.publish_numbers(&shop, "test.a", 6).await?;
    for subscription in &mut subscriptions {
        fixture.receive_numbers(subscription, 6).await?;
    }
    Ok(())
}

/// Messages that are easily mangled: every byte, no byte, names that differ in case, odd values.
pub(super) fn delicate(to: &str) -> Vec<Message> {
    let headers: Headers = [
        header("X-One", "1"),
        header("x-one", "2"),
        header("a", "k=v, \"é\"; %20"),
        header("empty", ""),
    ]
    .into_iter()
    .collect();
    let every_byte: Vec<u8> = (0..=255).collect();
    vec![
        Message::new(subject(to), every_byte).with_headers(headers.clone()),
        Message::new(subject(to), "").with_headers(headers),
        Message::new(subject(to), ""),
        Message::new(subject(to), "{}"),
    ]
}

async fn publish_keeps_the_whole_message(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let mail = fixture.join("mail").await?;
    let shop = fixture.join("shop").await?;
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    let reply = subject("_INBOX.shop.n1.mail.00112233445566778899aabbccddeeff");
    for sent in delicate("test.a") {
        for sent in [sent.clone(), sent.with_reply(reply.clone())] {
            fixture.publish(&shop, sent.clone()).await?;
            let heard = fixture.receive(&mut subscription).await?;
            same(&heard, &sent)?;
            ensure_eq!(heard.reply(), sent.reply(), "reply address");
        }
    }
    Ok(())
}

async fn publish_keeps_the_order_of_one_publisher(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let mail = fixture.join("mail").await?;
    let shop = fixture.join("shop").await?;
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    fixture.publish_numbers(&shop, "test.a", 100).await?;
    fixture.receive_numbers(&mut subscription, 100).await
}

async fn publish_without_subscribers_is_accepted(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let shop = fixture.join("shop").await?;
    let mail = fixture.join("mail").await?;
    let mut subscription = fixture.subscribe(&mail, "test.reply").await?;
    fixture.publish(&shop, message("test.a", "1")).await?;
    fixture.publish(&shop, message("test.a", "2").with_reply(subject("test.reply"))).await?;
    fixture.flush(&shop).await?;
    fixture.publish(&shop, message("test.reply", "sentinel")).await?;
    let heard = fixture.receive(&mut subscription).await?;
    ensure_eq!(text(&heard), "sentinel", "what is heard at the reply address");
    Ok(())
}

async fn publish_requiring_a_receiver_needs_one(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let shop = fixture.join("shop").await?;
    let mail = fixture.join("mail").await?;
    let nobody = fixture.publish_to_somebody(&shop, message("test.a", "1")).await?;
    refused(nobody, ErrorKind::NoResponders, "publishing to nobody")?;
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    let elsewhere = fixture.publish_to_somebody(&shop, message("test.b", "1")).await?;
    refused(elsewhere, ErrorKind::NoResponders, "publishing elsewhere")?;
    fixture.publish_to_somebody(&shop, message("test.a", "2")).await??;
    let heard = fixture.receive(&mut subscription).await?;
    ensure!(text(&heard) == "2", "heard {:?}", text(&heard));
    ensure_eq!(heard.reply(), None, "reply address");
    Ok(())
}

async fn publish_requiring_a_receiver_tells_each_its_own(context: &Context<'_>) -> CaseResult {
    const EACH: usize = 40;
    let fixture = context.live().await?;
    let shop = fixture.join("shop").await?;
    let mail = fixture.join("mail").await?;
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    let publishing = (0..2 * EACH).map(|number| {
        let to = if number % 2 == 0 { "test.a" } else { "test.b" };
        fixture.publish_to_somebody(&shop, message(to, &number.to_string()))
    });
    for (number, told) in join_all(publishing).await.into_iter().enumerate() {
        match number % 2 {
            0 => told??,
            _ => refused(told?, ErrorKind::NoResponders, "publishing to nobody")?,
        }
    }
    let mut heard = BTreeSet::new();
    while heard.len() < EACH {
        heard.insert(text(&fixture.receive(&mut subscription).await?).to_owned());
    }
    let expected: BTreeSet<_> = (0..EACH).map(|number| (2 * number).to_string()).collect();
    ensure_eq!(heard, expected, "what is heard");
    Ok(())
}

async fn a_receiver_cannot_be_required(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let shop = fixture.join("shop").await?;
    let _subscription = fixture.subscribe(&shop, "test.a").await?;
    let result = fixture.publish_to_somebody(&shop, message("test.a", "1")).await?;
    unsupported(result, Capability::ReceiverCheck)
}

async fn publish_requiring_a_receiver_brings_no_reply_address(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let (mail, shop) = (fixture.join("mail").await?, fixture.join("shop").await?);
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    let reply = subject("_INBOX.shop.n1.mail.00112233445566778899aabbccddeeff");
    let sent = message("test.a", "1").with_reply(reply);
    let result = fixture.publish_to_somebody(&shop, sent).await?;
    refused(result, ErrorKind::Invalid, "a reply address")?;
    only_the_sentinel(&fixture, &shop, &mut subscription).await
}

async fn publish_at_the_limit_is_delivered(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let (mail, shop) = (fixture.join("mail").await?, fixture.join("shop").await?);
    let max = shop.transport().capabilities().limits().max_payload;
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    let sent = Message::new(subject("test.a"), vec![b'x'; max]);
    fixture.publish(&shop, sent).await?;
    let heard = fixture.receive(&mut subscription).await?;
    ensure_eq!(heard.payload().len(), max, "bytes");
    Ok(())
}

/// Returns a message whose payload is one byte too large, and one whose headers are too large.
pub(super) fn too_large(to: &str, limits: &Limits) -> [Message; 2] {
    let mut headers = Headers::default();
    while headers.wire_bytes() <= limits.max_header_bytes {
        let (name, _) = header(&format!("x-{}", headers.len()), "");
        let value = HeaderValue::new("v".repeat(4096));
        headers.set(name, value.unwrap_or_else(|_| HeaderValue::from(0)));
    }
    [
        Message::new(subject(to), vec![b'x'; limits.max_payload + 1]),
        Message::new(subject(to), "").with_headers(headers),
    ]
}

pub(super) fn repeated_header(to: &str) -> Message {
    let headers: Headers = [header("x-a", "1"), header("x-a", "2")].into_iter().collect();
    message(to, "").with_headers(headers)
}

/// Returns one message for each kind of header that is reserved for the broker.
pub(super) fn broker_headers(to: &str) -> Vec<Message> {
    let names = ["Nats-Rollup", "nats-msg-id", "CC", "bcc", "x-death"];
    let one = |name| {
        let (name, value) = header(name, "sub");
        message(to, "").with_header(name, value)
    };
    names.into_iter().map(one).collect()
}

async fn publish_over_the_limit_is_too_large(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let (mail, shop) = (fixture.join("mail").await?, fixture.join("shop").await?);
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    let limits = *shop.transport().capabilities().limits();
    for sent in too_large("test.a", &limits) {
        let result = fixture.try_publish(&shop, sent).await?;
        refused(result, ErrorKind::TooLarge, "a message over a limit")?;
    }
    only_the_sentinel(&fixture, &shop, &mut subscription).await
}

async fn publish_of_a_repeated_header_is_invalid(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let (mail, shop) = (fixture.join("mail").await?, fixture.join("shop").await?);
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    let result = fixture.try_publish(&shop, repeated_header("test.a")).await?;
    refused(result, ErrorKind::Invalid, "a repeated header")?;
    only_the_sentinel(&fixture, &shop, &mut subscription).await
}

async fn publish_of_a_broker_header_is_invalid(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let (mail, shop) = (fixture.join("mail").await?, fixture.join("shop").await?);
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    for sent in broker_headers("test.a") {
        let what = format!("{:?}", sent.headers());
        let result = fixture.try_publish(&shop, sent).await?;
        refused(result, ErrorKind::Invalid, &what)?;
    }
    only_the_sentinel(&fixture, &shop, &mut subscription).await
}

/// Checks that no rejected message was delivered and that the connection still works.
async fn only_the_sentinel(
    fixture: &Fixture,
    publisher: &Connection,
    subscription: &mut Subscription,
) -> CaseResult {
    fixture.publish(publisher, message("test.a", "sentinel")).await?;
    let heard = fixture.receive(subscription).await?;
    ensure_eq!(text(&heard), "sentinel", "the first message");
    Ok(())
}

async fn publish_to_a_denied_subject_is_denied(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let shop = module("n1", "shop");
    let may = permissions(&shop, &["test.allowed"], &[]);
    let shop = fixture.connect(shop, Some(may)).await?;
    let mail = fixture.join("mail").await?;
    let mut allowed = fixture.subscribe(&mail, "test.allowed").await?;
    let mut denied = fixture.subscribe(&mail, "test.denied").await?;
    for _attempt in 0..2 {
        fixture.publish(&shop, message("test.allowed", "1")).await?;
        let result = fixture.try_publish(&shop, message("test.denied", "1")).await?;
        refused(result, ErrorKind::Denied, "a publish without permission")?;
        let heard = fixture.receive(&mut allowed).await?;
        ensure_eq!(text(&heard), "1", "the allowed message");
    }
    fixture.publish(&mail, message("test.denied", "sentinel")).await?;
    let heard = fixture.receive(&mut denied).await?;
    ensure_eq!(text(&heard), "sentinel", "the first message");
    Ok(())
}

async fn permissions_are_not_ignored(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let may = Permissions::default();
    let dialled = fixture.try_connect(module("n1", "shop"), Some(may)).await?;
    unsupported(dialled, Capability::Permissions)
}

async fn publish_with_a_broker_reply_is_denied(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let (mail, shop) = (fixture.join("mail").await?, fixture.join("shop").await?);
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    for reply in ["$JS.ACK.EVENTS.n1_mail.1.1.1.1.0", "_R_.a", "$GR.a", "_GR_.a"] {
        let sent = message("test.a", "").with_reply(subject(reply));
        let result = fixture.try_publish(&shop, sent).await?;
        refused(result, ErrorKind::Denied, reply)?;
    }
    only_the_sentinel(&fixture, &shop, &mut subscription).await
}

async fn publish_after_close_is_closed(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let shop = fixture.join("shop").await?;
    fixture.close(&shop).await?;
    let result = fixture.try_publish(&shop, message("test.a", "1")).await?;
    closed(result, "publish")
}

const CALLS: usize = 2200;
/// Every eleventh publish is permitted, 200 in total.
const ALLOWED: usize = 11;
const CONCURRENCY: usize = 64;

async fn publish_denials_reach_their_own_calls(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let mail = fixture.join("mail").await?;
    let mut allowed = fixture.subscribe(&mail, "test.allowed").await?;
    let mut denied = fixture.subscribe(&mail, "test.denied.0").await?;
    let shop = module("n1", "shop");
    let may = permissions(&shop, &["test.allowed"], &[]);
    let shop = fixture.connect(shop, Some(may)).await?;
    let callers = (0..CONCURRENCY).map(|first| publish_share(&fixture, &shop, first));
    join_all(callers).await.into_iter().collect::<CaseResult>()?;
    let mut heard = Vec::new();
    for _ in 0..CALLS / ALLOWED {
        heard.push(text(&fixture.receive(&mut allowed).await?).parse::<usize>()?);
    }
    heard.sort_unstable();
    let sent: Vec<_> = (0..CALLS).filter(|number| is_allowed(*number)).collect();
    ensure_eq!(heard, sent, "the permitted messages");
    fixture.publish(&mail, message("test.denied.0", "sentinel")).await?;
    ensure_eq!(text(&fixture.receive(&mut denied).await?), "sentinel", "the first message");
    Ok(())
}

fn is_allowed(number: usize) -> bool {
    number % ALLOWED == ALLOWED - 1
}

/// Performs one concurrent caller's share of the publishes.
async fn publish_share(fixture: &Fixture, shop: &Connection, first: usize) -> CaseResult {
    for number in (first..CALLS).step_by(CONCURRENCY) {
        let place = match is_allowed(number) {
            true => "test.allowed".to_owned(),
            false => format!("test.denied.{number}"),
        };
        let result = fixture.try_publish(shop, message(&place, &number.to_string())).await?;
        match result {
            Ok(()) => ensure!(is_allowed(number), "{place} was accepted"),
            Err(error) => {
                let own = error.kind() == ErrorKind::Denied && error.subject() == Some(&*place);
                let right = own && !is_allowed(number);
                ensure!(right, "publishing to {place}: found \"{error}\"");
            }
        }
    }
    Ok(())
}
