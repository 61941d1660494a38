//! What seeds have found, in worlds that no change of the strategies touches. What they found in the invariants
//! themselves is tested beside those.

use mesh_core::json::JsonText;
use mesh_simulation::{Calling, Happening, Keep, Settings};
use mesh_testkit::faults::{At, Fault, Plan, Rule};

use crate::breaking::{Breaking, around};
use crate::broken::seconds;
use crate::drives::slow;

#[test]
fn a_process_that_could_not_start_does_not_go_on_beside_its_successor() {
    let mut settings = Settings::new(1);
    settings.around = Some(around(Breaking::Start));
    settings.keep = Keep::Everything;
    let mut world = slow(settings, 1, seconds(10));
    let report = world.finish();
    assert!(report.holds(), "{report}");
    let record = world.record();
    let given = record.iter().filter(|(_, what)| matches!(what, Happening::Given { .. }));
    assert_eq!(given.count(), 2, "what the first had begun is left to the second");
}

#[test]
fn a_world_does_not_end_while_a_call_is_on_its_way() {
    // The broker knows nothing of it when the world first looks whether all is over, after a minute.
    let late = Rule::new(Fault::Delay { by: seconds(10), jitter: seconds(0) }).on([At::Request]);
    let mut settings = Settings::new(1);
    settings.faults = Some(Plan::new(1).with(late).unwrap());
    let mut world = slow(settings, 0, seconds(0));
    let (shop, send) = ("shop".parse().unwrap(), "mail.send".parse().unwrap());
    let mut calling = Calling::new(seconds(55), shop, send, JsonText::from_value(&1).unwrap());
    calling.timeout = seconds(30);
    world.call(calling).unwrap();
    let report = world.finish();
    assert!(report.holds(), "{report}");
    assert_eq!(report.counts.answered, 1);
}
