//! Inputs to begin with: what the encoders write of what the strategies make.

mod facades;
mod files;
mod frames;
mod inbound;
mod messages;
mod nats;
mod replays;
mod texts;

use std::error::Error;

use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

type Seeds = Result<Vec<Vec<u8>>, Box<dyn Error>>;

/// Those of a target; the same ones each time.
pub(crate) fn of(target: &str) -> Seeds {
    match target {
        "broker" => Ok(made(64, prop::collection::vec(any::<u8>(), 3..120))),
        "conf" => files::conf(),
        "credentials" => messages::credentials(),
        "events" => messages::events(),
        "files" => Ok([files::files(), files::gateways()?, replays::replays()?].concat()),
        "frames" => Ok([frames::frames()?, nats::nats()].concat()),
        "inbound" => inbound::inbound(),
        "json" => Ok(messages::json()),
        "names" => Ok(texts::names()),
        "realms" => Ok([messages::realms(), facades::facades()?].concat()),
        "records" => files::records(),
        "subjects" => Ok(texts::subjects()),
        "trust" => messages::trust(),
        _ => Err(format!("no seeds of {target}").into()),
    }
}

/// So many values.
fn made<T: std::fmt::Debug>(count: usize, strategy: impl Strategy<Value = T>) -> Vec<T> {
    let rng = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
    let mut runner = TestRunner::new_with_rng(Config::default(), rng);
    (0..count).filter_map(|_| Some(strategy.new_tree(&mut runner).ok()?.current())).collect()
}

/// With a byte before it that says which kind of input it is.
fn kind(what: u8, rest: impl AsRef<[u8]>) -> Vec<u8> {
    [&[what], rest.as_ref()].concat()
}
