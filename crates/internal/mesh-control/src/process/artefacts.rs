//! A directory of executable files, each named after its SHA-256 digest.

use std::fs::{self, File, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use digest_io::IoWrapper;
use mesh_core::credential::Fingerprint;
use mesh_manifest::Artefact;
use mesh_transport_util::tls::{Tls, Trust};
use reqwest::Url;
use sha2::{Digest as _, Sha256};
use tempfile::NamedTempFile;
use tokio::task::spawn_blocking;

use crate::host::RuntimeError;

const MAX_BYTES: u64 = 1 << 30;
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Longer than a download, so that a temporary file in use is never removed.
const RETENTION: Duration = Duration::from_secs(24 * 60 * 60);

/// Verifies the file at `path`. If it is missing or corrupt, fetches it and returns `true`.
pub(super) async fn install(artefact: &Artefact, path: PathBuf) -> Result<bool, RuntimeError> {
    let expected = artefact.sha256().to_owned();
    let installed = path.clone();
    let digest = expected.clone();
    if spawn_blocking(move || verify(&installed, &digest)).await?.is_ok() {
        return Ok(false);
    }
    let dir = path.parent().ok_or("the artefact's path has no directory")?;
    fs::create_dir_all(dir)?;
    let url = Url::parse(artefact.url())?;
    let mut file = NamedTempFile::new_in(dir)?;
    if url.scheme() != "file" {
        download(&url, file.as_file_mut()).await?;
    }
    spawn_blocking(move || {
        if url.scheme() == "file" {
            // Opening a pipe or a device could block for ever.
            let source = url.to_file_path().ok().filter(|path| path.is_file());
            let source = File::open(source.ok_or("no such regular file on this node")?)?;
            io::copy(&mut source.take(MAX_BYTES + 1), &mut file)?;
        }
        if file.as_file().metadata()?.len() > MAX_BYTES {
            return Err(format!("the file exceeds {MAX_BYTES} bytes").into());
        }
        verify(file.path(), &expected)?;
        persist(file, &path)?;
        Ok(true)
    })
    .await?
}

async fn download(url: &Url, file: &mut File) -> Result<(), RuntimeError> {
    let tls = match Tls::new(Trust::SystemRoots).client_config() {
        // Plain HTTP needs no roots, but reqwest needs a configuration. This one trusts no server.
        Err(_) if url.scheme() == "http" => {
            Tls::new(Trust::Pinned(Fingerprint::from_bytes([0; 32]).into())).client_config()
        }
        result => result,
    }?;
    // reqwest follows `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`, but no proxy can reach loopback.
    let mut client = reqwest::Client::builder();
    if matches!(url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]")) {
        client = client.no_proxy();
    }
    let client = client
        .tls_backend_preconfigured(tls.as_ref().clone())
        .referer(false)
        .read_timeout(IDLE_TIMEOUT)
        .timeout(DOWNLOAD_TIMEOUT)
        .build()?;
    let response = client.get(url.clone()).send().await;
    let mut response = response.and_then(reqwest::Response::error_for_status).map_err(describe)?;
    while file.metadata()?.len() <= MAX_BYTES
        && let Some(chunk) = response.chunk().await.map_err(describe)?
    {
        file.write_all(&chunk)?;
    }
    Ok(())
}

/// Returns the innermost cause, without the URL, which can hold a secret.
fn describe(error: reqwest::Error) -> String {
    let error: &dyn std::error::Error = &error.without_url();
    std::iter::successors(Some(error), |error| error.source()).last().unwrap_or(error).to_string()
}

/// Checks the digest, and records the use in the modification time.
fn verify(path: &Path, expected: &str) -> Result<(), RuntimeError> {
    let mut file = File::open(path)?;
    let mut hash = IoWrapper(Sha256::new());
    file.set_modified(SystemTime::now())?;
    io::copy(&mut file, &mut hash)?;
    match hex::encode(hash.0.finalize()) {
        actual if actual == expected => Ok(()),
        actual => Err(format!("wrong digest: its SHA-256 is {actual}, expected {expected}").into()),
    }
}

fn persist(file: NamedTempFile, path: &Path) -> io::Result<()> {
    file.as_file().set_permissions(Permissions::from_mode(0o500))?;
    file.as_file().sync_all()?;
    // If another thread has forked, its child holds the file open for writing until it calls exec,
    // and running the file fails with ETXTBSY. That child shares this lock, so wait for its release.
    file.as_file().lock()?;
    drop(file.persist(path)?);
    File::open(path)?.lock_shared()
}

/// Removes the files that are not `in_use` and were last verified before [`RETENTION`].
pub(super) fn remove_unused(dir: &Path, in_use: &[PathBuf]) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let age = entry.metadata().ok().and_then(|file| file.modified().ok()?.elapsed().ok());
        if age > Some(RETENTION) && !in_use.contains(&entry.path()) {
            let _ = fs::remove_file(entry.path());
        }
    }
}
