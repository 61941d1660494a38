//! The entries of a plan, and the approvals that they need.

use mesh_admin::genesis::{self, DriftReport, DriftStatus};
use mesh_core::name::ModuleName;
use mesh_core::port::Setting;
use mesh_core::topology::ConsumerRef;
use mesh_manifest::BrokerKind;
use serde::{Serialize, Serializer};

/// An operator's consent to a kind of change.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Approval {
    /// A broker that someone else runs may get its first accounts from this directory. Never give
    /// this unattended: in a directory without state, it replaces the accounts of a running mesh.
    Install,
    /// Users that the AMQP broker has lost may be created again, with their old passwords.
    Recreate,
    /// Users may gain permissions, and modules may get a first `[run]` or a secret from a new source.
    Widen,
    /// Existing AMQP users may get the permissions of the mesh files. Their passwords are kept.
    TakeOver,
    /// Backlogs, grants and enrolments that the mesh files no longer define may be deleted, and
    /// modules without `[run]` stopped.
    Prune,
    /// One setting of a stream may be updated despite the risk that the plan describes.
    Setting(genesis::Approval),
}

/// A difference between the mesh files and a broker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "action", rename_all = "kebab-case")]
pub enum Change {
    /// The mesh gets its first accounts on a broker that someone else runs.
    Install,
    /// A module receives a secret from a source that it has not had before.
    Secret {
        /// The module.
        module: ModuleName,
        /// The environment variable that the module receives.
        name: String,
        /// A description of the source, with any path resolved.
        source: String,
    },
    /// Hosts start a module that they have not run before.
    Start {
        /// The module.
        module: ModuleName,
        /// The program and its arguments.
        command: Vec<String>,
    },
    /// Hosts run a module with another command, artefact or environment.
    Run {
        /// The module.
        module: ModuleName,
        /// The new program and its arguments.
        command: Vec<String>,
        /// The keys of `[run]` that have changed.
        keys: Vec<&'static str>,
    },
    /// A user that the AMQP broker has lost is created again, with its old password.
    Recreate {
        /// The user.
        user: String,
    },
    /// A user, stream, consumer or queue is created.
    Create {
        /// For example `EVENTS/n1_mail`, or `user n1.mail`.
        name: String,
    },
    /// A setting is updated, if its status allows that.
    Update(DriftReport),
    /// A user that already exists on the AMQP broker becomes part of the mesh.
    TakeOver {
        /// The login name.
        user: String,
    },
    /// An AMQP user that has other permissions on the broker gets those of the mesh files.
    Reset {
        /// The user.
        user: String,
    },
    /// An AMQP queue starts to receive events.
    Bind {
        /// The queue.
        queue: String,
        /// The routing key.
        key: String,
    },
    /// An AMQP queue stops receiving events. Those that it holds are still delivered.
    Unbind {
        /// The queue.
        queue: String,
        /// The routing key.
        key: String,
        /// Whether the mesh files never defined the binding. It is then kept without
        /// [`Approval::Prune`].
        is_foreign: bool,
    },
    /// A consumer that the mesh files do not define. It is kept without [`Approval::Prune`].
    Delete {
        /// The broker that has it.
        broker: BrokerKind,
        /// The consumer.
        #[serde(serialize_with = "as_text")]
        consumer: ConsumerRef,
        /// The number of events that are discarded with it.
        backlog: u64,
        /// The number of its dead letters, if they were counted. They stay, but cannot be replayed.
        dead_letters: Option<u64>,
    },
    /// A grant, an enrolment or a module's process ends, or stored events are left behind or lose their order.
    Withdraw {
        /// What is lost.
        description: String,
    },
}

impl Change {
    /// Returns the approval without which no part of the plan is applied.
    pub(crate) fn required_approval(&self) -> Option<Approval> {
        match self {
            Self::Install => Some(Approval::Install),
            Self::Secret { .. } | Self::Start { .. } => Some(Approval::Widen),
            Self::Recreate { .. } => Some(Approval::Recreate),
            Self::TakeOver { .. } => Some(Approval::TakeOver),
            Self::Withdraw { .. } => Some(Approval::Prune),
            Self::Update(drift) if drops_backlog(drift) => Some(Approval::Prune),
            _ => None,
        }
    }

    /// Returns whether the change needs [`Approval::Widen`].
    #[must_use]
    pub fn widens(&self) -> bool {
        self.required_approval() == Some(Approval::Widen)
    }

    /// Returns whether `apply` makes this change, given these approvals.
    #[must_use]
    pub fn is_approved(&self, approvals: &[Approval]) -> bool {
        let needed = match self {
            Self::Update(drift) if drift.status == DriftStatus::Blocked => return false,
            Self::Update(drift)
                if drift.status == DriftStatus::NeedsApproval && !drops_backlog(drift) =>
            {
                Some(Approval::Setting(setting(drift)))
            }
            Self::Delete { .. } | Self::Unbind { is_foreign: true, .. } => Some(Approval::Prune),
            _ => self.required_approval(),
        };
        needed.is_none_or(|approval| approvals.contains(&approval))
    }
}

pub(crate) fn setting(drift: &DriftReport) -> genesis::Approval {
    genesis::Approval { object: drift.object.clone(), field: drift.field.to_owned() }
}

/// Returns whether a pattern that was removed from `consumes` has unacknowledged events.
fn drops_backlog(drift: &DriftReport) -> bool {
    drift.field == Setting::Filters.as_str() && drift.status == DriftStatus::NeedsApproval
}

fn as_text<S: Serializer>(consumer: &ConsumerRef, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(consumer)
}
