//! The secrets in the modules' `[run]` tables: their sources, approval and encryption.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::{env, fmt, fs, io};

use mesh_control::controller::Release;
use mesh_core::credential::Secret;
use mesh_core::name::ModuleName;
use mesh_manifest::{MeshFile, SecretSource};
use mesh_secrets::{Identity, decrypt, encrypt};
use serde::{Deserialize, Serialize};

use crate::change::Change;
use crate::error::{Error, ErrorKind, Result};
use crate::project::Project;
use crate::project::files::MeshFiles;
use crate::read;

const MAX_SECRET_BYTES: usize = 32 * 1024;
/// Linux gives up on a path at this number of links.
const MAX_LINKS: usize = 40;

/// The source of each module's secrets, by the name of the variable.
pub(crate) type SecretSources = BTreeMap<ModuleName, BTreeMap<String, Origin>>;

/// Where a secret comes from, with its path resolved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Origin {
    #[serde(flatten)]
    source: SecretSource,
    /// The target of each link on the way, in files that are only compared. The same text can lead
    /// elsewhere on the controller's machine, so any change of a link counts.
    #[serde(skip)]
    links: Vec<PathBuf>,
}

impl From<SecretSource> for Origin {
    fn from(source: SecretSource) -> Self {
        Self { source, links: Vec::new() }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.source {
            SecretSource::File(path) => write!(f, "the file {path}")?,
            SecretSource::Variable(name) => write!(f, "the environment variable {name}")?,
        }
        self.links.iter().try_for_each(|link| write!(f, ", through a link to {}", link.display()))
    }
}

/// Returns the resolved directories in which these mesh files keep credentials.
pub(super) fn credential_dirs<'a>(
    project: &Project,
    files: impl Iterator<Item = &'a MeshFile>,
) -> Vec<PathBuf> {
    let dirs = files.flat_map(|file| {
        let jwts = file.bus.adopted.iter().flat_map(|server| &server.creds);
        file.credentials.iter().chain(jwts)
    });
    dirs.filter_map(|dir| project.resolve(dir).canonicalize().ok()).collect()
}

/// Returns the source of each module's secrets without reading any, for files that are only compared.
/// `root` is the directory of the mesh file.
pub(crate) fn declared_sources(files: &MeshFiles, root: &Path) -> SecretSources {
    let mut sources = SecretSources::new();
    for assignment in &files.file().assignments {
        for (name, source) in written_sources(files, &assignment.module) {
            let source = match source {
                SecretSource::File(path) => {
                    let path = Path::new(&assignment.manifest).with_file_name("").join(path);
                    let mut links = Vec::new();
                    let path = follow_links(root, PathBuf::new(), &path, &mut links);
                    Origin { source: SecretSource::File(path.display().to_string()), links }
                }
                SecretSource::Variable(_) => source.clone().into(),
            };
            sources.entry(assignment.module.clone()).or_default().insert(name.clone(), source);
        }
    }
    sources
}

/// Appends `path` to `resolved`, which is relative to `root`, and replaces each link with its target,
/// which it adds to `links`. Unlike `canonicalize`, this works in a checkout that has no secrets.
fn follow_links(
    root: &Path,
    mut resolved: PathBuf,
    path: &Path,
    links: &mut Vec<PathBuf>,
) -> PathBuf {
    for component in path.components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir if resolved.file_name().is_some() => _ = resolved.pop(),
            _ => resolved.push(component),
        }
        if let Ok(target) = fs::read_link(root.join(&resolved))
            && links.len() < MAX_LINKS
        {
            links.push(target.clone());
            resolved.pop();
            resolved = follow_links(root, resolved, &target, links);
        }
    }
    resolved
}

/// Returns a change for each secret whose source the `old` files have not approved: it is written
/// differently, or it leads to another file.
pub(super) fn new_sources(old: Option<&MeshFiles>, new: &MeshFiles) -> Vec<Change> {
    let mut changes = Vec::new();
    for (module, sources) in &new.sources.secret_sources {
        let approved = old.and_then(|old| old.sources.secret_sources.get(module));
        for (name, source) in sources.clone() {
            let written = written_sources(new, module).filter(|(key, _)| **key == name);
            let is_written_alike = written.map(|(_, it)| it).all(|written| {
                old.iter().flat_map(|old| written_sources(old, module)).any(|(_, it)| it == written)
            });
            let is_same_file =
                approved.is_some_and(|approved| approved.values().any(|it| *it == source));
            if !is_written_alike || !is_same_file {
                let source = source.to_string();
                changes.push(Change::Secret { module: module.clone(), name, source });
            }
        }
    }
    changes
}

fn written_sources<'a>(
    files: &'a MeshFiles,
    module: &ModuleName,
) -> impl Iterator<Item = (&'a String, &'a SecretSource)> + use<'a> {
    let run = files.mesh().module(module).and_then(|it| it.manifest.run.as_ref());
    run.into_iter().flat_map(|run| &run.secrets)
}

/// One secret in a module's `[run]` table.
pub(super) struct Reference<'a> {
    project: &'a Project,
    module: &'a ModuleName,
    name: &'a str,
    source: &'a SecretSource,
    /// The file without links or `..`. It is resolved once, so that what is read has been checked.
    path: io::Result<PathBuf>,
}

impl<'a> Reference<'a> {
    pub(super) fn new(
        project: &'a Project,
        manifest_path: &str,
        module: &'a ModuleName,
        name: &'a str,
        source: &'a SecretSource,
    ) -> Self {
        let path = match source {
            SecretSource::File(path) => {
                Path::new(manifest_path).with_file_name("").join(path).canonicalize()
            }
            SecretSource::Variable(_) => Err(io::ErrorKind::NotFound.into()),
        };
        Self { project, module, name, source, path }
    }

    /// Refuses the files from which a manifest could obtain another user's credential.
    pub(super) fn check_path(&self, private_dirs: &[PathBuf]) -> Result<()> {
        let Ok(path) = &self.path else { return Ok(()) };
        // A directory in the state directory may be a link to another disk.
        let parts = fs::read_dir(self.project.state_dir()).into_iter().flatten().flatten();
        let parts = Vec::from_iter(parts.filter_map(|entry| entry.path().canonicalize().ok()));
        // A backup can be anywhere, so it is recognised by its content.
        let is_state = |dir: &Path| {
            let is_copy = dir.join("applied.json").exists() && dir.join("secrets").is_dir();
            is_copy || parts.iter().any(|part| part == dir)
        };
        let is_credential = private_dirs.iter().any(|dir| path.parent() == Some(dir));
        if !is_credential && !path.ancestors().any(is_state) {
            return Ok(());
        }
        let message = format!(
            "{} asks for this file, but .mesh, its backups and the credentials are not for modules",
            self.module
        );
        Err(Error::invalid(message, "correct `env` under `[run]`").at(path))
    }

    /// Returns the source to approve. A path is relative to the mesh file if possible, so that an
    /// approval stays valid when the directory moves.
    pub(super) fn origin(&self) -> Option<Origin> {
        if let SecretSource::Variable(_) = self.source {
            return Some(self.source.clone().into());
        }
        let path = self.path.as_ref().ok()?;
        let root = self.project.resolve(".").canonicalize().unwrap_or_default();
        Some(
            SecretSource::File(path.strip_prefix(root).unwrap_or(path).display().to_string())
                .into(),
        )
    }

    /// Returns the encrypted value, which is the one in `old` unless the value has changed.
    pub(super) fn resolve(
        &self,
        key: &Identity,
        old: Option<&Release>,
        notes: &mut Vec<String>,
    ) -> Result<String> {
        let Self { module, name, .. } = *self;
        let origin = Origin::from(self.source.clone());
        let invalid = |cause: &str| {
            let message = format!("cannot read {name} for {module} from {origin}: {cause}");
            Error::invalid(message, "provide the secret, or correct `env` under `[run]`")
        };
        let old = old.filter(|old| old.run.secrets.get(name) == Some(self.source));
        let stored = old.and_then(|old| old.secrets.get(name));
        let stored = stored.and_then(|text| Some((text, decrypt(text.as_bytes(), key).ok()?)));

        match (self.read().map_err(|cause| invalid(&cause))?, stored) {
            (Some(value), Some((text, old))) if value == old => Ok(text.clone()),
            (Some(value), stored) => {
                notes.extend(
                    stored.map(|_| format!("{module} restarts with a new {name} from {origin}")),
                );
                encrypt(&value, &[key.recipient()]).map_err(|error| invalid(&error.to_string()))
            }
            // Someone who changes another module should not need this module's secrets.
            (None, Some((text, _))) => {
                notes.push(format!("{module} keeps its {name}, because {origin} is missing"));
                Ok(text.clone())
            }
            (None, None) => Err(invalid("it is missing or empty")),
        }
    }

    /// Returns `None` if the source is missing or empty. An error never quotes the value.
    fn read(&self) -> Result<Option<Secret>, String> {
        let bytes = match self.source {
            SecretSource::Variable(name) => {
                env::var_os(name).unwrap_or_default().into_encoded_bytes()
            }
            SecretSource::File(_) => match &self.path {
                Ok(path) => read_without_newline(path).map_err(|error| error.to_string())?,
                Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
                Err(error) => return Err(error.to_string()),
            },
        };
        let text = String::from_utf8(bytes).ok();
        let text = text.filter(|text| text.len() <= MAX_SECRET_BYTES && !text.contains('\0'));
        let text = text.ok_or(format!("expected text of at most {MAX_SECRET_BYTES} bytes"))?;
        Ok((!text.is_empty()).then(|| Secret::new(text)))
    }
}

fn read_without_newline(path: &Path) -> io::Result<Vec<u8>> {
    let text = read::text(path, MAX_SECRET_BYTES + "\u{feff}\r\n".len())?;
    Ok(text.strip_suffix("\r\n").or_else(|| text.strip_suffix('\n')).unwrap_or(&text).into())
}

/// Returns the key that encrypts the secrets, or `None` if no module has had one.
pub(crate) fn read_key(project: &Project) -> Result<Option<Identity>> {
    let path = project.secrets_key_file();
    let text = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => text.map_err(Error::io(&path))?,
    };
    Identity::parse(&text).map(Some).map_err(|error| {
        let hint = "remove the file, and run `mesh apply` with every secret";
        Error::new(ErrorKind::Storage, error, hint).at(&path)
    })
}
