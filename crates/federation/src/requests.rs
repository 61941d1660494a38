//! Correlation of outgoing requests with their replies (protocol §8).

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use mesh_core::json::RawJson;
use mesh_core::mx::{Envelope, ErrorBody, MsgType, Profile, RemoteReply};
use mesh_core::name::RealmName;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::limiter::{LimitReached, Permit, RealmLimiter};

/// The body of a reply, or the error that the responder sent.
pub type Reply = Result<RawJson<'static>, ErrorBody<'static>>;

/// A bounded table of requests that await a reply. Clones share the table.
///
/// The caller registers a request before sending it, and the gateway passes every incoming reply to
/// the table. A reply matches if it has the request's `correlationId` and names
/// the realm that was called, in either profile.
///
/// A legacy reply may omit its realm. It then matches by `correlationId` alone, provided that the
/// request was sent in the `matrix3` profile. Only the called realm knows that random ID, so this is
/// no less secure than checking an unauthenticated `fromRealm`.
#[derive(Clone)]
pub struct PendingRequests(Arc<Inner>);

struct Inner {
    limiter: RealmLimiter,
    state: Mutex<State>,
    /// The sink of each active [`Watch`](crate::Watch), by path. They are kept here because this
    /// table is the only state that a client shares with its gateway.
    sinks: Mutex<BTreeMap<String, Sink>>,
}

struct Sink {
    /// The watched realm.
    realm: RealmName,
    /// Reports lost events to the watch.
    gaps: watch::Sender<Gaps>,
}

#[derive(Default)]
struct State {
    requests: HashMap<String, Request>,
    closed: bool,
    counts: RequestCounts,
}

struct Request {
    realm: RealmName,
    profile: Profile,
    reply: oneshot::Sender<Reply>,
    _permit: Permit,
}

/// Limits on the number of pending requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestLimits {
    /// Maximum for one called realm. Default: 4,096.
    pub per_realm: usize,
    /// Maximum for all realms. Default: 65,536.
    pub total: usize,
}

impl Default for RequestLimits {
    fn default() -> Self {
        Self { per_realm: 4096, total: 65_536 }
    }
}

/// The result of matching a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[must_use]
pub(crate) enum ReplyMatch {
    /// The reply was delivered to the caller.
    Matched,
    /// No pending request has this `correlationId`.
    Unknown,
    /// The request was sent to a different realm and remains pending.
    WrongRealm,
}

/// Statistics of a [`PendingRequests`] table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RequestCounts {
    /// Requests that are pending now.
    pub pending: usize,
    /// Requests that received a reply.
    pub matched: u64,
    /// Requests that were cancelled or timed out.
    pub cancelled: u64,
    /// Requests that could not be registered.
    pub rejected: u64,
    /// Replies without a pending request: late, duplicate or meant for another caller.
    pub unknown: u64,
    /// Replies from a realm other than the one that was called.
    pub wrong_realm: u64,
}

/// The reason why a request cannot be added to [`PendingRequests`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RegisterError {
    /// The limit for the called realm is reached.
    #[error("limit of {limit} pending requests to this realm reached")]
    RealmFull {
        /// The configured limit.
        limit: usize,
    },
    /// The total limit is reached.
    #[error("limit of {limit} pending requests reached")]
    Full {
        /// The configured limit.
        limit: usize,
    },
    /// A pending request has the same `correlationId`.
    #[error("duplicate correlationId")]
    Duplicate,
    /// The table is closed.
    #[error("the request table is closed")]
    Closed,
}

/// The table was closed before a reply arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the request table is closed")]
pub(crate) struct TableClosedError;

impl PendingRequests {
    /// Creates an empty table.
    #[must_use]
    pub fn new(limits: RequestLimits) -> Self {
        let limiter = RealmLimiter::new(limits.total, limits.per_realm);
        Self(Arc::new(Inner { limiter, state: Mutex::default(), sinks: Mutex::default() }))
    }

    /// Registers a request that is about to be sent to `realm` in `profile`.
    ///
    /// # Errors
    /// Fails if a limit is reached, the ID is in use or the table is closed.
    pub(crate) fn register(
        &self,
        realm: &RealmName,
        correlation_id: &str,
        profile: Profile,
    ) -> Result<ReplyFuture, RegisterError> {
        let mut state = self.0.state.lock();
        let permit = if state.closed {
            Err(RegisterError::Closed)
        } else if state.requests.contains_key(correlation_id) {
            Err(RegisterError::Duplicate)
        } else {
            self.0.limiter.try_acquire(realm).map_err(|reached| match reached {
                LimitReached::Realm(limit) => RegisterError::RealmFull { limit },
                LimitReached::Total(limit) => RegisterError::Full { limit },
            })
        };
        let permit = permit.inspect_err(|_| state.counts.rejected += 1)?;
        let (sender, reply) = oneshot::channel();
        let request = Request { realm: realm.clone(), profile, reply: sender, _permit: permit };
        state.requests.insert(correlation_id.to_owned(), request);
        Ok(ReplyFuture { table: self.clone(), id: correlation_id.to_owned(), reply })
    }

    /// Delivers `reply` to the matching request. Only the first reply matches.
    pub(crate) fn complete(&self, reply: &RemoteReply<'_>) -> ReplyMatch {
        let realm = reply.from_realm.as_ref().map(AsRef::as_ref);
        self.complete_with(realm, &reply.correlation_id, || match &reply.outcome {
            Ok(body) => Ok(body.clone().into_owned()),
            Err(error) => Err(error.clone().into_owned()),
        })
    }

    /// Like [`complete`](Self::complete), but builds the reply only if a request matches.
    pub(crate) fn complete_with(
        &self,
        realm: Option<&str>,
        id: &str,
        reply: impl FnOnce() -> Reply,
    ) -> ReplyMatch {
        let mut state = self.0.state.lock();
        if state.requests.get(id).is_some_and(|request| !request.accepts(realm)) {
            state.counts.wrong_realm += 1;
            return ReplyMatch::WrongRealm;
        }
        let Some(Request { reply: sender, .. }) = state.requests.remove(id) else {
            state.counts.unknown += 1;
            return ReplyMatch::Unknown;
        };
        state.counts.matched += 1;
        drop(state);
        // A caller that cancels at this moment no longer needs the reply.
        let _ = sender.send(reply());
        ReplyMatch::Matched
    }

    /// Returns whether a reply from `realm` with this ID would match.
    pub(crate) fn is_pending(&self, realm: Option<&str>, id: &str) -> bool {
        self.0.state.lock().requests.get(id).is_some_and(|request| request.accepts(realm))
    }

    /// Fails all pending requests and rejects new ones.
    pub fn close(&self) {
        let mut state = self.0.state.lock();
        state.closed = true;
        let requests = std::mem::take(&mut state.requests);
        state.counts.cancelled += requests.len() as u64;
        // Unlock before the callers are woken.
        drop(state);
    }

    /// Returns the current statistics.
    #[must_use]
    pub fn counts(&self) -> RequestCounts {
        let state = self.0.state.lock();
        RequestCounts { pending: state.requests.len(), ..state.counts }
    }

    /// Registers a watch on `realm` with the sink `path`, until the guard is dropped.
    pub(crate) fn register_sink(
        &self,
        realm: RealmName,
        path: &str,
        gaps: watch::Sender<Gaps>,
    ) -> SinkGuard {
        self.0.sinks.lock().insert(path.to_owned(), Sink { realm, gaps });
        SinkGuard { table: self.clone(), path: path.to_owned() }
    }

    /// Returns whether `event` is an event or notice from a watched realm to the sink of that watch.
    pub(crate) fn is_watched(&self, event: &Envelope<'_>) -> bool {
        if event.kind != MsgType::Evt {
            return false;
        }
        let path = event.to.path.as_str();
        // A notice is addressed to a sibling of the sink's path.
        let noticed = path.strip_suffix(".lease-notice").map(|prefix| format!("{prefix}.event"));
        let sink_path = noticed.as_deref().unwrap_or(path);
        self.0.sinks.lock().get(sink_path).is_some_and(|sink| event.from.realm == sink.realm)
    }

    /// Reports lost events to the watch on `realm` at `path`. Returns `false` if there is none.
    pub(crate) fn report_loss(&self, realm: &str, path: &str, at_least: u64) -> bool {
        let sinks = self.0.sinks.lock();
        let Some(sink) = sinks.get(path).filter(|sink| sink.realm.as_str() == realm) else {
            return false;
        };
        Gaps::record(&sink.gaps, at_least);
        true
    }

    /// Reports to every watch that a mailbox may have lost messages.
    pub(crate) fn report_mailbox_gap(&self) {
        self.0.sinks.lock().values().for_each(|sink| Gaps::record(&sink.gaps, 0));
    }
}

impl fmt::Debug for PendingRequests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PendingRequests").field(&self.counts()).finish()
    }
}

impl Request {
    /// Returns whether a reply that names `realm` as its sender may complete this request.
    fn accepts(&self, realm: Option<&str>) -> bool {
        match realm {
            Some(realm) => realm == self.realm.as_str(),
            // Only a legacy reply may omit its realm.
            None => self.profile == Profile::Matrix3,
        }
    }
}

/// A future for the reply to one request. It has no timeout, and dropping it cancels the request.
#[derive(Debug)]
#[must_use = "dropping this cancels the request"]
pub(crate) struct ReplyFuture {
    table: PendingRequests,
    id: String,
    reply: oneshot::Receiver<Reply>,
}

impl Future for ReplyFuture {
    type Output = Result<Reply, TableClosedError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.reply).poll(context).map_err(|_| TableClosedError)
    }
}

impl Drop for ReplyFuture {
    fn drop(&mut self) {
        let mut state = self.table.0.state.lock();
        // The closed channel distinguishes this request from a later one that reuses the ID.
        self.reply.close();
        if state.requests.get(&self.id).is_some_and(|request| request.reply.is_closed()) {
            state.requests.remove(&self.id);
            state.counts.cancelled += 1;
        }
    }
}

/// Running totals of the gaps in the events of one watch.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Gaps {
    pub(crate) count: u64,
    /// A lower bound on the number of lost events.
    pub(crate) events: u64,
}

impl Gaps {
    pub(crate) fn record(sender: &watch::Sender<Self>, at_least: u64) {
        sender.send_modify(|gaps| {
            gaps.count += 1;
            gaps.events = gaps.events.saturating_add(at_least);
        });
    }
}

/// Unregisters a sink on drop.
pub(crate) struct SinkGuard {
    table: PendingRequests,
    path: String,
}

impl Drop for SinkGuard {
    fn drop(&mut self) {
        self.table.0.sinks.lock().remove(&self.path);
    }
}

#[cfg(test)]
mod tests {
    mod model;

    use futures_util::FutureExt as _;
    use mesh_core::mx::decode;

    use super::*;
    use crate::test_network::{json, realm};

    fn complete(table: &PendingRequests, from: Option<&str>, body: &str) -> ReplyMatch {
        let from = from.map_or(String::new(), |from| format!(r#""fromRealm":"{from}","#));
        let text = format!(r#"{{"correlationId":"c",{from}"ok":true,"body":{body}}}"#);
        table.complete(&decode(text.as_bytes(), usize::MAX).unwrap().as_reply().unwrap())
    }

    #[test]
    fn only_first_reply_from_called_realm_matches() {
        let table = PendingRequests::new(RequestLimits::default());
        let reply = table.register(&realm("shop"), "c", Profile::MxEnv1).unwrap();
        for from in [Some("attacker"), Some("Shop"), Some("shop.example"), None] {
            assert_eq!(complete(&table, from, "0"), ReplyMatch::WrongRealm);
        }
        assert_eq!(complete(&table, Some("shop"), "[1.0]"), ReplyMatch::Matched);
        assert_eq!(complete(&table, Some("shop"), "2"), ReplyMatch::Unknown);
        assert_eq!(reply.now_or_never(), Some(Ok(Ok(json("[1.0]")))));
        let counts = table.counts();
        assert_eq!(
            (counts.wrong_realm, counts.matched, counts.unknown, counts.pending),
            (4, 1, 1, 0)
        );
    }

    #[test]
    fn dropping_completed_request_keeps_newer_request_with_same_id() {
        let table = PendingRequests::new(RequestLimits::default());
        let old = table.register(&realm("shop"), "c", Profile::Matrix3).unwrap();
        assert_eq!(complete(&table, None, "1"), ReplyMatch::Matched);
        let new = table.register(&realm("shop"), "c", Profile::Matrix3).unwrap();
        drop(old);
        assert_eq!(complete(&table, None, "2"), ReplyMatch::Matched);
        assert_eq!(new.now_or_never(), Some(Ok(Ok(json("2")))));
    }

    #[test]
    fn limits_apply_per_realm_and_in_total() {
        let table = PendingRequests::new(RequestLimits { per_realm: 2, total: 3 });
        let register = |to: &str, id: &str| table.register(&realm(to), id, Profile::Matrix3);
        let first = [register("a", "1").unwrap(), register("a", "2").unwrap()];
        assert_eq!(register("a", "3").unwrap_err(), RegisterError::RealmFull { limit: 2 });
        assert_eq!(register("b", "1").unwrap_err(), RegisterError::Duplicate);
        let _other = register("b", "3").unwrap();
        assert_eq!(register("c", "4").unwrap_err(), RegisterError::Full { limit: 3 });
        drop(first);
        let counts = table.counts();
        assert_eq!((counts.pending, counts.rejected, counts.cancelled), (1, 3, 2));
        assert!(register("a", "1").is_ok());
    }
}
