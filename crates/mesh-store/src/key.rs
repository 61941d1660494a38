use mesh_core::store::DedupKey;
use sha2::{Digest as _, Sha256};

/// The stored form of a key: the first 128 bits of its SHA-256 hash. A publisher could make two of
/// its own event IDs collide with about 2⁶⁴ attempts, but cannot collide with another publisher's.
pub(crate) type Digest = [u8; 16];

pub(crate) fn digest(key: &DedupKey) -> Digest {
    let DedupKey { consumer, handler, module, event } = key;
    digest_parts([consumer.as_str(), handler.as_str(), module.as_str(), event.as_str()])
}

/// Hashes a sequence of strings, which must not contain newlines.
pub(crate) fn digest_parts<const PARTS: usize>(parts: [&str; PARTS]) -> Digest {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update(part);
        // The separator keeps the encoding unambiguous.
        hash.update("\n");
    }
    let mut digest = Digest::default();
    for (into, from) in digest.iter_mut().zip(hash.finalize()) {
        *into = from;
    }
    digest
}
