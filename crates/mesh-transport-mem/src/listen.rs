//! Resolves a credential's `mem:` URL to a mesh in this process (protocol §5).

use std::collections::BTreeMap;

use mesh_core::credential::{BrokerUrl, Credential};
use mesh_core::name::InstanceName;
use mesh_core::port::{Connection, ErrorKind, Operation, TransportError};
use parking_lot::Mutex;

use crate::mesh::InMemoryMesh;

/// The meshes that are listening, by name. Names are global to the process.
static LISTENERS: Mutex<BTreeMap<Option<InstanceName>, InMemoryMesh>> = Mutex::new(BTreeMap::new());

/// Keeps a mesh reachable at `mem:<name>`. Dropping it releases the name but leaves existing
/// connections open.
#[derive(Debug)]
#[must_use = "the mesh stops listening when this is dropped"]
pub struct Listener {
    name: Option<InstanceName>,
}

/// The error returned when another mesh in this process is already listening at a URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot listen at {url}: another mesh in this process is using it")]
#[non_exhaustive]
pub struct NameInUseError {
    /// The URL that is in use.
    pub url: BrokerUrl,
}

impl InMemoryMesh {
    /// Makes this mesh reachable within the process at `mem:<name>`, or at `mem:` if `name` is
    /// `None`.
    ///
    /// Code that connects with a credential can then run without an external broker.
    ///
    /// ```
    /// use mesh_core::credential::Credential;
    /// use mesh_manifest::{Mesh, ModuleManifest};
    /// use mesh_transport_mem::InMemoryMesh;
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let mail = ModuleManifest::parse("mail", "name = 'mail'\nversion = '1'")?;
    /// let mesh = InMemoryMesh::start(Mesh::on_one_node(&"n1".parse()?, [mail])?).await?;
    /// let shop = mesh.listen(Some("shop".parse()?))?;
    ///
    /// // A credential must have a fingerprint, but in-process connections do not check it.
    /// let pin = "0".repeat(64);
    /// let mail = Credential::parse(format!(
    ///     r#"{{"url": "mem:shop", "fingerprint": "{pin}", "node": "n1", "module": "mail"}}"#
    /// ))?;
    /// assert!(mesh_transport_mem::connect(&mail).is_ok());
    /// drop(shop);
    /// assert!(mesh_transport_mem::connect(&mail).is_err());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails if another mesh is already listening under `name`.
    pub fn listen(&self, name: Option<InstanceName>) -> Result<Listener, NameInUseError> {
        let mut listeners = LISTENERS.lock();
        if listeners.contains_key(&name) {
            return Err(NameInUseError { url: BrokerUrl::Memory { name } });
        }
        listeners.insert(name.clone(), self.clone());
        Ok(Listener { name })
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        // Release the lock first, because this may drop the broker.
        let mesh = LISTENERS.lock().remove(&self.name);
        drop(mesh);
    }
}

/// Connects to the mesh at the credential's `mem:` URL, with the permissions of its principal.
///
/// # Errors
/// `Disconnected` if no mesh is [listening](InMemoryMesh::listen) at the URL, `Invalid` if the URL
/// has another scheme, and the errors of [`InMemoryMesh::connect`].
pub fn connect(credential: &Credential) -> Result<Connection, TransportError> {
    let error = |kind, detail| TransportError::new(kind, Operation::Connect).with_detail(detail);
    let BrokerUrl::Memory { name } = credential.url() else {
        return Err(error(ErrorKind::Invalid, "the credential's URL does not use the mem: scheme"));
    };
    let mesh = LISTENERS.lock().get(name).cloned();
    let mesh = mesh.ok_or_else(|| {
        let detail = "no mesh is listening; call InMemoryMesh::listen first";
        error(ErrorKind::Disconnected, detail).with_subject(credential.url().to_string())
    })?;
    mesh.connect(credential.principal().clone())
}

#[cfg(test)]
mod tests {
    use mesh_manifest::{Mesh, ModuleManifest};

    use super::*;

    async fn mesh() -> InMemoryMesh {
        let mail = ModuleManifest::parse("mail", "name = 'mail'\nversion = '1'").unwrap();
        InMemoryMesh::start(Mesh::on_one_node(&"n1".parse().unwrap(), [mail]).unwrap())
            .await
            .unwrap()
    }

    fn credential(url: &str) -> Credential {
        let pin = "ab".repeat(32);
        let document = format!(
            r#"{{"url": "{url}", "fingerprint": "{pin}", "node": "n1", "module": "mail"}}"#
        );
        Credential::parse(document).unwrap()
    }

    #[tokio::test]
    async fn url_resolves_until_listener_is_dropped() {
        let one = mesh().await;
        let two = mesh().await;
        let _one = one.listen(Some("one".parse().unwrap())).unwrap();
        let unnamed = two.listen(None).unwrap();
        let connections = |mesh: &InMemoryMesh| mesh.broker().statistics().connections;
        let before = (connections(&one), connections(&two));
        let mail = connect(&credential("mem:one")).unwrap();
        assert_eq!(mail.principal().to_string(), "module mail on n1");
        let other = connect(&credential("mem:")).unwrap();
        assert_eq!((connections(&one), connections(&two)), (before.0 + 1, before.1 + 1));
        drop(unnamed);
        let error = connect(&credential("mem:")).unwrap_err();
        assert_eq!(
            error.to_string(),
            "connect mem:: disconnected (no mesh is listening; call InMemoryMesh::listen first)"
        );
        assert_eq!(connections(&two), before.1 + 1, "existing connections stay open");
        drop(other);
    }

    #[tokio::test]
    async fn name_can_have_only_one_listener() {
        let mesh = mesh().await;
        let name = || Some("taken".parse().unwrap());
        let first = mesh.listen(name()).unwrap();
        let second = mesh.listen(name()).unwrap_err();
        assert_eq!(
            second.to_string(),
            "cannot listen at mem:taken: another mesh in this process is using it"
        );
        assert!(connect(&credential("mem:taken")).is_ok(), "the first mesh is still listening");
        drop(first);
        assert!(mesh.listen(name()).is_ok());
    }

    #[test]
    fn rejects_url_with_other_scheme() {
        let error = connect(&credential("tls://u:p@h")).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
    }
}
