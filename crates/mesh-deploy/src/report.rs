//! The parts of the plans, statuses and results that a [`Project`](crate::Project) returns.

/// Streams, consumers and servers.
pub mod bus {
    pub use mesh_admin::genesis::{
        Alarm, AlarmKind, Approval, ConsumerStatus, DeadLetterGroup, DeadLetters, DriftReport,
        DriftStatus, Replication, Report, Severity, Status, StreamStatus, Unmanaged,
    };
    pub use mesh_server::cluster::{MemberState, MemberStatus};
    pub use mesh_server::dir::{Outcome as ReloadOutcome, ReloadReport};
    pub use mesh_server::monitor::{Disk, Varz};
    pub use mesh_server::supervisor::{ExitStatus, Shutdown};
}

/// Nodes, modules, releases and builds.
pub mod controller {
    pub use mesh_control::controller::{
        Build, Logs, ModuleStatus, NodeState, NodeStatus, ReleaseFailure, ReleaseStatus, Status,
    };
    pub use mesh_control::messages::{BuildOutcome, BuildRequest, Digest, ModuleState, SdkCheck};
}

/// The progress of a [`Cutover`](crate::Cutover).
pub mod cutover {
    pub use mesh_cutover::{
        Command, ConsumerPhase, ConsumerStatus, Finding, Load, Phase, Plan, Progress, Retirement,
        Status, UserState, UserStatus, Waiting, WaitingKind,
    };
}

/// Changes to permissions.
pub mod permissions {
    pub use mesh_policy::compose::{Grant, GrantSource};
    pub use mesh_policy::perm::{
        ChangeKind, Diff, Gain, GrantDiff, QueueGroupScope, SettingDiff, UserDiff,
    };
}
