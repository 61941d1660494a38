use proptest::prelude::*;

use super::*;
use crate::subject::tests::reference_matches;
use crate::subject::{Filter, Subject, SubjectErrorKind};

/// A reference implementation of AMQP topic matching.
fn amqp_matches(pattern: &[&str], key: &[&str]) -> bool {
    match pattern {
        [] => key.is_empty(),
        ["#", rest @ ..] => (0..=key.len()).any(|consumed| amqp_matches(rest, &key[consumed..])),
        ["*", rest @ ..] => !key.is_empty() && amqp_matches(rest, &key[1..]),
        [word, rest @ ..] => key.first() == Some(word) && amqp_matches(rest, &key[1..]),
    }
}

fn split(text: &str) -> Vec<&str> {
    text.split('.').collect()
}

fn any_filter_matches(filters: &[Filter], subject: &str) -> bool {
    filters.iter().any(|filter| reference_matches(&split(filter.as_str()), &split(subject)))
}

fn pattern(text: &str) -> BindingPattern {
    BindingPattern::new(text).unwrap()
}

fn filters(text: &str) -> Vec<String> {
    let filters = pattern(text).to_filters().unwrap();
    filters.iter().map(|f| f.as_str().to_owned()).collect()
}

fn binding(text: &str) -> String {
    let binding = BindingPattern::from_filter(&Filter::new(text).unwrap());
    binding.unwrap().as_str().to_owned()
}

fn check_to_filters(text: &str, subjects: &[String]) {
    let words = split(text);
    match pattern(text).to_filters() {
        Ok(filters) => {
            for subject in subjects {
                let expected = amqp_matches(&words, &split(subject));
                assert_eq!(any_filter_matches(&filters, subject), expected, "{text} {subject}");
            }
        }
        Err(error) => {
            let example = error.counter_example.as_str();
            assert!(reference_matches(&split(&error.nearest), &split(example)), "{error}");
            assert!(!amqp_matches(&words, &split(example)), "{error}");
            assert!(Filter::new(error.nearest.as_str()).is_ok(), "{error}");
            assert!(Subject::new(example).is_ok(), "{error}");
            assert!(matches!(&text[error.offset..][..1], "#" | ">"), "{error}");
        }
    }
}

fn check_from_filter(text: &str, subjects: &[String]) {
    let tokens = split(text);
    match BindingPattern::from_filter(&Filter::new(text).unwrap()) {
        Ok(binding) => {
            for subject in subjects {
                let actual = amqp_matches(&split(binding.as_str()), &split(subject));
                assert_eq!(actual, reference_matches(&tokens, &split(subject)), "{text} {subject}");
            }
        }
        Err(error) => {
            let example = error.counter_example.as_str();
            assert!(amqp_matches(&split(&error.nearest), &split(example)), "{error}");
            assert!(!reference_matches(&tokens, &split(example)), "{error}");
            assert!(BindingPattern::new(error.nearest.as_str()).is_ok(), "{error}");
            assert!(Subject::new(example).is_ok(), "{error}");
            assert_eq!(&text[error.offset..][..1], "#", "{error}");
        }
    }
}

fn sequences(alphabet: &[&str], max_words: usize) -> Vec<String> {
    let mut all: Vec<String> = alphabet.iter().map(|&word| word.to_owned()).collect();
    let mut from = 0;
    for _ in 1..max_words {
        let end = all.len();
        for index in from..end {
            all.extend(
                alphabet.iter().map(|word| format!("{}.{word}", all[index])).collect::<Vec<_>>(),
            );
        }
        from = end;
    }
    all
}

#[test]
fn patterns_are_validated_like_subjects() {
    let error_kind = |text: &str| BindingPattern::new(text).unwrap_err().kind;
    assert_eq!(error_kind(""), SubjectErrorKind::EmptyToken { offset: 0 });
    assert_eq!(error_kind("#..a"), SubjectErrorKind::EmptyToken { offset: 2 });
    assert_eq!(error_kind("a.b c"), SubjectErrorKind::Character { found: ' ', offset: 3 });
    assert_eq!(error_kind(&"#".repeat(256)), SubjectErrorKind::TooLong { found: 256 });
    for text in ["#", "#.#.*", "a.>.b", "a#.*b"] {
        assert_eq!(pattern(text).as_str(), text);
    }
}

#[test]
fn translations_match_protocol() {
    assert_eq!(binding("a.*.b"), "a.*.b");
    assert_eq!(binding("a.>"), "a.*.#");
    assert_eq!(binding(">"), "*.#");
    assert_eq!(filters("a.*.b"), ["a.*.b"]);
    assert_eq!(filters("a.#"), ["a", "a.>"]);
    assert_eq!(filters("a.*.#"), ["a.>"]);
    assert_eq!(filters("#"), [">"]);
    assert_eq!(filters("*.#"), [">"]);
    assert_eq!(filters("#.#"), [">"]);
    assert_eq!(filters("a.*.*.#"), ["a.*.>"]);
}

#[test]
fn hash_moves_after_adjacent_stars() {
    assert_eq!(filters("a.#.*"), ["a.>"]);
    assert_eq!(filters("*.#.*"), ["*.>"]);
    assert_eq!(filters("a.#.#.*.#"), ["a.>"]);
}

#[test]
fn inner_hash_is_rejected_with_counter_example() {
    let failure = |text: &str| {
        let error = pattern(text).to_filters().unwrap_err();
        let example = error.counter_example.as_str().to_owned();
        (error.kind, error.offset, error.nearest, example)
    };
    let case = |error_kind, offset, nearest: &str, example: &str| {
        (error_kind, offset, nearest.to_owned(), example.to_owned())
    };
    use TranslationErrorKind::{InnerHash, TailWord};
    assert_eq!(failure("a.#.b"), case(InnerHash, 2, "a.>", "a.x"));
    assert_eq!(failure("#.*.x.xx"), case(InnerHash, 0, "*.>", "x.xxx"));
    assert_eq!(failure("a.>"), case(TailWord, 2, "a.>", "a.x"));
    assert_eq!(failure("*.>.b.#"), case(TailWord, 2, "*.>", "x.x"));
}

#[test]
fn literal_hash_is_rejected_with_counter_example() {
    let error = BindingPattern::from_filter(&Filter::new("a.#.>").unwrap()).unwrap_err();
    assert_eq!(error.kind, TranslationErrorKind::HashToken);
    assert_eq!(error.offset, 2);
    assert_eq!(error.nearest, "a.#.*.#");
    assert_eq!(error.counter_example.as_str(), "a.x.x");
    assert!(binding("a#.#b") == "a#.#b", "`#` inside a token is an ordinary character");
}

#[test]
fn longest_patterns_translate() {
    for end in 245..=253 {
        let head = "a".repeat(end);
        let tails = ["b", "bb", "b.b", "b.b.b"].map(|tail| format!("{head}.{tail}"));
        let subjects: Vec<String> = tails.into_iter().filter(|s| s.len() <= 255).collect();
        check_from_filter(&format!("{head}.>"), &subjects);
        for tail in ["#", "*.#", "#.b", "#.x", "#.x.xx"] {
            let text = format!("{head}.{tail}");
            if text.len() <= 255 {
                check_to_filters(&text, &subjects);
            }
        }
    }
    let xs: Vec<String> = (1..=20).map(|n| "x".repeat(n)).collect();
    check_to_filters(&format!("#.{}", xs.join(".")), &[]);
    check_to_filters(&format!("*.#.*.{}", "x.".repeat(123) + "x"), &[]);
    check_from_filter(&format!("{}.#.>", "a".repeat(251)), &[]);
}

#[test]
fn short_patterns_translate_exactly_or_are_rejected() {
    let subjects = sequences(&["a", "b", "#"], 5);
    for text in sequences(&["a", "b", "*", "#", ">"], 4) {
        check_to_filters(&text, &subjects);
        if Filter::new(text.as_str()).is_ok() {
            check_from_filter(&text, &subjects);
        }
    }
}

fn words(alphabet: &'static [&'static str], max_words: usize) -> impl Strategy<Value = String> {
    prop::collection::vec(prop::sample::select(alphabet), 1..=max_words)
        .prop_map(|words| words.join("."))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn matching_agrees_with_reference_matcher(
        text in words(&["a", "x", "*", "#", "#", ">"], 8),
        subject in words(&["a", "x", "xx", "#"], 8),
    ) {
        let actual = pattern(&text).matches(&Subject::new(subject.as_str()).unwrap());
        prop_assert_eq!(actual, amqp_matches(&split(&text), &split(&subject)));
    }
}
