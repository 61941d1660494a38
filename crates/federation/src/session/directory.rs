//! The session directory and its replication through a shared store.
//!
//! A session is created by `register`, extended by `heartbeat`, and ends only by expiry. Each change
//! is written to the store first and then to the local table, so a confirmed session survives a
//! restart. The `replicate` task applies the writes of all gateways, including this one's, and the
//! table uses their revisions to ignore a write that arrives late.

use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mesh_core::guard::Now;
use mesh_core::mx::Profile;
use mesh_core::name::RealmName;
use mesh_core::port::Clock;
use mesh_core::store::{
    Change, Changes, Entry, KeyValue, Precondition, StoreError, StoreKey, WriteOutcome,
};
use mesh_core::time::Backoff;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tokio::sync::Notify;

use super::table::{Session, SessionLimits, SessionRefusal, SessionTable};
use crate::ListedRealms;
use crate::expiring::{sleep_until, to_monotonic};
use crate::local::Task;
use crate::state::{next_change, store_key};

const BACKOFF: Backoff = Backoff { min: Duration::from_millis(100), max: Duration::from_secs(10) };
const KEY_PREFIX: &str = "session.";
const VERSION: u8 = 1;

/// Tracks the realms in which each principal is present (protocol §8).
///
/// With a store, a session is persisted before it is confirmed and replicated to every gateway that
/// shares the store. Lookups read the local replica, which may briefly lag behind other gateways.
pub struct SessionDirectory {
    inner: Arc<Inner>,
    listed: ListedRealms,
    _tasks: Vec<Task>,
}

struct Inner {
    clock: Arc<dyn Clock>,
    table: Mutex<SessionTable>,
    limits: SessionLimits,
    store: Option<Arc<dyn KeyValue>>,
    deadlines_changed: Notify,
    invalid_records: AtomicU64,
    store_failures: AtomicU64,
}

/// The error returned when a session cannot be registered or extended.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SessionError {
    /// A limit is reached, or the session does not exist.
    #[error(transparent)]
    Refused(#[from] SessionRefusal),
    /// The shared store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// A snapshot of a directory's state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DirectoryStatus {
    /// The number of sessions.
    pub sessions: usize,
    /// Invalid entries in the shared store, which were skipped.
    pub invalid_records: u64,
    /// Failed calls to the shared store.
    pub store_failures: u64,
}

impl SessionDirectory {
    /// Opens a directory and loads the sessions in `store`.
    ///
    /// # Errors
    /// Returns an error if the store cannot be read.
    pub async fn open(
        clock: Arc<dyn Clock>,
        limits: SessionLimits,
        store: Option<Arc<dyn KeyValue>>,
    ) -> Result<Self, StoreError> {
        let inner = Arc::new(Inner {
            clock,
            table: Mutex::default(),
            limits,
            store,
            deadlines_changed: Notify::new(),
            invalid_records: AtomicU64::new(0),
            store_failures: AtomicU64::new(0),
        });
        let mut tasks = vec![Task::spawn(Arc::clone(&inner).expire())];
        if let Some(store) = &inner.store {
            let changes = inner.load(&**store).await?;
            tasks.push(Task::spawn(Arc::clone(&inner).replicate(Arc::clone(store), changes)));
        }
        Ok(Self { inner, listed: ListedRealms::default(), _tasks: tasks })
    }

    /// Exempts `listed` from the total and per-principal limits, which other realms could use up.
    #[must_use]
    pub fn with_listed(self, listed: ListedRealms) -> Self {
        Self { listed, ..self }
    }

    /// Returns the current status.
    #[must_use]
    pub fn status(&self) -> DirectoryStatus {
        DirectoryStatus {
            sessions: self.inner.table.lock().sessions.len(),
            invalid_records: self.inner.invalid_records.load(Ordering::Relaxed),
            store_failures: self.inner.store_failures.load(Ordering::Relaxed),
        }
    }

    /// Registers or extends the session of `principal` in `tab_realm`.
    ///
    /// # Errors
    /// Returns an error if a limit is reached or the store fails.
    pub async fn register(
        &self,
        principal: &str,
        tab_realm: &RealmName,
        profile: Profile,
    ) -> Result<Session, SessionError> {
        let inner = &self.inner;
        let now = self.now();
        let mut limits = inner.limits;
        if self.listed.contains(tab_realm.as_str()) {
            limits.total = usize::MAX;
            limits.per_principal = usize::MAX;
        }
        let mut session = inner.table.lock().plan(&limits, principal, tab_realm, profile, now)?;
        if let Some(store) = &inner.store {
            let key = session_key(principal, tab_realm)?;
            let value = Record::encode(&session, now).into();
            // The last writer wins, because it has the most recent heartbeat.
            let written = store.write(&key, value, inner.limits.lifetime, Precondition::Any).await;
            if let WriteOutcome::Done(revision) = inner.observe(written)? {
                session.revision = revision.0;
            }
        }
        inner.insert(session.clone());
        Ok(session)
    }

    /// Extends an existing session.
    ///
    /// # Errors
    /// Returns an error if the session does not exist, has expired or the store fails.
    pub async fn heartbeat(
        &self,
        principal: &str,
        tab_realm: &RealmName,
    ) -> Result<Session, SessionError> {
        let inner = &self.inner;
        let is_live = |session: &Session| session.is_live(self.now());
        let mut existing = inner.table.lock().get(principal, tab_realm).cloned().filter(is_live);
        if existing.is_none()
            && let Some(store) = &inner.store
        {
            // Another gateway may have registered the session a moment ago.
            let key = session_key(principal, tab_realm)?;
            let entry = inner.observe(store.read(&key).await)?;
            existing = entry.and_then(|entry| inner.decode(&key, &entry)).filter(is_live);
        }
        let existing = existing.ok_or(SessionRefusal::NotFound)?;
        self.register(principal, tab_realm, existing.profile).await
    }

    /// Returns the unexpired sessions of `principal`, sorted by realm.
    #[must_use]
    pub fn lookup(&self, principal: &str) -> Vec<Session> {
        let table = self.inner.table.lock();
        let now = self.now();
        table.tabs(principal).filter(|session| session.is_live(now)).cloned().collect()
    }

    /// Returns up to `limit` sessions, sorted by principal and realm, after skipping `offset`.
    pub(crate) fn page(&self, offset: usize, limit: usize) -> Vec<Session> {
        let table = self.inner.table.lock();
        table.sessions.iter().skip(offset).take(limit).map(|(_, session)| session.clone()).collect()
    }

    pub(crate) fn now(&self) -> Now {
        Now::from_clock(&*self.inner.clock)
    }
}

impl Inner {
    fn insert(&self, session: Session) {
        self.table.lock().insert(session);
        self.deadlines_changed.notify_one();
    }

    /// Removes sessions when they expire.
    async fn expire(self: Arc<Self>) {
        loop {
            let deadline = self.table.lock().expire(self.clock.monotonic());
            tokio::select! {
                biased;
                () = sleep_until(&*self.clock, deadline) => {}
                () = self.deadlines_changed.notified() => {}
            }
        }
    }

    /// Loads the store's contents and returns the stream of later changes.
    async fn load(&self, store: &dyn KeyValue) -> Result<Changes, StoreError> {
        let mut changes = self.observe(store.watch().await)?;
        loop {
            match self.observe(next_change(&mut changes).await)? {
                Change::CaughtUp => return Ok(changes),
                change => self.apply(&change),
            }
        }
    }

    /// Applies store changes, and reloads the store whenever the watch fails.
    async fn replicate(self: Arc<Self>, store: Arc<dyn KeyValue>, mut changes: Changes) {
        loop {
            while let Ok(change) = self.observe(next_change(&mut changes).await) {
                self.apply(&change);
            }
            changes = self.reload(&*store).await;
        }
    }

    /// Retries [`load`](Self::load) until it succeeds.
    async fn reload(&self, store: &dyn KeyValue) -> Changes {
        let mut attempt = 0;
        loop {
            self.clock.sleep(BACKOFF.max_delay(attempt)).await;
            match self.load(store).await {
                Ok(changes) => return changes,
                Err(_) => attempt = attempt.saturating_add(1),
            }
        }
    }

    /// Applies a change from the store. Removals are ignored, because sessions end only by expiry.
    fn apply(&self, change: &Change) {
        if let Change::Written(key, entry) = change
            && key.as_str().starts_with(KEY_PREFIX)
            && let Some(session) = self.decode(key, entry)
        {
            self.insert(session);
        }
    }

    fn decode(&self, key: &StoreKey, entry: &Entry) -> Option<Session> {
        let session = Record::decode(key, entry, &self.limits, Now::from_clock(&*self.clock));
        if let Err(error) = &session {
            self.invalid_records.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(%key, %error, "skipping invalid session record");
        }
        session.ok()
    }

    /// Counts and logs a failed store call.
    fn observe<T>(&self, result: Result<T, StoreError>) -> Result<T, StoreError> {
        result.inspect_err(|error| {
            self.store_failures.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(%error, "session store operation failed");
        })
    }
}

impl fmt::Debug for SessionDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SessionDirectory").field("status", &self.status()).finish_non_exhaustive()
    }
}

/// The stored form of a session.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    v: u8,
    principal: String,
    tab_realm: RealmName,
    profile: String,
    expires_at_ms: i64,
}

impl Record {
    fn encode(session: &Session, now: Now) -> Vec<u8> {
        let record = Self {
            v: VERSION,
            principal: session.principal.clone(),
            tab_realm: session.tab_realm.clone(),
            profile: session.profile.name().to_owned(),
            expires_at_ms: session.expires_at(now).as_millis(),
        };
        // Serialising strings and integers cannot fail.
        serde_json::to_vec(&record).unwrap_or_default()
    }

    /// Parses and validates an untrusted store entry.
    fn decode(
        key: &StoreKey,
        entry: &Entry,
        limits: &SessionLimits,
        now: Now,
    ) -> Result<Session, Box<dyn Error>> {
        let record: Self = serde_json::from_slice(&entry.value)?;
        if record.v != VERSION {
            return Err(format!("unsupported version {}", record.v).into());
        }
        if record.principal.len() > limits.max_principal_bytes {
            return Err(SessionRefusal::PrincipalTooLong.into());
        }
        if session_key(&record.principal, &record.tab_realm)? != *key {
            return Err("the key does not match the session".into());
        }
        Ok(Session {
            principal: record.principal,
            tab_realm: record.tab_realm,
            profile: Profile::from_name(&record.profile).ok_or("unknown profile")?,
            expiry_ms: to_monotonic(record.expires_at_ms, limits.lifetime, now),
            revision: entry.revision.0,
        })
    }
}

/// Returns the store key of a session. It is a hash, because a principal can be any string.
pub(super) fn session_key(principal: &str, tab_realm: &RealmName) -> Result<StoreKey, StoreError> {
    // Realm names cannot contain the separator.
    let hash = Sha256::digest(format!("{tab_realm}\n{principal}"));
    let hash = hash.iter().take(16).fold(0, |id, byte| id << 8 | u128::from(*byte));
    store_key(format!("{KEY_PREFIX}{hash:032x}"))
}
