use std::collections::BTreeMap;
use std::fs;

use mesh_core::credential::Credential;
use mesh_policy::compose::{ComposeOptions, Composition, ServerOverrides, Source};
use mesh_server::cluster;
use mesh_server::dir::BusDir;
use tempfile::TempDir;

use super::{Cluster, Layout, NatsConfig, ServerPaths, User};
use crate::servers::{Certificate, Port};
use crate::split::FixtureResult;

/// The bus directory that `mesh up` writes for the members `n1` to `n3`, with default settings.
pub struct ClusterFiles {
    pub cluster: cluster::Cluster,
    pub dir: TempDir,
    certificate: Certificate,
    _ports: Vec<Port>,
}

impl ClusterFiles {
    pub fn compose() -> FixtureResult<Self> {
        let mut text = "nodes = [{ name = 'n1' }]\n".to_owned();
        let mut ports = Vec::new();
        for name in ["n1", "n2", "n3"] {
            text += &format!("[[bus.servers]]\nname = '{name}'\n");
            for key in ["client", "route", "admin", "monitor"] {
                let port = Port::reserve()?;
                text += &format!("{key} = '{}'\n", port.address());
                ports.push(port);
            }
        }
        let source = Source { file: "mesh.toml", text: &text };
        let mesh = Composition::new(source, &[], &ComposeOptions::default())?;
        let verifier = |user: &User| (user.name().to_owned(), user.verifier().clone());
        let verifiers: BTreeMap<_, _> =
            Layout::from_composition(&mesh)?.users().iter().map(verifier).collect();

        let dir = tempfile::tempdir()?;
        let certificate = Certificate::local()?;
        let bus = BusDir::new(dir.path());
        let pem = bus.certificate_file().display().to_string();
        fs::write(&pem, [certificate.cert_pem(), certificate.key_pem()].concat())?;
        let overrides = ServerOverrides { tls: Some((pem.clone(), pem)), ..Default::default() };
        bus.write(&mesh.render_nats(&verifiers, &overrides)?)?;
        let cluster = cluster::Cluster::create(mesh.bus(), &bus)?.ok_or("not a cluster")?;
        Ok(Self { cluster, dir, certificate, _ports: ports })
    }

    /// Returns the members' files without accounts, each changed by `edit`.
    pub fn into_config(
        self,
        edit: impl Fn(&ServerPaths, String) -> String + Send + Sync + 'static,
    ) -> NatsConfig {
        let certificate = self.certificate.clone();
        NatsConfig::composed(move |paths| edit(paths, self.relocate(paths).unwrap_or_default()))
            .tls(certificate)
    }

    /// Returns a member's settings with the addresses and directory of a test server.
    fn relocate(&self, paths: &ServerPaths) -> Option<String> {
        let member = self.cluster.members().iter().find(|it| it.name.as_str() == paths.name)?;
        let dir = self.cluster.member_dir(member);
        let mut file = fs::read_to_string(dir.composed_file()).ok()?;
        file.truncate(file.find("accounts {")?);
        for (peer, route) in self.cluster.members().iter().zip(&paths.routes) {
            file = file.replace(&peer.route.to_string(), &route.to_string());
        }
        let file = file
            .replace(&member.client.to_string(), &paths.client.to_string())
            .replace(&member.monitor.to_string(), &paths.monitoring.to_string())
            .replace("\"cluster/", &format!("\"{}/cluster/", dir.path().display()));
        Some(file.replace("\"jetstream\"", &format!("{:?}", paths.store)))
    }
}

/// Three nats-servers with composed settings and the accounts of a mesh, but no streams.
pub struct MeshCluster {
    servers: Cluster,
    pub layout: Layout,
}

impl MeshCluster {
    /// Starts the members and waits for a metadata leader. `edit` changes each member's settings.
    pub async fn launch_with(
        layout: Layout,
        edit: impl Fn(&ServerPaths, String) -> String + Send + Sync + 'static,
    ) -> FixtureResult<Self> {
        let config = ClusterFiles::compose()?.into_config(edit).with(layout.to_config()?);
        Ok(Self { servers: Cluster::launch(config).await?, layout })
    }

    pub fn servers(&self) -> &Cluster {
        &self.servers
    }

    /// Returns a credential for `user` that lists all members.
    pub fn credential(&self, user: &str) -> FixtureResult<Credential> {
        let members = self.servers.members();
        let credential = self.layout.user(user).ok_or("no such user")?.credential(&members[0])?;
        let addresses = members.iter().map(|member| member.address().to_string().parse());
        Ok(credential.with_servers(addresses.collect::<Result<_, _>>()?))
    }
}
