//! Batched acknowledgements, and the count of those that the broker may not have received.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

/// The longest time that an acknowledgement waits for a batch to fill.
const MAX_DELAY: Duration = Duration::from_millis(1);

const MAX_BATCH: usize = 16;

/// The acknowledgements of one channel that have not been sent yet.
///
/// `basic.ack` with `multiple` settles every delivery up to a tag, so it is used only below the
/// lowest unsettled tag. Higher tags are acknowledged individually.
#[derive(Debug)]
pub(super) struct AckBatch {
    /// Whether deliveries are received in tag order, which holds only for a single queue.
    ordered: bool,
    capacity: usize,
    unsettled: BTreeSet<u64>,
    tags: Vec<u64>,
    /// When the background task next sends the batch.
    pub(super) deadline: Option<Instant>,
}

impl AckBatch {
    /// A batch is at most a quarter of `prefetch`, so that it does not stall deliveries.
    pub(super) fn new(prefetch: usize, ordered: bool) -> Self {
        let capacity = (prefetch / 4).clamp(1, MAX_BATCH);
        Self { ordered, capacity, unsettled: BTreeSet::new(), tags: Vec::new(), deadline: None }
    }

    pub(super) fn received(&mut self, tag: u64) {
        self.unsettled.insert(tag);
    }

    /// Returns the tags that were received and are not settled, including delayed naks.
    pub(super) fn unsettled(&self) -> &BTreeSet<u64> {
        &self.unsettled
    }

    /// Records that a delivery was requeued or rejected.
    pub(super) fn rejected(&mut self, tag: u64) {
        self.unsettled.remove(&tag);
    }

    pub(super) fn push(&mut self, tag: u64) {
        self.unsettled.remove(&tag);
        self.tags.push(tag);
    }

    pub(super) fn is_full(&self) -> bool {
        self.tags.len() >= self.capacity
    }

    /// Sets the deadline. Returns `false` if it was set already.
    pub(super) fn start_timer(&mut self) -> bool {
        let stopped = self.deadline.is_none();
        self.deadline.get_or_insert_with(|| Instant::now() + MAX_DELAY);
        stopped
    }

    /// Empties the batch and returns the tag and `multiple` flag of each `basic.ack` to send.
    pub(super) fn take(&mut self) -> Vec<(u64, bool)> {
        let limit = self.unsettled.first().copied().unwrap_or(u64::MAX);
        let is_covered = |tag: &u64| self.ordered && *tag < limit;
        let covered = self.tags.iter().copied().filter(is_covered);
        let mut frames =
            Vec::from_iter(covered.clone().max().map(|tag| (tag, covered.count() > 1)));
        frames.extend(self.tags.drain(..).filter(|tag| !is_covered(tag)).map(|tag| (tag, false)));
        frames
    }
}

/// Counts acknowledgements and rejections until a round trip on their channel confirms them.
#[derive(Debug, Default)]
pub(super) struct AckCounter {
    pub(super) sent: u64,
    confirmed: u64,
    /// The number that were still unconfirmed when their channel was lost, and that no flush has
    /// reported yet.
    pub(super) lost: u64,
}

impl AckCounter {
    /// Confirms everything up to an earlier value of `sent`.
    pub(super) fn confirm(&mut self, sent: u64) {
        self.confirmed = self.confirmed.max(sent);
    }

    pub(super) fn channel_lost(&mut self) {
        self.lost += self.sent - self.confirmed;
        self.confirmed = self.sent;
    }

    pub(super) fn unconfirmed(&self) -> u64 {
        self.sent - self.confirmed + self.lost
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    /// Applies a batch as the broker would, checking that it settles only acknowledged tags.
    fn apply(batch: &mut AckBatch, unsettled: &mut BTreeSet<u64>, acked: &BTreeSet<u64>) {
        for (tag, multiple) in batch.take() {
            assert!(unsettled.contains(&tag), "unknown tag {tag} would close the channel");
            for settled in unsettled.extract_if(if multiple { 0 } else { tag }..=tag, |_| true) {
                assert!(acked.contains(&settled), "ack of {tag} also settled {settled}");
            }
        }
    }

    proptest! {
        #[test]
        fn batches_settle_exactly_the_acknowledged_tags(
            queue_count in 1_usize..=2,
            steps in vec((0..11, any::<Index>()), 0..200),
        ) {
            let mut batch = AckBatch::new(64, queue_count == 1);
            let mut unsettled = BTreeSet::new();
            let mut acked = BTreeSet::new();
            let mut in_transit = vec![VecDeque::new(); queue_count];
            let mut handling = Vec::new();
            for (new_tag, (action, index)) in (1..).zip(steps) {
                match action {
                    0..3 => {
                        unsettled.insert(new_tag);
                        index.get_mut(&mut in_transit).push_back(new_tag);
                    }
                    3..6 => {
                        if let Some(tag) = index.get_mut(&mut in_transit).pop_front() {
                            batch.received(tag);
                            handling.push(tag);
                        }
                    }
                    6..9 if !handling.is_empty() => {
                        let tag = handling.remove(index.index(handling.len()));
                        acked.insert(tag);
                        batch.push(tag);
                    }
                    9 if !handling.is_empty() => {
                        apply(&mut batch, &mut unsettled, &acked);
                        let tag = handling.remove(index.index(handling.len()));
                        batch.rejected(tag);
                        prop_assert!(unsettled.remove(&tag));
                    }
                    _ => apply(&mut batch, &mut unsettled, &acked),
                }
            }
            apply(&mut batch, &mut unsettled, &acked);
            prop_assert!(unsettled.is_disjoint(&acked));
        }
    }

    #[test]
    fn tags_below_the_lowest_unsettled_one_share_a_frame() {
        let mut batch = AckBatch::new(16, true);
        (1..=5).for_each(|tag| batch.received(tag));
        [2, 1, 4].into_iter().for_each(|tag| batch.push(tag));
        assert!(!batch.is_full() && batch.start_timer() && !batch.start_timer());
        batch.push(5);
        assert!(batch.is_full());
        assert_eq!(batch.take(), [(2, true), (4, false), (5, false)]);
    }

    #[test]
    fn late_confirmation_does_not_cover_newer_acks() {
        let mut counter = AckCounter { sent: 3, ..AckCounter::default() };
        counter.confirm(1);
        counter.channel_lost();
        counter.sent += 1;
        counter.confirm(3);
        assert_eq!((counter.lost, counter.unconfirmed()), (2, 3));
    }
}
