//! When a probe is due. For most operations it is at once. One that lingers is content with the probe of
//! another, until its time is over or many have come together.

use tokio::time::Instant;

use super::{Pending, State};

/// So many operations that linger are proven at a time, and so many answers. Twice that leaves places for
/// others among what may be unproven.
const MANY: usize = 40;

#[derive(Default)]
pub(super) struct Lingering {
    /// The operations up to this index linger no more.
    due: u64,
    /// When the first of the others has lingered enough. It stays when that one is proven, so that
    /// under load the timer is set once for many.
    until: Option<Instant>,
}

impl Lingering {
    /// Notes until when the operation with this index lingers, if it does. Answers whether the timer is to be
    /// set anew.
    pub(super) fn note(&mut self, index: u64, until: Option<Instant>) -> bool {
        let Some(until) = until else {
            self.due = index;
            return false;
        };
        let is_first = self.until.is_none_or(|first| until < first);
        if is_first {
            self.until = Some(until);
        }
        is_first
    }
}

impl State {
    /// Whether a probe is due and none is on its way.
    pub(super) fn is_left(&self) -> bool {
        let is_due = self.waiting.front().is_some_and(|first| first.index <= self.lingering.due);
        (is_due || self.waiting.len().max(self.answers.len()) >= MANY) && self.probes.is_wanting()
    }
}

impl Pending {
    /// Returns when an operation has lingered enough; a probe is then due for all. Never where none lingers
    /// by now: [`wanted`](Self::wanted) tells when to ask again.
    pub(crate) async fn lingered(&self) {
        let until = self.state.lock().lingering.until;
        match until {
            Some(until) => tokio::time::sleep_until(until).await,
            None => std::future::pending().await,
        }
        let mut state = self.state.lock();
        state.lingering = Lingering { due: state.sent, until: None };
    }
}
