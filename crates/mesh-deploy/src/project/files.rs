//! Loads a mesh file and the manifests that it references.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::{env, fs};

use mesh_core::credential::{EnrolmentToken, Secret};
use mesh_core::identity::Principal;
use mesh_core::subject::Filter;
use mesh_manifest::{
    AssignedModule, Diagnostic, Diagnostics, FileKind, MAX_FILE_BYTES, Mesh, MeshFile,
};
use mesh_policy::compose::{ComposeOptions, Composition, Source, User};
use serde::{Deserialize, Serialize};

use super::releases::secrets::{SecretSources, declared_sources};
use crate::error::{Error, Result};
use crate::read;

/// The default name of a mesh file.
pub const MESH_FILE: &str = "mesh.toml";

const CHECK_HINT: &str = "run `mesh check` to see the errors in context";

/// The names and contents of a mesh file and its manifests.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Sources {
    pub(crate) mesh: (String, String),
    /// During a rollout, a manifest also has the entries that the new release removes.
    pub(crate) manifests: Vec<(String, String)>,
    /// What the hosts run. It is empty until the files have been planned.
    pub(crate) releases: mesh_control::controller::Releases,
    /// The approved sources. Unlike in a manifest, a path is resolved, and is absolute or relative
    /// to the mesh file.
    pub(crate) secret_sources: SecretSources,
    /// The key of the first secrets, which is stored only when they are applied.
    #[serde(skip)]
    pub(crate) new_key: Option<Secret>,
}

impl Sources {
    fn iter(&self) -> impl Iterator<Item = &(String, String)> {
        [&self.mesh].into_iter().chain(&self.manifests)
    }

    pub(crate) fn texts(&self) -> impl Iterator<Item = &String> {
        self.iter().map(|(_, text)| text)
    }

    pub(crate) fn parse(self) -> Result<MeshFiles> {
        let (name, text) = &self.mesh;
        let file = MeshFile::parse(name, text).map_err(|errors| invalid_mesh_file(&errors))?;
        let composition = self.compose(&ComposeOptions::default())?;
        Ok(MeshFiles { sources: self, file, composition, unreadable: Vec::new() })
    }

    pub(crate) fn compose(&self, options: &ComposeOptions) -> Result<Composition> {
        let sources: Vec<_> = self.iter().map(|(file, text)| Source { file, text }).collect();
        Composition::new(sources[0], &sources[1..], options).map_err(|it| invalid_mesh_file(&it))
    }
}

/// Compares the contents of the files. The names depend on the current directory.
impl PartialEq for Sources {
    fn eq(&self, other: &Self) -> bool {
        self.texts().eq(other.texts())
    }
}

/// A mesh file and its manifests, with the users and the topology that they define.
#[derive(Debug)]
pub struct MeshFiles {
    pub(crate) sources: Sources,
    file: MeshFile,
    composition: Composition,
    /// The modules whose manifests could not be read.
    unreadable: Vec<(String, Diagnostic)>,
}

/// An invalid or unreadable manifest. Its module gets no account.
#[derive(Debug)]
struct InvalidManifest {
    module: Option<String>,
    errors: Vec<String>,
}

impl MeshFiles {
    /// Reads a mesh file, given by its path or its directory, and the manifests that it references.
    ///
    /// # Errors
    /// Fails if the mesh file is unreadable or invalid. An [invalid manifest](Self::manifest_errors)
    /// affects only its module.
    pub fn read(path: &Path) -> Result<Self> {
        let path = find_mesh_file(Some(path))?;
        let name = path.display().to_string();
        let text = read_text(&path).map_err(|cause| {
            Error::invalid(format!("cannot read: {cause}"), "check the mesh file's path").at(&path)
        })?;
        let file = MeshFile::parse(&name, &text).map_err(|errors| invalid_mesh_file(&errors))?;

        let mut manifests = Vec::new();
        let mut unreadable = Vec::new();
        for (index, assignment) in file.assignments.iter().enumerate() {
            let path = path.with_file_name("").join(&assignment.manifest);
            let name = path.display().to_string();
            match read_text(&path) {
                Ok(text) => manifests.push((name, text)),
                Err(cause) => {
                    let error = file.unreadable_manifest(index, &name, &cause);
                    unreadable.push((assignment.module.to_string(), error));
                }
            }
        }
        let sources = Sources { mesh: (name, text), manifests, ..Sources::default() };
        let mut files = Self { unreadable, ..sources.parse()? };
        files.sources.secret_sources = declared_sources(&files, &path.with_file_name(""));
        Ok(files)
    }

    /// Returns the parsed mesh file.
    #[must_use]
    pub fn file(&self) -> &MeshFile {
        &self.file
    }

    /// Returns the users, permissions and topology, regardless of revocations.
    #[must_use]
    #[doc(hidden)]
    pub fn composition(&self) -> &Composition {
        &self.composition
    }

    /// Returns the nodes and the modules that have a valid manifest.
    #[must_use]
    pub fn mesh(&self) -> &Mesh {
        self.composition.mesh()
    }

    /// Returns the contents of a file, by the name that diagnostics and grants use for it.
    #[must_use]
    pub fn text(&self, file: &str) -> Option<&str> {
        self.sources.iter().find(|(name, _)| name == file).map(|(_, text)| text.as_str())
    }

    /// Finds a user by its [display name](User::display_name), such as `n1.shop` or `person.ada`. The
    /// name of a module or a person is enough if only one user has it.
    ///
    /// # Errors
    /// Fails if the name is unknown or ambiguous.
    #[doc(hidden)]
    pub fn user(&self, name: &str) -> Result<&User> {
        let users = self.composition.users();
        if let Some(user) = users.iter().find(|user| user.display_name() == name) {
            return Ok(user);
        }
        let is_short_for = |user: &&User| match user.principal() {
            _ if user.account().is_federation() => false,
            Principal::Module { module, .. } => module.as_str() == name,
            Principal::Person { name: person } => person.as_str() == name,
            _ => name == "controller" && user.name() == self.file.bus.controller_user(),
        };
        match Vec::from_iter(users.iter().filter(is_short_for)).as_slice() {
            [] => Err(self.unknown_user(name)),
            [user] => Ok(user),
            [first, second, ..] => {
                let hint = format!(
                    "use a full name, such as {} or {}",
                    first.display_name(),
                    second.display_name()
                );
                Err(Error::invalid(format!("{name} is ambiguous"), hint))
            }
        }
    }

    fn unknown_user(&self, name: &str) -> Error {
        if let Ok(token) = EnrolmentToken::parse(name) {
            let hint =
                format!("`mesh credential revoke --node {}` also revokes its tokens", token.node());
            return Error::invalid("expected a user, but found an enrolment token", hint);
        }
        let module = name.rsplit('.').next();
        if let Some(invalid) =
            self.invalid_manifests().iter().find(|it| it.module.as_deref() == module)
        {
            let errors = invalid.errors.join("\n");
            return Error::invalid(
                format!("no user {name}, because its manifest is invalid:\n{errors}"),
                CHECK_HINT,
            );
        }
        let by_login = self.composition.user(name).map(User::display_name);
        let distance = |other: &String| strsim::damerau_levenshtein(other, name);
        let closest = self.composition.users().iter().map(User::display_name).min_by_key(distance);
        let hint = match by_login.or(closest.filter(|other| distance(other) <= 1 + name.len() / 6))
        {
            Some(other) => format!("did you mean {other}?"),
            None => {
                "users are NODE.MODULE, host.NODE, builder.NODE, person.NAME and controller".into()
            }
        };
        Error::invalid(format!("the mesh has no user {name}"), hint)
    }

    /// Returns whether anything depends on hosts: a module with `[run]`, or a builder.
    pub(crate) fn has_hosts(&self) -> bool {
        let mesh = self.mesh();
        mesh.modules().any(|module| module.manifest.run.is_some()) || !mesh.builders().is_empty()
    }

    pub(crate) fn has_realms(&self) -> bool {
        self.composition.users().iter().any(|user| user.account().is_federation())
    }

    /// Returns the modules that `old` has too, in their old and their new form.
    pub(crate) fn kept_modules<'a>(
        &'a self,
        old: &'a Self,
    ) -> impl Iterator<Item = (&'a AssignedModule, &'a AssignedModule)> {
        let modules = old.mesh().modules();
        modules.filter_map(|before| Some((before, self.mesh().module(&before.manifest.name)?)))
    }

    /// Like [`kept_modules`](Self::kept_modules), for those that also keep a consumer.
    pub(crate) fn kept_consumers<'a>(
        &'a self,
        old: &'a Self,
    ) -> impl Iterator<Item = (&'a AssignedModule, &'a AssignedModule)> {
        self.kept_modules(old).filter(|(before, after)| {
            after.consumers().iter().any(|name| before.consumers().contains(name))
        })
    }

    /// Returns the consumers that are new, or have other filters or settings than in `old`.
    #[must_use]
    pub fn changed_consumers(&self, old: &Self) -> Vec<String> {
        let is_subset = |some: &[Filter], all: &[Filter]| some.iter().all(|it| all.contains(it));
        let changed = self.composition.topology().consumers().iter().filter(|new| {
            !old.composition.topology().consumer(&new.reference).is_some_and(|old| {
                old.config == new.config
                    && is_subset(&old.filters, &new.filters)
                    && is_subset(&new.filters, &old.filters)
            })
        });
        changed.map(|consumer| consumer.reference.to_string()).collect()
    }

    /// Returns whether the mesh files are equivalent, apart from `[bus.events]`.
    pub(crate) fn is_same_except_event_limits(&self, other: &Self) -> bool {
        let key = |file: &MeshFile| {
            let MeshFile {
                nodes,
                builders,
                assignments,
                people,
                sdks,
                realms,
                mut bus,
                credentials,
                ..
            } = file.clone();
            bus.events = self.file.bus.events;
            (nodes, builders, assignments, people, sdks, realms, bus, credentials)
        };
        key(&self.file) == key(&other.file)
    }

    /// Checks the files as `mesh check` does.
    ///
    /// # Errors
    /// [`Invalid`](crate::ErrorKind::Invalid) if a manifest is invalid or unreadable, or the files
    /// contradict each other.
    pub fn require_valid(&self) -> Result<()> {
        let mut errors = self.manifest_errors();
        if errors.is_empty() {
            // Composing tolerates errors between files, such as a call to an unknown tool.
            errors.extend(self.resolve().err().map(|errors| errors.to_string()));
        }
        if errors.is_empty() {
            return Ok(());
        }
        Err(Error::invalid(format!("invalid manifests:\n{}", errors.join("\n")), CHECK_HINT))
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        self.resolve().iter().flat_map(Mesh::warnings).map(ToString::to_string).collect()
    }

    fn resolve(&self) -> Result<Mesh, Diagnostics> {
        let manifests: Vec<_> =
            self.mesh().modules().map(|module| module.manifest.clone()).collect();
        Mesh::resolve(&self.file, &manifests)
    }

    /// Returns the errors of the manifests whose modules get no account, without duplicates.
    #[must_use]
    pub fn manifest_errors(&self) -> Vec<String> {
        let mut seen = HashSet::new();
        let errors = self.invalid_manifests().into_iter().flat_map(|invalid| invalid.errors);
        errors.filter(|error| seen.insert(error.clone())).collect()
    }

    fn invalid_manifests(&self) -> Vec<InvalidManifest> {
        let rejected = self.composition.rejected().iter().map(|invalid| InvalidManifest {
            module: invalid.module.clone(),
            errors: invalid.diagnostics.iter().map(ToString::to_string).collect(),
        });
        let mut all: Vec<_> = rejected.collect();
        // The composer reports an unreadable manifest only as missing.
        for (module, error) in &self.unreadable {
            all.retain(|invalid| invalid.module.as_ref() != Some(module));
            all.push(InvalidManifest {
                module: Some(module.clone()),
                errors: vec![error.to_string()],
            });
        }
        all
    }
}

pub(crate) fn read_text(path: &Path) -> Result<String, String> {
    read::text(path, MAX_FILE_BYTES).map_err(|error| error.to_string())
}

fn invalid_mesh_file(errors: &Diagnostics) -> Error {
    Error::invalid(format!("invalid mesh file:\n{errors}"), CHECK_HINT)
}

/// Returns the mesh file that `path` is or contains. Without a path, returns the nearest
/// `mesh.toml` in the current directory or above.
///
/// # Errors
/// Fails if a directory has no mesh file, or has several and none is `mesh.toml`.
pub fn find_mesh_file(path: Option<&Path>) -> Result<PathBuf> {
    match path {
        Some(dir) if dir.is_dir() => find_in(dir),
        Some(file) => Ok(file.to_owned()),
        None => {
            let depth = env::current_dir().map_or(1, |dir| dir.ancestors().count());
            let mut candidates =
                (0..depth).map(|up| PathBuf::from("../".repeat(up)).join(MESH_FILE));
            candidates.find(|file| file.exists()).ok_or_else(|| {
                let hint = "pass the mesh file's path, or create a mesh with `mesh init`";
                Error::invalid(format!("no {MESH_FILE} in the current directory or above"), hint)
            })
        }
    }
}

fn find_in(dir: &Path) -> Result<PathBuf> {
    if dir.join(MESH_FILE).is_file() {
        return Ok(dir.join(MESH_FILE));
    }
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).map_err(Error::io(dir))? {
        let file = entry.map_err(Error::io(dir))?.path();
        let is_toml = file.extension().is_some_and(|extension| extension == "toml");
        if is_toml && read_text(&file).is_ok_and(|it| FileKind::detect(&it) == Some(FileKind::Mesh))
        {
            found.push(file);
        }
    }
    let message = match found.as_slice() {
        [file] => return Ok(file.clone()),
        [] => "the directory contains no mesh file",
        _ => "the directory contains several mesh files",
    };
    Err(Error::invalid(message, "pass the path of the mesh file").at(dir))
}
