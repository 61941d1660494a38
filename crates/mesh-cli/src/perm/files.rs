//! A mesh composed from its files alone, without revocations.

use std::fmt;
use std::path::Path;

use mesh_core::manifest::{Diagnostics, Mesh};
use mesh_core::text::Printable;
use mesh_policy::compose::{ComposeOptions, Composition};

use crate::mesh_files::MeshFiles;
use crate::shell::Failure;
use crate::shell::style::FAINT;

/// A mesh and its source files.
#[derive(Debug)]
pub(crate) struct LoadedMesh {
    pub(crate) files: MeshFiles,
    pub(crate) mesh: Composition,
}

impl LoadedMesh {
    pub(crate) fn load(path: &Path) -> Result<Self, Failure> {
        Self::new(MeshFiles::read(path)?)
    }

    pub(crate) fn new(files: MeshFiles) -> Result<Self, Failure> {
        let mesh = files.compose(&ComposeOptions::default())?;
        Ok(Self { files, mesh })
    }

    /// Fails if `mesh check` would report an error.
    pub(crate) fn require_valid(self) -> Result<Self, Failure> {
        let mut errors = self.manifest_errors();
        if errors.is_empty() {
            // Composing tolerates errors between files, such as a call to an unknown tool.
            errors.extend(self.resolve().err().map(|errors| errors.to_string()));
        }
        if errors.is_empty() {
            return Ok(self);
        }
        let hint = "run `mesh check` to see the errors in context";
        Err(Failure::new(format!("invalid manifests:\n{}", errors.join("\n")), hint))
    }

    /// Checks the files against each other, as `mesh check` does.
    pub(crate) fn resolve(&self) -> Result<Mesh, Diagnostics> {
        let modules = self.mesh.mesh().modules();
        let manifests: Vec<_> = modules.map(|module| module.manifest.clone()).collect();
        Mesh::resolve(&self.files.file, &manifests)
    }

    /// Returns the errors in manifests whose modules get no account.
    pub(crate) fn manifest_errors(&self) -> Vec<String> {
        self.files.manifest_errors(&self.mesh)
    }
}

/// Writes the result of [`LoadedMesh::manifest_errors`].
pub(crate) fn write_manifest_errors(f: &mut fmt::Formatter<'_>, errors: &[String]) -> fmt::Result {
    errors
        .iter()
        .try_for_each(|error| writeln!(f, "{FAINT}invalid manifest{FAINT:#}: {}", Printable(error)))
}
