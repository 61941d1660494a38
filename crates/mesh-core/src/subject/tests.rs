use super::*;

fn filter(text: &str) -> Filter {
    Filter::new(text).unwrap()
}

/// A reference implementation of NATS subject matching.
pub(crate) fn reference_matches(filter: &[&str], subject: &[&str]) -> bool {
    match filter {
        [] => subject.is_empty(),
        [">"] => !subject.is_empty(),
        ["*", rest @ ..] => !subject.is_empty() && reference_matches(rest, &subject[1..]),
        [token, rest @ ..] => {
            subject.first() == Some(token) && reference_matches(rest, &subject[1..])
        }
    }
}

#[test]
fn subjects_are_validated_by_token() {
    let error_kind = |text: &str| Subject::new(text).unwrap_err().kind;
    assert!(Subject::new("mx/in/1/acme.com/00").is_ok());
    assert!(Subject::new("a*.b>").is_ok(), "a star inside a token is an ordinary character");
    assert_eq!(error_kind(""), SubjectErrorKind::EmptyToken { offset: 0 });
    assert_eq!(error_kind("a..b"), SubjectErrorKind::EmptyToken { offset: 2 });
    assert_eq!(error_kind("a."), SubjectErrorKind::EmptyToken { offset: 2 });
    assert_eq!(error_kind("a.*"), SubjectErrorKind::Wildcard { offset: 2 });
    assert_eq!(error_kind("a b"), SubjectErrorKind::Character { found: ' ', offset: 1 });
    assert_eq!(error_kind("a\0"), SubjectErrorKind::Character { found: '\0', offset: 1 });
    assert_eq!(error_kind("é\u{a0}"), SubjectErrorKind::Character { found: '\u{a0}', offset: 2 });
    assert_eq!(error_kind("é\u{85}"), SubjectErrorKind::Character { found: '\u{85}', offset: 2 });
    assert_eq!(error_kind(&"a".repeat(256)), SubjectErrorKind::TooLong { found: 256 });
    assert!(Subject::new("a".repeat(255)).is_ok());
}

#[test]
fn tail_wildcard_must_be_last() {
    assert_eq!(Filter::new("a.>.b").unwrap_err().kind, SubjectErrorKind::TailNotLast { offset: 2 });
    assert!(filter("a.>").has_wildcard());
    assert!(!filter("a.b").has_wildcard());
    assert_eq!(filter("a.b").as_subject().unwrap().as_str(), "a.b");
    assert_eq!(filter("a.*").as_subject(), None);
}

#[test]
fn matching_follows_grammar() {
    let matches = |f: &str, s: &str| filter(f).matches(&Subject::new(s).unwrap());
    assert!(matches("a.*.c", "a.b.c"));
    assert!(!matches("a.*", "a"));
    assert!(!matches("a.*", "a.b.c"));
    assert!(matches("a.>", "a.b.c"));
    assert!(!matches("a.>", "a"));
    assert!(matches(">", "a"));
    assert!(matches("*.>", "a.b"));
    assert!(!matches("*.>", "a"));
}

#[test]
fn containment_and_overlap() {
    assert!(filter("a.>").contains(&filter("a.*.b")));
    assert!(filter("a.*").contains(&filter("a.b")));
    assert!(!filter("a.*").contains(&filter("a.>")));
    assert!(filter("a.>").contains(&filter("a.>")));
    assert!(filter("a.*.>").contains(&filter("a.b.>")));
    assert!(!filter("a.*.>").contains(&filter("a.>")));
    assert!(filter("a.*.c").overlaps(&filter("a.b.*")));
    assert!(filter("a.>").overlaps(&filter("*.b")));
    assert!(!filter("a.>").overlaps(&filter("a")));
    assert!(!filter("a.b").overlaps(&filter("a.c")));
}

fn filters(texts: &[&str]) -> Vec<Filter> {
    texts.iter().map(|text| filter(text)).collect()
}

#[test]
fn normalisation_drops_contained_filters() {
    let input = filters(&["a.b", "a.>", "a.*.c", "b.*", "*.c", "b.*", "a"]);
    assert_eq!(normalise(input), filters(&["a.>", "b.*", "*.c", "a"]));
    assert_eq!(normalise(filters(&["a", ">", "*.>"])), filters(&[">"]));
    assert_eq!(normalise(Vec::new()), Vec::new());
}

#[test]
fn overlaps_returns_pairs_with_common_subject() {
    let input = filters(&["a.*", "*.b", "a.>", "c"]);
    let pairs: Vec<_> = overlaps(&input).map(|(l, r)| (l.as_str(), r.as_str())).collect();
    assert_eq!(pairs, [("a.*", "*.b"), ("a.*", "a.>"), ("*.b", "a.>")]);
}

mod properties {
    use proptest::prelude::*;

    use super::*;

    fn text(alphabet: &'static [&'static str]) -> impl Strategy<Value = String> {
        prop::collection::vec(prop::sample::select(alphabet), 1..=4).prop_map(|t| t.join("."))
    }

    fn any_filter() -> impl Strategy<Value = Filter> {
        (text(&["a", "b", "*", "a*", ">b"]), any::<bool>())
            .prop_map(|(text, tail)| filter(&if tail { format!("{text}.>") } else { text }))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        #[test]
        fn matching_agrees_with_reference_matcher(
            filter in any_filter(),
            subject in text(&["a", "b", "a*", ">b", "c"]),
        ) {
            let tokens: Vec<&str> = filter.tokens().collect();
            let actual = filter.matches(&Subject::new(subject.as_str()).unwrap());
            prop_assert_eq!(actual, reference_matches(&tokens, &subject.split('.').collect::<Vec<_>>()));
        }
    }
}
