//! Cases for `Streams::append`.

use std::time::Duration;

use mesh_core::message::{Message, PublishId};
use mesh_core::port::{AppendAck, AppendOptions, Capability, Connection, ErrorKind};
use mesh_core::topology::StreamName;
use mesh_testkit::fixtures::{consumer, host, message, module, permissions, with_stream};

use super::publish::{
    edge_case_messages, oversized_messages, with_broker_headers, with_repeated_header,
};
use super::support::{report, shop_event, sold, topology};
use crate::adapter::context::{
    Case, CaseResult, Context, Failure, Fixture, TimedResult, case, ensure, ensure_closed,
    ensure_eq, ensure_error, ensure_same_message, ensure_unsupported, payload_text,
};

pub(super) const CASES: &[Case] = &[
    case!(append_returns_after_message_is_stored, else streams_are_unsupported),
    case!(append_preserves_message),
    case!(append_without_stream_is_not_found),
    case!(append_increments_sequence, Sequences),
    case!(append_checks_expected_sequence, Sequences, else expected_sequence_is_unsupported),
    case!(append_deduplicates_by_id, Deduplication, else deduplication_is_unsupported),
    case!(append_deduplicates_per_stream, Deduplication),
    case!(append_keeps_newest_per_subject, NewestPerSubject, else newest_per_subject_is_unsupported),
    case!(append_to_full_stream_fails, Sequences),
    case!(append_reaches_core_subscribers, Sequences),
    case!(append_over_limit_is_too_large),
    case!(append_with_broker_header_is_invalid),
    case!(append_without_permission_is_denied, Permissions),
    case!(append_after_close_is_closed),
    case!(append_stores_id_again_after_window, Deduplication),
];

async fn append_returns_after_message_is_stored(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    fixture.append_all(&["1"]).await?;
    fixture.close(fixture.shop()).await?;
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    fixture.expect(&mut deliveries, "1").await?;
    Ok(())
}

async fn streams_are_unsupported(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let Ok(streams) = fixture.shop().streams() else {
        return Ok(());
    };
    let appending = streams.append(sold("1"), AppendOptions::default());
    let result = fixture.with_timeout("append", appending).await?;
    ensure_unsupported(result, Capability::DurableConsumers)?;
    let consumer_ref = super::support::event_consumer("shop");
    let consuming = streams.consume(consumer_ref, Default::default());
    let result = fixture.with_timeout("consume", consuming).await?;
    ensure_unsupported(result, Capability::DurableConsumers)
}

async fn append_preserves_message(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    for sent in edge_case_messages("mesh.events.shop.sold") {
        fixture.append_event(sent.clone()).await?;
        let delivery = fixture.receive(&mut deliveries).await?;
        ensure_same_message(delivery.message(), &sent)?;
        fixture.ack(delivery).await?;
    }
    Ok(())
}

async fn append_without_stream_is_not_found(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    for (publisher, destination) in
        [(fixture.shop(), "test.nowhere"), (fixture.host(), "mesh.control.n1.alive")]
    {
        let result = fixture.try_append(publisher, message(destination, "1")).await?;
        ensure_error(result, ErrorKind::NotFound, destination)?;
    }
    Ok(())
}

async fn append_increments_sequence(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    for number in 1..=3 {
        let appended = fixture.append_event(sold("")).await?;
        ensure_eq!(appended.stream, StreamName::Events, "stream");
        ensure_eq!(appended.sequence, Some(number), "sequence");
        let appended = fixture.append_report("").await?;
        ensure_eq!(appended.stream, StreamName::Control, "stream");
        ensure_eq!(appended.sequence, Some(number), "sequence");
    }
    Ok(())
}

impl Fixture {
    async fn append_with(
        &self,
        message: Message,
        options: AppendOptions,
    ) -> TimedResult<AppendAck> {
        self.append_from(self.shop(), message, options).await
    }

    async fn append_from(
        &self,
        connection: &Connection,
        message: Message,
        options: AppendOptions,
    ) -> TimedResult<AppendAck> {
        let appending = connection.streams()?.append(message, options);
        self.with_timeout("append", appending).await
    }
}

fn with_expected_sequence(last: u64) -> AppendOptions {
    AppendOptions { expected_last: Some(last), ..AppendOptions::default() }
}

async fn append_checks_expected_sequence(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let first = fixture.append_with(sold("1"), with_expected_sequence(0)).await??;
    ensure_eq!(first.sequence, Some(1), "sequence");
    fixture.append_event(shop_event("closed", "other subject")).await?;
    for wrong in [0, 2, 7] {
        let result = fixture.append_with(sold("wrong"), with_expected_sequence(wrong)).await?;
        ensure_error(result, ErrorKind::Conflict, "an append with the wrong expected sequence")?;
    }
    let next = fixture.append_with(sold("2"), with_expected_sequence(1)).await??;
    ensure_eq!(next.sequence, Some(3), "sequence after the rejected appends");
    Ok(())
}

async fn expected_sequence_is_unsupported(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let result = fixture.append_with(sold("1"), with_expected_sequence(0)).await?;
    ensure_unsupported(result, Capability::Sequences)
}

fn with_id(id: &str) -> Result<AppendOptions, Failure> {
    Ok(AppendOptions {
        id: Some(PublishId::new(id)?),
        require_deduplication: true,
        ..AppendOptions::default()
    })
}

async fn append_deduplicates_by_id(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let first = fixture.append_with(sold("1"), with_id("a")?).await??;
    let other = fixture.append_with(sold("2"), with_id("b")?).await??;
    let repeated = fixture.append_with(sold("again"), with_id("a")?).await??;
    ensure!(!first.duplicate && !other.duplicate, "a new ID was reported as a duplicate");
    ensure!(repeated.duplicate, "a repeated ID was not reported as a duplicate");
    ensure_eq!(repeated.sequence, first.sequence, "sequence of the duplicate");
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    fixture.expect_all(&mut deliveries, &["1", "2"]).await?;
    fixture.expect_only_sentinel(&mut deliveries).await
}

async fn deduplication_is_unsupported(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let result = fixture.append_with(sold("1"), with_id("a")?).await?;
    ensure_unsupported(result, Capability::Deduplication)
}

async fn append_deduplicates_per_stream(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let controller = fixture.controller().await?;
    for (publisher, message) in [
        (fixture.shop(), sold("1")),
        (fixture.host(), report("1")),
        (&controller, message("mesh.build.request", "1")),
    ] {
        let appended = fixture.append_from(publisher, message, with_id("a")?).await??;
        ensure!(!appended.duplicate, "{} reported the ID as a duplicate", appended.stream);
    }
    Ok(())
}

async fn append_keeps_newest_per_subject(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let controller = fixture.controller().await?;
    for (node, body) in [("n2", "for n2"), ("n1", "old"), ("n1", "new")] {
        let destination = format!("mesh.node.{node}.declare");
        fixture.append(&controller, message(&destination, body)).await?;
    }
    for (node, body) in [("n2", "for n2"), ("n1", "new")] {
        let connection = fixture.connect(host(node), None).await?;
        let consumer_ref = consumer(StreamName::Nodes, node);
        let mut deliveries = fixture.consume(&connection, &consumer_ref).await?;
        let unacked = fixture.expect(&mut deliveries, body).await?;
        let destination = format!("mesh.node.{node}.declare");
        fixture.append(&controller, message(&destination, "newer")).await?;
        let delivery = fixture.expect(&mut deliveries, "newer").await?;
        fixture.ack(delivery).await?;
        drop(unacked);
    }
    Ok(())
}

async fn newest_per_subject_is_unsupported(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let controller = fixture.controller().await?;
    let declaration = message("mesh.node.n1.declare", "1");
    let result = fixture.try_append(&controller, declaration).await?;
    ensure_unsupported(result, Capability::NewestPerSubject)
}

async fn append_to_full_stream_fails(context: &Context<'_>) -> CaseResult {
    // EVENTS holds about eight of these messages, and CONTROL three per subject.
    let body = "x".repeat(1000);
    let topology = with_stream(topology(context.time_unit()), StreamName::Events, |events| {
        events.max_bytes = 8 * 1024;
        events.max_message_bytes = None;
    });
    let topology = with_stream(topology, StreamName::Control, |control| {
        control.max_messages_per_subject = Some(3);
    });
    let fixture = context.start_durable_with(topology).await?;
    let mut stored = 0;
    let full = loop {
        match fixture.try_append(fixture.shop(), sold(&body)).await? {
            Ok(_) if stored < 16 => stored += 1,
            other => break other,
        }
    };
    ensure_error(full, ErrorKind::Full, "an append over the stream's size limit")?;
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    for _ in 0..stored {
        let delivery = fixture.receive(&mut deliveries).await?;
        ensure_eq!(payload_text(delivery.message()), body, "the stored message");
        ensure_eq!(delivery.info().delivery_count, 1, "delivery count");
        fixture.ack(delivery).await?;
    }
    for body in ["1", "2", "3"] {
        fixture.append_report(body).await?;
    }
    let full = fixture.try_append(fixture.host(), report("4")).await?;
    ensure_error(full, ErrorKind::Full, "an append over the per-subject limit")?;
    let (_controller, mut deliveries) = fixture.controller_reader(StreamName::Control).await?;
    for body in ["1", "2", "3"] {
        let delivery = fixture.expect(&mut deliveries, body).await?;
        fixture.ack(delivery).await?;
    }
    Ok(())
}

async fn append_reaches_core_subscribers(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let log = fixture.connect_module("log").await?;
    let mut subscription = fixture.subscribe(&log, "mesh.events.shop.sold").await?;
    let sent = sold("1");
    fixture.append_event(sent.clone()).await?;
    let received = fixture.receive(&mut subscription).await?;
    ensure_eq!(received.reply(), None, "reply address");
    ensure_same_message(&received, &sent)
}

const SOLD: &str = "mesh.events.shop.sold";

async fn append_over_limit_is_too_large(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let limits = *fixture.shop().transport().capabilities().limits();
    for sent in oversized_messages(SOLD, &limits) {
        let result = fixture.try_append(fixture.shop(), sent).await?;
        ensure_error(result, ErrorKind::TooLarge, "a message over a limit")?;
    }
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    fixture.expect_only_sentinel(&mut deliveries).await
}

async fn append_with_broker_header_is_invalid(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    for sent in with_broker_headers(SOLD).into_iter().chain([with_repeated_header(SOLD)]) {
        let label = format!("{:?}", sent.headers());
        let result = fixture.try_append(fixture.shop(), sent).await?;
        ensure_error(result, ErrorKind::Invalid, &label)?;
    }
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    fixture.expect_only_sentinel(&mut deliveries).await
}

async fn append_without_permission_is_denied(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let crm = module("n1", "crm");
    let grants = permissions(&crm, &["mesh.events.crm.>"], &[]);
    let crm = fixture.connect(crm, Some(grants)).await?;
    let result = fixture.try_append(&crm, sold("forged")).await?;
    ensure_error(result, ErrorKind::Denied, "an append without permission")?;
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    fixture.expect_only_sentinel(&mut deliveries).await
}

async fn append_after_close_is_closed(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    fixture.close(fixture.shop()).await?;
    let result = fixture.try_append(fixture.shop(), sold("1")).await?;
    ensure_closed(result, "append")
}

/// How often the case repeats an append before it concludes that the publish ID never expires. It
/// makes four attempts per deduplication window.
const MAX_ATTEMPTS: u32 = 12;

async fn append_with_fixed_id(fixture: &Fixture, body: &str) -> Result<AppendAck, Failure> {
    let options = AppendOptions {
        id: Some(PublishId::new("a")?),
        require_deduplication: true,
        ..AppendOptions::default()
    };
    let appending = fixture.shop().streams()?.append(sold(body), options);
    Ok(fixture.with_timeout("append", appending).await??)
}

async fn append_stores_id_again_after_window(context: &Context<'_>) -> CaseResult {
    let window = context.time_unit();
    let topology = with_stream(topology(context.time_unit() * 100), StreamName::Events, |events| {
        events.deduplication_window = window;
    });
    let fixture = context.start_durable_with(topology).await?;
    let clock = fixture.shop().clock();
    let started_at = clock.monotonic();
    let first = append_with_fixed_id(&fixture, "first").await?;
    let (stored_again, elapsed) = repeat_until_stored(&fixture, started_at).await?;
    ensure!(elapsed >= window, "the ID expired after {elapsed:?}, but the window is {window:?}");
    let is_later =
        !context.has_capability(Capability::Sequences) || stored_again.sequence > first.sequence;
    ensure!(is_later, "the sequence did not increase: {first:?}, then {stored_again:?}");
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    for body in ["first", "second"] {
        let delivery = fixture.expect(&mut deliveries, body).await?;
        fixture.ack(delivery).await?;
    }
    fixture.expect_only_sentinel(&mut deliveries).await
}

/// Repeats the append while advancing time until it is stored. Also returns the elapsed time.
async fn repeat_until_stored(
    fixture: &Fixture,
    started_at: Duration,
) -> Result<(AppendAck, Duration), Failure> {
    for _ in 0..MAX_ATTEMPTS {
        fixture.advance_time(fixture.time_unit / 4).await;
        let appended = append_with_fixed_id(fixture, "second").await?;
        if !appended.duplicate {
            return Ok((appended, fixture.shop().clock().monotonic().saturating_sub(started_at)));
        }
    }
    Err(Failure::new("the ID never left the deduplication window"))
}
