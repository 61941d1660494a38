use std::sync::Arc;
use std::time::Duration;

use mesh_core::permissions::Permissions;
use mesh_core::port::{AppendOptions, ConsumeOptions, ErrorKind, Limits, Position, Reason};
use mesh_core::topology::{ConsumerRef, ConsumerSpec, StreamName, Topology};
use mesh_testkit::fixtures::{self, consumer_spec, header, message};
use mesh_transport_mem::InMemoryDurableBroker;
use mesh_transport_util::SystemClock;

use super::*;

const PLACED: &str = "mesh.events.shop.placed";

fn consumer(name: &str) -> ConsumerRef {
    fixtures::consumer(StreamName::Events, name)
}

fn with_consumer(topology: Topology, name: &str) -> Topology {
    let filters = [PLACED, &format!("mesh.replay.{name}.>")];
    let spec = consumer_spec(consumer(name), &filters, Duration::from_secs(30));
    // The mark has an effect only on AMQP.
    topology.with_consumer(ConsumerSpec { legacy: true, ..spec })
}

fn letter(name: &str, subject: &str, millis: i64) -> DeadLetter {
    DeadLetter {
        subject: Some(fixtures::subject(subject)),
        consumer: consumer(name),
        sequence: Some(1),
        deliveries: None,
        reason: DeadLetterReason::MaxAttempts,
        error: None,
        time: Timestamp::from_millis(millis),
    }
}

fn with_event(letter: &DeadLetter) -> Message {
    let (name, value) = header("x-event-id", "e-1");
    letter.to_message(Some(&message(PLACED, "7").with_header(name, value)), &Limits::default())
}

/// Starts a broker with these dead letters, followed by an unreadable one.
async fn start(topology: &Topology, letters: impl IntoIterator<Item = Message>) -> Connection {
    let broker = InMemoryDurableBroker::builder(Arc::new(SystemClock::new())).build();
    let controller = broker.connect(fixtures::controller(), Permissions::allow_all()).unwrap();
    controller.administration().unwrap().assert(topology).await.unwrap();
    for letter in letters.into_iter().chain([message("mesh.events.dead", "?")]) {
        controller.streams().unwrap().append(letter, AppendOptions::default()).await.unwrap();
    }
    controller
}

async fn ids(controller: &Connection, selection: &Selection) -> String {
    let mut ids = String::new();
    list(controller, selection, |entry| ids += &entry.id).await.unwrap();
    ids
}

#[tokio::test]
async fn selection_limits_listing_and_removal() {
    let crashed = DeadLetter { reason: DeadLetterReason::Crashed, ..letter("n1_mail", PLACED, 30) };
    let letters = [letter("n1_stock", PLACED, 10), letter("n2_stock", PLACED, 20), crashed];
    let controller = start(&Topology::new(), letters.iter().map(with_event)).await;
    let all = Selection::default;
    let time = Some(Timestamp::from_millis(20));
    let by_consumer = |name: &str| Selection { consumer: name.parse().ok(), ..all() };
    for (selection, expected) in [
        (all(), "1234"),
        (Selection { ids: ["2", "4", "9", "x"].map(String::from).into(), ..all() }, "24"),
        (Selection { ids: ["x".to_owned()].into(), ..all() }, ""),
        (by_consumer("n2_stock"), "2"),
        (by_consumer("stock"), "12"),
        (by_consumer("n1"), ""),
        (Selection { reason: Some(DeadLetterReason::Crashed), ..all() }, "3"),
        (Selection { since: time, ..all() }, "23"),
        (Selection { before: time, ..by_consumer("stock") }, "1"),
    ] {
        assert_eq!(ids(&controller, &selection).await, expected, "{selection:?}");
    }
    remove(&controller, &by_consumer("stock"), drop).await.unwrap();
    assert_eq!(ids(&controller, &all()).await, "34");
    remove(&controller, &all(), drop).await.unwrap();
    assert_eq!(ids(&controller, &all()).await, "");
}

fn failed(name: &str, subject: &str, millis: i64, error: &str) -> Message {
    let error = Some(Reason::max_attempts(error));
    with_event(&DeadLetter { error, ..letter(name, subject, millis) })
}

#[tokio::test]
async fn each_group_is_selected_by_its_id() {
    let letters = [
        failed("n1_stock", PLACED, 20, "no order 17"),
        failed("n1_stock", PLACED, 10, "no order 550e8400-e29b-abcd"),
        failed("n1_stock", PLACED, 30, "no order 17: é"),
        failed("n1_stock", "mesh.events.shop.paid", 40, "no order 17"),
        failed("stock", PLACED, 50, "no order 17"),
    ];
    let controller = start(&Topology::new(), letters).await;
    let all = Selection::default;
    let mut groups = Groups::default();
    list(&controller, &all(), |entry| _ = groups.add(&entry)).await.unwrap();
    let mut members = Vec::new();
    for group in groups.largest_first() {
        members.push(ids(&controller, &Selection { group: Some(group.id.clone()), ..all() }).await);
    }
    assert_eq!(members, ["12", "6", "3", "4", "5"]);
    let largest = groups.largest_first()[0];
    assert_eq!((largest.count, largest.error.as_deref()), (2, Some("no order *")));
    assert_eq!([largest.first, largest.last], [10, 20].map(Timestamp::from_millis).map(Some));

    for (selection, expected) in [
        (Selection { event: "shop.paid".parse().ok(), ..all() }, "4"),
        (Selection { event: "shop.>".parse().ok(), ..all() }, "12345"),
        (Selection { error: Some("e29b".into()), ..all() }, "2"),
        (Selection { error: Some("order *: é".into()), ..all() }, "3"),
    ] {
        assert_eq!(ids(&controller, &selection).await, expected, "{selection:?}");
    }
}

#[test]
fn number_of_groups_is_bounded() {
    let mut groups = Groups::default();
    for number in (0..=Groups::MAX).chain([0]) {
        let message = failed(&format!("n{number}_stock"), PLACED, 0, "down");
        groups.add(&Entry { id: String::new(), letter: DeadLetter::parse(&message), message });
    }
    let kept = groups.largest_first();
    assert_eq!((kept.len(), kept[0].count, groups.ungrouped()), (Groups::MAX, 2, 1));
}

#[tokio::test]
async fn replay_keeps_the_dead_letters_that_it_refuses() {
    let stale = consumer_spec(consumer("n1_stale"), &[PLACED], Duration::from_secs(30));
    let on_broker = with_consumer(Topology::new(), "n1_stock").with_consumer(stale);
    let declared = ["n1_absent", "n1_stale"].into_iter().fold(on_broker.clone(), with_consumer);
    let letters = [
        with_event(&letter("n1_stock", PLACED, 0)),
        with_event(&letter("n1_stock", "mesh.events.vault.opened", 0)),
        with_event(&letter("n1_gone", PLACED, 0)),
        with_event(&letter("n1_absent", PLACED, 0)),
        with_event(&letter("n1_stale", PLACED, 0)),
        letter("n1_stock", PLACED, 0).to_message(None, &Limits::default()),
        with_event(&DeadLetter {
            reason: DeadLetterReason::Unverifiable,
            ..letter("n1_stock", PLACED, 0)
        }),
    ];
    let controller = start(&on_broker, letters).await;
    let all = Selection::default();
    let mut results = Vec::new();
    let visit = |_, result: Result<(), Refusal>| {
        results.push(result.map_or_else(|refusal| refusal.to_string(), |()| "replayed".into()));
    };
    replay(&controller, &declared, &all, &[Risk::Repeat], visit).await.unwrap();
    let expected = [
        "replayed",
        "n1.stock does not consume mesh.events.vault.opened; add its handler again, or drop the dead letter",
        "n1.gone is not in this mesh; add it again, or drop the dead letter",
        "the consumer of n1.absent is missing on the broker or has no filter for replays",
        "the consumer of n1.stale is missing on the broker or has no filter for replays",
        "the dead letter does not contain the original event",
        "the event may be forged, because its sender could not be verified",
        "header x-dead-consumer is missing",
    ];
    assert_eq!(results, expected);
    assert_eq!(ids(&controller, &all).await, "2345678");
    let admin = controller.log().unwrap();
    let read = async |sequence| admin.read(StreamName::Events, Position::Sequence(sequence)).await;
    let replayed = read(1).await.unwrap().unwrap().message;
    assert_eq!(replayed.subject().as_str(), "mesh.replay.n1_stock.shop.placed");
    assert_eq!(read(2).await.unwrap(), None);
}

#[tokio::test]
async fn unconfirmed_replay_keeps_the_dead_letter() {
    let full = with_consumer(Topology::new(), "n1_stock").with_events_max_bytes(1);
    let controller = start(&full, [with_event(&letter("n1_stock", PLACED, 0))]).await;
    let result =
        replay(&controller, &full, &Selection::default(), &[Risk::Repeat], |_, _| {}).await;
    assert!(matches!(result, Err(ScanError::Transport(error)) if error.kind() == ErrorKind::Full));
    assert_eq!(ids(&controller, &Selection::default()).await, "12");
}

#[tokio::test]
async fn dead_letter_stored_during_a_scan_is_not_visited() {
    let controller = start(&Topology::new(), []).await;
    let all = Selection::default();
    let mut cursor = Cursor::open(&controller, &all).await.unwrap();
    let late = message("mesh.events.dead", "late");
    controller.streams().unwrap().append(late, AppendOptions::default()).await.unwrap();
    assert_eq!(cursor.next().await.unwrap().unwrap().id, "1");
    assert!(cursor.next().await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn closing_releases_every_message_while_another_client_takes_them() {
    // The cursor returns this many in two windows.
    const COUNT: usize = 2_001;
    let mut spec = consumer_spec(consumer("n1_stock"), &[PLACED], Duration::from_secs(3_600));
    spec.config.max_ack_pending = COUNT;
    let controller = start(&Topology::new().with_consumer(spec), []).await;
    let streams = controller.streams().unwrap();
    for _ in 0..COUNT {
        streams.append(message(PLACED, "7"), AppendOptions::default()).await.unwrap();
    }
    let all = Selection::default();
    let mut cursor = Cursor::backlog(&controller, &all, consumer("n1_stock")).await.unwrap();
    while cursor.next().await.unwrap().is_some() {}

    let mut other = streams.consume(consumer("n1_stock"), ConsumeOptions::default()).await.unwrap();
    let take_all = async {
        for _ in 0..COUNT {
            other.next().await.unwrap().unwrap().ack().await.unwrap();
        }
    };
    let both = async { tokio::join!(cursor.close(), take_all).0 };
    tokio::time::timeout(Duration::from_secs(60), both).await.unwrap().unwrap();
}

#[tokio::test]
async fn pages_are_bounded_and_complete() {
    let event = message(PLACED, &"x".repeat(800_000));
    let large = letter("n1_stock", PLACED, 1).to_message(Some(&event), &Limits::default());
    let controller = start(&Topology::new(), vec![large; 4]).await;
    for (after, with_events, expected, next) in
        [(0, true, "123", Some(3)), (3, true, "45", None), (0, false, "12345", None)]
    {
        let all = Selection::default();
        let page = page(&controller, &all, after, Inspect::Contents, with_events).await.unwrap();
        let ids = String::from_iter(page.entries.into_iter().map(|entry| entry.id));
        assert_eq!((ids.as_str(), page.next), (expected, next));
    }
}

#[tokio::test]
async fn error_can_be_neither_read_nor_guessed_without_the_grant() {
    let failed = DeadLetter { error: Some(Reason::new("secret")), ..letter("n1_stock", PLACED, 1) };
    let controller = start(&Topology::new(), [with_event(&failed)]).await;
    let group = Some(Group::empty(&Entry::new("1".into(), with_event(&failed))).id);
    let by_error = Selection { error: Some("secr".into()), ..Selection::default() };
    let by_group = Selection { group, ..Selection::default() };
    for (grant, matches) in [(Inspect::Contents, 1), (Inspect::Status, 0)] {
        for guess in [&by_error, &by_group] {
            assert_eq!(
                page(&controller, guess, 0, grant, true).await.unwrap().entries.len(),
                matches
            );
        }
        let preview = preview(&controller, grant).await.unwrap();
        let group = preview.groups.iter().find(|it| it.event.is_some()).map(|it| it.id.clone());
        assert_eq!(ids(&controller, &Selection { group, ..Selection::default() }).await, "1");
        let preview = format!("{preview:?}");
        for content in ["secret", r#"body: "7""#] {
            assert_eq!(preview.contains(content), matches > 0, "{preview}");
        }
    }
}

#[tokio::test]
async fn risky_replay_needs_consent_and_a_conflict_is_never_replayed() {
    use Risk::{OutOfOrder, Repeat};

    let topology = with_consumer(Topology::new(), "n1_stock");
    let mut stock = topology.consumer(&consumer("n1_stock")).unwrap().clone();
    stock.config.ordered = true;
    let topology = with_consumer(Topology::new(), "n1_mail").with_consumer(stock);
    let now = mesh_core::port::Clock::now(&SystemClock::new()).as_millis();
    let letters = [("n1_mail", now), ("n1_mail", 0), ("n1_stock", now), ("n1_stock", 0)];
    let letters = letters.map(|(name, time)| letter(name, PLACED, time));
    let conflict = DeadLetter { reason: DeadLetterReason::Conflict, ..letters[0].clone() };
    let controller = start(&topology, letters.iter().chain([&conflict]).map(with_event)).await;

    let risky = |risks: &[Risk]| Err(Refusal::Risky(risks.to_vec()));
    let readable = Selection { since: Some(Timestamp::from_millis(0)), ..Selection::default() };
    for (accepted, expected) in [
        (
            &[][..],
            vec![Ok(()), risky(&[Repeat]), risky(&[OutOfOrder]), risky(&[OutOfOrder, Repeat])],
        ),
        (&[OutOfOrder], vec![risky(&[Repeat]), Ok(()), risky(&[Repeat])]),
        (&[OutOfOrder, Repeat], vec![Ok(()), Ok(())]),
    ] {
        let mut results = Vec::new();
        let visit = |_, result| results.push(result);
        replay(&controller, &topology, &readable, accepted, visit).await.unwrap();
        assert_eq!(results, [expected, vec![Err(Refusal::Conflict)]].concat());
    }
}
