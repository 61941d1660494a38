//! Cases for delivery limits and dead letters.

use mesh_core::dead_letter::{DeadLetter, DeadLetterReason};
use mesh_core::event::decode_header;
use mesh_core::message::Message;
use mesh_core::port::{Capability, Deliveries, Reason};
use mesh_core::topology::StreamName;
use mesh_testkit::fixtures::{header, message};

use super::support::sold;
use crate::adapter::context::{
    Case, CaseResult, Context, Failure, Fixture, case, ensure, ensure_eq,
};

pub(super) const CASES: &[Case] = &[
    case!(consume_stops_after_max_deliver),
    case!(consume_dead_letters_after_max_deliver, DeadLetters, else dead_letters_stay_empty),
    case!(consume_dead_letters_per_consumer, DeadLetters),
    case!(consume_dead_letters_terminated_message, DeadLetters),
    case!(consume_dead_letters_include_handler_error, DeadLetterReasons),
    case!(consume_dead_letters_recorded_failure_once, DeadLetterReasons),
];

impl Fixture {
    /// Naks all three deliveries of the next message.
    async fn nak_all_deliveries(&self, deliveries: &mut Deliveries, body: &str) -> CaseResult {
        for count in 1..=3 {
            let delivery = self.expect(deliveries, body).await?;
            ensure_eq!(delivery.info().delivery_count, count, "delivery count");
            self.nak(delivery, None).await?;
        }
        Ok(())
    }

    async fn terminate(
        &self,
        deliveries: &mut Deliveries,
        body: &str,
        reason: Reason,
    ) -> CaseResult {
        let delivery = self.expect(deliveries, body).await?;
        let terminating = delivery.terminate(reason);
        Ok(self.with_timeout("terminate", terminating).await??)
    }
}

async fn consume_stops_after_max_deliver(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    fixture.append_all(&["poison"]).await?;
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    fixture.nak_all_deliveries(&mut deliveries, "poison").await?;
    fixture.expect_only_sentinel(&mut deliveries).await?;
    fixture.advance_time(fixture.time_unit * 2).await;
    fixture.expect_only_sentinel(&mut deliveries).await
}

/// Returns an event with a forged dead-letter header and a mixed-case header.
fn poison(body: &str) -> Message {
    let (id, value) = header("x-event-id", "e-1");
    let (reserved, forged) = header("X-Dead-Reason", "forged");
    let (mixed_case, preserved) = header("X-Case", "preserved");
    sold(body)
        .with_header(id, value)
        .with_header(reserved, forged)
        .with_header(mixed_case, preserved)
}

struct ExpectedLetter<'a> {
    body: &'a str,
    sequence: &'a str,
    deliveries: &'a str,
    reason: &'a str,
    error: Option<&'a str>,
}

impl ExpectedLetter<'_> {
    /// Returns the expected dead letter for a [`poison`] event with sequence 1.
    const fn first<'a>(
        deliveries: &'a str,
        reason: &'a str,
        error: Option<&'a str>,
    ) -> ExpectedLetter<'a> {
        ExpectedLetter { body: "poison", sequence: "1", deliveries, reason, error }
    }
}

impl Fixture {
    async fn expect_dead_letter(
        &self,
        context: &Context<'_>,
        deliveries: &mut Deliveries,
        expected: ExpectedLetter<'_>,
    ) -> CaseResult {
        let receiving = self.receive(deliveries);
        let letter = self.await_advancing_time("a dead letter", receiving).await??;
        let found = letter.message();
        ensure_eq!(found.subject().as_str(), "mesh.events.dead", "subject");
        ensure!(
            found.payload() == expected.body.as_bytes(),
            "the dead letter has a different payload"
        );
        let headers = found.headers();
        let mut expected_headers = vec![
            ("x-event-id", "e-1"),
            ("X-Case", "preserved"),
            ("x-dead-subject", "mesh.events.shop.sold"),
            ("x-dead-consumer", "n1_mail"),
            ("x-dead-reason", expected.reason),
        ];
        if let Some(error) = expected.error {
            expected_headers.push(("x-dead-error", error));
        }
        if context.has_capability(Capability::DeadLetterReasons) {
            expected_headers.push(("x-dead-deliveries", expected.deliveries));
        }
        if context.has_capability(Capability::Sequences) {
            expected_headers.push(("x-dead-sequence", expected.sequence));
        }
        for (name, value) in expected_headers {
            // The values of `x-` headers are percent-encoded (protocol §3).
            let decoded = headers.value(name).map(decode_header);
            ensure_eq!(decoded.as_deref(), Some(value), name);
        }
        let time = headers.value("x-dead-time");
        ensure!(
            time.is_some_and(|time| time.len() >= 20 && time.contains('T')),
            "x-dead-time is {time:?}"
        );
        let forged = headers.iter().any(|(_, value)| value == "forged");
        ensure!(!forged, "the publisher's forged x-dead header was not removed");
        self.ack(letter).await
    }

    /// Checks that a message is also dead-lettered if the ack wait of every delivery expires.
    async fn expect_dead_letter_after_ack_wait(
        &self,
        context: &Context<'_>,
        deliveries: &mut Deliveries,
        dead_letters: &mut Deliveries,
    ) -> CaseResult {
        self.append_event(poison("silent")).await?;
        let mut unacked = Vec::new();
        for count in 1..=3 {
            let delivery = self.expect_advancing_time(deliveries, "silent").await?;
            ensure_eq!(delivery.info().delivery_count, count, "delivery count");
            unacked.push(delivery);
        }
        let expected = ExpectedLetter {
            body: "silent",
            sequence: "2",
            deliveries: "3",
            reason: "max-deliver",
            error: None,
        };
        self.expect_dead_letter(context, dead_letters, expected).await
    }

    /// Checks that no dead letter is pending: a sentinel appended now must be the next delivery.
    pub(super) async fn expect_no_more_dead_letters(
        &self,
        deliveries: &mut Deliveries,
    ) -> CaseResult {
        let controller = self.controller().await?;
        let sentinel = message("mesh.events.dead", "sentinel");
        self.append(&controller, sentinel).await?;
        let letter = self.expect(deliveries, "sentinel").await?;
        self.ack(letter).await
    }
}

async fn consume_dead_letters_after_max_deliver(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let (_controller, mut dead_letters) = fixture.controller_reader(StreamName::EventsDead).await?;
    fixture.append_event(poison("poison")).await?;
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    fixture.nak_all_deliveries(&mut deliveries, "poison").await?;
    let expected = ExpectedLetter::first("3", "max-deliver", None);
    fixture.expect_dead_letter(context, &mut dead_letters, expected).await?;
    if context.has_capability(Capability::AckWait) {
        fixture
            .expect_dead_letter_after_ack_wait(context, &mut deliveries, &mut dead_letters)
            .await?;
    }
    fixture.expect_no_more_dead_letters(&mut dead_letters).await
}

async fn consume_dead_letters_per_consumer(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let (_controller, mut dead_letters) = fixture.controller_reader(StreamName::EventsDead).await?;
    fixture.append_event(poison("poison")).await?;
    for module in ["mail", "crm"] {
        let (_module, mut deliveries) = fixture.reader(module).await?;
        fixture.terminate(&mut deliveries, "poison", Reason::new("rejected")).await?;
        let receiving = fixture.receive(&mut dead_letters);
        let letter = fixture.await_advancing_time("a dead letter", receiving).await??;
        let consumer_name = letter.message().headers().value("x-dead-consumer").map(decode_header);
        ensure_eq!(consumer_name, Some(format!("n1_{module}").into()), "x-dead-consumer");
        fixture.ack(letter).await?;
    }
    fixture.expect_no_more_dead_letters(&mut dead_letters).await
}

async fn consume_dead_letters_terminated_message(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let (_controller, mut dead_letters) = fixture.controller_reader(StreamName::EventsDead).await?;
    fixture.append_event(poison("poison")).await?;
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    let delivery = fixture.expect(&mut deliveries, "poison").await?;
    fixture.nak(delivery, None).await?;
    fixture.terminate(&mut deliveries, "poison", Reason::new("no such account")).await?;
    let expected = ExpectedLetter::first("2", "rejected", None);
    fixture.expect_dead_letter(context, &mut dead_letters, expected).await?;
    fixture.expect_no_more_dead_letters(&mut dead_letters).await
}

async fn consume_dead_letters_include_handler_error(context: &Context<'_>) -> CaseResult {
    if !context.has_capability(Capability::DeadLetters) {
        // The case does not apply to a transport without dead letters.
        return Ok(());
    }
    for (reason, kind) in [
        (Reason::new("no such account"), "rejected"),
        (Reason::undecodable("no JSON"), "undecodable"),
    ] {
        let fixture = context.start_durable().await?;
        let (_controller, mut dead_letters) =
            fixture.controller_reader(StreamName::EventsDead).await?;
        fixture.append_event(poison("poison")).await?;
        let (_mail, mut deliveries) = fixture.reader("mail").await?;
        let delivery = fixture.expect(&mut deliveries, "poison").await?;
        fixture.nak(delivery, None).await?;
        fixture.terminate(&mut deliveries, "poison", reason.clone()).await?;
        let expected = ExpectedLetter::first("2", kind, Some(reason.as_str()));
        fixture.expect_dead_letter(context, &mut dead_letters, expected).await?;
    }
    Ok(())
}

async fn consume_dead_letters_recorded_failure_once(context: &Context<'_>) -> CaseResult {
    if !context.has_capability(Capability::DeadLetters) {
        return Ok(());
    }
    let fixture = context.start_durable_without_expiry().await?;
    let (_controller, mut dead_letters) = fixture.controller_reader(StreamName::EventsDead).await?;
    fixture.append_all(&["recorded", "marker"]).await?;
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    let delivery = fixture.expect(&mut deliveries, "recorded").await?;
    let reason = Reason::max_attempts("no such account").with_attempts(7);
    fixture.with_timeout("record a failure", delivery.record_failure(&reason)).await??;
    fixture.with_timeout("terminate", delivery.terminate(reason.clone())).await??;
    let letter = fixture.expect_advancing_time(&mut dead_letters, "recorded").await?;
    let found = DeadLetter::parse(letter.message())?;
    ensure_eq!(
        (found.reason, found.error),
        (DeadLetterReason::MaxAttempts, Some(reason)),
        "reason"
    );
    fixture.ack(letter).await?;
    // A second dead letter for the first event would arrive before this one.
    fixture.terminate(&mut deliveries, "marker", Reason::new("rejected")).await?;
    let letter = fixture.expect_advancing_time(&mut dead_letters, "marker").await?;
    fixture.ack(letter).await
}

async fn dead_letters_stay_empty(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    fixture.append_all(&["1", "2"]).await?;
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    fixture.terminate(&mut deliveries, "1", Reason::new("rejected")).await?;
    fixture.nak_all_deliveries(&mut deliveries, "2").await?;
    fixture.expect_only_sentinel(&mut deliveries).await?;
    let (_controller, mut dead_letters) = fixture.controller_reader(StreamName::EventsDead).await?;
    let result = fixture.expect_no_more_dead_letters(&mut dead_letters).await;
    result.map_err(|cause| Failure::new(format!("DeadLetters is not declared: {cause}")))
}
