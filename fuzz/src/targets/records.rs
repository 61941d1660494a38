//! What a controller and a supervisor keep in files, and what a broker is told to have.

use std::fmt;
use std::fs;
use std::path::Path;
use std::str::FromStr;

use mesh_control::Version;
use mesh_control::compose::Verifier;
use mesh_control::compose::rabbit::{Definitions, PasswordHash};
use mesh_control::folder::{BusFolder, Digest};
use mesh_core::name::UserName;
use tempfile::TempDir;

use self::claim::Claim;
use self::kept::Kept;
use self::record::Record;
use super::check::{comes_back, legible};

#[path = "../../../crates/mesh-control/src/adoption/claim.rs"]
#[allow(dead_code, reason = "who takes a seat makes one")]
mod claim;
#[path = "../../../crates/mesh-control/src/secrets/kept.rs"]
mod kept;
#[path = "../../../crates/mesh-control/src/secrets/record.rs"]
#[allow(dead_code, reason = "a store knows more of it")]
mod record;

/// Stands for age's, with which a store is not read faster or better.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Recipient(String);

impl FromStr for Recipient {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        if text.starts_with("age1") { Ok(Self(text.to_owned())) } else { Err(()) }
    }
}

impl fmt::Display for Recipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The first byte says which kind of file the rest is.
///
/// # Panics
/// Where what was read is not what is then written.
pub fn records(input: &[u8]) {
    let Some((what, rest)) = input.split_first() else { return };
    match what % 5 {
        0 => stored(rest),
        1 => report(rest),
        what => {
            let Ok(text) = std::str::from_utf8(rest) else { return };
            match what {
                2 => definitions(text),
                3 => claimed(text),
                _ => short(text),
            }
        }
    }
}

/// A user's file in the store of secrets. What is told of one that is damaged repeats nothing that is kept.
fn stored(bytes: &[u8]) {
    let user: UserName = "mail.n1".parse().expect("a user's name");
    match Record::read(&user, bytes) {
        Ok(record) => {
            let written = record.written(&user).expect("it can be written");
            assert_eq!(Record::read(&user, &written).as_ref(), Ok(&record));
            let kept = record.kept.as_str();
            let blank = Record {
                kept: emptied(&record.kept),
                next: record.next.as_ref().map(emptied),
                ..record.clone()
            };
            assert_eq!(format!("{record:?}"), format!("{blank:?}"));
            let verifier = match &record.kept {
                Kept::Bcrypt(text) => Verifier::bcrypt(text).is_ok(),
                Kept::NKey(text) => Verifier::nkey(text).is_ok(),
                Kept::Rabbit(text) => PasswordHash::new(text.as_str()).is_ok(),
                Kept::Nothing => kept.is_empty(),
            };
            assert!(verifier, "what is kept can't be composed: {}", record.kept.as_str());
            assert_eq!(record.kept.cost().is_some(), matches!(record.kept, Kept::Bcrypt(_)));
            let other: UserName = "mail.n2".parse().expect("a user's name");
            assert!(Record::read(&other, bytes).is_err());
        }
        Err(why) => legible(&why, bytes),
    }
}

/// The same kind without its text, which is to be shown as the same. Another field may hold that text too.
fn emptied(kept: &Kept) -> Kept {
    let mut kept = kept.clone();
    if let Kept::Bcrypt(text) | Kept::NKey(text) | Kept::Rabbit(text) = &mut kept {
        text.clear();
    }
    kept
}

/// A folder in memory, where there is one.
fn folder() -> TempDir {
    let memory = Path::new("/dev/shm");
    let made = if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() };
    made.expect("a folder")
}

/// What a supervisor says of a reload.
fn report(bytes: &[u8]) {
    let place = folder();
    let folder = BusFolder::at(place.path());
    fs::write(folder.report_file(), bytes).expect("a file");
    match folder.report() {
        Ok(read) => {
            let read = read.expect("it is there");
            folder.tell(&read).expect("it can be written");
            assert_eq!(folder.report().expect("it can be read"), Some(read));
        }
        Err(error) => legible(&error, bytes),
    }
}

/// What a node of RabbitMQ takes or exports.
fn definitions(text: &str) {
    match Definitions::parse(text) {
        Ok(read) => {
            let again = Definitions::parse(&read.text()).expect("definitions");
            assert_eq!(again.text(), read.text());
            let missing = read.missing_in(&read.to_json(), &Definitions::sections());
            assert!(missing.is_empty(), "{missing:?}");
            let _ = read.findings();
        }
        Err(error) => legible(&error, text.as_bytes()),
    }
}

/// Who has a seat.
fn claimed(text: &str) {
    match Claim::read(text) {
        Ok(claim) => {
            let written = claim.text().expect("it can be written");
            comes_back(&claim, &written, Claim::read);
        }
        Err(error) => legible(&error, text.as_bytes()),
    }
}

/// Short texts that are taken as they are, or not at all.
fn short(text: &str) {
    if let Some(version) = Version::parse(text) {
        let _ = version.refusal();
        let shown = version.to_string().replace(" (a preview)", "-RC");
        assert_eq!(Version::parse(&shown), Some(version));
    }
    if let Ok(digest) = text.parse::<Digest>() {
        assert_eq!(digest.to_string(), text);
    }
    if let Ok(hash) = PasswordHash::new(text) {
        assert_eq!(hash.as_str(), text);
    }
    for verifier in [Verifier::bcrypt(text), Verifier::nkey(text)].into_iter().flatten() {
        assert_eq!(verifier.as_str(), text);
        assert!(!format!("{verifier:?}").contains(text));
    }
}
