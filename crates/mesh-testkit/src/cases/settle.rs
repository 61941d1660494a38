//! Cases for acks, naks, ack waits and consumers with several readers.

use std::time::Duration;

use mesh_core::port::{Capability, Deliveries, Delivery, ErrorKind, Reason};
use mesh_core::topology::StreamName;

use super::consume::in_flight;
use super::support::events_of;
use crate::context::{
    Case, CaseResult, Context, Failure, Fixture, case, ensure, ensure_eq, text, unsupported,
};

pub(super) const CASES: &[Case] = &[
    case!(consume_ack_is_final),
    case!(consume_nak_delivers_again),
    case!(consume_nak_with_a_delay_waits, DelayedNak, else a_delay_is_refused),
    case!(consume_terminate_is_final),
    case!(consume_redelivers_what_is_never_settled, ClaimTimeout, else a_claim_does_not_end),
    case!(consume_progress_extends_the_claim, ClaimTimeout),
    case!(consume_waiting_burns_no_attempt, ClaimTimeout),
    case!(consume_dropped_deliveries_are_released),
    case!(consume_late_acks_touch_nothing_else, ClaimTimeout),
    case!(consume_readers_share),
    case!(consume_consumers_are_independent),
    case!(consume_hands_over_when_a_reader_leaves),
];

/// Checks that settled messages are not redelivered, to this reader after the ack wait or to a new one.
async fn settled_for_good(
    fixture: &Fixture,
    mail: &mesh_core::port::Connection,
    mut reading: Deliveries,
) -> CaseResult {
    fixture.pass(fixture.span * 2).await;
    fixture.expect_only_the_sentinel(&mut reading).await?;
    fixture.close(mail).await?;
    let (_mail, mut reading) = fixture.reader("mail").await?;
    fixture.expect_only_the_sentinel(&mut reading).await
}

async fn consume_ack_is_final(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    fixture.append_all(&["1", "2"]).await?;
    let (mail, mut reading) = fixture.reader("mail").await?;
    fixture.expect_all(&mut reading, &["1", "2"]).await?;
    settled_for_good(&fixture, &mail, reading).await
}

async fn consume_terminate_is_final(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    fixture.append_all(&["1"]).await?;
    let (mail, mut reading) = fixture.reader("mail").await?;
    let delivery = fixture.expect(&mut reading, "1").await?;
    let terminating = delivery.terminate(Reason::new("no use"));
    fixture.within("terminate", terminating).await??;
    settled_for_good(&fixture, &mail, reading).await
}

async fn consume_nak_delivers_again(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable_without_expiry().await?;
    fixture.append_all(&["1"]).await?;
    let (_mail, mut reading) = fixture.reader("mail").await?;
    for attempt in 1..=3 {
        let delivery = fixture.expect(&mut reading, "1").await?;
        ensure_eq!(delivery.info().attempt, attempt, "attempt");
        ensure_eq!(delivery.is_last_attempt(), attempt == 3, "the last attempt");
        if attempt < 3 {
            fixture.nak(delivery, None).await?;
        } else {
            fixture.ack(delivery).await?;
        }
    }
    Ok(())
}

async fn consume_nak_with_a_delay_waits(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable_without_expiry().await?;
    fixture.append_all(&["0"]).await?;
    let (mail, mut reading) = fixture.reader("mail").await?;
    // A delay that overflows the clock must either hold the message back or return an error.
    if let Err(error) = fixture.expect(&mut reading, "0").await?.nak(Some(Duration::MAX)).await {
        ensure_eq!(error.kind(), ErrorKind::Invalid, "a delay that can't be kept");
        let again = fixture.expect(&mut reading, "0").await?;
        fixture.ack(again).await?;
    }
    fixture.append_all(&["1"]).await?;
    let delay = fixture.span;
    let clock = mail.clock();
    let begin = clock.monotonic();
    let delivery = fixture.expect(&mut reading, "1").await?;
    fixture.nak(delivery, Some(delay)).await?;
    fixture.append_all(&["2"]).await?;
    let mut passed = false;
    loop {
        let hearing = fixture.receive(&mut reading);
        let delivery =
            if passed { fixture.passing("a delivery", hearing).await?? } else { hearing.await? };
        let waited = clock.monotonic().saturating_sub(begin);
        let body = text(delivery.message());
        fixture.ack(delivery).await?;
        match body.as_str() {
            "2" => passed = true,
            "1" => {
                ensure!(waited >= delay, "it came after {waited:?} of {delay:?}");
                ensure!(passed, "no other message passed meanwhile");
                return Ok(());
            }
            other => return Err(Failure::new(format!("{other:?} came instead"))),
        }
    }
}

async fn a_delay_is_refused(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    fixture.append_all(&["1"]).await?;
    let (_mail, mut reading) = fixture.reader("mail").await?;
    let delivery = fixture.expect(&mut reading, "1").await?;
    let settling = delivery.nak(Some(fixture.span));
    let result = fixture.within("a nak", settling).await?;
    unsupported(result, Capability::DelayedNak)
}

async fn consume_redelivers_what_is_never_settled(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    let (mail, mut reading) = fixture.reader("mail").await?;
    let clock = mail.clock();
    let begin = clock.monotonic();
    fixture.append_all(&["1"]).await?;
    let held = fixture.expect(&mut reading, "1").await?;
    let again = fixture.expect_passing(&mut reading, "1").await?;
    let waited = clock.monotonic().saturating_sub(begin);
    ensure!(waited >= fixture.span, "its claim ran out after {waited:?}");
    ensure_eq!(again.info().attempt, 2, "attempt");
    fixture.ack(again).await?;
    drop(held);
    fixture.expect_only_the_sentinel(&mut reading).await
}

/// Without an ack wait, an in-flight message is never delivered to another reader.
async fn a_claim_does_not_end(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    let (_mail, mut reading) = fixture.reader("mail").await?;
    fixture.append_all(&["1"]).await?;
    let held = fixture.expect(&mut reading, "1").await?;
    ensure_eq!(held.info().ack_wait, None, "claim");
    let (_other, mut other) = fixture.reader("mail").await?;
    fixture.pass(fixture.span * 2).await;
    fixture.append_all(&["2"]).await?;
    let next = async {
        tokio::select! {
            delivery = fixture.receive(&mut reading) => delivery,
            delivery = fixture.receive(&mut other) => delivery,
        }
    };
    let next = next.await?;
    ensure_eq!(text(next.message()), "2", "what comes after two spans");
    fixture.ack(next).await?;
    fixture.ack(held).await
}

async fn consume_progress_extends_the_claim(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    fixture.append_all(&["1"]).await?;
    let (_mail, mut reading) = fixture.reader("mail").await?;
    let held = fixture.expect(&mut reading, "1").await?;
    for _quarter in 0..8 {
        fixture.pass(fixture.span / 4).await;
        fixture.within("progress", held.progress()).await??;
    }
    fixture.append_all(&["2"]).await?;
    let next = fixture.expect(&mut reading, "2").await?;
    fixture.ack(next).await?;
    fixture.ack(held).await
}

async fn consume_waiting_burns_no_attempt(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    let bodies: Vec<_> = (0..10).map(|number| number.to_string()).collect();
    for body in &bodies {
        fixture.append_all(&[body]).await?;
    }
    let (_mail, mut reading) = fixture.reader_with("mail", in_flight(2)).await?;
    let held = [fixture.receive(&mut reading).await?, fixture.receive(&mut reading).await?];
    for _quarter in 0..12 {
        fixture.pass(fixture.span / 4).await;
        for delivery in &held {
            fixture.within("progress", delivery.progress()).await??;
        }
    }
    let mut found = Vec::new();
    let mut settle = async |delivery: Delivery| {
        let body = text(delivery.message());
        ensure_eq!(delivery.info().attempt, 1, format!("attempt of {body}"));
        found.push(body);
        fixture.ack(delivery).await
    };
    for delivery in held {
        settle(delivery).await?;
    }
    for _waiting in 2..10 {
        settle(fixture.receive(&mut reading).await?).await?;
    }
    found.sort_unstable();
    ensure_eq!(found, bodies, "the deliveries");
    Ok(())
}

async fn consume_dropped_deliveries_are_released(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable_without_expiry().await?;
    fixture.append_all(&["1"]).await?;
    let (_mail, mut reading) = fixture.reader("mail").await?;
    let delivery = fixture.expect(&mut reading, "1").await?;
    drop(delivery);
    let again = fixture.expect(&mut reading, "1").await?;
    fixture.ack(again).await?;
    fixture.expect_only_the_sentinel(&mut reading).await
}

/// Two readers of one consumer. Either may get a redelivery.
struct Pair<'a> {
    fixture: &'a Fixture,
    readers: [Deliveries; 2],
}

impl Pair<'_> {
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
        fixture.passing("a delivery", either).await?
    }

    /// Returns the next delivery, which must have this body.
    async fn expect(&mut self, body: &str) -> Result<Delivery, Failure> {
        let delivery = self.next().await?;
        ensure_eq!(text(delivery.message()), body, "the next delivery");
        Ok(delivery)
    }

    /// Expects both bodies in any order, with this attempt number.
    async fn expect_both(
        &mut self,
        bodies: [&str; 2],
        attempt: u32,
    ) -> Result<[Delivery; 2], Failure> {
        let mut both = [self.next().await?, self.next().await?];
        both.sort_by_key(|delivery| text(delivery.message()));
        for (delivery, body) in both.iter().zip(bodies) {
            ensure_eq!(text(delivery.message()), body, "the next deliveries");
            ensure_eq!(delivery.info().attempt, attempt, format!("attempt of {body}"));
        }
        Ok(both)
    }

    /// Acknowledges after the ack wait. The broker may or may not return an error.
    async fn ack_late(&self, late: Delivery) -> CaseResult {
        let _ = self.fixture.within("a late acknowledgement", late.ack()).await?;
        Ok(())
    }
}

async fn consume_late_acks_touch_nothing_else(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    let (mail, first) = fixture.reader("mail").await?;
    let (beside, second) = fixture.reader("mail").await?;
    let mut pair = Pair { fixture: &fixture, readers: [first, second] };

    fixture.append_all(&["1", "2"]).await?;
    let [late, later] = pair.expect_both(["1", "2"], 1).await?;
    let [again, once_more] = pair.expect_both(["1", "2"], 2).await?;
    fixture.append_all(&["3"]).await?;
    let other = pair.expect("3").await?;

    // One late ack precedes the ack of its redelivery and one follows it, while a third message is in flight.
    pair.ack_late(late).await?;
    fixture.ack(once_more).await?;
    pair.ack_late(later).await?;
    for connection in [&mail, &beside] {
        fixture.flush(connection).await?;
    }
    fixture.ack(again).await?;
    fixture.nak(other, None).await?;
    let other = pair.expect("3").await?;
    ensure_eq!(other.info().attempt, 2, "attempt of what was not acknowledged");
    fixture.ack(other).await?;

    // Slightly longer than the ack wait.
    fixture.pass(fixture.span * 5 / 4).await;
    fixture.append_all(&["sentinel"]).await?;
    let sentinel = pair.expect("sentinel").await?;
    fixture.ack(sentinel).await?;
    for connection in [&mail, &beside] {
        fixture.flush(connection).await?;
    }
    let administration = fixture.administration().await?;
    let of = events_of("mail");
    let state = fixture.within("inspect", administration.inspect_consumer(&of)).await??;
    let owed = state.map(|state| state.owed());
    ensure_eq!(owed, Some(0), "pending after all acks");
    if context.has(Capability::DeadLetters) {
        let (_controller, mut dead) = fixture.controllers(StreamName::EventsDead).await?;
        fixture.expect_no_more_dead(&mut dead).await?;
    }
    Ok(())
}

/// Takes one delivery from either reader, and acknowledges it.
async fn from_either(
    fixture: &Fixture,
    first: &mut Deliveries,
    second: &mut Deliveries,
) -> Result<String, Failure> {
    let delivery = tokio::select! {
        delivery = fixture.receive(first) => delivery?,
        delivery = fixture.receive(second) => delivery?,
    };
    let body = text(delivery.message());
    fixture.ack(delivery).await?;
    Ok(body)
}

async fn consume_readers_share(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable_without_expiry().await?;
    let (_mail, mut first) = fixture.reader("mail").await?;
    let (_another, mut second) = fixture.reader("mail").await?;
    let numbers: Vec<_> = (0..20).map(|number| format!("{number:02}")).collect();
    for number in &numbers {
        fixture.append_all(&[number]).await?;
    }
    let mut heard = Vec::new();
    for _ in 0..20 {
        heard.push(from_either(&fixture, &mut first, &mut second).await?);
    }
    heard.sort_unstable();
    ensure_eq!(heard, numbers, "the deliveries of both readers");
    fixture.append_all(&["sentinel"]).await?;
    let next = from_either(&fixture, &mut first, &mut second).await?;
    ensure_eq!(next, "sentinel", "the next delivery");
    Ok(())
}

async fn consume_consumers_are_independent(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable_without_expiry().await?;
    fixture.append_all(&["1", "2"]).await?;
    let (_mail, mut of_mail) = fixture.reader("mail").await?;
    fixture.expect_all(&mut of_mail, &["1", "2"]).await?;
    let (_crm, mut of_crm) = fixture.reader("crm").await?;
    fixture.expect_all(&mut of_crm, &["1", "2"]).await?;
    fixture.append_all(&["3"]).await?;
    for reading in [&mut of_mail, &mut of_crm] {
        fixture.expect_all(reading, &["3"]).await?;
    }
    Ok(())
}

async fn consume_hands_over_when_a_reader_leaves(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable_without_expiry().await?;
    fixture.append_all(&["1", "2", "3"]).await?;
    let (mail, mut leaving) = fixture.reader("mail").await?;
    let held = fixture.expect(&mut leaving, "1").await?;
    drop(leaving);
    fixture.flush(&mail).await?;
    let (_another, mut staying) = fixture.reader("mail").await?;
    fixture.expect_all(&mut staying, &["2", "3"]).await?;
    fixture.expect_only_the_sentinel(&mut staying).await?;
    drop(held);
    let again = fixture.expect(&mut staying, "1").await?;
    ensure_eq!(again.info().attempt, 2, "attempt");
    fixture.ack(again).await
}
