//! Counts of events that the gateway lost, kept until their sinks are notified.
//!
//! The IDs of lost watched events are kept too. A source whose connection fails resends its
//! unconfirmed events, and a lost one among them would arrive after the later ones.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};

use mesh_core::message::Message;
use mesh_core::mx::{Envelope, MxPath, Plane, Topic};
use mesh_core::name::RealmName;
use parking_lot::Mutex;

use crate::lease::{LeaseId, Notice, NoticeKind, notice_path};
use crate::limiter::{ListedRealms, Permit, RealmLimiter};
use crate::remote::is_watch_path;

/// Senders choose the paths, so the number of entries must be bounded.
const MAX_ENTRIES: usize = 1_024;
const MAX_ENTRIES_PER_REALM: usize = 256;
/// At least this many of the latest IDs are kept. A source resends at most one window of events.
const MIN_ABANDONED: usize = 16 * crate::outbox::WINDOW;

type SourceAndSink = (MxPath<'static>, MxPath<'static>);

#[derive(Debug)]
pub(super) struct Losses {
    entries: Mutex<HashMap<SourceAndSink, (u64, Permit)>>,
    limiter: RealmLimiter,
    /// The current and the previous generation of hashed IDs.
    abandoned: Mutex<[HashSet<u64>; 2]>,
    hasher: RandomState,
}

impl Losses {
    pub(super) fn new(listed: &ListedRealms) -> Self {
        let limiter = RealmLimiter::new(MAX_ENTRIES, MAX_ENTRIES_PER_REALM).with_listed(listed);
        Self {
            entries: Mutex::default(),
            limiter,
            abandoned: Mutex::default(),
            hasher: RandomState::new(),
        }
    }

    /// Remembers that `event` must not be delivered later, if it belongs to a watch.
    pub(super) fn abandon(&self, event: &Envelope<'_>) {
        let Some(id) = self.watched_id(event) else { return };
        let [current, previous] = &mut *self.abandoned.lock();
        if current.len() >= MIN_ABANDONED {
            *previous = std::mem::take(current);
        }
        current.insert(id);
    }

    pub(super) fn is_abandoned(&self, event: &Envelope<'_>) -> bool {
        let contains = |id| self.abandoned.lock().iter().any(|ids| ids.contains(&id));
        self.watched_id(event).is_some_and(contains)
    }

    fn watched_id(&self, event: &Envelope<'_>) -> Option<u64> {
        let id = event.msg_id.as_ref().filter(|_| is_watch_path(&event.to.path))?;
        Some(self.hasher.hash_one((event.to.path.as_str(), id)))
    }

    /// Adds `at_least` to the count for the event's source and sink. Returns `false` if the event
    /// cannot belong to a lease or the table is full.
    pub(super) fn record(&self, event: &Envelope<'_>, at_least: u64) -> bool {
        let (Some(source), sink) = (&event.from.path, &event.to.path) else { return false };
        if source.plane() != Plane::Emits || sink.plane() != Plane::Emits {
            return false;
        }
        let key = (source.clone().into_owned(), sink.clone().into_owned());
        let mut entries = self.entries.lock();
        if let Some((count, _)) = entries.get_mut(&key) {
            *count = count.saturating_add(at_least);
            return true;
        }
        let permit = self.limiter.try_acquire(&event.from.realm.to_name());
        permit.map(|permit| entries.insert(key, (at_least, permit))).is_ok()
    }

    /// Empties the table and returns one notice per entry, to be published on the local bus of
    /// `realm`.
    pub(super) fn take_notices(&self, realm: &RealmName) -> Vec<Message> {
        let entries = std::mem::take(&mut *self.entries.lock());
        let notices = entries.into_iter().filter_map(|((source, sink), (count, _))| {
            let topic = Topic::internal(realm, &notice_path(&sink).ok()?).ok()?;
            let id = LeaseId::new(&source, realm.as_str(), &sink);
            let notice = Notice { id, source, sink, kind: NoticeKind::Missed(count) };
            Some(Message::new(topic, notice.to_json().as_str().to_owned()))
        });
        notices.collect()
    }
}
