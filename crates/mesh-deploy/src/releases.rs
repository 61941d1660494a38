//! Derives the modules' releases from the mesh files, and the files that are in effect meanwhile.
//!
//! During a rollout, the old and the new release of a module run side by side. The applied manifest
//! is then the new one plus the entries that it removes, so that both have their permissions, events
//! and grants.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use mesh_admin::secrets::{Identity, Overwrite, decrypt, encrypt, write_private};
use mesh_control::controller::{Release, Releases};
use mesh_core::credential::Secret;
use mesh_core::manifest::{MeshFile, ModuleManifest, SecretSource};
use mesh_core::name::ModuleName;
use toml::{Table, Value};

use crate::change::Change;
use crate::error::{Error, ErrorKind, Result};
use crate::files::{MeshFiles, Sources};
use crate::project::Project;
use crate::read;

const MAX_SECRET_BYTES: usize = 32 * 1024;
const NO_RESTART: &str = "no module is restarted, because no `version`, `[run]` table or secret has \
    changed; to deploy new code, raise its `version`";

/// A list in a manifest, and the key that identifies an entry if the entries are tables.
type List = (&'static str, Option<&'static str>);

const REQUIRES: List = ("requires", Some("provision"));
/// What a running release depends on. What modules offer precedes what other modules use.
const RETAINED: [List; 6] = [
    ("emits", None),
    ("tools", Some("name")),
    ("provides", Some("name")),
    ("consumes", None),
    ("calls", None),
    REQUIRES,
];

impl Sources {
    /// Returns whether both the files and the releases are the same.
    pub(crate) fn is_identical(&self, other: &Self) -> bool {
        self == other && self.releases == other.releases
    }
}

impl MeshFiles {
    /// Returns the position of a module's manifest in the sources of valid files.
    fn position(&self, module: &ModuleName) -> Option<usize> {
        self.file().assignments.iter().position(|assignment| assignment.module == *module)
    }

    /// Returns the name and the text of a module's manifest.
    fn manifest_source(&self, module: &ModuleName) -> Option<&(String, String)> {
        self.sources.manifests.get(self.position(module)?)
    }
}

/// Returns the release of a module with these secrets, or `None` if it has no `[run]`.
fn release(
    files: &MeshFiles,
    manifest: &ModuleManifest,
    secrets: BTreeMap<String, String>,
) -> Option<(ModuleName, Release)> {
    let (_, text) = files.manifest_source(&manifest.name)?;
    let run = manifest.run.clone()?;
    Some((
        manifest.name.clone(),
        Release::new(manifest.version.clone(), text.clone(), run, secrets),
    ))
}

/// Returns the releases of applied files, including files from before releases were recorded.
pub(crate) fn applied(files: &MeshFiles) -> Releases {
    let mut releases = files.sources.releases.clone();
    if releases.modules.is_empty() {
        let modules = files.mesh().modules();
        releases
            .modules
            .extend(modules.filter_map(|it| release(files, &it.manifest, <_>::default())));
    }
    releases
}

/// Reads the secrets, and records the releases in `files`. Returns notes for the plan. The caller
/// must hold the lock on the secret stores.
pub(crate) fn resolve(project: &Project, files: &mut MeshFiles) -> Result<Vec<String>> {
    let applied = project.applied_sources()?.unwrap_or_default();
    let old = &applied.releases;
    if project.cutover_phase()?.is_active() {
        files.sources.releases = applied.releases;
        files.sources.secret_sources = applied.secret_sources;
        return Ok(Vec::new());
    }
    let applied_file = MeshFile::parse(&applied.mesh.0, &applied.mesh.1).ok();
    let private_dirs = &credential_dirs(project, applied_file.iter().chain([files.file()]));

    let mut notes = Vec::new();
    let mut modules = BTreeMap::new();
    let mut sources = BTreeMap::<_, BTreeMap<_, _>>::new();
    for manifest in files.mesh().modules().map(|module| &module.manifest) {
        let mut secrets = BTreeMap::new();
        for (name, source) in manifest.run.iter().flat_map(|run| &run.secrets) {
            let module = &manifest.name;
            let reference = Reference::new(project, files, module, name, source);
            reference.check_path(private_dirs)?;
            secrets.insert(name.clone(), reference.resolve(old.modules.get(module), &mut notes)?);
            // A missing file has no resolved path, and the module keeps its old value.
            let approved = || applied.secret_sources.get(module)?.get(name).cloned();
            let origin = reference.origin().or_else(approved);
            sources.entry(module.clone()).or_default().extend(origin.map(|it| (name.clone(), it)));
        }
        modules.extend(release(files, manifest, secrets));
    }
    let is_unchanged = |(module, new): (_, &Release)| {
        old.modules.get(module).is_some_and(|old| old.digest == new.digest)
    };
    if !modules.is_empty() && modules.iter().all(is_unchanged) {
        notes.push(NO_RESTART.to_owned());
    }
    files.sources.releases = Releases { attempt: rand::random(), modules };
    files.sources.secret_sources = sources;
    Ok(notes)
}

/// Returns the resolved directories in which these mesh files keep credentials.
fn credential_dirs<'a>(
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
                changes.push(Change::Secret { module: module.clone(), name, source });
            }
        }
    }
    changes
}

/// One secret in a module's `[run]` table.
struct Reference<'a> {
    project: &'a Project,
    module: &'a ModuleName,
    name: &'a str,
    source: &'a SecretSource,
    /// The file without links or `..`. It is resolved once, so that what is read has been checked.
    path: io::Result<PathBuf>,
}

impl<'a> Reference<'a> {
    fn new(
        project: &'a Project,
        files: &MeshFiles,
        module: &'a ModuleName,
        name: &'a str,
        source: &'a SecretSource,
    ) -> Self {
        let manifest = files.manifest_source(module).map_or("", |(name, _)| name);
        let path = match source {
            SecretSource::File(path) => {
                Path::new(manifest).with_file_name("").join(path).canonicalize()
            }
            SecretSource::Variable(_) => Err(io::ErrorKind::NotFound.into()),
        };
        Self { project, module, name, source, path }
    }

    /// Refuses the files from which a manifest could obtain another user's credential.
    fn check_path(&self, private_dirs: &[PathBuf]) -> Result<()> {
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

    /// Describes the source. A path is relative to the mesh file if possible, so that an approval
    /// stays valid when the directory moves.
    fn origin(&self) -> Option<String> {
        if let SecretSource::Variable(variable) = self.source {
            return Some(format!("the environment variable {variable}"));
        }
        let path = self.path.as_ref().ok()?;
        let root = self.project.resolve(".").canonicalize().unwrap_or_default();
        Some(format!("the file {}", path.strip_prefix(root).unwrap_or(path).display()))
    }

    /// Returns the encrypted value, which is the one in `old` unless the value has changed.
    fn resolve(&self, old: Option<&Release>, notes: &mut Vec<String>) -> Result<String> {
        let Self { module, name, .. } = *self;
        let origin = match self.source {
            SecretSource::File(path) => format!("the file {path}"),
            SecretSource::Variable(variable) => format!("the environment variable {variable}"),
        };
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

/// Returns the files to apply during the rollout from `old` to `new`, or `None` if `new` removes
/// nothing that a release which is being replaced may need.
pub(crate) fn during_rollout(old: &MeshFiles, new: &MeshFiles) -> Result<Option<MeshFiles>> {
    let mut removed = Vec::new();
    for (module, before) in &applied(old).modules {
        let Some(after) = new.sources.releases.modules.get(module) else { continue };
        let Some((_, applied_text)) = old.manifest_source(module) else { continue };
        let is_unfinished = *applied_text != before.manifest;
        if before.digest != after.digest || is_unfinished {
            let position = new.position(module).unwrap_or_default();
            removed.extend(Entry::removed(position, &RETAINED, applied_text, &after.manifest));
        }
    }
    // An entry can have become invalid, such as a call to a module that has been removed.
    removed.sort_by_key(|entry| RETAINED.iter().position(|list| *list == entry.list));
    let files = with_valid_edits(&new.sources, removed.iter(), |files, entry| entry.add_to(files))?;
    Ok((files.sources != new.sources).then_some(files))
}

/// Returns the `current` files with the modules in `restored` reverted to those releases.
///
/// The other modules keep what their new releases remove, because a restored one may need it.
pub(crate) fn after_failure(
    current: &MeshFiles,
    restored: &BTreeMap<ModuleName, Release>,
) -> Result<MeshFiles> {
    let revert = |sources: &mut Sources, (module, release): (&ModuleName, &Release)| {
        let Some(position) = current.position(module) else { return };
        let Some((_, text)) = sources.manifests.get_mut(position) else { return };
        let applied_text = std::mem::replace(text, release.manifest.clone());
        sources.releases.modules.insert(module.clone(), release.clone());
        // Withdrawing a new grant may delete data, which nobody has approved.
        for entry in Entry::removed(position, &[REQUIRES], &applied_text, &release.manifest) {
            entry.add_to(sources);
        }
    };
    // A manifest stays if another module already depends on what it adds. The controller then
    // keeps the previous release running, and reports the failure until the next attempt.
    with_valid_edits(&current.sources, restored.iter(), revert)
}

/// An entry of a list in a manifest.
struct Entry {
    /// The position of the manifest in the sources.
    manifest: usize,
    list: List,
    value: Value,
}

impl Entry {
    /// Returns the entries of `lists` that the manifest `old` has and `new` lacks.
    fn removed(manifest: usize, lists: &[List], old: &str, new: &str) -> Vec<Self> {
        let [old, new] = [old, new].map(|text| text.parse::<Table>().unwrap_or_default());
        let mut removed = Vec::new();
        for &list @ (name, key) in lists {
            let [old, new] = [&old, &new].map(|table| {
                table.get(name).and_then(Value::as_array).cloned().unwrap_or_default()
            });
            let identity = |value: &Value| key.map_or(Some(value), |key| value.get(key)).cloned();
            let values =
                old.into_iter().filter(|old| new.iter().all(|it| identity(it) != identity(old)));
            removed.extend(values.map(|value| Self { manifest, list, value }));
        }
        removed
    }

    fn add_to(&self, sources: &mut Sources) {
        let Some((_, text)) = sources.manifests.get_mut(self.manifest) else { return };
        let mut table = text.parse::<Table>().unwrap_or_default();
        if let Value::Array(values) = table.entry(self.list.0).or_insert(Value::Array(Vec::new())) {
            values.push(self.value.clone());
        }
        *text = table.to_string();
    }
}

/// Makes all the edits if the result is valid, and otherwise each one that keeps the files valid.
fn with_valid_edits<T>(
    sources: &Sources,
    edits: impl Iterator<Item = T> + Clone,
    apply: impl Fn(&mut Sources, T),
) -> Result<MeshFiles> {
    let mut all = sources.clone();
    edits.clone().for_each(|edit| apply(&mut all, edit));
    if let Ok(files) = parse_valid(all) {
        return Ok(files);
    }
    let mut files = parse_valid(sources.clone())?;
    for edit in edits {
        let mut edited = files.sources.clone();
        apply(&mut edited, edit);
        files = parse_valid(edited).unwrap_or(files);
    }
    Ok(files)
}

fn parse_valid(sources: Sources) -> Result<MeshFiles> {
    let files = sources.parse()?;
    files.require_valid().map(|()| files)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "run.command = ['1']\nemits = ['x']\ncalls = ['b.t']";
    const B: &str = "tools = [{ name = 't', description = 't' }]
        provides = [{ name = 'sql', credential = ['url'] }]";

    /// Returns the files of a mesh whose modules `a` and `b` have these keys.
    fn files(a: &str, b: &str) -> MeshFiles {
        let mesh = "nodes = [{ name = 'n1' }]
            assignments = [{ module = 'a', manifest = 'a.toml', nodes = ['n1'] },
                           { module = 'b', manifest = 'b.toml', nodes = ['n1'] }]";
        let manifests = [("a", a), ("b", b)].map(|(name, keys)| {
            (format!("{name}.toml"), format!("name = '{name}'\nversion = '1'\n{keys}"))
        });
        let mesh = ("mesh.toml".into(), mesh.into());
        let sources = Sources { mesh, manifests: manifests.into(), ..Sources::default() };
        let mut files = parse_valid(sources).unwrap();
        files.sources.releases = applied(&files);
        files
    }

    /// Returns how many events `a` emits, tools it calls and provisions it requires.
    fn counts(files: &MeshFiles) -> [usize; 3] {
        let a = &files.mesh().modules().next().unwrap().manifest;
        [a.emits.len(), a.calls.len(), a.requires.len()]
    }

    #[test]
    fn removals_wait_only_for_a_rollout_and_only_if_they_are_still_valid() {
        let during = |old: &MeshFiles, a, b| during_rollout(old, &files(a, b)).unwrap();
        let old = files(OLD, B);
        let new = "run.command = ['2']\nemits = ['y']";
        assert!(during(&old, "run.command = ['1']", B).is_none());
        assert_eq!(counts(&during(&old, new, "").unwrap()), [2, 0, 0]);
        let interrupted = during(&old, new, B).unwrap();
        assert_eq!(counts(&interrupted), [2, 1, 0]);
        assert_eq!(counts(&during(&interrupted, new, B).unwrap()), [2, 1, 0]);
    }

    #[test]
    fn new_version_is_a_new_release() {
        let old = files(OLD, B).sources.releases.modules.pop_first().unwrap().1;
        assert_ne!(Release::new("2".into(), old.manifest, old.run, old.secrets).digest, old.digest);
    }

    #[test]
    fn failed_release_is_reverted_except_for_its_grants_and_what_others_use() {
        let restored = files(OLD, B).sources.releases.modules;
        let new = "run.command = ['2']\nemits = ['x', 'y']\nrequires = [{ provision = 'sql' }]
            tools = [{ name = 'new', description = 'new' }]";
        for (b, expected) in [(B, [1, 1, 1]), (&format!("{B}\ncalls = ['a.new']"), [2, 1, 1])] {
            let new = files(new, b);
            let current = during_rollout(&files(OLD, B), &new).unwrap().unwrap();
            assert_eq!(counts(&after_failure(&current, &restored).unwrap()), expected);
        }
    }

    #[test]
    fn failure_keeps_what_the_restored_module_needs_from_one_that_has_succeeded() {
        let old = files(OLD, &format!("run.command = ['1']\nconsumes = ['a.x']\n{B}"));
        let new =
            files("run.command = ['2']\nemits = ['y']", "run.command = ['2']\nconsumes = ['a.y']");
        let mut restored = old.sources.releases.modules.clone();
        restored.pop_last();
        let after =
            after_failure(&during_rollout(&old, &new).unwrap().unwrap(), &restored).unwrap();
        let b = &after.mesh().modules().last().unwrap().manifest;
        assert_eq!((b.consumes.len(), b.tools.len()), (2, 1));
    }

    #[test]
    fn secret_is_encrypted_again_only_if_it_changes_and_never_comes_from_the_state_directory() {
        let dir = tempfile::tempdir().unwrap();
        let project = Project::open(dir.path().join("mesh.toml")).unwrap();
        project.create_state_dir().unwrap();
        mesh_admin::secrets::prepare_dir(&project.state_dir().join("secrets")).unwrap();
        let apply = |path: &Path| {
            let mut files = files(
                &format!("run = {{ command = ['1'], env.KEY.file = '{}' }}", path.display()),
                "",
            );
            resolve(&project, &mut files)?;
            project.save_applied(&files)?;
            Ok::<_, Error>(files.sources.releases.modules.pop_first().unwrap().1.digest)
        };
        let file = dir.path().join("key");
        assert!(apply(&file).unwrap_err().message.contains("missing"));
        let digests = ["s3cr3t\n", "s3cr3t", "", "other"].map(|value| {
            fs::write(&file, value).unwrap();
            apply(&file).unwrap()
        });
        assert_eq!(digests.map(|digest| digest == digests[0]), [true, true, true, false]);
        assert!(
            apply(&project.secrets_key_file()).unwrap_err().message.contains("not for modules")
        );
    }

    #[test]
    fn secret_is_judged_by_its_resolved_path() {
        let dir = tempfile::tempdir().unwrap();
        let project = Project::open(dir.path().join("mesh.toml")).unwrap();
        for file in
            [".mesh/secrets/a", "old/applied.json", "old/secrets/a", "creds/a", "disk/a", "a", "b"]
        {
            fs::create_dir_all(dir.path().join(file).parent().unwrap()).unwrap();
            fs::write(dir.path().join(file), "s3cr3t").unwrap();
        }
        std::os::unix::fs::symlink("../disk", project.default_credentials_dir()).unwrap();
        let link = dir.path().join("link");
        let apply = |target: &str| {
            drop(fs::remove_file(&link));
            std::os::unix::fs::symlink(target, &link).unwrap();
            let run = format!("run = {{ command = ['1'], env.KEY.file = '{}' }}", link.display());
            let mut sources = files(&run, "").sources;
            sources.mesh.1.insert_str(0, "credentials = 'creds'\n");
            let mut files = sources.parse()?;
            let notes = resolve(&project, &mut files)?;
            let changes = new_sources(project.applied()?.as_ref(), &files);
            project.save_applied(&files).map(|()| (changes.len(), notes))
        };
        for target in ["old/secrets/a", "old/../creds/a", "disk/a"] {
            assert!(apply(target).unwrap_err().message.contains("not for modules"));
        }
        let approvals = ["a", "missing", "a", "b"].map(|target| apply(target).unwrap().0);
        assert_eq!(approvals, [1, 0, 0, 1]);
        assert_eq!(apply("b").unwrap().1, [NO_RESTART]);
    }
}
