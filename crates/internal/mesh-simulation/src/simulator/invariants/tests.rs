//! Edge cases of the invariants. `crate::simulator::tests` shows that each one detects a real defect.

use mesh_core::dead_letter::{DeadLetter, DeadLetterReason};
use mesh_core::port::{AppendAck, Operation, Reason, TransportError};
use mesh_testkit::fixtures::{consumer, host, module};

use super::*;
use crate::trace::TraceKind::{RequestReceived, RequestSent};

const HOUR: u64 = 3600;
const REPLY: RequestOutcome = RequestOutcome::Reply(None);

struct Checker<I> {
    mesh: Composition,
    invariant: I,
    actor: Principal,
}

impl<I: Invariant + Default> Checker<I> {
    fn new(actor: Principal) -> Self {
        Self { mesh: crate::simulator::tests::mesh(), invariant: I::default(), actor }
    }

    /// Feeds events at the given second and returns the indices of those that violate the invariant.
    fn feed<const N: usize>(&mut self, second: u64, kinds: [TraceKind; N]) -> Vec<usize> {
        let [module, name, id] = ["shop", "sold", "1"];
        let module = module.parse().unwrap();
        let name = name.parse().unwrap();
        let key = Some(EventKey { module, name, id: id.parse().unwrap() });
        let results = kinds.map(|kind| {
            let event = TraceEvent::new(Duration::from_secs(second), &self.actor, kind);
            self.invariant.observe(&self.mesh, &TraceEvent { key: key.clone(), ..event })
        });
        (0..N).filter(|index| results[*index].is_err()).collect()
    }

    fn finish(&mut self) -> usize {
        self.invariant.finish(&[]).len()
    }
}

fn sent(id: u64) -> TraceKind {
    RequestSent { id }
}

fn received(id: u64) -> TraceKind {
    RequestReceived { id: Some(id) }
}

fn completed(id: u64) -> TraceKind {
    TraceKind::RequestCompleted { id, outcome: REPLY }
}

fn duplicated(point: InjectionPoint) -> TraceKind {
    TraceKind::Fault(Fault::Duplicate { copies: 1 }, point)
}

#[test]
fn injected_duplicate_allows_one_extra_copy_for_same_caller() {
    let mut requests = Checker::<RequestsCompleteOnce>::new(module("n1", "shop"));
    let duplicate = || duplicated(InjectionPoint::Request);
    requests.feed(0, [sent(1), sent(2), duplicate(), completed(1), sent(3)]);
    assert_eq!(requests.feed(1, [1, 2, 3, 3, 1, 2].map(received)), [3, 5]);
    requests.actor = host("n1");
    assert_eq!(requests.feed(2, [duplicate(), received(3)]), [1]);
}

#[test]
fn open_request_never_expires() {
    let mut requests = Checker::<RequestsCompleteOnce>::new(module("n1", "shop"));
    requests.feed(0, [sent(1)]);
    assert_eq!(requests.feed(9 * HOUR, [sent(2), received(1), received(1), completed(1)]), [2]);
    assert_eq!(requests.finish(), 1);
}

#[test]
fn request_history_is_bounded() {
    let mut requests = Checker::<RequestsCompleteOnce>::new(module("n1", "shop"));
    for id in 0..1_000 {
        let duplicate = duplicated(InjectionPoint::Request);
        requests.feed(id * 60, [sent(id), duplicate, received(id), completed(id)]);
    }
    let requests = requests.invariant;
    assert_eq!([requests.tracker.requests.len(), requests.duplicates.len()], [60, 60]);
}

fn with_confirmed_event() -> Checker<NoLoss> {
    let mut checker = Checker::new(module("n1", "mail"));
    let appended = AppendAck { stream: StreamName::Events, sequence: Some(1), duplicate: false };
    checker.feed(0, [TraceKind::Appending, TraceKind::Appended(appended)]);
    checker
}

#[test]
fn timed_out_ack_is_not_reported_as_loss() {
    for (kind, violations) in [(ErrorKind::TimedOut, 0), (ErrorKind::Disconnected, 1)] {
        let mut checker = with_confirmed_event();
        let error = Some(TransportError::new(kind, Operation::Settle));
        checker.feed(1, [TraceKind::Settled { ack_kind: AckKind::Ack, error }]);
        assert_eq!(checker.finish(), violations, "{kind}");
    }
}

#[test]
fn event_terminated_twice_needs_one_dead_letter() {
    let mut checker = with_confirmed_event();
    let ack_kind = AckKind::Terminate(Reason::new("rejected"));
    let terminated = TraceKind::Settled { ack_kind, error: None };
    checker.feed(1, [terminated.clone()]);
    assert_eq!(checker.finish(), 1);
    let letter = DeadLetter {
        consumer: consumer(StreamName::Events, "n1_mail"),
        reason: DeadLetterReason::Rejected,
        subject: None,
        sequence: None,
        deliveries: None,
        error: None,
        time: mesh_core::time::Timestamp::from_millis(0),
    };
    checker.feed(2, [TraceKind::DeadLettered(Box::new(letter)), terminated]);
    assert_eq!(checker.finish(), 0);
}
