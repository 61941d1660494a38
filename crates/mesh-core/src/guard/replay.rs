//! Replay protection.
//!
//! An accepted ID becomes a *live* entry. It stops being live in one of two ways: it is *released*,
//! because the message was rejected later or not delivered, or it *expires*. Nothing else removes
//! an entry, so no amount of traffic can make the guard accept an ID twice within one lifetime.

use std::collections::VecDeque;
use std::fmt;
use std::hash::Hash;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hashbrown::HashMap;
use parking_lot::{Mutex, RwLock};
use rustc_hash::FxBuildHasher;

use super::hash::EntryKey;
use super::{
    Guard, GuardResult, HashSecret, Inbound, Now, Quota, RateLimits, Refusal, ReplayId,
    Reservation, Stage,
};
use crate::name::RealmName;

/// Drops duplicates (protocol §8), keyed by the claimed realm and `msgId`, or else `correlationId`.
///
/// - Each accepted ID is stored as an entry, which is removed if a later guard rejects the message,
///   so the sender can retry.
/// - Attackers can invent realm names, so unlisted realms share one bounded pool of entries.
///   [Listed](ReplayLimits::listed) realms have reserved capacity, but only a guard that
///   authenticates senders can stop an impersonator from filling it.
/// - Entries are never evicted before they expire. When a realm's capacity or the pool is used up,
///   *new* IDs are rejected, so a flood cannot make an old ID valid again.
/// - Messages without an ID or with one over [`max_id_bytes`](ReplayLimits::max_id_bytes) are
///   rejected.
/// - Entries are keyed 128-bit hashes: with `n` entries, the false-positive probability is
///   `n / 2¹²⁸`. Realm names are hashed to 64 bits, so two realms share one entry limit with
///   probability `1 / 2⁶⁴`.
/// - Replies without a `msgId` use a separate namespace. See [`ReplayId`].
/// - An [awaited](Inbound::awaited) reply needs no entry, since it is accepted only once.
/// - A duplicate that arrives after the entry has expired is not detected. The expiry guard still
///   drops it if its `ttlMs` has elapsed.
pub struct ReplayGuard {
    secret: HashSecret,
    limits: RwLock<ReplayLimits>,
    table: Mutex<ReplayTable>,
    /// Rejection counts, indexed by [`Rejection`].
    rejected: [AtomicU64; 5],
}

/// The size and rejection counts of a [`ReplayGuard`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplayUsage {
    /// The number of entries.
    pub entries: usize,
    /// The number of realms with entries.
    pub realms: usize,
    /// The memory allocated for the tables, in bytes.
    pub bytes: usize,
    /// Messages rejected as duplicates.
    pub replayed: u64,
    /// Messages rejected because their realm had reached its entry limit.
    pub realm_full: u64,
    /// Messages rejected because the pool was full.
    pub pool_full: u64,
    /// Messages rejected because their ID was too long.
    pub id_too_long: u64,
    /// Messages rejected because they had no ID.
    pub no_id: u64,
}

/// The reason why an ID was not recorded.
#[derive(Debug, Clone, Copy)]
enum Rejection {
    Replayed,
    RealmFull,
    PoolFull,
    IdTooLong,
    NoId,
}

impl Rejection {
    fn reason(self) -> &'static str {
        match self {
            Self::Replayed => "duplicate message",
            Self::RealmFull => "replay table full for this realm",
            Self::PoolFull => "shared replay pool full",
            Self::IdTooLong => "message ID too long",
            Self::NoId => "missing message ID",
        }
    }
}

impl ReplayGuard {
    /// Creates a guard with the given limits.
    #[must_use]
    pub fn new(limits: ReplayLimits, secret: HashSecret) -> Self {
        let mut table = ReplayTable::default();
        for realm in &limits.listed {
            table.list(secret.realm(realm.as_str()));
        }
        Self {
            secret,
            limits: RwLock::new(limits),
            table: Mutex::new(table),
            rejected: Default::default(),
        }
    }

    /// Raises the limits as [`ReplayLimits::sized_for`] does, and keeps all entries.
    pub fn grow_for(&self, rates: &RateLimits) {
        let mut limits = self.limits.write();
        *limits = limits.clone().sized_for(rates);
        let mut table = self.table.lock();
        for realm in &limits.listed {
            table.list(self.secret.realm(realm.as_str()));
        }
    }

    /// Returns the time since the message's ID was recorded, or `None` if it has no live entry.
    #[must_use]
    pub fn age(&self, inbound: &Inbound<'_>, now: Now) -> Option<Duration> {
        let (_, key) = self.key(inbound).ok()?;
        let expires = self.table.lock().live.get(&key)?.expires;
        let remaining = expires.checked_sub(now.nanos()).filter(|nanos| *nanos > 0)?;
        Some(self.limits.read().lifetime.saturating_sub(Duration::from_nanos(remaining)))
    }

    /// Returns the current size and rejection counts.
    #[must_use]
    pub fn usage(&self) -> ReplayUsage {
        let table = self.table.lock();
        let count = |reason: Rejection| self.rejected[reason as usize].load(Ordering::Relaxed);
        ReplayUsage {
            entries: table.live.len(),
            realms: table.realms.values().filter(|realm| realm.live > 0).count(),
            bytes: table.live.allocation_size()
                + table.realms.allocation_size()
                + table.order.capacity() * size_of::<(EntryKey, u64)>(),
            replayed: count(Rejection::Replayed),
            realm_full: count(Rejection::RealmFull),
            pool_full: count(Rejection::PoolFull),
            id_too_long: count(Rejection::IdTooLong),
            no_id: count(Rejection::NoId),
        }
    }

    /// Records the message's ID, and returns the number of its entry.
    fn reserve(&self, inbound: &Inbound<'_>, now: Now) -> Result<u64, Rejection> {
        let (realm, key) = self.key(inbound)?;
        // Lock the limits before the table, as `grow_for` does.
        let limits = self.limits.read();
        self.table.lock().reserve(realm, key, now.nanos(), &limits)
    }

    /// Returns the realm hash and the entry key of a message.
    fn key(&self, inbound: &Inbound<'_>) -> Result<(u64, EntryKey), Rejection> {
        let (namespace, id) = match inbound.replay_id() {
            Some(ReplayId::Message(id)) => (0, id),
            Some(ReplayId::Reply(id)) => (1, id),
            None => return Err(Rejection::NoId),
        };
        if id.len() > self.limits.read().max_id_bytes {
            return Err(Rejection::IdTooLong);
        }
        // Messages without a realm share the empty name, which is not a valid realm.
        let realm = inbound.from_realm.unwrap_or("");
        Ok((self.secret.realm(realm), self.secret.entry(namespace, realm, id)))
    }
}

impl Guard for ReplayGuard {
    fn name(&self) -> &'static str {
        "replay"
    }

    fn stage(&self) -> Stage {
        Stage::Replay
    }

    fn check(&self, inbound: &Inbound<'_>, now: Now) -> GuardResult {
        if inbound.awaited {
            return GuardResult::Pass;
        }
        match self.reserve(inbound, now) {
            Ok(number) => GuardResult::Reserved(Reservation::new(number)),
            Err(rejection) => {
                self.rejected[rejection as usize].fetch_add(1, Ordering::Relaxed);
                GuardResult::Refuse(Refusal::silent(rejection.reason()))
            }
        }
    }

    fn release(&self, inbound: &Inbound<'_>, reservation: Reservation) {
        if let Ok((_, key)) = self.key(inbound) {
            self.table.lock().release(key, reservation.id());
        }
    }

    fn reclaim(&self, now: Now) -> usize {
        self.table.lock().reclaim(now.nanos())
    }

    fn metrics(&self) -> Vec<(&'static str, u64)> {
        let usage = self.usage();
        vec![
            ("entries", usage.entries as u64),
            ("realms", usage.realms as u64),
            ("bytes", usage.bytes as u64),
            ("replayed", usage.replayed),
            ("realm_full", usage.realm_full),
            ("pool_full", usage.pool_full),
            ("id_too_long", usage.id_too_long),
            ("no_id", usage.no_id),
        ]
    }
}

impl fmt::Debug for ReplayGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplayGuard")
            .field("limits", &self.limits)
            .field("usage", &self.usage())
            .finish_non_exhaustive()
    }
}

/// Capacity limits for replay protection.
///
/// Each listed realm has reserved capacity, and all other realms share the pool.
/// [`max_entries`](Self::max_entries) and [`max_bytes`](Self::max_bytes) give the resulting bounds.
///
/// A rate of `r` per second with burst `b` creates at most `r × 300 + b` entries in five minutes.
/// The defaults exceed that for the default [`RateLimits`], so the rate guard rejects first. For
/// other rates, use [`sized_for`](Self::sized_for).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplayLimits {
    /// The lifetime of an entry. Default: 5 minutes (protocol §8).
    pub lifetime: Duration,
    /// The maximum number of entries per realm. Default: 16,384.
    pub per_realm: usize,
    /// The maximum number of entries for all unlisted realms. Default: 163,840.
    pub pool: usize,
    /// Realms with a reserved capacity of `per_realm` entries. Default: none.
    pub listed: Vec<RealmName>,
    /// The maximum ID length in bytes. Default: 256.
    pub max_id_bytes: usize,
}

impl Default for ReplayLimits {
    fn default() -> Self {
        Self {
            lifetime: Duration::from_secs(300),
            per_realm: 16_384,
            pool: 163_840,
            listed: Vec::new(),
            max_id_bytes: 256,
        }
    }
}

impl ReplayLimits {
    /// Raises the limits to hold every message that `rates` admit within one entry lifetime, and
    /// reserves capacity for each realm that is listed in `rates`.
    ///
    /// ```
    /// use mesh_core::guard::{Quota, RateLimits, ReplayLimits};
    ///
    /// let mut rates = RateLimits::default();
    /// rates.listed.insert("shop.example".parse()?, Quota::per_second(200.try_into()?));
    /// let limits = ReplayLimits::default().sized_for(&rates);
    /// assert_eq!(limits.per_realm, 200 * 300 + 400);
    /// assert_eq!(limits.listed.len(), 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn sized_for(mut self, rates: &RateLimits) -> Self {
        let total = rates.total.map_or(usize::MAX, |quota| self.entries_for(quota));
        let unlisted = self.entries_for(rates.per_realm).min(total);
        let listed = rates.listed.values().map(|quota| self.entries_for(*quota));
        self.per_realm = listed.fold(self.per_realm.max(unlisted), usize::max);
        if rates.total.is_some() {
            self.pool = self.pool.max(total);
        }
        for realm in rates.listed.keys() {
            if !self.listed.contains(realm) {
                self.listed.push(realm.clone());
            }
        }
        self
    }

    /// Returns the number of entries that `quota` can create within a lifetime.
    fn entries_for(&self, quota: Quota) -> usize {
        let seconds =
            self.lifetime.as_secs().saturating_add(u64::from(self.lifetime.subsec_nanos() > 0));
        let entries = seconds.saturating_mul(u64::from(quota.per_second.get()));
        usize::try_from(entries.saturating_add(u64::from(quota.burst.get()))).unwrap_or(usize::MAX)
    }

    /// Returns the maximum number of entries.
    #[must_use]
    pub fn max_entries(&self) -> usize {
        self.listed.len().saturating_mul(self.per_realm).saturating_add(self.pool)
    }

    /// Returns an upper bound for memory use: 450 bytes per entry, 150 per listed realm, and 160
    /// KiB. Full tables with few realms use about 150 bytes per entry.
    #[must_use]
    pub fn max_bytes(&self) -> usize {
        self.max_entries()
            .saturating_mul(450)
            .saturating_add(self.listed.len().saturating_mul(150))
            .saturating_add(160 * 1024)
    }
}

/// The recorded IDs of all realms.
///
/// All entries have the same lifetime, so `order` is also the expiry order. Released entries stay
/// in `order` until it exceeds `2 × live + 32` items.
#[derive(Debug, Default)]
struct ReplayTable {
    live: HashMap<EntryKey, ReplayEntry, FxBuildHasher>,
    order: VecDeque<(EntryKey, u64)>,
    realms: HashMap<u64, RealmShare, FxBuildHasher>,
    /// The next entry number, which distinguishes an entry from an earlier one with the same key.
    next: u64,
    /// The latest time seen. Concurrent callers may arrive out of order.
    latest: u64,
    /// The number of entries held by realms that are not listed.
    pool_used: usize,
}

#[derive(Debug, Clone, Copy)]
struct ReplayEntry {
    number: u64,
    expires: u64,
    realm: u64,
}

/// The number of entries that one realm holds.
#[derive(Debug, Clone, Copy, Default)]
struct RealmShare {
    live: usize,
    /// A listed realm does not use the pool and is kept when it has no entries.
    listed: bool,
}

/// The number of queue items examined per insertion. More than one, so that a backlog shrinks.
const RECLAIMED_PER_INSERT: usize = 4;

impl ReplayTable {
    /// Gives a realm reserved capacity, and moves its entries out of the pool.
    fn list(&mut self, realm: u64) {
        let share = self.realms.entry(realm).or_default();
        if !share.listed {
            share.listed = true;
            self.pool_used -= share.live;
        }
    }

    /// Records an ID and returns the entry's number. Live entries are never evicted.
    fn reserve(
        &mut self,
        realm: u64,
        key: EntryKey,
        now: u64,
        limits: &ReplayLimits,
    ) -> Result<u64, Rejection> {
        self.latest = self.latest.max(now);
        self.reclaim_some(RECLAIMED_PER_INSERT);
        if self.live.get(&key).is_some_and(|entry| entry.expires > self.latest) {
            return Err(Rejection::Replayed);
        }

        // Reclaiming is incremental, so expired entries may still hold this key or the capacity.
        let has_expired_entry = self.live.contains_key(&key);
        if has_expired_entry || self.check_capacity(realm, limits).is_err() {
            self.reclaim_some(usize::MAX);
            self.check_capacity(realm, limits)?;
        }

        let share = self.realms.entry(realm).or_default();
        share.live += 1;
        self.pool_used += usize::from(!share.listed);
        let lifetime = u64::try_from(limits.lifetime.as_nanos()).unwrap_or(u64::MAX);
        let expires = self.latest.saturating_add(lifetime);
        let number = self.next;
        self.next += 1;
        self.live.insert(key, ReplayEntry { number, expires, realm });
        self.order.push_back((key, number));
        Ok(number)
    }

    fn check_capacity(&self, realm: u64, limits: &ReplayLimits) -> Result<(), Rejection> {
        let share = self.realms.get(&realm).copied().unwrap_or_default();
        if share.live >= limits.per_realm {
            Err(Rejection::RealmFull)
        } else if !share.listed && self.pool_used >= limits.pool {
            Err(Rejection::PoolFull)
        } else {
            Ok(())
        }
    }

    /// Removes the entry for `key` if it still has this number.
    fn release(&mut self, key: EntryKey, number: u64) {
        if !self.is_live(key, number) {
            return;
        }
        self.remove(key);
        // A released entry is usually the newest, so its item can leave the queue at once.
        while let Some(&(key, number)) = self.order.back()
            && !self.is_live(key, number)
        {
            self.order.pop_back();
        }
        self.compact();
    }

    /// Removes all expired entries and returns their number.
    fn reclaim(&mut self, now: u64) -> usize {
        self.latest = self.latest.max(now);
        self.reclaim_some(usize::MAX)
    }

    /// Examines up to `limit` of the oldest items, and returns the number of entries removed.
    fn reclaim_some(&mut self, limit: usize) -> usize {
        let mut reclaimed = 0;
        for _ in 0..limit {
            let Some(&(key, number)) = self.order.front() else {
                break;
            };
            match self.live.get(&key) {
                Some(entry) if entry.number == number => {
                    if entry.expires > self.latest {
                        break;
                    }
                    self.remove(key);
                    reclaimed += 1;
                }
                // The entry was released, and its key may since have been reused.
                _ => {}
            }
            self.order.pop_front();
        }
        if reclaimed > 0 {
            self.compact();
        }
        reclaimed
    }

    fn is_live(&self, key: EntryKey, number: u64) -> bool {
        self.live.get(&key).is_some_and(|entry| entry.number == number)
    }

    fn remove(&mut self, key: EntryKey) {
        let Some(entry) = self.live.remove(&key) else {
            return;
        };
        let Some(realm) = self.realms.get_mut(&entry.realm) else {
            return;
        };
        realm.live -= 1;
        if !realm.listed {
            self.pool_used -= 1;
            if realm.live == 0 {
                self.realms.remove(&entry.realm);
            }
        }
    }

    /// Shrinks the tables to a multiple of their contents, in amortised constant time.
    fn compact(&mut self) {
        let entries = self.live.len();
        if self.order.len() > 2 * entries + 32 {
            let live = &self.live;
            self.order
                .retain(|(key, number)| live.get(key).is_some_and(|entry| entry.number == *number));
        }
        if self.order.capacity() > 4 * entries + 64 {
            self.order.shrink_to(2 * entries + 32);
        }
        shrink(&mut self.live);
        shrink(&mut self.realms);
    }
}

/// Shrinks a hash table that has more than 5 buckets per entry, leaving fewer than 4.6. A table
/// that has just grown has fewer than 2.3, so growing never triggers a shrink.
fn shrink<K: Eq + Hash, V>(table: &mut HashMap<K, V, FxBuildHasher>) {
    let bucket = size_of::<(K, V)>() + 1;
    if table.allocation_size() > 5 * bucket * table.len() + 4_096 {
        table.shrink_to(2 * table.len());
    }
}
