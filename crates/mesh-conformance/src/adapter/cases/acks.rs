//! Cases for acks, naks, ack waits and consumers with several readers.

use std::time::Duration;

use mesh_core::port::{Capability, Deliveries, Delivery, ErrorKind, Reason};
use mesh_core::topology::StreamName;

use super::consume::with_prefetch;
use super::support::event_consumer;
use crate::adapter::context::{
    Case, CaseResult, Context, Failure, Fixture, case, ensure, ensure_eq, ensure_unsupported,
    payload_text,
};

pub(super) const CASES: &[Case] = &[
    case!(consume_ack_is_final),
    case!(consume_nak_redelivers),
    case!(consume_delayed_nak_redelivers_after_delay, DelayedNak, else delayed_nak_is_unsupported),
    case!(consume_terminate_is_final),
    case!(consume_redelivers_after_ack_wait, AckWait, else delivery_never_expires),
    case!(consume_progress_resets_ack_wait, AckWait),
    case!(consume_buffering_causes_no_redelivery, AckWait),
    case!(consume_dropped_deliveries_are_released),
    case!(consume_late_ack_affects_no_other_message, AckWait),
    case!(consume_distributes_among_subscribers),
    case!(consume_consumers_are_independent),
    case!(consume_requeues_buffer_of_dropped_subscriber),
];

/// Checks that settled messages are not redelivered, to this reader after the ack wait or to a new one.
async fn expect_no_redelivery(
    fixture: &Fixture,
    mail: &mesh_core::port::Connection,
    mut deliveries: Deliveries,
) -> CaseResult {
    fixture.advance_time(fixture.time_unit * 2).await;
    fixture.expect_only_sentinel(&mut deliveries).await?;
    fixture.close(mail).await?;
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    fixture.expect_only_sentinel(&mut deliveries).await
}

async fn consume_ack_is_final(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    fixture.append_all(&["1", "2"]).await?;
    let (mail, mut deliveries) = fixture.reader("mail").await?;
    fixture.expect_all(&mut deliveries, &["1", "2"]).await?;
    expect_no_redelivery(&fixture, &mail, deliveries).await
}

async fn consume_terminate_is_final(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    fixture.append_all(&["1"]).await?;
    let (mail, mut deliveries) = fixture.reader("mail").await?;
    let delivery = fixture.expect(&mut deliveries, "1").await?;
    let terminating = delivery.terminate(Reason::new("rejected"));
    fixture.with_timeout("terminate", terminating).await??;
    expect_no_redelivery(&fixture, &mail, deliveries).await
}

async fn consume_nak_redelivers(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable_without_expiry().await?;
    fixture.append_all(&["1"]).await?;
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    for count in 1..=3 {
        let delivery = fixture.expect(&mut deliveries, "1").await?;
        ensure_eq!(delivery.info().delivery_count, count, "delivery count");
        ensure_eq!(delivery.is_last_delivery(), count == 3, "the last delivery");
        if count < 3 {
            fixture.nak(delivery, None).await?;
        } else {
            fixture.ack(delivery).await?;
        }
    }
    Ok(())
}

async fn consume_delayed_nak_redelivers_after_delay(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable_without_expiry().await?;
    fixture.append_all(&["0"]).await?;
    let (mail, mut deliveries) = fixture.reader("mail").await?;
    // A delay that overflows the clock must either hold the message back or return an error.
    if let Err(error) = fixture.expect(&mut deliveries, "0").await?.nak(Some(Duration::MAX)).await {
        ensure_eq!(error.kind(), ErrorKind::Invalid, "error kind for an overflowing delay");
        let redelivery = fixture.expect(&mut deliveries, "0").await?;
        fixture.ack(redelivery).await?;
    }
    fixture.append_all(&["1"]).await?;
    let delay = fixture.time_unit;
    let clock = mail.clock();
    let started_at = clock.monotonic();
    let delivery = fixture.expect(&mut deliveries, "1").await?;
    fixture.nak(delivery, Some(delay)).await?;
    fixture.append_all(&["2"]).await?;
    let mut overtaken = false;
    loop {
        let receiving = fixture.receive(&mut deliveries);
        let delivery = if overtaken {
            fixture.await_advancing_time("a delivery", receiving).await??
        } else {
            receiving.await?
        };
        let elapsed = clock.monotonic().saturating_sub(started_at);
        let body = payload_text(delivery.message());
        fixture.ack(delivery).await?;
        match body.as_str() {
            "2" => overtaken = true,
            "1" => {
                ensure!(
                    elapsed >= delay,
                    "redelivered after {elapsed:?}, but the delay is {delay:?}"
                );
                ensure!(overtaken, "the delayed message blocked the next message");
                return Ok(());
            }
            other => return Err(Failure::new(format!("unexpected delivery {other:?}"))),
        }
    }
}

async fn delayed_nak_is_unsupported(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    fixture.append_all(&["1"]).await?;
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    let delivery = fixture.expect(&mut deliveries, "1").await?;
    let settling = delivery.nak(Some(fixture.time_unit));
    let result = fixture.with_timeout("a nak", settling).await?;
    ensure_unsupported(result, Capability::DelayedNak)
}

async fn consume_redelivers_after_ack_wait(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let (mail, mut deliveries) = fixture.reader("mail").await?;
    let clock = mail.clock();
    let started_at = clock.monotonic();
    fixture.append_all(&["1"]).await?;
    let unacked = fixture.expect(&mut deliveries, "1").await?;
    let redelivery = fixture.expect_advancing_time(&mut deliveries, "1").await?;
    let elapsed = clock.monotonic().saturating_sub(started_at);
    ensure!(elapsed >= fixture.time_unit, "the ack wait expired early, after {elapsed:?}");
    ensure_eq!(redelivery.info().delivery_count, 2, "delivery count");
    fixture.ack(redelivery).await?;
    drop(unacked);
    fixture.expect_only_sentinel(&mut deliveries).await
}

/// Without an ack wait, an in-flight message is never delivered to another reader.
async fn delivery_never_expires(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    fixture.append_all(&["1"]).await?;
    let unacked = fixture.expect(&mut deliveries, "1").await?;
    ensure_eq!(unacked.info().ack_wait, None, "ack wait");
    let (_other, mut other) = fixture.reader("mail").await?;
    fixture.advance_time(fixture.time_unit * 2).await;
    fixture.append_all(&["2"]).await?;
    let next = async {
        tokio::select! {
            delivery = fixture.receive(&mut deliveries) => delivery,
            delivery = fixture.receive(&mut other) => delivery,
        }
    };
    let next = next.await?;
    ensure_eq!(payload_text(next.message()), "2", "the next delivery after two time units");
    fixture.ack(next).await?;
    fixture.ack(unacked).await
}

async fn consume_progress_resets_ack_wait(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    fixture.append_all(&["1"]).await?;
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    let unacked = fixture.expect(&mut deliveries, "1").await?;
    for _quarter in 0..8 {
        fixture.advance_time(fixture.time_unit / 4).await;
        fixture.with_timeout("progress", unacked.progress()).await??;
    }
    fixture.append_all(&["2"]).await?;
    let next = fixture.expect(&mut deliveries, "2").await?;
    fixture.ack(next).await?;
    fixture.ack(unacked).await
}

async fn consume_buffering_causes_no_redelivery(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let bodies: Vec<_> = (0..10).map(|number| number.to_string()).collect();
    for body in &bodies {
        fixture.append_all(&[body]).await?;
    }
    let (_mail, mut deliveries) = fixture.reader_with("mail", with_prefetch(2)).await?;
    let unacked =
        [fixture.receive(&mut deliveries).await?, fixture.receive(&mut deliveries).await?];
    for _quarter in 0..12 {
        fixture.advance_time(fixture.time_unit / 4).await;
        for delivery in &unacked {
            fixture.with_timeout("progress", delivery.progress()).await??;
        }
    }
    let mut found = Vec::new();
    let mut settle = async |delivery: Delivery| {
        let body = payload_text(delivery.message());
        ensure_eq!(delivery.info().delivery_count, 1, format!("delivery count of {body}"));
        found.push(body);
        fixture.ack(delivery).await
    };
    for delivery in unacked {
        settle(delivery).await?;
    }
    for _waiting in 2..10 {
        settle(fixture.receive(&mut deliveries).await?).await?;
    }
    found.sort_unstable();
    ensure_eq!(found, bodies, "the deliveries");
    Ok(())
}

async fn consume_dropped_deliveries_are_released(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable_without_expiry().await?;
    fixture.append_all(&["1"]).await?;
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    let delivery = fixture.expect(&mut deliveries, "1").await?;
    drop(delivery);
    let redelivery = fixture.expect(&mut deliveries, "1").await?;
    fixture.ack(redelivery).await?;
    fixture.expect_only_sentinel(&mut deliveries).await
}

/// Two readers of one consumer. Either may get a redelivery.
struct ReaderPair<'a> {
    fixture: &'a Fixture,
    readers: [Deliveries; 2],
}

impl ReaderPair<'_> {
    /// Returns the next delivery to either reader, while advancing time.
    async fn next(&mut self) -> Result<Delivery, Failure> {
        let fixture = &self.fixture;
        let [first, second] = &mut self.readers;
        let either = async {
            tokio::select! {
                delivery = fixture.receive(first) => delivery,
                delivery = fixture.receive(second) => delivery,
            }
        };
        fixture.await_advancing_time("a delivery", either).await?
    }

    /// Returns the next delivery, which must have this body.
    async fn expect(&mut self, body: &str) -> Result<Delivery, Failure> {
        let delivery = self.next().await?;
        ensure_eq!(payload_text(delivery.message()), body, "the next delivery");
        Ok(delivery)
    }

    /// Expects both bodies in any order, with this delivery count.
    async fn expect_both(
        &mut self,
        bodies: [&str; 2],
        count: u32,
    ) -> Result<[Delivery; 2], Failure> {
        let mut both = [self.next().await?, self.next().await?];
        both.sort_by_key(|delivery| payload_text(delivery.message()));
        for (delivery, body) in both.iter().zip(bodies) {
            ensure_eq!(payload_text(delivery.message()), body, "the next deliveries");
            ensure_eq!(delivery.info().delivery_count, count, format!("delivery count of {body}"));
        }
        Ok(both)
    }

    /// Acknowledges after the ack wait. The broker may or may not return an error.
    async fn ack_late(&self, late: Delivery) -> CaseResult {
        let _ = self.fixture.with_timeout("a late acknowledgement", late.ack()).await?;
        Ok(())
    }
}

async fn consume_late_ack_affects_no_other_message(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let (mail, first) = fixture.reader("mail").await?;
    let (second_connection, second) = fixture.reader("mail").await?;
    let mut pair = ReaderPair { fixture: &fixture, readers: [first, second] };

    fixture.append_all(&["1", "2"]).await?;
    let [first_expired, second_expired] = pair.expect_both(["1", "2"], 1).await?;
    let [redelivery, second_redelivery] = pair.expect_both(["1", "2"], 2).await?;
    fixture.append_all(&["3"]).await?;
    let other = pair.expect("3").await?;

    // Acknowledge one expired delivery before its redelivery is acknowledged, and the other one
    // after. A third message stays in flight throughout and must not be affected.
    pair.ack_late(first_expired).await?;
    fixture.ack(second_redelivery).await?;
    pair.ack_late(second_expired).await?;
    for connection in [&mail, &second_connection] {
        fixture.flush(connection).await?;
    }
    fixture.ack(redelivery).await?;
    fixture.nak(other, None).await?;
    let other = pair.expect("3").await?;
    ensure_eq!(other.info().delivery_count, 2, "delivery count of the unacknowledged message");
    fixture.ack(other).await?;

    // Slightly longer than the ack wait.
    fixture.advance_time(fixture.time_unit * 5 / 4).await;
    fixture.append_all(&["sentinel"]).await?;
    let sentinel = pair.expect("sentinel").await?;
    fixture.ack(sentinel).await?;
    for connection in [&mail, &second_connection] {
        fixture.flush(connection).await?;
    }
    let administration = fixture.administration().await?;
    let consumer_ref = event_consumer("mail");
    let state =
        fixture.with_timeout("inspect", administration.inspect_consumer(&consumer_ref)).await??;
    let pending = state.map(|state| state.backlog());
    ensure_eq!(pending, Some(0), "pending after all acks");
    if context.has_capability(Capability::DeadLetters) {
        let (_controller, mut dead) = fixture.controller_reader(StreamName::EventsDead).await?;
        fixture.expect_no_more_dead_letters(&mut dead).await?;
    }
    Ok(())
}

/// Takes one delivery from either reader, and acknowledges it.
async fn ack_from_either(
    fixture: &Fixture,
    first: &mut Deliveries,
    second: &mut Deliveries,
) -> Result<String, Failure> {
    let delivery = tokio::select! {
        delivery = fixture.receive(first) => delivery?,
        delivery = fixture.receive(second) => delivery?,
    };
    let body = payload_text(delivery.message());
    fixture.ack(delivery).await?;
    Ok(body)
}

async fn consume_distributes_among_subscribers(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable_without_expiry().await?;
    let (_mail, mut first) = fixture.reader("mail").await?;
    let (_another, mut second) = fixture.reader("mail").await?;
    let numbers: Vec<_> = (0..20).map(|number| format!("{number:02}")).collect();
    for number in &numbers {
        fixture.append_all(&[number]).await?;
    }
    let mut received = Vec::new();
    for _ in 0..20 {
        received.push(ack_from_either(&fixture, &mut first, &mut second).await?);
    }
    received.sort_unstable();
    ensure_eq!(received, numbers, "the deliveries of both readers");
    fixture.append_all(&["sentinel"]).await?;
    let next = ack_from_either(&fixture, &mut first, &mut second).await?;
    ensure_eq!(next, "sentinel", "the next delivery");
    Ok(())
}

async fn consume_consumers_are_independent(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable_without_expiry().await?;
    fixture.append_all(&["1", "2"]).await?;
    let (_mail, mut mail_deliveries) = fixture.reader("mail").await?;
    fixture.expect_all(&mut mail_deliveries, &["1", "2"]).await?;
    let (_crm, mut crm_deliveries) = fixture.reader("crm").await?;
    fixture.expect_all(&mut crm_deliveries, &["1", "2"]).await?;
    fixture.append_all(&["3"]).await?;
    for deliveries in [&mut mail_deliveries, &mut crm_deliveries] {
        fixture.expect_all(deliveries, &["3"]).await?;
    }
    Ok(())
}

async fn consume_requeues_buffer_of_dropped_subscriber(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable_without_expiry().await?;
    fixture.append_all(&["1", "2", "3"]).await?;
    let (mail, mut leaving) = fixture.reader("mail").await?;
    let unacked = fixture.expect(&mut leaving, "1").await?;
    drop(leaving);
    fixture.flush(&mail).await?;
    let (_another, mut staying) = fixture.reader("mail").await?;
    fixture.expect_all(&mut staying, &["2", "3"]).await?;
    fixture.expect_only_sentinel(&mut staying).await?;
    drop(unacked);
    let redelivery = fixture.expect(&mut staying, "1").await?;
    ensure_eq!(redelivery.info().delivery_count, 2, "delivery count");
    fixture.ack(redelivery).await
}
