//! A replay guard whose entries are shared between the gateways of a realm.

#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use mesh_core::guard::{GuardResult, Inbound, Now, Refusal, ReplayId, Reservation, Stage};
use mesh_core::mx::EdgeCode;
use mesh_core::name::RealmName;
use mesh_core::port::{self, Clock};
use mesh_core::store::{
    KeyValue, Precondition, RemoveOutcome, Revision, StoreError, StoreErrorKind, StoreKey,
    WriteOutcome,
};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;

use crate::Random;
use crate::edge::{AsyncGuard, IncomingMessage};
use crate::expiring::ExpiringMap;

/// The maximum number of tracked orphans: entries that a failed write or removal may have left in
/// the store. The retry of a message whose orphan is not tracked is dropped as a replay.
const MAX_ORPHANS: usize = 4096;

/// The maximum number of messages from unlisted realms that are checked at a time, so that a listed
/// realm's write does not queue behind a flood. Removals need no limit: each follows one check.
/// This allows 1,280 messages a second if the store is 50 ms away.
const UNLISTED_CHECKS: usize = 64;

/// Options for a [`SharedReplayGuard`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedReplayOptions {
    /// How long a replay entry is kept. Default: 5 min (protocol §8), the same as for the in-memory
    /// [`ReplayGuard`](mesh_core::guard::ReplayGuard).
    pub lifetime: Duration,
    /// Timeout for the store operations of one message. A message from an unlisted realm may first
    /// wait as long again for its turn. Default: 2 s.
    pub timeout: Duration,
    /// How to treat a message if the store fails, times out or is full. Default: reject it.
    pub on_store_error: OnStoreError,
}

/// How to treat a message that cannot be checked against the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnStoreError {
    /// Reject the message. A caller receives `MX.EDGE.RATE_LIMITED` and can retry later. An
    /// attacker therefore cannot replay a message by causing a store outage.
    Reject,
    /// Allow and count the message. The gateway's own
    /// [`ReplayGuard`](mesh_core::guard::ReplayGuard) still rejects duplicates that it has
    /// recorded, but a message that was handled by another gateway or before a restart passes
    /// again.
    Allow,
}

impl Default for SharedReplayOptions {
    fn default() -> Self {
        Self {
            lifetime: Duration::from_secs(300),
            timeout: Duration::from_secs(2),
            on_store_error: OnStoreError::Reject,
        }
    }
}

/// Drops replayed messages across all gateways of a realm and across restarts, by recording message
/// IDs in a shared store (protocol §8).
///
/// This guard runs last, so a message that is over its quota or denied causes no store access. The
/// gateway's own [`ReplayGuard`](mesh_core::guard::ReplayGuard) has already rejected local
/// duplicates and oversized IDs, and enforced the [limits](mesh_core::guard::ReplayLimits) on the
/// number of entries. The store therefore needs capacity for those limits multiplied by the number
/// of gateways. An entry takes about 250 bytes on a NATS server and 150 bytes in a file.
///
/// - An entry's key is the first 160 bits of a SHA-256 hash of the local realm, the stated sender
///   and the message ID. The hash has no secret, because all gateways would have to share it, and a
///   gateway with the wrong secret would silently miss replays. A sender cannot construct an ID
///   that collides with another realm's entry, and needs about 2⁸⁰ attempts to find a collision
///   among its own.
/// - An entry is written only if it is [absent](Precondition::Absent), so exactly one gateway
///   accepts the message. If the message is certainly not delivered, the entry is removed so that the
///   sender can retry.
/// - If the store fails or is full, the caller receives a retryable error by default
///   ([`OnStoreError`]), because a silent drop would lose the message as if it were a duplicate.
///   A failed store call may still leave an entry behind. The gateway tracks up to 4,096 such
///   entries, and accepts one retry of each affected message.
/// - Any client with write access to the store can add or remove entries, so only the gateways
///   should have it.
pub struct SharedReplayGuard {
    store: Arc<dyn KeyValue>,
    realm: RealmName,
    clock: Arc<dyn Clock>,
    options: SharedReplayOptions,
    /// Identifies this gateway. An entry's value is this ID followed by the time of the write.
    owner_id: Bytes,
    /// Entries of refused messages that may be in the store because a write or removal failed.
    orphans: Mutex<ExpiringMap<StoreKey, ()>>,
    unlisted_checks: Semaphore,
    counts: Counts,
}

#[derive(Debug, Default)]
struct Counts {
    replayed: AtomicU64,
    no_id: AtomicU64,
    store_errors: AtomicU64,
    full: AtomicU64,
    unchecked: AtomicU64,
    orphans_reused: AtomicU64,
    release_failures: AtomicU64,
}

impl SharedReplayGuard {
    /// Creates a guard for a gateway of `realm`. The `store` must not be shared with other realms.
    /// `random` provides the ID by which the gateway recognises its own entries.
    #[must_use]
    pub fn new(
        store: Arc<dyn KeyValue>,
        realm: RealmName,
        clock: Arc<dyn Clock>,
        random: &dyn Random,
        options: SharedReplayOptions,
    ) -> Self {
        let owner_id = Bytes::copy_from_slice(&random.bits());
        Self {
            store,
            realm,
            clock,
            options,
            owner_id,
            orphans: Mutex::default(),
            unlisted_checks: Semaphore::new(UNLISTED_CHECKS),
            counts: Counts::default(),
        }
    }

    async fn reserve(&self, incoming: &IncomingMessage<'_>) -> GuardResult {
        let inbound = incoming.inbound();
        let Some(key) = key(&self.realm, &inbound) else {
            increment(&self.counts.no_id);
            return GuardResult::Refuse(Refusal::silent("missing message ID"));
        };
        // With one timeout for both steps, a flood would start writes only to abandon them.
        let turn = async {
            Ok(if incoming.listed { None } else { self.unlisted_checks.acquire().await.ok() })
        };
        let _permit = match self.with_timeout(turn).await {
            Ok(permit) => permit,
            Err(error) => return self.handle_store_error(None, &error),
        };
        let insert = self.insert_entry(&key);
        match self.with_timeout(insert).await {
            Ok(Some(Revision(revision))) => GuardResult::Reserved(Reservation::new(revision)),
            Ok(None) => {
                increment(&self.counts.replayed);
                if inbound.kind.expects_reply() {
                    // If the age is unknown, the first copy may have only just arrived.
                    let age = self.age(&key).await.unwrap_or_default();
                    incoming.duplicate_age.get_or_init(|| age);
                }
                GuardResult::Refuse(Refusal::silent("duplicate message"))
            }
            Err(error) => self.handle_store_error(Some(key), &error),
        }
    }

    /// Returns the time since an entry was written, by the wall clock.
    async fn age(&self, key: &StoreKey) -> Option<Duration> {
        let entry = self.with_timeout(self.store.read(key)).await.ok()??;
        let time = entry.value.get(self.owner_id.len()..)?;
        let written = i64::from_be_bytes(time.try_into().ok()?);
        let millis = self.clock.now().as_millis().checked_sub(written)?;
        u64::try_from(millis).ok().map(Duration::from_millis)
    }

    /// Creates an entry, or reuses an orphaned entry of this gateway. Returns `None` for a replay.
    async fn insert_entry(&self, key: &StoreKey) -> Result<Option<Revision>, StoreError> {
        let lifetime = self.options.lifetime;
        let now = self.clock.now().as_millis().to_be_bytes();
        let value = Bytes::from([&self.owner_id[..], &now[..]].concat());
        let written = self.store.write(key, value.clone(), lifetime, Precondition::Absent).await?;
        if let WriteOutcome::Done(revision) = written {
            self.orphans.lock().remove(key);
            return Ok(Some(revision));
        }

        // The entry exists. That is a replay, unless this gateway wrote it and then refused the
        // message.
        if self.orphans.lock().get(key).is_none() {
            return Ok(None);
        }
        let Some(entry) = self.store.read(key).await? else { return Ok(None) };
        // Removing the orphan ensures that only one of several concurrent retries passes.
        if !entry.value.starts_with(&self.owner_id) || self.orphans.lock().remove(key).is_none() {
            return Ok(None);
        }
        // The entry's age and lifetime must count from this retry.
        let unchanged = Precondition::Revision(entry.revision);
        let written = self.store.write(key, value, lifetime, unchanged).await?;
        let WriteOutcome::Done(revision) = written else { return Ok(None) };
        increment(&self.counts.orphans_reused);
        Ok(Some(revision))
    }

    /// Decides on a message that could not be checked against the store.
    fn handle_store_error(&self, attempted: Option<StoreKey>, error: &StoreError) -> GuardResult {
        let full = error.kind() == StoreErrorKind::Full;
        if full {
            increment(&self.counts.full);
        } else {
            increment(&self.counts.store_errors);
            // The write may have succeeded despite the error.
            if let Some(key) = attempted {
                self.add_orphan(key);
            }
        }
        tracing::debug!(%error, "failed to write a replay entry");
        match self.options.on_store_error {
            OnStoreError::Allow => {
                increment(&self.counts.unchecked);
                GuardResult::Pass
            }
            OnStoreError::Reject => {
                let reason = if full { "the replay store is full" } else { "try again later" };
                GuardResult::Refuse(Refusal::with_reply(EdgeCode::RateLimited.as_str(), reason))
            }
        }
    }

    fn add_orphan(&self, key: StoreKey) {
        let mut orphans = self.orphans.lock();
        if orphans.len() < MAX_ORPHANS || orphans.get(&key).is_some() {
            orphans.insert(key, (), self.clock.monotonic().saturating_add(self.options.lifetime));
        }
    }

    async fn with_timeout<T>(
        &self,
        call: impl Future<Output = Result<T, StoreError>> + Send,
    ) -> Result<T, StoreError> {
        let timed_out = || Err(StoreError::new(StoreErrorKind::Unavailable, "timed out"));
        port::timeout(&*self.clock, self.options.timeout, call).await.unwrap_or_else(timed_out)
    }
}

#[async_trait]
impl AsyncGuard for SharedReplayGuard {
    fn name(&self) -> &'static str {
        "shared-replay"
    }

    fn stage(&self) -> Stage {
        Stage::Storage
    }

    async fn check(&self, incoming: &IncomingMessage<'_>, _now: Now) -> GuardResult {
        if incoming.inbound().awaited {
            return GuardResult::Pass;
        }
        self.reserve(incoming).await
    }

    async fn release(&self, incoming: &IncomingMessage<'_>, reservation: Reservation) {
        let Some(key) = key(&self.realm, &incoming.inbound()) else { return };
        let revision = Revision(reservation.id());
        match self.with_timeout(self.store.remove(&key, Some(revision))).await {
            // A conflict means that the entry now belongs to another reservation.
            Ok(RemoveOutcome::Done | RemoveOutcome::Conflict) => {}
            Err(error) => {
                increment(&self.counts.release_failures);
                tracing::debug!(%error, "failed to release a replay entry");
                self.add_orphan(key);
            }
        }
    }

    fn replay_store(&self) -> Option<&Arc<dyn KeyValue>> {
        Some(&self.store)
    }

    fn reclaim(&self, now: Now) -> usize {
        self.orphans.lock().remove_expired(now.monotonic).len()
    }

    fn metrics(&self) -> Vec<(&'static str, u64)> {
        let Counts {
            replayed,
            no_id,
            store_errors,
            full,
            unchecked,
            orphans_reused,
            release_failures,
        } = &self.counts;
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        vec![
            ("replayed", read(replayed)),
            ("no_id", read(no_id)),
            ("store_errors", read(store_errors)),
            ("store_full", read(full)),
            ("unchecked", read(unchecked)),
            ("orphans_reused", read(orphans_reused)),
            ("release_failures", read(release_failures)),
            ("orphans", self.orphans.lock().len() as u64),
        ]
    }
}

/// Returns the store key of a message's replay entry, or `None` if the message has no ID.
fn key(realm: &RealmName, inbound: &Inbound<'_>) -> Option<StoreKey> {
    // These labels are hashed into stored keys, so they must not change.
    let (namespace, id) = match inbound.replay_id()? {
        ReplayId::Message(id) => ("message", id),
        ReplayId::Reply(id) => ("reply", id),
    };
    let mut hash = Sha256::new();
    // Realm names are never empty, so all messages without a sender share one namespace.
    for part in ["mesh/replay/1", realm.as_str(), namespace, inbound.from_realm.unwrap_or(""), id] {
        // The length prefix distinguishes ("a", "bc") from ("ab", "c").
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    let hex: String = hash.finalize().iter().take(20).map(|byte| format!("{byte:02x}")).collect();
    StoreKey::new(hex).ok()
}

fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

impl fmt::Debug for SharedReplayGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedReplayGuard")
            .field("realm", &self.realm)
            .field("store", &self.store)
            .field("options", &self.options)
            .field("counts", &self.counts)
            .finish_non_exhaustive()
    }
}
