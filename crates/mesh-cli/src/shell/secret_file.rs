//! Permission checks for files that contain secrets.
//!
//! A personal key that other users can access is rejected, as in OpenSSH. Credentials and service
//! keys only cause a warning, because container platforms often mount secrets with permissive
//! modes.

use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use mesh_core::credential::InsecureFileMode;
use mesh_core::text::Printable;
use mesh_secrets::Identity;

use super::style::{HINT, WARNING};
use super::{Failure, input};

/// Reads up to `max_bytes` of a file that only its owner can access, or stdin for `-`.
pub(crate) fn read(path: &Path, max_bytes: usize) -> Result<Vec<u8>, Failure> {
    if path.as_os_str() == input::STDIN {
        return input::read(path, max_bytes);
    }
    let name = input::display_name(path);
    let read_error = |error| input::read_error(&name, &error);
    // Check the open file instead of the path, which could be replaced between the check and the
    // read.
    let file = mesh_deploy::read::open(path).map_err(read_error)?;
    if let Some(insecure) = insecure_mode(&file.metadata().map_err(read_error)?) {
        let hint = format!(
            "run `chmod {:03o} {name}`; if other users could read the key, generate a new one \
             and rotate the credentials that were encrypted to it",
            insecure.required_mode()
        );
        return Err(Failure::new(insecure.to_string(), hint).with_location(name));
    }
    input::check_size(mesh_deploy::read::at_most(file, max_bytes), &name, max_bytes)
}

/// Reads a key file, which only its owner may have access to.
pub(crate) fn read_identity(path: &Path) -> Result<Identity, Failure> {
    let key = read(path, mesh_core::credential::MAX_DOCUMENT_BYTES)?;
    Identity::parse(input::decode(path, &key)?).map_err(|error| {
        Failure::new(error.to_string(), "use the file from `mesh operator keygen`")
            .with_location(input::display_name(path))
    })
}

/// Prints a warning to stderr if other users can access the file.
pub(crate) fn warn_if_exposed(path: &Path) {
    let Some(insecure) = std::fs::metadata(path).ok().as_ref().and_then(insecure_mode) else {
        return;
    };
    let name = path.display().to_string();
    let needed = insecure.required_mode();
    let name = Printable(&name);
    // A failed write to stderr cannot be reported anywhere.
    drop(writeln!(
        anstream::AutoStream::auto(io::stderr()),
        "{WARNING}warning{WARNING:#}: {name}: {insecure}\n\
         {HINT}hint{HINT:#}: run `chmod {needed:03o} {name}`; if other users could read the \
         secret, replace it with `mesh credential rotate`"
    ));
}

fn insecure_mode(metadata: &std::fs::Metadata) -> Option<InsecureFileMode> {
    InsecureFileMode::from_mode(metadata.permissions().mode())
}
