//! The file in which `mesh context` saves credentials under a name.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::{env, fmt, io};

use mesh_core::credential::Secret;
use mesh_core::text::Printable;
use mesh_secrets::{Overwrite, StoreError, write_private};
use serde::{Deserialize, Serialize};

use super::credential::CredentialFiles;
use crate::shell::{CommandOutput, Failure, input, table};

const FILE: &str = "contexts.json";

/// The contents of the contexts file.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Contexts {
    current: Option<String>,
    contexts: BTreeMap<String, CredentialFiles>,
}

impl Contexts {
    /// Reads the file. If it is missing, there are no contexts.
    pub(crate) fn load() -> Result<Self, Failure> {
        let path = config_dir()?.join(FILE);
        let invalid = |error: &dyn fmt::Display| {
            Failure::new(format!("cannot read the contexts: {error}"), "fix or delete the file")
                .with_location(path.display())
        };
        match fs::read(&path) {
            Ok(bytes) => {
                serde_json::from_str(input::decode(&path, &bytes)?).map_err(|error| invalid(&error))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(invalid(&error)),
        }
    }

    /// Changes the file atomically. A lock on its directory serialises concurrent changes.
    pub(crate) fn update(
        change: impl FnOnce(&mut Self) -> Result<(), Failure>,
    ) -> Result<Self, Failure> {
        let dir = config_dir()?;
        let failed = |error| StoreError::Io(dir.clone(), error);
        let lock = fs::create_dir_all(&dir).and_then(|()| File::open(&dir)).map_err(failed)?;
        lock.lock().map_err(failed)?;
        let mut contexts = Self::load()?;
        change(&mut contexts)?;
        let json = serde_json::to_string_pretty(&contexts).map_err(|error| failed(error.into()))?;
        write_private(&dir.join(FILE), &Secret::new(json), Overwrite::Replace)?;
        Ok(contexts)
    }

    pub(crate) fn get(&self, name: &str) -> Result<&CredentialFiles, Failure> {
        self.contexts.get(name).ok_or_else(|| {
            Failure::new(format!("no context {name}"), "`mesh context list` shows the names")
        })
    }

    pub(crate) fn current(&self) -> Option<&CredentialFiles> {
        self.contexts.get(self.current.as_ref()?)
    }

    pub(crate) fn add(&mut self, name: &str, files: CredentialFiles) -> Result<(), Failure> {
        files.read()?;
        self.contexts.insert(name.to_owned(), files);
        self.current.get_or_insert_with(|| name.to_owned());
        Ok(())
    }

    pub(crate) fn select(&mut self, name: &str) -> Result<(), Failure> {
        self.get(name)?;
        self.current = Some(name.to_owned());
        Ok(())
    }

    /// No other context becomes current, because later commands would reach another mesh.
    pub(crate) fn remove(&mut self, name: &str) -> Result<(), Failure> {
        self.get(name)?;
        self.contexts.remove(name);
        self.current.take_if(|current| current == name);
        Ok(())
    }
}

fn config_dir() -> Result<PathBuf, Failure> {
    // The XDG specification requires relative paths to be ignored.
    let absolute = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let base = absolute("XDG_CONFIG_HOME").or_else(|| Some(absolute("HOME")?.join(".config")));
    base.map(|base| base.join("mesh")).ok_or_else(|| {
        Failure::new("no directory for contexts", "set XDG_CONFIG_HOME, or pass --credential")
    })
}

impl CommandOutput for Contexts {
    const SCHEMA: &'static str = "mesh.context.list/1";
}

impl fmt::Display for Contexts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rows = self.contexts.iter().map(|(name, files)| {
            let marker = if self.current.as_ref() == Some(name) { "*" } else { "" };
            let credential = input::display_name(&files.credential);
            let identity = files.identity.as_deref().map(input::display_name).unwrap_or_default();
            [marker, name, &credential, &identity].map(|cell| Printable(cell).to_string())
        });
        table::write(f, ["", "NAME", "CREDENTIAL", "IDENTITY"], rows)
    }
}
