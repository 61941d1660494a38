#![doc = include_str!("../README.md")]

mod accounts;
mod apply;
mod backup;
mod broker;
mod certificate;
mod change;
#[doc(hidden)]
pub mod connect;
mod controller;
mod credentials;
mod cutover;
mod delivery;
mod deployment;
mod error;
mod event;
mod files;
mod history;
pub mod host;
#[doc(hidden)]
pub mod inspection;
mod issued;
mod keys;
mod modes;
mod nodes;
mod plan;
mod project;
#[doc(hidden)]
pub mod read;
mod releases;
pub mod report;
mod restore;
mod rollout;
#[doc(hidden)]
pub mod server;
mod status;
mod target;
mod tls;
mod up;

pub use accounts::IssuedFile;
pub use apply::{Applied, Outcome};
pub use broker::activation::Activation;
pub use certificate::{CertificateReport, CertificateStep};
pub use change::{Approval, Change};
pub use controller::admin::ControllerClient;
pub use credentials::{
    CredentialInfo, CredentialList, CredentialReport, SkippedUser, UserChange, Users,
};
pub use cutover::Cutover;
pub use error::{Error, ErrorKind, Result, error_chain};
pub use event::{Event, MemberDir, NodeOutcome, Step};
pub use files::{MESH_FILE, MeshFiles, find_mesh_file};
pub use keys::Key;
pub use mesh_admin::dead_letters;
pub use mesh_admin::secrets::Recipient;
pub use mesh_control::controller::NewBuild;
pub use mesh_control::messages::{NodeKeys, SdkUsage};
pub use nodes::{Admission, IfEnrolled};
pub use plan::Plan;
pub use project::{BrokerKind, Project};
pub use restore::Restored;
pub use status::{Member, Server, Status, export_status};
pub use up::{Launcher, LocalHost, Ready, Running, Service, UpOptions};
