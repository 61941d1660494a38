//! The files that are in effect during a rollout, and after one has failed.
//!
//! During a rollout, the old and the new release of a module run side by side. The applied manifest
//! is then the new one plus the entries that it removes, so that both have their permissions, events
//! and grants.

use std::collections::BTreeMap;

use mesh_control::controller::Release;
use mesh_core::name::ModuleName;
use toml::{Table, Value};

use crate::error::Result;
use crate::project::files::{MeshFiles, Sources};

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

/// Returns the files to apply during the rollout from `old` to `new`, or `None` if `new` removes
/// nothing that a release which is being replaced may need.
pub(crate) fn during_rollout(old: &MeshFiles, new: &MeshFiles) -> Result<Option<MeshFiles>> {
    let mut removed = Vec::new();
    for (module, before) in &old.sources.releases.modules {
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
    use crate::project::releases::tests::{B, OLD, files};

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
}
