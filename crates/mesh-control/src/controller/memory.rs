//! The in-memory adapter of [`ControlStore`].

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use parking_lot::Mutex;

use super::{ControlStore, PortError};

/// A [`ControlStore`] that keeps its records in memory, for tests.
#[derive(Default)]
pub struct MemoryStore {
    records: Mutex<BTreeMap<String, String>>,
    is_unavailable: AtomicBool,
}

impl MemoryStore {
    /// Sets whether calls succeed. Default: `true`.
    pub fn set_available(&self, is_available: bool) {
        self.is_unavailable.store(!is_available, Ordering::Relaxed);
    }

    fn check(&self) -> Result<(), PortError> {
        if self.is_unavailable.load(Ordering::Relaxed) { Err("simulated outage")? } else { Ok(()) }
    }
}

#[async_trait]
impl ControlStore for MemoryStore {
    async fn load(&self) -> Result<BTreeMap<String, String>, PortError> {
        self.check().map(|()| self.records.lock().clone())
    }

    async fn commit(&self, changes: Vec<(String, Option<String>)>) -> Result<(), PortError> {
        self.check()?;
        let mut records = self.records.lock();
        for (key, value) in changes {
            match value {
                Some(value) => records.insert(key, value),
                None => records.remove(&key),
            };
        }
        Ok(())
    }
}

// The records include the signing key.
impl fmt::Debug for MemoryStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryStore").finish_non_exhaustive()
    }
}
