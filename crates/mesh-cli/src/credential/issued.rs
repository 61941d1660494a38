//! The unencrypted credentials in a directory.

use std::path::{Path, PathBuf};
use std::{fs, io};

use mesh_bus::secrets::{Overwrite, StoreError, write_private};
use mesh_core::credential::{
    BrokerUrl, Credential, Fingerprints, Host, MAX_DOCUMENT_BYTES, ServerAddress,
};

use super::accounts::read_fingerprint;
use super::certificate::PIN_HINT;
use crate::shell::{Failure, input};

/// The names of the controller's credential on NATS and on RabbitMQ.
const CONTROLLER_FILES: [&str; 2] = ["controller.json", "substrate.json"];

#[derive(Debug)]
pub(super) struct Document(Credential);

impl Document {
    fn read(path: &Path) -> Option<Self> {
        let bytes = input::read_regular(path, MAX_DOCUMENT_BYTES).ok()?;
        Credential::parse(&bytes).ok().map(Self)
    }

    /// Reads the documents in `dir`. The controller's comes last, so that an interrupted update
    /// can be detected and resumed.
    pub(super) fn read_all(dir: &Path) -> Result<Vec<(PathBuf, Self)>, StoreError> {
        let paths: io::Result<Vec<_>> =
            fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
        let mut paths = paths.map_err(|error| StoreError::Io(dir.to_owned(), error))?;
        paths.sort();
        paths.sort_by_key(|path| CONTROLLER_FILES.iter().any(|name| path.ends_with(name)));
        Ok(paths.into_iter().filter_map(|path| Self::read(&path).map(|it| (path, it))).collect())
    }

    pub(super) fn url(&self) -> &BrokerUrl {
        self.0.url()
    }

    pub(super) fn servers(&self) -> &[ServerAddress] {
        self.0.servers()
    }

    pub(super) fn pins(&self) -> &Fingerprints {
        self.0.fingerprints()
    }

    /// Returns the user name.
    pub(super) fn user(&self) -> Option<&str> {
        Some(self.url().server()?.login()?.user())
    }

    /// Writes the document with other addresses and pins. The secret is kept.
    pub(super) fn write(
        &self,
        path: &Path,
        url: &BrokerUrl,
        servers: &[ServerAddress],
        pins: &Fingerprints,
    ) -> Result<(), StoreError> {
        let login = self.url().server().and_then(|server| server.login()).cloned();
        let (url, pins) =
            (login.into_iter().fold(url.clone(), BrokerUrl::with_login), pins.clone());
        let new =
            Credential::new(self.0.principal().clone(), url, pins)?.with_servers(servers.to_vec());
        let new = self.0.mesh().cloned().into_iter().fold(new, Credential::with_mesh);
        let text = new.with_legacy(self.0.legacy().clone()).to_document()?;
        write_private(path, &text, Overwrite::Replace).map(drop)
    }
}

pub(super) fn read_controller(dir: &Path) -> Option<Credential> {
    let read = |name| input::read_regular(&dir.join(name), MAX_DOCUMENT_BYTES).ok();
    Credential::parse(CONTROLLER_FILES.into_iter().find_map(read)?).ok()
}

pub(super) fn address(url: &BrokerUrl) -> Option<(&Host, u16)> {
    url.server().map(|server| (server.host(), server.port()))
}

pub(super) fn overlap(first: &Fingerprints, second: &Fingerprints) -> bool {
    first.iter().any(|pin| second.contains(pin))
}

/// Returns whether both files are readable and the credential does not pin the certificate.
pub(crate) fn rejects(credential: &Path, certificate: &Path) -> bool {
    let pair = Document::read(credential).zip(read_fingerprint(certificate).ok());
    pair.is_some_and(|(document, fingerprint)| !document.pins().contains(&fingerprint))
}

/// Fails if the credentials in `dir` are for the server at `url` and pin none of `certificates`.
pub(super) fn check_pinned(
    dir: &Path,
    url: &BrokerUrl,
    certificates: &Fingerprints,
) -> Result<(), Failure> {
    let controller = read_controller(dir).filter(|it| address(it.url()) == address(url));
    if controller.is_none_or(|controller| overlap(controller.fingerprints(), certificates)) {
        return Ok(());
    }
    let message = "the issued credentials do not pin the server's certificate, so loading it would \
                   lock out every client";
    Err(Failure::new(message, PIN_HINT).with_location(dir.display()))
}
