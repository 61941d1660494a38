//! Keeps the virtual host and the legacy modules the same in RabbitMQ definitions and credentials.

use std::path::Path;

use mesh_bus::secrets::{Overwrite, StoreError, credential_file_name, write_private};
use mesh_core::credential::{BrokerUrl, Credential, MAX_DOCUMENT_BYTES};
use mesh_core::name::UserName;
use mesh_policy::compose::Composition;
use serde_json::Value;

use super::accounts::Format;
use crate::shell::{Failure, input};

/// The virtual host of a definitions file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Vhost {
    name: String,
    /// Lists the legacy modules.
    description: String,
}

impl Vhost {
    pub(super) fn parse(definitions: &[u8]) -> Option<Self> {
        let definitions: Value = serde_json::from_slice(definitions).ok()?;
        let row = &definitions["vhosts"][0];
        let description = row["metadata"]["description"].as_str().unwrap_or_default().to_owned();
        Some(Self { name: row["name"].as_str()?.to_owned(), description })
    }

    /// Returns the name from `--vhost` or `--url`, or else the previous name.
    pub(super) fn select(
        flag: Option<&str>,
        url: Option<&BrokerUrl>,
        previous: Option<&Self>,
    ) -> Result<String, Failure> {
        match (flag, url.and_then(vhost_of)) {
            (Some(flag), Some(url)) if flag != url => Err(Failure::new(
                format!("--vhost is {flag}, but the virtual host in --url is {url}"),
                "omit --vhost, or end the URL with the same virtual host",
            )),
            (Some(name), _) | (_, Some(name)) => Ok(name.to_owned()),
            (None, None) => Ok(previous.map_or("mesh", |previous| &previous.name).to_owned()),
        }
    }
}

fn vhost_of(url: &BrokerUrl) -> Option<&str> {
    let BrokerUrl::Amqps { vhost, .. } = url else { return None };
    Some(vhost.as_str())
}

/// Writes the legacy modules into the existing unencrypted credentials in `dir`, and returns
/// warnings about credentials that need an operator. `changed` is whether the virtual host or the
/// legacy modules differ from the previous definitions.
pub(super) fn update_credentials(
    mesh: &Composition,
    (vhost, changed): (&str, bool),
    dir: Option<&Path>,
    is_existing: impl Fn(&UserName) -> bool,
) -> Result<Vec<String>, StoreError> {
    let (legacy, mut warnings) = (mesh.mesh().file().legacy_modules(), Vec::new());
    for (name, user) in Format::Rabbit.users(mesh).filter(|(name, _)| is_existing(name)) {
        let found = dir.and_then(|dir| {
            let path = dir.join(credential_file_name(&name, user.principal(), false));
            let old =
                Credential::parse(input::read_regular(&path, MAX_DOCUMENT_BYTES).ok()?).ok()?;
            (vhost_of(old.url()) == Some(vhost)).then_some((path, old))
        });
        match found {
            Some((path, old)) if *old.legacy() != legacy => {
                let document = old.with_legacy(legacy.clone()).to_document()?;
                write_private(&path, &document, Overwrite::Replace)?;
                warnings.push(format!("{} has changed: restart {name} with it", path.display()));
            }
            None if changed => warnings.push(format!(
                "cannot update the credential of {name} (virtual host: {vhost}; legacy: {legacy}): \
                 replace it with `mesh credential rotate`"
            )),
            _ => {}
        }
    }
    Ok(warnings)
}
