//! A concurrency limit that applies both in total and to each realm.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use mesh_core::name::RealmName;
use parking_lot::RwLock;
use tokio::sync::watch;

/// The realms that are exempt from the limits that all other realms share. The default is none.
///
/// See [`EdgeConfig::listed_realms`](crate::edge::EdgeConfig::listed_realms).
#[derive(Debug, Clone, Default)]
pub struct ListedRealms(Arc<RwLock<HashSet<RealmName>>>);

impl ListedRealms {
    pub(crate) fn contains(&self, realm: &str) -> bool {
        self.0.read().contains(realm)
    }

    /// Replaces the realms in all clones.
    pub(crate) fn replace(&self, realms: impl IntoIterator<Item = RealmName>) {
        *self.0.write() = realms.into_iter().collect();
    }
}

/// Issues at most `total` permits at a time, and at most `per_realm` of them to one realm. The
/// permits of listed realms do not count towards `total`.
#[derive(Debug)]
pub(crate) struct RealmLimiter {
    total: usize,
    per_realm: usize,
    listed: ListedRealms,
    /// Receivers are notified only when the last permit is returned.
    usage: Arc<watch::Sender<Usage>>,
}

#[derive(Debug, Default)]
struct Usage {
    total: usize,
    unlisted: usize,
    realms: HashMap<RealmName, usize>,
}

/// A permit that is returned to its [`RealmLimiter`] on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    usage: Arc<watch::Sender<Usage>>,
    realm: RealmName,
    listed: bool,
}

/// The limit that was reached, with its value.
#[derive(Debug, Clone, Copy)]
pub(crate) enum LimitReached {
    Realm(usize),
    Total(usize),
}

impl RealmLimiter {
    pub(crate) fn new(total: usize, per_realm: usize) -> Self {
        Self { total, per_realm, listed: ListedRealms::default(), usage: Arc::default() }
    }

    pub(crate) fn with_listed(self, listed: &ListedRealms) -> Self {
        Self { listed: listed.clone(), ..self }
    }

    pub(crate) fn try_acquire(&self, realm: &RealmName) -> Result<Permit, LimitReached> {
        let listed = self.listed.contains(realm.as_str());
        let mut result = Ok(());
        // The channel serves as the lock. Nobody waits for an increase, so nobody is notified.
        self.usage.send_if_modified(|usage| {
            if usage.realms.get(realm).copied().unwrap_or(0) >= self.per_realm {
                result = Err(LimitReached::Realm(self.per_realm));
            } else if !listed && usage.unlisted >= self.total {
                result = Err(LimitReached::Total(self.total));
            } else {
                usage.total += 1;
                usage.unlisted += usize::from(!listed);
                *usage.realms.entry(realm.clone()).or_default() += 1;
            }
            false
        });
        result.map(|()| Permit { usage: Arc::clone(&self.usage), realm: realm.clone(), listed })
    }

    /// Returns the number of permits in use.
    pub(crate) fn permits(&self) -> usize {
        self.usage.borrow().total
    }

    /// Returns the number of realms that hold a permit.
    pub(crate) fn realms(&self) -> usize {
        self.usage.borrow().realms.len()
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
            usage.unlisted -= usize::from(!self.listed);
            match usage.realms.get_mut(&self.realm) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(usage.realms.remove(&self.realm)),
            }
            usage.total == 0
        });
    }
}
