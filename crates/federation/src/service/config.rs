//! The gateway configuration file: its model, its validation and the guard rules that it defines.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::num::{NonZeroU32, NonZeroUsize};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::credential::redact_url;
use mesh_core::guard::{self, GuardConfig, HashSecret, Mode, RateLimits, Stage};
use mesh_core::mx::Profile;
use mesh_core::name::RealmName;
use mesh_core::time::parse_duration;
use mesh_manifest::from_toml;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use thiserror::Error;
use toml::Spanned;

use crate::discovery::Egress;
use crate::edge::{AsyncGuard, DefaultAccess, EdgeRules, PathPolicy};
use crate::router::Routes;

mod bus;
#[cfg(test)]
mod tests;

pub use bus::{Bus, EndpointConfig, NatsBuckets, State};

const DEFAULT_CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest duration that the file may specify, so that computing a deadline cannot overflow.
const MAX_DURATION: Duration = Duration::from_secs(366 * 24 * 3600);

/// A validated gateway configuration. `docs/schema/gateway.schema.json` documents every key.
///
/// Only a broker URL can contain a secret. Neither `Debug` nor an error prints it.
#[derive(Debug, Clone)]
pub struct GatewayConfig {
    pub(super) file: ConfigFile,
    directory: PathBuf,
}

/// An error in a gateway configuration file.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct ConfigError {
    /// A stable identifier, such as `bad-route`.
    pub code: &'static str,
    /// The byte range of the error in the file.
    pub span: Range<usize>,
    /// The cause.
    pub message: String,
    /// How to fix the error.
    pub hint: &'static str,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ConfigFile {
    pub(super) realm: RealmName,
    /// The name of this gateway among the gateways of its realm.
    pub(super) gateway: Option<String>,
    #[serde(default = "default_mailboxes")]
    pub(super) mailboxes: Spanned<BTreeSet<Mailbox>>,
    pub(super) backbone: Bus,
    also_listen: Option<Bus>,
    local: Bus,
    #[serde(default)]
    pub(super) state: State,
    /// The profile for peers that have none of their own.
    #[serde(default)]
    pub(super) profile: ProfileName,
    #[serde(default)]
    pub(super) limits: Limits,
    #[serde(default)]
    rate: Rate,
    #[serde(default)]
    policy: Policy,
    /// Guards that count violations but reject nothing.
    #[serde(default)]
    shadow: Vec<StageName>,
    #[serde(default)]
    pub(super) leases: Leases,
    #[serde(default)]
    pub(super) sessions: Sessions,
    router: Option<Router>,
    pub(super) security: Option<Security>,
    pub(super) discovery: Option<Discovery>,
    #[serde(default)]
    pub(super) peers: BTreeMap<RealmName, Peer>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Mailbox {
    Legacy,
    Mx,
    LegacyRaw,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum ProfileName {
    Matrix3,
    #[default]
    MxEnv1,
}

/// The guard stages that support shadow mode.
#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum StageName {
    Expiry,
    Security,
    Replay,
    Rate,
    Policy,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Limits {
    pub(super) pending: Option<NonZeroUsize>,
    pub(super) pending_per_realm: Option<NonZeroUsize>,
    pub(super) max_bytes: Option<NonZeroUsize>,
    pub(super) max_id_bytes: Option<NonZeroUsize>,
    /// The time that a component has to reply.
    #[serde(deserialize_with = "duration")]
    pub(super) internal_timeout: Option<Duration>,
    /// The time that in-flight requests have to finish at shutdown.
    #[serde(deserialize_with = "duration")]
    close_timeout: Option<Duration>,
    pub(super) include_inbound_envelope: bool,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Rate {
    per_realm: Option<Quota>,
    total: Option<Quota>,
    max_realms: Option<NonZeroUsize>,
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
struct Quota {
    burst: NonZeroU32,
    per_second: NonZeroU32,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Policy {
    /// How long a message is accepted after it has expired.
    #[serde(deserialize_with = "duration")]
    leeway: Option<Duration>,
    /// How far a timestamp may be in the future.
    #[serde(deserialize_with = "duration")]
    max_skew: Option<Duration>,
    /// Path prefixes that no other realm may reach.
    deny: Vec<Spanned<String>>,
    /// Whether realms without an `allow` list are allowed or denied. A valid file has it.
    default_access: Option<DefaultAccess>,
    /// Whether `default_access = "allow"` includes the session commands.
    open_sessions: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Leases {
    #[serde(deserialize_with = "duration")]
    pub(super) lifetime: Option<Duration>,
    #[serde(deserialize_with = "duration")]
    pub(super) max_lifetime: Option<Duration>,
    pub(super) per_realm: Option<NonZeroUsize>,
    pub(super) total: Option<NonZeroUsize>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Sessions {
    #[serde(deserialize_with = "duration")]
    pub(super) lifetime: Option<Duration>,
    pub(super) per_principal: Option<NonZeroUsize>,
    pub(super) per_realm: Option<NonZeroUsize>,
    pub(super) total: Option<NonZeroUsize>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Router {
    parent: Option<Spanned<RealmName>>,
    children: Vec<Spanned<RealmName>>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Security {
    required: Option<Spanned<RequiredRealms>>,
    /// Realms whose `matrix3` messages are accepted without authentication.
    pub(super) matrix3: Vec<RealmName>,
    /// The PEM file with this realm's private key.
    pub(super) key: Option<Spanned<PathBuf>>,
    pub(super) kid: Option<String>,
    pub(super) algorithm: AlgorithmName,
}

/// The realms that must authenticate.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase", expecting = "expected \"all\", \"none\" or a list of realms")]
pub(super) enum RequiredRealms {
    All,
    None,
    #[serde(untagged)]
    Listed(BTreeSet<RealmName>),
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
pub(super) enum AlgorithmName {
    #[default]
    #[serde(rename = "EdDSA")]
    EdDsa,
    #[serde(rename = "ES256")]
    Es256,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Discovery {
    /// Whether to fetch the documents of other realms. Default: true.
    fetch: Option<bool>,
    /// Whether to post envelopes directly to realms that publish an endpoint.
    pub(super) direct: bool,
    /// Private networks that the gateway may connect to.
    networks: Vec<Spanned<String>>,
    hosts: Vec<String>,
    ports: Vec<u16>,
    /// A PEM file that replaces the system's root certificates.
    pub(super) roots: Option<PathBuf>,
    pub(super) serve: Option<Serve>,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Serve {
    pub(super) listen: SocketAddr,
    pub(super) certificate: PathBuf,
    pub(super) key: PathBuf,
    /// The public URL for posted envelopes. Without it, only the document is served.
    pub(super) endpoint: Option<Spanned<String>>,
    pub(super) jwks: Option<PathBuf>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Peer {
    pub(super) profile: Option<ProfileName>,
    /// The only path prefixes that the peer may call, send to or watch.
    allow: Option<Vec<Spanned<String>>>,
    rate: Option<Quota>,
    pub(super) jwks: Option<PathBuf>,
    /// The issuers whose principals the peer may assert under MXSEC/1. Default: the peer itself.
    pub(super) issuers: Option<Spanned<Vec<String>>>,
    /// Overrides the URL of the peer's discovery document.
    pub(super) document: Option<Spanned<String>>,
}

fn default_mailboxes() -> Spanned<BTreeSet<Mailbox>> {
    Spanned::new(0..0, [Mailbox::Legacy, Mailbox::Mx].into())
}

fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    let duration = parse_duration(&String::deserialize(deserializer)?).map_err(D::Error::custom)?;
    if duration > MAX_DURATION {
        return Err(D::Error::custom("the duration is longer than one year"));
    }
    Ok(Some(duration))
}

impl From<ProfileName> for Profile {
    fn from(name: ProfileName) -> Self {
        match name {
            ProfileName::Matrix3 => Self::Matrix3,
            ProfileName::MxEnv1 => Self::MxEnv1,
        }
    }
}

impl From<Quota> for guard::Quota {
    fn from(Quota { burst, per_second }: Quota) -> Self {
        Self { burst, per_second }
    }
}

impl Security {
    pub(super) fn required(&self) -> &RequiredRealms {
        self.required.as_ref().map_or(&RequiredRealms::All, Spanned::get_ref)
    }
}

/// Returns whether some path can start with `text`. A `deny` entry that matches none closes nothing.
fn is_path_prefix(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"*>#".contains(&byte);
    text.bytes().all(is_allowed) && !text.starts_with('/') && !text.contains("//")
}

/// Removes the login from a message that quotes a misplaced URL.
fn without_login(message: &str) -> String {
    if message.contains('@') { redact_url(message) } else { message.to_owned() }
}

impl ConfigError {
    fn new<T>(
        value: &Spanned<T>,
        code: &'static str,
        message: &(impl ToString + ?Sized),
        hint: &'static str,
    ) -> Self {
        Self { code, span: value.span(), message: without_login(&message.to_string()), hint }
    }
}

impl GatewayConfig {
    /// Parses and validates a configuration file. Paths in the file are relative to `directory`.
    ///
    /// ```
    /// use mesh_federation::service::GatewayConfig;
    ///
    /// let text = "realm = 'acme.com'\nbackbone = 'memory'\nlocal = 'memory'
    ///             policy.default_access = 'deny'";
    /// let config = GatewayConfig::parse(text, "/etc/mesh").unwrap();
    /// assert_eq!(config.realm().as_str(), "acme.com");
    /// ```
    ///
    /// # Errors
    /// Returns the first syntax or type error, or otherwise all validation errors.
    pub fn parse(text: &str, directory: impl Into<PathBuf>) -> Result<Self, Vec<ConfigError>> {
        let file: ConfigFile = from_toml(text).map_err(|error| {
            vec![ConfigError {
                code: "invalid",
                span: error.span().unwrap_or_default(),
                message: without_login(error.message()),
                hint: "docs/schema/gateway.schema.json describes every key",
            }]
        })?;
        let errors = file.validate();
        if errors.is_empty() { Ok(Self { file, directory: directory.into() }) } else { Err(errors) }
    }

    /// Returns the realm of the gateway.
    #[must_use]
    pub fn realm(&self) -> &RealmName {
        &self.file.realm
    }

    /// Returns the name of the gateway within its realm, if the file sets one.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        self.file.gateway.as_deref()
    }

    /// Returns the broker that connects the realms.
    #[must_use]
    pub fn backbone(&self) -> &Bus {
        &self.file.backbone
    }

    /// Returns the [second backbone](crate::edge::GatewayOptions::also_listen), if there is one.
    #[must_use]
    pub fn also_listen(&self) -> Option<&Bus> {
        self.file.also_listen.as_ref()
    }

    /// Returns the broker of the realm's own components.
    #[must_use]
    pub fn local(&self) -> &Bus {
        &self.file.local
    }

    /// Returns the storage for the gateway's state.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.file.state
    }

    /// Returns the time that in-flight work has to finish at shutdown. Default: 10 seconds.
    #[must_use]
    pub fn close_timeout(&self) -> Duration {
        self.file.limits.close_timeout.unwrap_or(DEFAULT_CLOSE_TIMEOUT)
    }

    /// Resolves a path from the file against the file's directory.
    #[must_use]
    pub fn resolve(&self, path: &Path) -> PathBuf {
        self.directory.join(path)
    }

    /// Returns the resolved paths of the signing key and the TLS key, if configured.
    pub fn private_keys(&self) -> impl Iterator<Item = PathBuf> {
        let signing = self.file.security.as_ref().and_then(|security| security.key.as_ref());
        let tls = self.file.serve().map(|serve| &serve.key);
        signing.map(Spanned::get_ref).into_iter().chain(tls).map(|path| self.resolve(path))
    }

    /// Returns the synchronous guards of the gateway, to evaluate captured envelopes offline.
    #[must_use]
    pub fn guards(&self, secret: HashSecret) -> GuardConfig {
        let rules = self.file.rules(None);
        let mut guards = GuardConfig::new(self.file.realm.clone(), secret);
        guards.leeway = rules.leeway;
        guards.max_skew = rules.max_skew;
        guards.policy = rules.message_policy();
        guards.rate = rules.rate;
        guards.shadow = rules.shadow;
        guards
    }
}

impl ConfigFile {
    fn validate(&self) -> Vec<ConfigError> {
        let mut errors = Vec::new();
        if !self.mailboxes.get_ref().is_superset(default_mailboxes().get_ref()) {
            let message = "`mailboxes` must contain `legacy` and `mx`";
            let hint = "list both, and use a policy to reject messages";
            errors.push(ConfigError::new(&self.mailboxes, "mailboxes", message, hint));
        }
        if self.also_listen.as_ref() == Some(&self.backbone) {
            errors.push(ConfigError {
                code: "same-backbone",
                span: 0..0,
                message: "`also_listen` is the same as `backbone`".into(),
                hint: "to send on the other broker, swap the values of the two keys",
            });
        }
        if self.policy.default_access.is_none() {
            errors.push(ConfigError {
                code: "no-default-access",
                span: 0..0,
                message: "the file does not say what a realm without an `allow` list may reach".into(),
                hint: "add `default_access = \"deny\"` under `[policy]`; \"allow\" opens the gateway \
                       to every realm on the backbone",
            });
        }
        let allowed = self.peers.values().filter_map(|peer| peer.allow.as_ref()).flatten();
        for prefix in self.policy.deny.iter().chain(allowed) {
            if !is_path_prefix(prefix.get_ref()) {
                let message = format!("invalid path prefix {:?}", prefix.get_ref());
                let hint = "use a prefix such as \"admin\" or \"mail.accepts.send\", without a realm \
                    or wildcards; \"\" matches every path";
                errors.push(ConfigError::new(prefix, "bad-path", &message, hint));
            }
        }
        self.routes(&mut errors);
        self.validate_security(&mut errors);
        let egress = self.egress(&mut errors);
        for document in self.peers.values().filter_map(|peer| peer.document.as_ref()) {
            if let Err(error) = egress.check(document.get_ref()) {
                let hint =
                    "use a public HTTPS URL, or extend `discovery.networks`, `hosts` or `ports`";
                errors.push(ConfigError::new(document, "bad-url", &error, hint));
            }
        }
        errors
    }

    fn validate_security(&self, errors: &mut Vec<ConfigError>) {
        if let Some(endpoint) = self.serve().and_then(|serve| serve.endpoint.as_ref())
            && self.security.as_ref().map(Security::required) != Some(&RequiredRealms::All)
        {
            let message = "an HTTPS endpoint without authentication lets callers claim any realm";
            let hint = "set `security.required = \"all\"`";
            errors.push(ConfigError::new(endpoint, "unauthenticated", message, hint));
        }
        if self
            .security
            .as_ref()
            .is_none_or(|security| *security.required() == RequiredRealms::None)
        {
            for issuers in self.peers.values().filter_map(|peer| peer.issuers.as_ref()) {
                let message = "`issuers` has no effect without authentication";
                let hint = "set `security.required` to \"all\" or a list of realms";
                errors.push(ConfigError::new(issuers, "unauthenticated", message, hint));
            }
        }
        let Some(security) = &self.security else { return };
        if let (Some(key), None) = (&security.key, &security.kid) {
            let hint = "`mesh federation keygen` prints the `kid` with the public key";
            errors.push(ConfigError::new(key, "missing-key", "`key` requires `kid`", hint));
        }
        let has_jwks = |realm| self.peers.get(realm).is_some_and(|peer| peer.jwks.is_some());
        let has_static_keys = match security.required() {
            RequiredRealms::None => true,
            RequiredRealms::All => self.peers.keys().any(has_jwks),
            RequiredRealms::Listed(realms) => realms.iter().all(has_jwks),
        };
        if !has_static_keys && !self.fetches_discovery() {
            errors.push(ConfigError {
                code: "no-keys",
                span: security.required.as_ref().map(Spanned::span).unwrap_or_default(),
                message: "no public keys are configured for realms that must authenticate".into(),
                hint: "set `jwks` for the peers, enable `discovery`, or set `required = \"none\"`",
            });
        }
    }

    pub(super) fn fetches_discovery(&self) -> bool {
        self.discovery.as_ref().is_some_and(|discovery| discovery.fetch.unwrap_or(true))
    }

    pub(super) fn serve(&self) -> Option<&Serve> {
        self.discovery.as_ref()?.serve.as_ref()
    }

    /// Builds the routing table, if a router is configured. Invalid routes are added to `errors`.
    pub(super) fn routes(&self, errors: &mut Vec<ConfigError>) -> Option<Routes> {
        let router = self.router.as_ref()?;
        let mut routes = Routes::new(self.realm.clone());
        if let Some(parent) = &router.parent
            && let Err(error) = routes.set_parent(Some(parent.get_ref().clone()))
        {
            errors.push(ConfigError::new(parent, "bad-route", &error, "name the direct parent"));
        }
        for child in &router.children {
            if let Err(error) = routes.add_child(child.get_ref().clone()) {
                errors.push(ConfigError::new(child, "bad-route", &error, "list direct children"));
            }
        }
        Some(routes)
    }

    /// Builds the filter for outbound HTTPS. Invalid networks are added to `errors`.
    pub(super) fn egress(&self, errors: &mut Vec<ConfigError>) -> Egress {
        let mut egress = Egress::public();
        let Some(discovery) = &self.discovery else { return egress };
        for network in &discovery.networks {
            match egress.clone().allow_network(network.get_ref()) {
                Ok(extended) => egress = extended,
                Err(error) => {
                    let hint = "use an IP address or a network such as \"10.1.0.0/16\"";
                    errors.push(ConfigError::new(network, "bad-network", &error, hint));
                }
            }
        }
        let egress = discovery.hosts.iter().fold(egress, |egress, host| egress.allow_host(host));
        discovery.ports.iter().fold(egress, |egress, port| egress.allow_port(*port))
    }

    /// Builds the rules that can change while the gateway runs.
    pub(super) fn rules(&self, security: Option<&Arc<dyn AsyncGuard>>) -> EdgeRules {
        let standard_stage = |name: &StageName| match name {
            StageName::Expiry => Some(Stage::Expiry),
            StageName::Replay => Some(Stage::Replay),
            StageName::Rate => Some(Stage::Rate),
            StageName::Policy => Some(Stage::Policy),
            // This stage has only an asynchronous guard.
            StageName::Security => None,
        };
        let is_shadow = self.shadow.contains(&StageName::Security);
        let security_mode = if is_shadow { Mode::Shadow } else { Mode::Enforce };
        EdgeRules {
            leeway: self.policy.leeway.unwrap_or_default(),
            max_skew: self.policy.max_skew.unwrap_or(guard::ExpiryGuard::DEFAULT_MAX_SKEW),
            rate: self.rate_limits(),
            policy: Some(Arc::new(self.path_policy())),
            async_guards: Vec::from_iter(security.map(|guard| (security_mode, Arc::clone(guard)))),
            shadow: self.shadow.iter().filter_map(standard_stage).collect(),
            ..EdgeRules::default()
        }
    }

    fn path_policy(&self) -> PathPolicy {
        let texts =
            |list: &[Spanned<String>]| Vec::from_iter(list.iter().map(|it| it.get_ref().clone()));
        let policy = PathPolicy::new(self.policy.default_access.unwrap_or(DefaultAccess::Deny))
            .deny(texts(&self.policy.deny))
            .with_open_sessions(self.policy.open_sessions);
        let lists =
            self.peers.iter().filter_map(|(realm, peer)| Some((realm, peer.allow.as_ref()?)));
        lists.fold(policy, |policy, (realm, list)| policy.allow(realm, texts(list)))
    }

    fn rate_limits(&self) -> RateLimits {
        let mut limits = RateLimits::default();
        limits.per_realm = self.rate.per_realm.map_or(limits.per_realm, Into::into);
        limits.total = self.rate.total.map(Into::into).or(limits.total);
        limits.max_realms = self.rate.max_realms.map_or(limits.max_realms, NonZeroUsize::get);
        for (realm, peer) in &self.peers {
            limits.listed.insert(realm.clone(), peer.rate.map_or(limits.per_realm, Into::into));
        }
        limits
    }

    /// Returns the top-level keys that differ in `new` and take effect only after a restart.
    pub(super) fn restart_required(&self, new: &Self) -> Vec<&'static str> {
        let peers = |file: &Self| -> Vec<_> {
            let fixed = |peer: &Peer| {
                (peer.profile, peer.jwks.clone(), peer.issuers.clone(), peer.document.clone())
            };
            let peers = file.peers.iter().map(|(realm, peer)| (realm.clone(), fixed(peer)));
            peers.filter(|(_, settings)| *settings != (None, None, None, None)).collect()
        };
        let keys = [
            ("realm", self.realm != new.realm),
            ("gateway", self.gateway != new.gateway),
            ("mailboxes", self.mailboxes != new.mailboxes),
            ("backbone", self.backbone != new.backbone),
            ("also_listen", self.also_listen != new.also_listen),
            ("local", self.local != new.local),
            ("state", self.state != new.state),
            ("profile", self.profile != new.profile),
            ("limits", self.limits != new.limits),
            ("leases", self.leases != new.leases),
            ("sessions", self.sessions != new.sessions),
            ("router", self.router != new.router),
            ("security", self.security != new.security),
            ("discovery", self.discovery != new.discovery),
            ("peers", peers(self) != peers(new)),
        ];
        keys.into_iter().filter_map(|(key, changed)| changed.then_some(key)).collect()
    }
}
