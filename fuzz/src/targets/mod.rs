//! A function for each target. All take any bytes, and panic where what must hold does not.

mod broker;
mod check;
mod conf;
mod credentials;
mod events;
mod facades;
mod files;
mod frames;
mod gateway;
mod inbound;
mod json;
mod names;
mod nats;
mod realms;
mod records;
mod replays;
mod subjects;
mod trust;

pub use check::CUT;
pub use facades::notices;
pub use nats::{block, quoted};
pub use trust::{Document, sealed};

/// What a target is: its name, and what must hold.
pub type Target = (&'static str, fn(&[u8]));

/// Every target.
pub const ALL: &[Target] = &[
    ("broker", broker::broker),
    ("conf", conf::conf),
    ("credentials", credentials::credentials),
    ("events", events::events),
    ("files", files::files),
    ("frames", frames::frames),
    ("inbound", inbound::inbound),
    ("json", json::json),
    ("names", names::names),
    ("realms", realms::realms),
    ("records", records::records),
    ("subjects", subjects::subjects),
    ("trust", trust::trust),
];

/// Runs one.
///
/// # Panics
/// Where what must hold does not, or there is no target of this name.
pub fn run(name: &str, input: &[u8]) {
    let target = ALL.iter().find(|(other, _)| *other == name);
    target.expect("a target of this name").1(input);
}
