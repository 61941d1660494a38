//! A mesh file and the manifests that it names, as they are composed.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use mesh_control::compose::{Composition, More, Source};
use mesh_core::manifest::{FileKind, MAX_FILE_BYTES, MeshFile, Problem, Problems};

use crate::shell::{Failure, input};

const MESH_FILE: &str = "mesh.toml";

/// Which mesh is meant: one rule for every command that needs one.
#[derive(Debug, Args)]
pub(crate) struct MeshAt {
    /// The mesh file, or its folder. Manifests are found as it names them.
    #[arg(long, value_name = "FILE", default_value = MESH_FILE)]
    pub(crate) mesh: PathBuf,
}

impl MeshAt {
    /// Reads the file, and the manifests that it names.
    pub(crate) fn read(&self) -> Result<MeshFiles, Failure> {
        MeshFiles::read(&self.mesh)
    }
}

/// What was read.
#[derive(Debug)]
pub(crate) struct MeshFiles {
    mesh: (String, String),
    manifests: Vec<(String, String)>,
    /// Manifests that can't be read: they harm no other.
    pub(crate) unread: Vec<Problem>,
    /// What the mesh file says.
    pub(crate) file: MeshFile,
}

impl MeshFiles {
    /// Reads a mesh file, or the one of a folder, and the manifests that it names beside it.
    pub(crate) fn read(path: &Path) -> Result<Self, Failure> {
        let path = &mesh_file(path)?;
        let name = input::name(path);
        let text = String::from_utf8(input::bytes(path, MAX_FILE_BYTES)?).map_err(|_| {
            Failure::new("not UTF-8", "name a mesh file, and save it as UTF-8").at(&name)
        })?;
        let file = MeshFile::parse(&name, &text).map_err(|problems| mistakes(&problems))?;
        let folder = path.parent().unwrap_or(Path::new(""));
        let (mut manifests, mut unread) = (Vec::new(), Vec::new());
        for (index, assignment) in file.assignments.iter().enumerate() {
            let path = folder.join(&assignment.manifest);
            let shown = path.display().to_string();
            let text = input::regular(&path, MAX_FILE_BYTES).map_err(|error| error.to_string());
            let text = text.and_then(|bytes| match bytes.len() {
                0..=MAX_FILE_BYTES => String::from_utf8(bytes).map_err(|_| "not UTF-8".to_owned()),
                _ => Err(format!("more than {MAX_FILE_BYTES} bytes long")),
            });
            match text {
                Ok(text) => manifests.push((shown, text)),
                Err(why) => unread.push(file.unreadable_manifest(index, &shown, &why)),
            }
        }
        Ok(Self { mesh: (name, text), manifests, unread, file })
    }

    /// What a file says, by the name that it has in problems and grants.
    pub(crate) fn text(&self, file: &str) -> Option<&str> {
        let mut all = [&self.mesh].into_iter().chain(&self.manifests);
        all.find(|(name, _)| name == file).map(|(_, text)| text.as_str())
    }

    /// Composes them.
    pub(crate) fn compose(&self, more: &More) -> Result<Composition, Failure> {
        let manifests: Vec<_> = self.manifests.iter().map(source).collect();
        Composition::of(source(&self.mesh), &manifests, more)
            .map_err(|problems| mistakes(&problems))
    }
}

/// A manifest that counts for nothing: its module has no account.
#[derive(Debug, Clone)]
pub(crate) struct RefusedManifest {
    /// Whose, as far as that can be told.
    pub(crate) module: Option<String>,
    /// What is wrong with it.
    pub(crate) problems: Vec<String>,
}

impl MeshFiles {
    /// The manifests that count for nothing. Of one that can't be read the composer knows only that it is not
    /// there; the reader knows why.
    pub(crate) fn refused(&self, mesh: &Composition) -> Vec<RefusedManifest> {
        let mut all: Vec<RefusedManifest> = mesh
            .refused()
            .iter()
            .map(|refused| RefusedManifest {
                module: refused.module.clone(),
                problems: refused.problems.iter().map(ToString::to_string).collect(),
            })
            .collect();
        for problem in &self.unread {
            let path = |index: usize| format!("assignments[{index}].manifest");
            let mut assignments = self.file.assignments.iter().enumerate();
            let module = assignments.find(|(index, _)| problem.field == path(*index));
            let module = module.map(|(_, assignment)| assignment.module.to_string());
            let problems = vec![problem.to_string()];
            match all.iter_mut().find(|refused| refused.module == module) {
                Some(refused) => refused.problems = problems,
                None => all.push(RefusedManifest { module, problems }),
            }
        }
        all
    }

    /// The same in words, a line each.
    pub(crate) fn left_out(&self, mesh: &Composition) -> Vec<String> {
        let refused = self.refused(mesh).into_iter();
        let mut all: Vec<String> = refused.flat_map(|refused| refused.problems).collect();
        let mut seen = HashSet::new();
        all.retain(|line| seen.insert(line.clone()));
        all
    }
}

fn source((file, text): &(String, String)) -> Source<'_> {
    Source { file, text }
}

fn mistakes(problems: &Problems) -> Failure {
    let hint = "`mesh check` with the mesh file shows each in its place";
    Failure::new(format!("the mesh file has mistakes:\n{problems}"), hint)
}

/// The mesh file itself, where its folder is named.
pub(crate) fn mesh_file(path: &Path) -> Result<PathBuf, Failure> {
    if !path.is_dir() {
        return Ok(path.to_owned());
    }
    let usual = path.join(MESH_FILE);
    if usual.is_file() {
        return Ok(usual);
    }
    let unread = |error| input::unread(&path.display().to_string(), &error);
    let mut found = Vec::new();
    for entry in fs::read_dir(path).map_err(unread)? {
        let file = entry.map_err(unread)?.path();
        let is_toml = file.extension().is_some_and(|ending| ending == "toml");
        if is_toml && file.is_file() && is_mesh(&file) {
            found.push(file);
        }
    }
    match <[PathBuf; 1]>::try_from(found) {
        Ok([file]) => Ok(file),
        Err(found) => {
            let what = if found.is_empty() {
                "no mesh file is there"
            } else {
                "several mesh files are there"
            };
            let hint = "name the file itself";
            Err(Failure::new(what, hint).at(path.display()))
        }
    }
}

fn is_mesh(file: &Path) -> bool {
    let bytes = input::upto(file, MAX_FILE_BYTES).unwrap_or_default();
    FileKind::of(&String::from_utf8_lossy(&bytes)) == Some(FileKind::Mesh)
}
