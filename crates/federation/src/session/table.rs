//! Sessions and the table that enforces their limits.

use std::time::Duration;

use mesh_core::guard::Now;
use mesh_core::mx::Profile;
use mesh_core::name::RealmName;
use mesh_core::time::Timestamp;

use crate::expiring::{ExpiringMap, QuotaUsage, millis, to_wall_clock};

/// Limits on the duration and number of sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct SessionLimits {
    /// How long a session lasts after a registration or heartbeat. Default: 30 s (protocol §8).
    pub lifetime: Duration,
    /// The maximum number of sessions per principal. Default: 64.
    pub per_principal: usize,
    /// The maximum number of sessions per realm. Default: 1,000.
    pub per_realm: usize,
    /// The maximum total number of sessions. Default: 1,000,000.
    pub total: usize,
    /// The maximum length of a principal key in bytes. Default: 512.
    pub max_principal_bytes: usize,
}

impl Default for SessionLimits {
    fn default() -> Self {
        Self {
            lifetime: Duration::from_secs(30),
            per_principal: 64,
            per_realm: 1_000,
            total: 1_000_000,
            max_principal_bytes: 512,
        }
    }
}

/// The presence of a principal in one realm. That realm is called the session's *tab*, because it
/// is often a browser tab.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Session {
    /// The [`principal_key`](mesh_core::mx::principal_key) of the principal.
    pub principal: String,
    /// The realm of the tab.
    pub tab_realm: RealmName,
    /// The profile of the registration, which is also used for pushed events.
    pub profile: Profile,
    /// The expiry time on the monotonic clock, in milliseconds.
    pub expiry_ms: u64,
    /// The revision of the store entry, or 0 without a store.
    pub(super) revision: u64,
}

impl Session {
    /// Returns the expiry time on the wall clock.
    #[must_use]
    pub fn expires_at(&self, now: Now) -> Timestamp {
        to_wall_clock(self.expiry_ms, now)
    }

    pub(super) fn is_live(&self, now: Now) -> bool {
        self.expiry_ms > millis(now.monotonic)
    }
}

/// The reason why a session was not registered or extended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SessionRefusal {
    /// The principal has reached [`SessionLimits::per_principal`].
    #[error("per-principal session limit reached")]
    PrincipalFull,
    /// The realm has reached [`SessionLimits::per_realm`].
    #[error("per-realm session limit reached")]
    RealmFull,
    /// The directory has reached [`SessionLimits::total`].
    #[error("total session limit reached")]
    Full,
    /// The principal key exceeds [`SessionLimits::max_principal_bytes`].
    #[error("the principal key is too long")]
    PrincipalTooLong,
    /// The principal has no session in this realm, or it has expired.
    #[error("the principal has no session in this realm")]
    NotFound,
}

/// The sessions of a realm, keyed by principal and tab realm.
#[derive(Debug, Default)]
pub(super) struct SessionTable {
    pub(super) sessions: ExpiringMap<(String, String), Session>,
    per_realm: QuotaUsage,
}

impl SessionTable {
    /// Checks the limits and returns a new or extended session, without changing the table.
    pub(super) fn plan(
        &self,
        limits: &SessionLimits,
        principal: &str,
        tab_realm: &RealmName,
        profile: Profile,
        now: Now,
    ) -> Result<Session, SessionRefusal> {
        if principal.len() > limits.max_principal_bytes {
            return Err(SessionRefusal::PrincipalTooLong);
        }
        if self.get(principal, tab_realm).is_none() {
            if self.tabs(principal).count() >= limits.per_principal {
                return Err(SessionRefusal::PrincipalFull);
            }
            if self.per_realm.get(tab_realm.as_str()) >= limits.per_realm {
                return Err(SessionRefusal::RealmFull);
            }
            if self.sessions.len() >= limits.total {
                return Err(SessionRefusal::Full);
            }
        }
        Ok(Session {
            principal: principal.to_owned(),
            tab_realm: tab_realm.clone(),
            profile,
            expiry_ms: millis(now.monotonic).saturating_add(millis(limits.lifetime)),
            revision: 0,
        })
    }

    pub(super) fn get(&self, principal: &str, tab_realm: &RealmName) -> Option<&Session> {
        self.sessions.get(&(principal.to_owned(), tab_realm.as_str().to_owned()))
    }

    /// Iterates over the sessions of `principal` in realm order, including expired ones.
    pub(super) fn tabs(&self, principal: &str) -> impl Iterator<Item = &Session> {
        let sessions = self.sessions.range((principal.to_owned(), String::new())..);
        sessions.take_while(move |session| session.principal == principal)
    }

    /// Inserts or replaces a session, unless the table has a later revision of it.
    pub(super) fn insert(&mut self, session: Session) {
        let key = (session.principal.clone(), session.tab_realm.as_str().to_owned());
        match self.sessions.get(&key) {
            Some(existing) if existing.revision > session.revision => return,
            Some(_) => {}
            None => self.per_realm.increment(&key.1),
        }
        let deadline = Duration::from_millis(session.expiry_ms);
        self.sessions.insert(key, session, deadline);
    }

    /// Removes the expired sessions and returns the next expiry time.
    pub(super) fn expire(&mut self, now: Duration) -> Option<Duration> {
        for (_, session) in self.sessions.remove_expired(now) {
            self.per_realm.decrement(session.tab_realm.as_str());
        }
        self.sessions.next_deadline()
    }
}
