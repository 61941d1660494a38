//! The running server, with helpers to connect through the NATS adapter or a raw client.

use std::error::Error;
use std::time::Duration;

use crate::harness::nats::forward_dead_letters;
use crate::servers::Certificate;
use crate::servers::nats::{Layout, NatsConfig, NatsServer, RawNats, User};
use mesh_core::credential::{BrokerUrl, Credential, Fingerprint};
use mesh_core::port::{Connection, DriftMode};
use mesh_core::topology::Topology;
use mesh_transport_nats::{Endpoint, NatsOptions, connect};
use tokio::task::JoinSet;

use super::mesh::{compose, layout};
use super::{Isolation, Setup};

pub type FixtureResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The time limit for one operation. It allows for a loaded machine.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// A server with the users, streams and consumers of the test mesh that `mesh.rs` defines.
pub struct MeshFixture {
    pub server: NatsServer,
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
        let server = NatsServer::launch(base.clone().with(layout.to_config()?)).await?;
        let controller = connect_as(&server, find_user(&layout, "controller")).await?;
        let topology = change(compose(&setup, &[])?.topology().clone());
        controller.administration()?.assert(&topology, DriftMode::Report).await?;
        Ok(Self { server, layout, setup, controller, base, topology })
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
        connect_as(&self.server, self.user(name)).await
    }

    /// Returns a raw client that is logged in as a user.
    pub async fn raw(&self, name: &str) -> FixtureResult<RawNats> {
        self.raw_as(self.user(name)).await
    }

    /// Like [`raw`](Self::raw), for a user that may have been removed from the layout.
    pub async fn raw_as(&self, user: &User) -> FixtureResult<RawNats> {
        let mut raw = RawNats::connect(&self.server).await?;
        raw.login(user.name(), user.password().expose()).await?;
        Ok(raw)
    }

    /// Applies `layout` to the running server.
    pub async fn reload(&mut self, layout: Layout) -> FixtureResult<()> {
        self.server.reload(self.base.clone().with(layout.to_config()?)).await?;
        self.layout = layout;
        Ok(())
    }

    /// Turns failure records and advisories into dead letters until the returned set is dropped.
    pub fn forward_dead_letters(&self) -> FixtureResult<JoinSet<()>> {
        Ok(forward_dead_letters(self.controller.clone(), self.topology.clone())?)
    }
}

#[expect(clippy::panic, reason = "a misspelt user name must fail the test")]
fn find_user<'a>(layout: &'a Layout, name: &str) -> &'a User {
    let found = layout.user(name).or_else(|| match name {
        "controller-edge" => layout.user("controller"),
        _ => None,
    });
    found.unwrap_or_else(|| panic!("no user {name}"))
}

fn base_config(setup: &Setup) -> FixtureResult<NatsConfig> {
    let config = NatsConfig::new()
        .tls(Certificate::local()?)
        .jetstream()
        .with(format!("max_connections: {}", setup.connections * 4))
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
    let url: BrokerUrl = server.url_for(user.name(), user.password().expose()).parse()?;
    let pin: Fingerprint = server.fingerprint().ok_or("no TLS")?.parse()?;
    let credential = Credential::new(user.principal.clone(), url, pin.into())?;
    Ok(connect(Endpoint::from_credential(&credential)?, NatsOptions::default()).await?)
}
