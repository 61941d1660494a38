use std::time::Duration;

use mesh_core::json::JsonText;
use mesh_core::name::ConsumerName;
use mesh_sdk::Broker;
use mesh_simulation::{Behaviour, Drive, Input, Rates, Settings, Simulation};

use crate::broken::{mesh, seconds};

/// A world where so many events come at once to a module that takes that long over everything.
pub(crate) fn slow(settings: Settings, events: usize, takes: Duration) -> Simulation {
    let mut world = Simulation::of(&mesh(), settings).unwrap();
    let rates = Rates { takes: (takes, takes), ..Rates::default() };
    world.behave(&"mail".parse().unwrap(), Behaviour::try_from(rates).unwrap()).unwrap();
    for number in 0..events {
        let (shop, sold) = ("shop".parse().unwrap(), "sold".parse().unwrap());
        let body = JsonText::from_value(&number).unwrap();
        world.publish(Input::new(Duration::ZERO, shop, sold, body)).unwrap();
    }
    world
}

#[test]
fn both_drives_take_equally_long_over_the_same_slow_handlers() {
    for drive in [Drive::Sdk, Drive::Ports] {
        let mut settings = Settings::new(1);
        settings.drive = drive;
        let report = slow(settings, 9 * Broker::DEFAULT_CONCURRENCY, seconds(1)).finish();
        assert!(report.holds(), "{report}");
        let latency = &report.consumers[&ConsumerName::new("n1_mail").unwrap()].latency;
        assert_eq!((latency.mean(), latency.most()), (seconds(5), seconds(9)), "{drive:?}");
    }
}
