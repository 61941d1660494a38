//! The server address, login and pinned certificates of a connection.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use mesh_core::credential::{BrokerUrl, Credential, EnrolmentToken, Fingerprints, Host, Login};
use mesh_core::identity::Principal;
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_transport_util::BrokerEndpoint;
use nkeys::{KeyPair, KeyPairType};

/// Provides the [`Endpoint`] for each connection attempt, so that reconnects use a rotated
/// credential.
///
/// ```no_run
/// # async fn mail() -> Result<(), Box<dyn std::error::Error>> {
/// use mesh_transport_nats::{CredentialProvider, NatsOptions, connect};
///
/// let credential = CredentialProvider::from_file("/etc/mesh/mail.json");
/// let mail = connect(credential, NatsOptions::default()).await?;
/// # Ok(())
/// # }
/// ```
pub type CredentialProvider = mesh_transport_util::CredentialProvider<Endpoint>;

/// The server address, login and pinned certificates of a connection.
///
/// An endpoint built from a [`Credential`] or an [`EnrolmentToken`] always uses TLS with a pinned
/// certificate and needs no CA bundle. async-nats loads the system bundle regardless, so connecting
/// fails with `Invalid` if `SSL_CERT_FILE` or `SSL_CERT_DIR` names a missing path.
///
/// If the user is a public nkey (`U…`), the password must be its seed (`SU…`), and the server
/// receives only a signature. `Display` prints the address. `Debug` omits the password.
#[derive(Debug, Clone)]
pub struct Endpoint {
    pub(crate) host: Host,
    pub(crate) port: u16,
    pub(crate) login: Login,
    pub(crate) auth: Auth,
    /// `None` disables TLS. Only [`Endpoint::insecure_loopback`] does that.
    pub(crate) pinned: Option<Fingerprints>,
    principal: Principal,
}

/// An error building an [`Endpoint`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EndpointError {
    /// The URL has the scheme of another broker.
    #[error("the credential's URL is neither tls:// nor nats://")]
    NotNats,
    /// The URL lacks a user or a password.
    #[error("the credential's URL must include a user and a password")]
    MissingLogin,
    /// The user has the format of a public nkey but is not a valid user key.
    #[error("the user looks like a public nkey but is not a valid user key")]
    InvalidNKey,
    /// The user is a public nkey and the password is not its seed.
    #[error("the password is not the seed of the user's nkey")]
    SeedMismatch,
    /// The password is an nkey seed and the user is not its public key, so the secret seed would be
    /// sent to the server as a plain password.
    #[error("the password is an nkey seed, but the user is not its public key")]
    SeedAsPassword,
    /// A plaintext endpoint has a remote address.
    #[error("{0} is not a loopback address; remote connections require TLS")]
    NotLoopback(SocketAddr),
    /// The port is 0.
    #[error("port 0 is not a valid server port")]
    ZeroPort,
}

impl Endpoint {
    /// Returns the endpoint of a credential (protocol §5).
    ///
    /// # Errors
    /// Fails if the URL is not a NATS URL, has no login, or has an invalid nkey.
    pub fn from_credential(credential: &Credential) -> Result<Self, EndpointError> {
        let BrokerUrl::Nats { server } = credential.url() else {
            return Err(EndpointError::NotNats);
        };
        let login = server.login().ok_or(EndpointError::MissingLogin)?.clone();
        let (principal, pinned) = (credential.principal().clone(), credential.fingerprints());
        Self::new(server.host().clone(), server.port(), login, principal, Some(pinned))
    }

    /// Returns the endpoint of an enrolment token. Its user may only publish the enrolment request
    /// and receive the reply (protocol §5, §6).
    ///
    /// # Errors
    /// Fails if the URL is not a NATS URL or the login has an invalid nkey.
    pub fn from_enrolment_token(token: &EnrolmentToken) -> Result<Self, EndpointError> {
        let BrokerUrl::Nats { server } = token.url() else { return Err(EndpointError::NotNats) };
        let (login, pinned) = (token.login().clone(), token.fingerprints());
        Self::new(server.host().clone(), server.port(), login, Principal::from(token), Some(pinned))
    }

    /// Returns an endpoint on this machine **without TLS**, for tests and benchmarks. The password
    /// is sent to any process that listens on `address`.
    ///
    /// # Errors
    /// Fails if the address is not a loopback address, the port is 0, or the nkey is invalid.
    pub fn insecure_loopback(
        address: SocketAddr,
        login: Login,
        principal: Principal,
    ) -> Result<Self, EndpointError> {
        if !address.ip().is_loopback() {
            return Err(EndpointError::NotLoopback(address));
        }
        if address.port() == 0 {
            return Err(EndpointError::ZeroPort);
        }
        let host = match address.ip() {
            IpAddr::V4(address) => Host::from(address),
            IpAddr::V6(address) => Host::from(address),
        };
        Self::new(host, address.port(), login, principal, None)
    }

    fn new(
        host: Host,
        port: u16,
        login: Login,
        principal: Principal,
        pinned: Option<&Fingerprints>,
    ) -> Result<Self, EndpointError> {
        Ok(Self {
            host,
            port,
            auth: Auth::from_login(&login)?,
            login,
            pinned: pinned.cloned(),
            principal,
        })
    }

    /// Returns the principal that connects.
    #[must_use]
    pub fn principal(&self) -> &Principal {
        &self.principal
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.pinned.is_some() { "tls" } else { "nats" };
        write!(f, "{scheme}://{}:{}", self.host, self.port)
    }
}

impl From<EndpointError> for TransportError {
    fn from(error: EndpointError) -> Self {
        Self::new(ErrorKind::Invalid, Operation::Connect)
            .with_detail(error.to_string())
            .with_source(error)
    }
}

impl BrokerEndpoint for Endpoint {
    fn from_credential(credential: &Credential) -> Result<Self, TransportError> {
        Ok(Self::from_credential(credential)?)
    }

    fn principal(&self) -> &Principal {
        &self.principal
    }
}

/// The authentication method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Auth {
    Password,
    /// The password is an nkey seed, used to sign the server's nonce.
    NKey,
}

impl Auth {
    /// Selects the method from the user name. Mesh user names are lowercase, so they never look like
    /// a public nkey.
    fn from_login(login: &Login) -> Result<Self, EndpointError> {
        let user = login.user();
        let seed = KeyPair::from_seed(login.password().expose()).ok();
        let is_base32 = user.bytes().all(|b| b.is_ascii_uppercase() || matches!(b, b'2'..=b'7'));
        if !(user.len() == 56 && user.starts_with('U') && is_base32) {
            return seed.map_or(Ok(Self::Password), |_| Err(EndpointError::SeedAsPassword));
        }
        if !KeyPair::from_public_key(user).is_ok_and(|key| key.key_pair_type() == KeyPairType::User)
        {
            return Err(EndpointError::InvalidNKey);
        }
        match seed {
            Some(seed) if seed.public_key() == user => Ok(Self::NKey),
            _ => Err(EndpointError::SeedMismatch),
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_core::credential::{ControllerKey, MAX_DOCUMENT_BYTES, Secret};

    use super::*;

    fn document(url: &str) -> String {
        let pin = "ab".repeat(32);
        format!(r#"{{"url": "{url}", "fingerprint": "{pin}", "node": "n1", "module": "mail"}}"#)
    }

    fn credential(url: &str) -> Credential {
        Credential::parse(document(url)).unwrap()
    }

    fn loopback(address: &str, user: &str, password: &str) -> Result<Endpoint, EndpointError> {
        let login = Login::new(user, Secret::new(password)).unwrap();
        let principal = Principal::Host { node: "n1".parse().unwrap() };
        Endpoint::insecure_loopback(address.parse().unwrap(), login, principal)
    }

    #[test]
    fn credential_always_requires_pinned_tls() {
        for url in ["tls://u:p%40ss@bus.example", "nats://u:p%40ss@bus.example"] {
            let endpoint = Endpoint::from_credential(&credential(url)).unwrap();
            assert_eq!(endpoint.to_string(), "tls://bus.example:4222");
            assert_eq!(endpoint.pinned.as_ref(), Some(credential(url).fingerprints()));
            assert_eq!(endpoint.login.password().expose(), "p@ss");
            assert!(!format!("{endpoint:?}").contains("p@ss"));
        }
        for url in ["amqps://u:p@bus.example", "mem:"] {
            assert_eq!(
                Endpoint::from_credential(&credential(url)).unwrap_err(),
                EndpointError::NotNats
            );
        }
    }

    #[test]
    fn enrolment_token_has_its_own_user_and_pinned_tls() {
        let pins = credential("tls://u:p@h").fingerprints().clone();
        let token = |url: &str| {
            let (id, node) = ("t0k3n".parse().unwrap(), "n3".parse().unwrap());
            let (key, secret) = (ControllerKey::from_bytes([9; 32]), Secret::new("hunter2"));
            EnrolmentToken::new(id, secret, node, url.parse().unwrap(), pins.clone(), key).unwrap()
        };
        let endpoint = Endpoint::from_enrolment_token(&token("tls://bus.example")).unwrap();
        assert_eq!(endpoint.principal().to_string(), "enrolment t0k3n");
        assert_eq!((endpoint.login.user(), endpoint.pinned.as_ref()), ("enrol.t0k3n", Some(&pins)));
        assert!(!format!("{endpoint:?}").contains("hunter2"));
        let amqp = Endpoint::from_enrolment_token(&token("amqps://bus.example"));
        assert_eq!(amqp.unwrap_err(), EndpointError::NotNats);
    }

    #[test]
    fn plaintext_is_limited_to_loopback() {
        let endpoint = |address| loopback(address, "u", "p");
        assert_eq!(endpoint("127.0.0.1:4222").unwrap().to_string(), "nats://127.0.0.1:4222");
        assert_eq!(endpoint("[::1]:4222").unwrap().to_string(), "nats://[::1]:4222");
        for remote in ["192.0.2.1:4222", "0.0.0.0:4222", "[2001:db8::1]:4222", "[::]:4222"] {
            let expected = EndpointError::NotLoopback(remote.parse().unwrap());
            assert_eq!(endpoint(remote).unwrap_err(), expected);
        }
        assert_eq!(endpoint("127.0.0.1:0").unwrap_err(), EndpointError::ZeroPort);
    }

    #[test]
    fn nkey_seed_is_accepted_only_with_its_public_key() {
        let key = |kind, byte| {
            let key = KeyPair::new_from_raw(kind, [byte; 32]).unwrap();
            (key.public_key(), key.seed().unwrap())
        };
        let (public, seed) = key(KeyPairType::User, 7);
        let auth = |user: &str, password: &str| {
            let endpoint = loopback("127.0.0.1:4222", user, password);
            assert!(!format!("{endpoint:?}").contains(&seed[4..20]));
            endpoint.map(|endpoint| endpoint.auth)
        };
        assert_eq!(auth(&public, &seed), Ok(Auth::NKey));
        for (user, password) in [("mail.n1", "hunter2"), ("U", "SU"), (&"U".repeat(55), "p")] {
            assert_eq!(auth(user, password), Ok(Auth::Password), "{user}");
        }
        let (_, other_seed) = key(KeyPairType::User, 8);
        let (account, account_seed) = key(KeyPairType::Account, 7);
        for password in [other_seed.as_str(), &account_seed, "hunter2", &public, &seed[1..]] {
            assert_eq!(auth(&public, password), Err(EndpointError::SeedMismatch));
        }
        for user in ["mail.n1", &public[1..], &public.to_lowercase(), &account] {
            assert_eq!(auth(user, &seed), Err(EndpointError::SeedAsPassword), "{user}");
        }
        assert_eq!(auth(&"U".repeat(56), &seed), Err(EndpointError::InvalidNKey));
    }

    #[test]
    fn credential_file_is_reread_and_named_in_errors() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("mail.json");
        let provider = CredentialProvider::from_file(&path);
        let assert_invalid = |expected: &str| {
            let error = provider.read().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid);
            assert_eq!(error.subject(), Some(&*path.to_string_lossy()));
            let text = format!("{error} {error:?}");
            assert!(text.contains(expected) && !text.contains("s3cr3t"), "{text}");
        };
        assert_invalid("No such file");
        for host in ["one.example", "two.example"] {
            std::fs::write(&path, document(&format!("tls://u:s3cr3t@{host}"))).unwrap();
            assert_eq!(provider.read().unwrap().to_string(), format!("tls://{host}:4222"));
        }
        std::fs::write(&path, document("amqps://u:s3cr3t@h")).unwrap();
        assert_invalid("neither tls:// nor nats://");
        let valid = document("tls://u:s3cr3t@h");
        for invalid in [valid[..40].to_owned(), " ".repeat(MAX_DOCUMENT_BYTES) + &valid] {
            std::fs::write(&path, invalid).unwrap();
            assert_invalid("credential");
        }
    }
}
