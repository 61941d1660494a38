//! The credential files that have been issued.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use mesh_core::credential::{BrokerUrl, Credential, Host, Login, Secret, ServerTrust};
use mesh_core::identity::Principal;
use mesh_core::port::Connection;
use mesh_secrets::atomic_write;
use mesh_secrets::{
    Endpoint, Overwrite, StoreError, read_credential, remove_stale_files, write_private,
};

use super::context::{Account, Context, Role};
use crate::error::{Error, Result, error_chain};
use crate::project::BrokerKind;

/// Matches credentials, including their encrypted, staged and temporary forms.
const IGNORED: &str = "*.json\n*.json.*\n";

/// Creates the directories for credentials, and hides the modules' directory from Git.
pub(crate) fn prepare_dirs(context: &Context) -> Result<()> {
    let project = &context.project;
    let mut dirs = vec![project.default_credentials_dir(), context.credentials_dir()];
    dirs.extend((context.role != Role::Sole).then(|| project.target_credentials_dir()));
    for dir in &dirs {
        DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(Error::io(dir))?;
        remove_stale_files(dir);
    }
    if context.files.file().credentials.is_some() {
        let path = context.credentials_dir().join(".gitignore");
        let existing = if path.exists() {
            fs::read_to_string(&path).map_err(Error::io(&path))?
        } else {
            String::new()
        };
        if !existing.contains(IGNORED) {
            fs::write(&path, format!("{IGNORED}{existing}")).map_err(Error::io(&path))?;
        }
    }
    Ok(())
}

/// Writes a credential. A file that it replaces keeps its owner and mode, because the module may
/// run as another user.
pub(crate) fn write(path: &Path, document: &Secret) -> Result<()> {
    let original = fs::metadata(path).ok();
    write_private(path, document, Overwrite::Replace)?;
    restore_access(path, original.as_ref())
}

pub(crate) fn restore_access(path: &Path, original: Option<&fs::Metadata>) -> Result<()> {
    original.map_or(Ok(()), |it| atomic_write::copy_access(it, path)).map_err(Error::io(path))
}

pub(crate) fn read_text(path: &Path) -> Result<Secret> {
    fs::read_to_string(path).map(Secret::new).map_err(Error::io(path))
}

pub(crate) fn login(credential: &Credential) -> Option<&Login> {
    credential.url().server()?.login()
}

/// Reads a file if it holds an unencrypted credential with this account's login.
pub(crate) fn read(path: &Path, account: &Account, broker: BrokerKind) -> Option<Credential> {
    let credential = read_credential(path).ok()?;
    let is_amqp = matches!(credential.url(), BrokerUrl::Amqps { .. });
    let is_for_broker = is_amqp == (broker == BrokerKind::Amqp);
    let is_own = match login(&credential) {
        Some(login) => login.user() == account.login.as_str(),
        None => *credential.principal() == account.principal,
    };
    (is_for_broker && is_own).then_some(credential)
}

/// Returns a credential with the same secret for another address and other certificates.
pub(crate) fn redirect(
    old: &Credential,
    principal: &Principal,
    to: &Endpoint,
) -> Result<Credential> {
    let new = match old.creds_file() {
        // The file keeps its name if its directory moves.
        Some(path) => {
            let name = Path::new(path).file_name();
            let moved = to.creds_files.values().find(|new| Path::new(new).file_name() == name);
            to.credential_with_creds_file(principal, moved.map_or(path, String::as_str))?
        }
        None => to.credential(principal, login(old))?,
    };
    // A module finds its deduplication store by this ID, whose default depends on the address.
    let is_module = matches!(principal, Principal::Module { .. });
    Ok(old.mesh_id().filter(|_| is_module).into_iter().fold(new, Credential::with_mesh))
}

/// Logs in with a credential's secret at `endpoint`, which proves its address and its pins.
pub(crate) async fn connect_at(credential: &Credential, endpoint: &Endpoint) -> Result<Connection> {
    let credential = redirect(credential, credential.principal(), endpoint)?;
    let connect = async {
        mesh_sdk::connect_endpoint(mesh_sdk::Endpoint::from_credential(&credential)?).await
    };
    connect.await.map_err(|error| {
        let hint =
            "check that the broker is running, and its address and `fingerprint` or `ca` in the mesh file";
        Error::unavailable(error_chain(&error), hint)
    })
}

/// Returns whether both accept a certificate in common, as far as that is evident.
pub(crate) fn overlap(first: &ServerTrust, second: &ServerTrust) -> bool {
    first == second || first.pins().is_some_and(|pins| pins.iter().any(|pin| second.is_pinned(pin)))
}

fn address(url: &BrokerUrl) -> Option<(&Host, u16)> {
    url.server().map(|server| (server.host(), server.port()))
}

/// Gives the unencrypted credentials the address, the pins and the other fields of `endpoint`.
/// Secrets are kept. Returns the accounts whose files have changed.
pub(crate) fn update(context: &Context, endpoint: &Endpoint) -> Result<Vec<Account>> {
    let controller_file = context.controller_credential();
    let controller = read_credential(&controller_file)?;
    let mut accounts = context.accounts();
    // The controller's file remembers the old address until the end, in case this is interrupted.
    accounts.sort_by_key(|account| account.file == controller_file);

    let mut updated = Vec::new();
    for account in accounts {
        let Some(old) = read(&account.file, &account, context.protocol()) else { continue };
        let mut wanted = endpoint.clone();
        // A credential that was taken over may reach the broker by another route, such as a proxy.
        if address(old.url()) != address(controller.url()) {
            wanted.url = old.url().clone();
            wanted.servers = old.servers().to_vec();
            if !overlap(old.trust(), controller.trust()) {
                wanted.trust = old.trust().clone();
            }
        }
        let new = redirect(&old, old.principal(), &wanted)?;
        let is_current = old.url() == new.url()
            && old.servers() == new.servers()
            && old.trust() == new.trust()
            && old.creds_file() == new.creds_file()
            && old.legacy() == new.legacy()
            && old.consumer() == new.consumer()
            && old.successors() == new.successors();
        if !is_current {
            write(&account.file, &new.to_document().map_err(StoreError::from)?)?;
            updated.push(account);
        }
    }
    Ok(updated)
}

/// Like [`update`], and tells the operator if credentials that are in use have changed.
pub(crate) fn refresh(context: &Context, endpoint: &Endpoint) -> Result<()> {
    let updated = update(context, endpoint)?.len();
    if updated > 0 && context.role != Role::Target {
        context.project.note(format!(
            "{updated} credentials have a new address, certificate, consumer, `for` or list of legacy modules; \
             replace any copies, rotate those that are encrypted, and enrol any node that cannot connect again"
        ));
    }
    Ok(())
}
