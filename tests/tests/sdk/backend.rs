//! A broker of any kind that is set up for a mesh on one node.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};

use mesh_core::credential::Credential;
use mesh_core::permissions::Permissions;
use mesh_core::port::Connection;
use mesh_core::topology::Topology;
use mesh_manifest::Mesh;
use mesh_sdk::memory::{InMemoryMesh, Listener};
use mesh_sdk::{Broker, BrokerBuilder};
use mesh_testkit::fixtures::{controller, module_name, node};
use mesh_tests::amqp::{self, Fixture};
use mesh_tests::servers::Proxy;
use mesh_tests::servers::nats::{self, Account, MeshCluster, MeshServer, User};
use mesh_tests::servers::rabbit::{self, RabbitServer};
use serde_json::json;
use tempfile::TempDir;

use crate::sdk::{AUDIT, MAIL, manifest};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Memory,
    Nats,
    Cluster,
    Amqp,
}

pub(crate) enum Server {
    Memory {
        mesh: InMemoryMesh,
        name: String,
        _listener: Listener,
    },
    /// A server with separate accounts for the streams (BUS) and the clients (EDGE). The extra
    /// users `tap-bus` and `tap-edge` may read everything.
    Nats(Box<MeshServer>),
    Cluster(Box<MeshCluster>),
    /// A virtual host on the RabbitMQ node that all tests share, and the proxy through which `mail`
    /// reaches it.
    Amqp(Fixture, Proxy),
}

pub(crate) struct Backend {
    pub(crate) server: Server,
    pub(crate) mesh: Mesh,
    /// Holds the credential files.
    pub(crate) dir: TempDir,
    node: &'static str,
}

impl Backend {
    /// Starts a backend with `mail` and `audit` on node `n1`.
    pub(crate) async fn start(kind: Kind) -> Self {
        Self::with_modules(kind, "n1", &[MAIL, AUDIT]).await
    }

    pub(crate) async fn with_modules(kind: Kind, node: &'static str, modules: &[&str]) -> Self {
        let backend = Self::without_topology(kind, node, modules, None).await;
        backend.declare(&backend.mesh.topology().unwrap()).await;
        backend
    }

    /// Uses the shared RabbitMQ node unless `rabbit` is given.
    pub(crate) async fn without_topology(
        kind: Kind,
        node_name: &'static str,
        modules: &[&str],
        rabbit: Option<&RabbitServer>,
    ) -> Self {
        let mesh =
            Mesh::on_one_node(&node(node_name), modules.iter().copied().map(manifest)).unwrap();
        let server = match kind {
            Kind::Memory => {
                static COUNT: AtomicU32 = AtomicU32::new(0);
                let name = format!("mesh-{}", COUNT.fetch_add(1, Ordering::Relaxed));
                let mesh = InMemoryMesh::start(mesh.clone()).await.unwrap();
                let listener = mesh.listen(Some(name.parse().unwrap())).unwrap();
                Server::Memory { mesh, name, _listener: listener }
            }
            Kind::Nats => {
                let mut layout = nats::Layout::split(&mesh).unwrap();
                for (name, account) in [("tap-bus", Account::Bus), ("tap-edge", Account::Edge)] {
                    let tap = User::named(name, account, controller(), Permissions::allow_all());
                    layout = layout.with_user(tap.unwrap());
                }
                Server::Nats(Box::new(MeshServer::launch(layout).await.unwrap()))
            }
            Kind::Cluster => {
                let cluster =
                    MeshCluster::launch_with(nats::Layout::split(&mesh).unwrap(), |_, file| file);
                Server::Cluster(Box::new(cluster.await.unwrap()))
            }
            Kind::Amqp => {
                let fixture = match rabbit {
                    Some(server) => Fixture::empty(server).await,
                    None => Fixture::empty(rabbit::shared().await.unwrap()).await,
                };
                fixture.host.import(&amqp::user_definitions(&mesh)).await.unwrap();
                let proxy = Proxy::start(fixture.address).await.unwrap();
                Server::Amqp(fixture, proxy)
            }
        };
        Self { server, mesh, dir: tempfile::tempdir().unwrap(), node: node_name }
    }

    /// Declares the streams and consumers, and returns the controller's connection.
    pub(crate) async fn declare(&self, topology: &Topology) -> Connection {
        let controller = self.controller("controller").await;
        controller.administration().unwrap().assert(topology).await.unwrap();
        controller
    }

    /// Connects as the controller. On NATS, `nats_user` selects one of its two users: `controller`
    /// or `controller-edge`.
    pub(crate) async fn controller(&self, nats_user: &str) -> Connection {
        let credential = match &self.server {
            Server::Memory { mesh, .. } => return mesh.controller().clone(),
            Server::Nats(server) => server.credential(nats_user).unwrap(),
            Server::Cluster(cluster) => cluster.credential(nats_user).unwrap(),
            Server::Amqp(fixture, _) => fixture.credential("substrate"),
        };
        mesh_sdk::connect(self.write(nats_user, &credential)).await.unwrap()
    }

    pub(crate) fn credential(&self, module: &str) -> Credential {
        let node = self.node;
        match &self.server {
            Server::Memory { name, .. } => {
                let url = format!("mem:{name}");
                let fingerprint = "0".repeat(64);
                let document = json!({ "url": url, "fingerprint": fingerprint, "node": node, "module": module });
                Credential::parse(document.to_string()).unwrap()
            }
            Server::Nats(server) => server.credential(&format!("{module}.{node}")).unwrap(),
            Server::Cluster(cluster) => cluster.credential(&format!("{module}.{node}")).unwrap(),
            Server::Amqp(fixture, proxy) => {
                let address = if module == "mail" { proxy.address() } else { fixture.address };
                fixture.credential_at(&format!("{node}.{module}"), address)
            }
        }
    }

    /// Replaces the credential file of `module` atomically and returns its path.
    pub(crate) fn write(&self, module: &str, credential: &Credential) -> PathBuf {
        write_credential(&self.dir, module, credential)
    }

    /// Connects through a credential file, as a service does.
    pub(crate) async fn connect(&self, module: &str) -> Connection {
        mesh_sdk::connect(self.write(module, &self.credential(module))).await.unwrap()
    }

    pub(crate) async fn builder(&self, module: &str) -> BrokerBuilder {
        let connection = self.connect(module).await;
        Broker::builder(connection)
            .manifest(&self.mesh.module(&module_name(module)).unwrap().manifest)
    }

    pub(crate) async fn broker(&self, module: &str) -> Broker {
        self.builder(module).await.build().unwrap()
    }
}

/// Replaces the file `<name>.json` atomically and returns its path.
pub(crate) fn write_credential(dir: &TempDir, name: &str, credential: &Credential) -> PathBuf {
    let path = dir.path().join(format!("{name}.json"));
    let temporary = path.with_extension("new");
    // A mesh ID separates the modules' stores from those of earlier tests on the same port.
    let id = dir.path().file_name().unwrap().to_str().unwrap();
    let id = id.trim_start_matches('.').to_lowercase();
    let credential = credential.clone().with_mesh(id.parse().unwrap());
    std::fs::write(&temporary, credential.to_document().unwrap().expose()).unwrap();
    std::fs::rename(temporary, &path).unwrap();
    path
}

/// Starts a proxy for each server of a credential, and returns the credential that uses them.
pub(crate) async fn through_proxies(credential: &Credential) -> (Credential, Vec<Proxy>) {
    let mut document = credential.to_document().unwrap().expose().to_owned();
    let mut proxies = Vec::new();
    for server in mesh_sdk::Endpoint::from_credential(credential).unwrap().servers {
        let proxy = Proxy::start(server.to_string().parse().unwrap()).await.unwrap();
        document = document.replace(&server.to_string(), &proxy.address().to_string());
        proxies.push(proxy);
    }
    (Credential::parse(document).unwrap(), proxies)
}
