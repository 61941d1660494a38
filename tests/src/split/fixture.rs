//! The running server, with helpers to connect through the NATS adapter or a raw client.

use std::error::Error;
use std::time::Duration;

use crate::harness::nats::forward_dead_letters;
use crate::servers::Certificate;
use crate::servers::nats::{Cluster, ClusterFiles, Layout, NatsConfig, NatsServer, RawNats, User};
use mesh_core::port::Connection;
use mesh_core::topology::Topology;
use mesh_transport_nats::{Endpoint, NatsOptions, connect};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::cluster::{PROBE, exchange, move_leaders};
use super::mesh::{compose, layout};
use super::{Isolation, Setup, TAP};

pub type FixtureResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The time limit for one operation. It allows for a loaded machine.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// The users whose raw clients connect to the victims' member, as all adapter connections do.
const VICTIMS: [&str; 7] =
    ["svc.n1", "db.n1", "host.n2", "builder.n2", "person.bob", "controller-edge", TAP];

/// A server with the users, streams and consumers of the test mesh that `mesh.rs` defines.
pub struct MeshFixture {
    /// The single server, or the attacker's member.
    pub server: NatsServer,
    /// The other members, starting with the victims'.
    peers: Vec<NatsServer>,
    /// The number of calls to `sync_routes`, and its client for each account and member.
    probes: Mutex<(usize, Vec<RawNats>)>,
    pub layout: Layout,
    pub setup: Setup,
    /// The controller's connection in the account that holds the streams.
    pub controller: Connection,
    /// The server configuration without the accounts.
    base: NatsConfig,
    topology: Topology,
}

impl MeshFixture {
    pub async fn split() -> FixtureResult<Self> {
        Self::start(Setup::split()).await
    }

    pub async fn start(setup: Setup) -> FixtureResult<Self> {
        Self::start_with(setup, |topology| topology).await
    }

    /// Like [`start`](Self::start), but lets `change` modify the streams and consumers.
    pub async fn start_with(
        setup: Setup,
        change: impl Fn(Topology) -> Topology,
    ) -> FixtureResult<Self> {
        let layout = layout(&setup)?;
        let base = base_config(&setup)?;
        let mut peers = launch(&setup, base.clone().with(layout.to_config()?)).await?;
        let topology = change(compose(&setup, &[])?.topology().clone());
        let topology = topology.with_replicas(peers.len().try_into()?);
        let server = peers.remove(0);
        let controller = find_user(&layout, "controller");
        let controller = connect_as(peers.first().unwrap_or(&server), controller).await?;
        controller.administration()?.assert(&topology).await?;
        let probes = Mutex::default();
        let fixture = Self { server, peers, probes, layout, setup, controller, base, topology };
        if !fixture.peers.is_empty() {
            timeout(STEP_TIMEOUT, fixture.prepare_cluster()).await??;
        }
        Ok(fixture)
    }

    /// Connects the clients of [`sync_routes`](Self::sync_routes). Call it after a member restarts.
    pub async fn connect_probes(&self) -> FixtureResult<()> {
        let probes = &mut self.probes.lock().await.1;
        probes.clear();
        for user in ["controller", "controller-edge"] {
            for server in self.servers() {
                let mut probe = self.user(user).log_in(server).await?;
                probe.subscribe(PROBE, None).await?;
                probes.push(probe);
            }
        }
        Ok(())
    }

    async fn prepare_cluster(&self) -> FixtureResult<()> {
        self.connect_probes().await?;
        let probes = &mut self.probes.lock().await.1;
        let leader = self.servers().min_by_key(|server| server.name()).ok_or("no members")?;
        move_leaders(leader, &mut probes[0]).await?;
        // This returns when every new leader answers requests.
        self.controller.administration()?.assert(&self.topology).await?;
        Ok(())
    }

    /// Returns the single server, or all members.
    pub fn servers(&self) -> impl Iterator<Item = &NatsServer> {
        [&self.server].into_iter().chain(&self.peers)
    }

    /// Waits until flushed subscriptions and messages have reached every member. Connecting as a
    /// user does this too.
    pub async fn sync_routes(&self) -> FixtureResult<()> {
        let (round, probes) = &mut *self.probes.lock().await;
        *round += 1;
        for account in probes.chunks_mut(3) {
            timeout(STEP_TIMEOUT, exchange(account, *round)).await??;
        }
        Ok(())
    }

    /// Returns a user by name. In the one-account layout, `controller-edge` is an alias of
    /// `controller`.
    pub fn user(&self, name: &str) -> &User {
        find_user(&self.layout, name)
    }

    pub fn is_split(&self) -> bool {
        self.setup.isolation == Isolation::Split
    }

    /// Connects as a user through the adapter, with TLS and a pinned certificate.
    pub async fn connect(&self, name: &str) -> FixtureResult<Connection> {
        self.sync_routes().await?;
        connect_as(self.peers.first().unwrap_or(&self.server), self.user(name)).await
    }

    /// Returns a raw client that is logged in as a user.
    pub async fn raw(&self, name: &str) -> FixtureResult<RawNats> {
        self.raw_as(self.user(name)).await
    }

    /// Like [`raw`](Self::raw), for a user that may have been removed from the layout.
    pub async fn raw_as(&self, user: &User) -> FixtureResult<RawNats> {
        self.sync_routes().await?;
        let peer = self.peers.first().filter(|_| VICTIMS.contains(&user.name()));
        Ok(user.log_in(peer.unwrap_or(&self.server)).await?)
    }

    /// Applies `layout` to the running servers.
    pub async fn reload(&mut self, layout: Layout) -> FixtureResult<()> {
        for server in self.servers() {
            server.reload(self.base.clone().with(layout.to_config()?)).await?;
        }
        self.layout = layout;
        Ok(())
    }

    /// Turns failure records and advisories into dead letters until the returned set is dropped.
    pub fn forward_dead_letters(&self) -> FixtureResult<JoinSet<()>> {
        Ok(forward_dead_letters(self.controller.clone(), self.topology.clone())?)
    }
}

fn find_user<'a>(layout: &'a Layout, name: &str) -> &'a User {
    let found = layout.user(name).or_else(|| match name {
        "controller-edge" => layout.user("controller"),
        _ => None,
    });
    found.unwrap_or_else(|| panic!("no user {name}"))
}

fn base_config(setup: &Setup) -> FixtureResult<NatsConfig> {
    let strict = format!("strict: {}", setup.strict);
    let edit = move |_: &_, file: String| file.replace("strict: true", &strict);
    let config = match setup.member {
        // Raw clients answer pings only while they read. With the composed ping interval, the
        // server would close an idle probe within seconds.
        Some(_) => ClusterFiles::compose()?.into_config(edit).with("ping_max: 1000"),
        None => NatsConfig::new().tls(Certificate::local()?).jetstream(),
    };
    let config = config
        .with(format!("max_connections: {}", setup.connections * 4))
        .with(format!("max_sub_tokens: {}", mesh_policy::compose::MAX_SUB_TOKENS))
        .with(format!("max_subscriptions: {}", setup.subscriptions * 4));
    // Older servers reject a configuration that contains this flag.
    let config = if setup.ack_subject_v2 {
        config.with("feature_flags { js_ack_fc_v2: true }")
    } else {
        config
    };
    Ok(if setup.strict { config } else { config.lenient() })
}

/// Connects with a credential, as mesh programs do.
async fn connect_as(server: &NatsServer, user: &User) -> FixtureResult<Connection> {
    let endpoint = Endpoint::from_credential(&user.credential(server)?)?;
    Ok(connect(endpoint, NatsOptions::default()).await?)
}

/// Starts the servers and returns them, beginning with the attacker's.
async fn launch(setup: &Setup, config: NatsConfig) -> FixtureResult<Vec<NatsServer>> {
    let Some(member) = setup.member else { return Ok(vec![NatsServer::launch(config).await?]) };
    let mut members = Cluster::launch(config).await?.members;
    members.rotate_left(member);
    Ok(members)
}
