//! A complete gateway, assembled from a configuration file. Requires the `service` feature.
//!
//! [`GatewayService`] runs the edge gateway, leases, sessions and the [admin API](admin), and
//! optionally a router, authentication (MXSEC/1) and discovery (MXDISC/1). The caller connects to the
//! brokers and opens the stores that the [`GatewayConfig`] names, so this crate depends on no
//! transport. `mesh federation serve` is such a caller.

pub mod admin;
mod config;
#[cfg(test)]
mod tests;

use std::error::Error;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, fs};

use mesh_core::identity::Principal;
use mesh_core::json::RawJson;
use mesh_core::mx::Profile;
use mesh_core::port::{Clock, Connection};
use mesh_core::text::error_chain;
use serde::Serialize;

#[doc(no_inline)]
pub use crate::Stores;
use crate::discovery::{
    Discovery, DiscoveryOptions, Document, HttpsDirect, HttpsServer, PublishedDocument, Roots,
    RoutesOptions, ServerOptions, TlsFiles, routes,
};
use crate::edge::{
    AsyncGuard, EdgeConfig, EdgeGateway, EdgeRules, GatewayError, GatewayOptions, Side,
};
use crate::lease::{FederationError, FederationFacade, FederationOptions};
use crate::router::{RouterBridge, RouterOptions, Routes};
use crate::security::{
    AuthRequirement, DiscoveredKeys, KeySource, Keys, MxSec, Signer, StaticKeys,
};
use crate::session::{SessionLimits, SessionOptions, SessionsFacade};
use crate::{
    AdminApi, ComponentHost, HostOptions, OsRandom, PendingRequests, RealmClient, RealmOptions,
    RequestLimits, ResolvedClient, Sign,
};
use admin::{AdminServer, MAX_CALL_TIMEOUT, REQUEST_TIMEOUT};
use config::{AlgorithmName, ConfigFile, Mailbox, RequiredRealms, Serve};
pub use config::{Bus, ConfigError, EndpointConfig, GatewayConfig, NatsBuckets, State};

/// The number of envelopes posted over HTTPS that may wait for the gateway.
const INGRESS_CAPACITY: NonZeroUsize = NonZeroUsize::MIN.saturating_add(1_023);
const MAX_KEY_FILE_BYTES: u64 = 1 << 20;

const PERMISSIONS_HINT: &str = "check that `local` and `backbone` are not swapped, that `realm` \
    matches them, and that all users have the permissions listed in docs/protocol.md §4";
const ALSO_LISTEN_HINT: &str = "check that the broker in `also_listen` is running, and that its user has the same permissions as on `backbone`";
const JWKS_HINT: &str = "`mesh federation keygen` prints a JWKS";

/// An error from starting or reloading a [`GatewayService`].
#[derive(Debug, thiserror::Error)]
#[error("{context}: {}", error_chain(&**.cause))]
#[non_exhaustive]
pub struct ServiceError {
    /// The component, file or address that failed.
    pub context: String,
    /// The cause.
    pub cause: Box<dyn Error + Send + Sync>,
    /// Advice on how to fix the error.
    pub hint: &'static str,
}

/// Returns a `map_err` closure that wraps an error in a [`ServiceError`].
fn with_context<E: Into<Box<dyn Error + Send + Sync>>>(
    context: impl fmt::Display,
    hint: &'static str,
) -> impl FnOnce(E) -> ServiceError {
    let context = mesh_core::credential::redact_url(&context.to_string());
    move |error| ServiceError { context, cause: error.into(), hint }
}

fn facade_failure(facade: &str, error: FederationError) -> ServiceError {
    let hint = match error {
        FederationError::Host(_) | FederationError::Source(_) => PERMISSIONS_HINT,
        FederationError::Store(_) => "check the `state` setting",
        FederationError::ForeignStore { .. } => {
            "name a file or buckets for this realm alone in the `state` setting"
        }
    };
    with_context(facade, hint)(error)
}

/// The result of [`GatewayService::reload`].
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct ReloadReport {
    /// Changed keys that take effect only after a restart.
    pub restart: Vec<&'static str>,
    /// The number of leases that the new policy ended.
    pub leases_ended: usize,
}

/// The result of [`GatewayService::close`].
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct ShutdownReport {
    /// Requests that completed during shutdown.
    pub finished: u64,
    /// Requests whose component did not reply before the timeout.
    pub timed_out: u64,
    /// Messages that were dropped without a reply.
    pub abandoned: u64,
    /// Leased events that were not sent.
    pub events_dropped: usize,
    /// Messages that the router did not forward, if there is a router.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub router_lost: Option<u64>,
}

/// A running gateway. See the [module documentation](self).
pub struct GatewayService {
    /// The configuration at startup.
    config: ConfigFile,
    gateway: Arc<EdgeGateway>,
    facade: FederationFacade,
    admin: AdminServer,
    router: Option<RouterBridge>,
    https: Option<HttpsServer>,
    /// Keeps its cached keys across reloads.
    security: Option<Arc<dyn AsyncGuard>>,
    sessions: SessionsFacade,
    admin_api: AdminApi,
}

impl GatewayService {
    /// Reads the key and certificate files that [`start`](Self::start) needs, and returns the errors.
    /// The network is not used, and the files of the brokers are not checked.
    #[must_use]
    pub fn check(config: &GatewayConfig, clock: &Arc<dyn Clock>) -> Vec<ServiceError> {
        let mut results = vec![discovery(config, clock).map(drop), signer(config).map(drop)];
        if config.file.security.is_some() {
            let peers = config.file.peers.values().filter_map(|peer| peer.jwks.as_ref());
            results.extend(peers.map(|path| read_jwks(&config.resolve(path)).map(drop)));
        }
        if let Some(serve) = config.file.serve() {
            let hint = "the certificate and key must be matching PEM files";
            let loaded = tls_files(config, serve).load();
            results.push(loaded.map(drop).map_err(with_context("discovery.serve", hint)));
            results.push(document(config, serve).map(drop));
        }
        results.into_iter().filter_map(Result::err).collect()
    }

    /// Starts a gateway and returns when it is subscribed. Without `stores`, state is in memory.
    /// `also_listen` is the connection for [`GatewayConfig::also_listen`].
    ///
    /// # Errors
    /// Returns an error if a key file or store cannot be read, a broker denies a subscription, or
    /// the HTTPS address cannot be bound.
    pub async fn start(
        config: &GatewayConfig,
        backbone: Connection,
        also_listen: Option<Connection>,
        local: Connection,
        stores: Option<Stores>,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, ServiceError> {
        let file = &config.file;
        let stores = stores.as_ref();
        let discovery = discovery(config, &clock)?;
        let signer = signer(config)?;
        let security = security_guard(config, discovery.as_ref())?;
        let mut edge = edge_config(file, file.rules(security.as_ref()));
        if let Some(stores) = stores {
            edge.share_replay(stores, Arc::clone(&clock), &OsRandom::new());
        }
        let startup = Startup { config, backbone, also_listen, local, stores, signer };

        // Leases and sessions start before the gateway admits requests for them.
        let host = startup.host(HostOptions::default());
        let facade = startup.start_leases(&host, &edge).await?;
        let sessions = startup.start_sessions(&host, &edge).await?;

        // The gateway passes the replies of other realms to the client through this table.
        let pending = PendingRequests::new(RequestLimits::default());
        let gateway = startup.start_gateway(edge, pending.clone()).await?;
        let remainder = async {
            let routes = file.routes(&mut Vec::new());
            let outbound = startup.outbound(discovery, routes.as_ref());
            let client = startup.start_client(outbound, pending).await?;
            let https = serve_https(config, &gateway, clock).await?;
            let router = match routes {
                Some(routes) => Some(startup.start_router(routes).await?),
                None => None,
            };

            // An admin call lasts as long as the remote call that it makes.
            let timeout = MAX_CALL_TIMEOUT + REQUEST_TIMEOUT;
            let host = startup.host(HostOptions { timeout, ..HostOptions::default() });
            let admin_api = AdminApi::start(&host, &facade, sessions.directory())
                .await
                .map_err(with_context("admin API", PERMISSIONS_HINT))?;
            let admin = AdminServer::start(&host, &gateway, &facade, &client)
                .await
                .map_err(with_context("admin API", PERMISSIONS_HINT))?;
            Ok((https, router, admin_api, admin))
        };
        let (https, router, admin_api, admin) = match remainder.await {
            Ok(started) => started,
            Err(error) => {
                // The gateway has already taken messages that no other replica will receive.
                gateway.close(config.close_timeout()).await;
                return Err(error);
            }
        };
        Ok(Self {
            config: file.clone(),
            gateway,
            facade,
            admin,
            router,
            https,
            security,
            sessions,
            admin_api,
        })
    }

    /// Applies the policy, rate limits and shadow modes of `config`, and ends the leases that the
    /// new policy denies.
    ///
    /// # Errors
    /// Returns an error if the gateway rejects the rules. The previous rules then stay in effect.
    pub async fn reload(&self, config: &GatewayConfig) -> Result<ReloadReport, ServiceError> {
        let rules = config.file.rules(self.security.as_ref());
        self.gateway
            .reload(rules)
            .map_err(with_context("rules", "check `rate`, `policy` and `shadow`"))?;
        let leases_ended = self.facade.reapply_policy().await;
        Ok(ReloadReport { restart: self.config.restart_required(&config.file), leases_ended })
    }

    /// Returns the topics that the gateway subscribes to.
    #[must_use]
    pub fn topics(&self) -> Vec<String> {
        let mut subscriptions = self.gateway.status().subscriptions;
        // Both backbones have the same mailboxes.
        subscriptions.retain(|status| status.side != Side::AlsoListen);
        subscriptions.iter().map(|status| status.filter.to_string()).collect()
    }

    /// Returns whether the gateway [is healthy](crate::edge::EdgeStatus::is_healthy).
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.gateway.status().is_healthy()
    }

    /// Returns the address of the HTTPS server, if there is one.
    #[must_use]
    pub fn https_addr(&self) -> Option<SocketAddr> {
        self.https.as_ref().map(HttpsServer::local_addr)
    }

    /// Returns whether the gateway also runs a router.
    #[must_use]
    pub fn has_router(&self) -> bool {
        self.router.is_some()
    }

    /// Returns the number of active leases, including those restored from the store.
    #[must_use]
    pub fn lease_count(&self) -> usize {
        self.facade.status().leases
    }

    /// Stops accepting messages and gives each component up to `timeout` to finish in-flight work.
    pub async fn close(self, timeout: Duration) -> ShutdownReport {
        if let Some(https) = self.https {
            https.close().await;
        }
        // Outgoing calls and watches end first, while the gateway still receives their replies.
        self.admin.close(timeout).await;
        self.admin_api.close(timeout).await;
        let leases = self.facade.close(timeout).await;
        let router_lost = match self.router {
            Some(router) => Some(router.close(timeout).await.lost),
            None => None,
        };
        let edge = self.gateway.close(timeout).await;
        self.sessions.close(timeout).await;
        ShutdownReport {
            finished: edge.finished,
            timed_out: edge.timed_out,
            abandoned: edge.abandoned,
            events_dropped: leases.discarded,
            router_lost,
        }
    }
}

impl fmt::Debug for GatewayService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GatewayService").field("realm", &self.config.realm).finish_non_exhaustive()
    }
}

/// What the steps of [`GatewayService::start`] have in common.
struct Startup<'a> {
    config: &'a GatewayConfig,
    backbone: Connection,
    also_listen: Option<Connection>,
    local: Connection,
    stores: Option<&'a Stores>,
    signer: Option<Arc<dyn Sign>>,
}

impl Startup<'_> {
    fn host(&self, options: HostOptions) -> ComponentHost {
        ComponentHost::new(self.config.realm().clone(), self.local.clone(), options)
    }

    async fn start_leases(
        &self,
        host: &ComponentHost,
        edge: &EdgeConfig,
    ) -> Result<FederationFacade, ServiceError> {
        let mut options = lease_options(&self.config.file, &self.backbone);
        options.store = self.stores.map(|stores| Arc::clone(&stores.leases));
        options.signer.clone_from(&self.signer);
        options.policy = Some(edge.facade_policy(Arc::clone(self.local.clock())));
        options.listed = edge.listed_realms();
        FederationFacade::start(host, self.backbone.clone(), options)
            .await
            .map_err(|error| facade_failure("leases", error))
    }

    async fn start_sessions(
        &self,
        host: &ComponentHost,
        edge: &EdgeConfig,
    ) -> Result<SessionsFacade, ServiceError> {
        let options = SessionOptions {
            limits: session_limits(&self.config.file),
            store: self.stores.map(|stores| Arc::clone(&stores.sessions)),
            policy: Some(edge.facade_policy(Arc::clone(self.local.clock()))),
            signer: self.signer.clone(),
            listed: edge.listed_realms(),
            ..SessionOptions::default()
        };
        SessionsFacade::start(host, self.backbone.clone(), options)
            .await
            .map_err(|error| facade_failure("sessions", error))
    }

    async fn start_gateway(
        &self,
        edge: EdgeConfig,
        pending: PendingRequests,
    ) -> Result<Arc<EdgeGateway>, ServiceError> {
        let options = GatewayOptions {
            also_listen: self.also_listen.clone(),
            pending_requests: Some(pending),
            signer: self.signer.clone(),
            legacy_raw_mailbox: self.config.file.mailboxes.get_ref().contains(&Mailbox::LegacyRaw),
            ..GatewayOptions::default()
        };
        let gateway =
            EdgeGateway::start(edge, self.backbone.clone(), self.local.clone(), options)
                .await
                .map_err(|error| {
                    let is_second = matches!(error, GatewayError::AlsoListen(_));
                    with_context(
                        "gateway",
                        if is_second { ALSO_LISTEN_HINT } else { PERMISSIONS_HINT },
                    )(error)
                })?;
        Ok(Arc::new(gateway))
    }

    fn outbound(
        &self,
        discovery: Option<Arc<Discovery>>,
        routes: Option<&Routes>,
    ) -> ResolvedClient {
        let mut outbound = ResolvedClient::new(self.backbone.clone());
        if let Some(signer) = &self.signer {
            outbound = outbound.with_signer(Arc::clone(signer));
        }
        if let Some(routes) = routes {
            outbound = outbound.with_router(routes.realm().clone());
        }
        let sends_directly = self.config.file.discovery.as_ref().is_some_and(|table| table.direct);
        if sends_directly && let Some(discovery) = discovery {
            outbound = outbound.with_direct(Arc::new(HttpsDirect::new(discovery)));
        }
        outbound
    }

    async fn start_client(
        &self,
        outbound: ResolvedClient,
        pending: PendingRequests,
    ) -> Result<RealmClient, ServiceError> {
        let file = &self.config.file;
        let options = RealmOptions {
            profile: file.profile.into(),
            // A watch outlasts any outage, and expires when its admin client stops renewing it.
            resubscribe_timeout: Duration::MAX,
            // Watches report an outage of either backbone as a gap.
            gateway: GatewayOptions { also_listen: self.also_listen.clone(), ..Default::default() },
            ..RealmOptions::default()
        };
        let realm = self.config.realm().clone();
        let client = RealmClient::new(realm, outbound, self.local.clone(), pending, options)
            .await
            .map_err(with_context("client", PERMISSIONS_HINT))?;
        for (realm, peer) in &file.peers {
            if let Some(profile) = peer.profile {
                client.set_profile(realm.clone(), profile.into());
            }
        }
        Ok(client)
    }

    async fn start_router(&self, routes: Routes) -> Result<RouterBridge, ServiceError> {
        let hint = "the backbone user must be allowed to subscribe to mx/route/1/<realm>/00; \
            set the realm's `parent` or `children` in the mesh file";
        let options = RouterOptions { also_listen: self.also_listen.clone(), ..Default::default() };
        RouterBridge::start(self.backbone.clone(), routes, options)
            .await
            .map_err(with_context("router", hint))
    }
}

fn override_limit(limit: &mut usize, configured: Option<NonZeroUsize>) {
    *limit = configured.map_or(*limit, NonZeroUsize::get);
}

fn edge_config(file: &ConfigFile, rules: EdgeRules) -> EdgeConfig {
    let mut edge = EdgeConfig::new(file.realm.clone());
    edge.rules = rules;
    override_limit(&mut edge.limits.pending, file.limits.pending);
    override_limit(&mut edge.limits.pending_per_realm, file.limits.pending_per_realm);
    override_limit(&mut edge.limits.max_bytes, file.limits.max_bytes);
    override_limit(&mut edge.limits.max_id_bytes, file.limits.max_id_bytes);
    edge.internal_timeout = file.limits.internal_timeout.unwrap_or(edge.internal_timeout);
    edge.include_inbound_envelope = file.limits.include_inbound_envelope;
    edge
}

fn lease_options(file: &ConfigFile, backbone: &Connection) -> FederationOptions {
    let mut options = FederationOptions::default();
    let limits = &mut options.limits;
    limits.lifetime = file.leases.lifetime.unwrap_or(limits.lifetime);
    limits.max_lifetime = file.leases.max_lifetime.unwrap_or(limits.max_lifetime);
    override_limit(&mut limits.per_realm, file.leases.per_realm);
    override_limit(&mut limits.total, file.leases.total);
    options.failover.gateway = file.gateway.clone().or_else(|| match backbone.principal() {
        // An endpoint's principal is random, so a restarted gateway would wait for its own lock.
        _ if matches!((&file.backbone, &file.state), (Bus::Endpoint(_), State::File(_))) => {
            Some("gateway".to_owned())
        }
        Principal::Gateway { name } => Some(name.as_str().to_owned()),
        _ => None,
    });
    options
}

fn session_limits(file: &ConfigFile) -> SessionLimits {
    let mut limits = SessionLimits::default();
    limits.lifetime = file.sessions.lifetime.unwrap_or(limits.lifetime);
    override_limit(&mut limits.per_principal, file.sessions.per_principal);
    override_limit(&mut limits.per_realm, file.sessions.per_realm);
    override_limit(&mut limits.total, file.sessions.total);
    limits
}

/// Returns the guard that authenticates other realms, if one is configured.
fn security_guard(
    config: &GatewayConfig,
    discovery: Option<&Arc<Discovery>>,
) -> Result<Option<Arc<dyn AsyncGuard>>, ServiceError> {
    let Some(security) = &config.file.security else { return Ok(None) };
    let mut static_keys = StaticKeys::new();
    for (realm, peer) in &config.file.peers {
        let Some(path) = peer.jwks.as_ref().map(|path| config.resolve(path)) else { continue };
        static_keys = static_keys.with(realm.clone(), read_jwks(&path)?);
    }
    let keys: Arc<dyn KeySource> = match discovery {
        Some(discovery) => Arc::new((static_keys, DiscoveredKeys::new(Arc::clone(discovery)))),
        None => Arc::new(static_keys),
    };
    let required = match security.required() {
        RequiredRealms::All => AuthRequirement::All,
        RequiredRealms::None => AuthRequirement::Off,
        RequiredRealms::Listed(realms) => AuthRequirement::Realms(realms.iter().cloned().collect()),
    };
    let guard = MxSec::new(config.realm().clone(), keys).with_required(required);
    let mut guard = security.matrix3.iter().cloned().fold(guard, MxSec::allow_matrix3);
    for (realm, peer) in &config.file.peers {
        if let Some(issuers) = &peer.issuers {
            guard = guard.with_issuers(realm.clone(), issuers.get_ref());
        }
    }
    Ok(Some(Arc::new(guard)))
}

fn signer(config: &GatewayConfig) -> Result<Option<Arc<dyn Sign>>, ServiceError> {
    let Some(security) = &config.file.security else { return Ok(None) };
    let (Some(key), Some(kid)) = (&security.key, &security.kid) else { return Ok(None) };
    let path = config.resolve(key.get_ref());
    let realm = config.realm().clone();
    let pem = read_key_file(&path)?;
    let signer = match security.algorithm {
        AlgorithmName::EdDsa => Signer::eddsa_pem(realm, kid, &pem),
        AlgorithmName::Es256 => Signer::es256_pem(realm, kid, &pem),
    };
    let hint = "use a key from `mesh federation keygen` that matches `security.algorithm`";
    Ok(Some(Arc::new(signer.map_err(with_context(path.display(), hint))?)))
}

fn discovery(
    config: &GatewayConfig,
    clock: &Arc<dyn Clock>,
) -> Result<Option<Arc<Discovery>>, ServiceError> {
    let file = &config.file;
    if !file.fetches_discovery() {
        return Ok(None);
    }
    let mut options = DiscoveryOptions::default();
    options.egress = file.egress(&mut Vec::new());
    options.listed = file.peers.keys().cloned().collect();
    if let Some(roots) = file.discovery.as_ref().and_then(|discovery| discovery.roots.as_ref()) {
        options.roots = Roots::pem(read_key_file(&config.resolve(roots))?);
    }
    for (realm, peer) in &file.peers {
        if let Some(document) = &peer.document {
            options = options.with_url(realm.clone(), document.get_ref().as_str());
        }
    }
    let hint = "`discovery.roots` must name a PEM file of root certificates";
    let discovery =
        Discovery::new(options, Arc::clone(clock)).map_err(with_context("discovery", hint))?;
    Ok(Some(Arc::new(discovery)))
}

/// Serves the realm's discovery document and its envelope endpoint, if configured.
async fn serve_https(
    config: &GatewayConfig,
    gateway: &EdgeGateway,
    clock: Arc<dyn Clock>,
) -> Result<Option<HttpsServer>, ServiceError> {
    let Some(serve) = config.file.serve() else { return Ok(None) };
    let ingress = serve.endpoint.as_ref().map(|_| gateway.ingress(INGRESS_CAPACITY));
    let router = routes(document(config, serve)?, ingress, &RoutesOptions::default());
    let tls = tls_files(config, serve);
    let server =
        HttpsServer::bind(serve.listen, tls, router, ServerOptions::default(), clock).await;
    let hint = "check that the address is free and that the certificate and key are PEM files";
    server.map(Some).map_err(with_context(serve.listen, hint))
}

fn document(config: &GatewayConfig, serve: &Serve) -> Result<PublishedDocument, ServiceError> {
    let mut document =
        Document::new(config.realm().clone()).with_profiles(&[Profile::MxEnv1, Profile::Matrix3]);
    if let Some(endpoint) = &serve.endpoint {
        document = document.with_endpoint(endpoint.get_ref().as_str());
    }
    if let Some(path) = serve.jwks.as_ref().map(|path| config.resolve(path)) {
        let text = read_key_file(&path)?;
        let jwks = RawJson::new(text.trim()).map_err(with_context(path.display(), JWKS_HINT))?;
        document = document.with_jwks(&jwks);
    }
    Ok(PublishedDocument::new(&document))
}

fn tls_files(config: &GatewayConfig, serve: &Serve) -> TlsFiles {
    TlsFiles { certificate: config.resolve(&serve.certificate), key: config.resolve(&serve.key) }
}

fn read_jwks(path: &Path) -> Result<Keys, ServiceError> {
    Keys::from_jwks(&read_key_file(path)?).map_err(with_context(path.display(), JWKS_HINT))
}

/// Reads a PEM or JWKS file. Rejects pipes and devices, which could block forever.
fn read_key_file(path: &Path) -> Result<String, ServiceError> {
    let text = fs::metadata(path).and_then(|metadata| {
        if metadata.is_file() && metadata.len() <= MAX_KEY_FILE_BYTES {
            Ok(mesh_core::text::decode(&fs::read(path)?)?.to_owned())
        } else {
            Err(std::io::Error::other("not a regular file of at most 1 MiB"))
        }
    });
    text.map_err(with_context(path.display(), "paths are relative to the configuration file"))
}
