//! Cases for `Transport::subscribe`, including queue groups and slow subscribers.

use std::num::NonZeroUsize;

use mesh_core::permissions::{Permissions, Rules};
use mesh_core::port::{
    Capability, Connection, ErrorKind, ReceiveError, SubscribeOptions, Subscription,
};
use mesh_core::topology::Inbox;

use crate::context::{
    Case, CaseResult, Context, Failure, Fixture, case, closed, ensure, ensure_eq, refused, text,
    unsupported,
};
use crate::fixtures::{filter, group, message, module};

pub(super) const CASES: &[Case] = &[
    case!(subscribe_is_live_when_it_returns),
    case!(subscribe_hears_only_what_matches),
    case!(subscribe_star_is_one_token, Wildcards, else a_wildcard_is_refused),
    case!(subscribe_tail_is_one_or_more_tokens, Wildcards),
    case!(subscribe_hears_its_own_connection),
    case!(subscribe_twice_hears_twice),
    case!(subscribe_to_a_denied_subject_is_denied, Permissions),
    case!(subscribe_ends_when_dropped, ReceiverCheck),
    case!(subscribe_after_close_is_closed),
    case!(subscribe_group_gives_each_message_to_one_member, QueueGroups, else a_group_is_refused),
    case!(subscribe_groups_are_independent, QueueGroups),
    case!(subscribe_group_passes_over_a_member_that_left, QueueGroups),
    case!(subscribe_tells_a_slow_reader_what_it_lost),
    case!(subscribe_isolates_a_slow_reader),
];

async fn subscribe_is_live_when_it_returns(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let (mail, shop) = (fixture.join("mail").await?, fixture.join("shop").await?);
    for number in 0..20 {
        let place = format!("test.{number}");
        let mut subscription = fixture.subscribe(&mail, &place).await?;
        fixture.publish(&shop, message(&place, "first")).await?;
        let heard = fixture.receive(&mut subscription).await?;
        ensure_eq!(text(&heard), "first", "the first message");
    }
    Ok(())
}

/// Publishes to `places` in order and checks that the filter receives exactly `expected`.
async fn hears(
    context: &Context<'_>,
    filter: &str,
    places: &[&str],
    expected: &[&str],
) -> CaseResult {
    let fixture = context.live().await?;
    let (mail, shop) = (fixture.join("mail").await?, fixture.join("shop").await?);
    let mut subscription = fixture.subscribe(&mail, filter).await?;
    for place in places {
        fixture.publish(&shop, message(place, "")).await?;
    }
    for expected in expected {
        let heard = fixture.receive(&mut subscription).await?;
        ensure_eq!(heard.subject().as_str(), *expected, "the next subject");
    }
    Ok(())
}

async fn subscribe_hears_only_what_matches(context: &Context<'_>) -> CaseResult {
    let others = ["test", "test.b", "test.A", "test.a.b", "test.ab", "a.test.a"];
    let places = [&others[..], &["test.a"]].concat();
    hears(context, "test.a", &places, &["test.a"]).await
}

async fn subscribe_star_is_one_token(context: &Context<'_>) -> CaseResult {
    let places = ["test.x", "test.a.b.x", "test.a.y", "test.a.x", "test.b.x"];
    hears(context, "test.*.x", &places, &["test.a.x", "test.b.x"]).await?;
    hears(context, "*.a", &["test.a.a", "b.a"], &["b.a"]).await
}

async fn a_wildcard_is_refused(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let mail = fixture.join("mail").await?;
    for text in ["test.*", "test.>", ">", "*"] {
        let subscribing = mail.transport().subscribe(filter(text), Default::default());
        let result = fixture.within("subscribe", subscribing).await?;
        unsupported(result, Capability::Wildcards)?;
    }
    Ok(())
}

async fn subscribe_tail_is_one_or_more_tokens(context: &Context<'_>) -> CaseResult {
    let places = ["test", "other.a", "test.a", "test.a.b", "test.a.b.c"];
    let expected = ["test.a", "test.a.b", "test.a.b.c"];
    hears(context, "test.>", &places, &expected).await
}

async fn subscribe_hears_its_own_connection(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let mail = fixture.join("mail").await?;
    let mut subscription = fixture.subscribe(&mail, "test.a").await?;
    fixture.publish(&mail, message("test.a", "mine")).await?;
    let heard = fixture.receive(&mut subscription).await?;
    ensure_eq!(text(&heard), "mine", "the message");
    Ok(())
}

async fn subscribe_twice_hears_twice(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let (mail, shop) = (fixture.join("mail").await?, fixture.join("shop").await?);
    let mut first = fixture.subscribe(&mail, "test.a").await?;
    let mut second = fixture.subscribe(&mail, "test.a").await?;
    fixture.publish(&shop, message("test.a", "1")).await?;
    for subscription in [&mut first, &mut second] {
        ensure_eq!(text(&fixture.receive(subscription).await?), "1", "the message");
    }
    drop(first);
    fixture.flush(&mail).await?;
    fixture.publish(&shop, message("test.a", "2")).await?;
    ensure_eq!(text(&fixture.receive(&mut second).await?), "2", "the message");
    Ok(())
}

async fn subscribe_to_a_denied_subject_is_denied(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let may = Permissions {
        publish: Rules::everything(),
        subscribe: Rules::allow([
            filter("test.allowed.>"),
            Inbox::of(&module("n1", "mail")).filter(),
        ])
        .except([filter("test.allowed.not")]),
        responses: None,
    };
    let mail = fixture.connect(module("n1", "mail"), Some(may)).await?;
    for text in ["test.denied", "test.allowed", "test.allowed.not"] {
        let subscribing = mail.transport().subscribe(filter(text), Default::default());
        let result = fixture.within("subscribe", subscribing).await?;
        refused(result, ErrorKind::Denied, text)?;
    }
    still_works(&fixture, &mail, "test.allowed.a").await
}

async fn still_works(fixture: &Fixture, connection: &Connection, place: &str) -> CaseResult {
    let mut subscription = fixture.subscribe(connection, place).await?;
    fixture.publish(connection, message(place, "1")).await?;
    let heard = fixture.receive(&mut subscription).await?;
    ensure_eq!(text(&heard), "1", "the message");
    Ok(())
}

async fn subscribe_ends_when_dropped(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let (mail, shop) = (fixture.join("mail").await?, fixture.join("shop").await?);
    let subscription = fixture.subscribe(&mail, "test.a").await?;
    fixture.publish_to_somebody(&shop, message("test.a", "1")).await??;
    drop(subscription);
    fixture.flush(&mail).await?;
    let result = fixture.publish_to_somebody(&shop, message("test.a", "2")).await?;
    refused(result, ErrorKind::NoResponders, "publishing to who left")
}

async fn subscribe_after_close_is_closed(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let mail = fixture.join("mail").await?;
    fixture.close(&mail).await?;
    let subscribing = mail.transport().subscribe(filter("test.a"), Default::default());
    closed(fixture.within("subscribe", subscribing).await?, "subscribe")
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
    let connection = fixture.join(module).await?;
    let subscription = fixture.subscribe_with(&connection, "test.a", options).await?;
    Ok((connection, subscription))
}

async fn publish_numbers(fixture: &Fixture, count: u64) -> CaseResult {
    let shop = fixture.join("shop").await?;
    fixture.publish_numbers(&shop, "test.a", count).await?;
    fixture.flush(&shop).await
}

/// Checks that the members together received each number once.
async fn share(fixture: &Fixture, members: Vec<Member>, count: u64) -> CaseResult {
    let mut heard = Vec::new();
    for (connection, subscription) in members {
        let rest = fixture.rest(&connection, subscription).await?;
        for message in &rest {
            heard.push(text(message).parse::<u64>()?);
        }
    }
    heard.sort_unstable();
    let expected: Vec<_> = (0..count).collect();
    ensure_eq!(heard, expected, "the messages of all members");
    Ok(())
}

async fn subscribe_group_gives_each_message_to_one_member(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let mut members = Vec::new();
    for module in ["mail", "crm", "mail"] {
        members.push(member(&fixture, module, member_of("g")).await?);
    }
    publish_numbers(&fixture, 30).await?;
    share(&fixture, members, 30).await
}

async fn a_group_is_refused(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let mail = fixture.join("mail").await?;
    let subscribing = mail.transport().subscribe(filter("test.a"), member_of("g"));
    let result = fixture.within("subscribe", subscribing).await?;
    unsupported(result, Capability::QueueGroups)
}

async fn subscribe_groups_are_independent(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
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
        share(&fixture, members, 10).await?;
    }
    Ok(())
}

async fn subscribe_group_passes_over_a_member_that_left(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let (mail, leaving) = member(&fixture, "mail", member_of("g")).await?;
    let staying = member(&fixture, "crm", member_of("g")).await?;
    let (closing, _its_subscription) = member(&fixture, "log", member_of("g")).await?;
    drop(leaving);
    fixture.flush(&mail).await?;
    fixture.close(&closing).await?;
    publish_numbers(&fixture, 10).await?;
    share(&fixture, vec![staying], 10).await
}

const SENT: u64 = 64;

fn small_buffer() -> SubscribeOptions {
    SubscribeOptions { buffer: NonZeroUsize::MIN.saturating_add(3), ..SubscribeOptions::default() }
}

async fn subscribe_tells_a_slow_reader_what_it_lost(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let (mail, shop) = (fixture.join("mail").await?, fixture.join("shop").await?);
    let mut slow = fixture.subscribe_with(&mail, "test.a", small_buffer()).await?;
    fixture.publish_numbers(&shop, "test.a", SENT).await?;
    fixture.flush(&shop).await?;
    fixture.flush(&mail).await?;
    let (mut read, mut told) = (0, 0);
    while read + told < SENT {
        match fixture.item(&mut slow).await? {
            Some(Ok(heard)) => {
                // The newest messages are dropped, so the received ones are a prefix.
                ensure_eq!(text(&heard), read.to_string(), "the next message");
                read += 1;
            }
            Some(Err(ReceiveError::Lagged { lost })) => told += lost,
            other => return Err(Failure::new(format!("{other:?} came instead"))),
        }
    }
    ensure_eq!(read + told, SENT, "received plus reported lost");
    ensure!(told > 0, "{SENT} messages fitted into a buffer of 4");
    fixture.publish(&shop, message("test.a", "next")).await?;
    let heard = fixture.receive(&mut slow).await?;
    ensure_eq!(text(&heard), "next", "the message after the gap");
    Ok(())
}

async fn subscribe_isolates_a_slow_reader(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let (mail, crm) = (fixture.join("mail").await?, fixture.join("crm").await?);
    let shop = fixture.join("shop").await?;
    let _slow = fixture.subscribe_with(&mail, "test.a", small_buffer()).await?;
    let mut beside = fixture.subscribe(&mail, "test.a").await?;
    let mut elsewhere = fixture.subscribe(&crm, "test.a").await?;
    fixture.publish_numbers(&shop, "test.a", SENT).await?;
    for quick in [&mut beside, &mut elsewhere] {
        fixture.receive_numbers(quick, SENT).await?;
    }
    Ok(())
}
