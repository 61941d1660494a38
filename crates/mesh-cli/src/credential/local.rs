//! The secret store and the credentials in a mesh's state directory.

use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use mesh_control::secrets::{Overwrite, SecretStore, StoreError, write_private};
use mesh_core::credential::{Credential, MAX_DOCUMENT_BYTES};
use mesh_core::manifest::Bus;

use super::accounts::{CredentialArgs, Format, prepare_dir};
use super::compose::{ComposeReport, Composer};
use crate::mesh_files::MeshFiles;
use crate::project::Project;
use crate::shell::{Failure, Shell, input};

/// How long to wait for the lock on a store. This is longer than another command holds the lock
/// while it waits for a reload with the default timeout.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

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
        vhost: "",
        // The directory and the store belong to this mesh, even if its bus or nodes are renamed.
        replace: true,
        rebind_store: true,
        credential: &CredentialArgs::with_url(url(&files.file.bus)),
    };
    composer.write(files, store)
}

/// If the server's address or certificate no longer matches the controller's credential, updates
/// every credential that has the same address. Returns the number of files. Secrets are kept.
pub(crate) fn update_endpoint(project: &Project, bus: &Bus) -> Result<usize, Failure> {
    let read = |path: &Path| {
        let credential = Credential::parse(input::read_regular(path, MAX_DOCUMENT_BYTES).ok()?);
        let credential = credential.ok()?;
        let server = credential.url().server()?;
        let address = (server.host().clone(), server.port());
        Some((address, server.login()?.clone(), credential))
    };
    let (dir, controller_file) = (project.credentials_dir(), project.controller_credential());
    let Some((old_address, login, controller)) = read(&controller_file) else { return Ok(0) };
    let endpoint = CredentialArgs::with_url(url(bus)).endpoint(bus, &project.bus_dir())?;
    if endpoint.url.clone().with_login(login) == *controller.url()
        && endpoint.fingerprints.iter().all(|pin| controller.fingerprints().contains(pin))
    {
        return Ok(0);
    }
    let entries = fs::read_dir(&dir).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let entries = entries.map_err(|error| StoreError::Io(dir, error))?;
    let mut paths: Vec<_> = entries.iter().map(fs::DirEntry::path).collect();
    // The controller's file comes last, so that the next start resumes an interrupted update.
    paths.sort_by_key(|path| *path == controller_file);
    let mut updated = 0;
    for path in paths {
        let Some((_, login, old)) = read(&path).filter(|(address, ..)| *address == old_address)
        else {
            continue;
        };
        let url = endpoint.url.clone().with_login(login);
        let document = Credential::new(old.principal().clone(), url, endpoint.fingerprints.clone())
            .map(|new| old.mesh().cloned().into_iter().fold(new, Credential::with_mesh))
            .and_then(|new| new.to_document());
        write_private(&path, &document.map_err(StoreError::from)?, Overwrite::Replace)?;
        updated += 1;
    }
    Ok(updated)
}
