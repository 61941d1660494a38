//! A fault plan that is looked at with each call, and never does anything.

use std::time::Duration;

use mesh_testkit::faults::{Fault, Plan, Rate, Rule};

/// A rule for each fault, none of which ever comes out.
pub fn never() -> Plan {
    let span = Duration::from_millis(1);
    let all = [
        Fault::Drop,
        Fault::Unconfirmed,
        Fault::Duplicate { copies: 1 },
        Fault::Delay { by: span, jitter: span },
        Fault::Reorder { behind: 1, within: span },
        Fault::Slow { by: span },
        Fault::Partition { lasting: Some(span) },
        Fault::Restart { lasting: span },
        Fault::Crash,
    ];
    let rules = all.map(|fault| Rule::new(fault).rate(Rate::millionths(0)));
    rules.into_iter().try_fold(Plan::new(1), Plan::with).unwrap_or_default()
}
