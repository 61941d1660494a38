use mesh_simulation::{Blow, Happening, Keep, Settings, Simulation};

use crate::broken::{mesh, seconds};

#[test]
fn the_first_version_of_a_new_epoch_is_applied_and_a_higher_one_of_the_old_is_stale() {
    let mut settings = Settings::new(1);
    settings.keep = Keep::Everything;
    let mut world = Simulation::of(&mesh(), settings).unwrap();
    let declare = || Blow::Declare { node: "n1".parse().unwrap() };
    let again = Blow::DeclareAgain { node: "n1".parse().unwrap() };
    for (at, blow) in (1..).zip([declare(), declare(), Blow::RestoreController, declare(), again]) {
        world.strike(seconds(at), blow).unwrap();
    }
    let report = world.finish();
    assert!(report.holds(), "{report}");
    let judged = world.record().into_iter().filter_map(|(_, what)| match what {
        Happening::Applied { made, .. } => Some(("applied", made)),
        Happening::Stale { made, .. } => Some(("stale", made)),
        _ => None,
    });
    let expected = [("applied", 1), ("applied", 2), ("applied", 3), ("stale", 2)];
    assert_eq!(judged.collect::<Vec<_>>(), expected);
}
