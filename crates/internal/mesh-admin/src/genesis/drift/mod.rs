//! Decides what to do about a setting that differs from the topology.

mod policy;
mod usage;

use mesh_core::port::{Drift, Resource, Setting, TransportError};
use mesh_core::topology::Topology;
use serde::{Deserialize, Serialize};

use self::policy::DriftPolicy::{self, Immutable, NeedsApproval, NotBelowUsage, Safe};
use self::policy::{INSPECT, UsageMetric};
pub(super) use self::usage::Usage;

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
        let mut resources = super::plan::resources(topology);
        let settings = match resources.find(|resource| resource.to_string() == self.object) {
            Some(Resource::Consumer(_)) => Setting::OF_CONSUMERS,
            Some(_) => Setting::OF_STREAMS,
            None => return Err(ApprovalError::UnknownObject(self.object.clone())),
        };
        let approvable = settings.iter().filter(|setting| {
            matches!(DriftPolicy::of(**setting), NeedsApproval(..) | NotBelowUsage(_))
        });
        let fields: Vec<_> = approvable.map(|setting| setting.as_str()).collect();
        if !fields.contains(&self.field.as_str()) {
            return Err(ApprovalError::UnknownField(self.field.clone(), fields));
        }
        Ok(())
    }

    pub(super) fn covers(&self, drift: &Drift) -> bool {
        self.field == drift.setting.as_str() && self.object == drift.resource.to_string()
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
    pub(super) async fn assess(
        drift: &Drift,
        approved: bool,
        usage: &Usage<'_>,
    ) -> Result<Self, TransportError> {
        let Drift { resource, setting, expected, found, .. } = drift.clone();
        let approve = |preparation: &str| {
            format!("{preparation} run `mesh apply --accept {resource}.{setting}`")
        };
        let safe = (DriftStatus::Reconcilable, None, "run `mesh apply`".to_owned());
        let (status, reason, hint) = match DriftPolicy::for_drift(drift, usage.topology) {
            Immutable(reason, hint) => {
                let mut hint = hint.to_owned();
                if let Resource::Consumer(consumer) = &resource
                    && let [queue] = consumer.amqp_queues().as_slice()
                {
                    hint = hint.replace("<queue>", queue);
                }
                (DriftStatus::Blocked, Some(reason.to_owned()), hint)
            }
            NeedsApproval(reason, check) if !approved => (
                DriftStatus::NeedsApproval,
                Some(reason.to_owned()),
                approve(&format!("{check}, then")),
            ),
            NotBelowUsage(UsageMetric::Replicas) => {
                if !approved && usage.loses_replicas(&resource).await? {
                    let reason = "with fewer replicas, the stream survives fewer failures";
                    let hint =
                        approve(&format!("set `replicas = {found}` under `[bus.adopted]`, or"));
                    (DriftStatus::NeedsApproval, Some(reason.to_owned()), hint)
                } else {
                    safe
                }
            }
            NotBelowUsage(metric) if !approved => {
                let hint = match metric {
                    UsageMetric::Backlog => "let the module handle them first, or discard them with `mesh apply --prune`".to_owned(),
                    _ => approve("wait for usage to drop, raise the limit, or"),
                };
                match usage.check(metric, &resource).await {
                    Ok(()) => safe,
                    Err(reason) => (DriftStatus::NeedsApproval, Some(reason), hint),
                }
            }
            Safe(_) | NeedsApproval(..) | NotBelowUsage(_) => safe,
        };
        let object = resource.to_string();
        Ok(Self {
            object,
            field: setting.to_string(),
            expected,
            found,
            status,
            reason,
            hint: Some(hint),
        })
    }

    /// Records the result of an update, given the drift that the broker reported after it.
    pub(super) fn record_update(&mut self, drift: &Drift, after: &[Drift]) {
        // Drift that is no longer reported was reconciled concurrently.
        let remains = |it: &Drift| it.is(&drift.resource, drift.setting) && !it.reconciled;
        if !after.iter().any(remains) {
            (self.status, self.hint) = (DriftStatus::Reconciled, None);
            return;
        }
        let hint = match DriftPolicy::of(drift.setting) {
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use mesh_core::permissions::Permissions;
    use mesh_core::topology::StreamName;
    use mesh_testkit::clock::ManualClock;
    use mesh_testkit::fixtures;
    use mesh_transport_mem::InMemoryDurableBroker;

    use super::*;

    #[tokio::test]
    async fn only_fewer_replicas_need_approval_and_an_outage_is_an_error() {
        let broker = InMemoryDurableBroker::builder(Arc::new(ManualClock::new())).build();
        let controller = broker.connect(fixtures::controller(), Permissions::allow_all()).unwrap();
        controller
            .administration()
            .unwrap()
            .assert(&Topology::new().with_replicas(3))
            .await
            .unwrap();
        let assess = async |replicas: u8| {
            let drift = Drift {
                resource: Resource::Stream(StreamName::Events),
                setting: Setting::Replicas,
                expected: replicas.to_string(),
                found: "3".to_owned(),
                reconciled: false,
            };
            let topology = &Topology::new().with_replicas(replicas);
            let usage = Usage { controller: &controller, topology };
            DriftReport::assess(&drift, false, &usage).await.ok().map(|report| report.status)
        };
        assert_eq!(assess(1).await, Some(DriftStatus::NeedsApproval));
        assert_eq!(assess(5).await, Some(DriftStatus::Reconcilable));
        controller.transport().close(Duration::ZERO).await;
        assert_eq!(assess(5).await, None);
    }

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
