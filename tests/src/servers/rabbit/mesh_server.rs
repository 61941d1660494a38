use mesh_core::credential::Credential;

use super::{Layout, RabbitConfig, RabbitServer, User};
use crate::servers::ServerError;

/// A RabbitMQ node for one test, configured for a mesh with TLS, a restricted user per principal,
/// and request and reply queues.
///
/// It starts without durable consumer queues. The test creates them by connecting as the controller
/// and calling `assert` with the mesh's topology.
#[derive(Debug)]
pub struct MeshServer {
    server: RabbitServer,
    layout: Layout,
}

impl MeshServer {
    /// Starts a node and waits until it is ready and has imported the layout.
    ///
    /// # Errors
    /// See [`RabbitServer::launch`] and [`Layout::definitions`].
    pub async fn launch(layout: Layout) -> Result<Self, ServerError> {
        let config = RabbitConfig::new().definitions(layout.definitions()?);
        Ok(Self { server: RabbitServer::launch(config).await?, layout })
    }

    /// Returns the underlying node.
    #[must_use]
    pub fn server(&self) -> &RabbitServer {
        &self.server
    }

    /// Returns the users and their permissions.
    #[must_use]
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Returns a credential for `user` that pins the node's certificate (protocol §5).
    ///
    /// # Errors
    /// See [`User::credential`].
    pub fn credential(&self, user: &User) -> Result<Credential, ServerError> {
        let url = self.server.url_for(user.name(), user.password(), user.vhost());
        user.credential(&url, &self.server.fingerprint())
    }
}
