//! Cases for `Streams::append`.

use std::time::Duration;

use mesh_core::message::{Message, PublishId};
use mesh_core::port::{AppendOptions, Appended, Capability, Connection, ErrorKind};
use mesh_core::topology::StreamName;

use super::publish::{broker_headers, delicate, repeated_header, too_large};
use super::support::{report, shop_event, sold, topology};
use crate::context::{
    Attempt, Case, CaseResult, Context, Failure, Fixture, case, closed, ensure, ensure_eq, refused,
    same, text, unsupported,
};
use crate::fixtures::{consumer, host, message, module, permissions, with_stream};

pub(super) const CASES: &[Case] = &[
    case!(append_returns_when_the_broker_has_it, else streams_are_unsupported),
    case!(append_keeps_the_whole_message),
    case!(append_without_a_stream_is_not_found),
    case!(append_counts_up, Sequences),
    case!(append_checks_the_expected_sequence, Sequences, else a_sequence_cannot_be_expected),
    case!(append_of_a_known_id_is_a_duplicate, Deduplication, else deduplication_cannot_be_required),
    case!(append_ids_of_different_streams_are_different, Deduplication),
    case!(append_replaces_the_newest_of_its_subject, NewestPerSubject, else nodes_are_unsupported),
    case!(append_to_a_full_stream_is_full, Sequences),
    case!(append_is_heard_live, Sequences),
    case!(append_over_the_limit_is_too_large),
    case!(append_of_a_broker_header_is_invalid),
    case!(append_to_a_denied_subject_is_denied, Permissions),
    case!(append_after_close_is_closed),
    case!(append_of_an_id_after_its_window_is_stored, Deduplication),
];

async fn append_returns_when_the_broker_has_it(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    fixture.append_all(&["1"]).await?;
    fixture.close(fixture.shop()).await?;
    let (_mail, mut reading) = fixture.reader("mail").await?;
    fixture.expect(&mut reading, "1").await?;
    Ok(())
}

async fn streams_are_unsupported(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    let Ok(streams) = fixture.shop().streams() else {
        return Ok(());
    };
    let appending = streams.append(sold("1"), AppendOptions::default());
    let result = fixture.within("append", appending).await?;
    unsupported(result, Capability::DurableConsumers)?;
    let of = super::support::events_of("shop");
    let consuming = streams.consume(of, Default::default());
    let result = fixture.within("consume", consuming).await?;
    unsupported(result, Capability::DurableConsumers)
}

async fn append_keeps_the_whole_message(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    let (_mail, mut reading) = fixture.reader("mail").await?;
    for sent in delicate("mesh.events.shop.sold") {
        fixture.append_event(sent.clone()).await?;
        let delivery = fixture.receive(&mut reading).await?;
        same(delivery.message(), &sent)?;
        fixture.ack(delivery).await?;
    }
    Ok(())
}

async fn append_without_a_stream_is_not_found(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    for (by, place) in [(fixture.shop(), "test.nowhere"), (fixture.host(), "mesh.control.n1.alive")]
    {
        let result = fixture.try_append(by, message(place, "1")).await?;
        refused(result, ErrorKind::NotFound, place)?;
    }
    Ok(())
}

async fn append_counts_up(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    for number in 1..=3 {
        let appended = fixture.append_event(sold("")).await?;
        ensure_eq!(appended.stream, StreamName::Events, "stream");
        ensure_eq!(appended.sequence, Some(number), "sequence");
        let appended = fixture.report("").await?;
        ensure_eq!(appended.stream, StreamName::Control, "stream");
        ensure_eq!(appended.sequence, Some(number), "sequence");
    }
    Ok(())
}

impl Fixture {
    async fn append_with(&self, message: Message, options: AppendOptions) -> Attempt<Appended> {
        self.append_by(self.shop(), message, options).await
    }

    async fn append_by(
        &self,
        connection: &Connection,
        message: Message,
        options: AppendOptions,
    ) -> Attempt<Appended> {
        let appending = connection.streams()?.append(message, options);
        self.within("append", appending).await
    }
}

fn expecting(last: u64) -> AppendOptions {
    AppendOptions { expected_last: Some(last), ..AppendOptions::default() }
}

async fn append_checks_the_expected_sequence(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    let first = fixture.append_with(sold("1"), expecting(0)).await??;
    ensure_eq!(first.sequence, Some(1), "sequence");
    fixture.append_event(shop_event("closed", "of another subject")).await?;
    for wrong in [0, 2, 7] {
        let result = fixture.append_with(sold("wrong"), expecting(wrong)).await?;
        refused(result, ErrorKind::Conflict, "another last sequence")?;
    }
    let next = fixture.append_with(sold("2"), expecting(1)).await??;
    ensure_eq!(next.sequence, Some(3), "sequence: nothing was stored between");
    Ok(())
}

async fn a_sequence_cannot_be_expected(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    let result = fixture.append_with(sold("1"), expecting(0)).await?;
    unsupported(result, Capability::Sequences)
}

fn named(id: &str) -> Result<AppendOptions, Failure> {
    Ok(AppendOptions {
        id: Some(PublishId::new(id)?),
        require_deduplication: true,
        ..AppendOptions::default()
    })
}

async fn append_of_a_known_id_is_a_duplicate(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    let first = fixture.append_with(sold("1"), named("a")?).await??;
    let other = fixture.append_with(sold("2"), named("b")?).await??;
    let again = fixture.append_with(sold("again"), named("a")?).await??;
    ensure!(!first.duplicate && !other.duplicate, "a first is a duplicate");
    ensure!(again.duplicate, "a repeat is no duplicate");
    ensure_eq!(again.sequence, first.sequence, "sequence of the repeat");
    let (_mail, mut reading) = fixture.reader("mail").await?;
    fixture.expect_all(&mut reading, &["1", "2"]).await?;
    fixture.expect_only_the_sentinel(&mut reading).await
}

async fn deduplication_cannot_be_required(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    let result = fixture.append_with(sold("1"), named("a")?).await?;
    unsupported(result, Capability::Deduplication)
}

async fn append_ids_of_different_streams_are_different(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    let controller = fixture.controller().await?;
    for (by, message) in [
        (fixture.shop(), sold("1")),
        (fixture.host(), report("1")),
        (&controller, message("mesh.build.request", "1")),
    ] {
        let appended = fixture.append_by(by, message, named("a")?).await??;
        ensure!(!appended.duplicate, "{} knew the id", appended.stream);
    }
    Ok(())
}

async fn append_replaces_the_newest_of_its_subject(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    let controller = fixture.controller().await?;
    for (node, body) in [("n2", "of n2"), ("n1", "old"), ("n1", "new")] {
        let place = format!("mesh.node.{node}.declare");
        fixture.append(&controller, message(&place, body)).await?;
    }
    for (node, body) in [("n2", "of n2"), ("n1", "new")] {
        let connection = fixture.connect(host(node), None).await?;
        let of = consumer(StreamName::Nodes, node);
        let mut reading = fixture.consume(&connection, &of).await?;
        let held = fixture.expect(&mut reading, body).await?;
        let place = format!("mesh.node.{node}.declare");
        fixture.append(&controller, message(&place, "newer")).await?;
        let delivery = fixture.expect(&mut reading, "newer").await?;
        fixture.ack(delivery).await?;
        drop(held);
    }
    Ok(())
}

async fn nodes_are_unsupported(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    let controller = fixture.controller().await?;
    let declaration = message("mesh.node.n1.declare", "1");
    let result = fixture.try_append(&controller, declaration).await?;
    unsupported(result, Capability::NewestPerSubject)
}

async fn append_to_a_full_stream_is_full(context: &Context<'_>) -> CaseResult {
    // EVENTS holds about eight of these messages, and CONTROL three per subject.
    let body = "x".repeat(1000);
    let topology = with_stream(topology(context.span()), StreamName::Events, |events| {
        events.max_bytes = 8 * 1024;
        events.max_message_bytes = None;
    });
    let topology = with_stream(topology, StreamName::Control, |control| {
        control.max_messages_per_subject = Some(3);
    });
    let fixture = context.durable_with(topology).await?;
    let mut stored = 0;
    let full = loop {
        match fixture.try_append(fixture.shop(), sold(&body)).await? {
            Ok(_) if stored < 16 => stored += 1,
            other => break other,
        }
    };
    refused(full, ErrorKind::Full, "more bytes than the stream holds")?;
    let (_mail, mut reading) = fixture.reader("mail").await?;
    for _ in 0..stored {
        let delivery = fixture.receive(&mut reading).await?;
        ensure_eq!(text(delivery.message()), body, "what is stored");
        ensure_eq!(delivery.info().attempt, 1, "attempt");
        fixture.ack(delivery).await?;
    }
    for body in ["1", "2", "3"] {
        fixture.report(body).await?;
    }
    let full = fixture.try_append(fixture.host(), report("4")).await?;
    refused(full, ErrorKind::Full, "more than a subject's share")?;
    let (_controller, mut reading) = fixture.controllers(StreamName::Control).await?;
    for body in ["1", "2", "3"] {
        let delivery = fixture.expect(&mut reading, body).await?;
        fixture.ack(delivery).await?;
    }
    Ok(())
}

async fn append_is_heard_live(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    let log = fixture.join("log").await?;
    let mut subscription = fixture.subscribe(&log, "mesh.events.shop.sold").await?;
    let sent = sold("1");
    fixture.append_event(sent.clone()).await?;
    let heard = fixture.receive(&mut subscription).await?;
    ensure_eq!(heard.reply(), None, "reply address");
    same(&heard, &sent)
}

const SOLD: &str = "mesh.events.shop.sold";

async fn append_over_the_limit_is_too_large(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    let limits = *fixture.shop().transport().capabilities().limits();
    for sent in too_large(SOLD, &limits) {
        let result = fixture.try_append(fixture.shop(), sent).await?;
        refused(result, ErrorKind::TooLarge, "a message over a limit")?;
    }
    let (_mail, mut reading) = fixture.reader("mail").await?;
    fixture.expect_only_the_sentinel(&mut reading).await
}

async fn append_of_a_broker_header_is_invalid(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    for sent in broker_headers(SOLD).into_iter().chain([repeated_header(SOLD)]) {
        let what = format!("{:?}", sent.headers());
        let result = fixture.try_append(fixture.shop(), sent).await?;
        refused(result, ErrorKind::Invalid, &what)?;
    }
    let (_mail, mut reading) = fixture.reader("mail").await?;
    fixture.expect_only_the_sentinel(&mut reading).await
}

async fn append_to_a_denied_subject_is_denied(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    let crm = module("n1", "crm");
    let may = permissions(&crm, &["mesh.events.crm.>"], &[]);
    let crm = fixture.connect(crm, Some(may)).await?;
    let result = fixture.try_append(&crm, sold("forged")).await?;
    refused(result, ErrorKind::Denied, "an append without permission")?;
    let (_mail, mut reading) = fixture.reader("mail").await?;
    fixture.expect_only_the_sentinel(&mut reading).await
}

async fn append_after_close_is_closed(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    fixture.close(fixture.shop()).await?;
    let result = fixture.try_append(fixture.shop(), sold("1")).await?;
    closed(result, "append")
}

/// The number of attempts, four per window, after which an ID counts as never expiring.
const ATTEMPTS: u32 = 12;

async fn append(fixture: &Fixture, body: &str) -> Result<Appended, Failure> {
    let options = AppendOptions {
        id: Some(PublishId::new("a")?),
        require_deduplication: true,
        ..AppendOptions::default()
    };
    let appending = fixture.shop().streams()?.append(sold(body), options);
    Ok(fixture.within("append", appending).await??)
}

async fn append_of_an_id_after_its_window_is_stored(context: &Context<'_>) -> CaseResult {
    let window = context.span();
    let topology = with_stream(topology(context.span() * 100), StreamName::Events, |events| {
        events.deduplication_window = window;
    });
    let fixture = context.durable_with(topology).await?;
    let clock = fixture.shop().clock();
    let begin = clock.monotonic();
    let first = append(&fixture, "first").await?;
    let (anew, waited) = repeat_until_stored(&fixture, begin).await?;
    ensure!(waited >= window, "it was stored again after {waited:?} of {window:?}");
    let later = !context.has(Capability::Sequences) || anew.sequence > first.sequence;
    ensure!(later, "the first is {first:?}, the next {anew:?}");
    let (_mail, mut reading) = fixture.reader("mail").await?;
    for body in ["first", "anew"] {
        let delivery = fixture.expect(&mut reading, body).await?;
        fixture.ack(delivery).await?;
    }
    fixture.expect_only_the_sentinel(&mut reading).await
}

/// Repeats the append while advancing time until it is stored. Also returns the elapsed time.
async fn repeat_until_stored(
    fixture: &Fixture,
    begin: Duration,
) -> Result<(Appended, Duration), Failure> {
    for _ in 0..ATTEMPTS {
        fixture.pass(fixture.span / 4).await;
        let appended = append(fixture, "anew").await?;
        if !appended.duplicate {
            return Ok((appended, fixture.shop().clock().monotonic().saturating_sub(begin)));
        }
    }
    Err(Failure::new("the ID never left the deduplication window"))
}
