//! Selects the credential that a command uses.

use std::env;
use std::path::PathBuf;

use clap::Args;
use mesh_core::credential::ServerAddress;
use mesh_core::identity::Principal;
use mesh_deploy::{Project, find_mesh_file};

use super::contexts::Contexts;
use super::credential::CredentialFiles;
use crate::args::open_project;
use crate::shell::{Failure, secret_file};

/// The kind of credential that a command needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Person,
    /// A person, or by default the operator of the mesh in the current directory.
    PersonOrOperator,
    Module,
}

impl Role {
    fn accepts(self, principal: &Principal) -> bool {
        match self {
            Self::Person | Self::PersonOrOperator => matches!(principal, Principal::Person { .. }),
            Self::Module => matches!(principal, Principal::Module { .. }),
        }
    }

    fn description(self) -> &'static str {
        match self {
            Self::Person | Self::PersonOrOperator => {
                "a person's credential (from `mesh up` or `mesh operator issue`)"
            }
            Self::Module => "a module's credential (.mesh/credentials/NODE.MODULE.json)",
        }
    }

    pub(super) fn mismatch(self, found: &Principal) -> Failure {
        let message = format!("this command cannot use the credential of {found}");
        Failure::new(message, format!("use {}", self.description()))
    }
}

// The options that select a credential.
#[derive(Debug, Args)]
pub(crate) struct ClientArgs {
    /// A context from `mesh context add`. Default: MESH_CONTEXT, then the credential in
    /// MESH_CREDENTIAL if it suits this command, then the current context.
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// A sealed or plain credential file, which overrides any context.
    #[arg(long, value_name = "FILE")]
    credential: Option<PathBuf>,
    /// The key file from `mesh operator keygen`, for a sealed credential.
    #[arg(long, value_name = "FILE", requires = "credential")]
    identity: Option<PathBuf>,
}

impl ClientArgs {
    /// Returns the name of an option that is on the command line.
    pub(crate) fn given(&self) -> Option<&'static str> {
        let credential = self.credential.as_ref().map(|_| "--credential");
        credential.or(self.context.as_ref().map(|_| "--context"))
    }

    /// Returns whether an option, the environment or the current context has a person's credential.
    pub(crate) fn has_person(&self) -> bool {
        self.select(Role::Person).is_ok()
    }

    /// Selects the files, and checks that they hold a usable credential for `role`.
    pub(crate) fn resolve(&self, role: Role) -> Result<CredentialFiles, Failure> {
        let files = self.select(role)?;
        let principal = files.read()?.principal().clone();
        if !role.accepts(&principal) {
            return Err(role.mismatch(&principal).with_location(files.credential.display()));
        }
        if !files.is_sealed() {
            secret_file::warn_if_exposed(&files.credential);
        }
        Ok(files)
    }

    /// Returns whether a default has selected another mesh than the one in the current directory.
    pub(crate) fn defaults_to_other_mesh(&self, selected: &CredentialFiles) -> bool {
        let address =
            |files: &CredentialFiles| Some(ServerAddress::from(files.read().ok()?.url().server()?));
        let is_default = self.credential.is_none() && self.context.is_none();
        is_default
            && local_operator()
                .ok()
                .flatten()
                .is_some_and(|local| address(&local) != address(selected))
    }

    fn select(&self, role: Role) -> Result<CredentialFiles, Failure> {
        if let Some(credential) = &self.credential {
            return CredentialFiles::absolute(credential, self.identity.as_deref());
        }
        let from_env = || env::var("MESH_CONTEXT").ok().filter(|name| !name.is_empty());
        if let Some(name) = self.context.clone().or_else(from_env) {
            return Contexts::load()?.get(&name).cloned();
        }
        if let Ok(credential) = mesh_sdk::credential_path() {
            let files = CredentialFiles { credential, identity: None };
            // An unreadable file is reported, because the current context may be another mesh.
            if files.read().ok().is_none_or(|found| role.accepts(found.principal())) {
                return Ok(files);
            }
        }
        let hint = format!("pass {} to --credential or `mesh context add`", role.description());
        let missing = Failure::new("no credential and no current context", hint);
        match Contexts::load()?.current() {
            Some(current) => Ok(current.clone()),
            None if role == Role::PersonOrOperator => local_operator()?.ok_or(missing),
            None => Err(missing),
        }
    }
}

/// Returns the credential of the person `operator`, if the current directory's mesh has one.
/// Fails if that mesh's state has the format of another version.
fn local_operator() -> Result<Option<CredentialFiles>, Failure> {
    let Ok(mesh_file) = find_mesh_file(None) else { return Ok(None) };
    let project = open_project(mesh_file)?;
    if let Err(error) = project.files()
        && error.kind == mesh_deploy::ErrorKind::Refused
    {
        return Err(error.into());
    }
    let file = project.credential_file(Project::OPERATOR).ok().filter(|file| file.exists());
    Ok(file.map(|credential| CredentialFiles { credential, identity: None }))
}
