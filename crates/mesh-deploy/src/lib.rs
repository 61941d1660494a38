#![doc = include_str!("../README.md")]

mod access;
mod apply;
mod backup;
mod broker;
mod change;
#[doc(hidden)]
pub mod connect;
mod cutover;
mod deployment;
mod error;
mod event;
mod project;
#[doc(hidden)]
pub mod read;
pub mod report;
mod run;
mod status;

pub use access::accounts::IssuedFile;
pub use access::certificate::{CertificateReport, CertificateStep};
pub use access::credentials::{CredentialReport, SkippedUser, UserChange, Users};
pub use access::keys::Key;
pub use access::list::{CredentialInfo, CredentialList};
pub use access::nodes::{Admission, IfEnrolled};
pub use apply::plan::Plan;
pub use apply::{Applied, Outcome};
pub use backup::restore::Restored;
pub use broker::activation::Activation;
pub use broker::health::{Member, Server};
pub use change::{Approval, Change};
pub use cutover::Cutover;
pub use error::{Error, ErrorKind, Result, error_chain};
pub use event::{Event, MemberDir, NodeOutcome, Step};
pub use mesh_admin::dead_letters;
pub use mesh_control::controller::NewBuild;
pub use mesh_control::messages::{NodeKeys, SdkUsage};
pub use mesh_secrets::Recipient;
pub use project::files::{MESH_FILE, MeshFiles, find_mesh_file};
pub use project::{BrokerKind, Project};
pub use run::controller::admin::ControllerClient;
pub use run::host;
#[doc(hidden)]
pub use run::server;
pub use run::service::{Launcher, Service};
pub use run::up::{LocalHost, Ready, Running, UpOptions};
#[doc(hidden)]
pub use status::inspection;
pub use status::{Status, export_status};
