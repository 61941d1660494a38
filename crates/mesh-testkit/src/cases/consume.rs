//! Cases for `Streams::consume`, including replays and work queues.

use std::collections::VecDeque;
use std::num::NonZeroUsize;

use mesh_core::dead_letter::DeadLetter;
use mesh_core::message::Message;
use mesh_core::permissions::{ModuleGrants, Permissions};
use mesh_core::port::{
    Capability, ConsumeOptions, Deliveries, ErrorKind, Reason, ReceiveError, RefusalReason,
};
use mesh_core::topology::{ConsumerSpec, MeshSubject, StreamName, Topology};

use super::support::{events_of, shop_event, sold, topology, with_mail};
use crate::context::{
    Attempt, Case, CaseResult, Context, Failure, Fixture, case, closed, ensure, ensure_eq, refused,
    same, text,
};
use crate::fixtures::{event_name, filter, header, module, module_name, node};

pub(super) const CASES: &[Case] = &[
    case!(consume_delivers_what_came_while_nobody_read),
    case!(consume_delivers_only_what_the_consumer_selects),
    case!(consume_of_an_absent_consumer_is_not_found),
    case!(consume_bounds_what_is_in_flight),
    case!(consume_refuses_what_matches_no_pattern),
    case!(consume_of_a_denied_consumer_is_denied, Permissions),
    case!(consume_tells_when_its_consumer_is_retired),
    case!(consume_after_close_is_closed),
    case!(consume_delivers_a_replay_to_its_consumer_alone),
    case!(consume_dead_letters_a_replay_as_its_event, DeadLetters),
    case!(consume_work_keeps_its_order),
    case!(consume_settled_work_is_gone),
];

async fn consume_delivers_what_came_while_nobody_read(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    fixture.append_all(&["1", "2", "3"]).await?;
    let (mail, mut reading) = fixture.reader("mail").await?;
    let has_sequences = context.has(Capability::Sequences);
    let has_timeout = context.has(Capability::ClaimTimeout);
    for number in 1..=3 {
        let delivery = fixture.expect(&mut reading, &number.to_string()).await?;
        ensure_eq!(delivery.info().attempt, 1, "attempt");
        ensure_eq!(delivery.info().max_attempts, Some(3), "most attempts");
        let ack_wait = has_timeout.then_some(context.span());
        ensure_eq!(delivery.info().ack_wait, ack_wait, "claim");
        let sequence = has_sequences.then_some(number);
        ensure_eq!(delivery.info().sequence, sequence, "sequence");
        ensure_eq!(delivery.message().reply(), None, "reply address");
        fixture.ack(delivery).await?;
    }
    fixture.close(&mail).await?;
    fixture.append_all(&["4", "5"]).await?;
    let (_mail, mut reading) = fixture.reader("mail").await?;
    for body in ["4", "5"] {
        let delivery = fixture.expect(&mut reading, body).await?;
        fixture.ack(delivery).await?;
    }
    Ok(())
}

async fn consume_delivers_only_what_the_consumer_selects(context: &Context<'_>) -> CaseResult {
    let topology = with_mail(topology(context.span()), |mail| {
        mail.filters = vec![filter("mesh.events.shop.sold"), filter("mesh.events.*.left")];
    });
    let fixture = context.durable_with(topology).await?;
    for (name, body) in [("opened", "1"), ("sold", "2"), ("sold.out", "3"), ("left", "4")] {
        fixture.append_event(shop_event(name, body)).await?;
    }
    let (_mail, mut reading) = fixture.reader("mail").await?;
    for body in ["2", "4"] {
        let delivery = fixture.expect(&mut reading, body).await?;
        fixture.ack(delivery).await?;
    }
    fixture.expect_only_the_sentinel(&mut reading).await
}

impl Fixture {
    /// Tries to read the events of `of` on `connection`.
    async fn try_read_events(
        &self,
        connection: &mesh_core::port::Connection,
        of: &str,
    ) -> Attempt<Deliveries> {
        self.try_consume(connection, &events_of(of), ConsumeOptions::default()).await
    }
}

async fn consume_of_an_absent_consumer_is_not_found(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    let log = fixture.join("log").await?;
    let result = fixture.try_read_events(&log, "log").await?;
    refused(result, ErrorKind::NotFound, "reading an absent consumer")
}

pub(super) fn in_flight(count: usize) -> ConsumeOptions {
    ConsumeOptions {
        in_flight: NonZeroUsize::new(count).unwrap_or(NonZeroUsize::MIN),
        ..ConsumeOptions::default()
    }
}

async fn consume_bounds_what_is_in_flight(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable_without_expiry().await?;
    let bodies = ["1", "2", "3", "4", "5"];
    fixture.append_all(&bodies).await?;
    let (mail, mut bounded) = fixture.reader_with("mail", in_flight(2)).await?;
    let (_crm, mut other) = fixture.reader("crm").await?;
    fixture.expect_all(&mut other, &bodies).await?;
    let mut held = VecDeque::new();
    let mut found = Vec::new();
    while found.len() < bodies.len() {
        let delivery = fixture.receive(&mut bounded).await?;
        found.push(text(delivery.message()));
        held.push_back(delivery);
        if held.len() < 2 {
            continue;
        }
        fixture.flush(&mail).await?;
        // This reader keeps polling while another consumer receives the messages.
        fixture.append_all(&["more"]).await?;
        tokio::select! {
            biased;
            item = bounded.next() => return Err(Failure::new(format!("a third came: {item:?}"))),
            heard = fixture.expect_all(&mut other, &["more"]) => heard?,
        }
        if let Some(first) = held.pop_front() {
            fixture.ack(first).await?;
        }
    }
    found.sort_unstable();
    ensure_eq!(found, bodies, "the deliveries");
    for delivery in held {
        fixture.ack(delivery).await?;
    }
    Ok(())
}

async fn consume_refuses_what_matches_no_pattern(context: &Context<'_>) -> CaseResult {
    // The number of deliveries in between is unspecified.
    let topology = with_mail(topology(context.span()), |mail| mail.rules.max_deliver = None);
    let fixture = context.durable_with(topology).await?;
    let options = ConsumeOptions {
        patterns: vec![filter("mesh.events.shop.sold"), filter("mesh.events.crm.>")],
        ..ConsumeOptions::default()
    };
    fixture.append_all(&["expected"]).await?;
    fixture.append_event(shop_event("closed", "unexpected")).await?;
    let (mail, mut reading) = fixture.reader_with("mail", options).await?;
    let delivery = fixture.expect(&mut reading, "expected").await?;
    fixture.ack(delivery).await?;
    let word = fixture.receive_error(&mut reading).await?;
    let right = matches!(&word, ReceiveError::Refused { subject, reason: RefusalReason::UnexpectedSubject }
        if subject.as_str() == "mesh.events.shop.closed");
    ensure!(right, "expected a refused subject, found {word:?}");
    fixture.close(&mail).await?;
    let (_mail, mut reading) = fixture.reader("mail").await?;
    let delivery = fixture.expect_passing(&mut reading, "unexpected").await?;
    fixture.ack(delivery).await
}

async fn consume_of_a_denied_consumer_is_denied(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    let consuming = ModuleGrants { consumes: true, ..ModuleGrants::default() };
    let may = Permissions::of_module(&node("n1"), &module_name("crm"), &consuming)?;
    let crm = fixture.connect(module("n1", "crm"), Some(may)).await?;
    let result = fixture.try_read_events(&crm, "mail").await?;
    refused(result, ErrorKind::Denied, "reading another's consumer")?;
    fixture.append_all(&["1"]).await?;
    let mut own = fixture.try_read_events(&crm, "crm").await??;
    let delivery = fixture.expect(&mut own, "1").await?;
    fixture.ack(delivery).await
}

async fn consume_tells_when_its_consumer_is_retired(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    let (_mail, mut reading) = fixture.reader("mail").await?;
    let administration = fixture.administration().await?;
    let of_mail = events_of("mail");
    let retiring = administration.retire(&of_mail);
    ensure!(fixture.within("retire", retiring).await??, "it was absent");
    match fixture.receive_error(&mut reading).await? {
        ReceiveError::Ended(error) if error.kind() == ErrorKind::NotFound => {}
        other => return Err(Failure::new(format!("{other:?} came instead"))),
    }
    let after = fixture.item(&mut reading).await?;
    ensure!(after.is_none(), "after the last item came {after:?}");
    Ok(())
}

async fn consume_after_close_is_closed(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    let mail = fixture.join("mail").await?;
    fixture.close(&mail).await?;
    closed(fixture.try_read_events(&mail, "mail").await?, "consume")
}

/// Starts a broker whose consumers have the filters of a module that consumes the shop's events.
async fn start(context: &Context<'_>) -> Result<Fixture, Failure> {
    let mut topology = topology(context.span() * 100);
    for module in ["mail", "crm"] {
        let named = module_name(module);
        let whole = Topology::new().with_module(&node("n1"), &named, &[filter("shop.>")])?;
        let of = events_of(module);
        if let Some((whole, spec)) = whole.consumer(&of).zip(topology.consumer(&of).cloned()) {
            let filters = whole.filters.clone();
            topology = topology.with_consumer(ConsumerSpec { filters, ..spec });
        }
    }
    context.durable_with(topology).await
}

/// Returns an event of the shop, replayed to the consumer of `module`.
fn replay(module: &str) -> Result<Message, Failure> {
    let subject = MeshSubject::Replay {
        consumer: events_of(module).consumer,
        module: module_name("shop"),
        event: event_name("sold"),
    };
    let (id, value) = header("x-event-id", "e-1");
    Ok(Message::new(subject.to_subject()?, module.to_owned()).with_header(id, value))
}

/// Consumes as the SDK does: the module's patterns and its replays.
async fn reader(fixture: &Fixture, module: &str) -> Result<Deliveries, Failure> {
    let consumer = events_of(module).consumer;
    let patterns = vec![filter(&format!("mesh.replay.{consumer}.>")), filter("mesh.events.shop.>")];
    let options = ConsumeOptions { patterns, ..ConsumeOptions::default() };
    Ok(fixture.reader_with(module, options).await?.1)
}

async fn consume_delivers_a_replay_to_its_consumer_alone(context: &Context<'_>) -> CaseResult {
    let fixture = start(context).await?;
    let controller = fixture.controller().await?;
    let mut readers = [reader(&fixture, "mail").await?, reader(&fixture, "crm").await?];
    let log = fixture.join("log").await?;
    let mut live = fixture.subscribe(&log, "mesh.events.shop.sold").await?;
    for (index, module) in ["mail", "crm"].into_iter().enumerate() {
        let sent = replay(module)?;
        let appended = fixture.append(&controller, sent.clone()).await?;
        ensure_eq!(appended.stream, StreamName::Events, "stream");
        let delivery = fixture.receive(&mut readers[index]).await?;
        same(delivery.message(), &sent)?;
        ensure_eq!(delivery.info().attempt, 1, "attempt");
        fixture.ack(delivery).await?;
        fixture.append_all(&["sentinel"]).await?;
        for reading in &mut readers {
            let delivery = fixture.expect(reading, "sentinel").await?;
            fixture.ack(delivery).await?;
        }
        if context.has(Capability::Sequences) {
            let heard = fixture.receive(&mut live).await?;
            same(&heard, &sold("sentinel"))?;
        }
    }
    Ok(())
}

async fn consume_dead_letters_a_replay_as_its_event(context: &Context<'_>) -> CaseResult {
    let fixture = start(context).await?;
    let (controller, mut dead) = fixture.controllers(StreamName::EventsDead).await?;
    let mut reading = reader(&fixture, "mail").await?;
    let sent = replay("mail")?;
    fixture.append(&controller, sent.clone()).await?;
    let delivery = fixture.receive(&mut reading).await?;
    let terminating = delivery.terminate(Reason::new("still no use"));
    fixture.within("terminate", terminating).await??;
    let hearing = fixture.receive(&mut dead);
    let letter = fixture.passing("a dead letter", hearing).await??;
    let read = DeadLetter::parse(letter.message())?;
    ensure_eq!(read.subject, Some(sold("").subject().clone()), "x-dead-subject");
    let again = DeadLetter::replay(letter.message())?;
    same(&again, &sent)?;
    fixture.ack(letter).await
}

async fn consume_work_keeps_its_order(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable_without_expiry().await?;
    for body in ["1", "2", "3"] {
        fixture.report(body).await?;
    }
    let (_controller, mut reading) = fixture.controllers(StreamName::Control).await?;
    let delay = context.has(Capability::DelayedNak).then_some(fixture.span);
    for body in ["1", "2"] {
        let delivery = fixture.expect_passing(&mut reading, body).await?;
        fixture.nak(delivery, delay).await?;
        let again = fixture.expect_passing(&mut reading, body).await?;
        ensure_eq!(again.info().max_attempts, None, "most attempts");
        fixture.ack(again).await?;
    }
    let last = fixture.expect(&mut reading, "3").await?;
    fixture.ack(last).await
}

async fn consume_settled_work_is_gone(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable_without_expiry().await?;
    fixture.report("1").await?;
    let (controller, mut reading) = fixture.controllers(StreamName::Control).await?;
    let delivery = fixture.expect(&mut reading, "1").await?;
    fixture.ack(delivery).await?;
    // Not every broker counts in-flight messages.
    fixture.close(&controller).await?;
    // Only now: a message in transit to a departing reader may have to wait for its ack wait.
    fixture.report("2").await?;
    let administration = fixture.administration().await?;
    let inspecting = administration.inspect(StreamName::Control);
    let state = fixture.within("inspect", inspecting).await??;
    let state = state.ok_or_else(|| Failure::new("the stream is not there"))?;
    ensure_eq!(state.messages, 1, "messages kept");
    let (_controller, mut reading) = fixture.controllers(StreamName::Control).await?;
    let delivery = fixture.expect(&mut reading, "2").await?;
    fixture.ack(delivery).await
}
