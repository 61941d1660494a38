//! Connections to the brokers that a gateway's configuration file names.

use std::path::Path;

use mesh_core::credential::{Login, MAX_DOCUMENT_BYTES, Protocol, Secret};
use mesh_core::identity::Principal;
use mesh_core::name::InstanceName;
use mesh_core::port::{Connection, ErrorKind, Operation, TransportError};
use mesh_deploy::{connect, error_chain};
use mesh_federation::service::{Bus, EndpointConfig, GatewayConfig};
use mesh_transport_nats::{NatsKv, NatsOptions};
use mesh_transport_util::tls::{Tls, Trust};
use mesh_transport_util::{Auth, CredentialProvider, Endpoint, read_credential_file};

use crate::shell::{Failure, secret_file};

/// A network broker of a gateway. Its files are read for each connection attempt.
pub(super) struct Broker {
    /// The key in the configuration file.
    key: &'static str,
    provider: CredentialProvider,
    protocol: Protocol,
}

/// Returns the principal for the value of the `gateway` key.
pub(super) fn principal(name: &str) -> Result<Principal, Failure> {
    let hint = "`gateway` may contain only a-z, 0-9 and -";
    let name = InstanceName::new(name).map_err(|error| Failure::new(error.to_string(), hint))?;
    Ok(Principal::Gateway { name })
}

impl Broker {
    /// Returns the broker of the key `key`, or `None` for an in-process broker.
    ///
    /// # Errors
    /// Fails if a file is missing or invalid. The network is not used.
    pub(super) fn new(
        config: &GatewayConfig,
        key: &'static str,
        bus: &Bus,
    ) -> Result<Option<Self>, Failure> {
        let provider = match bus {
            Bus::Memory => return Ok(None),
            Bus::Credential(path) => {
                secret_file::warn_if_exposed(&config.resolve(path));
                CredentialProvider::from_file(config.resolve(path))
            }
            Bus::Endpoint(settings) => {
                let secrets = settings.login_files().into_iter().flatten().chain(&settings.key);
                secrets.for_each(|path| secret_file::warn_if_exposed(&config.resolve(path)));
                // Parsed once, because the random default principal must survive a reconnect.
                let endpoint = settings.url.expose().parse::<Endpoint>();
                let mut endpoint = endpoint.map_err(|error| failure(key, &error))?;
                endpoint.principal = config.name().map_or(Ok(endpoint.principal), principal)?;
                let config = config.clone();
                let settings = settings.clone();
                CredentialProvider::from_fn(move || configure(endpoint.clone(), &settings, &config))
            }
        };
        let check = || {
            let endpoint = provider.read()?;
            endpoint.tls.as_ref().map(Tls::client_config).transpose()?;
            Ok(endpoint.protocol)
        };
        let protocol = check().map_err(|error| failure(key, &error))?;
        if key == "state" && protocol != Protocol::Nats {
            let hint = "use a credential for NATS, or `state = { file = … }`";
            return Err(Failure::new("RabbitMQ cannot store the state", hint).with_location(key));
        }
        Ok(Some(Self { key, provider, protocol }))
    }

    /// Connects, with a single attempt for each server.
    pub(super) async fn connect(&self) -> Result<Connection, Failure> {
        self.attempt().await.map_err(|error| failure(self.key, &error))
    }

    /// Connects, and waits for a broker that is not up yet.
    pub(super) async fn connect_when_available(&self) -> Result<Connection, Failure> {
        connect::retry(|| self.attempt()).await.map_err(|error| failure(self.key, &error))
    }

    /// Connects to the key-value buckets, and waits for a server that is not up yet.
    pub(super) async fn connect_state(&self) -> Result<NatsKv, Failure> {
        let connect = || NatsKv::connect(self.provider.clone(), NatsOptions::default());
        connect::retry(connect).await.map_err(|error| failure(self.key, &error))
    }

    async fn attempt(&self) -> Result<Connection, TransportError> {
        let provider = self.provider.clone();
        match self.protocol {
            Protocol::Nats => mesh_transport_nats::connect(provider, NatsOptions::default()).await,
            Protocol::Amqp { .. } => {
                mesh_sdk::amqp::connect(provider, mesh_sdk::amqp::AmqpOptions::default()).await
            }
        }
    }
}

/// Adds the TLS settings and the current contents of the login file to the endpoint of a URL.
fn configure(
    mut endpoint: Endpoint,
    settings: &EndpointConfig,
    config: &GatewayConfig,
) -> Result<Endpoint, TransportError> {
    let pinned = settings.fingerprints.clone().map(Trust::Pinned);
    let trust = pinned.or(settings.roots.as_ref().map(|path| Trust::Roots(config.resolve(path))));
    if trust.is_some() || settings.certificate.is_some() || settings.tls_first {
        let mut tls =
            Tls::new(trust.unwrap_or(Trust::SystemRoots)).with_handshake_first(settings.tls_first);
        if let (Some(certificate), Some(key)) = (&settings.certificate, &settings.key) {
            tls = tls.with_client_certificate(config.resolve(certificate), config.resolve(key));
        }
        endpoint.tls = Some(tls);
    }
    let read = |path: &Path, expected, marker| read_secret(&config.resolve(path), expected, marker);
    if let (Some(user), Some(path)) = (&settings.user, &settings.password_file) {
        let login = Login::new(user, read(path, "a password", "")?);
        endpoint.auth = Auth::Password(login.map_err(|error| invalid(path, error.to_string()))?);
    } else if let Some(path) = &settings.token_file {
        endpoint.auth = Auth::Token(read(path, "a token", "")?);
    } else if let Some(path) = &settings.nkey_file {
        endpoint.auth = Auth::NKey(read(path, "a user's nkey seed (SU…)", "SU")?);
    } else if let Some(path) = &settings.creds_file {
        read(path, "a user JWT and its seed", "USER NKEY SEED")?;
        endpoint.auth = Auth::CredsFile(config.resolve(path));
    }
    Ok(endpoint)
}

/// Reads a file without its final line break. The text must contain `marker`.
fn read_secret(path: &Path, expected: &str, marker: &str) -> Result<Secret, TransportError> {
    let bytes = read_credential_file(path)?;
    let text = mesh_core::text::decode(&bytes).map_err(|error| invalid(path, error.to_string()))?;
    let secret = text.trim_end_matches(['\r', '\n']);
    if secret.is_empty() || bytes.len() > MAX_DOCUMENT_BYTES || !secret.contains(marker) {
        return Err(invalid(path, format!("expected {expected}")));
    }
    Ok(Secret::new(secret))
}

fn invalid(path: &Path, detail: String) -> TransportError {
    let error = TransportError::new(ErrorKind::Invalid, Operation::Connect);
    error.with_subject(path.to_string_lossy()).with_detail(detail)
}

fn failure(key: &str, error: &TransportError) -> Failure {
    let hint = match error.kind() {
        ErrorKind::Invalid => {
            "use a valid credential file or endpoint; paths are relative to the configuration file"
        }
        ErrorKind::Denied => "check the login and the TLS settings against those of the broker",
        ErrorKind::Unsupported => "upgrade the broker",
        _ => "check that the broker is running at this address",
    };
    Failure::new(error_chain(error), hint).with_location(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_files_are_read_for_each_attempt() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("login");
        let secret = Secret::new("SU USER NKEY SEED");
        for (setting, auth) in [
            (
                "user = 'ann'\npassword_file",
                Auth::Password(Login::new("ann", secret.clone()).unwrap()),
            ),
            ("token_file", Auth::Token(secret.clone())),
            ("nkey_file", Auth::NKey(secret.clone())),
            ("creds_file", Auth::CredsFile(path.clone())),
        ] {
            let text = format!(
                "realm = 'a'\ngateway = 'g1'\nbackbone = 'memory'\npolicy.default_access = 'deny'
                 [local]\nurl = ['nats://a', 'nats://b']\n{setting} = 'login'"
            );
            let config = GatewayConfig::parse(&text, dir.path()).unwrap();
            std::fs::write(&path, format!("{}\n", secret.expose())).unwrap();
            let broker = Broker::new(&config, "local", config.local()).unwrap().unwrap();
            let endpoint = broker.provider.read().unwrap();
            assert_eq!(endpoint.to_string(), "nats://a:4222,nats://b:4222");
            assert_eq!(
                (endpoint.auth, endpoint.principal.inbox_tokens()),
                (auth, ("gateway", "g1"))
            );
            std::fs::write(&path, "\n").unwrap();
            assert_eq!(broker.provider.read().unwrap_err().kind(), ErrorKind::Invalid);
        }
    }
}
