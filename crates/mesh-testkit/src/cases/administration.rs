//! Cases for the administration port.

use mesh_core::port::{Capability, Drift, DriftMode, Held, Position, Stored};
use mesh_core::topology::{StreamName, Topology};

use super::consume::in_flight;
use super::publish::delicate;
use super::support::{consume_options, drifted, events_of, shop_event, sold, topology};
use crate::context::{
    Attempt, Case, CaseResult, Context, Failure, Fixture, case, ensure, ensure_eq, same, text,
    unsupported,
};
use crate::fixtures::{consumer, event, message, with_stream};

pub(super) const CASES: &[Case] = &[
    case!(assert_creates_what_is_missing),
    case!(assert_twice_changes_nothing),
    case!(assert_reports_drift),
    case!(assert_mends_drift, Mending, else drift_is_named_and_left),
    case!(assert_leaves_strangers_alone),
    case!(mend_puts_right_what_is_chosen, Mending, else what_is_chosen_is_named_and_left),
    case!(mend_leaves_what_is_otherwise_by_now, Mending),
    case!(retire_removes_a_consumer),
    case!(retire_of_an_absent_consumer_is_false),
    case!(list_names_what_is_held, Mending, else nothing_is_listed),
    case!(inspect_tells_how_old_a_stream_is, Sequences),
    case!(inspect_tells_whether_a_consumer_is_read),
    case!(inspect_counts_what_is_stored),
    case!(inspect_counts_what_a_consumer_owes),
    case!(read_finds_a_sequence, Sequences, else a_sequence_cannot_be_read),
    case!(read_finds_the_last_of_a_subject, Sequences),
    case!(read_of_nothing_is_none, Sequences),
];

async fn assert_creates_what_is_missing(context: &Context<'_>) -> CaseResult {
    let whole = topology(context.span() * 100);
    let less = whole.clone().without_stream(StreamName::Builds);
    let fixture = context.admin_with(less).await?;
    let builds = fixture.stored(StreamName::Builds).await?;
    ensure_eq!(builds, None, "the absent stream");
    let whole = whole.with_consumer(crate::fixtures::consumer_spec(
        events_of("log"),
        &["mesh.events.shop.>"],
        context.span() * 100,
    ));
    fixture.assert(&whole, DriftMode::Report).await?;
    let request = message("mesh.build.request", "1");
    let controller = fixture.controller().await?;
    fixture.append(&controller, request).await?;
    let of = consumer(StreamName::Builds, "builder");
    let mut reading = fixture.consume(&controller, &of).await?;
    let delivery = fixture.expect(&mut reading, "1").await?;
    fixture.ack(delivery).await?;
    fixture.append_all(&["2"]).await?;
    let (_log, mut reading) = fixture.reader_with("log", consume_options(&whole, "log")).await?;
    fixture.expect_all(&mut reading, &["2"]).await
}

async fn assert_twice_changes_nothing(context: &Context<'_>) -> CaseResult {
    let fixture = context.admin().await?;
    let topology = topology(context.span() * 100);
    fixture.assert(&topology, DriftMode::Mend).await?;
    fixture.one_done_one_waiting().await?;
    for mode in [DriftMode::Report, DriftMode::Mend] {
        let drift = fixture.assert(&topology, mode).await?;
        ensure_eq!(drift, Vec::new(), "drift");
    }
    fixture.still_one_waiting(&topology).await
}

/// Checks that exactly these two resources drifted, and that both reports are complete.
fn names_both(drift: &[Drift], mended: bool) -> CaseResult {
    let mut objects: Vec<_> = drift.iter().map(|drift| drift.object.as_str()).collect();
    objects.sort_unstable();
    ensure_eq!(objects, ["CONTROL", "EVENTS/n1_mail"], "what drifted");
    for drift in drift {
        let told = !drift.field.is_empty() && drift.expected != drift.found;
        ensure!(told, "it tells no difference: {drift:?}");
        ensure_eq!(drift.mended, mended, "mended");
    }
    Ok(())
}

async fn assert_reports_drift(context: &Context<'_>) -> CaseResult {
    let fixture = context.admin().await?;
    for _twice in 0..2 {
        let drift = fixture.assert(&drifted(context), DriftMode::Report).await?;
        names_both(&drift, false)?;
    }
    Ok(())
}

async fn assert_mends_drift(context: &Context<'_>) -> CaseResult {
    let fixture = context.admin().await?;
    fixture.one_done_one_waiting().await?;
    let drift = fixture.assert(&drifted(context), DriftMode::Mend).await?;
    names_both(&drift, true)?;
    let drift = fixture.assert(&drifted(context), DriftMode::Report).await?;
    ensure_eq!(drift, Vec::new(), "drift after mending");
    fixture.still_one_waiting(&drifted(context)).await
}

async fn drift_is_named_and_left(context: &Context<'_>) -> CaseResult {
    let fixture = context.admin().await?;
    fixture.one_done_one_waiting().await?;
    for mode in [DriftMode::Mend, DriftMode::Report] {
        let drift = fixture.assert(&drifted(context), mode).await?;
        names_both(&drift, false)?;
    }
    fixture.still_one_waiting(&topology(context.span() * 100)).await
}

async fn assert_leaves_strangers_alone(context: &Context<'_>) -> CaseResult {
    let fixture = context.admin().await?;
    fixture.one_done_one_waiting().await?;
    let ours = Topology::new();
    for mode in [DriftMode::Report, DriftMode::Mend] {
        let drift = fixture.assert(&ours, mode).await?;
        let touched = drift.iter().any(|drift| drift.object.contains("n1_mail"));
        ensure!(!touched, "a stranger counts as drift: {drift:?}");
    }
    fixture.still_one_waiting(&topology(context.span() * 100)).await
}

/// Splits the reported drift into that of a stream and the rest.
fn of_control(found: &[Drift]) -> (Vec<Drift>, Vec<Drift>) {
    found.iter().cloned().partition(|drift| drift.object == "CONTROL")
}

async fn mend_puts_right_what_is_chosen(context: &Context<'_>) -> CaseResult {
    let fixture = context.admin().await?;
    fixture.one_done_one_waiting().await?;
    let found = fixture.assert(&drifted(context), DriftMode::Report).await?;
    let (control, rest) = of_control(&found);
    let drift = fixture.mend(&drifted(context), &control).await?;
    let (mended, left) = of_control(&drift);
    ensure!(mended.iter().all(|drift| drift.mended), "it was not mended: {mended:?}");
    ensure_eq!(left, rest, "what was not chosen");
    let left = fixture.assert(&drifted(context), DriftMode::Report).await?;
    ensure_eq!(left, rest, "what is left");
    let drift = fixture.mend(&drifted(context), &[]).await?;
    ensure_eq!(drift, rest, "what is left when nothing is chosen");
    // Missing resources are not created.
    let builds = consumer(StreamName::Builds, "builder");
    let retiring = fixture.admin().retire(&builds);
    ensure!(fixture.within("retire", retiring).await??, "it was absent");
    fixture.mend(&drifted(context), &rest).await?;
    let looking = fixture.admin().inspect_consumer(&builds);
    let made = fixture.within("inspect", looking).await??;
    ensure_eq!(made, None, "the consumer that was missing");
    fixture.still_one_waiting(&drifted(context)).await
}

async fn what_is_chosen_is_named_and_left(context: &Context<'_>) -> CaseResult {
    let fixture = context.admin().await?;
    fixture.one_done_one_waiting().await?;
    let found = fixture.assert(&drifted(context), DriftMode::Report).await?;
    let drift = fixture.mend(&drifted(context), &found).await?;
    names_both(&drift, false)?;
    fixture.still_one_waiting(&topology(context.span() * 100)).await
}

async fn mend_leaves_what_is_otherwise_by_now(context: &Context<'_>) -> CaseResult {
    let fixture = context.admin().await?;
    let found = fixture.assert(&drifted(context), DriftMode::Report).await?;
    let other = with_stream(topology(context.span() * 100), StreamName::Control, |control| {
        control.max_bytes /= 4;
    });
    fixture.assert(&other, DriftMode::Mend).await?;
    let drift = fixture.mend(&drifted(context), &found).await?;
    let (control, rest) = of_control(&drift);
    ensure!(control.iter().all(|drift| !drift.mended), "nobody chose this: {control:?}");
    ensure_eq!(control.len(), 1, "the stream's differences");
    ensure!(rest.iter().all(|drift| drift.mended), "it was not mended: {rest:?}");
    let left = fixture.assert(&drifted(context), DriftMode::Report).await?;
    ensure_eq!(left, control, "what is left");
    Ok(())
}

async fn retire_removes_a_consumer(context: &Context<'_>) -> CaseResult {
    let fixture = context.admin().await?;
    fixture.append_all(&["1"]).await?;
    ensure!(fixture.retire("mail").await?, "it was absent");
    ensure_eq!(fixture.owed("mail").await?, None, "pending to who left");
    ensure_eq!(fixture.owed("crm").await?, Some(1), "pending to who stayed");
    let (_crm, mut reading) = fixture.reader("crm").await?;
    fixture.expect_all(&mut reading, &["1"]).await
}

async fn retire_of_an_absent_consumer_is_false(context: &Context<'_>) -> CaseResult {
    let fixture = context.admin().await?;
    ensure!(!fixture.retire("log").await?, "an absent one was there");
    ensure!(fixture.retire("mail").await?, "it was absent");
    ensure!(!fixture.retire("mail").await?, "a retired one was there");
    Ok(())
}

async fn list_names_what_is_held(context: &Context<'_>) -> CaseResult {
    let fixture = context.admin().await?;
    let topology = topology(context.span() * 100);
    let streams = topology.streams().iter().map(|spec| Held::Stream(spec.name));
    let consumers = topology.consumers().iter().map(|spec| Held::Consumer(spec.reference.clone()));
    let mut expected: Vec<_> = streams.chain(consumers).collect();
    expected.sort_unstable();
    for retired in ["mail", "crm"] {
        let listing = fixture.admin().list();
        let mut held = fixture.within("list", listing).await??;
        held.sort_unstable();
        ensure_eq!(held, expected, "the listed resources");
        ensure!(fixture.retire(retired).await?, "it was absent");
        expected.retain(|held| *held != Held::Consumer(events_of(retired)));
    }
    Ok(())
}

async fn nothing_is_listed(context: &Context<'_>) -> CaseResult {
    let fixture = context.admin().await?;
    let listing = fixture.admin().list();
    unsupported(fixture.within("list", listing).await?, Capability::Mending)
}

async fn inspect_tells_how_old_a_stream_is(context: &Context<'_>) -> CaseResult {
    let fixture = context.admin().await?;
    let look = async || {
        let looking = fixture.admin().inspect(StreamName::Events);
        let state = fixture.within("inspect", looking).await??;
        let state = state.ok_or_else(|| Failure::new("the stream is not there"))?;
        Ok::<_, Failure>((state.first_sequence, state.last_sequence, state.created))
    };
    let (first, last, created) = look().await?;
    ensure!(created.is_some(), "no creation time");
    ensure_eq!((first, last), (Some(1), Some(0)), "first and last sequence of an empty stream");
    fixture.append_all(&["1", "2"]).await?;
    fixture.assert(&drifted(context), DriftMode::Mend).await?;
    ensure_eq!(look().await?, (Some(1), Some(2), created), "first, last, created");
    Ok(())
}

async fn inspect_tells_whether_a_consumer_is_read(context: &Context<'_>) -> CaseResult {
    let fixture = context.admin().await?;
    fixture.comes_to_be_read("mail", false).await?;
    let (mail, reading) = fixture.reader("mail").await?;
    fixture.comes_to_be_read("mail", true).await?;
    fixture.comes_to_be_read("crm", false).await?;
    drop(reading);
    fixture.close(&mail).await?;
    fixture.comes_to_be_read("mail", false).await
}

async fn inspect_counts_what_is_stored(context: &Context<'_>) -> CaseResult {
    let fixture = context.admin().await?;
    fixture.keeps_events(0).await?;
    ensure_eq!(fixture.stored(StreamName::Control).await?, Some(0), "stored");
    fixture.append_all(&["1", "2", "3"]).await?;
    fixture.report("1").await?;
    fixture.report("2").await?;
    fixture.keeps_events(3).await?;
    ensure_eq!(fixture.stored(StreamName::Control).await?, Some(2), "stored");
    ensure_eq!(fixture.stored(StreamName::Builds).await?, Some(0), "stored");
    Ok(())
}

async fn inspect_counts_what_a_consumer_owes(context: &Context<'_>) -> CaseResult {
    let fixture = context.admin().await?;
    ensure_eq!(fixture.owed("log").await?, None, "pending to nobody");
    fixture.append_all(&["1", "2", "3"]).await?;
    ensure_eq!(fixture.owed("mail").await?, Some(3), "pending");
    let (mail, mut reading) = fixture.reader_with("mail", in_flight(2)).await?;
    let first = fixture.expect(&mut reading, "1").await?;
    let second = fixture.expect(&mut reading, "2").await?;
    ensure_eq!(fixture.owed_beside("mail", 2).await?, Some(3), "pending while two are held");
    fixture.ack(first).await?;
    fixture.flush(&mail).await?;
    let third = fixture.expect(&mut reading, "3").await?;
    ensure_eq!(fixture.owed_beside("mail", 2).await?, Some(2), "pending after one");
    ensure_eq!(fixture.owed("crm").await?, Some(3), "pending to another");
    fixture.ack(second).await?;
    fixture.ack(third).await?;
    fixture.flush(&mail).await?;
    ensure_eq!(fixture.owed_beside("mail", 0).await?, Some(0), "pending when all is settled");
    Ok(())
}

impl Fixture {
    async fn read(&self, stream: StreamName, position: Position) -> Attempt<Option<Stored>> {
        let administration = self.administration().await?;
        let reading = administration.read(stream, position);
        self.within("read", reading).await
    }

    async fn stored_message(
        &self,
        stream: StreamName,
        position: Position,
    ) -> Result<Stored, Failure> {
        let stored = self.read(stream, position).await??;
        stored.ok_or_else(|| Failure::new("it is not there"))
    }
}

async fn read_finds_a_sequence(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    let sent = delicate("mesh.events.shop.sold");
    for message in &sent {
        fixture.append_event(message.clone()).await?;
    }
    for (sequence, message) in (1..).zip(&sent) {
        let position = Position::Sequence(sequence);
        let stored = fixture.stored_message(StreamName::Events, position).await?;
        ensure_eq!(stored.sequence, sequence, "sequence");
        same(&stored.message, message)?;
    }
    Ok(())
}

async fn a_sequence_cannot_be_read(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    fixture.append_event(sold("1")).await?;
    let result = fixture.read(StreamName::Events, Position::Sequence(1)).await?;
    unsupported(result, Capability::Sequences)
}

async fn read_finds_the_last_of_a_subject(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    for message in [sold("1"), sold("2"), shop_event("closed", "3")] {
        fixture.append_event(message).await?;
    }
    for (name, sequence, body) in [("sold", 2, "2"), ("closed", 3, "3")] {
        let position = Position::LastOf(event("shop", name));
        let stored = fixture.stored_message(StreamName::Events, position).await?;
        ensure_eq!(stored.sequence, sequence, "sequence");
        ensure_eq!(text(&stored.message), body, "the last");
    }
    Ok(())
}

async fn read_of_nothing_is_none(context: &Context<'_>) -> CaseResult {
    let fixture = context.durable().await?;
    fixture.append_event(sold("1")).await?;
    let absent = [
        (StreamName::Events, Position::Sequence(2)),
        (StreamName::Events, Position::LastOf(event("shop", "left"))),
        (StreamName::Builds, Position::Sequence(1)),
    ];
    for (stream, position) in absent {
        let found = fixture.read(stream, position.clone()).await??;
        ensure!(found.is_none(), "{stream} has {position:?}");
    }
    fixture.report("1").await?;
    let (controller, mut reading) = fixture.controllers(StreamName::Control).await?;
    let delivery = fixture.expect(&mut reading, "1").await?;
    fixture.ack(delivery).await?;
    fixture.flush(&controller).await?;
    let gone = fixture.read(StreamName::Control, Position::Sequence(1));
    ensure!(gone.await??.is_none(), "settled work is still there");
    Ok(())
}
