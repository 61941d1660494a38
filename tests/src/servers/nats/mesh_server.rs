use mesh_core::credential::Credential;

use super::{Layout, NatsConfig, NatsServer, RawNats, User};
use crate::servers::{Certificate, ServerError};

/// A nats-server configured for a mesh, with TLS, JetStream and a restricted user per principal.
///
/// It starts without streams. The test creates them by connecting as the controller and calling
/// `assert` with the mesh's topology.
///
/// ```no_run
/// # async fn run(mesh: &mesh_manifest::Mesh) -> Result<(), Box<dyn std::error::Error>> {
/// use mesh_tests::servers::nats::{Layout, MeshServer};
///
/// let server = MeshServer::launch(Layout::split(mesh)?).await?;
/// let mail = server.credential("mail.n1")?;
/// let document = mail.to_document()?; // The contents of a `MESH_CREDENTIAL` file.
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct MeshServer {
    server: NatsServer,
    layout: Layout,
    base: NatsConfig,
}

impl MeshServer {
    /// Starts a server with a new certificate and waits until it is ready.
    ///
    /// # Errors
    /// See [`NatsServer::launch`] and [`Certificate::local`].
    pub async fn launch(layout: Layout) -> Result<Self, ServerError> {
        let base = NatsConfig::new().tls(Certificate::local()?).jetstream();
        Self::launch_with(base, layout).await
    }

    /// Like [`launch`](Self::launch), with a base configuration that must enable TLS and JetStream
    /// and must not define accounts.
    ///
    /// # Errors
    /// See [`NatsServer::launch`].
    pub async fn launch_with(base: NatsConfig, layout: Layout) -> Result<Self, ServerError> {
        let server = NatsServer::launch(base.clone().with(layout.to_config()?)).await?;
        Ok(Self { server, layout, base })
    }

    /// Applies `layout` without a restart. Existing users keep their passwords if `layout` is
    /// derived from the current one.
    ///
    /// # Errors
    /// See [`NatsServer::reload`].
    pub async fn reload(&mut self, layout: Layout) -> Result<(), ServerError> {
        self.server.reload(self.base.clone().with(layout.to_config()?)).await?;
        self.layout = layout;
        Ok(())
    }

    /// Returns the underlying server.
    #[must_use]
    pub fn server(&self) -> &NatsServer {
        &self.server
    }

    /// Returns the current accounts and users.
    #[must_use]
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Returns a credential for `user` that pins the server's certificate (protocol §5).
    ///
    /// # Errors
    /// Returns [`ServerError::Layout`] if the user does not exist or the server has no certificate.
    pub fn credential(&self, user: &str) -> Result<Credential, ServerError> {
        self.user(user)?.credential(&self.server)
    }

    /// Returns a raw client that is logged in as `user`.
    ///
    /// # Errors
    /// See [`credential`](Self::credential), [`RawNats::connect`] and [`RawNats::login`].
    pub async fn raw(&self, user: &str) -> Result<RawNats, ServerError> {
        self.user(user)?.log_in(&self.server).await
    }

    fn user(&self, name: &str) -> Result<&User, ServerError> {
        self.layout.user(name).ok_or_else(|| ServerError::layout(format!("no user {name}")))
    }
}
