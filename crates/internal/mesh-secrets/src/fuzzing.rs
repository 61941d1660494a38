//! The fuzz check for secret store records.
#![allow(clippy::expect_used, reason = "the check reports a violation by panicking")]

use mesh_policy::compose::Verifier;
use mesh_policy::compose::rabbit::PasswordHash;

use super::{Record, StoredVerifier};

/// Parses `bytes` as the record of `mail.n1` and panics if an invariant is violated.
///
/// # Errors
/// Returns the parser's error.
pub fn record(bytes: &[u8]) -> Result<(), String> {
    let [user, other] = ["mail.n1", "mail.n2"].map(|name| name.parse().expect("a valid name"));
    let mut record = Record::parse(&user, bytes)?;
    assert!(Record::parse(&other, bytes).is_err(), "accepted the record of another user");
    let json = record.to_json(&user).expect("a parsed record can be serialized");
    assert_eq!(Record::parse(&user, json.as_bytes()).as_ref(), Ok(&record));
    let debug = format!("{record:?}");
    for verifier in record.next.iter_mut().chain([&mut record.verifier]) {
        assert_eq!(verifier.cost().is_some(), matches!(verifier, StoredVerifier::Bcrypt(_)));
        let composable = match verifier {
            StoredVerifier::Bcrypt(text) => Verifier::bcrypt(&std::mem::take(text)).is_ok(),
            StoredVerifier::Rabbit(text) => PasswordHash::new(std::mem::take(text)).is_ok(),
            StoredVerifier::None => true,
        };
        assert!(composable, "accepted a verifier that the composer rejects");
    }
    // The loop emptied the verifiers, so the `Debug` output is unchanged only if it omits them.
    // Searching the output for a verifier instead could match another field by accident.
    assert_eq!(format!("{record:?}"), debug, "`Debug` reveals a verifier");
    Ok(())
}
