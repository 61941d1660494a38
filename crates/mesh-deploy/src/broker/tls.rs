//! The certificate of the NATS server that the mesh runs.
//!
//! The state is three files in the bus directory, each with a certificate and its key. The server
//! uses `active.pem`. `next.pem` exists throughout a rotation, and `previous.pem` after its switch.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use mesh_core::credential::{Fingerprint, Fingerprints, Secret, ServerTrust};
use mesh_manifest::Tls;
use mesh_secrets::{Overwrite, certificate_fingerprint, write_private};
use mesh_server::dir::BusDir;
use mesh_transport_nats::Trust;
use rcgen::{CertificateParams, KeyPair};
use time::{Duration, OffsetDateTime};

use crate::error::{Error, Result};
use crate::project::remove;
use crate::read;

const MAX_PEM_BYTES: usize = 1024 * 1024;
/// Leaves room for the other fields of a credential, also as an enrolment token.
const MAX_CA_BYTES: usize = 16 * 1024;
const VALIDITY: Duration = Duration::days(3650);

pub(crate) fn next_file(bus: &BusDir) -> PathBuf {
    bus.path().join("next.pem")
}

pub(crate) fn previous_file(bus: &BusDir) -> PathBuf {
    bus.path().join("previous.pem")
}

/// The content of a PEM file and the fingerprint of its first certificate.
pub(crate) struct Pem {
    pub(crate) text: String,
    pub(crate) fingerprint: Fingerprint,
}

impl Pem {
    /// Returns `None` if the file is missing or has no certificate.
    pub(crate) fn read(path: &Path) -> Result<Option<Self>> {
        let text = match read::text(path, MAX_PEM_BYTES) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text.map_err(Error::io(path))?,
        };
        Ok(certificate_fingerprint(text.as_bytes()).map(|fingerprint| Self { text, fingerprint }))
    }

    fn require(path: &Path) -> Result<Self> {
        let hint = "check `tls` under `[bus]`, or remove it to use a self-signed certificate";
        Self::read(path)?.ok_or_else(|| Error::invalid("no PEM certificate found", hint).at(path))
    }

    /// Reads the mesh file's certificate and key, and checks that they belong together.
    pub(crate) fn read_pair(bus: &BusDir, tls: &Tls) -> Result<Self> {
        let certificate = bus.path().join(tls.cert.as_str());
        let key = bus.path().join(tls.key.as_str());
        let mut pem = Self::require(&certificate)?;
        mesh_transport_nats::Tls::new(Trust::Pinned(pem.fingerprint.into()))
            .with_client_certificate(&certificate, &key)
            .client_config()
            .map_err(|error| {
                Error::invalid(error, "provide a certificate and its unencrypted key")
            })?;
        if key != certificate {
            let text = read::text(&key, MAX_PEM_BYTES).map_err(Error::io(&key))?;
            pem.text = format!("{}\n{text}", pem.text);
        }
        Ok(pem)
    }

    pub(crate) fn write(&self, path: &Path) -> Result<()> {
        write_private(path, &Secret::new(&*self.text), Overwrite::Replace)?;
        Ok(())
    }
}

/// Reads the file `ca` of a broker that someone else runs. Only its certificates go into credentials, because it
/// may also hold a private key.
pub(crate) fn read_authorities(path: &Path) -> Result<ServerTrust> {
    const END: &str = "-----END CERTIFICATE-----";
    let text = read::text(path, MAX_PEM_BYTES).map_err(Error::io(path))?;
    let bodies = text.split(ServerTrust::PEM_BEGIN).skip(1).filter_map(|it| it.split_once(END));
    let pem: String =
        bodies.map(|(body, _)| format!("{}{body}{END}\n", ServerTrust::PEM_BEGIN)).collect();
    if pem.is_empty() || pem.len() > MAX_CA_BYTES {
        let message =
            format!("expected up to {MAX_CA_BYTES} bytes of PEM certificates, found {}", pem.len());
        let hint = "set `ca` to the file of the server's authority alone, or to \"system\"";
        return Err(Error::invalid(message, hint).at(path));
    }
    Ok(ServerTrust::Authorities(pem))
}

/// Returns the fingerprint of a file's certificate, if it is readable.
pub(crate) fn fingerprint(path: &Path) -> Option<Fingerprint> {
    Some(Pem::read(path).ok()??.fingerprint)
}

/// Returns the certificates that the server may present. Before its first start, that is the one in
/// the mesh file.
pub(crate) fn pins(bus: &BusDir, tls: &Tls) -> Result<Fingerprints> {
    let mut pins = Vec::new();
    for file in [previous_file(bus), bus.certificate_file(), next_file(bus)] {
        if file.exists() {
            pins.push(Pem::require(&file)?.fingerprint);
        }
    }
    pins.dedup();
    match Fingerprints::new(pins) {
        Some(pins) => Ok(pins),
        None => Ok(Pem::require(&bus.path().join(tls.cert.as_str()))?.fingerprint.into()),
    }
}

/// The error for a certificate that would lock out every client.
pub(crate) fn not_pinned() -> Error {
    let hint = "restore the old certificate, start the bus, and use `mesh bus certificate stage`";
    Error::refused("the issued credentials do not pin the server's certificate", hint)
}

/// Describes an unfinished rotation, or a configured certificate that the server does not use.
pub(crate) fn pending_step(bus: &BusDir, tls: &Tls) -> Option<&'static str> {
    let active = fingerprint(&bus.certificate_file())?;
    match fingerprint(&next_file(bus)) {
        Some(next) if next == active => {
            Some("the old certificate is still pinned; run `mesh bus certificate finish`")
        }
        Some(_) => Some("a certificate is staged; run `mesh bus certificate switch`"),
        None => (fingerprint(&bus.path().join(tls.cert.as_str()))? != active)
            .then_some("a new certificate is waiting; run `mesh bus certificate stage`"),
    }
}

/// Generates a self-signed certificate, unless the mesh file names other paths or `overwrite`
/// protects an existing key. Returns whether it did.
pub(crate) fn generate(bus: &BusDir, tls: &Tls, overwrite: Overwrite) -> Result<bool> {
    let key_file = bus.path().join(tls.key.as_str());
    let keeps_key = overwrite == Overwrite::Never && key_file.exists();
    if *tls != Tls::default() || keeps_key {
        return Ok(false);
    }
    // This may also create the bus directory. It needs mode 700 too, because anyone who can read
    // its lock files could lock them.
    let dir = bus.path().join("tls");
    DirBuilder::new().recursive(true).mode(0o700).create(&dir).map_err(Error::io(&dir))?;

    let failed =
        |error| Error::unavailable(format!("cannot generate a certificate: {error}"), "try again");
    let mut params = CertificateParams::new(["localhost".to_owned()]).map_err(failed)?;
    // Backdated because the clocks of clients may be behind.
    params.not_before = OffsetDateTime::now_utc() - Duration::DAY;
    params.not_after = params.not_before + VALIDITY;
    let key = KeyPair::generate().map_err(failed)?;
    let certificate = Secret::new(params.self_signed(&key).map_err(failed)?.pem());

    // The key is written last, so that a missing key shows that a run was interrupted.
    remove(&key_file)?;
    write_private(&bus.path().join(tls.cert.as_str()), &certificate, Overwrite::Replace)?;
    write_private(&key_file, &Secret::new(key.serialize_pem()), Overwrite::Never)?;
    Ok(true)
}
