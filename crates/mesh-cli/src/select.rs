//! Chooses the mesh that a command talks to.
//!
//! Every command that can reach a mesh in more than one way uses [`Options::select`], so that two
//! commands in the same shell never reach different meshes. The first of these that is set wins:
//!
//! 1. An option: `--mesh`, `--url`, `--credential` or `--context`.
//! 2. The environment: `MESH_CONTEXT`, `MESH_CREDENTIAL` or `MESH_URL`.
//! 3. The mesh of the current directory, if that has a state directory.
//! 4. The current context.
//!
//! A command that cannot work with the result fails. It never tries the next one.

use std::env;
use std::path::{Path, PathBuf};

use clap::Args;
use mesh_core::credential::ServerAddress;
use mesh_deploy::{MESH_FILE, Project, find_mesh_file};

use crate::args::{MeshArgs, state_dir_from_env};
use crate::client::{Contexts, CredentialFiles, Role};
use crate::shell::{Failure, Shell};
use crate::standalone::Standalone;

#[derive(Debug, Args)]
pub(crate) struct UrlArgs {
    /// The broker of services that run with MESH_URL, such as nats://localhost:4222. Default:
    /// MESH_URL.
    // A string, because clap would echo an invalid value with its password.
    #[arg(long)]
    pub(crate) url: Option<String>,
}

// The options that select a credential.
#[derive(Debug, Args)]
pub(crate) struct ClientArgs {
    /// A context from `mesh context add`. Default: MESH_CONTEXT. The current context is used only
    /// outside a directory with a .mesh.
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// A sealed or plain credential file, which overrides any context. Default: MESH_CREDENTIAL, if
    /// it suits this command.
    #[arg(long, value_name = "FILE")]
    credential: Option<PathBuf>,
    /// The key file from `mesh operator keygen`, for a sealed credential.
    #[arg(long, value_name = "FILE", requires = "credential")]
    identity: Option<PathBuf>,
}

/// The way to a mesh.
pub(crate) enum Selected {
    /// Its mesh file and state directory.
    Directory(Project),
    /// The URL of a standalone bus.
    Url(Box<Standalone>),
    Credential(CredentialFiles),
}

/// Those of the selecting options that a command has.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Options<'a> {
    pub(crate) mesh: Option<&'a MeshArgs>,
    pub(crate) url: Option<&'a UrlArgs>,
    pub(crate) client: Option<&'a ClientArgs>,
}

impl Options<'_> {
    /// Applies the rule of this module. A selected credential must have the given `role`.
    pub(crate) fn select(self, role: Role, shell: &mut Shell) -> Result<Selected, Failure> {
        let selected = match self.on_command_line(shell)? {
            Some(selected) => selected,
            None => by_default(role, shell)?,
        };
        if let Selected::Credential(files) = &selected {
            role.check(files)?;
        }
        Ok(selected)
    }

    fn on_command_line(self, shell: &Shell) -> Result<Option<Selected>, Failure> {
        let mesh = self.mesh.filter(|mesh| mesh.is_given());
        let url = self.url.and_then(|args| args.url.as_deref());
        let credential = self.client.and_then(|args| args.credential.as_deref());
        let context = self.client.and_then(|args| args.context.as_deref());
        Ok(Some(match (mesh, url, credential, context) {
            (None, None, None, None) => return Ok(None),
            (Some(mesh), None, None, None) => Selected::Directory(mesh.project(shell)?),
            (None, Some(url), None, None) => Selected::Url(Standalone::parse(url)?.into()),
            (None, None, Some(file), _) => {
                let identity = self.client.and_then(|args| args.identity.as_deref());
                Selected::Credential(CredentialFiles::absolute(file, identity)?)
            }
            (None, None, None, Some(name)) => named_context(name)?,
            _ => {
                let hint = "pass only one of --mesh, --url, and --credential or --context";
                return Err(Failure::new("the options conflict", hint));
            }
        }))
    }
}

fn by_default(role: Role, shell: &mut Shell) -> Result<Selected, Failure> {
    let mesh_file = find_mesh_file(None).ok();
    if let Some((variable, selected)) = in_environment(role)? {
        if let Some(file) = mesh_file {
            shell.print_note(&format!("using {variable} instead of {}", file.display()));
        }
        return Ok(selected);
    }

    // A checkout has the mesh file of production, but only the controller's machine has its state.
    let state_dir = mesh_file.as_ref().map(|file| file.with_file_name(".mesh"));
    let has_state = state_dir_from_env().is_some()
        || state_dir.is_some_and(|dir| dir.exists())
        || Path::new(".mesh").exists();
    if !has_state && let Some(files) = Contexts::load()?.current() {
        let credential = files.read()?;
        if let Some(address) = credential.url().server().map(ServerAddress::from) {
            shell.print_note(&format!("using the mesh at {address} as {}", credential.principal()));
        }
        return Ok(Selected::Credential(files.clone()));
    }
    if mesh_file.is_none() {
        let context =
            if has_state { "a .mesh rules out the current context" } else { "no current context" };
        let message = format!("no {MESH_FILE} in the current directory or above, and {context}");
        let hint =
            "change to the mesh's directory, or see --help for the options that select a mesh";
        return Err(Failure::new(message, hint));
    }
    MeshArgs::default().project(shell).map(Selected::Directory)
}

/// Returns the variable that selects a mesh, and that mesh.
fn in_environment(role: Role) -> Result<Option<(&'static str, Selected)>, Failure> {
    let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
    if let Some(name) = variable("MESH_CONTEXT") {
        return Ok(Some(("MESH_CONTEXT", named_context(&name)?)));
    }
    if let Ok(credential) = mesh_sdk::credential_path() {
        let files = CredentialFiles { credential, identity: None };
        // The shell that starts a module has that module's credential, which is not meant for
        // `mesh status`. An unreadable file may be meant for it, and is therefore reported.
        if files.read().ok().is_none_or(|found| role.accepts(found.principal())) {
            return Ok(Some(("MESH_CREDENTIAL", Selected::Credential(files))));
        }
    }
    let bus = variable("MESH_URL").map(|url| Standalone::parse(&url)).transpose()?;
    Ok(bus.map(|bus| ("MESH_URL", Selected::Url(bus.into()))))
}

fn named_context(name: &str) -> Result<Selected, Failure> {
    Ok(Selected::Credential(Contexts::load()?.get(name)?.clone()))
}
