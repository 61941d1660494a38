//! A mesh composed from its files alone, without revocations.

use std::fmt;
use std::path::Path;

use mesh_control::compose::{Composition, More};
use mesh_core::text::Printable;

use crate::mesh_files::MeshFiles;
use crate::shell::Failure;
use crate::shell::style::FAINT;

/// A mesh and its source files.
#[derive(Debug)]
pub(crate) struct Read {
    pub(crate) files: MeshFiles,
    pub(crate) mesh: Composition,
}

impl Read {
    pub(crate) fn of(path: &Path) -> Result<Self, Failure> {
        let files = MeshFiles::read(path)?;
        let mesh = files.compose(&More::default())?;
        Ok(Self { files, mesh })
    }

    /// Returns the errors in manifests whose modules get no account.
    pub(crate) fn left_out(&self) -> Vec<String> {
        self.files.left_out(&self.mesh)
    }
}

/// Writes the result of [`Read::left_out`].
pub(crate) fn write_invalid(f: &mut fmt::Formatter<'_>, errors: &[String]) -> fmt::Result {
    errors
        .iter()
        .try_for_each(|error| writeln!(f, "{FAINT}invalid manifest{FAINT:#}: {}", Printable(error)))
}
