//! The secret store and the credentials in a mesh's state directory.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use mesh_control::secrets::{SecretStore, StoreError};
use mesh_core::credential::BrokerUrl;
use mesh_core::manifest::Bus;

use super::accounts::{CredentialArgs, Format, prepare_dir};
use super::compose::{ComposeReport, Composer};
use super::issued::{Document, address, read_controller};
use crate::mesh_files::MeshFiles;
use crate::project::Project;
use crate::shell::{Failure, Shell};

/// How long to wait for the lock on a store. This is longer than another command holds the lock
/// while it waits for a reload with the default timeout.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// Opens a store, and waits if another command has locked it.
pub(super) fn wait_for_store(
    path: &Path,
    purpose: &str,
    shell: &mut Shell,
) -> Result<SecretStore, StoreError> {
    SecretStore::open_with_timeout(path, purpose, LOCK_TIMEOUT, |holder| {
        shell.print_note(&format!(
            "waiting up to {LOCK_TIMEOUT:?} for the store, which is locked by {holder}"
        ));
    })
}

/// Opens the project's store, which is created if necessary. Its lock also guards the snapshot of
/// the applied files.
pub(crate) fn lock_store(
    project: &Project,
    purpose: &str,
    shell: &mut Shell,
) -> Result<SecretStore, Failure> {
    prepare_dir(&project.state_dir())?;
    prepare_dir(&project.store_dir())?;
    Ok(wait_for_store(&project.store_dir(), purpose, shell)?)
}

/// Fails if the state directory belongs to a mesh on RabbitMQ, whose credentials `mesh up` would
/// overwrite.
pub(crate) fn refuse_rabbitmq(project: &Project, store: &SecretStore) -> Result<(), Failure> {
    let documents = Document::read_all(&project.credentials_dir()).unwrap_or_default();
    let is_amqp = |(_, it): &(_, Document)| matches!(it.url(), BrokerUrl::Amqps { .. });
    if !store.is_rabbitmq() && !documents.iter().any(is_amqp) {
        return Ok(());
    }
    let hint = "for a cutover, copy the mesh files to another directory and run `mesh up` there";
    let failure = Failure::new("contains the credentials of a mesh on RabbitMQ", hint);
    Err(failure.with_location(project.state_dir().display()))
}

/// Returns the URL at which clients on this machine reach the server.
pub(crate) fn url(bus: &Bus) -> String {
    let mut address = bus.listen;
    match address {
        _ if !address.ip().is_unspecified() => {}
        SocketAddr::V4(_) => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        SocketAddr::V6(_) => address.set_ip(Ipv6Addr::LOCALHOST.into()),
    }
    format!("tls://{address}")
}

/// Writes the server's configuration, waits for a running server to load it, and issues the
/// missing credentials.
pub(crate) fn compose(
    project: &Project,
    files: &MeshFiles,
    store: &mut SecretStore,
) -> Result<ComposeReport, Failure> {
    let composer = Composer {
        out: project.bus_dir(),
        credentials: Some(project.credentials_dir()),
        format: Format::Nats,
        vhost: None,
        // The directory and the store belong to this mesh, even if its bus or nodes are renamed.
        replace: true,
        rebind_store: true,
        credential: &CredentialArgs::with_url(url(&files.file.bus)),
    };
    composer.write(files, store)
}

/// If the server's address no longer matches the controller's credential, updates every credential
/// that has the same address. Returns the number of files. Secrets and pins are kept.
pub(crate) fn update_address(project: &Project, bus: &Bus) -> Result<usize, Failure> {
    let dir = project.credentials_dir();
    let Some(controller) = read_controller(&dir) else { return Ok(0) };
    let new = CredentialArgs::with_url(url(bus)).endpoint(bus, &project.bus_dir())?.url;
    let old = address(controller.url());
    if old == address(&new) {
        return Ok(0);
    }
    let mut documents = Document::read_all(&dir)?;
    documents.retain(|(_, document)| address(document.url()) == old);
    for (path, document) in &documents {
        document.write(path, &new, document.pins())?;
    }
    Ok(documents.len())
}
