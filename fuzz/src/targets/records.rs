//! The state files of the controller and the supervisor, and RabbitMQ definitions.

use std::fs;

use mesh_policy::compose::Verifier;
use mesh_policy::compose::rabbit::{Definitions, PasswordHash};
use mesh_secrets::digest::Digest;
use mesh_server::Version;
use mesh_server::adoption::Claim;
use mesh_server::dir::BusDir;

use super::check::parsed;

/// The first byte selects the file format.
pub(super) fn records(input: &[u8]) {
    let Some((selector, rest)) = input.split_first() else { return };
    match (selector % 5, str::from_utf8(rest)) {
        (0, _) => parsed(mesh_secrets::fuzzing::record(rest), rest).unwrap_or(()),
        (1, _) => reload_report(rest),
        (2, Ok(text)) => definitions(text),
        (3, Ok(text)) => seat_claim(text),
        (_, Ok(text)) => scalars(text),
        _ => {}
    }
}

fn reload_report(bytes: &[u8]) {
    // Reports are synced to disk, which is much faster on a memory file system.
    let temp = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    let temp = temp.expect("a temporary directory");
    let dir = BusDir::new(temp.path());
    fs::write(dir.report_file(), bytes).expect("a writable directory");
    let Some(report) = parsed(dir.report(), bytes) else { return };
    dir.write_report(report.as_ref().expect("the file exists")).expect("a writable directory");
    assert_eq!(dir.report().expect("a valid report"), report);
}

fn definitions(text: &str) {
    let Some(definitions) = parsed(Definitions::parse(text), text) else { return };
    let again = Definitions::parse(&definitions.render()).expect("valid definitions");
    assert_eq!(again.render(), definitions.render());
    let missing = definitions.missing_in(&definitions.to_json(), &Definitions::sections());
    assert!(missing.is_empty(), "{missing:?}");
}

fn seat_claim(text: &str) {
    let Some(claim) = Claim::parse(text) else { return };
    assert_eq!(Claim::parse(&serde_json::to_string(&claim).expect("valid JSON")), Some(claim));
}

/// Versions, digests and verifiers (password hashes) round-trip, and `Debug` does
/// not reveal a verifier.
fn scalars(text: &str) {
    if let Some(version) = Version::parse(text) {
        let _ = version.unsupported_reason();
        let displayed = version.to_string().replace(" (pre-release)", "-RC");
        assert_eq!(Version::parse(&displayed), Some(version));
    }
    if let Ok(digest) = text.parse::<Digest>() {
        assert_eq!(digest.to_string(), text);
    }
    if let Ok(hash) = PasswordHash::new(text) {
        assert_eq!(hash.as_str(), text);
    }
    if let Ok(verifier) = Verifier::bcrypt(text) {
        assert_eq!(verifier.as_str(), text);
        assert!(!format!("{verifier:?}").contains(text));
    }
}
