//! The order of events. A mailbox's messages are worked on together, and neither guards that wait nor a
//! transport keep the order of what they are given together. So the events of one realm for one component,
//! a lease's notices among them, take turns.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::hash::{BuildHasher as _, RandomState};
use std::task::{Poll, Waker};

use mesh_core::mx::MsgType;
use parking_lot::Mutex;

use super::super::Reaction;

/// All turns that are taken: no more than there are messages in work.
#[derive(Debug, Default)]
pub(super) struct Turns {
    /// Tells lines apart. Two with one hash would wait for each other, and nobody can aim at that.
    hasher: RandomState,
    /// By line and number in it, with who waits for it.
    taken: Mutex<BTreeMap<(u64, u64), Option<Waker>>>,
}

/// An event's place in its line, until it is dropped.
#[derive(Debug)]
pub(super) struct Turn<'a> {
    turns: &'a Turns,
    line: u64,
    number: u64,
}

impl Turns {
    /// The turn of what has just arrived, if that is an event which may be let in.
    pub(super) fn take(&self, reaction: &Reaction<'_>) -> Option<Turn<'_>> {
        let passage = match reaction {
            Reaction::Tell(tell) => &tell.passage,
            Reaction::Wait(waiting) => &waiting.passage,
            _ => return None,
        };
        let event = passage.arrival.envelope().filter(|event| event.kind == MsgType::Evt)?;
        let line = self.hasher.hash_one((event.from.realm.as_str(), event.to.path.component()));
        let mut taken = self.taken.lock();
        let last = taken.range((line, 0)..=(line, u64::MAX)).next_back();
        let number = last.map_or(0, |((_, last), _)| last + 1);
        taken.insert((line, number), None);
        Some(Turn { turns: self, line, number })
    }
}

impl Turn<'_> {
    /// Returns when all before it are over.
    pub(super) async fn comes(&self) {
        let Self { turns, line, number } = *self;
        poll_fn(|context| {
            let mut taken = turns.taken.lock();
            if taken.range((line, 0)..(line, number)).next().is_none() {
                return Poll::Ready(());
            }
            taken.insert((line, number), Some(context.waker().clone()));
            Poll::Pending
        })
        .await;
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut taken = self.turns.taken.lock();
        taken.remove(&(self.line, self.number));
        let first = taken.range_mut((self.line, 0)..=(self.line, u64::MAX)).next();
        let waker = first.and_then(|(_, waker)| waker.take());
        drop(taken);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}
