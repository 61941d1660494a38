use std::error::Error as _;

use super::*;

#[test]
fn errors_expose_kind_retryability_and_source() {
    let cause = fmt::Error;
    let full = StoreError::new(StoreErrorKind::Full, "disk quota exceeded").with_source(cause);
    assert_eq!(full.to_string(), "store: full (disk quota exceeded)");
    assert!(full.is_retryable());
    assert!(full.source().unwrap().is::<fmt::Error>());
    let corrupt = StoreError::new(StoreErrorKind::Corrupt, "");
    assert_eq!(corrupt.to_string(), "store: corrupt");
    assert!(!corrupt.is_retryable() && corrupt.source().is_none());
}

#[test]
fn keys_are_valid_in_every_store() {
    for text in ["a", "A-Z_0=9", "replay.0af3", &"k".repeat(180)] {
        assert_eq!(StoreKey::new(text).unwrap().as_str(), text);
    }
    let error_for = |text: &str| StoreKey::new(text).unwrap_err();
    assert_eq!(error_for(""), StoreKeyError::Empty { offset: 0 });
    assert_eq!(error_for(".a"), StoreKeyError::Empty { offset: 0 });
    assert_eq!(error_for("ab..c"), StoreKeyError::Empty { offset: 3 });
    assert_eq!(error_for("ab."), StoreKeyError::Empty { offset: 3 });
    assert_eq!(error_for(&"k".repeat(181)), StoreKeyError::TooLong { found: 181 });
    for found in ['*', '>', ' ', '/', '$', '\n', '\0', 'ä'] {
        let text = format!("ab{found}");
        assert_eq!(error_for(&text), StoreKeyError::Character { found, offset: 2 });
    }
}

#[test]
fn bucket_names_are_single_tokens() {
    for text in ["a", "acme-replay", &"k".repeat(63)] {
        assert_eq!(BucketName::new(text).unwrap().as_str(), text);
    }
    let error_for = |text: &str| text.parse::<BucketName>().unwrap_err();
    assert_eq!(error_for(""), BucketNameError::Empty);
    assert_eq!(error_for("-a"), BucketNameError::Character { found: '-', offset: 0 });
    for found in ['.', '*', '>', '_', 'A', ' ', '\n', 'ä'] {
        assert_eq!(
            error_for(&format!("a{found}")),
            BucketNameError::Character { found, offset: 1 }
        );
    }
    assert_eq!(error_for(&"k".repeat(64)), BucketNameError::TooLong { found: 64 });
}

#[test]
fn failure_clears_interruptions_and_cancellation_uses_no_attempt() {
    let interrupted = RunHistory { failures: 2, interruptions: 1, ..RunHistory::default() };
    let cancelled = interrupted.clone().after(RunOutcome::Cancelled).unwrap();
    assert_eq!(cancelled, RunHistory { cancelled: true, ..interrupted });
    let failure = RunFailure { error: "no such account".to_owned(), retry_at: None, delay_ms: 0 };
    let failed = cancelled.after(RunOutcome::Failed(failure.clone())).unwrap();
    assert_eq!(
        failed,
        RunHistory { failures: 3, last_failure: Some(failure), ..RunHistory::default() }
    );
    assert_eq!(failed.after(RunOutcome::Succeeded(Fingerprint::UNKNOWN)), None);
}
