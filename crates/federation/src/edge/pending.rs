//! Incoming requests that wait for a component's reply.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::time::Duration;

use mesh_core::mx::{MailboxKind, ReplyId, ReplyRoute};
use tokio::sync::oneshot;

use crate::limiter::Permit;

/// The number of completed requests remembered to distinguish late replies from replies for other
/// replicas.
const COMPLETED_HISTORY: usize = 4_096;

type Key = [u8; 16];

/// The information needed to reply to a request.
#[derive(Debug)]
pub(super) struct Caller {
    pub(super) route: ReplyRoute,
    pub(super) mailbox: MailboxKind,
    /// The monotonic time of arrival.
    pub(super) received: Duration,
    /// Counts the request against the concurrency limits until its reply has been sent.
    pub(super) _permit: Option<Permit>,
}

#[derive(Debug)]
struct Request {
    caller: Caller,
    deadline: Duration,
    /// Dropped with the request, which wakes the receiver.
    completion: Option<oneshot::Sender<()>>,
}

/// Pending requests, indexed by reply ID and by deadline.
#[derive(Debug, Default)]
pub(super) struct PendingTable {
    requests: BTreeMap<Key, Request>,
    deadlines: BTreeSet<(Duration, Key)>,
    completed: HashSet<Key>,
    completion_order: VecDeque<Key>,
}

impl PendingTable {
    pub(super) fn insert(&mut self, id: ReplyId, caller: Caller, deadline: Duration) {
        self.deadlines.insert((deadline, id.0));
        self.requests.insert(id.0, Request { caller, deadline, completion: None });
    }

    /// Returns a future that resolves when the request is removed, or `None` if it is not pending.
    pub(super) fn completion(&mut self, id: ReplyId) -> Option<oneshot::Receiver<()>> {
        let (sender, receiver) = oneshot::channel();
        self.requests.get_mut(&id.0)?.completion = Some(sender);
        Some(receiver)
    }

    pub(super) fn remove(&mut self, id: ReplyId) -> Option<Caller> {
        let request = self.requests.remove(&id.0)?;
        self.deadlines.remove(&(request.deadline, id.0));
        if self.completion_order.len() == COMPLETED_HISTORY
            && let Some(oldest) = self.completion_order.pop_front()
        {
            self.completed.remove(&oldest);
        }
        self.completion_order.push_back(id.0);
        self.completed.insert(id.0);
        Some(request.caller)
    }

    /// Removes one request whose deadline is at or before `now`.
    pub(super) fn pop_expired(&mut self, now: Duration) -> Option<Caller> {
        let &(_, key) = self.deadlines.first().filter(|(deadline, _)| *deadline <= now)?;
        self.remove(ReplyId(key))
    }

    pub(super) fn recently_completed(&self, id: ReplyId) -> bool {
        self.completed.contains(&id.0)
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    pub(super) fn len(&self) -> usize {
        self.requests.len()
    }
}
