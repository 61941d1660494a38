//! Keyed hashes of untrusted names.

use std::fmt;
use std::hash::Hasher;

use siphasher::sip128::{Hasher128 as _, SipHasher13 as SipHasher13Wide};

/// A random 128-bit hash key. Generate a new one at every start.
///
/// Guards store keyed SipHash-1-3 hashes of realms and message IDs. Entries therefore have a fixed
/// size, and an attacker cannot construct collisions.
#[derive(Clone)]
pub struct HashSecret([u8; 16]);

impl HashSecret {
    /// Creates a key from 16 random bytes.
    #[must_use]
    pub const fn new(random: [u8; 16]) -> Self {
        Self(random)
    }

    /// Hashes a realm name.
    pub(super) fn realm(&self, realm: &str) -> u64 {
        siphasher::sip::SipHasher13::new_with_key(&self.0).hash(realm.as_bytes())
    }

    /// Hashes a message ID within a realm and an ID namespace.
    pub(super) fn entry(&self, namespace: u8, realm: &str, id: &str) -> EntryKey {
        let mut hasher = SipHasher13Wide::new_with_key(&self.0);
        // The length prefix distinguishes ("a", "bc") from ("ab", "c").
        hasher.write_u64(realm.len() as u64);
        hasher.write_u8(namespace);
        hasher.write(realm.as_bytes());
        hasher.write(id.as_bytes());
        let hash = hasher.finish128();
        EntryKey(hash.h1, hash.h2)
    }
}

impl fmt::Debug for HashSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HashSecret(..)")
    }
}

/// The keyed hash of a realm and a message ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct EntryKey(u64, u64);
