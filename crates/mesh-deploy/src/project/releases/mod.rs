//! Derives the modules' releases from the mesh files.

pub(crate) mod secrets;
pub(crate) mod transition;

use std::collections::BTreeMap;

use mesh_control::controller::{Release, Releases};
use mesh_core::name::ModuleName;
use mesh_manifest::{MeshFile, ModuleManifest};
use mesh_secrets::Identity;

use self::secrets::{Reference, credential_dirs};
use crate::change::Change;
use crate::error::Result;
use crate::project::Project;
use crate::project::files::{MeshFiles, Sources};

const NO_RESTART: &str = "no module is restarted, because no `version`, `[run]` table or secret has \
    changed; to deploy new code, raise its `version`";

impl Sources {
    /// Returns whether both the files and the releases are the same.
    pub(crate) fn is_identical(&self, other: &Self) -> bool {
        self == other && self.releases == other.releases
    }
}

impl MeshFiles {
    /// Returns the changes from `old` to what hosts run, and to the secrets that modules receive.
    /// `old` is `None` for a new mesh.
    ///
    /// A module's first `[run]` and a new source of a secret [widen](Change::widens) access, because
    /// they give its authors a process on the nodes, or the content of a file. A changed command does
    /// not, because those authors could already run anything.
    #[must_use]
    pub fn run_changes(&self, old: Option<&Self>) -> Vec<Change> {
        let mut changes = Vec::new();
        for manifest in self.mesh().modules().map(|module| &module.manifest) {
            let Some((run, old)) = manifest.run.as_ref().zip(old) else { continue };
            let module = manifest.name.clone();
            let command = run.command.clone();
            let Some(before) = old.mesh().module(&module).and_then(|it| it.manifest.run.as_ref())
            else {
                changes.push(Change::Start { module, command });
                continue;
            };
            let differences = [
                ("command", before.command != run.command),
                ("artefact", before.artefact != run.artefact),
                ("env", before.env != run.env || before.secrets != run.secrets),
            ];
            let keys = Vec::from_iter(differences.iter().filter(|it| it.1).map(|it| it.0));
            if !keys.is_empty() {
                changes.push(Change::Run { module, command, keys });
            }
        }
        changes.extend(secrets::new_sources(old, self));
        changes
    }

    /// Returns the name of a manifest that differs from `old`'s in more than its release.
    pub(crate) fn changed_manifest(&self, old: &Self) -> Option<&str> {
        let without_release = |text: &str| {
            let mut table = text.parse::<toml::Table>().unwrap_or_default();
            table.retain(|key, _| !["version", "run"].contains(&key));
            table
        };
        let mut pairs = self.sources.manifests.iter().zip(&old.sources.manifests);
        let changed =
            pairs.find(|((_, new), (_, old))| without_release(new) != without_release(old));
        changed.map(|((name, _), _)| name.as_str())
    }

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

/// Reads the secrets, and records the releases in `files`. Returns notes for the plan. The caller
/// must hold the lock on the secret stores.
pub(crate) fn resolve(project: &Project, files: &mut MeshFiles) -> Result<Vec<String>> {
    let applied = project.applied_sources()?.unwrap_or_default();
    let old = &applied.releases;
    let applied_file = MeshFile::parse(&applied.mesh.0, &applied.mesh.1).ok();
    let private_dirs = &credential_dirs(project, applied_file.iter().chain([files.file()]));

    let mut runs = files.mesh().modules().filter_map(|module| module.manifest.run.as_ref());
    let has_secrets = runs.any(|run| !run.secrets.is_empty());
    drop(runs);
    let stored_key = if has_secrets { secrets::read_key(project)? } else { None };
    let needs_key = has_secrets && stored_key.is_none();
    let key = stored_key.unwrap_or_else(Identity::generate);

    let mut notes = Vec::new();
    let mut modules = BTreeMap::new();
    let mut sources = BTreeMap::<_, BTreeMap<_, _>>::new();
    for manifest in files.mesh().modules().map(|module| &module.manifest) {
        let mut secrets = BTreeMap::new();
        for (name, source) in manifest.run.iter().flat_map(|run| &run.secrets) {
            let module = &manifest.name;
            let path = files.manifest_source(module).map_or("", |(path, _)| path);
            let reference = Reference::new(project, path, module, name, source);
            reference.check_path(private_dirs)?;
            secrets.insert(
                name.clone(),
                reference.resolve(&key, old.modules.get(module), &mut notes)?,
            );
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
    files.sources.new_key = needs_key.then(|| key.to_file());
    Ok(notes)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::secrets::new_sources;
    use super::*;
    use crate::error::Error;

    pub(super) const OLD: &str = "run.command = ['1']\nemits = ['x']\ncalls = ['b.t']";
    pub(super) const B: &str = "tools = [{ name = 't', description = 't' }]
        provides = [{ name = 'sql', credential = ['url'] }]";

    /// Returns the files of a mesh whose modules `a` and `b` have these keys.
    pub(super) fn files(a: &str, b: &str) -> MeshFiles {
        let mesh = "nodes = [{ name = 'n1' }]
            assignments = [{ module = 'a', manifest = 'a.toml', nodes = ['n1'] },
                           { module = 'b', manifest = 'b.toml', nodes = ['n1'] }]";
        let manifests = [("a", a), ("b", b)].map(|(name, keys)| {
            (format!("{name}.toml"), format!("name = '{name}'\nversion = '1'\n{keys}"))
        });
        let mesh = ("mesh.toml".into(), mesh.into());
        let sources = Sources { mesh, manifests: manifests.into(), ..Sources::default() };
        let mut files = sources.parse().unwrap();
        files.require_valid().unwrap();
        let modules = files.mesh().modules();
        let releases = modules.filter_map(|it| release(&files, &it.manifest, BTreeMap::new()));
        files.sources.releases.modules = releases.collect();
        files
    }

    #[test]
    fn new_version_is_a_new_release() {
        let old = files(OLD, B).sources.releases.modules.pop_first().unwrap().1;
        assert_ne!(Release::new("2".into(), old.manifest, old.run, old.secrets).digest, old.digest);
    }

    #[test]
    fn secret_is_encrypted_again_only_if_it_changes_and_never_comes_from_the_state_directory() {
        let dir = tempfile::tempdir().unwrap();
        let project = Project::open(dir.path().join("mesh.toml")).unwrap();
        project.create_state_dir().unwrap();
        mesh_secrets::prepare_dir(&project.state_dir().join("secrets")).unwrap();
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
        project.create_state_dir().unwrap();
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
