//! Keeps RabbitMQ in step with the mesh files, for a mesh that `mesh up --amqp` has started.

use std::fs;
use std::path::{Path, PathBuf, absolute};

use clap::Args;
use mesh_bus::secrets::{
    Overwrite, SecretStore, StoreError, prepare_dir, read_credential, write_private,
};
use mesh_core::credential::{BrokerUrl, Fingerprint, Secret};
use mesh_core::identity::Principal;
use mesh_core::port::{BrokerAccounts as _, TransportError};
use mesh_cutover::Phase;
use mesh_policy::compose::ComposeOptions;
use mesh_policy::compose::rabbit::Definitions;
use mesh_transport_amqp::management::ManagementApi;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::credential::local;
use crate::mesh_files::MeshFiles;
use crate::project::Project;
use crate::runtime::{self, error_chain};
use crate::shell::{Failure, Shell, input};

/// The sections that are verified after an import. Existing queues may keep other arguments, which
/// `mesh status` reports.
const VERIFIED: [&str; 4] = ["users", "permissions", "topic_permissions", "bindings"];

// The options of `mesh up`. `amqp` is parsed here because clap would echo a password in it.
#[derive(Debug, Args)]
pub(crate) struct RabbitMqArgs {
    /// Run the mesh on this RabbitMQ virtual host until `mesh cutover finish`. It is remembered.
    #[arg(long, value_name = "URL", requires = "management", conflicts_with = "join")]
    amqp: Option<String>,
    /// The address and administrator of RabbitMQ's management API, as JSON.
    #[arg(long, value_name = "FILE", requires = "amqp")]
    management: Option<PathBuf>,
    /// The SHA-256 of RabbitMQ's certificate. Default: the one in the existing credentials.
    #[arg(long, value_name = "SHA256", requires = "amqp")]
    fingerprint: Option<Fingerprint>,
}

/// The remembered options.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Settings {
    pub(crate) url: String,
    pub(crate) management: PathBuf,
}

impl Settings {
    /// Returns `None` unless the mesh is on RabbitMQ.
    pub(crate) fn read(project: &Project) -> Result<Option<Self>, Failure> {
        let path = project.rabbitmq_settings_file();
        let read = || Ok(serde_json::from_slice(&fs::read(&path)?)?);
        let settings = project.is_on_rabbitmq().then(read).transpose();
        settings.map_err(|error| input::read_error(&input::display_name(&path), &error))
    }
}

/// Like [`sync`], but first applies the options of `mesh up`, which it saves after the import.
pub(crate) fn start(
    args: &RabbitMqArgs,
    project: &Project,
    files: &MeshFiles,
    shell: &mut Shell,
) -> Result<(), Failure> {
    let (Some(url), Some(management)) = (&args.amqp, &args.management) else {
        return sync(project, files, shell);
    };
    match Settings::read(project)? {
        _ if project.cutover_phase()? == Phase::Finished => {
            shell.print_note("ignoring --amqp, because the mesh has moved to NATS");
            return Ok(());
        }
        None if project.controller_credential().exists() => {
            let hint = "omit --amqp, or start a mesh for RabbitMQ in another directory";
            return Err(Failure::new("this mesh already runs on NATS", hint));
        }
        Some(old) if old.url != *url => {
            let message = format!("the mesh runs on {}, and cannot move to another URL", old.url);
            return Err(Failure::new(message, "omit --amqp"));
        }
        _ => {}
    }
    let path = project.rabbitmq_settings_file();
    let failed = |error| StoreError::Io(path.clone(), error);
    let settings = Settings { url: url.clone(), management: absolute(management).map_err(failed)? };
    import(&settings, args.fingerprint, project, files, shell)?;
    let json = serde_json::to_string(&settings).map_err(|error| failed(error.into()))?;
    Ok(write_private(&path, &Secret::new(json), Overwrite::Replace).map(drop)?)
}

/// Composes and imports the definitions, issues missing credentials and deletes inactive users.
/// Does nothing unless the mesh is on RabbitMQ and no cutover is under way.
pub(crate) fn sync(project: &Project, files: &MeshFiles, shell: &mut Shell) -> Result<(), Failure> {
    let Some(settings) = Settings::read(project)? else { return Ok(()) };
    import(&settings, None, project, files, shell)
}

fn import(
    settings: &Settings,
    fingerprint: Option<Fingerprint>,
    project: &Project,
    files: &MeshFiles,
    shell: &mut Shell,
) -> Result<(), Failure> {
    // An import would undo the cutover's fences.
    if project.cutover_phase()? != Phase::Idle {
        return Ok(());
    }
    let Ok(BrokerUrl::Amqps { vhost, .. }) = settings.url.parse() else {
        return Err(Failure::new("invalid --amqp", "pass a URL such as amqps://HOST/mesh"));
    };
    let api = ManagementApi::from_file(&settings.management, vhost.as_str())
        .map_err(|error| api_failure(&error))?;
    prepare_dir(&project.rabbitmq_dir())?;
    prepare_dir(&project.rabbitmq_store_dir())?;
    let mut store = local::wait_for_store(&project.rabbitmq_store_dir(), "an import", shell)?;
    let before = block_on(api.definitions())?;
    if !project.is_on_rabbitmq() {
        check_existing_users(project, files, &store, &before)?;
    }
    let (definitions, warnings) =
        local::compose_rabbitmq(project, files, &mut store, &settings.url, fingerprint)?;
    warnings.iter().for_each(|warning| shell.print_note(warning));
    verify_import(&definitions, &block_on(update(&api, &definitions, &store, &before))?)
}

/// Fails if the broker's definitions lack a row, because a partial import reports success.
pub(crate) fn verify_import(definitions: &Definitions, after: &Value) -> Result<(), Failure> {
    let Some(row) = definitions.missing_in(after, &VERIFIED).into_iter().next() else {
        return Ok(());
    };
    Err(Failure::new(format!("RabbitMQ did not import {row}"), "check RabbitMQ's log"))
}

/// Imports the definitions and ends the access of old secrets. Returns the broker's definitions.
async fn update(
    api: &ManagementApi,
    definitions: &Definitions,
    store: &SecretStore,
    before: &Value,
) -> Result<Value, TransportError> {
    if !definitions.missing_in(before, &Definitions::sections()).is_empty() {
        api.import(&definitions.to_json()).await?;
    }
    for row in before["users"].as_array().into_iter().flatten() {
        let name = row["name"].as_str().unwrap_or_default();
        let user = Principal::from_amqp_user(name).filter(|_| store.record(name).is_some());
        match (user, store.active(name)) {
            (Some(user), None) => api.remove_user(&user).await?,
            (Some(user), Some(hash)) if row["password_hash"] != hash.as_str() => {
                api.disconnect(&user).await?;
            }
            _ => {}
        }
    }
    api.definitions().await
}

/// Fails if RabbitMQ has one of the mesh's users, and its password or credential is not ours.
fn check_existing_users(
    project: &Project,
    files: &MeshFiles,
    store: &SecretStore,
    existing: &Value,
) -> Result<(), Failure> {
    let mesh = files.compose(&ComposeOptions::default())?;
    for row in existing["users"].as_array().into_iter().flatten() {
        let name = row["name"].as_str().unwrap_or_default();
        let Some(user) = Principal::from_amqp_user(name) else { continue };
        let in_mesh = name == "substrate" || mesh.users_of(&user).next().is_some();
        let is_stored =
            store.record(name).is_some_and(|it| row["password_hash"] == it.verifier.as_str());
        let has_credential = matches!(user, Principal::Person { .. })
            || project.rabbitmq_credentials_dir().join(format!("{name}.json")).exists();
        if in_mesh && !(is_stored && has_credential) {
            let message = format!("RabbitMQ already has the user {name}, which would lose access");
            let hint = "replace .mesh/rabbitmq/secrets with the mesh's RabbitMQ secret store, and \
                        put its credentials in .mesh/rabbitmq/credentials";
            return Err(Failure::new(message, hint));
        }
    }
    Ok(())
}

/// Waits for requests. The caller may be inside a multi-threaded runtime.
fn block_on<T>(requests: impl Future<Output = Result<T, TransportError>>) -> Result<T, Failure> {
    tokio::task::block_in_place(|| {
        runtime::new()?.block_on(requests).map_err(|error| api_failure(&error))
    })
}

pub(crate) fn api_failure(error: &TransportError) -> Failure {
    Failure::new(error_chain(error), "check the --management file, and that RabbitMQ is running")
}

/// Returns the virtual host of a RabbitMQ credential.
pub(crate) fn vhost(path: &Path, hint: &'static str) -> Result<String, Failure> {
    let credential =
        read_credential(path).map_err(|error| Failure::new(error.to_string(), hint))?;
    match credential.url() {
        BrokerUrl::Amqps { vhost, .. } => Ok(vhost.as_str().to_owned()),
        _ => Err(Failure::new(format!("{} is not a RabbitMQ credential", path.display()), hint)),
    }
}
