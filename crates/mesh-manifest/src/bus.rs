//! The `[bus]` table of a mesh file.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use mesh_core::credential::Host;
use mesh_core::name::InstanceName;
use mesh_core::permissions::{ReplyMode, ResponseBudget};
use mesh_core::time::parse_duration;
use mesh_core::topology::{EventLimits, Topology};

use super::external::{AdoptedServer, AmqpBroker, read_adopted, read_amqp};
use super::field::Field;
use super::servers::{ClusterMember, read_servers};
use super::{DiagnosticKind, MAX_TIMEOUT};

/// The exact text that `accept_one_account` must have if `isolation` is `one-account`.
pub const ONE_ACCOUNT_SENTENCE: &str =
    "any user who may acknowledge a message can delete every stream of this mesh";

/// The configuration of the mesh's broker and its accounts (protocol §4). All keys are
/// optional.
///
/// ```
/// use mesh_manifest::{Isolation, MeshFile};
///
/// let file = MeshFile::parse("mesh.toml", "nodes = []\n[bus]\nlisten = '10.0.0.1:4222'")?;
/// assert_eq!(file.bus.isolation, Isolation::Split);
/// assert_eq!(file.bus.listen.port(), 4222);
/// # Ok::<(), mesh_manifest::Diagnostics>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Bus {
    /// The server name: lowercase letters, digits and `-`. Default: `bus`.
    pub name: ConfigText,
    /// A prefix for account names on a shared server: uppercase letters, digits and `_`. Default:
    /// none.
    pub account_prefix: ConfigText,
    /// The account layout.
    pub isolation: Isolation,
    /// How modules are permitted to reply to requests. With `allow_responses`, the expiry time is
    /// extended for each module to cover the timeout of its slowest tool.
    pub reply_mode: ReplyMode,
    /// The bcrypt cost. Default: 4, which suffices for 128-bit random passwords. A higher cost
    /// slows down every connection attempt and configuration reload.
    pub bcrypt_cost: u8,
    /// The client address, which always requires TLS. Default: `127.0.0.1:4222`.
    pub listen: SocketAddr,
    /// The host name or IP address in credentials and enrolment tokens. Default: the address in
    /// `listen`, or the loopback address if that is unspecified.
    pub advertise: Option<Host>,
    /// The HTTP monitoring address, which must be on loopback. Default: `127.0.0.1:8222`.
    pub monitor: SocketAddr,
    /// The members of a three-server cluster, or empty for a single server. On a cluster, `listen`
    /// and `advertise` describe the first member.
    pub servers: Vec<ClusterMember>,
    /// The server certificate.
    pub tls: Tls,
    /// The stream directory, relative to the bus directory. Default: `jetstream`.
    pub store_dir: ConfigText,
    /// When the server syncs stored messages to disk. A change needs a restart of the server.
    /// Default: always, or every 2 minutes on a cluster.
    pub sync_interval: SyncInterval,
    /// The limits of the EVENTS stream.
    pub events: EventLimits,
    /// Server and account limits.
    pub limits: ServerLimits,
    /// The login timeout. Default: 30 s, enough for bcrypt when all clients reconnect at once.
    pub authorization_timeout: Duration,
    /// Whether every module is [legacy](super::Assignment::legacy). Default: `false`.
    pub legacy: bool,
    /// The AMQP broker that the mesh runs on, or is leaving. Default: none.
    pub amqp: Option<AmqpBroker>,
    /// A NATS server to use instead of running one. Default: none.
    pub adopted: Option<AdoptedServer>,
    /// Whether the mesh has a NATS server. A mesh on AMQP has none until `listen`, `servers` or
    /// `adopted` names the target of its cutover.
    pub has_nats: bool,
    /// Distinguishes the controller's users from others on a shared broker. With `shop`, they are
    /// `controller.shop` and `controller.shop-edge`. Default: none.
    pub controller: Option<InstanceName>,
}

/// How the users and streams are divided among NATS accounts (protocol §4).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Isolation {
    /// The streams and the controller are in the account BUS. All other users are in EDGE.
    #[default]
    Split,
    /// All users share the account MESH. Any user who may acknowledge a message can delete any
    /// stream.
    OneAccount,
}

/// When the server syncs stored messages to disk (protocol §2).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum SyncInterval {
    /// Before the server confirms each message, so a confirmed message survives a power failure.
    #[default]
    Always,
    /// At this interval, from 1 s to 1 h. Publishing is several times faster, but a power failure
    /// can lose the messages that were confirmed during the last interval.
    Every(Duration),
}

/// The server certificate. Paths are relative to the bus directory.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tls {
    /// The PEM certificate chain. Default: `tls/cert.pem`.
    pub cert: ConfigText,
    /// The PEM private key. Default: `tls/key.pem`.
    pub key: ConfigText,
}

/// Server and account limits.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerLimits {
    /// The maximum number of connections. Default: 65,536.
    pub connections: u32,
    /// The maximum number of connections to the EDGE account with [`Isolation::Split`]. Always
    /// below `connections`, so that the controller can still connect. Default: 60,000.
    pub edge_connections: u32,
    /// The maximum number of subscriptions per connection. Default: 20,000, because a gateway
    /// has one for each call in flight.
    pub subscriptions: u32,
    /// The subscription limit for the EDGE account, always below `subscriptions`. Default:
    /// 2,000.
    pub edge_subscriptions: u32,
    /// The maximum message size in bytes, including headers. Default and minimum: 1 MiB.
    pub max_payload: u32,
    /// The disk storage for streams in bytes. Default: 8 GiB.
    pub file_store: u64,
    /// The memory storage for streams in bytes, which the mesh does not use. Default: 64 MiB.
    pub memory_store: u64,
}

impl Bus {
    /// Returns whether busy publishers send their events in batches. That is faster only on a single
    /// server that syncs every event, and safe only with the limits that mesh configures.
    pub(crate) fn allows_batches(&self) -> bool {
        self.events.batches
            && self.adopted.is_none()
            && self.servers.is_empty()
            && self.sync_interval == SyncInterval::Always
    }

    /// Returns the controller's NATS user in the account of the streams. Default: `controller`.
    #[must_use]
    pub fn controller_user(&self) -> String {
        self.controller_user_or("controller")
    }

    /// Returns the controller's NATS user in the modules' account. Default: `controller-edge`.
    #[must_use]
    pub fn controller_edge_user(&self) -> String {
        self.controller_user() + "-edge"
    }

    /// Returns the controller's AMQP user. Default: `substrate`.
    #[must_use]
    pub fn controller_amqp_user(&self) -> String {
        self.controller_user_or("substrate")
    }

    fn controller_user_or(&self, default: &str) -> String {
        self.controller.as_ref().map_or(default.to_owned(), |name| format!("controller.{name}"))
    }

    /// Returns `true` for a loopback address with a port. Other addresses are not allowed, because
    /// the monitoring endpoint is unauthenticated.
    #[must_use]
    pub fn is_valid_monitor_address(address: SocketAddr) -> bool {
        address.ip().is_loopback() && address.port() != 0
    }
}

impl Default for Bus {
    fn default() -> Self {
        let local = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        Self {
            name: ConfigText::from_checked("bus"),
            account_prefix: ConfigText::from_checked(""),
            isolation: Isolation::default(),
            reply_mode: ReplyMode::default(),
            bcrypt_cost: 4,
            listen: local(4222),
            advertise: None,
            monitor: local(8222),
            servers: Vec::new(),
            tls: Tls::default(),
            store_dir: ConfigText::from_checked("jetstream"),
            sync_interval: SyncInterval::default(),
            events: EventLimits::default(),
            limits: ServerLimits::default(),
            authorization_timeout: Duration::from_secs(30),
            legacy: false,
            amqp: None,
            adopted: None,
            has_nats: true,
            controller: None,
        }
    }
}

impl Default for Tls {
    fn default() -> Self {
        Self {
            cert: ConfigText::from_checked("tls/cert.pem"),
            key: ConfigText::from_checked("tls/key.pem"),
        }
    }
}

impl Default for ServerLimits {
    fn default() -> Self {
        Self {
            connections: 65_536,
            edge_connections: 60_000,
            subscriptions: 20_000,
            edge_subscriptions: 2_000,
            max_payload: 1024 * 1024,
            file_store: 8 * 1024 * 1024 * 1024,
            memory_store: 64 * 1024 * 1024,
        }
    }
}

/// A string for the server configuration: one line without control characters.
///
/// Quotes and backslashes are allowed. The configuration writer escapes them.
///
/// ```
/// use mesh_manifest::ConfigText;
///
/// assert_eq!(ConfigText::new("a \"b\"").unwrap().as_str(), "a \"b\"");
/// assert!(ConfigText::new("a\nb").is_none());
/// ```
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConfigText(Box<str>);

impl ConfigText {
    /// The maximum length in bytes.
    pub(crate) const MAX_BYTES: usize = 1024;

    /// Returns `None` if `text` is too long or contains a control character.
    #[must_use]
    pub fn new(text: &str) -> Option<Self> {
        let is_valid = text.len() <= Self::MAX_BYTES && !text.chars().any(char::is_control);
        is_valid.then(|| Self(text.into()))
    }

    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub(super) fn from_checked(text: &str) -> Self {
        Self(text.into())
    }

    pub(super) fn read(text: &str) -> Result<Self, DiagnosticKind> {
        if text.is_empty() {
            return Err(DiagnosticKind::Empty);
        }
        Self::new(text).ok_or_else(|| DiagnosticKind::InvalidConfigText(text.to_owned()))
    }
}

impl AsRef<str> for ConfigText {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ConfigText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

const MIB: i64 = 1024 * 1024;
const SECOND: Duration = Duration::from_secs(1);
const MAX_SYNC_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// One pebibyte: more than any disk, yet the sum over all streams cannot overflow.
const MAX_EVENTS_BYTES: i64 = MIB * MIB * 1024;

pub(super) fn read_bus(table: &Field<'_>) -> Bus {
    table.expect_keys(
        &[],
        &[
            "name",
            "account_prefix",
            "isolation",
            "accept_one_account",
            "reply_mode",
            "responses",
            "bcrypt_cost",
            "listen",
            "advertise",
            "monitor",
            "servers",
            "tls",
            "store_dir",
            "sync_interval",
            "events",
            "limits",
            "authorization_timeout",
            "legacy",
            "amqp",
            "adopted",
            "controller",
        ],
    );
    let tls = table.get("tls");
    tls.expect_keys(&[], &["cert", "key"]);

    let default = Bus::default();
    let events = read_events(&table.get("events"), &table.get("limits").get("file_store"));
    let has = |key| table.get(key).value.is_some();
    let mut bus = Bus {
        name: table.get("name").convert(parse_server_name).unwrap_or(default.name),
        account_prefix: table
            .get("account_prefix")
            .convert(parse_account_prefix)
            .unwrap_or(default.account_prefix),
        isolation: read_isolation(table),
        reply_mode: read_reply_mode(table).unwrap_or_default(),
        bcrypt_cost: table.get("bcrypt_cost").integer(4..=14).unwrap_or(default.bcrypt_cost),
        listen: table.get("listen").convert(parse_address).unwrap_or(default.listen),
        advertise: table
            .get("advertise")
            .convert(|text| Host::new(text).map_err(|_| DiagnosticKind::Host(text.to_owned()))),
        monitor: table.get("monitor").convert(parse_loopback).unwrap_or(default.monitor),
        servers: Vec::new(),
        tls: Tls {
            cert: tls.get("cert").convert(ConfigText::read).unwrap_or(default.tls.cert),
            key: tls.get("key").convert(ConfigText::read).unwrap_or(default.tls.key),
        },
        store_dir: table.get("store_dir").convert(ConfigText::read).unwrap_or(default.store_dir),
        sync_interval: table.get("sync_interval").convert(parse_sync_interval).unwrap_or_default(),
        events,
        limits: read_limits(&table.get("limits"), events),
        authorization_timeout: table
            .get("authorization_timeout")
            .duration(SECOND..=Duration::from_secs(120))
            .unwrap_or(default.authorization_timeout),
        legacy: table.get("legacy").bool().unwrap_or_default(),
        amqp: read_amqp(&table.get("amqp")),
        adopted: read_adopted(table),
        has_nats: !has("amqp") || has("listen") || has("servers") || has("adopted"),
        controller: table.get("controller").convert(parse_controller),
    };
    read_servers(table, &mut bus);
    if bus.servers.is_empty() && bus.listen.port() == bus.monitor.port() {
        table.get("monitor").error(DiagnosticKind::SamePort(bus.monitor.port()));
    }
    bus
}

/// Reads `isolation`. The single-account layout is unsafe, so it must be confirmed with
/// `accept_one_account`.
fn read_isolation(table: &Field<'_>) -> Isolation {
    let field = table.get("isolation");
    let accept = table.get("accept_one_account");
    let choices = [("split", Isolation::Split), ("one-account", Isolation::OneAccount)];
    let isolation = read_choice(&field, choices).unwrap_or_default();
    match (isolation, accept.convert(Ok)) {
        (Isolation::Split, None) | (Isolation::OneAccount, Some(ONE_ACCOUNT_SENTENCE)) => {}
        (Isolation::Split, Some(_)) => {
            accept.error(DiagnosticKind::UnusedKey { requires: "isolation = \"one-account\"" });
        }
        (Isolation::OneAccount, None) => field.error(DiagnosticKind::OneAccount),
        (Isolation::OneAccount, Some(_)) => accept.error(DiagnosticKind::OneAccount),
    }
    isolation
}

fn read_reply_mode(table: &Field<'_>) -> Option<ReplyMode> {
    let responses = table.get("responses");
    responses.expect_keys(&["max", "expires"], &[]);
    let choices = [("scoped", false), ("allow_responses", true)];
    responses.check(
        match (read_choice(&table.get("reply_mode"), choices).unwrap_or(false), responses.value) {
            (false, None) => Ok(ReplyMode::Scoped),
            (false, Some(_)) => {
                Err(DiagnosticKind::UnusedKey { requires: "reply_mode = \"allow_responses\"" })
            }
            (true, None) => Err(DiagnosticKind::MissingKey("responses".to_owned())),
            (true, Some(_)) => {
                let max = responses.get("max").integer(1..=1000);
                let expires = responses.get("expires").duration(SECOND..=MAX_TIMEOUT)?;
                Ok(ReplyMode::AllowResponses(ResponseBudget { max: max?, expires }))
            }
        },
    )
}

fn read_events(table: &Field<'_>, file_store: &Field<'_>) -> EventLimits {
    let keys =
        ["max_bytes", "max_age", "max_messages_per_subject", "max_dead_letter_bytes", "batches"];
    table.expect_keys(&[], &keys);
    let mut limits = EventLimits::default();
    limits.max_bytes = table
        .get("max_bytes")
        .integer(EventLimits::MIN_BYTES.cast_signed()..=MAX_EVENTS_BYTES)
        .unwrap_or(limits.max_bytes);
    limits.max_age =
        table.get("max_age").duration(SECOND..=EventLimits::MAX_AGE).unwrap_or(limits.max_age);
    limits.max_messages_per_subject = table
        .get("max_messages_per_subject")
        .integer(1..=i64::MAX)
        .unwrap_or(limits.max_messages_per_subject);
    limits.batches = table.get("batches").bool().unwrap_or(limits.batches);

    // By default, the dead letters take no more than the other streams leave of `file_store`.
    let default = limits.max_dead_letter_bytes;
    let available = file_store.peek_integer().unwrap_or(i64::MAX);
    let left = available.unsigned_abs().saturating_sub(reserved_bytes(limits) - default);
    limits.max_dead_letter_bytes = table
        .get("max_dead_letter_bytes")
        .integer(EventLimits::MIN_BYTES.cast_signed()..=MAX_EVENTS_BYTES)
        .unwrap_or(left.clamp(EventLimits::MIN_BYTES, default));
    limits
}

/// The server reserves the maximum size of every stream.
fn reserved_bytes(events: EventLimits) -> u64 {
    Topology::new().with_event_limits(events).streams().iter().map(|stream| stream.max_bytes).sum()
}

fn read_limits(table: &Field<'_>, events: EventLimits) -> ServerLimits {
    table.expect_keys(
        &[],
        &[
            "connections",
            "edge_connections",
            "subscriptions",
            "edge_subscriptions",
            "max_payload",
            "file_store",
            "memory_store",
        ],
    );
    let default = ServerLimits::default();
    // Each EDGE limit, including its default, stays below the corresponding server limit.
    let pair = |key: &str, server: u32, edge: u32| {
        let server = table.get(key).integer(2..=u32::MAX.into()).unwrap_or(server);
        let configured = table.get(&format!("edge_{key}")).integer(1..=(server - 1).into());
        (server, configured.unwrap_or(edge.min(server - 1)))
    };
    let (connections, edge_connections) =
        pair("connections", default.connections, default.edge_connections);
    let (subscriptions, edge_subscriptions) =
        pair("subscriptions", default.subscriptions, default.edge_subscriptions);
    let reserved = reserved_bytes(events);
    let file_store = table.get("file_store").integer(reserved.cast_signed()..=i64::MAX);
    ServerLimits {
        connections,
        edge_connections,
        subscriptions,
        edge_subscriptions,
        max_payload: table
            .get("max_payload")
            .integer(MIB..=64 * MIB)
            .unwrap_or(default.max_payload),
        file_store: file_store.unwrap_or(default.file_store.max(reserved)),
        memory_store: table
            .get("memory_store")
            .integer(0..=i64::MAX)
            .unwrap_or(default.memory_store),
    }
}

pub(super) fn read_choice<T: Copy, const N: usize>(
    field: &Field<'_>,
    choices: [(&'static str, T); N],
) -> Option<T> {
    field.convert(|text| match choices.iter().find(|(name, _)| *name == text) {
        Some(&(_, value)) => Ok(value),
        None => Err(DiagnosticKind::Choice {
            found: text.to_owned(),
            choices: choices.map(|(name, _)| name).to_vec(),
        }),
    })
}

fn parse_sync_interval(text: &str) -> Result<SyncInterval, DiagnosticKind> {
    if text == "always" {
        return Ok(SyncInterval::Always);
    }
    let interval =
        parse_duration(text).ok().filter(|found| (SECOND..=MAX_SYNC_INTERVAL).contains(found));
    interval.map(SyncInterval::Every).ok_or_else(|| DiagnosticKind::SyncInterval(text.to_owned()))
}

fn parse_server_name(text: &str) -> Result<ConfigText, DiagnosticKind> {
    match InstanceName::new(text) {
        Ok(_) => ConfigText::read(text),
        Err(error) => Err(DiagnosticKind::Name { found: text.to_owned(), error }),
    }
}

fn parse_controller(text: &str) -> Result<InstanceName, DiagnosticKind> {
    let name = InstanceName::new(text).ok().filter(|_| text.len() <= 32);
    name.ok_or(DiagnosticKind::Expected("up to 32 lowercase letters, digits and `-`"))
}

fn parse_account_prefix(text: &str) -> Result<ConfigText, DiagnosticKind> {
    let starts_with_letter = text.starts_with(|c: char| c.is_ascii_uppercase());
    let is_valid = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_';
    if !starts_with_letter || text.len() > 32 || !text.chars().all(is_valid) {
        return Err(DiagnosticKind::AccountPrefix(text.to_owned()));
    }
    ConfigText::read(text)
}

fn parse_address(text: &str) -> Result<SocketAddr, DiagnosticKind> {
    let parsed = text.parse().ok().filter(|address: &SocketAddr| address.port() != 0);
    parsed.ok_or_else(|| DiagnosticKind::Address(text.to_owned()))
}

pub(super) fn parse_loopback(text: &str) -> Result<SocketAddr, DiagnosticKind> {
    let address = parse_address(text)?;
    if Bus::is_valid_monitor_address(address) {
        Ok(address)
    } else {
        Err(DiagnosticKind::NotLoopback(text.to_owned()))
    }
}
