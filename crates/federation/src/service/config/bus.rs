//! The brokers and the state store that a configuration file names.

use std::path::PathBuf;

use mesh_core::credential::{Fingerprint, Fingerprints, Protocol, Secret, ServerUrl};
use mesh_core::store::BucketName;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use toml::Value;

const EXPECTED_BUS: &str = r#"expected a URL, { url = … }, { credential = "FILE" } or "memory""#;
const EXPECTED_STATE: &str = r#"expected "memory", { file = "FILE" } or { nats = … }"#;

/// The broker of the backbone, of the realm's local bus or of its state.
///
/// Resolve all paths with [`GatewayConfig::resolve`](super::GatewayConfig::resolve).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Bus {
    /// An in-process broker.
    Memory,
    /// The broker that this credential file names.
    Credential(PathBuf),
    /// Any NATS or RabbitMQ broker.
    Endpoint(Box<EndpointConfig>),
}

/// The URLs, TLS settings and authentication of a broker. `Debug` prints no secrets.
///
/// The settings are consistent: there is at most one way to verify the server and one way to log in.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct EndpointConfig {
    /// The comma-separated URLs of one cluster. They may contain a login.
    #[serde(deserialize_with = "urls")]
    pub url: Secret,
    /// A PEM file that replaces the system's root certificates.
    pub roots: Option<PathBuf>,
    /// The accepted server certificates.
    #[serde(default, deserialize_with = "fingerprints")]
    pub fingerprints: Option<Fingerprints>,
    /// The PEM file of the client's certificate chain.
    pub certificate: Option<PathBuf>,
    /// The PEM file of the client's private key.
    pub key: Option<PathBuf>,
    /// Whether the NATS server expects the TLS handshake before it sends `INFO`. Default: false.
    #[serde(default)]
    pub tls_first: bool,
    /// The user whose password is in `password_file`.
    pub user: Option<String>,
    /// The file that contains the password of `user`.
    pub password_file: Option<PathBuf>,
    /// The file that contains a NATS token.
    pub token_file: Option<PathBuf>,
    /// The file that contains the seed of a NATS user's nkey.
    pub nkey_file: Option<PathBuf>,
    /// A NATS `.creds` file.
    pub creds_file: Option<PathBuf>,
}

/// The storage for leases, sessions and replay entries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum State {
    /// State is lost when the gateway stops.
    #[default]
    Memory,
    /// A SQLite file. See [`GatewayConfig::resolve`](super::GatewayConfig::resolve).
    File(PathBuf),
    /// Key-value buckets on a NATS server.
    Nats(NatsBuckets),
}

/// The NATS buckets that store a gateway's state.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NatsBuckets {
    /// The server. Never [`Bus::Memory`].
    pub server: Bus,
    /// Default: `leases`.
    pub leases: Option<BucketName>,
    /// Default: `sessions`.
    pub sessions: Option<BucketName>,
    /// The bucket of replay entries. Default: `replay`.
    pub replay: Option<BucketName>,
}

impl<'de> Deserialize<'de> for Bus {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Value::deserialize(deserializer)? {
            Value::String(text) if text == "memory" => Ok(Self::Memory),
            value => bus(value, false).map_err(D::Error::custom),
        }
    }
}

impl<'de> Deserialize<'de> for State {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        state(&Value::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

fn state(value: &Value) -> Result<State, String> {
    let only = value.as_table().filter(|table| table.len() == 1).and_then(|t| t.iter().next());
    match only.map(|(key, value)| (key.as_str(), value)) {
        None if value.as_str() == Some("memory") => Ok(State::Memory),
        Some(("file", Value::String(path))) if !path.contains("://") => {
            Ok(State::File(path.into()))
        }
        Some(("nats", server)) => {
            let mut server = server.clone();
            let mut bucket = |key| {
                let name = server.as_table_mut().and_then(|table| table.remove(key));
                let name = name.map(|name| BucketName::new(name.as_str().unwrap_or_default()));
                name.transpose().map_err(|error| format!("`{key}`: {error}"))
            };
            let leases = bucket("leases")?;
            let sessions = bucket("sessions")?;
            let replay = bucket("replay")?;
            Ok(State::Nats(NatsBuckets { server: bus(server, true)?, leases, sessions, replay }))
        }
        _ => Err(EXPECTED_STATE.into()),
    }
}

fn bus(value: Value, requires_nats: bool) -> Result<Bus, String> {
    let table = match value {
        Value::Table(table) => table,
        Value::String(url) if url.contains("://") => {
            [("url".into(), url.into())].into_iter().collect()
        }
        _ => return Err(EXPECTED_BUS.into()),
    };
    // Errors print paths, so a misplaced URL would reveal its password.
    let is_url = |value: &Value| value.as_str().is_some_and(|text| text.contains("://"));
    if let Some((key, _)) = table.iter().find(|(key, value)| *key != "url" && is_url(value)) {
        return Err(format!("`{key}` must not be a URL; use `url`"));
    }
    match table.get("credential") {
        Some(Value::String(path)) if table.len() == 1 => return Ok(Bus::Credential(path.into())),
        Some(_) => return Err("`credential` must be a path and excludes other settings".into()),
        None => {}
    }
    let endpoint: EndpointConfig = table.try_into().map_err(|error| error.message().to_owned())?;
    endpoint.validate(requires_nats)?;
    Ok(Bus::Endpoint(Box::new(endpoint)))
}

impl EndpointConfig {
    /// Returns the files of the authentication methods.
    #[must_use]
    pub fn login_files(&self) -> [Option<&PathBuf>; 4] {
        [&self.password_file, &self.token_file, &self.nkey_file, &self.creds_file]
            .map(Option::as_ref)
    }

    fn validate(&self, requires_nats: bool) -> Result<(), String> {
        let urls = self.url.expose().split(',').map(|url| url.trim().parse::<ServerUrl>());
        let urls = urls.collect::<Result<Vec<_>, _>>().map_err(|error| error.to_string())?;
        let is_amqp = urls.iter().any(|url| url.protocol != Protocol::Nats);
        let has_login = urls.iter().any(|url| url.server.login().is_some() || url.token.is_some());
        let [password, nats_logins @ ..] = self.login_files().map(|file| file.is_some());
        let nats_logins = nats_logins.into_iter().filter(|is_set| *is_set).count();
        let conflicts = [
            (is_amqp && requires_nats, "the state needs a nats:// or tls:// URL"),
            (
                is_amqp && (self.tls_first || nats_logins > 0),
                "`tls_first`, `token_file`, `nkey_file` and `creds_file` apply only to NATS",
            ),
            (
                usize::from(has_login) + usize::from(password) + nats_logins > 1,
                "use only one of a login in the URL, `password_file`, `token_file`, `nkey_file` \
                 and `creds_file`",
            ),
            (self.user.is_some() != password, "`user` and `password_file` require each other"),
            (
                self.certificate.is_some() != self.key.is_some(),
                "`certificate` and `key` require each other",
            ),
            (
                self.roots.is_some() && self.fingerprints.is_some(),
                "use either `roots` or `fingerprints`",
            ),
        ];
        conflicts.iter().find(|(found, _)| *found).map_or(Ok(()), |(_, text)| Err((*text).into()))
    }
}

fn urls<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Secret, D::Error> {
    let urls = match Value::deserialize(deserializer)? {
        Value::String(url) => Ok(vec![url]),
        list => list.try_into::<Vec<String>>(),
    };
    let urls = urls.map_err(|_| D::Error::custom("`url` must be a string or a list of strings"))?;
    Ok(Secret::new(urls.join(",")))
}

fn fingerprints<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Fingerprints>, D::Error> {
    let pins = Vec::<String>::deserialize(deserializer)?;
    let pins: Result<Vec<Fingerprint>, _> = pins.iter().map(|pin| pin.parse()).collect();
    let pins = Fingerprints::new(pins.map_err(D::Error::custom)?);
    pins.map(Some).ok_or_else(|| D::Error::custom("expected 1 to 8 fingerprints"))
}
