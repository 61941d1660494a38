use std::error::Error as _;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

use futures_core::Stream;

use super::*;
use crate::dead_letter::DeadLetterReason;

#[test]
fn capabilities_have_distinct_bits() {
    let limits = Limits::default();
    for capability in Capability::ALL {
        let single = Capabilities::new(limits, [capability]);
        assert_eq!(single.iter().collect::<Vec<_>>(), [capability]);
    }
    assert_eq!(Capabilities::new(limits, Capability::ALL).iter().count(), Capability::ALL.len());
}

#[test]
fn error_displays_operation_subject_kind_and_detail() {
    let error = TransportError::new(ErrorKind::Denied, Operation::Publish)
        .with_subject("mesh.tools.vault.open")
        .with_detail("no rule allows it");
    assert_eq!(error.to_string(), "publish mesh.tools.vault.open: denied (no rule allows it)");
    assert!(!error.is_retryable());
    assert!(error.source().is_none());
    assert!(TransportError::new(ErrorKind::TimedOut, Operation::Request).is_retryable());
}

#[test]
fn source_omits_only_the_causes_that_the_detail_quotes() {
    let error = || TransportError::new(ErrorKind::Disconnected, Operation::Connect);
    let reset = || std::io::Error::other("IO error: connection reset");
    let quoting = error().with_detail("cannot log in: connection reset").with_source(reset());
    assert!(quoting.source().is_none());
    assert!(quoting.downcast_source::<std::io::Error>().is_some());

    let lost = error().with_detail("the connection was lost").with_source(reset());
    let outer = error().with_detail(lost.to_string()).with_source(lost);
    assert_eq!(outer.source().unwrap().to_string(), reset().to_string());
}

#[test]
fn reason_is_single_bounded_line() {
    assert_eq!(Reason::new("é".repeat(400)).as_str().len(), 512);
    assert_eq!(Reason::new("\n a \n").as_str(), "a");
    assert_eq!(Reason::new("").as_str(), "");
    // Header parsing strips leading and trailing spaces, so they would not survive a round trip.
    assert_eq!(Reason::new("\u{2}a\u{7f} \0").as_str(), "a");
}

#[test]
fn reason_kind_is_parsed_from_prefix() {
    assert_eq!(Reason::undecodable("x").kind(), DeadLetterReason::Undecodable);
    assert_eq!(Reason::unverifiable("x").kind(), DeadLetterReason::Unverifiable);
    assert_eq!(Reason::new("undecodable").kind(), DeadLetterReason::Rejected);
    assert_eq!(Reason::new("no such account").kind(), DeadLetterReason::Rejected);
}

#[test]
fn ports_are_object_safe() {
    fn _accepts(_: &dyn Transport, _: &dyn Streams, _: &dyn Requests, _: &dyn Administration) {}
}

/// Yields its states from last to first, even after `Closed`, and then stays pending.
struct ScriptedStates(Vec<ConnectionState>);

impl Stream for ScriptedStates {
    type Item = ConnectionState;

    fn poll_next(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.pop().map_or(Poll::Pending, |state| Poll::Ready(Some(state)))
    }
}

#[test]
fn states_after_closed_are_ignored() {
    use ConnectionState::{Closed, Connected, Connecting};
    let mut states = ConnectionStates::new(ScriptedStates(vec![Connecting, Closed, Connected]));
    let mut next = || {
        let mut context = Context::from_waker(Waker::noop());
        pin!(states.next()).poll(&mut context)
    };
    assert!(matches!(next(), Poll::Ready(Some(Connected))));
    assert!(matches!(next(), Poll::Ready(Some(Closed))));
    for _ in 0..2 {
        assert!(matches!(next(), Poll::Ready(None)));
    }
}

#[test]
fn reason_trims_control_characters() {
    // A header value cannot start or end with a space, so these must be removed, not replaced.
    assert_eq!(Reason::new("\0 a\u{7f}").as_str(), "a");
    assert_eq!(Reason::new("\0\u{1b}").as_str(), "");
}
