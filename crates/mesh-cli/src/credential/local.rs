//! The secret store and the credentials in a mesh's state directory.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use mesh_bus::dir::BusDir;
use mesh_bus::secrets::{Endpoint, SecretStore, StoreError, prepare_dir};
use mesh_core::credential::{BrokerUrl, Fingerprint};
use mesh_core::manifest::Bus;
use mesh_core::name::UserName;
use mesh_policy::compose::rabbit::Definitions;

use super::accounts::{CredentialArgs, Format};
use super::compose::{ComposeReport, Composer, RELOAD_TIMEOUT};
use super::deploy::{ApplyStatus, wait_for_reload};
use super::issued::{Document, address, read_controller};
use crate::mesh_files::MeshFiles;
use crate::project::Project;
use crate::shell::{Failure, Shell};

/// How long to wait for the lock on a store. This is longer than another command holds the lock
/// while it waits for a reload with the default timeout.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// Opens a store, and waits if another command has locked it.
pub(crate) fn wait_for_store(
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
    let hint = "move `secrets` and `credentials` into .mesh/rabbitmq and pass --amqp, or copy the \
                mesh files to another directory and run `mesh up` there";
    let failure = Failure::new("contains the credentials of a mesh on RabbitMQ", hint);
    Err(failure.with_location(project.state_dir().display()))
}

/// Returns the URL at which clients reach the server, or a cluster's first member.
pub(crate) fn url(bus: &Bus) -> String {
    if let Some(host) = &bus.advertise {
        return format!("tls://{host}:{}", bus.listen.port());
    }
    let mut address = bus.listen;
    match address {
        _ if !address.ip().is_unspecified() => {}
        SocketAddr::V4(_) => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        SocketAddr::V6(_) => address.set_ip(Ipv6Addr::LOCALHOST.into()),
    }
    format!("tls://{address}")
}

/// Returns the address and the pins for a new credential or token.
pub(crate) fn endpoint(project: &Project, bus: &Bus) -> Result<Endpoint, Failure> {
    CredentialArgs::with_url(url(bus)).endpoint(bus, &project.bus_dir())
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

/// Removes users from the server's configuration without reading the mesh files, and waits for a
/// running server to close their connections. The caller must hold the lock on the secret store.
pub(crate) fn disconnect(
    project: &Project,
    users: &BTreeSet<UserName>,
) -> Result<ApplyStatus, Failure> {
    let bus = BusDir::new(project.bus_dir());
    if !bus.path().is_dir() {
        let failure = Failure::new("no such directory", "restore it; servers may still be running");
        return Err(failure.with_location(bus.path().display()));
    }
    wait_for_reload(&bus, bus.remove_users(users)?.file, RELOAD_TIMEOUT)
}

/// Composes the RabbitMQ definitions and issues the missing credentials. Also returns warnings.
pub(crate) fn compose_rabbitmq(
    project: &Project,
    files: &MeshFiles,
    store: &mut SecretStore,
    url: &str,
    fingerprint: Option<Fingerprint>,
) -> Result<(Definitions, Vec<String>), Failure> {
    let (out, dir) = (project.rabbitmq_dir(), project.rabbitmq_credentials_dir());
    let existing = || Some(read_controller(&dir)?.fingerprints().iter().copied().collect());
    let pins = fingerprint.map(|pin| vec![pin]).or_else(existing).ok_or_else(|| {
        Failure::new("missing --fingerprint", "pass the SHA-256 of RabbitMQ's certificate")
    })?;
    let composer = Composer {
        out,
        credentials: Some(dir),
        format: Format::Rabbit,
        vhost: None,
        replace: true,
        // A store that is brought along must be this mesh's, because its other users are deleted.
        rebind_store: project.is_on_rabbitmq(),
        credential: &CredentialArgs::with_url(url.to_owned()).pinning(pins),
    };
    let warnings = composer.write(files, store)?.warnings;
    let text = std::fs::read_to_string(composer.file());
    let definitions =
        text.and_then(|text| Definitions::parse(&text).map_err(std::io::Error::other));
    Ok((definitions.map_err(|error| StoreError::Io(composer.file(), error))?, warnings))
}

/// If the server's address no longer matches the controller's credential, updates every credential
/// that has the same address. Returns the number of files. Secrets and pins are kept.
pub(crate) fn update_address(project: &Project, bus: &Bus) -> Result<usize, Failure> {
    let dir = project.credentials_dir();
    let Some(controller) = read_controller(&dir) else { return Ok(0) };
    let Endpoint { url: new, servers, .. } = endpoint(project, bus)?;
    let old = address(controller.url());
    if old == address(&new) && controller.servers() == servers {
        return Ok(0);
    }
    let mut documents = Document::read_all(&dir)?;
    documents.retain(|(_, document)| address(document.url()) == old);
    for (path, document) in &documents {
        document.write(path, &new, &servers, document.pins())?;
    }
    Ok(documents.len())
}
