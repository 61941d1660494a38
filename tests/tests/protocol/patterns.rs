//! Compares NATS subject filters, AMQP binding patterns and manifest event patterns.

use mesh_core::binding::BindingPattern;
use mesh_core::event::EventPattern;
use mesh_core::subject::{Subject, normalise, overlaps};
use mesh_testkit::strategies::*;
use proptest::prelude::*;

use crate::protocol::cases;

proptest! {
    #![proptest_config(cases(1_500))]

    #[test]
    fn event_patterns_match_like_their_filters(
        pattern in few_patterns(),
        module in few_modules(),
        event in few_events(),
    ) {
        let subject = Subject::new(format!("{module}.{event}")).unwrap();
        // Every event has at least two tokens, so a lone `>` or `#` matches the same events as
        // `*.>`.
        let as_amqp = BindingPattern::new(pattern.as_str().replace('>', "*.#")).unwrap();
        let expected = as_amqp.matches(&subject);
        prop_assert_eq!(pattern.matches(&module, &event), expected, "{} {}", pattern, subject);
    }

    #[test]
    fn event_patterns_round_trip(pattern in event_pattern()) {
        prop_assert_eq!(EventPattern::new(pattern.as_str()).unwrap(), pattern);
    }

    #[test]
    fn normalised_sets_match_the_same_subjects(
        filters in prop::collection::vec(few_filters(), 0..6),
        subject in few_subjects(),
    ) {
        let normalised = normalise(filters.clone());
        let matched = |filters: &[mesh_core::subject::Filter]| filters.iter().any(|f| f.matches(&subject));
        prop_assert_eq!(matched(&normalised), matched(&filters));
        if normalised.iter().filter(|filter| filter.matches(&subject)).count() > 1 {
            prop_assert!(overlaps(&normalised).next().is_some());
        }
    }
}
