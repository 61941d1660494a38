//! A concurrency limit that applies both in total and to each realm.

use std::collections::HashMap;
use std::sync::Arc;

use mesh_core::name::RealmName;
use tokio::sync::watch;

/// Issues at most `total` permits at a time, and at most `per_realm` of them to one realm.
#[derive(Debug)]
pub(crate) struct RealmLimiter {
    total: usize,
    per_realm: usize,
    /// Receivers are notified only when the last permit is returned.
    usage: Arc<watch::Sender<Usage>>,
}

#[derive(Debug, Default)]
struct Usage {
    total: usize,
    realms: HashMap<RealmName, usize>,
}

/// A permit that is returned to its [`RealmLimiter`] on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    usage: Arc<watch::Sender<Usage>>,
    realm: RealmName,
}

/// The limit that was reached, with its value.
#[derive(Debug, Clone, Copy)]
pub(crate) enum LimitReached {
    Realm(usize),
    Total(usize),
}

impl RealmLimiter {
    pub(crate) fn new(total: usize, per_realm: usize) -> Self {
        Self { total, per_realm, usage: Arc::default() }
    }

    pub(crate) fn try_acquire(&self, realm: &RealmName) -> Result<Permit, LimitReached> {
        let mut result = Ok(());
        self.usage.send_if_modified(|usage| {
            if usage.realms.get(realm).copied().unwrap_or(0) >= self.per_realm {
                result = Err(LimitReached::Realm(self.per_realm));
            } else if usage.total >= self.total {
                result = Err(LimitReached::Total(self.total));
            } else {
                usage.total += 1;
                *usage.realms.entry(realm.clone()).or_default() += 1;
            }
            false
        });
        result.map(|()| Permit { usage: Arc::clone(&self.usage), realm: realm.clone() })
    }

    /// Returns the number of permits in use and the number of realms that hold them.
    pub(crate) fn usage(&self) -> (usize, usize) {
        let usage = self.usage.borrow();
        (usage.total, usage.realms.len())
    }

    /// Waits until no permit is in use.
    pub(crate) async fn idle(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.usage.subscribe().wait_for(|usage| usage.total == 0).await;
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.usage.send_if_modified(|usage| {
            usage.total -= 1;
            match usage.realms.get_mut(&self.realm) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(usage.realms.remove(&self.realm)),
            }
            usage.total == 0
        });
    }
}
