//! Events for sinks of this realm that its own guards refused or its bus did not take, until each sink is told how many.

use std::collections::HashMap;

use mesh_core::message::Message;
use mesh_core::mx::{MxPath, Plane, Topic};
use mesh_core::name::RealmName;
use parking_lot::Mutex;

use super::pending::{Pending, Slot};
use crate::lease::{LeaseId, Notice, NoticeKind, notice_path};

/// Bounded: whoever may write to a mailbox can have a sink told of losses, as it can write that itself, and
/// no more of them at a time than this.
const MOST: usize = 1_024;
/// So many of them by one realm's events.
const MOST_PER_REALM: usize = 256;

/// See the module.
#[derive(Debug)]
pub(super) struct Losses {
    noted: Mutex<Noted>,
    places: Pending,
}

/// How many events, by source and sink.
type Noted = HashMap<(MxPath<'static>, MxPath<'static>), (u64, Slot)>;

impl Default for Losses {
    fn default() -> Self {
        Self { noted: Mutex::default(), places: Pending::new(MOST, MOST_PER_REALM) }
    }
}

/// Whether what this guard refused may be missing to a sink. What others refuse was never for it.
pub(super) fn is_loss(guard: &str) -> bool {
    matches!(guard, "rate" | "replay" | "shared-replay")
}

impl Losses {
    /// Has the sink told of so many events, if there is room and `is_open` says that it may be reached.
    pub(super) fn note(
        &self,
        from: &RealmName,
        source: &MxPath<'_>,
        sink: &MxPath<'_>,
        at_least: u64,
        is_open: impl FnOnce() -> bool,
    ) -> bool {
        if source.plane() != Plane::Emits || sink.plane() != Plane::Emits {
            return false;
        }
        let key = (source.clone().into_owned(), sink.clone().into_owned());
        let more = |losses: &mut Noted| {
            losses
                .get_mut(&key)
                .map(|(events, _)| *events = events.saturating_add(at_least))
                .is_some()
        };
        if more(&mut self.noted.lock()) {
            return true;
        }
        // Others' code: not under the lock.
        if !is_open() {
            return false;
        }
        let mut losses = self.noted.lock();
        if more(&mut losses) {
            return true;
        }
        let Ok(place) = self.places.take(from) else { return false };
        losses.insert(key, (at_least, place));
        true
    }

    /// What is to be told by now, inside `realm`.
    pub(super) fn take(&self, realm: &RealmName) -> Vec<Message> {
        let losses = std::mem::take(&mut *self.noted.lock());
        let told = losses.into_iter().filter_map(|((source, sink), (events, _))| {
            let path = notice_path(&sink).ok()?;
            let topic = Topic::internal(realm, &path).ok()?;
            let id = LeaseId::of(&source, realm.as_str(), &sink);
            let notice = Notice { id, source, sink, kind: NoticeKind::Missed(events) };
            Some(Message::new(topic, notice.body().as_str().to_owned()))
        });
        told.collect()
    }
}
