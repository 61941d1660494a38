//! The defects that the administration cases must detect.

use super::CaseDefect;

pub(super) const DEFECTS: &[CaseDefect] = &[
    ("assert_creates_missing_resources", "does not create missing resources"),
    ("assert_is_idempotent", "recreates all resources on assert"),
    ("assert_is_idempotent", "reports spurious drift"),
    ("assert_reports_drift", "does not report drift"),
    ("assert_reports_drift", "reconciles in report mode"),
    ("assert_reconciles_drift", "only pretends to reconcile"),
    ("assert_reconciles_drift", "deletes messages when reconciling"),
    ("assert_keeps_unmanaged_consumers", "deletes unmanaged consumers"),
    ("reconcile_updates_only_selected_drift", "reconciles unselected drift"),
    ("reconcile_updates_only_selected_drift", "only pretends to reconcile"),
    ("reconcile_updates_only_selected_drift", "deletes messages when reconciling"),
    ("reconcile_skips_stale_drift", "reconciles stale drift"),
    ("list_returns_all_resources", "omits consumers from the list"),
    ("inspect_reports_creation_time_and_first_sequence", "omits the stream creation time"),
    ("inspect_reports_creation_time_and_first_sequence", "reports first sequence zero"),
    ("inspect_reports_active_subscriber", "inverts the reader status"),
    ("inspect_counts_stored_messages", "reports empty streams"),
    ("inspect_counts_consumer_backlog", "reports no in-flight deliveries"),
    ("retire_removes_consumer", "retires every consumer"),
    ("retire_removes_consumer", "ignores retire"),
    ("retire_returns_false_if_absent", "reports retiring an unknown consumer"),
    ("read_finds_message_by_sequence", "reads the next sequence"),
    ("read_finds_last_message_by_subject", "reads the first of a subject"),
    ("read_returns_none_if_absent", "returns a message for an empty position"),
];
