use std::fmt;

use mesh_core::mx::ReplyId;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

/// A source of random bits for IDs. Use [`OsRandom`] in production and [`SeededRandom`] in
/// reproducible tests.
pub trait Random: Send + Sync + fmt::Debug {
    /// Returns 128 random bits.
    fn bits(&self) -> [u8; 16];

    /// Returns a new message or correlation ID of 32 lowercase hex digits.
    fn id(&self) -> String {
        format!("{:032x}", u128::from_be_bytes(self.bits()))
    }

    /// Returns a new ID for a reply topic.
    fn reply_id(&self) -> ReplyId {
        ReplyId(self.bits())
    }
}

/// A random number generator that is seeded by the operating system.
pub struct OsRandom(Mutex<StdRng>);

impl OsRandom {
    /// Creates an independently seeded generator.
    #[must_use]
    pub fn new() -> Self {
        Self(Mutex::new(rand::make_rng()))
    }
}

impl Default for OsRandom {
    fn default() -> Self {
        Self::new()
    }
}

impl Random for OsRandom {
    fn bits(&self) -> [u8; 16] {
        fill(&self.0)
    }
}

impl fmt::Debug for OsRandom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OsRandom").finish_non_exhaustive()
    }
}

/// A deterministic generator for tests. Its IDs are predictable from the seed.
pub struct SeededRandom(Mutex<StdRng>);

impl SeededRandom {
    /// Creates a generator from `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(Mutex::new(StdRng::seed_from_u64(seed)))
    }
}

impl Random for SeededRandom {
    fn bits(&self) -> [u8; 16] {
        fill(&self.0)
    }
}

impl fmt::Debug for SeededRandom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SeededRandom").finish_non_exhaustive()
    }
}

fn fill(generator: &Mutex<StdRng>) -> [u8; 16] {
    let mut bits = [0; 16];
    generator.lock().fill_bytes(&mut bits);
    bits
}
