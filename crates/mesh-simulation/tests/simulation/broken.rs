//! Each promise, broken on purpose, is told.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mesh_control::compose::{Composition, More, Source};
use mesh_core::json::JsonText;
use mesh_simulation::{
    Behaviour, Between, Blow, Calling, Ends, Input, Reaction, Report, Settings, Simulation,
};

use crate::breaking::{Breaking, Forgetful, around};

pub(crate) fn mesh() -> Composition {
    let file = Source {
        file: "mesh.toml",
        text: "nodes = [{ name = 'n1' }]
            assignments = [
                { module = 'shop', manifest = 'shop.toml', nodes = ['n1'] },
                { module = 'mail', manifest = 'mail.toml', nodes = ['n1'] },
            ]",
    };
    let shop = Source {
        file: "shop.toml",
        text: "name = 'shop'\nversion = '1'\nemits = ['sold', 'left']\ncalls = ['mail.send']",
    };
    let mail = Source {
        file: "mail.toml",
        text: "name = 'mail'\nversion = '1'\nconsumes = ['shop.sold']
            [[tools]]\nname = 'send'\ndescription = 'Sends.'\ntimeout = '30s'",
    };
    Composition::of(file, &[shop, mail], &More::default()).unwrap()
}

pub(crate) fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// A world with everything in it that promises are about, over transports that `breaking` breaks.
fn play(breaking: Breaking) -> Report {
    let mut settings = Settings::new(3);
    settings.around = Some(around(breaking));
    if breaking == Breaking::Store {
        settings.stores = Some(Arc::new(|_| Arc::new(Forgetful)));
    }
    let mut world = Simulation::of(&mesh(), settings).unwrap();
    let shop = || "shop".parse().unwrap();
    for number in 0..20 {
        let body = JsonText::from_value(&number).unwrap();
        let at = seconds(number);
        world.publish(Input::new(at, shop(), "sold".parse().unwrap(), body.clone())).unwrap();
        world.call(Calling::new(at, shop(), "mail.send".parse().unwrap(), body.clone())).unwrap();
        world.call(Calling::new(at, shop(), "mail.send".parse().unwrap(), body)).unwrap();
    }
    let node = || "n1".parse().unwrap();
    for at in [1, 2, 3] {
        world.strike(seconds(at), Blow::Declare { node: node() }).unwrap();
    }
    world.strike(seconds(5), Blow::DeclareAgain { node: node() }).unwrap();
    // Every third handling crashes before it is acknowledged.
    let crashing = Behaviour::of(|given, draw| {
        let again = matches!(given, mesh_simulation::Given::Event { attempt, .. } if *attempt > 1);
        let ends = if !again && draw.below(3) == 0 { Ends::CrashingBeforeAck } else { Ends::Well };
        let mut reaction = Reaction::new(ends);
        reaction.takes = Duration::from_millis(300);
        reaction
    });
    world.behave(&"mail".parse().unwrap(), crashing).unwrap();
    let realms = ["a.example", "b.example"].map(|name| (name.parse().unwrap(), None));
    world.realms(realms).unwrap();
    for at in 0..10 {
        let (from, to) = ("a.example".parse().unwrap(), "b.example".parse().unwrap());
        world.between(seconds(at), Between::Question { from, to }).unwrap();
    }
    world.finish()
}

/// Which promises were broken.
fn broken(breaking: Breaking) -> BTreeSet<&'static str> {
    let report = play(breaking);
    println!("{breaking:?}: {report}");
    report.breaches.iter().map(|breach| breach.invariant).collect()
}

#[test]
fn what_is_not_broken_breaks_no_promise_and_tests_each() {
    let report = play(Breaking::Nothing);
    assert!(report.holds(), "{report}");
    assert_eq!(report.untested().collect::<Vec<_>>(), Vec::<&str>::new());
}

#[test]
fn a_broker_that_forgets_what_it_has_confirmed_is_told() {
    assert!(broken(Breaking::Appends).contains("nothing that was kept is lost"));
}

#[test]
fn a_store_that_forgets_what_was_handled_is_told() {
    assert!(broken(Breaking::Store).contains("an event is handled once by each handler"));
}

#[test]
fn a_forged_declaration_is_told() {
    assert!(broken(Breaking::Declarations).contains("a stale declaration is never applied"));
}

#[test]
fn an_event_that_is_shown_to_another_is_told() {
    assert!(broken(Breaking::Grants).contains("no message outside its grant"));
}

#[test]
fn the_answer_to_another_call_is_told() {
    assert!(broken(Breaking::Answers).contains("every call ends exactly once"));
}

#[test]
fn a_call_that_comes_twice_is_told() {
    assert!(broken(Breaking::Calls).contains("every call ends exactly once"));
}

#[test]
fn a_question_that_comes_twice_is_told() {
    assert!(
        broken(Breaking::Questions).contains("every question between realms ends exactly once")
    );
}

#[test]
fn a_delivery_that_is_never_settled_is_told() {
    assert!(broken(Breaking::Acks).contains("in the end nothing is pending"));
}
