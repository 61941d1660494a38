//! Cases for the administration port.

use std::collections::BTreeMap;

use futures_util::FutureExt as _;
use mesh_core::port::{Capability, Drift, ErrorKind, Position, Resource, StoredMessage};
use mesh_core::topology::{DeliverFrom, StreamName, Topology};
use mesh_testkit::fixtures::{consumer, consumer_spec, event, filter, message, with_stream};

use super::consume::with_prefetch;
use super::publish::edge_case_messages;
use super::support::{
    consume_options, drifted_topology, event_consumer, shop_event, sold, topology,
    with_mail_consumer,
};
use crate::adapter::context::{
    Case, CaseResult, Context, Failure, Fixture, TimedResult, case, ensure, ensure_eq,
    ensure_error, ensure_same_message, ensure_unsupported, payload_text,
};

const CONTROL: Resource = Resource::Stream(StreamName::Control);

pub(super) const CASES: &[Case] = &[
    case!(assert_creates_missing_resources),
    case!(assert_is_idempotent),
    case!(assert_reports_drift),
    case!(compare_changes_nothing),
    case!(assert_keeps_unmanaged_consumers),
    case!(assert_creates_consumer_after_sequence, Sequences),
    case!(reconcile_updates_only_selected_drift, Reconcile, else selected_drift_is_reported_without_reconcile),
    case!(reconcile_skips_stale_drift, Reconcile),
    case!(retire_removes_consumer),
    case!(retire_returns_false_if_absent),
    case!(list_returns_all_resources, Reconcile, else list_is_unsupported),
    case!(inspect_reports_creation_time_and_first_sequence, Sequences),
    case!(inspect_reports_active_subscriber),
    case!(inspect_counts_stored_messages),
    case!(inspect_counts_consumer_backlog),
    case!(log_is_offered, Sequences, else log_is_absent),
    case!(settings_are_those_on_the_broker, Sequences),
    case!(read_finds_message_by_sequence, Sequences),
    case!(read_finds_last_message_by_subject, Sequences),
    case!(read_finds_next_message, Sequences),
    case!(read_returns_none_if_absent, Sequences),
    case!(pause_withholds_messages_until_resumed, Sequences),
    case!(delete_removes_one_message, Sequences),
    case!(purge_removes_messages_through_sequence, Sequences),
    case!(subjects_counts_stored_messages, Sequences),
    case!(ack_floor_stays_below_unsettled_messages, Sequences),
    case!(evict_settles_message_for_one_consumer, Sequences),
];

async fn assert_creates_missing_resources(context: &Context<'_>) -> CaseResult {
    let full_topology = topology(context.time_unit() * 100);
    let partial_topology = full_topology.clone().without_stream(StreamName::Builds);
    let fixture = context.start_admin_with(partial_topology).await?;
    let builds = fixture.message_count(StreamName::Builds).await?;
    ensure_eq!(builds, None, "the absent stream");
    let full_topology = full_topology.with_consumer(consumer_spec(
        event_consumer("log"),
        &["mesh.events.shop.>"],
        context.time_unit() * 100,
    ));
    fixture.assert_topology(&full_topology).await?;
    let request = message("mesh.build.request", "1");
    let controller = fixture.controller().await?;
    fixture.append(&controller, request).await?;
    let consumer_ref = consumer(StreamName::Builds, "builder");
    let mut deliveries = fixture.consume(&controller, &consumer_ref).await?;
    let delivery = fixture.expect(&mut deliveries, "1").await?;
    fixture.ack(delivery).await?;
    fixture.append_all(&["2"]).await?;
    let (_log, mut deliveries) =
        fixture.reader_with("log", consume_options(&full_topology, "log")).await?;
    fixture.expect_all(&mut deliveries, &["2"]).await
}

async fn assert_is_idempotent(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_admin().await?;
    let topology = topology(context.time_unit() * 100);
    fixture.converge(&topology).await?;
    fixture.seed_acked_and_pending().await?;
    ensure_eq!(fixture.assert_topology(&topology).await?, [], "drift");
    fixture.ensure_seeded_state(&topology).await
}

/// Checks that only the CONTROL stream and the consumer of `mail` drifted, and that they still differ.
fn ensure_both_drifted(drift: &[Drift]) -> CaseResult {
    let mut resources: Vec<_> = drift.iter().map(|drift| drift.resource.clone()).collect();
    resources.sort_unstable();
    ensure_eq!(
        resources,
        [CONTROL, Resource::Consumer(event_consumer("mail"))],
        "drifted resources"
    );
    for drift in drift {
        ensure!(
            drift.expected != drift.found,
            "the drift entry describes no difference: {drift:?}"
        );
        ensure!(!drift.reconciled, "the drift was reconciled: {drift:?}");
    }
    Ok(())
}

async fn assert_reports_drift(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_admin().await?;
    for _round in 0..2 {
        let drift = fixture.assert_topology(&drifted_topology(context)).await?;
        ensure_both_drifted(&drift)?;
    }
    Ok(())
}

async fn compare_changes_nothing(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_admin().await?;
    let ack_wait = context.time_unit() * 100;
    let log = consumer_spec(event_consumer("log"), &["mesh.events.shop.>"], ack_wait);
    let topology = drifted_topology(context).with_consumer(log);
    for _round in 0..2 {
        let drift = fixture.with_timeout("compare", fixture.admin().compare(&topology)).await??;
        ensure_both_drifted(&drift)?;
    }
    ensure_eq!(fixture.pending_count("log").await?, None, "pending count of the missing consumer");
    Ok(())
}

async fn assert_keeps_unmanaged_consumers(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_admin().await?;
    fixture.seed_acked_and_pending().await?;
    let drift = fixture.converge(&Topology::new()).await?;
    let mail = Resource::Consumer(event_consumer("mail"));
    let reported = drift.iter().any(|drift| drift.resource == mail);
    ensure!(!reported, "an unmanaged consumer was reported as drift: {drift:?}");
    fixture.ensure_seeded_state(&topology(context.time_unit() * 100)).await
}

/// Returns the standard topology with a further consumer, `log`, that starts at `deliver_from`.
fn with_log_consumer(context: &Context<'_>, deliver_from: DeliverFrom) -> Topology {
    let ack_wait = context.time_unit() * 100;
    let mut log = consumer_spec(event_consumer("log"), &["mesh.events.shop.>"], ack_wait);
    log.deliver_from = deliver_from;
    topology(ack_wait).with_consumer(log)
}

async fn assert_creates_consumer_after_sequence(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_admin().await?;
    fixture.append_all(&["1", "2", "3"]).await?;
    let [after, new] =
        [DeliverFrom::After(1), DeliverFrom::New].map(|start| with_log_consumer(context, start));
    for (first, second, pending) in [(&new, &after, 0), (&after, &new, 2)] {
        fixture.retire("log").await?;
        for topology in [first, second] {
            let drift = fixture.assert_topology(topology).await?;
            ensure_eq!(drift, Vec::new(), "drift");
        }
        ensure_eq!(fixture.pending_count("log").await?, Some(pending), "pending");
    }
    let (_log, mut deliveries) = fixture.reader_with("log", consume_options(&new, "log")).await?;
    fixture.expect_all(&mut deliveries, &["2", "3"]).await
}

/// Splits drift entries into those of the CONTROL stream and all others.
fn partition_control(found: &[Drift]) -> (Vec<Drift>, Vec<Drift>) {
    found.iter().cloned().partition(|drift| drift.resource == CONTROL)
}

async fn reconcile_updates_only_selected_drift(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_admin().await?;
    fixture.seed_acked_and_pending().await?;
    let found = fixture.assert_topology(&drifted_topology(context)).await?;
    let (control, others) = partition_control(&found);
    let drift = fixture.reconcile(&drifted_topology(context), &control).await?;
    let (reconciled, remaining) = partition_control(&drift);
    ensure!(
        reconciled.iter().all(|drift| drift.reconciled),
        "the selected drift was not reconciled: {reconciled:?}"
    );
    ensure_eq!(remaining, others, "unselected drift");
    let remaining = fixture.assert_topology(&drifted_topology(context)).await?;
    ensure_eq!(remaining, others, "remaining drift");
    let drift = fixture.reconcile(&drifted_topology(context), &[]).await?;
    ensure_eq!(drift, others, "remaining drift after an empty selection");
    // Missing resources are not created.
    let builds = consumer(StreamName::Builds, "builder");
    let retiring = fixture.admin().retire(&builds);
    ensure!(fixture.with_timeout("retire", retiring).await??, "the consumer did not exist");
    fixture.reconcile(&drifted_topology(context), &others).await?;
    let inspecting = fixture.admin().inspect_consumer(&builds);
    let recreated = fixture.with_timeout("inspect", inspecting).await??;
    ensure_eq!(recreated, None, "the deleted consumer");
    fixture.ensure_seeded_state(&drifted_topology(context)).await
}

async fn selected_drift_is_reported_without_reconcile(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_admin().await?;
    fixture.seed_acked_and_pending().await?;
    let found = fixture.assert_topology(&drifted_topology(context)).await?;
    let drift = fixture.reconcile(&drifted_topology(context), &found).await?;
    ensure_both_drifted(&drift)?;
    fixture.ensure_seeded_state(&topology(context.time_unit() * 100)).await
}

async fn reconcile_skips_stale_drift(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_admin().await?;
    let found = fixture.assert_topology(&drifted_topology(context)).await?;
    let other = with_stream(topology(context.time_unit() * 100), StreamName::Control, |control| {
        control.max_bytes /= 4;
    });
    fixture.converge(&other).await?;
    let drift = fixture.reconcile(&drifted_topology(context), &found).await?;
    let (control, others) = partition_control(&drift);
    ensure!(
        control.iter().all(|drift| !drift.reconciled),
        "drift that changed after selection was reconciled: {control:?}"
    );
    ensure_eq!(control.len(), 1, "drift entries of the stream");
    ensure!(
        others.iter().all(|drift| drift.reconciled),
        "the selected drift was not reconciled: {others:?}"
    );
    let remaining = fixture.assert_topology(&drifted_topology(context)).await?;
    ensure_eq!(remaining, control, "remaining drift");
    Ok(())
}

async fn retire_removes_consumer(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_admin().await?;
    fixture.append_all(&["1"]).await?;
    ensure!(fixture.retire("mail").await?, "the consumer did not exist");
    ensure_eq!(fixture.pending_count("mail").await?, None, "pending count of the retired consumer");
    fixture.wait_until_counted("crm", 1).await?;
    ensure_eq!(fixture.pending_count("crm").await?, Some(1), "pending count of the other consumer");
    let (_crm, mut deliveries) = fixture.reader("crm").await?;
    fixture.expect_all(&mut deliveries, &["1"]).await
}

async fn retire_returns_false_if_absent(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_admin().await?;
    ensure!(!fixture.retire("log").await?, "retire returned true for an unknown consumer");
    ensure!(fixture.retire("mail").await?, "the consumer did not exist");
    ensure!(!fixture.retire("mail").await?, "retire returned true for a retired consumer");
    Ok(())
}

async fn list_returns_all_resources(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_admin().await?;
    let topology = topology(context.time_unit() * 100);
    let streams = topology.streams().iter().map(|spec| Resource::Stream(spec.name));
    let consumers =
        topology.consumers().iter().map(|spec| Resource::Consumer(spec.reference.clone()));
    let mut expected: Vec<_> = streams.chain(consumers).collect();
    expected.sort_unstable();
    for retired in ["mail", "crm"] {
        let listing = fixture.admin().list();
        let mut resources = fixture.with_timeout("list", listing).await??;
        resources.sort_unstable();
        ensure_eq!(resources, expected, "the listed resources");
        ensure!(fixture.retire(retired).await?, "the consumer did not exist");
        expected.retain(|resource| *resource != Resource::Consumer(event_consumer(retired)));
    }
    Ok(())
}

async fn list_is_unsupported(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_admin().await?;
    let listing = fixture.admin().list();
    ensure_unsupported(fixture.with_timeout("list", listing).await?, Capability::Reconcile)
}

async fn inspect_reports_creation_time_and_first_sequence(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_admin().await?;
    let inspect = async || {
        let inspecting = fixture.admin().inspect(StreamName::Events);
        let state = fixture.with_timeout("inspect", inspecting).await??;
        let state = state.ok_or_else(|| Failure::new("stream not found"))?;
        Ok::<_, Failure>((state.first_sequence, state.last_sequence, state.created))
    };
    let (first, last, created) = inspect().await?;
    ensure!(created.is_some(), "no creation time");
    ensure_eq!((first, last), (Some(1), Some(0)), "first and last sequence of an empty stream");
    fixture.append_all(&["1", "2"]).await?;
    fixture.converge(&drifted_topology(context)).await?;
    ensure_eq!(inspect().await?, (Some(1), Some(2), created), "first, last, created");
    Ok(())
}

async fn inspect_reports_active_subscriber(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_admin().await?;
    fixture.wait_for_reader("mail", false).await?;
    let (mail, deliveries) = fixture.reader("mail").await?;
    fixture.wait_for_reader("mail", true).await?;
    fixture.wait_for_reader("crm", false).await?;
    drop(deliveries);
    fixture.close(&mail).await?;
    fixture.wait_for_reader("mail", false).await
}

async fn inspect_counts_stored_messages(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_admin().await?;
    fixture.ensure_event_count(0).await?;
    ensure_eq!(fixture.message_count(StreamName::Control).await?, Some(0), "stored");
    fixture.append_all(&["1", "2", "3"]).await?;
    fixture.append_report("1").await?;
    fixture.append_report("2").await?;
    fixture.ensure_event_count(3).await?;
    ensure_eq!(fixture.message_count(StreamName::Control).await?, Some(2), "stored");
    ensure_eq!(fixture.message_count(StreamName::Builds).await?, Some(0), "stored");
    Ok(())
}

async fn inspect_counts_consumer_backlog(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_admin().await?;
    ensure_eq!(fixture.pending_count("log").await?, None, "pending count of an unknown consumer");
    fixture.append_all(&["1", "2", "3"]).await?;
    fixture.wait_until_counted("mail", 3).await?;
    fixture.wait_until_counted("crm", 3).await?;
    ensure_eq!(fixture.pending_count("mail").await?, Some(3), "pending");
    let (mail, mut deliveries) = fixture.reader_with("mail", with_prefetch(2)).await?;
    let first = fixture.expect(&mut deliveries, "1").await?;
    let second = fixture.expect(&mut deliveries, "2").await?;
    ensure_eq!(
        fixture.pending_count_with_in_flight("mail", 2).await?,
        Some(3),
        "pending count with two deliveries in flight"
    );
    fixture.ack(first).await?;
    fixture.flush(&mail).await?;
    let third = fixture.expect(&mut deliveries, "3").await?;
    ensure_eq!(
        fixture.pending_count_with_in_flight("mail", 2).await?,
        Some(2),
        "pending count after one ack"
    );
    ensure_eq!(fixture.pending_count("crm").await?, Some(3), "pending count of the other consumer");
    fixture.ack(second).await?;
    fixture.ack(third).await?;
    fixture.flush(&mail).await?;
    ensure_eq!(
        fixture.pending_count_with_in_flight("mail", 0).await?,
        Some(0),
        "pending count after all acks"
    );
    Ok(())
}

impl Fixture {
    async fn read(
        &self,
        stream: StreamName,
        position: Position,
    ) -> TimedResult<Option<StoredMessage>> {
        let controller = self.controller().await?;
        let lookup = controller.require_log()?.read(stream, position);
        self.with_timeout("read", lookup).await
    }

    async fn stored_message(
        &self,
        stream: StreamName,
        position: Position,
    ) -> Result<StoredMessage, Failure> {
        let stored = self.read(stream, position).await??;
        stored.ok_or_else(|| Failure::new("message not found"))
    }

    /// Returns the sequence numbers that successive reads of the next message find.
    async fn sequences(&self, stream: StreamName, only: Option<&str>) -> Result<Vec<u64>, Failure> {
        let mut found = Vec::new();
        let mut from = 1;
        loop {
            let next = self.log()?.read(stream, Position::Next { from, filter: only.map(filter) });
            let Some(stored) = self.with_timeout("read", next).await?? else { return Ok(found) };
            ensure!(stored.sequence >= from, "read {} from {from}", stored.sequence);
            found.push(stored.sequence);
            from = stored.sequence + 1;
        }
    }

    /// Appends `shop.sold` as 1, 3 and 4, and `shop.closed` as 2.
    async fn append_two_subjects(&self) -> CaseResult {
        for name in ["sold", "closed", "sold", "sold"] {
            self.append_event(shop_event(name, name)).await?;
        }
        Ok(())
    }

    async fn purge_sold(&self, through: u64) -> TimedResult<u64> {
        let subject = event("shop", "sold");
        self.with_timeout("purge", self.log()?.purge(StreamName::Events, Some(&subject), through))
            .await
    }

    async fn delete_event(&self, sequence: u64) -> TimedResult<bool> {
        self.with_timeout("delete", self.log()?.delete(StreamName::Events, sequence)).await
    }

    async fn set_paused(&self, module: &str, paused: bool) -> TimedResult<()> {
        self.with_timeout("pause", self.log()?.set_paused(&event_consumer(module), paused)).await
    }

    async fn ack_floor(&self, module: &str) -> Result<u64, Failure> {
        let floors = self.log()?.ack_floors(StreamName::Events);
        let floors = self.with_timeout("ack floors", floors).await??;
        let consumer = Resource::Consumer(event_consumer(module));
        let floor = floors.into_iter().find(|floor| floor.consumer == consumer);
        let floor = floor.ok_or_else(|| Failure::new(format!("{consumer} has no ack floor")))?;
        ensure_eq!(floor.filters, [filter("mesh.events.shop.>")], "filters");
        Ok(floor.sequence)
    }
}

async fn log_is_offered(context: &Context<'_>) -> CaseResult {
    let controller = context.start_durable().await?.controller().await?;
    ensure!(controller.log().is_some(), "the controller has no `LogAdministration`");
    Ok(())
}

async fn log_is_absent(context: &Context<'_>) -> CaseResult {
    let controller = context.start_durable().await?.controller().await?;
    ensure_unsupported(controller.require_log().map(drop), Capability::Sequences)
}

async fn settings_are_those_on_the_broker(context: &Context<'_>) -> CaseResult {
    let ack_wait = context.time_unit() * 100;
    let topology = with_mail_consumer(topology(ack_wait), |mail| mail.config.max_ack_pending = 7);
    let fixture = context.start_admin_with(topology.without_stream(StreamName::Builds)).await?;
    let log = fixture.log()?;
    let builds = fixture.with_timeout("settings", log.settings(StreamName::Builds)).await??;
    ensure_eq!(builds, None, "the settings of a missing stream");
    let nodes = fixture.with_timeout("settings", log.settings(StreamName::Nodes)).await??;
    let expected = Topology::new().stream(StreamName::Nodes).map(|spec| spec.subjects.clone());
    ensure_eq!(nodes.map(|settings| settings.subjects), expected, "subjects");
    let mail = fixture.with_timeout("ack floor", log.ack_floor(&event_consumer("mail"))).await??;
    ensure_eq!(mail.and_then(|floor| floor.max_ack_pending), Some(7), "max_ack_pending");
    Ok(())
}

async fn read_finds_message_by_sequence(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    let sent = edge_case_messages("mesh.events.shop.sold");
    for message in &sent {
        fixture.append_event(message.clone()).await?;
    }
    for (sequence, message) in (1..).zip(&sent) {
        let position = Position::Sequence(sequence);
        let stored = fixture.stored_message(StreamName::Events, position).await?;
        ensure_eq!(stored.sequence, sequence, "sequence");
        ensure_same_message(&stored.message, message)?;
    }
    Ok(())
}

async fn read_finds_last_message_by_subject(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    for message in [sold("1"), sold("2"), shop_event("closed", "3")] {
        fixture.append_event(message).await?;
    }
    for (name, sequence, body) in [("sold", 2, "2"), ("closed", 3, "3")] {
        let position = Position::LastBySubject(event("shop", name));
        let stored = fixture.stored_message(StreamName::Events, position).await?;
        ensure_eq!(stored.sequence, sequence, "sequence");
        ensure_eq!(payload_text(&stored.message), body, "the last message");
    }
    Ok(())
}

async fn read_returns_none_if_absent(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_durable().await?;
    fixture.append_event(sold("1")).await?;
    let absent = [
        (StreamName::Events, Position::Sequence(2)),
        (StreamName::Events, Position::LastBySubject(event("shop", "left"))),
        (StreamName::Builds, Position::Sequence(1)),
    ];
    for (stream, position) in absent {
        let found = fixture.read(stream, position.clone()).await??;
        ensure!(found.is_none(), "{stream} has {position:?}");
    }
    fixture.append_report("1").await?;
    let (controller, mut deliveries) = fixture.controller_reader(StreamName::Control).await?;
    let delivery = fixture.expect(&mut deliveries, "1").await?;
    fixture.ack(delivery).await?;
    fixture.flush(&controller).await?;
    let lookup = fixture.read(StreamName::Control, Position::Sequence(1));
    ensure!(lookup.await??.is_none(), "an acknowledged work queue message is still stored");
    Ok(())
}

async fn read_finds_next_message(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_admin().await?;
    fixture.append_two_subjects().await?;
    fixture.purge_sold(1).await??;
    ensure_eq!(fixture.sequences(StreamName::Events, None).await?, [2, 3, 4], "all messages");
    let sold = fixture.sequences(StreamName::Events, Some("mesh.events.*.sold")).await?;
    ensure_eq!(sold, [3, 4], "matching messages");
    Ok(())
}

async fn pause_withholds_messages_until_resumed(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_admin().await?;
    ensure_error(fixture.set_paused("absent", true).await?, ErrorKind::NotFound, "pause")?;
    fixture.set_paused("mail", true).await??;
    let topology = topology(context.time_unit() * 100);
    ensure_eq!(fixture.assert_topology(&topology).await?, [], "drift");
    let (_mail, mut deliveries) = fixture.reader("mail").await?;
    fixture.append_all(&["1", "2"]).await?;
    let early = fixture.receive(&mut deliveries).now_or_never();
    ensure!(early.is_none(), "a paused consumer delivered a message");
    let state = fixture.consumer_state("mail").await?.map(|state| (state.paused, state.pending));
    ensure_eq!(state, Some((true, 2)), "paused flag and undelivered messages");
    fixture.set_paused("mail", false).await??;
    let paused = fixture.consumer_state("mail").await?.map(|state| state.paused);
    ensure_eq!(paused, Some(false), "paused flag after resuming");
    fixture.expect_all(&mut deliveries, &["1", "2"]).await
}

async fn delete_removes_one_message(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_admin().await?;
    fixture.append_all(&["1", "2", "3"]).await?;
    for (sequence, existed) in [(2, true), (2, false), (9, false)] {
        ensure_eq!(fixture.delete_event(sequence).await??, existed, format!("delete {sequence}"));
    }
    ensure_eq!(fixture.sequences(StreamName::Events, None).await?, [1, 3], "remaining");
    Ok(())
}

async fn purge_removes_messages_through_sequence(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_admin().await?;
    fixture.append_two_subjects().await?;
    for (through, purged) in [(0, 0), (3, 2), (3, 0)] {
        ensure_eq!(
            fixture.purge_sold(through).await??,
            purged,
            format!("purged through {through}")
        );
    }
    ensure_eq!(fixture.sequences(StreamName::Events, None).await?, [2, 4], "remaining");
    let purge = fixture.log()?.purge(StreamName::Events, None, 3);
    ensure_eq!(fixture.with_timeout("purge", purge).await??, 1, "purged on all subjects");
    ensure_eq!(fixture.sequences(StreamName::Events, None).await?, [4], "remaining");
    Ok(())
}

async fn subjects_counts_stored_messages(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_admin().await?;
    let log = fixture.log()?;
    let subjects = || fixture.with_timeout("subjects", log.subjects(StreamName::Events));
    ensure_eq!(subjects().await??, BTreeMap::new(), "subjects of an empty stream");
    fixture.append_two_subjects().await?;
    let expected = BTreeMap::from([(event("shop", "sold"), 3), (event("shop", "closed"), 1)]);
    ensure_eq!(subjects().await??, expected, "subjects");
    Ok(())
}

async fn ack_floor_stays_below_unsettled_messages(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_admin().await?;
    fixture.append_all(&["1", "2", "3"]).await?;
    let (mail, mut deliveries) = fixture.reader("mail").await?;
    let first = fixture.expect(&mut deliveries, "1").await?;
    let second = fixture.expect(&mut deliveries, "2").await?;
    let third = fixture.expect(&mut deliveries, "3").await?;
    for (delivery, floor) in [(first, 1), (third, 1), (second, 3)] {
        fixture.ack(delivery).await?;
        fixture.flush(&mail).await?;
        ensure_eq!(fixture.ack_floor("mail").await?, floor, "ack floor");
    }
    ensure_eq!(fixture.ack_floor("crm").await?, 0, "ack floor of the other consumer");
    for (start, floor) in [(DeliverFrom::New, 3), (DeliverFrom::After(2), 2)] {
        fixture.assert_topology(&with_log_consumer(context, start)).await?;
        ensure_eq!(fixture.ack_floor("log").await?, floor, format!("ack floor from {start:?}"));
        fixture.retire("log").await?;
    }
    Ok(())
}

async fn evict_settles_message_for_one_consumer(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_admin().await?;
    fixture.append_all(&["1", "2", "3"]).await?;
    let (mail, mut deliveries) = fixture.reader("mail").await?;
    let first = fixture.expect(&mut deliveries, "1").await?;
    let second = fixture.expect(&mut deliveries, "2").await?;
    let _third = fixture.expect(&mut deliveries, "3").await?;
    fixture.ack(second).await?;
    fixture.flush(&mail).await?;
    let consumer = event_consumer("mail");
    let floor = fixture.with_timeout("evict", fixture.log()?.evict(&consumer, 1)).await??;
    ensure_eq!(floor, 2, "ack floor after the eviction");
    fixture.ack(first).await?;
    fixture.flush(&mail).await?;
    ensure_eq!(fixture.ack_floor("mail").await?, 2, "ack floor after a late ack");
    ensure_eq!(fixture.ack_floor("crm").await?, 0, "ack floor of the other consumer");
    ensure_eq!(fixture.sequences(StreamName::Events, None).await?, [1, 2, 3], "remaining");
    Ok(())
}
