//! Counts lost, duplicated and reordered events from the logs of publishers and handlers.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

/// Compares what publishers and handlers have logged. It reads nothing from a broker.
///
/// A *publisher* is a name for a sequence of events, each published after the previous one was
/// confirmed, with increasing numbers.
#[derive(Debug, Clone, Default)]
pub struct Checker {
    published: u64,
    /// The events of each consumer and publisher.
    flows: BTreeMap<(String, String), Flow>,
}

#[derive(Debug, Clone, Default)]
struct Flow {
    confirmed: BTreeSet<u64>,
    /// The number of each completed handler run, and whether the run was marked `interrupted`.
    runs: Vec<(u64, bool)>,
}

/// The result of a [`Checker`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Totals {
    /// The number of confirmed events.
    pub published: u64,
    /// The number of handled events. An event counts once for each consumer.
    pub handled: u64,
    /// The number of confirmed events that a consumer has not handled.
    pub lost: u64,
    /// The number of repeated handler runs that were not marked `interrupted`.
    pub duplicated: u64,
    /// The number of confirmed events that were first handled after a later event of their publisher.
    pub reordered: u64,
}

impl Checker {
    /// Records that the broker confirmed an event, which each of `consumers` must handle.
    pub fn published<'a>(
        &mut self,
        publisher: &str,
        number: u64,
        consumers: impl IntoIterator<Item = &'a str>,
    ) {
        self.published += 1;
        for consumer in consumers {
            self.flow(consumer, publisher).confirmed.insert(number);
        }
    }

    /// Records a completed handler run. Call it in the order of each consumer's log.
    pub fn handled(&mut self, consumer: &str, publisher: &str, number: u64, interrupted: bool) {
        self.flow(consumer, publisher).runs.push((number, interrupted));
    }

    fn flow(&mut self, consumer: &str, publisher: &str) -> &mut Flow {
        self.flows.entry((consumer.to_owned(), publisher.to_owned())).or_default()
    }

    /// Counts the events. Those that are still in a queue count as lost.
    #[must_use]
    pub fn totals(&self) -> Totals {
        let mut totals = Totals { published: self.published, ..Totals::default() };
        for Flow { confirmed, runs } in self.flows.values() {
            let mut seen = BTreeSet::new();
            let mut latest = 0;
            for &(number, interrupted) in runs {
                if !seen.insert(number) {
                    totals.duplicated += u64::from(!interrupted);
                } else if confirmed.contains(&number) {
                    totals.reordered += u64::from(number < latest);
                    latest = latest.max(number);
                }
            }
            totals.handled += seen.len() as u64;
            totals.lost += confirmed.difference(&seen).count() as u64;
        }
        totals
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_violation_is_counted() {
        let mut checker = Checker::default();
        (1..=4).for_each(|number| checker.published("shop", number, ["mail"]));
        for (number, interrupted) in [(2, false), (1, false), (2, true), (3, false), (3, false)] {
            checker.handled("mail", "shop", number, interrupted);
        }
        let expected = Totals { published: 4, handled: 3, lost: 1, duplicated: 1, reordered: 1 };
        assert_eq!(checker.totals(), expected);
    }
}
