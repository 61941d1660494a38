//! Finds the plugins that a node with the management API requires.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The required applications and their undeclared dependencies. Names that are not installed are
/// ignored.
const ROOTS: &[&str] = &[
    "rabbit",
    "rabbitmq_auth_mechanism_ssl",
    "rabbitmq_management",
    "rabbitmq_prelaunch",
    "accept",
    "base64url",
    "getopt",
];

/// Returns the directories of the required plugins, or of all plugins if the dependencies cannot be
/// determined.
pub(super) fn needed(plugins: &Path) -> io::Result<Vec<PathBuf>> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(plugins)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let name = name.split_once('-').map_or(name.as_str(), |(name, _)| name).to_owned();
        all.insert(name, path);
    }
    let mut needed = BTreeSet::new();
    let mut pending: Vec<String> = ROOTS.iter().map(|name| (*name).to_owned()).collect();
    while let Some(name) = pending.pop() {
        let Some(directory) = all.get(&name).filter(|_| needed.insert(name.clone())) else {
            continue;
        };
        match fs::read_to_string(directory.join("ebin").join(format!("{name}.app"))) {
            Ok(text) => pending.extend(applications(&text)),
            // The plugin is an archive, so its dependencies are unknown.
            Err(_) => return Ok(all.into_values().collect()),
        }
    }
    Ok(all.into_iter().filter(|(name, _)| needed.contains(name)).map(|(_, path)| path).collect())
}

/// Returns the names in every `applications` list of an `.app` file.
fn applications(text: &str) -> Vec<String> {
    let lists = text.split("applications").skip(1).filter_map(|rest| {
        let list = rest.trim_start_matches([',', '\'', ' ', '\n', '\r', '\t']).strip_prefix('[')?;
        list.split_once(']')
    });
    let words =
        lists.flat_map(|(list, _)| list.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_')));
    words.filter(|word| !word.is_empty()).map(str::to_owned).collect()
}
