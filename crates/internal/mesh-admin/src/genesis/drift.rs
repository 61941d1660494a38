//! The policy for settings that differ from the topology.

use mesh_core::port::{Administration, Drift, Position, StreamState, TransportError};
use mesh_core::subject::{Filter, Subject};
use mesh_core::time::Timestamp;
use mesh_core::topology::{ConsumerRef, StreamName, Topology};
use serde::{Deserialize, Serialize};

use self::DriftPolicy::{Immutable, NeedsApproval, NotBelowUsage, Safe};
use super::floors::{consumer_name, event_consumers};

/// The kind of resource that a setting belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ResourceKind {
    /// A stream, such as `EVENTS`.
    Stream,
    /// A consumer, such as `EVENTS/n1_mail`.
    Consumer,
}

/// How drift in one setting is handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DriftPolicy {
    /// Updating the setting cannot lose or reorder messages. Holds the hint to show if the broker
    /// rejects the update.
    Safe(&'static str),
    /// Reconciled unless the new limit is below the current usage.
    NotBelowUsage(UsageMetric),
    /// Reconciled only with an [`Approval`]. Holds a description of the update's consequences, and
    /// of what the operator should check before approving it.
    NeedsApproval(&'static str, &'static str),
    /// Cannot be updated in place. Holds the reason and the manual procedure.
    Immutable(&'static str, &'static str),
}

/// The usage that a limit is compared with before it is lowered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum UsageMetric {
    /// The stored bytes.
    Bytes,
    /// The age of the oldest message.
    Age,
    /// The number of consumers.
    Consumers,
    /// The unsettled events that a consumer's new filters no longer match.
    Backlog,
    /// The number of replicas that a stream has.
    Replicas,
}

const INSPECT: &str = "inspect the resource and the server's log";
const SAFE: DriftPolicy = Safe(INSPECT);
const RECREATE_STREAM: &str = "stop the publishers, wait until `mesh status` shows no backlog and \
    no waiting failure records, delete the stream with `nats stream rm` and run `mesh apply`; any \
    remaining messages are lost";
/// The policy for a stream that denies purging, which the server can enable but not disable.
const PURGE_DENIED: DriftPolicy = Immutable(
    "purging cannot be allowed again, and EVENTS cannot be trimmed without it",
    RECREATE_STREAM,
);
const RECREATE_CONSUMER: &str = "let the consumer drain, remove it with `nats consumer rm` \
    and run `mesh apply`; the new consumer starts at the default position for its stream";
const STOP_SUBSCRIBERS: &str = "stop the consumer's subscribers and run `mesh apply`";

const STREAM_POLICIES: &[(&str, DriftPolicy)] = &[
    (
        "subjects",
        NeedsApproval(
            "publishing to a removed subject fails, and its stored messages become unreachable",
            "check with `mesh status` that no messages are pending",
        ),
    ),
    ("retention", Immutable("this setting determines when messages are deleted", RECREATE_STREAM)),
    ("storage", Immutable("messages would move between memory and disk", RECREATE_STREAM)),
    (
        "discard",
        NeedsApproval(
            "once updated, a full stream rejects publishers instead of dropping its oldest messages",
            "check with `mesh status` that the stream is not full",
        ),
    ),
    (
        "discard_new_per_subject",
        NeedsApproval(
            "once updated, a full subject rejects publishers instead of dropping its oldest messages",
            "check each subject's last message, because any publisher could have overwritten it",
        ),
    ),
    ("max_bytes", NotBelowUsage(UsageMetric::Bytes)),
    ("max_age", NotBelowUsage(UsageMetric::Age)),
    ("max_consumers", NotBelowUsage(UsageMetric::Consumers)),
    // The adapter itself counts the messages per subject, and keeps the old limit if any subject
    // exceeds the new one.
    (
        "max_messages_per_subject",
        Safe(
            "a subject holds more messages than the new limit: wait until it holds fewer and run `mesh apply`",
        ),
    ),
    // The mesh sets no limit here, so reconciling can only raise it.
    ("max_messages", SAFE),
    ("max_message_bytes", SAFE),
    ("deduplication_window", SAFE),
    ("num_replicas", NotBelowUsage(UsageMetric::Replicas)),
    ("no_ack", SAFE),
    ("sealed", Immutable("a sealed stream cannot be unsealed", RECREATE_STREAM)),
    ("deny_purge", SAFE),
    (
        "allow_rollup_hdrs",
        Safe("roll-ups need the stream to allow purging: reconcile `deny_purge` first"),
    ),
    ("allow_direct", SAFE),
    ("allow_msg_ttl", Immutable("per-message TTLs cannot be disabled", RECREATE_STREAM)),
    ("subject_delete_marker_ttl", SAFE),
    ("allow_atomic", SAFE),
    ("allow_batched", SAFE),
    ("allow_msg_counter", Immutable("a counter stream stores no messages", RECREATE_STREAM)),
    ("allow_msg_schedules", Immutable("schedules cannot be disabled", RECREATE_STREAM)),
    ("persist_mode", Immutable("acknowledged messages may not be on disk", RECREATE_STREAM)),
    ("mirror", Immutable("a mirror accepts no publishers", RECREATE_STREAM)),
    ("sources", SAFE),
    ("subject_transform", SAFE),
    ("republish", SAFE),
    ("consumer_limits", SAFE),
];

const CONSUMER_POLICIES: &[(&str, DriftPolicy)] = &[
    ("deliver_from", Immutable("messages would be repeated or skipped", RECREATE_CONSUMER)),
    (
        "ack_policy",
        Immutable("this setting determines how messages are acknowledged", RECREATE_CONSUMER),
    ),
    ("replay_policy", Immutable("the server cannot update this setting", RECREATE_CONSUMER)),
    ("durable_name", Immutable("an idle ephemeral consumer is deleted", RECREATE_CONSUMER)),
    (
        "inactive_threshold",
        Safe("an ephemeral consumer always has this threshold: fix `durable_name` first"),
    ),
    ("deliver_subject", Safe(STOP_SUBSCRIBERS)),
    ("shared", Safe(STOP_SUBSCRIBERS)),
    ("filters", NotBelowUsage(UsageMetric::Backlog)),
    ("ordered", SAFE),
    ("max_batch", SAFE),
    ("max_expires", SAFE),
    ("max_bytes", SAFE),
    ("backoff", SAFE),
    ("ack_wait", SAFE),
    ("max_deliver", SAFE),
    ("max_ack_pending", SAFE),
    ("flow_control", Safe(RECREATE_CONSUMER)),
    ("idle_heartbeat", Safe(RECREATE_CONSUMER)),
    ("headers_only", SAFE),
    ("rate_limit_bps", SAFE),
    ("sample_freq", SAFE),
    ("mem_storage", Safe(RECREATE_CONSUMER)),
    ("num_replicas", SAFE),
];

impl ResourceKind {
    /// Returns the kind of the resource with this name.
    #[must_use]
    pub fn from_name(object: &str) -> Self {
        if object.contains('/') { Self::Consumer } else { Self::Stream }
    }

    /// Returns every known setting, named as in [`Drift`], with its policy.
    #[must_use]
    pub fn policies(self) -> &'static [(&'static str, DriftPolicy)] {
        match self {
            Self::Stream => STREAM_POLICIES,
            Self::Consumer => CONSUMER_POLICIES,
        }
    }

    /// Returns the policy for a setting. Unknown settings are never reconciled.
    #[must_use]
    pub fn policy(self, field: &str) -> DriftPolicy {
        let is_amqp = field.starts_with("x-")
            || ["arguments", "durable", "auto_delete", "exclusive", "internal", "type"]
                .contains(&field);
        match self.policies().iter().find(|(name, _)| *name == field) {
            Some((_, policy)) => *policy,
            None if is_amqp => Immutable(
                "the broker cannot update an existing queue",
                "stop the publishers, let the queue drain, delete it with \
                 `rabbitmqctl delete_queue -p <vhost> <queue>` and run `mesh apply`",
            ),
            None => Immutable("the effect of changing this setting is unknown", INSPECT),
        }
    }
}

/// An operator's approval to reconcile one setting despite the consequences.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Approval {
    /// The stream or consumer, such as `EVENTS` or `EVENTS/n1_mail`.
    pub object: String,
    /// The setting.
    pub field: String,
}

/// An [`Approval`] that could never take effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ApprovalError {
    /// The topology has no such stream or consumer.
    #[error("the mesh has no stream or consumer {0}")]
    UnknownObject(String),
    /// The setting cannot be approved. Holds its name and the settings that can.
    #[error("cannot approve {0}: expected one of {1:?}")]
    UnknownField(String, Vec<&'static str>),
}

impl Approval {
    /// Checks that the stream or consumer exists, and that the setting is one whose update may
    /// require approval.
    ///
    /// # Errors
    /// Fails if the object is not in the topology or the setting never needs approval.
    pub fn validate(&self, topology: &Topology) -> Result<(), ApprovalError> {
        if !super::plan::resources(topology).any(|resource| resource.to_string() == self.object) {
            return Err(ApprovalError::UnknownObject(self.object.clone()));
        }
        let policies = ResourceKind::from_name(&self.object).policies().iter();
        let approvable =
            policies.filter(|(_, policy)| matches!(policy, NeedsApproval(..) | NotBelowUsage(_)));
        let fields: Vec<_> = approvable.map(|(field, _)| *field).collect();
        if !fields.contains(&self.field.as_str()) {
            return Err(ApprovalError::UnknownField(self.field.clone(), fields));
        }
        Ok(())
    }
}

/// The outcome for one drifted setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DriftStatus {
    /// The setting was updated.
    Reconciled,
    /// The setting can be updated safely, but that was not requested.
    Reconcilable,
    /// The setting is updated only with an [`Approval`].
    NeedsApproval,
    /// The setting cannot be updated in place, or the broker rejected the update.
    Blocked,
}

/// A drifted setting and its outcome.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DriftReport {
    /// The stream or consumer.
    pub object: String,
    /// The setting.
    pub field: String,
    /// The value in the topology.
    pub expected: String,
    /// The value on the broker.
    pub found: String,
    /// The outcome.
    pub status: DriftStatus,
    /// Why the setting needs approval or is blocked.
    pub reason: Option<String>,
    /// The operator's next step.
    pub hint: Option<String>,
}

impl DriftReport {
    /// Applies the policy to a drifted setting without changing anything.
    pub(super) async fn assess(drift: &Drift, approved: bool, usage: &Usage<'_>) -> Self {
        let Drift { object, field, expected, found, .. } = drift.clone();
        let approve =
            |preparation: &str| format!("{preparation} run `mesh apply --accept {object}.{field}`");
        let safe = (DriftStatus::Reconcilable, None, "run `mesh apply`".to_owned());
        let policy = match (field, found.as_str()) {
            ("deny_purge", "true") => PURGE_DENIED,
            ("deliver_subject", _) if expected == "none" => {
                Immutable("a push consumer cannot become a pull consumer", RECREATE_CONSUMER)
            }
            _ => ResourceKind::from_name(&object).policy(field),
        };
        let (status, reason, hint) = match policy {
            Immutable(reason, hint) => {
                let mut consumers = usage.topology.consumers().iter().map(|spec| &spec.reference);
                let consumer = consumers.find(|consumer| consumer.to_string() == object);
                let hint = match consumer.map(ConsumerRef::amqp_queues).as_deref() {
                    Some([queue]) => hint.replace("<queue>", queue),
                    _ => hint.to_owned(),
                };
                (DriftStatus::Blocked, Some(reason.to_owned()), hint)
            }
            NeedsApproval(reason, check) if !approved => (
                DriftStatus::NeedsApproval,
                Some(reason.to_owned()),
                approve(&format!("{check}, then")),
            ),
            NotBelowUsage(UsageMetric::Replicas) => {
                let is_increase = found.parse::<u8>().ok() < expected.parse().ok();
                if is_increase || approved {
                    safe
                } else {
                    let reason = "with fewer replicas, the stream survives fewer failures";
                    let hint =
                        approve(&format!("set `replicas = {found}` under `[bus.adopted]`, or"));
                    (DriftStatus::NeedsApproval, Some(reason.to_owned()), hint)
                }
            }
            NotBelowUsage(metric) if !approved => match usage.check(metric, &object).await {
                Ok(()) => safe,
                Err(reason) => (
                    DriftStatus::NeedsApproval,
                    Some(reason),
                    if metric == UsageMetric::Backlog {
                        "let the module handle them first, or discard them with `mesh apply --prune`".to_owned()
                    } else {
                        approve("wait for usage to drop, raise the limit, or")
                    },
                ),
            },
            Safe(_) | NeedsApproval(..) | NotBelowUsage(_) => safe,
        };
        Self { object, field: field.to_owned(), expected, found, status, reason, hint: Some(hint) }
    }

    /// Records the result of an update, given the drift that the broker reported for it.
    pub(super) fn record_update(&mut self, after: &[Drift]) {
        // Drift that is no longer reported was reconciled concurrently.
        let remains = |drift: &Drift| {
            drift.object == self.object && drift.field == self.field && !drift.reconciled
        };
        if !after.iter().any(remains) {
            (self.status, self.hint) = (DriftStatus::Reconciled, None);
            return;
        }
        let hint = match ResourceKind::from_name(&self.object).policy(&self.field) {
            Safe(hint) => hint,
            NotBelowUsage(UsageMetric::Replicas) => {
                "check that the cluster has enough JetStream servers and storage"
            }
            _ => INSPECT,
        };
        self.status = DriftStatus::Blocked;
        self.reason = Some("the broker did not apply the update".to_owned());
        self.hint = Some(hint.to_owned());
    }
}

/// Compares the topology's limits with the streams' current usage.
pub(super) struct Usage<'a> {
    pub(super) admin: &'a dyn Administration,
    pub(super) topology: &'a Topology,
    pub(super) now: Timestamp,
}

const UNKNOWN_USAGE: &str = "the current usage cannot be determined";

impl Usage<'_> {
    /// Fails with a reason if the usage exceeds the configured limit or is unknown.
    async fn check(&self, metric: UsageMetric, object: &str) -> Result<(), String> {
        if metric == UsageMetric::Backlog {
            return match self.dropped_subject(object).await.map_err(|error| error.to_string())? {
                Some(subject) => {
                    Err(format!("unacknowledged events on {subject} would be dropped"))
                }
                None => Ok(()),
            };
        }
        let stream = StreamName::from_name(object).ok_or(UNKNOWN_USAGE)?;
        let spec = self.topology.stream(stream).ok_or(UNKNOWN_USAGE)?;
        let state = self.admin.inspect(stream).await.map_err(|error| error.to_string())?;
        let state = state.ok_or(UNKNOWN_USAGE)?;
        match (metric, spec.max_age) {
            (UsageMetric::Bytes, _) => match state.bytes.ok_or(UNKNOWN_USAGE)? {
                bytes if bytes > spec.max_bytes => Err(format!(
                    "the stream holds {bytes} bytes, which exceeds the new limit, so publishers would be rejected"
                )),
                _ => Ok(()),
            },
            (UsageMetric::Consumers, _) if state.consumers > u64::from(spec.max_consumers) => {
                Err(format!(
                    "the stream has {} consumers, which exceeds the new limit",
                    state.consumers
                ))
            }
            (UsageMetric::Age, Some(limit)) if state.messages > 0 => {
                let (oldest, newest) = self.time_range(stream, &state).await?;
                // The local clock may be behind the broker's. The broker's time is at least that of
                // the newest message, so use whichever is later.
                if self.now.max(newest).saturating_since(oldest) < limit {
                    return Ok(());
                }
                Err(format!("the oldest message is from {oldest} and would expire immediately"))
            }
            _ => Ok(()),
        }
    }

    /// Returns a subject with unsettled events that the consumer's new filters do not match.
    async fn dropped_subject(&self, consumer: &str) -> Result<Option<Subject>, TransportError> {
        let spec =
            event_consumers(self.topology).find(|spec| spec.reference.to_string() == consumer);
        let Some(spec) = spec else { return Ok(None) };
        let floors = self.admin.ack_floors(StreamName::Events).await?;
        let floor =
            floors.iter().find(|floor| consumer_name(floor) == Some(&spec.reference.consumer));
        let Some(floor) = floor else { return Ok(None) };
        for subject in self.admin.subjects(StreamName::Events).await?.into_keys() {
            let matches =
                |filters: &[Filter]| filters.iter().any(|filter| filter.matches(&subject));
            if matches(&floor.filters) && !matches(&spec.filters) {
                let last =
                    self.admin.read(StreamName::Events, Position::LastBySubject(subject.clone()));
                if last.await?.is_some_and(|last| last.sequence > floor.sequence) {
                    return Ok(Some(subject));
                }
            }
        }
        Ok(None)
    }

    /// Returns the times of the first and last message of a stream that is not empty.
    async fn time_range(
        &self,
        stream: StreamName,
        state: &StreamState,
    ) -> Result<(Timestamp, Timestamp), String> {
        let time = async |sequence: Option<u64>| {
            let Some(sequence) = sequence else { return Ok(None) };
            match self.admin.read(stream, Position::Sequence(sequence)).await {
                Ok(stored) => Ok(stored.map(|stored| stored.time)),
                Err(error) => Err(format!("{UNKNOWN_USAGE}: {error}")),
            }
        };
        let oldest = time(state.first_sequence).await?.ok_or(UNKNOWN_USAGE)?;
        Ok((oldest, time(state.last_sequence).await?.unwrap_or(oldest)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn approval_must_name_a_setting_that_can_need_it() {
        let validate = |object: &str, field: &str| {
            Approval { object: object.to_owned(), field: field.to_owned() }
                .validate(&Topology::new())
        };
        assert_eq!(validate("EVENTS", "discard").and(validate("EVENTS", "max_bytes")), Ok(()));
        for object in ["EVENT", "EVENTS/n1_mail"] {
            assert!(matches!(validate(object, "discard"), Err(ApprovalError::UnknownObject(_))));
        }
        for field in ["discards", "retention", "no_ack", "max_messages_per_subject"] {
            assert!(matches!(validate("EVENTS", field), Err(ApprovalError::UnknownField(..))));
        }
    }
}
