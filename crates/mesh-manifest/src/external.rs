//! The tables `[bus.amqp]` and `[bus.adopted]`, which name brokers that the mesh does not run.

use std::net::SocketAddr;

use mesh_core::credential::{BrokerUrl, Fingerprint, Fingerprints, ServerAddress, ServerTrust};

use super::DiagnosticKind;
use super::bus::parse_loopback;
use super::field::Field;

/// The AMQP broker that a mesh runs on until a cutover moves it to NATS (protocol §7).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AmqpBroker {
    /// The address in credentials: `amqps://HOST:PORT/VHOST`, without a login.
    pub url: BrokerUrl,
    /// The virtual host in `url`.
    pub vhost: String,
    /// The certificates that the broker may present.
    pub trust: BrokerTrust,
}

/// A NATS server or cluster that someone else runs (protocol §4).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AdoptedServer {
    /// The address in credentials: `tls://HOST:PORT`, without a login.
    pub url: BrokerUrl,
    /// The addresses of a cluster's members, if the key `url` lists several. Default: none.
    pub servers: Vec<ServerAddress>,
    /// The certificates that the server may present.
    pub trust: BrokerTrust,
    /// The file in which the mesh describes its accounts to the server's owner, relative to the mesh
    /// file. Default: one in the state directory.
    pub accounts: Option<String>,
    /// The directory of the users' `.creds` files, relative to the mesh file, if the server uses JWT
    /// accounts. Default: none, for accounts in the server's configuration.
    pub creds: Option<String>,
    /// The number of replicas of each stream, 1 to 5. Default: 3 on a cluster, and otherwise 1.
    pub replicas: Option<u8>,
    /// The server's monitoring port, which allows further checks, if `monitor` is set under `[bus]`.
    pub monitor: Option<SocketAddr>,
}

/// How the mesh file identifies the certificate of an [`AmqpBroker`] or an [`AdoptedServer`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BrokerTrust {
    /// The key `fingerprint`.
    Pinned(Fingerprints),
    /// The key `ca`, with the path of a PEM file relative to the mesh file.
    CaFile(String),
    /// `ca = "system"`.
    SystemRoots,
}

pub(super) fn read_amqp(table: &Field<'_>) -> Option<AmqpBroker> {
    table.value?;
    table.expect_keys(&["url"], &["fingerprint", "ca"]);
    let trust = read_trust(table);
    let (url, vhost) = table.get("url").convert(|text| match &parse_url(text) {
        Some(url @ BrokerUrl::Amqps { vhost, .. }) => Ok((url.clone(), vhost.as_str().to_owned())),
        _ => Err(DiagnosticKind::Expected(
            "amqps://HOST/VHOST (TLS is required), without a user or password",
        )),
    })?;
    Some(AmqpBroker { url, vhost, trust: trust? })
}

pub(super) fn read_adopted(bus: &Field<'_>) -> Option<AdoptedServer> {
    let table = bus.get("adopted");
    table.value?;
    table.expect_keys(&["url"], &["fingerprint", "ca", "accounts", "creds", "replicas"]);
    for key in ["listen", "advertise", "servers", "tls", "store_dir", "sync_interval"] {
        if bus.get(key).value.is_some() {
            bus.get(key).error(DiagnosticKind::SetByOwner);
        }
    }
    let trust = read_trust(&table);
    let accounts = table.get("accounts").text();
    let creds = table.get("creds").text();
    let replicas = table.get("replicas").integer(1..=5);
    let monitor = bus.get("monitor").peek().and_then(|text| parse_loopback(text).ok());

    let urls = read_nats_urls(&table.get("url"))?;
    let members = urls.iter().filter_map(BrokerUrl::server).map(ServerAddress::from);
    let servers = if urls.len() > 1 { members.collect() } else { Vec::new() };
    let url = urls.into_iter().next()?;
    Some(AdoptedServer { url, servers, trust: trust?, accounts, creds, replicas, monitor })
}

/// Reads one URL, or a list of a cluster's members.
fn read_nats_urls(field: &Field<'_>) -> Option<Vec<BrokerUrl>> {
    let read = |field: &Field<'_>| {
        field.convert(|text| match parse_url(text) {
            Some(url @ BrokerUrl::Nats { .. }) => Ok(url),
            _ => Err(DiagnosticKind::Expected("tls://HOST:PORT, without a user or password")),
        })
    };
    match field.value?.as_array() {
        None => Some(vec![read(field)?]),
        Some(items) if items.is_empty() => field.check(Err(DiagnosticKind::Empty)),
        Some(_) => field.items().iter().map(read).collect(),
    }
}

fn read_trust(table: &Field<'_>) -> Option<BrokerTrust> {
    let fingerprint = table.get("fingerprint");
    let ca = table.get("ca");
    if fingerprint.value.is_some() == ca.value.is_some() {
        return table.check(Err(DiagnosticKind::Expected("either `fingerprint` or `ca`")));
    }
    match ca.text() {
        Some(text) if text == ServerTrust::SYSTEM => Some(BrokerTrust::SystemRoots),
        Some(path) => Some(BrokerTrust::CaFile(path)),
        None => read_fingerprints(&fingerprint).map(BrokerTrust::Pinned),
    }
}

fn parse_url(text: &str) -> Option<BrokerUrl> {
    let url: BrokerUrl = text.parse().ok()?;
    url.server()?.login().is_none().then_some(url)
}

/// Reads one fingerprint, or a list of them while a certificate is being replaced.
fn read_fingerprints(field: &Field<'_>) -> Option<Fingerprints> {
    let read = |field: &Field<'_>| {
        let invalid = DiagnosticKind::Expected("a SHA-256 fingerprint: 64 hexadecimal digits");
        field.convert(|text| text.parse::<Fingerprint>().map_err(|_| invalid))
    };
    if field.value?.as_array().is_none() {
        return read(field).map(Fingerprints::from);
    }
    let pins: Option<Vec<_>> = field.items().iter().map(read).collect();
    let invalid = DiagnosticKind::Expected("the current certificate, and possibly the next one");
    field.check(Fingerprints::new(pins?).ok_or(invalid))
}
