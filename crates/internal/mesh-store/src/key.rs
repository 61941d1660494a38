use mesh_core::store::{DedupKey, RunKey};
use sha2::{Digest as _, Sha256};

/// The stored form of a key: the first 128 bits of its SHA-256 hash. A publisher could make two of
/// its own event IDs collide with about 2⁶⁴ attempts, but cannot collide with another publisher's.
pub(crate) type Digest = [u8; 16];

/// The stored form of a [`RunKey`].
pub(crate) struct RunDigest {
    /// The hash of the handler and the event.
    pub(crate) event: Digest,
    /// The key of the success: `event`, preceded by the timestamp if the event ID is a UUIDv7.
    /// Consecutive events then share an index page, so a commit writes fewer pages.
    pub(crate) success: Vec<u8>,
    /// The key of the history. It equals `event`, except for a replay.
    pub(crate) run: Digest,
}

impl RunDigest {
    pub(crate) fn new(run: &RunKey) -> Self {
        let DedupKey { consumer, handler, module, name, event } = &run.key;
        let parts =
            [consumer.as_str(), handler.as_str(), module.as_str(), name.as_str(), event.as_str()];
        let timestamp = uuid_v7_timestamp(event.as_str());
        let event = digest_parts(parts);
        let success = timestamp.into_iter().flatten().chain(event).collect();
        let replay = |id: u64| digest_parts(parts.into_iter().chain([id.to_string().as_str()]));
        Self { event, success, run: run.replay.map_or(event, replay) }
    }

    pub(crate) fn is_replay(&self) -> bool {
        self.run != self.event
    }
}

/// Returns the big-endian timestamp of an ID that starts like a hyphenated UUIDv7.
fn uuid_v7_timestamp(id: &str) -> Option<[u8; 6]> {
    let (high, low) = id.get(..15)?.strip_suffix("-7")?.split_once('-')?;
    let [a, b, c, d] = u32::from_str_radix(high, 16).ok()?.to_be_bytes();
    let [e, f] = u16::from_str_radix(low, 16).ok()?.to_be_bytes();
    Some([a, b, c, d, e, f])
}

/// Hashes a sequence of strings, which must not contain newlines.
pub(crate) fn digest_parts<'a>(parts: impl IntoIterator<Item = &'a str>) -> Digest {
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
