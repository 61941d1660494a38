//! Cases for `Transport::publish`.

use std::collections::BTreeSet;
use std::future::ready;

use futures_util::future::join_all;
use mesh_core::message::{HeaderValue, Headers, Message};
use mesh_core::permissions::Permissions;
use mesh_core::port::{
    Capability, Connection, ErrorKind, Limits, PendingPublish, PublishOptions, Subscription,
};
use mesh_testkit::fixtures::{header, message, module, permissions, subject};

use crate::adapter::context::{
    Case, CaseResult, Context, Failure, Fixture, case, ensure, ensure_closed, ensure_eq,
    ensure_error, ensure_same_message, ensure_unsupported, payload_text,
};

pub(super) const CASES: &[Case] = &[
    case!(publish_reaches_every_subscriber),
    case!(publish_preserves_message),
    case!(publish_preserves_order_per_publisher),
    case!(publish_without_subscribers_is_accepted),
    case!(publish_requiring_receiver_fails_without_subscriber, ReceiverCheck, else receiver_check_is_unsupported),
    case!(publish_requiring_receiver_correlates_results, ReceiverCheck),
    case!(publish_requiring_receiver_rejects_reply_address, ReceiverCheck),
    case!(publish_at_limit_is_delivered),
    case!(publish_over_limit_is_too_large),
    case!(publish_with_duplicate_header_is_invalid),
    case!(publish_with_broker_header_is_invalid),
    case!(publish_without_permission_is_denied, Permissions, else permissions_are_unsupported),
    case!(publish_with_reserved_reply_address_is_denied, Permissions),
    case!(publish_after_close_is_closed),
    case!(publish_correlates_concurrent_denials, Permissions),
    case!(publish_pipelined_preserves_order),
    case!(publish_pipelined_correlates_results, ReceiverCheck),
];

async fn publish_reaches_every_subscriber(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let crm = fixture.connect_module("crm").await?;
    let shop = fixture.connect_module("shop").await?;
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

/// Returns messages that are easily corrupted: every byte value, empty payloads, header names that
/// differ only in case, and unusual header values.
pub(super) fn edge_case_messages(to: &str) -> Vec<Message> {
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

async fn publish_preserves_message(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let shop = fixture.connect_module("shop").await?;
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    let reply = subject("_INBOX.shop.n1.mail.00112233445566778899aabbccddeeff");
    for sent in edge_case_messages("test.a") {
        for sent in [sent.clone(), sent.with_reply(reply.clone())] {
            fixture.publish(&shop, sent.clone()).await?;
            let received = fixture.receive(&mut subscription).await?;
            ensure_same_message(&received, &sent)?;
            ensure_eq!(received.reply(), sent.reply(), "reply address");
        }
    }
    Ok(())
}

async fn publish_preserves_order_per_publisher(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let shop = fixture.connect_module("shop").await?;
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    fixture.publish_numbers(&shop, "test.a", 100).await?;
    fixture.receive_numbers(&mut subscription, 100).await
}

async fn publish_pipelined_preserves_order(context: &Context<'_>) -> CaseResult {
    // More than an adapter's window of unconfirmed messages is likely to hold.
    const COUNT: u64 = 400;
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let shop = fixture.connect_module("shop").await?;
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    let messages = (0..COUNT).map(|number| message("test.a", &number.to_string()));
    let pending = pipeline(&fixture, &shop, messages, &PublishOptions::default()).await?;
    // The order must not depend on how the results are awaited.
    for result in fixture.with_timeout("publish", join_all(pending.into_iter().rev())).await? {
        result?;
    }
    fixture.receive_numbers(&mut subscription, COUNT).await
}

async fn publish_pipelined_correlates_results(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let shop = fixture.connect_module("shop").await?;
    let _subscription = fixture.subscribe(&mail, "test.a").await?;
    let messages = (0..80).map(|number| message(["test.a", "test.b"][number % 2], ""));
    let options = PublishOptions { require_receiver: true, ..PublishOptions::default() };
    let pending = pipeline(&fixture, &shop, messages, &options).await?;
    let results = fixture.with_timeout("publish", join_all(pending)).await?;
    for (number, result) in results.into_iter().enumerate() {
        match number % 2 {
            0 => result?,
            _ => ensure_error(result, ErrorKind::NoResponders, "publish without a subscriber")?,
        }
    }
    Ok(())
}

/// Sends all `messages` without awaiting a result. An immediate failure becomes its message's result.
async fn pipeline(
    fixture: &Fixture,
    connection: &Connection,
    messages: impl Iterator<Item = Message> + Send,
    options: &PublishOptions,
) -> Result<Vec<PendingPublish>, Failure> {
    let mut pending = Vec::new();
    for message in messages {
        let sending = connection.transport().publish_pipelined(message, options.clone());
        let sent = fixture.with_timeout("publish", sending).await?;
        pending.push(sent.unwrap_or_else(|error| Box::pin(ready(Err(error)))));
    }
    Ok(pending)
}

async fn publish_without_subscribers_is_accepted(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let shop = fixture.connect_module("shop").await?;
    let mail = fixture.connect_module("mail").await?;
    let mut subscription = fixture.subscribe(&mail, "test.reply").await?;
    fixture.publish(&shop, message("test.a", "1")).await?;
    fixture.publish(&shop, message("test.a", "2").with_reply(subject("test.reply"))).await?;
    fixture.flush(&shop).await?;
    fixture.publish(&shop, message("test.reply", "sentinel")).await?;
    let received = fixture.receive(&mut subscription).await?;
    ensure_eq!(payload_text(&received), "sentinel", "the first message on the reply subject");
    Ok(())
}

async fn publish_requiring_receiver_fails_without_subscriber(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let shop = fixture.connect_module("shop").await?;
    let mail = fixture.connect_module("mail").await?;
    let result = fixture.publish_requiring_receiver(&shop, message("test.a", "1")).await?;
    ensure_error(result, ErrorKind::NoResponders, "publish without a subscriber")?;
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    let other_subject = fixture.publish_requiring_receiver(&shop, message("test.b", "1")).await?;
    ensure_error(
        other_subject,
        ErrorKind::NoResponders,
        "publish to a subject without a subscriber",
    )?;
    fixture.publish_requiring_receiver(&shop, message("test.a", "2")).await??;
    let received = fixture.receive(&mut subscription).await?;
    ensure!(payload_text(&received) == "2", "unexpected message {:?}", payload_text(&received));
    ensure_eq!(received.reply(), None, "reply address");
    Ok(())
}

async fn publish_requiring_receiver_correlates_results(context: &Context<'_>) -> CaseResult {
    const PER_SUBJECT: usize = 40;
    let fixture = context.start_core().await?;
    let shop = fixture.connect_module("shop").await?;
    let mail = fixture.connect_module("mail").await?;
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    let publishing = (0..2 * PER_SUBJECT).map(|number| {
        let to = if number % 2 == 0 { "test.a" } else { "test.b" };
        fixture.publish_requiring_receiver(&shop, message(to, &number.to_string()))
    });
    for (number, result) in join_all(publishing).await.into_iter().enumerate() {
        match number % 2 {
            0 => result??,
            _ => ensure_error(result?, ErrorKind::NoResponders, "publish without a subscriber")?,
        }
    }
    let mut received = BTreeSet::new();
    while received.len() < PER_SUBJECT {
        received.insert(payload_text(&fixture.receive(&mut subscription).await?));
    }
    let expected: BTreeSet<_> = (0..PER_SUBJECT).map(|number| (2 * number).to_string()).collect();
    ensure_eq!(received, expected, "the received messages");
    Ok(())
}

async fn receiver_check_is_unsupported(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let shop = fixture.connect_module("shop").await?;
    let _subscription = fixture.subscribe(&shop, "test.a").await?;
    let result = fixture.publish_requiring_receiver(&shop, message("test.a", "1")).await?;
    ensure_unsupported(result, Capability::ReceiverCheck)
}

async fn publish_requiring_receiver_rejects_reply_address(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let shop = fixture.connect_module("shop").await?;
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    let reply = subject("_INBOX.shop.n1.mail.00112233445566778899aabbccddeeff");
    let sent = message("test.a", "1").with_reply(reply);
    let result = fixture.publish_requiring_receiver(&shop, sent).await?;
    ensure_error(result, ErrorKind::Invalid, "a reply address")?;
    expect_only_sentinel(&fixture, &shop, &mut subscription).await
}

async fn publish_at_limit_is_delivered(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let shop = fixture.connect_module("shop").await?;
    let max = shop.transport().capabilities().limits().max_payload;
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    let sent = Message::new(subject("test.a"), vec![b'x'; max]);
    fixture.publish(&shop, sent).await?;
    let received = fixture.receive(&mut subscription).await?;
    ensure_eq!(received.payload().len(), max, "bytes");
    Ok(())
}

/// Returns a message whose payload is one byte too large, and one whose headers are too large.
pub(super) fn oversized_messages(to: &str, limits: &Limits) -> [Message; 2] {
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

pub(super) fn with_repeated_header(to: &str) -> Message {
    let headers: Headers = [header("x-a", "1"), header("x-a", "2")].into_iter().collect();
    message(to, "").with_headers(headers)
}

/// Returns one message for each kind of header that is reserved for the broker.
pub(super) fn with_broker_headers(to: &str) -> Vec<Message> {
    let names = ["Nats-Rollup", "nats-msg-id", "CC", "bcc", "x-death"];
    let with_header = |name| {
        let (name, value) = header(name, "sub");
        message(to, "").with_header(name, value)
    };
    names.into_iter().map(with_header).collect()
}

async fn publish_over_limit_is_too_large(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let shop = fixture.connect_module("shop").await?;
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    let limits = *shop.transport().capabilities().limits();
    for sent in oversized_messages("test.a", &limits) {
        let result = fixture.try_publish(&shop, sent).await?;
        ensure_error(result, ErrorKind::TooLarge, "a message over a limit")?;
    }
    expect_only_sentinel(&fixture, &shop, &mut subscription).await
}

async fn publish_with_duplicate_header_is_invalid(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let shop = fixture.connect_module("shop").await?;
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    let result = fixture.try_publish(&shop, with_repeated_header("test.a")).await?;
    ensure_error(result, ErrorKind::Invalid, "a repeated header")?;
    expect_only_sentinel(&fixture, &shop, &mut subscription).await
}

async fn publish_with_broker_header_is_invalid(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let shop = fixture.connect_module("shop").await?;
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    for sent in with_broker_headers("test.a") {
        let label = format!("{:?}", sent.headers());
        let result = fixture.try_publish(&shop, sent).await?;
        ensure_error(result, ErrorKind::Invalid, &label)?;
    }
    expect_only_sentinel(&fixture, &shop, &mut subscription).await
}

/// Checks that no rejected message was delivered and that the connection still works.
async fn expect_only_sentinel(
    fixture: &Fixture,
    publisher: &Connection,
    subscription: &mut Subscription,
) -> CaseResult {
    fixture.publish(publisher, message("test.a", "sentinel")).await?;
    let received = fixture.receive(subscription).await?;
    ensure_eq!(payload_text(&received), "sentinel", "the first message");
    Ok(())
}

async fn publish_without_permission_is_denied(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let shop = module("n1", "shop");
    let grants = permissions(&shop, &["test.allowed"], &[]);
    let shop = fixture.connect(shop, Some(grants)).await?;
    let mail = fixture.connect_module("mail").await?;
    let mut allowed = fixture.subscribe(&mail, "test.allowed").await?;
    let mut denied = fixture.subscribe(&mail, "test.denied").await?;
    for _attempt in 0..2 {
        fixture.publish(&shop, message("test.allowed", "1")).await?;
        let result = fixture.try_publish(&shop, message("test.denied", "1")).await?;
        ensure_error(result, ErrorKind::Denied, "a publish without permission")?;
        let received = fixture.receive(&mut allowed).await?;
        ensure_eq!(payload_text(&received), "1", "the allowed message");
    }
    fixture.publish(&mail, message("test.denied", "sentinel")).await?;
    let received = fixture.receive(&mut denied).await?;
    ensure_eq!(payload_text(&received), "sentinel", "the first message");
    Ok(())
}

async fn permissions_are_unsupported(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let grants = Permissions::default();
    let result = fixture.try_connect(module("n1", "shop"), Some(grants)).await?;
    ensure_unsupported(result, Capability::Permissions)
}

async fn publish_with_reserved_reply_address_is_denied(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let shop = fixture.connect_module("shop").await?;
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    for reply in ["$JS.ACK.EVENTS.n1_mail.1.1.1.1.0", "_R_.a", "$GR.a", "_GR_.a"] {
        let sent = message("test.a", "").with_reply(subject(reply));
        let result = fixture.try_publish(&shop, sent).await?;
        ensure_error(result, ErrorKind::Denied, reply)?;
    }
    expect_only_sentinel(&fixture, &shop, &mut subscription).await
}

async fn publish_after_close_is_closed(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let shop = fixture.connect_module("shop").await?;
    fixture.close(&shop).await?;
    let result = fixture.try_publish(&shop, message("test.a", "1")).await?;
    ensure_closed(result, "publish")
}

const PUBLISHES: usize = 2200;
/// Every eleventh publish is permitted, 200 in total.
const ALLOWED_EVERY: usize = 11;
const CONCURRENCY: usize = 64;

async fn publish_correlates_concurrent_denials(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let mut allowed = fixture.subscribe(&mail, "test.allowed").await?;
    let mut denied = fixture.subscribe(&mail, "test.denied.0").await?;
    let shop = module("n1", "shop");
    let grants = permissions(&shop, &["test.allowed"], &[]);
    let shop = fixture.connect(shop, Some(grants)).await?;
    let callers = (0..CONCURRENCY).map(|first| publish_share(&fixture, &shop, first));
    join_all(callers).await.into_iter().collect::<CaseResult>()?;
    let mut received = Vec::new();
    for _ in 0..PUBLISHES / ALLOWED_EVERY {
        received.push(payload_text(&fixture.receive(&mut allowed).await?).parse::<usize>()?);
    }
    received.sort_unstable();
    let sent: Vec<_> = (0..PUBLISHES).filter(|number| is_allowed(*number)).collect();
    ensure_eq!(received, sent, "the permitted messages");
    fixture.publish(&mail, message("test.denied.0", "sentinel")).await?;
    ensure_eq!(payload_text(&fixture.receive(&mut denied).await?), "sentinel", "the first message");
    Ok(())
}

fn is_allowed(number: usize) -> bool {
    number % ALLOWED_EVERY == ALLOWED_EVERY - 1
}

/// Performs one concurrent caller's share of the publishes.
async fn publish_share(fixture: &Fixture, shop: &Connection, first: usize) -> CaseResult {
    for number in (first..PUBLISHES).step_by(CONCURRENCY) {
        let destination = match is_allowed(number) {
            true => "test.allowed".to_owned(),
            false => format!("test.denied.{number}"),
        };
        let result = fixture.try_publish(shop, message(&destination, &number.to_string())).await?;
        match result {
            Ok(()) => ensure!(is_allowed(number), "{destination} was accepted"),
            Err(error) => {
                let is_own_denial =
                    error.kind() == ErrorKind::Denied && error.subject() == Some(&*destination);
                let is_expected = is_own_denial && !is_allowed(number);
                ensure!(is_expected, "publishing to {destination}: found \"{error}\"");
            }
        }
    }
    Ok(())
}
