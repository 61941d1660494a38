//! The tables `[bus.amqp]` and `[bus.adopted]`, which name brokers that the mesh does not run.

use super::DiagnosticKind;
use super::field::Field;
use crate::credential::{BrokerUrl, Fingerprint, Fingerprints};

/// The AMQP broker that a mesh runs on until a cutover moves it to NATS (protocol §7).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AmqpBroker {
    /// The address in credentials: `amqps://HOST:PORT/VHOST`, without a login.
    pub url: BrokerUrl,
    /// The virtual host in `url`.
    pub vhost: String,
    /// The certificates that the broker may present.
    pub fingerprints: Fingerprints,
}

/// A nats-server that someone else runs, and that includes the mesh's accounts from a file.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AdoptedServer {
    /// The address in credentials: `tls://HOST:PORT`, without a login.
    pub url: BrokerUrl,
    /// The certificates that the server may present.
    pub fingerprints: Fingerprints,
    /// The server's configuration file, relative to the mesh file. It is read but never written.
    pub config: String,
}

pub(super) fn read_amqp(table: &Field<'_>) -> Option<AmqpBroker> {
    table.expect_keys(&["url", "fingerprint"], &[]);
    let fingerprints = read_fingerprints(&table.get("fingerprint"));
    let (url, vhost) = table.get("url").convert(|text| match &parse_url(text) {
        Some(url @ BrokerUrl::Amqps { vhost, .. }) => Ok((url.clone(), vhost.as_str().to_owned())),
        _ => Err(DiagnosticKind::Expected("amqps://HOST/VHOST, without a user or password")),
    })?;
    Some(AmqpBroker { url, vhost, fingerprints: fingerprints? })
}

pub(super) fn read_adopted(bus: &Field<'_>) -> Option<AdoptedServer> {
    let table = bus.get("adopted");
    table.value?;
    table.expect_keys(&["url", "fingerprint", "config"], &[]);
    for key in ["listen", "advertise", "servers", "tls", "store_dir", "sync_interval"] {
        if bus.get(key).value.is_some() {
            bus.get(key).error(DiagnosticKind::SetByOwner);
        }
    }
    let fingerprints = read_fingerprints(&table.get("fingerprint"));
    let config = table.get("config").text();
    let url = table.get("url").convert(|text| match parse_url(text) {
        Some(url @ BrokerUrl::Nats { .. }) => Ok(url),
        _ => Err(DiagnosticKind::Expected("tls://HOST:PORT, without a user or password")),
    })?;
    Some(AdoptedServer { url, fingerprints: fingerprints?, config: config? })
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
