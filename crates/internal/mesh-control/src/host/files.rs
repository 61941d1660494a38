//! The credentials, grants and manifests that a declaration puts in the state directory.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use mesh_core::credential::Secret;
use mesh_core::identity::Principal;
use mesh_core::name::NodeName;

use super::dir::{Declared, create_dir, open_credential, staged_path, write};
use super::{HostDir, HostError};
use crate::messages::ModuleSpec;

pub(super) const MODULES: &str = "modules";
pub(super) const CREDENTIAL: &str = "credential.json";
pub(super) const MANIFEST: &str = "manifest.toml";
pub(super) const READY_FILE: &str = "ready";
pub(super) const PROVISIONS: &str = "provisions";
pub(super) const STATE: &str = "state";

type Files = Vec<(PathBuf, Secret)>;

impl Declared {
    /// Decrypts and checks the declared files.
    pub(super) fn open(&self, dir: &HostDir, node: &NodeName) -> Result<Files, HostError> {
        let host = self.spec.host.as_ref();
        let builder = self.spec.builder.as_ref();
        let mut files = Vec::new();
        let mut users = vec![
            (Principal::Host { node: node.clone() }, dir.credential_path(), host),
            (Principal::Builder { node: node.clone() }, dir.builder_credential_path(), builder),
        ];
        for module in &self.spec.modules {
            let root = dir.root.join(MODULES).join(module.name.as_str());
            let user = Principal::Module { node: node.clone(), module: module.name.clone() };
            for (provision, grant) in &module.grants {
                let grant = grant.open(&dir.sealing).map_err(HostError::invalid)?;
                files.push((root.join(PROVISIONS).join(format!("{provision}.json")), grant));
            }
            if let Some(manifest) = &module.manifest {
                files.push((root.join(MANIFEST), Secret::new(manifest.as_str())));
            }
            // Secrets are only checked here. They stay sealed on the disk.
            open_secrets(module, dir)?;
            users.push((user, root.join(CREDENTIAL), Some(&module.credentials)));
        }
        for (user, path, credentials) in users {
            let Some(credentials) = credentials else { continue };
            if let Some(staged) = &credentials.staged {
                files.push((staged_path(&path), open_credential(staged, &dir.sealing, &user)?));
            }
            files.push((path, open_credential(&credentials.credential, &dir.sealing, &user)?));
        }
        Ok(files)
    }

    /// Writes the files that differ, and then removes those that are no longer declared.
    ///
    /// In this order, a promoted credential is in place before its `.move` file disappears.
    /// Otherwise, a running process would take the promotion for a rollback.
    pub(super) fn install(&self, dir: &HostDir, node: &NodeName) -> Result<(), HostError> {
        let files = self.open(dir, node)?;
        for module in &self.spec.modules {
            let root = dir.root.join(MODULES).join(module.name.as_str());
            [PROVISIONS, STATE].iter().try_for_each(|name| create_dir(&root.join(name)))?;
        }
        files.iter().try_for_each(|(path, document)| write(path, document))?;

        let mut existing = vec![dir.builder_credential_path()];
        // The host keeps its own credential even if the declaration has none.
        existing.extend(self.spec.host.as_ref().map(|_| dir.credential_path()));
        existing.extend(list(&dir.root.join(MODULES)).map(|root| root.join(CREDENTIAL)));
        existing.extend(Vec::from_iter(existing.iter().map(|path| staged_path(path))));
        existing.extend(list(&dir.root.join(MODULES)).flat_map(|it| list(&it.join(PROVISIONS))));
        existing.retain(|path| path.is_file() && files.iter().all(|(kept, _)| kept != path));
        existing.iter().try_for_each(|path| fs::remove_file(path).map_err(HostError::io(path)))
    }
}

pub(super) fn open_secrets(
    module: &ModuleSpec,
    dir: &HostDir,
) -> Result<BTreeMap<String, Secret>, HostError> {
    let secrets = module.secrets.iter().map(|(name, sealed)| {
        Ok((name.clone(), sealed.open(&dir.sealing).map_err(HostError::invalid)?))
    });
    secrets.collect()
}

fn list(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}
