#![doc = include_str!("../README.md")]

#[doc(hidden)]
pub mod connect;
mod error;
mod files;
#[doc(hidden)]
pub mod read;

pub use error::{Error, ErrorKind, Result, error_chain};
pub use files::{MESH_FILE, MeshFiles, find_mesh_file};

#[cfg(unix)]
mod accounts;
#[cfg(unix)]
mod apply;
#[cfg(unix)]
mod backup;
#[cfg(unix)]
mod broker;
#[cfg(unix)]
mod certificate;
#[cfg(unix)]
mod change;
#[cfg(unix)]
mod controller;
#[cfg(unix)]
mod credentials;
#[cfg(unix)]
mod cutover;
#[cfg(unix)]
mod delivery;
#[cfg(unix)]
mod deployment;
#[cfg(unix)]
mod event;
#[cfg(unix)]
mod history;
#[cfg(unix)]
pub mod host;
#[cfg(unix)]
#[doc(hidden)]
pub mod inspection;
#[cfg(unix)]
mod issued;
#[cfg(unix)]
mod nodes;
#[cfg(unix)]
mod plan;
#[cfg(unix)]
mod project;
#[cfg(unix)]
mod releases;
#[cfg(unix)]
pub mod report;
#[cfg(unix)]
mod restore;
#[cfg(unix)]
mod rollout;
#[cfg(unix)]
#[doc(hidden)]
pub mod server;
#[cfg(unix)]
mod status;
#[cfg(unix)]
mod target;
#[cfg(unix)]
mod tls;
#[cfg(unix)]
mod up;

#[cfg(unix)]
pub use self::{
    accounts::IssuedFile,
    apply::{Applied, Outcome},
    broker::activation::Activation,
    certificate::{CertificateReport, CertificateStep},
    change::{Approval, Change},
    controller::admin::ControllerClient,
    credentials::{
        CredentialInfo, CredentialList, CredentialReport, SkippedUser, UserChange, Users,
    },
    cutover::Cutover,
    event::{Event, MemberDir, NodeOutcome, Step},
    nodes::{Admission, IfEnrolled},
    plan::Plan,
    project::{BrokerKind, Project},
    restore::Restored,
    status::{Member, Server, Status, export_status},
    up::{Launcher, LocalHost, Ready, Running, Service, UpOptions},
};
#[cfg(unix)]
pub use {
    mesh_admin::{dead_letters, secrets::Recipient},
    mesh_control::controller::NewBuild,
    mesh_control::messages::{NodeKeys, SdkUsage},
};
