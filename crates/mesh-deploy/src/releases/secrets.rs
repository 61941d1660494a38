//! The secrets in the modules' `[run]` tables: their sources, approval and encryption.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

use mesh_admin::secrets::{Identity, Overwrite, decrypt, encrypt, write_private};
use mesh_control::controller::Release;
use mesh_core::credential::Secret;
use mesh_core::manifest::{MeshFile, SecretSource};
use mesh_core::name::ModuleName;

use crate::change::Change;
use crate::error::{Error, ErrorKind, Result};
use crate::files::MeshFiles;
use crate::project::Project;
use crate::read;

const MAX_SECRET_BYTES: usize = 32 * 1024;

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

/// Returns a change for each secret whose source the `old` files have not approved.
pub(crate) fn new_sources(old: Option<&MeshFiles>, new: &MeshFiles) -> Vec<Change> {
    let mut changes = Vec::new();
    for (module, sources) in &new.sources.secret_sources {
        let approved = old.and_then(|old| old.sources.secret_sources.get(module));
        for (name, source) in sources.clone() {
            if approved.is_none_or(|approved| approved.values().all(|it| *it != source)) {
                let source = describe(&source);
                changes.push(Change::Secret { module: module.clone(), name, source });
            }
        }
    }
    changes
}

fn describe(source: &SecretSource) -> String {
    match source {
        SecretSource::File(path) => format!("the file {path}"),
        SecretSource::Variable(variable) => format!("the environment variable {variable}"),
    }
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
    pub(super) fn origin(&self) -> Option<SecretSource> {
        if let SecretSource::Variable(_) = self.source {
            return Some(self.source.clone());
        }
        let path = self.path.as_ref().ok()?;
        let root = self.project.resolve(".").canonicalize().unwrap_or_default();
        Some(SecretSource::File(path.strip_prefix(root).unwrap_or(path).display().to_string()))
    }

    /// Returns the encrypted value, which is the one in `old` unless the value has changed.
    pub(super) fn resolve(&self, old: Option<&Release>, notes: &mut Vec<String>) -> Result<String> {
        let Self { module, name, .. } = *self;
        let origin = describe(self.source);
        let invalid = |cause: &str| {
            let message = format!("cannot read {name} for {module} from {origin}: {cause}");
            Error::invalid(message, "provide the secret, or correct `env` under `[run]`")
        };
        let key = open_key(self.project)?;
        let old = old.filter(|old| old.run.secrets.get(name) == Some(self.source));
        let stored = old.and_then(|old| old.secrets.get(name));
        let stored = stored.and_then(|text| Some((text, decrypt(text.as_bytes(), &key).ok()?)));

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
    let bytes = read::regular(path, MAX_SECRET_BYTES + 2)?;
    let line = bytes.strip_suffix(b"\r\n").or_else(|| bytes.strip_suffix(b"\n"));
    Ok(line.unwrap_or(&bytes).to_vec())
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

fn open_key(project: &Project) -> Result<Identity> {
    if let Some(key) = read_key(project)? {
        return Ok(key);
    }
    let key = Identity::generate();
    write_private(&project.secrets_key_file(), &key.to_file(), Overwrite::Never)?;
    Ok(key)
}
