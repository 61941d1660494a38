//! Lease persistence, and the lock that elects one active forwarder among a realm's gateways.
//!
//! The lock is a store entry with a time to live, which its holder renews. The holder counts the
//! time to live from just before each write, so it stops forwarding before the entry expires and
//! another gateway can acquire the lock.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::guard::Now;
use mesh_core::mx::{MxPath, Profile};
use mesh_core::name::RealmName;
use mesh_core::port::Clock;
use mesh_core::store::{Change, KeyValue, Precondition, StoreError, StoreKey, WriteOutcome};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::forward::{Counts, increment};
use super::request::{check_source, parse_sink};
use super::table::{Lease, LeaseId};
use crate::expiring::{millis, to_monotonic};
use crate::state::{next_change, store_key};

const LOCK_KEY: &str = "forwarder";
const LEASE_PREFIX: &str = "lease.";
const VERSION: u8 = 1;

/// Options for a facade that has a [`store`](super::FederationOptions::store).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailoverOptions {
    /// The name of this gateway, unique among the running gateways of its realm.
    ///
    /// An active forwarder that restarts under the same name resumes immediately. Otherwise it
    /// waits for its previous lock to expire. Default: a random name.
    pub gateway: Option<String>,
    /// The time to live of the forwarder lock, which is renewed three times per period.
    ///
    /// If the active forwarder is killed, events are lost for up to this long and the sinks are
    /// notified. Default: 15 s.
    pub lock_ttl: Duration,
    /// How long an expired lease stays in the store, so that a gateway that starts later can still
    /// notify its sink. Default: 1 hour.
    pub expired_retention: Duration,
}

impl Default for FailoverOptions {
    fn default() -> Self {
        Self {
            gateway: None,
            lock_ttl: Duration::from_secs(15),
            expired_retention: Duration::from_secs(3600),
        }
    }
}

/// The stored form of a lease.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    v: u8,
    source_path: String,
    sink_realm: RealmName,
    sink_path: String,
    profile: String,
    expires_at_ms: i64,
}

/// Parses the entry of key `lease.<id>`.
///
/// Stored values are untrusted, so this accepts only leases that `subscribe` could have granted.
fn parse_record(
    realm: &RealmName,
    id: &str,
    value: &[u8],
    max_duration: Duration,
    now: Now,
) -> Result<Lease, Box<dyn Error>> {
    let record: Record = serde_json::from_slice(value)?;
    if record.v != VERSION {
        return Err(format!("unsupported version {}", record.v).into());
    }
    let lease = Lease {
        source: MxPath::new(record.source_path)?,
        sink_path: parse_sink(&record.sink_realm, record.sink_path)?,
        sink_realm: record.sink_realm,
        profile: Profile::from_name(&record.profile).ok_or("unknown profile")?,
        expiry_ms: to_monotonic(record.expires_at_ms, max_duration, now),
    };
    check_source(realm, &lease.source)?;
    if lease.sink_realm == *realm {
        return Err("a realm cannot lease its own events".into());
    }
    if lease.id() != id.parse()? {
        return Err("the key does not match the lease".into());
    }
    Ok(lease)
}

/// The lease records and the forwarder lock of one realm.
pub(super) struct LeaseStore {
    pub(super) store: Arc<dyn KeyValue>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) counts: Arc<Counts>,
    pub(super) options: FailoverOptions,
    /// The value that this facade writes to the lock: `<gateway name>.<instance ID>`.
    pub(super) owner: String,
    /// The monotonic time until which this facade holds the lock.
    pub(super) locked_until: Mutex<Duration>,
}

impl LeaseStore {
    pub(super) async fn save(&self, lease: &Lease) -> Result<(), StoreError> {
        let now = Now::from_clock(&*self.clock);
        let record = Record {
            v: VERSION,
            source_path: lease.source.as_str().to_owned(),
            sink_realm: lease.sink_realm.clone(),
            sink_path: lease.sink_path.as_str().to_owned(),
            profile: lease.profile.name().to_owned(),
            expires_at_ms: lease.expires_at(now).as_millis(),
        };
        // Serialising strings and integers cannot fail.
        let value = serde_json::to_vec(&record).unwrap_or_default().into();
        let remaining =
            Duration::from_millis(lease.expiry_ms.saturating_sub(millis(now.monotonic)));
        let ttl = remaining.saturating_add(self.options.expired_retention);
        let key = store_key(format!("{LEASE_PREFIX}{}", lease.id()))?;
        self.observe(self.store.write(&key, value, ttl, Precondition::Any).await).map(drop)
    }

    pub(super) async fn delete(&self, id: LeaseId) -> Result<(), StoreError> {
        let key = store_key(format!("{LEASE_PREFIX}{id}"))?;
        self.observe(self.store.remove(&key, None).await).map(drop)
    }

    /// Reads all leases, including expired ones. Invalid entries are counted and skipped.
    pub(super) async fn load(
        &self,
        realm: &RealmName,
        max_duration: Duration,
    ) -> Result<Vec<Lease>, StoreError> {
        let mut changes = self.observe(self.store.watch().await)?;
        let mut entries = BTreeMap::new();
        loop {
            match self.observe(next_change(&mut changes).await)? {
                Change::Written(key, entry) => entries.insert(key, entry),
                Change::Removed(key) => entries.remove(&key),
                Change::CaughtUp => break,
            };
        }
        let now = Now::from_clock(&*self.clock);
        let leases = entries.iter().filter_map(|(key, entry)| {
            let id = key.as_str().strip_prefix(LEASE_PREFIX)?;
            let lease = parse_record(realm, id, &entry.value, max_duration, now);
            if let Err(error) = &lease {
                increment(&self.counts.invalid_records);
                tracing::warn!(%key, %error, "skipping invalid lease record");
            }
            lease.ok()
        });
        Ok(leases.collect())
    }

    pub(super) fn holds_lock(&self) -> bool {
        let locked_until = self.locked_until.lock();
        self.clock.monotonic() < *locked_until
    }

    /// Acquires the lock if it is free or was left by a gateway of the same name.
    pub(super) async fn try_lock(&self) -> Result<bool, StoreError> {
        let key = store_key(LOCK_KEY)?;
        let started = self.clock.monotonic();
        let expected = match self.observe(self.store.read(&key).await)? {
            None => Precondition::Absent,
            Some(entry) if gateway_name(&entry.value) == gateway_name(self.owner.as_bytes()) => {
                Precondition::Revision(entry.revision)
            }
            Some(_) => return Ok(false),
        };
        let locked = self.write_lock(&key, expected).await?;
        if locked {
            *self.locked_until.lock() = started.saturating_add(self.options.lock_ttl);
        }
        Ok(locked)
    }

    /// Renews the lock periodically and returns when it is lost.
    pub(super) async fn hold_lock(&self) {
        while self.holds_lock() {
            self.clock.sleep(self.renewal_interval()).await;
            // A failed renewal is retried for as long as the previous one is valid.
            if matches!(self.renew_lock().await, Ok(false)) {
                *self.locked_until.lock() = Duration::ZERO;
            }
        }
        tracing::warn!("lost the forwarder lock; lease forwarding stopped");
    }

    async fn renew_lock(&self) -> Result<bool, StoreError> {
        let key = store_key(LOCK_KEY)?;
        let started = self.clock.monotonic();
        let entry = self.observe(self.store.read(&key).await)?;
        let Some(entry) = entry.filter(|entry| entry.value == self.owner.as_bytes()) else {
            return Ok(false);
        };
        let written = self.write_lock(&key, Precondition::Revision(entry.revision)).await?;
        let mut locked_until = self.locked_until.lock();
        // A late renewal counts as losing the lock: events were not forwarded while it was overdue,
        // so the sinks must be notified.
        let renewed = written && self.clock.monotonic() < *locked_until;
        if renewed {
            *locked_until = started.saturating_add(self.options.lock_ttl);
        }
        Ok(renewed)
    }

    async fn write_lock(&self, key: &StoreKey, expected: Precondition) -> Result<bool, StoreError> {
        let write =
            self.store.write(key, self.owner.clone().into(), self.options.lock_ttl, expected);
        Ok(matches!(self.observe(write.await)?, WriteOutcome::Done(_)))
    }

    /// Releases the lock if this facade holds it. If that fails, the lock expires instead.
    pub(super) async fn unlock(&self) {
        *self.locked_until.lock() = Duration::ZERO;
        if let Ok(key) = store_key(LOCK_KEY)
            && let Ok(Some(entry)) = self.observe(self.store.read(&key).await)
            && entry.value == self.owner.as_bytes()
        {
            let _ = self.observe(self.store.remove(&key, Some(entry.revision)).await);
        }
    }

    /// Waits until the lock is released or expires.
    pub(super) async fn unlocked(&self) -> Result<(), StoreError> {
        let mut changes = self.observe(self.store.watch().await)?;
        let mut locked = false;
        loop {
            match self.observe(next_change(&mut changes).await)? {
                Change::Written(key, _) if key.as_str() == LOCK_KEY => locked = true,
                Change::Removed(key) if key.as_str() == LOCK_KEY => return Ok(()),
                Change::CaughtUp if !locked => return Ok(()),
                _ => {}
            }
        }
    }

    pub(super) fn renewal_interval(&self) -> Duration {
        self.options.lock_ttl / 3
    }

    /// Counts and logs a failed store call.
    fn observe<T>(&self, result: Result<T, StoreError>) -> Result<T, StoreError> {
        result.inspect_err(|error| {
            increment(&self.counts.store_failures);
            tracing::warn!(%error, "lease store operation failed");
        })
    }
}

/// Returns the gateway name in a lock value.
fn gateway_name(owner: &[u8]) -> Option<&[u8]> {
    owner.rsplitn(2, |byte| *byte == b'.').nth(1)
}
