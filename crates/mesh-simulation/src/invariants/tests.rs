use std::time::Duration;

use mesh_control::compose::{Composition, More, Source};
use mesh_core::dead_letter::DeadReason;
use mesh_core::identity::{Instance, Principal};
use mesh_core::name::ConsumerName;
use mesh_core::port::ErrorKind;
use mesh_core::subject::Subject;
use mesh_testkit::faults::{At, Fault};

use super::*;
use crate::{Ended, EventKey, Outcome, Settled};

fn mesh() -> Composition {
    let text = "nodes = [{ name = 'n1' }]\nassignments = [{ module = 'mail', manifest = 'mail.toml', nodes = ['n1'] }]";
    let mail = Source {
        file: "mail.toml",
        text: "name = 'mail'\nversion = '1'\nemits = ['sent']\nconsumes = ['mail.sent']",
    };
    Composition::of(Source { file: "mesh.toml", text }, &[mail], &More::default()).unwrap()
}

/// Shows one thing to an invariant; the answer is how many breaches it tells.
struct Shown<I> {
    mesh: Composition,
    invariant: I,
    breaches: Breaches,
}

impl<I: Invariant + Default> Shown<I> {
    fn new() -> Self {
        Self { mesh: mesh(), invariant: I::default(), breaches: Breaches::default() }
    }

    fn see(&mut self, second: u64, what: &Happening) -> u64 {
        let scene = Scene { at: Duration::from_secs(second), mesh: &self.mesh };
        self.invariant.see(&scene, what, &mut self.breaches);
        std::mem::take(&mut self.breaches.count)
    }

    fn end(&mut self) -> u64 {
        let scene = Scene { at: Duration::MAX, mesh: &self.mesh };
        self.invariant.end(&scene, &Rest::default(), &mut self.breaches);
        std::mem::take(&mut self.breaches.count)
    }
}

const HOUR: u64 = 60 * 60;

fn shop() -> Principal {
    Principal::Module { node: "n1".parse().unwrap(), module: "shop".parse().unwrap() }
}

fn send() -> Subject {
    Subject::new("mesh.tools.mail.send").unwrap()
}

fn asked(call: u64) -> Happening {
    Happening::Asked { call, by: shop(), of: send() }
}

fn served(call: u64) -> Happening {
    Happening::Served { call, by: shop() }
}

fn ended(call: u64) -> Happening {
    Happening::Ended { call, how: Ended::Answered }
}

fn repeated(on: At, of: Principal) -> Happening {
    let what = Fault::Duplicate { copies: 1 };
    Happening::Faulted { rule: 0, what, on, subject: send(), of }
}

#[test]
fn a_repeated_call_excuses_one_copy_of_a_call_that_was_under_way() {
    let mut calls = Shown::<EveryCallEndsOnce>::new();
    for what in [asked(1), asked(2), repeated(At::Request, shop()), ended(1), asked(3)] {
        assert_eq!(calls.see(0, &what), 0, "{what}");
    }
    for (what, breaches) in [(served(1), 0), (served(2), 0), (served(3), 0), (served(3), 1)] {
        assert_eq!(calls.see(1, &what), breaches, "{what}");
    }
    // After its end as well; and no other.
    assert_eq!([calls.see(2, &served(1)), calls.see(3, &served(2))], [0, 1]);
}

#[test]
fn another_callers_repeated_call_excuses_nothing() {
    let mut calls = Shown::<EveryCallEndsOnce>::new();
    let host = Principal::Host { node: "n1".parse().unwrap() };
    let told = [asked(1), repeated(At::Request, host), served(1), served(1)];
    assert_eq!(told.map(|what| calls.see(0, &what)), [0, 0, 0, 1]);
}

#[test]
fn what_excuses_calls_does_not_grow_with_the_run() {
    let mut calls = Shown::<EveryCallEndsOnce>::new();
    let mut most = 0;
    for call in 0..10_000 {
        for what in [asked(call), repeated(At::Request, shop()), served(call), ended(call)] {
            assert_eq!(calls.see(call * 60, &what), 0);
        }
        most = most.max(calls.invariant.remembered());
    }
    assert!(most <= 4 * 62, "{most}");
    assert_eq!((calls.end(), calls.invariant.exercised()), (0, 10_000));
}

#[test]
fn a_call_that_is_long_under_way_is_not_forgotten() {
    let mut calls = Shown::<EveryCallEndsOnce>::new();
    calls.see(0, &asked(1));
    assert_eq!(calls.see(9 * HOUR, &asked(2)), 0);
    assert_eq!([served(1), served(1), ended(1)].map(|what| calls.see(9 * HOUR, &what)), [0, 1, 0]);
    assert_eq!(calls.end(), 1);
}

fn question(question: u64) -> Happening {
    let [from, to] = ["a.example", "b.example"].map(|name| name.parse().unwrap());
    Happening::Question { question, from, to }
}

fn handled(question: u64) -> Happening {
    Happening::Answering { question, realm: "b.example".parse().unwrap() }
}

fn settled(question: u64) -> Happening {
    Happening::Settlement { question, how: Outcome::Answered }
}

fn gateway() -> Principal {
    Principal::Gateway { name: "inside0".parse().unwrap() }
}

#[test]
fn a_crash_before_a_question_does_not_excuse_that_it_comes_twice() {
    let mut questions = Shown::<EveryQuestionEndsOnce>::new();
    assert_eq!(questions.see(0, &Happening::Crashed { by: gateway() }), 0);
    let told = [question(1), handled(1), handled(1)].map(|what| questions.see(1, &what));
    assert_eq!(told, [0, 0, 1]);
    // One after it does, once.
    questions.see(2, &Happening::Crashed { by: gateway() });
    let told = [question(2), handled(2), handled(2)].map(|what| questions.see(3, &what));
    assert_eq!(told, [0, 0, 1]);
    questions.see(4, &question(3));
    questions.see(5, &Happening::Crashed { by: gateway() });
    let told = [handled(3), handled(3), handled(3)].map(|what| questions.see(6, &what));
    assert_eq!(told, [0, 0, 1]);
}

#[test]
fn a_copy_of_an_hour_ago_excuses_nothing_more() {
    let mut questions = Shown::<EveryQuestionEndsOnce>::new();
    questions.see(0, &question(1));
    questions.see(1, &repeated(At::Publish, gateway()));
    assert_eq!([handled(1), handled(1)].map(|what| questions.see(2 + HOUR, &what)), [0, 1]);
    questions.see(3 * HOUR, &repeated(At::Publish, gateway()));
    assert_eq!([handled(1), handled(1)].map(|what| questions.see(3 * HOUR, &what)), [0, 1]);
}

#[test]
fn what_excuses_questions_does_not_grow_with_the_run() {
    let mut questions = Shown::<EveryQuestionEndsOnce>::new();
    let mut most = 0;
    for number in 0..10_000 {
        let crashed = Happening::Crashed { by: gateway() };
        let letter = 1_000_000 + number;
        let copy = repeated(At::Message, gateway());
        for what in
            [question(number), crashed, copy, handled(number), handled(letter), settled(number)]
        {
            assert_eq!(questions.see(number * 60, &what), 0, "{what}");
        }
        most = most.max(questions.invariant.remembered());
    }
    assert!(most <= 6 * 62, "{most}");
    assert_eq!((questions.end(), questions.invariant.exercised()), (0, 10_000));
}

#[test]
fn that_nothing_is_pending_is_tested_by_what_could_be_and_only_in_the_end() {
    let mut pending = Shown::<NothingPending>::new();
    let key = EventKey::new("shop".parse().unwrap(), "1".parse().unwrap());
    pending.see(0, &Happening::Kept { key: key.clone(), again: false });
    pending.see(0, &Happening::Started { by: shop() });
    pending.see(0, &Happening::Said { by: shop(), subject: send() });
    assert_eq!((pending.end(), pending.invariant.exercised()), (0, 0));
    let consumer = ConsumerName::new("n1_mail").unwrap();
    for attempt in 1..3 {
        let (consumer, key) = (consumer.clone(), key.clone());
        pending.see(0, &Happening::Given { consumer, key, attempt });
    }
    pending.see(0, &asked(1));
    pending.see(0, &question(1));
    // Nobody has looked yet.
    assert_eq!(pending.invariant.exercised(), 0);
    assert_eq!((pending.end(), pending.invariant.exercised()), (0, 3));
}

#[test]
fn a_letter_repeated_within_a_realm_is_not_taken_for_one_let_in_twice() {
    let edge = Principal::Gateway { name: "edge0".parse().unwrap() };
    for (of, breaches) in [(gateway(), 0), (edge, 1)] {
        let mut letters = Shown::<EveryQuestionEndsOnce>::new();
        let told = [repeated(At::Message, of), handled(1), handled(1)];
        assert_eq!(told.map(|what| letters.see(0, &what)), [0, 0, breaches]);
    }
}

/// An event that is kept, and who owes it.
fn owed() -> (Shown<NothingKeptIsLost>, ConsumerName, EventKey) {
    let mut kept = Shown::new();
    let by = Instance { node: "n1".parse().unwrap(), module: "mail".parse().unwrap() };
    let (consumer, key) = (by.consumer(), EventKey::new(by.module.clone(), "1".parse().unwrap()));
    kept.see(0, &Happening::Emitting { by, event: "sent".parse().unwrap(), key: key.clone() });
    kept.see(0, &Happening::Kept { key: key.clone(), again: false });
    (kept, consumer, key)
}

#[test]
fn an_acknowledgement_that_nobody_confirmed_is_not_taken_for_lost() {
    for (why, breaches) in [(ErrorKind::TimedOut, 0), (ErrorKind::Disconnected, 1)] {
        let (mut kept, consumer, key) = owed();
        kept.see(1, &Happening::Unsettled { consumer, key, how: Settled::Acked, why });
        assert_eq!(kept.end(), breaches, "{why}");
    }
}

#[test]
fn what_is_given_up_twice_needs_one_dead_letter() {
    let (mut kept, consumer, key) = owed();
    let given_up =
        Happening::Settled { consumer: consumer.clone(), key: key.clone(), how: Settled::GivenUp };
    kept.see(1, &given_up);
    assert_eq!(kept.end(), 1);
    kept.see(2, &Happening::Dead { consumer, key: Some(key), reason: DeadReason::MaxDeliver });
    kept.see(3, &given_up);
    assert_eq!(kept.end(), 0);
}
