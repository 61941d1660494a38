//! A credential on its way to whom it is for: beside the one before, until the server takes it.

use std::path::{Path, PathBuf};

use mesh_control::secrets::{
    Begun, DocumentError, Endpoint, Method, Minted, Overwrite, Recipient, SecretStore, StoreError,
    beside, document_mark, may_write, swap_document, write_document,
};
use mesh_core::credential::{MAX_DOCUMENT_BYTES, Secret};
use mesh_core::identity::Principal;
use mesh_core::name::UserName;
use mesh_core::port::Clock as _;
use mesh_transport_util::SystemClock;

use super::bus::Reached;
use super::failure::{document_failure, hand_over_failure, store_failure};
use crate::shell::{Failure, input};

/// The longest document that is read, in bytes: armored, and with many recipients.
const MOST: usize = 4 * MAX_DOCUMENT_BYTES;

/// Whose credential it is, and where it goes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Handing<'a> {
    pub(crate) user: &'a UserName,
    pub(crate) principal: &'a Principal,
    /// The file; nothing where it is printed.
    pub(crate) file: Option<&'a Path>,
    pub(crate) recipients: &'a [Recipient],
    pub(crate) endpoint: &'a Endpoint,
}

/// A document that is on the disk, and of which the store knows.
#[derive(Debug)]
pub(crate) struct Ready {
    pub(crate) document: Secret,
    beside: PathBuf,
    /// Whether the store has noted that it counts: a run before this one had come so far.
    is_noted: bool,
    /// And whether it is where the one before was.
    is_swapped: bool,
}

impl Ready {
    /// Whether it is where it goes already.
    pub(crate) fn is_there(&self) -> bool {
        self.is_swapped
    }
}

impl Handing<'_> {
    /// Sees that it can be written.
    pub(crate) fn may_write(&self, overwrite: Overwrite) -> Result<(), Failure> {
        let Some(file) = self.file else { return Ok(()) };
        let checked = may_write(file, overwrite);
        checked.map_err(|error| match error {
            DocumentError::Exists { .. } => {
                document_failure(&error).or("--replace takes its place")
            }
            _ => document_failure(&error),
        })?;
        may_write(&beside(file), Overwrite::Replace).map_err(|error| document_failure(&error))
    }

    /// What a run before this one had come to that was broken off, if it was asked for the same.
    pub(crate) fn begun(&self, store: &SecretStore, method: Method) -> Option<Ready> {
        let (mark, is_noted) = match store.begun(self.user, method)? {
            Begun::Beside(mark) => (mark, false),
            Begun::Untold(mark) => (mark, true),
        };
        let beside = self.beside(store);
        let found = |path: &Path| {
            let bytes = input::upto(path, MOST).ok()?;
            let is_it = document_mark(&bytes, self.recipients, self.endpoint) == mark;
            is_it.then(|| String::from_utf8(bytes).ok()).flatten().map(Secret::new)
        };
        if let Some(document) = found(&beside) {
            return Some(Ready { document, beside, is_noted, is_swapped: false });
        }
        let document = self.file.filter(|_| is_noted).and_then(found)?;
        Some(Ready { document, beside, is_noted, is_swapped: true })
    }

    /// Writes the document of a secret beside the one before.
    pub(crate) fn write(&self, store: &mut SecretStore, minted: &Minted) -> Result<Ready, Failure> {
        let document = minted
            .document(self.principal, self.endpoint, self.recipients)
            .map_err(|error| hand_over_failure(&error))?;
        let beside = self.beside(store);
        let written = write_document(&beside, &document, Overwrite::Replace);
        written.map_err(|error| document_failure(&error))?;
        let mark = document_mark(document.expose().as_bytes(), self.recipients, self.endpoint);
        store.beside(self.user, mark).map_err(|error| store_failure(&error))?;
        Ok(Ready { document, beside, is_noted: false, is_swapped: false })
    }

    /// Notes that it counts, which the server has said, or whoever didn't want to wait for that has to see to.
    pub(crate) fn note(&self, store: &mut SecretStore, ready: &mut Ready) -> Result<(), Failure> {
        if !ready.is_noted {
            let now = SystemClock::new().now();
            let noted = store.replace(self.user, self.recipients, now);
            noted.map_err(|error| store_failure(&error))?;
            ready.is_noted = true;
        }
        Ok(())
    }

    /// Puts it where the one before is, which stays beside it where nobody has said that it counts no more. Answers
    /// where, if so.
    pub(crate) fn swap(
        &self,
        ready: &mut Ready,
        overwrite: Overwrite,
        reached: Reached,
    ) -> Result<Option<PathBuf>, Failure> {
        let Some(file) = self.file.filter(|_| !ready.is_swapped) else { return Ok(None) };
        let is_unsaid = matches!(reached, Reached::NotWaited | Reached::StoreOnly);
        let before = (is_unsaid && file.exists()).then(|| before(file));
        let swapped = swap_document(&ready.beside, file, overwrite, before.as_deref());
        swapped.map_err(|error| document_failure(&error))?;
        ready.is_swapped = true;
        Ok(before)
    }

    /// Notes that whoever asked for it was told.
    pub(crate) fn told(&self, store: &mut SecretStore, ready: &Ready) -> Result<(), Failure> {
        store.told(self.user).map_err(|error: StoreError| store_failure(&error))?;
        if self.file.is_none() {
            // Sealed, so it is no secret: what can't be taken away stays.
            let _ = std::fs::remove_file(&ready.beside);
        }
        Ok(())
    }

    fn beside(&self, store: &SecretStore) -> PathBuf {
        self.file.map_or_else(|| store.sealed_beside(self.user), beside)
    }
}

/// Where the one before stays.
fn before(file: &Path) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(".before");
    name.into()
}
