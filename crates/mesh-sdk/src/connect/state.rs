//! The default deduplication store of a module, in the state directory.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mesh_core::identity::Principal;
use mesh_core::name::{InstanceName, NodeName};
use mesh_core::port::Connection;
use mesh_core::store::StoreErrorKind;
use mesh_store::{OpenError, Store, StoreOptions};
use siphasher::sip::SipHasher13;

use super::{ConnectError, Origin};

/// Attaches the default store if the principal is a module on a real broker. `env` reads an
/// environment variable.
pub(super) async fn attach_store(
    connection: Connection,
    mesh: Option<InstanceName>,
    origin: Origin,
    env: impl Fn(&'static str) -> Option<OsString> + Send,
) -> Result<Connection, ConnectError> {
    let (Principal::Module { node, module }, Some(mesh)) = (connection.principal(), mesh) else {
        return Ok(connection);
    };
    let file = format!("{node}.{module}.db");
    let configured = env("MESH_STATE").filter(|path| !path.is_empty()).map(PathBuf::from);
    let is_default = configured.is_none();
    let cause = match configured.or_else(move || default_directory(env)) {
        None => "the user has no home directory".to_owned(),
        Some(state) => {
            let dir = directory(&state, &mesh, &file, origin);
            // A credential's mesh ID already tells accounts apart.
            let account = connection.account().filter(|_| origin == Origin::Url);
            match open(&connection, dir, &file, account).await {
                Ok(store) => return Ok(connection.with_dedup_store(Arc::new(store))),
                Err(error) if is_default && is_unwritable(&error) => error.to_string(),
                Err(error) => return Err(error),
            }
        }
    };
    tracing::warn!(
        cause,
        "no state directory, so handled events and attempts are forgotten at exit; \
         set MESH_STATE to a writable directory"
    );
    Ok(connection)
}

/// Returns the directory of the store `file`.
///
/// A service that moves from a URL to a credential keeps its store. Both IDs are then derived from
/// the broker's address, but begin with different ports if only the credential uses TLS.
fn directory(state: &Path, mesh: &InstanceName, file: &str, origin: Origin) -> PathBuf {
    let own = state.join(mesh.as_str());
    let was_standalone = file.split('.').next() == Some(NodeName::standalone().as_str());
    if origin == Origin::Url || !was_standalone || own.join(file).exists() {
        return own;
    }
    let without_port = |dir: &Path| {
        let (port, rest) = dir.file_name()?.to_str()?.split_once('-')?;
        port.parse::<u16>().is_ok().then(|| rest.to_owned())
    };
    let Some(broker) = without_port(&own) else { return own };
    let dirs = fs::read_dir(state).into_iter().flatten().flatten().map(|entry| entry.path());
    let earlier =
        dirs.filter(|dir| without_port(dir).as_ref() == Some(&broker) && dir.join(file).exists());
    match Vec::from_iter(earlier).as_slice() {
        [only] => only.clone(),
        // The store of another broker could hide events that have the same IDs.
        _ => own,
    }
}

async fn open(
    connection: &Connection,
    dir: PathBuf,
    file: &str,
    account: Option<&str>,
) -> Result<Store, ConnectError> {
    let path = prepare(&dir, file, account);
    let path = path.map_err(|cause| ConnectError::StateDirectory { path: dir, cause })?;
    Ok(Store::open(path, Arc::clone(connection.clock()), StoreOptions::default()).await?)
}

/// Creates the directory of an account's store, and returns the store's path.
///
/// The accounts of a server have the same address, and may use the same event IDs. The first one to
/// open a store claims it, and each other one gets a subdirectory.
fn prepare(dir: &Path, file: &str, account: Option<&str>) -> io::Result<PathBuf> {
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.recursive(true).create(dir)?;
    let Some(account) = account else { return Ok(dir.join(file)) };

    // An account's name can contain any character.
    let id = format!("account-{:016x}", SipHasher13::new().hash(account.as_bytes()));
    let claim = dir.join(format!("{file}-account"));
    let mut claim = File::options().read(true).append(true).create(true).open(claim)?;
    claim.lock()?;
    match io::read_to_string(&claim)?.as_str() {
        "" => claim.write_all(id.as_bytes()).and_then(|()| claim.sync_all())?,
        owner if owner == id => {}
        _ => return prepare(&dir.join(id), file, None),
    }
    Ok(dir.join(file))
}

fn is_unwritable(error: &ConnectError) -> bool {
    match error {
        ConnectError::StateDirectory { .. } => true,
        ConnectError::Store(OpenError::Io { cause, .. }) => {
            cause.kind() == StoreErrorKind::Unavailable
        }
        _ => false,
    }
}

fn default_directory(env: impl Fn(&'static str) -> Option<OsString>) -> Option<PathBuf> {
    // The XDG specification requires relative paths to be ignored.
    let absolute = |variable| env(variable).map(PathBuf::from).filter(|path| path.is_absolute());
    let base = if cfg!(windows) {
        absolute("LOCALAPPDATA")?
    } else {
        absolute("XDG_STATE_HOME").or_else(|| Some(absolute("HOME")?.join(".local/state")))?
    };
    Some(base.join("mesh"))
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use mesh_core::credential::Credential;
    use mesh_testkit::fixtures::{controller, module};
    use mesh_transport_mem::InMemoryExactBroker;
    use mesh_transport_util::SystemClock;

    use super::*;

    fn credential(url: &str) -> Credential {
        let document = serde_json::json!({
            "url": url, "fingerprint": "0".repeat(64), "node": "n1", "module": "mail",
        });
        Credential::parse(document.to_string()).unwrap()
    }

    /// Returns whether `principal` gets a store in mesh `shop` with these environment variables.
    async fn attach(principal: Principal, env: &[(&str, &Path)]) -> Result<bool, ConnectError> {
        let connection = InMemoryExactBroker::new(Arc::new(SystemClock::new())).connect(principal);
        let credential = credential("tls://u:p@h").with_mesh("shop".parse().unwrap());
        let env = |name| env.iter().find(|(set, _)| *set == name).map(|(_, path)| path.into());
        Ok(attach_store(connection, credential.mesh_id(), Origin::Credential, env)
            .await?
            .dedup_store()
            .is_some())
    }

    #[tokio::test]
    async fn module_store_is_in_first_configured_directory() {
        let dir = tempfile::tempdir().unwrap();
        let [state, xdg, home] = ["state", "xdg", "home"].map(|name| dir.path().join(name));
        let env = [("MESH_STATE", &*state), ("XDG_STATE_HOME", &*xdg), ("HOME", &*home)];
        assert!(!attach(controller(), &env).await.unwrap());
        let expected = ["state/shop", "xdg/mesh/shop", "home/.local/state/mesh/shop"];
        for (first, expected) in expected.into_iter().enumerate() {
            let expected = dir.path().join(expected);
            assert!(!expected.exists());
            assert!(attach(module("n1", "mail"), &env[first..]).await.unwrap());
            assert!(expected.join("n1.mail.db").exists());
            assert_eq!(expected.metadata().unwrap().permissions().mode() & 0o777, 0o700);
        }
    }

    #[tokio::test]
    async fn unusable_directory_is_an_error_only_if_configured() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mail = || module("n1", "mail");
        let error = attach(mail(), &[("MESH_STATE", file.path())]).await.unwrap_err();
        assert!(matches!(error, ConnectError::StateDirectory { .. }), "{error}");
        assert!(!attach(mail(), &[("HOME", file.path())]).await.unwrap());
        assert!(!attach(mail(), &[]).await.unwrap());
    }

    #[tokio::test]
    async fn invalid_file_in_default_directory_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("mesh/shop")).unwrap();
        fs::write(dir.path().join("mesh/shop/n1.mail.db"), "not a database").unwrap();
        let result = attach(module("n1", "mail"), &[("XDG_STATE_HOME", dir.path())]).await;
        assert!(matches!(result, Err(ConnectError::Store(OpenError::NotAStore { .. }))));
    }

    #[test]
    fn credential_keeps_the_only_store_of_a_url_with_another_port() {
        const FILE: &str = "standalone.mail.db";
        let state = tempfile::tempdir().unwrap();
        let create = |id: &str| {
            fs::create_dir(state.path().join(id)).unwrap();
            fs::write(state.path().join(id).join(FILE), "").unwrap();
        };
        let find = |origin| directory(state.path(), &"5671-h-1".parse().unwrap(), FILE, origin);
        create("5672-h-1");
        create("5672-h-2");
        assert!(find(Origin::Credential).ends_with("5672-h-1"));
        assert!(find(Origin::Url).ends_with("5671-h-1"));
        create("5673-h-1");
        assert!(find(Origin::Credential).ends_with("5671-h-1"));
    }

    #[test]
    fn first_account_keeps_the_store_and_others_get_their_own() {
        let dir = tempfile::tempdir().unwrap();
        let path = |account| prepare(dir.path(), "mail.db", account).unwrap();
        let existing = path(None);
        let stores = || [Some("production"), Some("../staging"), Some("$G"), None].map(path);
        let [first, second, third, unknown] = stores();
        assert_eq!([&first, &unknown], [&existing; 2]);
        assert!(second != first && third != first && second != third);
        assert_eq!(second.parent().unwrap().parent().unwrap(), dir.path());
        assert_eq!(stores(), [first, second, third, unknown]);
    }

    #[test]
    fn directory_without_mesh_id_depends_only_on_address_and_vhost() {
        let name = |url| credential(url).mesh_id();
        assert_eq!(
            name("amqps://u:p@[::1]/..%2Fa").unwrap().as_str(),
            "5671----1--62e48b7b5f8edb10"
        );
        assert_eq!(name("amqps://u:p@h/a"), name("amqps://other:rotated@h/a"));
        for other in ["amqps://u:p@h/b", "amqps://u:p@h:1/a", "amqps://u:p@g/a"] {
            assert_ne!(name("amqps://u:p@h/a"), name(other));
        }
        assert_eq!(name("mem:shop"), None);
    }
}
