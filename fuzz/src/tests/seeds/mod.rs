//! Deterministic seed inputs, mostly encoded from the test kit's strategies.

mod federation;
mod files;
mod frames;
mod messages;
mod texts;

use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;

type Seeds = super::Result<Vec<Vec<u8>>>;

pub(super) fn for_target(target: &str) -> Seeds {
    match target {
        "broker" => Ok(sample(64, prop::collection::vec(any::<u8>(), 3..120))),
        "conf" => files::conf(),
        "credentials" => messages::credentials(),
        "events" => messages::events(),
        "files" => files::files(),
        "frames" => frames::frames(),
        "inbound" => federation::inbound(),
        "json" => Ok(messages::json()),
        "names" => Ok(texts::names()),
        "realms" => federation::realms(),
        "records" => files::records(),
        "subjects" => Ok(texts::subjects()),
        "trust" => federation::trust(),
        _ => Err(format!("no seeds for {target}").into()),
    }
}

/// Generates the same `count` values on every call.
fn sample<T: std::fmt::Debug>(count: usize, strategy: impl Strategy<Value = T>) -> Vec<T> {
    let mut runner = TestRunner::deterministic();
    (0..count).filter_map(|_| Some(strategy.new_tree(&mut runner).ok()?.current())).collect()
}

/// Prepends the byte that selects a parser.
fn tagged(selector: u8, input: impl AsRef<[u8]>) -> Vec<u8> {
    [&[selector], input.as_ref()].concat()
}
