//! Leases and the table that enforces their rules.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::guard::Now;
use mesh_core::mx::{MxPath, Profile};
use mesh_core::name::RealmName;
use mesh_core::time::Timestamp;
use sha2::{Digest as _, Sha256};

use crate::ListedRealms;
use crate::expiring::{ExpiringMap, QuotaUsage, millis, to_wall_clock};

/// The ID of a lease: a 128-bit hash of its source, sink realm and sink path.
///
/// Every gateway of a realm computes the same ID for the same lease, also after a restart. The ID
/// is not a secret: ownership is checked against the requesting realm. Its text form is 32
/// lowercase hex digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub(super) u128);

/// The error returned when parsing an invalid [`LeaseId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid lease ID: expected 32 lowercase hex digits")]
#[non_exhaustive]
pub struct LeaseIdError;

impl LeaseId {
    /// Returns the ID of the lease that forwards `source` to `sink_path` in `sink_realm`.
    #[must_use]
    pub fn new(source: &MxPath<'_>, sink_realm: &str, sink_path: &MxPath<'_>) -> Self {
        let mut hash = Sha256::new();
        // Names cannot contain the separator.
        for part in ["mesh lease 1", source.as_str(), sink_realm, sink_path.as_str()] {
            hash.update(part.as_bytes());
            hash.update(b"\n");
        }
        Self(hash.finalize().iter().take(16).fold(0, |id, byte| id << 8 | u128::from(*byte)))
    }
}

impl FromStr for LeaseId {
    type Err = LeaseIdError;

    fn from_str(text: &str) -> Result<Self, LeaseIdError> {
        let digit = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
        if text.len() != 32 || !text.bytes().all(digit) {
            return Err(LeaseIdError);
        }
        u128::from_str_radix(text, 16).map(Self).map_err(|_| LeaseIdError)
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LeaseId({self})")
    }
}

/// Limits on the duration and number of leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaseLimits {
    /// The duration of a lease if the subscriber requests none. Default: 60 s (protocol §8).
    pub lifetime: Duration,
    /// The maximum duration; longer requests are reduced to it. Default: 1 hour (protocol §8).
    pub max_lifetime: Duration,
    /// The maximum number of leases per realm. Default: 1,000.
    pub per_realm: usize,
    /// The maximum total number of leases. Default: 1,000,000.
    pub total: usize,
    /// The maximum number of distinct sources, each of which is a subscription on the local bus.
    /// Default: 20,000.
    pub sources: usize,
}

impl Default for LeaseLimits {
    fn default() -> Self {
        Self {
            lifetime: Duration::from_secs(60),
            max_lifetime: Duration::from_secs(3600),
            per_realm: 1_000,
            total: 1_000_000,
            sources: 20_000,
        }
    }
}

/// A request for a lease.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct LeaseRequest {
    /// The event to forward: a local path that passes `check_source`.
    pub(crate) source: MxPath<'static>,
    /// The requesting realm, as reported by the gateway. Never taken from the request body.
    pub(crate) sink_realm: RealmName,
    /// The destination path in the sink realm.
    pub(crate) sink_path: MxPath<'static>,
    /// The profile of the request, which is also used for events and notices.
    pub(crate) profile: Profile,
    /// The requested duration.
    pub(crate) duration: Option<Duration>,
}

impl LeaseRequest {
    /// Returns the ID of the requested lease.
    pub(crate) fn id(&self) -> LeaseId {
        LeaseId::new(&self.source, self.sink_realm.as_str(), &self.sink_path)
    }
}

/// A granted lease.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Lease {
    /// The forwarded event.
    #[doc(alias = "sourceTopic")]
    pub source: MxPath<'static>,
    /// The realm that owns the lease and receives the events.
    pub sink_realm: RealmName,
    /// The destination path in the sink realm.
    pub sink_path: MxPath<'static>,
    /// The profile of events and notices.
    pub profile: Profile,
    /// The expiry time on the monotonic clock, in milliseconds.
    pub expiry_ms: u64,
}

impl Lease {
    /// Returns the lease's ID.
    #[must_use]
    pub fn id(&self) -> LeaseId {
        LeaseId::new(&self.source, self.sink_realm.as_str(), &self.sink_path)
    }

    /// Returns the expiry time on the wall clock.
    #[doc(alias = "expiresAtMs")]
    #[must_use]
    pub fn expires_at(&self, now: Now) -> Timestamp {
        to_wall_clock(self.expiry_ms, now)
    }

    /// Returns whether the lease has expired.
    pub(crate) fn is_expired(&self, now: Now) -> bool {
        self.expiry_ms <= millis(now.monotonic)
    }
}

/// The reason why a lease was not granted, refreshed or ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LeaseRefusal {
    /// The realm has reached [`LeaseLimits::per_realm`].
    #[error("per-realm lease limit reached")]
    RealmFull,
    /// The table has reached [`LeaseLimits::total`].
    #[error("total lease limit reached")]
    Full,
    /// The table has reached [`LeaseLimits::sources`].
    #[error("too many different events have leases")]
    SourcesFull,
    /// The lease does not exist or belongs to another realm. The two cases are deliberately
    /// indistinguishable.
    #[error("the realm has no lease with this ID")]
    NotFound,
    /// A different lease has the same ID.
    #[error("another lease has the same ID")]
    Collision,
}

/// The leases that a realm has granted. It performs no I/O; time is an argument.
///
/// - Each combination of source, sink realm and sink path has one lease, which can be extended but
///   never shortened.
/// - An expired lease forwards no events and cannot be refreshed, but stays until it is removed.
///
/// A change takes two steps, so that the caller can write it to the store in between: `plan_grant`
/// or `plan_refresh` decides, and `insert` applies the decision.
#[derive(Debug)]
pub(crate) struct LeaseTable {
    limits: LeaseLimits,
    leases: ExpiringMap<LeaseId, Arc<Lease>>,
    by_source: BTreeMap<String, BTreeSet<LeaseId>>,
    per_realm: QuotaUsage,
    pub(super) listed: ListedRealms,
}

impl LeaseTable {
    /// Creates an empty table.
    pub(crate) fn new(limits: LeaseLimits) -> Self {
        Self {
            limits,
            leases: ExpiringMap::default(),
            by_source: BTreeMap::new(),
            per_realm: QuotaUsage::default(),
            listed: ListedRealms::default(),
        }
    }

    /// Returns the number of leases, including expired ones that have not been removed yet.
    pub(crate) fn len(&self) -> usize {
        self.leases.len()
    }

    /// Returns the lease with this ID.
    pub(crate) fn lease(&self, id: LeaseId) -> Option<Lease> {
        self.leases.get(&id).map(|lease| Lease::clone(lease))
    }

    /// Returns the earliest expiry time on the monotonic clock.
    pub(crate) fn next_expiry(&self) -> Option<Duration> {
        self.leases.next_deadline()
    }

    /// Returns the unexpired leases of `source`.
    pub(crate) fn sinks(
        &self,
        source: &MxPath<'_>,
        now: Now,
    ) -> impl Iterator<Item = (LeaseId, &Arc<Lease>)> {
        let ids = self.by_source.get(source.as_str()).into_iter().flatten();
        ids.filter_map(move |id| Some((*id, self.leases.get_live(id, now.monotonic)?)))
    }

    /// Returns the new or extended lease for `request`, without changing the table.
    pub(super) fn plan_grant(
        &self,
        request: &LeaseRequest,
        now: Now,
    ) -> Result<Lease, LeaseRefusal> {
        let LeaseRequest { source, sink_realm, sink_path, profile, duration } = request.clone();
        let mut expiry_ms = self.deadline(duration, now);
        if let Some(existing) = self.leases.get(&request.id()) {
            let is_same_lease = existing.source == source
                && existing.sink_realm == sink_realm
                && existing.sink_path == sink_path;
            if !is_same_lease {
                return Err(LeaseRefusal::Collision);
            }
            expiry_ms = expiry_ms.max(existing.expiry_ms);
        } else {
            self.check_capacity(request)?;
        }
        Ok(Lease { source, sink_realm, sink_path, profile, expiry_ms })
    }

    fn check_capacity(&self, request: &LeaseRequest) -> Result<(), LeaseRefusal> {
        let realm = request.sink_realm.as_str();
        if self.per_realm.get(realm) >= self.limits.per_realm {
            return Err(LeaseRefusal::RealmFull);
        }
        // A listed realm is exempt from the remaining limits, which other realms could use up.
        if self.listed.contains(realm) {
            return Ok(());
        }
        if self.len() >= self.limits.total {
            return Err(LeaseRefusal::Full);
        }
        let is_new_source = !self.has_source(request.source.as_str());
        if is_new_source && self.by_source.len() >= self.limits.sources {
            return Err(LeaseRefusal::SourcesFull);
        }
        Ok(())
    }

    /// Returns the extended lease, without changing the table. The lease must belong to `realm`.
    pub(super) fn plan_refresh(
        &self,
        id: LeaseId,
        realm: &RealmName,
        duration: Option<Duration>,
        now: Now,
    ) -> Result<Lease, LeaseRefusal> {
        let lease = self.owned_by(id, realm)?;
        if lease.is_expired(now) {
            return Err(LeaseRefusal::NotFound);
        }
        Ok(Lease { expiry_ms: lease.expiry_ms.max(self.deadline(duration, now)), ..lease })
    }

    pub(super) fn owned_by(&self, id: LeaseId, realm: &RealmName) -> Result<Lease, LeaseRefusal> {
        self.lease(id).filter(|lease| lease.sink_realm == *realm).ok_or(LeaseRefusal::NotFound)
    }

    /// Inserts or replaces a lease without checking the limits.
    pub(crate) fn insert(&mut self, lease: Lease) {
        let id = lease.id();
        let lease = Arc::new(lease);
        let deadline = Duration::from_millis(lease.expiry_ms);
        let is_new = self.leases.insert(id, Arc::clone(&lease), deadline).is_none();
        if is_new {
            self.by_source.entry(lease.source.as_str().to_owned()).or_default().insert(id);
            self.per_realm.increment(lease.sink_realm.as_str());
        }
    }

    pub(super) fn remove(&mut self, id: LeaseId) -> Option<Lease> {
        let lease = self.leases.remove(&id)?;
        self.per_realm.decrement(lease.sink_realm.as_str());
        if let Some(ids) = self.by_source.get_mut(lease.source.as_str()) {
            ids.remove(&id);
            if ids.is_empty() {
                self.by_source.remove(lease.source.as_str());
            }
        }
        Some(Arc::unwrap_or_clone(lease))
    }

    /// Removes all leases and returns the previous table.
    pub(super) fn take(&mut self) -> Self {
        std::mem::replace(self, Self { listed: self.listed.clone(), ..Self::new(self.limits) })
    }

    pub(super) fn next_expired(&self, now: Now) -> Option<LeaseId> {
        self.leases.expired(now.monotonic)
    }

    pub(super) fn has_source(&self, source: &str) -> bool {
        self.by_source.contains_key(source)
    }

    /// Iterates over all leases in ID order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Lease>> {
        self.leases.iter().map(|(_, lease)| lease)
    }

    fn deadline(&self, requested: Option<Duration>, now: Now) -> u64 {
        let duration = requested.unwrap_or(self.limits.lifetime).min(self.limits.max_lifetime);
        millis(now.monotonic).saturating_add(millis(duration))
    }
}

/// Both steps of each change at once, for tests without a store.
#[cfg(test)]
impl LeaseTable {
    pub(crate) fn grant(
        &mut self,
        request: &LeaseRequest,
        now: Now,
    ) -> Result<Lease, LeaseRefusal> {
        self.plan_grant(request, now).inspect(|lease| self.insert(lease.clone()))
    }

    pub(crate) fn refresh(
        &mut self,
        id: LeaseId,
        realm: &RealmName,
        duration: Option<Duration>,
        now: Now,
    ) -> Result<Lease, LeaseRefusal> {
        self.plan_refresh(id, realm, duration, now).inspect(|lease| self.insert(lease.clone()))
    }

    pub(crate) fn end(&mut self, id: LeaseId, realm: &RealmName) -> Result<Lease, LeaseRefusal> {
        self.owned_by(id, realm).inspect(|_| drop(self.remove(id)))
    }

    pub(crate) fn expire(&mut self, now: Now) -> Option<Lease> {
        self.remove(self.next_expired(now)?)
    }
}
