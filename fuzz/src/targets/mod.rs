//! The fuzz targets. Each accepts arbitrary bytes and panics if an invariant is violated.

mod broker;
mod check;
mod conf;
mod credentials;
mod events;
pub(crate) mod files;
mod frames;
mod inbound;
mod json;
mod names;
mod realms;
mod records;
mod subjects;
pub(crate) mod trust;

/// Separates the parts of an input. This byte never occurs in UTF-8.
pub(crate) const SEPARATOR: u8 = 0xff;

type Target = (&'static str, fn(&[u8]));

pub(crate) const ALL: &[Target] = &[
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

/// Runs the target `name` on `input`.
///
/// # Panics
/// Panics if an invariant is violated or the target does not exist.
pub fn run(name: &str, input: &[u8]) {
    let target = ALL.iter().find(|(other, _)| *other == name);
    target.expect("unknown fuzz target").1(input);
}
