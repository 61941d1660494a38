//! Cases for `Transport::subscribe`, including queue groups and slow subscribers.

use std::num::NonZeroUsize;

use futures_util::TryStreamExt as _;
use mesh_core::permissions::{Permissions, Rules};
use mesh_core::port::{
    Capability, Connection, ErrorKind, PublishOptions, ReceiveError, SubscribeOptions, Subscription,
};
use mesh_core::topology::Inbox;
use mesh_testkit::fixtures::{filter, group, message, module};

use crate::adapter::context::{
    Case, CaseResult, Context, Failure, Fixture, case, ensure, ensure_closed, ensure_eq,
    ensure_error, ensure_unsupported, payload_text,
};

pub(super) const CASES: &[Case] = &[
    case!(subscribe_is_active_on_return),
    case!(subscribe_receives_only_matching_subjects),
    case!(subscribe_star_is_one_token, Wildcards, else wildcards_are_unsupported),
    case!(subscribe_tail_is_one_or_more_tokens, Wildcards),
    case!(subscribe_receives_from_same_connection),
    case!(subscribe_twice_receives_twice),
    case!(subscribe_without_permission_is_denied, Permissions),
    case!(subscribe_ends_when_dropped, ReceiverCheck),
    case!(subscribe_after_close_is_closed),
    case!(subscribe_group_delivers_to_one_member, QueueGroups, else queue_groups_are_unsupported),
    case!(subscribe_groups_are_independent, QueueGroups),
    case!(subscribe_group_skips_dropped_member, QueueGroups),
    case!(subscribe_group_loses_nothing_to_drained_member, QueueGroups),
    case!(subscribe_reports_lag_to_slow_subscriber),
    case!(subscribe_isolates_slow_subscriber),
];

async fn subscribe_is_active_on_return(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let shop = fixture.connect_module("shop").await?;
    for number in 0..20 {
        let destination = format!("test.{number}");
        let mut subscription = fixture.subscribe(&mail, &destination).await?;
        fixture.publish(&shop, message(&destination, "first")).await?;
        let received = fixture.receive(&mut subscription).await?;
        ensure_eq!(payload_text(&received), "first", "the first message");
    }
    Ok(())
}

/// Publishes to `destinations` in order and checks that the filter receives exactly `expected`.
async fn expect_matches(
    context: &Context<'_>,
    filter: &str,
    destinations: &[&str],
    expected: &[&str],
) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let shop = fixture.connect_module("shop").await?;
    let mut subscription = fixture.subscribe(&mail, filter).await?;
    for destination in destinations {
        fixture.publish(&shop, message(destination, "")).await?;
    }
    for expected in expected {
        let received = fixture.receive(&mut subscription).await?;
        ensure_eq!(received.subject().as_str(), *expected, "the next subject");
    }
    Ok(())
}

async fn subscribe_receives_only_matching_subjects(context: &Context<'_>) -> CaseResult {
    let others = ["test", "test.b", "test.A", "test.a.b", "test.ab", "a.test.a"];
    let destinations = [&others[..], &["test.a"]].concat();
    expect_matches(context, "test.a", &destinations, &["test.a"]).await
}

async fn subscribe_star_is_one_token(context: &Context<'_>) -> CaseResult {
    let destinations = ["test.x", "test.a.b.x", "test.a.y", "test.a.x", "test.b.x"];
    expect_matches(context, "test.*.x", &destinations, &["test.a.x", "test.b.x"]).await?;
    expect_matches(context, "*.a", &["test.a.a", "b.a"], &["b.a"]).await
}

async fn wildcards_are_unsupported(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    for text in ["test.*", "test.>", ">", "*"] {
        let subscribing = mail.transport().subscribe(filter(text), Default::default());
        let result = fixture.with_timeout("subscribe", subscribing).await?;
        ensure_unsupported(result, Capability::Wildcards)?;
    }
    Ok(())
}

async fn subscribe_tail_is_one_or_more_tokens(context: &Context<'_>) -> CaseResult {
    let destinations = ["test", "other.a", "test.a", "test.a.b", "test.a.b.c"];
    let expected = ["test.a", "test.a.b", "test.a.b.c"];
    expect_matches(context, "test.>", &destinations, &expected).await
}

async fn subscribe_receives_from_same_connection(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    fixture.publish(&mail, message("test.a", "mine")).await?;
    let received = fixture.receive(&mut subscription).await?;
    ensure_eq!(payload_text(&received), "mine", "the message");
    Ok(())
}

async fn subscribe_twice_receives_twice(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let shop = fixture.connect_module("shop").await?;
    let mut first = fixture.subscribe(&mail, "test.a").await?;
    let mut second = fixture.subscribe(&mail, "test.a").await?;
    fixture.publish(&shop, message("test.a", "1")).await?;
    for subscription in [&mut first, &mut second] {
        ensure_eq!(payload_text(&fixture.receive(subscription).await?), "1", "the message");
    }
    drop(first);
    fixture.flush(&mail).await?;
    fixture.publish(&shop, message("test.a", "2")).await?;
    ensure_eq!(payload_text(&fixture.receive(&mut second).await?), "2", "the message");
    Ok(())
}

async fn subscribe_without_permission_is_denied(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let grants = Permissions {
        publish: Rules::allow_all(),
        subscribe: Rules::allow([
            filter("test.allowed.>"),
            Inbox::for_principal(&module("n1", "mail")).filter(),
        ])
        .with_denied([filter("test.allowed.not")]),
        responses: None,
    };
    let mail = fixture.connect(module("n1", "mail"), Some(grants)).await?;
    for text in ["test.denied", "test.allowed", "test.allowed.not"] {
        let subscribing = mail.transport().subscribe(filter(text), Default::default());
        let result = fixture.with_timeout("subscribe", subscribing).await?;
        ensure_error(result, ErrorKind::Denied, text)?;
    }
    expect_round_trip(&fixture, &mail, "test.allowed.a").await
}

async fn expect_round_trip(
    fixture: &Fixture,
    connection: &Connection,
    destination: &str,
) -> CaseResult {
    let mut subscription = fixture.subscribe(connection, destination).await?;
    fixture.publish(connection, message(destination, "1")).await?;
    let received = fixture.receive(&mut subscription).await?;
    ensure_eq!(payload_text(&received), "1", "the message");
    Ok(())
}

async fn subscribe_ends_when_dropped(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let shop = fixture.connect_module("shop").await?;
    let subscription = fixture.subscribe(&mail, "test.a").await?;
    fixture.publish_requiring_receiver(&shop, message("test.a", "1")).await??;
    drop(subscription);
    fixture.flush(&mail).await?;
    let result = fixture.publish_requiring_receiver(&shop, message("test.a", "2")).await?;
    ensure_error(result, ErrorKind::NoResponders, "publish after the subscription was dropped")
}

async fn subscribe_after_close_is_closed(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    fixture.close(&mail).await?;
    let subscribing = mail.transport().subscribe(filter("test.a"), Default::default());
    ensure_closed(fixture.with_timeout("subscribe", subscribing).await?, "subscribe")
}

fn member_of(name: &str) -> SubscribeOptions {
    SubscribeOptions { group: Some(group(name)), ..SubscribeOptions::default() }
}

type Member = (Connection, Subscription);

async fn member(
    fixture: &Fixture,
    module: &str,
    options: SubscribeOptions,
) -> Result<Member, Failure> {
    let connection = fixture.connect_module(module).await?;
    let subscription = fixture.subscribe_with(&connection, "test.a", options).await?;
    Ok((connection, subscription))
}

async fn publish_numbers(fixture: &Fixture, count: u64) -> CaseResult {
    let shop = fixture.connect_module("shop").await?;
    fixture.publish_numbers(&shop, "test.a", count).await?;
    fixture.flush(&shop).await
}

/// Checks that the members together received each number once.
async fn expect_each_received_once(
    fixture: &Fixture,
    members: Vec<Member>,
    count: u64,
) -> CaseResult {
    let mut received = Vec::new();
    for (connection, subscription) in members {
        let messages = fixture.close_and_drain(&connection, subscription).await?;
        for message in &messages {
            received.push(payload_text(message).parse::<u64>()?);
        }
    }
    received.sort_unstable();
    let expected: Vec<_> = (0..count).collect();
    ensure_eq!(received, expected, "the messages of all members");
    Ok(())
}

async fn subscribe_group_delivers_to_one_member(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mut members = Vec::new();
    for module in ["mail", "crm", "mail"] {
        members.push(member(&fixture, module, member_of("g")).await?);
    }
    publish_numbers(&fixture, 30).await?;
    expect_each_received_once(&fixture, members, 30).await
}

async fn queue_groups_are_unsupported(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let subscribing = mail.transport().subscribe(filter("test.a"), member_of("g"));
    let result = fixture.with_timeout("subscribe", subscribing).await?;
    ensure_unsupported(result, Capability::QueueGroups)
}

async fn subscribe_groups_are_independent(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mut sets = Vec::new();
    for options in [member_of("g"), member_of("h")] {
        let first = member(&fixture, "mail", options.clone()).await?;
        sets.push(vec![first, member(&fixture, "crm", options).await?]);
    }
    for module in ["mail", "crm"] {
        sets.push(vec![member(&fixture, module, Default::default()).await?]);
    }
    publish_numbers(&fixture, 10).await?;
    for members in sets {
        expect_each_received_once(&fixture, members, 10).await?;
    }
    Ok(())
}

async fn subscribe_group_skips_dropped_member(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let (mail, leaving) = member(&fixture, "mail", member_of("g")).await?;
    let staying = member(&fixture, "crm", member_of("g")).await?;
    let (closing, _subscription) = member(&fixture, "log", member_of("g")).await?;
    drop(leaving);
    fixture.flush(&mail).await?;
    fixture.close(&closing).await?;
    publish_numbers(&fixture, 10).await?;
    expect_each_received_once(&fixture, vec![staying], 10).await
}

async fn subscribe_group_loses_nothing_to_drained_member(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let (_mail, mut leaving) = member(&fixture, "mail", member_of("g")).await?;
    let (crm, staying) = member(&fixture, "crm", member_of("g")).await?;
    let shop = fixture.connect_module("shop").await?;
    for number in 0..200 {
        if number == 100 {
            leaving = leaving.drain();
        }
        let message = message("test.a", &number.to_string());
        let publish = shop.transport().publish(message, PublishOptions::default());
        fixture.with_timeout("publish", publish).await??;
    }
    fixture.flush(&shop).await?;

    let mut received: Vec<_> = fixture.with_timeout("drain", leaving.try_collect()).await??;
    fixture.flush(&crm).await?;
    received.extend(fixture.close_and_drain(&crm, staying).await?);
    ensure_eq!(received.len(), 200, "the number of messages of both members");
    Ok(())
}

const SENT: u64 = 64;

fn small_buffer() -> SubscribeOptions {
    SubscribeOptions { buffer: NonZeroUsize::MIN.saturating_add(3), ..SubscribeOptions::default() }
}

async fn subscribe_reports_lag_to_slow_subscriber(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let shop = fixture.connect_module("shop").await?;
    let mut slow = fixture.subscribe_with(&mail, "test.a", small_buffer()).await?;
    fixture.publish_numbers(&shop, "test.a", SENT).await?;
    fixture.flush(&shop).await?;
    fixture.flush(&mail).await?;
    let mut read = 0;
    let mut reported_lost = 0;
    while read + reported_lost < SENT {
        match fixture.next_item(&mut slow).await? {
            Some(Ok(received)) => {
                // The newest messages are dropped, so the received ones are a prefix.
                ensure_eq!(payload_text(&received), read.to_string(), "the next message");
                read += 1;
            }
            Some(Err(ReceiveError::Lagged { lost })) => reported_lost += lost,
            other => {
                return Err(Failure::new(format!(
                    "expected a message or a lag error, got {other:?}"
                )));
            }
        }
    }
    ensure_eq!(read + reported_lost, SENT, "received plus reported lost");
    ensure!(reported_lost > 0, "{SENT} messages fitted into a buffer of 4");
    fixture.publish(&shop, message("test.a", "next")).await?;
    let received = fixture.receive(&mut slow).await?;
    ensure_eq!(payload_text(&received), "next", "the message after the gap");
    Ok(())
}

async fn subscribe_isolates_slow_subscriber(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let mail = fixture.connect_module("mail").await?;
    let crm = fixture.connect_module("crm").await?;
    let shop = fixture.connect_module("shop").await?;
    let _slow = fixture.subscribe_with(&mail, "test.a", small_buffer()).await?;
    let mut same_connection = fixture.subscribe(&mail, "test.a").await?;
    let mut other_connection = fixture.subscribe(&crm, "test.a").await?;
    fixture.publish_numbers(&shop, "test.a", SENT).await?;
    for fast in [&mut same_connection, &mut other_connection] {
        fixture.receive_numbers(fast, SENT).await?;
    }
    Ok(())
}
