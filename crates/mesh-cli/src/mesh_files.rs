//! Loads a mesh file and the manifests that it references.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use mesh_core::manifest::{Diagnostic, Diagnostics, FileKind, MAX_FILE_BYTES, MeshFile};
use mesh_policy::compose::{ComposeOptions, Composition, Source};
use serde::{Deserialize, Serialize};

use crate::project::Project;
use crate::shell::{Failure, input};

pub(crate) const MESH_FILE: &str = "mesh.toml";

/// The `--mesh` option, shared by all commands that read a mesh.
#[derive(Debug, Args)]
pub(crate) struct MeshArgs {
    /// The mesh file, or a directory that contains one. Default: the nearest mesh.toml in the
    /// current directory or above.
    #[arg(long = "mesh", value_name = "FILE")]
    path: Option<PathBuf>,
}

impl MeshArgs {
    pub(crate) fn project(&self) -> Result<Project, Failure> {
        Project::locate(self.path.as_deref())
    }

    /// Returns the path of the mesh file.
    pub(crate) fn path(&self) -> Result<PathBuf, Failure> {
        Ok(self.project()?.mesh_file)
    }

    /// Reads the mesh file and its manifests.
    pub(crate) fn read(&self) -> Result<MeshFiles, Failure> {
        MeshFiles::read(&self.path()?)
    }
}

/// The names and contents of a mesh file and its manifests.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Sources {
    mesh: (String, String),
    manifests: Vec<(String, String)>,
}

impl Sources {
    fn iter(&self) -> impl Iterator<Item = &(String, String)> {
        [&self.mesh].into_iter().chain(&self.manifests)
    }

    pub(crate) fn parse(self) -> Result<MeshFiles, Failure> {
        let (name, text) = &self.mesh;
        let file = MeshFile::parse(name, text).map_err(|errors| invalid_mesh_file(&errors))?;
        Ok(MeshFiles { sources: self, unreadable: Vec::new(), file })
    }
}

/// A mesh file and its manifests.
#[derive(Debug)]
pub(crate) struct MeshFiles {
    pub(crate) sources: Sources,
    /// The errors of unreadable manifests. They do not affect other modules.
    pub(crate) unreadable: Vec<Diagnostic>,
    /// The parsed mesh file.
    pub(crate) file: MeshFile,
}

impl MeshFiles {
    /// Reads a mesh file, given by its path or its directory, and the manifests that it references.
    pub(crate) fn read(path: &Path) -> Result<Self, Failure> {
        let path = &resolve_mesh_file(path)?;
        let name = input::display_name(path);
        let text = String::from_utf8(input::read(path, MAX_FILE_BYTES)?).map_err(|_| {
            Failure::new("not UTF-8", "check the path, and save the mesh file as UTF-8")
                .with_location(&name)
        })?;
        let file = MeshFile::parse(&name, &text).map_err(|errors| invalid_mesh_file(&errors))?;
        let directory = path.parent().unwrap_or(Path::new(""));
        let (mut manifests, mut unreadable) = (Vec::new(), Vec::new());
        for (index, assignment) in file.assignments.iter().enumerate() {
            let path = directory.join(&assignment.manifest);
            let display_path = path.display().to_string();
            let text =
                input::read_regular(&path, MAX_FILE_BYTES).map_err(|error| error.to_string());
            let text = text.and_then(|bytes| match bytes.len() {
                0..=MAX_FILE_BYTES => String::from_utf8(bytes).map_err(|_| "not UTF-8".to_owned()),
                _ => Err(format!("file is larger than {MAX_FILE_BYTES} bytes")),
            });
            match text {
                Ok(text) => manifests.push((display_path, text)),
                Err(cause) => {
                    unreadable.push(file.unreadable_manifest(index, &display_path, &cause));
                }
            }
        }
        Ok(Self { sources: Sources { mesh: (name, text), manifests }, unreadable, file })
    }

    /// Returns the contents of a file, by the name that diagnostics and grants use for it.
    pub(crate) fn text(&self, file: &str) -> Option<&str> {
        self.sources.iter().find(|(name, _)| name == file).map(|(_, text)| text.as_str())
    }

    /// Compares the files' contents. Their names depend on the current directory.
    pub(crate) fn has_same_text(&self, other: &Self) -> bool {
        self.sources.iter().map(|(_, text)| text).eq(other.sources.iter().map(|(_, text)| text))
    }

    /// Returns whether the files define the same mesh, apart from `[bus.events]`.
    #[cfg(unix)]
    pub(crate) fn is_same_except_event_limits(&self, other: &Self) -> bool {
        let key = |Self { sources, file, .. }: &Self| {
            let MeshFile { nodes, builders, assignments, people, sdks, realms, mut bus, .. } =
                file.clone();
            bus.events = self.file.bus.events;
            let texts: Vec<_> = sources.manifests.iter().map(|(_, text)| text.clone()).collect();
            (nodes, builders, assignments, people, sdks, realms, bus, texts)
        };
        key(self) == key(other)
    }

    /// Computes the users, permissions and topology of the mesh.
    pub(crate) fn compose(&self, options: &ComposeOptions) -> Result<Composition, Failure> {
        let manifests: Vec<_> = self.sources.manifests.iter().map(source).collect();
        Composition::new(source(&self.sources.mesh), &manifests, options)
            .map_err(|errors| invalid_mesh_file(&errors))
    }
}

/// An invalid or unreadable manifest. Its module gets no account.
#[derive(Debug, Clone)]
pub(crate) struct InvalidManifest {
    /// The module's name, if it is known.
    pub(crate) module: Option<String>,
    /// The formatted errors.
    pub(crate) errors: Vec<String>,
}

impl MeshFiles {
    /// Returns the invalid manifests. The composer reports an unreadable manifest only as missing,
    /// so its error is replaced with the actual read error.
    pub(crate) fn invalid_manifests(&self, mesh: &Composition) -> Vec<InvalidManifest> {
        let mut all: Vec<InvalidManifest> = mesh
            .rejected()
            .iter()
            .map(|invalid| InvalidManifest {
                module: invalid.module.clone(),
                errors: invalid.diagnostics.iter().map(ToString::to_string).collect(),
            })
            .collect();
        for diagnostic in &self.unreadable {
            let path = |index: usize| format!("assignments[{index}].manifest");
            let mut assignments = self.file.assignments.iter().enumerate();
            let module = assignments.find(|(index, _)| diagnostic.field == path(*index));
            let module = module.map(|(_, assignment)| assignment.module.to_string());
            let errors = vec![diagnostic.to_string()];
            match all.iter_mut().find(|invalid| invalid.module == module) {
                Some(invalid) => invalid.errors = errors,
                None => all.push(InvalidManifest { module, errors }),
            }
        }
        all
    }

    /// Returns the errors of all invalid manifests, without duplicates.
    pub(crate) fn manifest_errors(&self, mesh: &Composition) -> Vec<String> {
        let manifests = self.invalid_manifests(mesh).into_iter();
        let mut all: Vec<String> = manifests.flat_map(|invalid| invalid.errors).collect();
        let mut seen = HashSet::new();
        all.retain(|line| seen.insert(line.clone()));
        all
    }
}

fn source((file, text): &(String, String)) -> Source<'_> {
    Source { file, text }
}

fn invalid_mesh_file(errors: &Diagnostics) -> Failure {
    let hint = "run `mesh check` to see the errors in context";
    Failure::new(format!("invalid mesh file:\n{errors}"), hint)
}

/// Returns `path` if it is not a directory, and otherwise the mesh file in that directory.
pub(crate) fn resolve_mesh_file(path: &Path) -> Result<PathBuf, Failure> {
    if !path.is_dir() {
        return Ok(path.to_owned());
    }
    let default_file = path.join(MESH_FILE);
    if default_file.is_file() {
        return Ok(default_file);
    }
    let read_error = |error| input::read_error(&path.display().to_string(), &error);
    let mut found = Vec::new();
    for entry in fs::read_dir(path).map_err(read_error)? {
        let file = entry.map_err(read_error)?.path();
        let is_toml = file.extension().is_some_and(|extension| extension == "toml");
        if is_toml && file.is_file() && is_mesh_file(&file) {
            found.push(file);
        }
    }
    match <[PathBuf; 1]>::try_from(found) {
        Ok([file]) => Ok(file),
        Err(found) => {
            let message = if found.is_empty() {
                "the directory contains no mesh file"
            } else {
                "the directory contains several mesh files"
            };
            let hint = "pass the path of the mesh file";
            Err(Failure::new(message, hint).with_location(path.display()))
        }
    }
}

fn is_mesh_file(file: &Path) -> bool {
    let bytes = input::read_truncated(file, MAX_FILE_BYTES).unwrap_or_default();
    FileKind::detect(&String::from_utf8_lossy(&bytes)) == Some(FileKind::Mesh)
}
