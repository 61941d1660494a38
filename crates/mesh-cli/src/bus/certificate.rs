//! `mesh bus certificate`.

use std::fmt;
use std::fs::{self, DirBuilder, File};
use std::io::Write as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use mesh_bus::secrets::{
    Overwrite, StoreError, certificate_fingerprint, check_writable, write_private,
};
use mesh_core::credential::Secret;
use mesh_core::manifest::Tls;
use rcgen::{CertificateParams, KeyPair};
use serde::Serialize;
use time::{Duration, OffsetDateTime};

use crate::credential::certificate::{self as rotation, RotationArgs};
use crate::shell::{CommandOutput, Exit, Failure, Shell};

const DEFAULT_NAME: &str = "localhost";
const DEFAULT_DAYS: u16 = 3650;

/// Generate a self-signed certificate for the bus, or rotate the one in use.
///
/// Clients trust the certificate only through the fingerprint in their credentials. To rotate it
/// without an outage, run --stage, distribute the credentials, and run --switch and --finish. An
/// interrupted step can be repeated.
#[derive(Debug, Args)]
pub(super) struct Certificate {
    /// The directory for cert.pem and key.pem, usually `tls` in the bus directory. Existing files
    /// are not replaced.
    #[arg(value_name = "DIR", required_unless_present = "step", conflicts_with = "step")]
    dir: Option<PathBuf>,
    /// A host name or IP address for the certificate. May be repeated.
    #[arg(long, value_name = "NAME", default_value = DEFAULT_NAME, conflicts_with = "step")]
    name: Vec<String>,
    /// The validity period in days.
    #[arg(long, value_name = "DAYS", default_value_t = DEFAULT_DAYS, value_parser = clap::value_parser!(u16).range(1..), conflicts_with = "step")]
    days: u16,
    #[command(flatten)]
    rotation: RotationArgs,
}

pub(super) fn run(args: &Certificate, shell: &mut Shell) -> Result<Exit, Failure> {
    let Some(dir) = &args.dir else { return rotation::run(&args.rotation, shell) };
    shell.print(&generate(dir, &args.name, args.days)?).map(|()| Exit::Success)
}

/// Generates the certificate if the mesh file uses the default paths, and there is no key or
/// `replace` is set. Returns whether it did.
pub(crate) fn create_default(bus_dir: &Path, tls: &Tls, replace: bool) -> Result<bool, Failure> {
    let (dir, certificate) = (bus_dir.join("tls"), bus_dir.join(tls.cert.as_str()));
    let key = bus_dir.join(tls.key.as_str());
    if certificate != dir.join("cert.pem") || key != dir.join("key.pem") || key.exists() && !replace
    {
        return Ok(false);
    }
    drop(fs::remove_file(key));
    // An interrupted run leaves a certificate without a key. `generate` reports a failed removal.
    drop(fs::remove_file(certificate));
    generate(&dir, &[DEFAULT_NAME.to_owned()], DEFAULT_DAYS)?;
    Ok(true)
}

fn generate(dir: &Path, names: &[String], days: u16) -> Result<GeneratedCertificate, Failure> {
    let (certificate, key) = (dir.join("cert.pem"), dir.join("key.pem"));
    // This may also create the bus directory. It needs mode 700 too, because anyone who can read
    // its lock files could lock them.
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(|error| StoreError::Io(dir.to_owned(), error))?;
    check_writable(&key, Overwrite::Never)?;

    let failed = |error: &dyn fmt::Display| {
        Failure::new(
            format!("cannot generate the certificate: {error}"),
            "pass host names or IP addresses to --name",
        )
    };
    let mut params = CertificateParams::new(names).map_err(|error| failed(&error))?;
    let now = OffsetDateTime::now_utc();
    // Backdated because the clocks of clients may be behind.
    params.not_before = now - Duration::DAY;
    params.not_after = now + Duration::days(days.into());
    let pair = KeyPair::generate().map_err(|error| failed(&error))?;
    let pem = params.self_signed(&pair).map_err(|error| failed(&error))?.pem();
    let fingerprint =
        certificate_fingerprint(pem.as_bytes()).ok_or_else(|| failed(&"invalid PEM"))?;

    // The key is written last, so that a missing key shows that a run was interrupted.
    File::create_new(&certificate)
        .and_then(|mut file| file.write_all(pem.as_bytes()).and_then(|()| file.sync_all()))
        .map_err(|error| StoreError::Io(certificate.clone(), error))?;
    write_private(&key, &Secret::new(pair.serialize_pem()), Overwrite::Never)?;
    Ok(GeneratedCertificate { certificate, key, fingerprint: fingerprint.to_string() })
}

#[derive(Debug, Serialize)]
struct GeneratedCertificate {
    certificate: PathBuf,
    key: PathBuf,
    fingerprint: String,
}

impl CommandOutput for GeneratedCertificate {
    const SCHEMA: &'static str = "mesh.bus.certificate/1";
}

impl fmt::Display for GeneratedCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.fingerprint)
    }
}
