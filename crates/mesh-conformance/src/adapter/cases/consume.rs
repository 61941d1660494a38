//! Cases for `Streams::consume`, including replays and work queues.

use std::collections::VecDeque;
use std::num::NonZeroUsize;
use std::time::Duration;

use mesh_core::dead_letter::DeadLetter;
use mesh_core::message::Message;
use mesh_core::permissions::{ModuleGrants, Permissions};
use mesh_core::port::{Capability, ConsumeOptions, Deliveries, ErrorKind, Reason, ReceiveError};
use mesh_core::topology::{ConsumerSpec, MeshSubject, StreamName, Topology};
use mesh_testkit::fixtures::{event_name, filter, header, module, module_name, node};

use super::support::{event_consumer, shop_event, sold, topology, with_mail_consumer};
use crate::adapter::context::{
    Case, CaseResult, Context, Failure, Fixture, TimedResult, case, ensure, ensure_closed,
    ensure_eq, ensure_error, ensure_same_message, payload_text,
};

pub(super) const CASES: &[Case] = &[
    case!(consume_delivers_backlog),
    case!(consume_applies_consumer_filters),
    case!(consume_without_consumer_is_not_found),
    case!(consume_respects_prefetch),
    case!(consume_ignores_patterns),
    case!(consume_ordered_has_one_active_subscriber),
    case!(backlog_includes_every_confirmed_message),
    case!(consume_without_permission_is_denied, Permissions),
    case!(consume_ends_when_consumer_is_retired),
    case!(consume_after_close_is_closed),
    case!(consume_delivers_replay_only_to_target_consumer),
    case!(consume_dead_letters_replay_under_event_subject, DeadLetters),
    case!(consume_work_queue_preserves_order),
    case!(consume_work_queue_removes_acked_message),
];

async fn consume_delivers_backlog(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    fixture.append_all(&["1", "2", "3"]).await?;
    let (mail, mut deliveries) = fixture.reader("mail").await?;
    let has_sequences = context.has_capability(Capability::Sequences);
    let has_ack_wait = context.has_capability(Capability::AckWait);
    for number in 1..=3 {
        let delivery = fixture.expect(&mut deliveries, &number.to_string()).await?;
        ensure_eq!(delivery.info().delivery_count, 1, "delivery count");
        ensure_eq!(delivery.info().max_deliveries, Some(3), "delivery limit");
        let ack_wait = has_ack_wait.then_some(context.time_unit());
        ensure_eq!(delivery.info().ack_wait, ack_wait, "ack wait");
        let sequence = has_sequences.then_some(number);
        ensure_eq!(delivery.info().sequence, sequence, "sequence");
        ensure_eq!(delivery.message().reply(), None, "reply address");
        fixture.ack(delivery).await?;
    }
    fixture.close(&mail).await?;
    fixture.append_all(&["4", "5"]).await?;
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    for body in ["4", "5"] {
        let delivery = fixture.expect(&mut deliveries, body).await?;
        fixture.ack(delivery).await?;
    }
    Ok(())
}

async fn consume_applies_consumer_filters(context: &Context<'_>) -> CaseResult {
    let topology = with_mail_consumer(topology(context.time_unit()), |mail| {
        mail.filters = vec![filter("mesh.events.shop.sold"), filter("mesh.events.*.left")];
    });
    let fixture = context.start_durable_with(topology).await?;
    for (name, body) in [("opened", "1"), ("sold", "2"), ("sold.out", "3"), ("left", "4")] {
        fixture.append_event(shop_event(name, body)).await?;
    }
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    for body in ["2", "4"] {
        let delivery = fixture.expect(&mut deliveries, body).await?;
        fixture.ack(delivery).await?;
    }
    fixture.expect_only_sentinel(&mut deliveries).await
}

impl Fixture {
    /// Tries to consume the events of `module` on `connection`.
    async fn try_read_events(
        &self,
        connection: &mesh_core::port::Connection,
        module: &str,
    ) -> TimedResult<Deliveries> {
        self.try_consume(connection, &event_consumer(module), ConsumeOptions::default()).await
    }
}

async fn consume_without_consumer_is_not_found(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let log = fixture.connect_module("log").await?;
    let result = fixture.try_read_events(&log, "log").await?;
    ensure_error(result, ErrorKind::NotFound, "consuming from an unknown consumer")
}

pub(super) fn with_prefetch(count: usize) -> ConsumeOptions {
    ConsumeOptions {
        prefetch: NonZeroUsize::new(count).unwrap_or(NonZeroUsize::MIN),
        ..ConsumeOptions::default()
    }
}

async fn consume_respects_prefetch(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable_without_expiry().await?;
    let bodies = ["1", "2", "3", "4", "5"];
    fixture.append_all(&bodies).await?;
    let (mail, mut bounded) = fixture.reader_with("mail", with_prefetch(2)).await?;
    let (_crm, mut other) = fixture.reader("crm").await?;
    fixture.expect_all(&mut other, &bodies).await?;
    let mut unacked = VecDeque::new();
    let mut found = Vec::new();
    while found.len() < bodies.len() {
        let delivery = fixture.receive(&mut bounded).await?;
        found.push(payload_text(delivery.message()));
        unacked.push_back(delivery);
        if unacked.len() < 2 {
            continue;
        }
        fixture.flush(&mail).await?;
        // This reader keeps polling while another consumer receives the messages.
        fixture.append_all(&["more"]).await?;
        tokio::select! {
            biased;
            item = bounded.next() => return Err(Failure::new(format!("received a delivery beyond the prefetch limit: {item:?}"))),
            received = fixture.expect_all(&mut other, &["more"]) => received?,
        }
        if let Some(first) = unacked.pop_front() {
            fixture.ack(first).await?;
        }
    }
    found.sort_unstable();
    ensure_eq!(found, bodies, "the deliveries");
    for delivery in unacked {
        fixture.ack(delivery).await?;
    }
    Ok(())
}

async fn consume_ignores_patterns(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let patterns = vec![filter("mesh.events.shop.sold")];
    fixture.append_event(shop_event("closed", "unexpected")).await?;
    let options = ConsumeOptions { patterns, ..ConsumeOptions::default() };
    let (_mail, mut deliveries) = fixture.reader_with("mail", options).await?;
    fixture.expect_all(&mut deliveries, &["unexpected"]).await
}

async fn consume_ordered_has_one_active_subscriber(context: &Context<'_>) -> CaseResult {
    let topology = with_mail_consumer(topology(context.time_unit() * 100), |mail| {
        mail.config.ordered = true;
        // A takeover can use several deliveries of an event.
        mail.config.max_deliver = None;
    });
    let fixture = context.start_durable_with(topology).await?;
    let (active, mut first) = fixture.reader("mail").await?;
    let state = active.streams()?.subscriber_state(&event_consumer("mail"));
    if !state.is_some_and(|state| state.ordered) {
        return Ok(());
    }
    fixture.append_all(&["1", "2"]).await?;
    let running = fixture.expect(&mut first, "1").await?;
    let waiting = fixture.expect(&mut first, "2").await?;
    ensure!(running.info().ordered, "the delivery is not marked as ordered");

    let (_standby, mut second) = fixture.reader("mail").await?;
    fixture.append_all(&["3"]).await?;
    drop(first);
    fixture.nak(waiting, None).await?;
    tokio::select! {
        biased;
        item = second.next() => return Err(Failure::new(format!("the standby started early: {item:?}"))),
        () = fixture.advance_time(context.time_unit() * 4) => {}
    }
    fixture.ack(running).await?;
    for body in ["2", "3"] {
        let delivery = fixture.expect(&mut second, body).await?;
        fixture.ack(delivery).await?;
    }
    Ok(())
}

async fn backlog_includes_every_confirmed_message(context: &Context<'_>) -> CaseResult {
    let topology = topology(context.time_unit() * 100);
    let fixture = if context.has_capability(Capability::Sequences) {
        context.start_admin_with(topology).await?
    } else {
        context.start_durable_with(topology).await?
    };
    let (reader, mut deliveries) = fixture.reader("mail").await?;
    let streams = reader.streams()?;
    let consumer = event_consumer("mail");
    let backlog = || streams.backlog(&consumer, Duration::from_secs(30));
    if backlog().await.is_err_and(|error| error.kind() == ErrorKind::Unsupported) {
        return Ok(());
    }
    // Each round lets a delivery race with the broker's count.
    for _ in 0..20 {
        fixture.append_all(&["1"]).await?;
        fixture.wait_until_counted("mail", 1).await?;
        ensure!(!backlog().await?.caught_up, "caught up before receiving a confirmed message");
        let delivery = fixture.expect(&mut deliveries, "1").await?;
        let found = backlog().await?;
        ensure!(found.caught_up && found.unsettled == 1, "holding the only message: {found:?}");
        fixture.ack(delivery).await?;
        reader.transport().flush(Duration::from_secs(30)).await?;
    }
    Ok(())
}

async fn consume_without_permission_is_denied(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    // The grants depend on the account layout, which only the harness knows.
    let [in_one_account, in_split_accounts] = [true, false].map(|in_stream_account| {
        let grants = ModuleGrants { consumes: true, in_stream_account, ..ModuleGrants::default() };
        Permissions::for_module(&node("n1"), &module_name("crm"), &grants)
    });
    let grants = in_one_account?.merge(in_split_accounts?);
    let crm = fixture.connect(module("n1", "crm"), Some(grants)).await?;
    let result = fixture.try_read_events(&crm, "mail").await?;
    ensure_error(result, ErrorKind::Denied, "consuming from another module's consumer")?;
    fixture.append_all(&["1"]).await?;
    let mut own = fixture.try_read_events(&crm, "crm").await??;
    let delivery = fixture.expect(&mut own, "1").await?;
    fixture.ack(delivery).await
}

async fn consume_ends_when_consumer_is_retired(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    let administration = fixture.administration().await?;
    let consumer_ref = event_consumer("mail");
    let retiring = administration.retire(&consumer_ref);
    ensure!(fixture.with_timeout("retire", retiring).await??, "the consumer did not exist");
    match fixture.receive_error(&mut deliveries).await? {
        ReceiveError::Ended(error) if error.kind() == ErrorKind::NotFound => {}
        other => {
            return Err(Failure::new(format!(
                "expected the reader to end with NotFound, got {other:?}"
            )));
        }
    }
    let after = fixture.next_item(&mut deliveries).await?;
    ensure!(after.is_none(), "expected the reader to end, got {after:?}");
    Ok(())
}

async fn consume_after_close_is_closed(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let mail = fixture.connect_module("mail").await?;
    fixture.close(&mail).await?;
    ensure_closed(fixture.try_read_events(&mail, "mail").await?, "consume")
}

/// Starts a broker whose consumers have the filters of a module that consumes the shop's events.
async fn start_with_replays(context: &Context<'_>) -> Result<Fixture, Failure> {
    let mut topology = topology(context.time_unit() * 100);
    for module in ["mail", "crm"] {
        let name = module_name(module);
        let composed = Topology::new().with_module(&node("n1"), &name, &[filter("shop.>")])?;
        let consumer_ref = event_consumer(module);
        if let Some((composed, spec)) =
            composed.consumer(&consumer_ref).zip(topology.consumer(&consumer_ref).cloned())
        {
            let filters = composed.filters.clone();
            topology = topology.with_consumer(ConsumerSpec { filters, ..spec });
        }
    }
    context.start_durable_with(topology).await
}

/// Returns an event of the shop, replayed to the consumer of `module`.
fn replay(module: &str) -> Result<Message, Failure> {
    let subject = MeshSubject::Replay {
        consumer: event_consumer(module).consumer,
        module: module_name("shop"),
        event: event_name("sold"),
    };
    let (id, value) = header("x-event-id", "e-1");
    Ok(Message::new(subject.to_subject()?, module.to_owned()).with_header(id, value))
}

/// Consumes with the filters that the SDK uses: the module's patterns and its replay subjects.
async fn sdk_reader(fixture: &Fixture, module: &str) -> Result<Deliveries, Failure> {
    let consumer = event_consumer(module).consumer;
    let patterns = vec![filter(&format!("mesh.replay.{consumer}.>")), filter("mesh.events.shop.>")];
    let options = ConsumeOptions { patterns, ..ConsumeOptions::default() };
    Ok(fixture.reader_with(module, options).await?.1)
}

async fn consume_delivers_replay_only_to_target_consumer(context: &Context<'_>) -> CaseResult {
    let fixture = start_with_replays(context).await?;
    let controller = fixture.controller().await?;
    let mut readers = [sdk_reader(&fixture, "mail").await?, sdk_reader(&fixture, "crm").await?];
    let log = fixture.connect_module("log").await?;
    let mut subscription = fixture.subscribe(&log, "mesh.events.shop.sold").await?;
    for (index, module) in ["mail", "crm"].into_iter().enumerate() {
        let sent = replay(module)?;
        let appended = fixture.append(&controller, sent.clone()).await?;
        ensure_eq!(appended.stream, StreamName::Events, "stream");
        let delivery = fixture.receive(&mut readers[index]).await?;
        ensure_same_message(delivery.message(), &sent)?;
        ensure_eq!(delivery.info().delivery_count, 1, "delivery count");
        fixture.ack(delivery).await?;
        fixture.append_all(&["sentinel"]).await?;
        for deliveries in &mut readers {
            let delivery = fixture.expect(deliveries, "sentinel").await?;
            fixture.ack(delivery).await?;
        }
        if context.has_capability(Capability::Sequences) {
            let received = fixture.receive(&mut subscription).await?;
            ensure_same_message(&received, &sold("sentinel"))?;
        }
    }
    Ok(())
}

async fn consume_dead_letters_replay_under_event_subject(context: &Context<'_>) -> CaseResult {
    let fixture = start_with_replays(context).await?;
    let (controller, mut dead_letters) = fixture.controller_reader(StreamName::EventsDead).await?;
    let mut deliveries = sdk_reader(&fixture, "mail").await?;
    let sent = replay("mail")?;
    fixture.append(&controller, sent.clone()).await?;
    let delivery = fixture.receive(&mut deliveries).await?;
    let terminating = delivery.terminate(Reason::new("rejected again"));
    fixture.with_timeout("terminate", terminating).await??;
    let receiving = fixture.receive(&mut dead_letters);
    let letter = fixture.await_advancing_time("a dead letter", receiving).await??;
    let parsed = DeadLetter::parse(letter.message())?;
    ensure_eq!(parsed.subject, Some(sold("").subject().clone()), "x-dead-subject");
    let replayed = DeadLetter::replay(letter.message(), 7)?;
    let (name, replay_id) = header("x-replay-id", "7");
    ensure_same_message(&replayed, &sent.with_header(name, replay_id))?;
    fixture.ack(letter).await
}

async fn consume_work_queue_preserves_order(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable_without_expiry().await?;
    for body in ["1", "2", "3"] {
        fixture.append_report(body).await?;
    }
    let (_controller, mut deliveries) = fixture.controller_reader(StreamName::Control).await?;
    let delay = context.has_capability(Capability::DelayedNak).then_some(fixture.time_unit);
    for body in ["1", "2"] {
        let delivery = fixture.expect_advancing_time(&mut deliveries, body).await?;
        fixture.nak(delivery, delay).await?;
        let again = fixture.expect_advancing_time(&mut deliveries, body).await?;
        ensure_eq!(again.info().max_deliveries, None, "delivery limit");
        fixture.ack(again).await?;
    }
    let last = fixture.expect(&mut deliveries, "3").await?;
    fixture.ack(last).await
}

async fn consume_work_queue_removes_acked_message(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable_without_expiry().await?;
    fixture.append_report("1").await?;
    let (controller, mut deliveries) = fixture.controller_reader(StreamName::Control).await?;
    let delivery = fixture.expect(&mut deliveries, "1").await?;
    fixture.ack(delivery).await?;
    // Not every broker includes in-flight messages in a stream's count, so close the reader before
    // counting.
    fixture.close(&controller).await?;
    // Append only after the close: a message in transit to a closing reader may not be redelivered
    // until its ack wait expires.
    fixture.append_report("2").await?;
    let administration = fixture.administration().await?;
    let inspecting = administration.inspect(StreamName::Control);
    let state = fixture.with_timeout("inspect", inspecting).await??;
    let state = state.ok_or_else(|| Failure::new("stream not found"))?;
    ensure_eq!(state.messages, 1, "stored messages");
    let (_controller, mut deliveries) = fixture.controller_reader(StreamName::Control).await?;
    let delivery = fixture.expect(&mut deliveries, "2").await?;
    fixture.ack(delivery).await
}
