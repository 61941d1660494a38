//! The server address, login and pinned certificates of a connection.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use mesh_core::credential::{BrokerUrl, Credential, EnrolmentToken, Fingerprints, Host, Login};
use mesh_core::identity::Principal;
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_transport_util::Destination;
use nkeys::{KeyPair, KeyPairType};

/// Provides the [`Target`] for each connection attempt, so that reconnects use a rotated credential.
///
/// ```no_run
/// # async fn mail() -> Result<(), Box<dyn std::error::Error>> {
/// use mesh_transport_nats::{NatsOptions, Source, connect};
///
/// let mail = connect(Source::file("/etc/mesh/mail.json"), NatsOptions::default()).await?;
/// # Ok(())
/// # }
/// ```
pub type Source = mesh_transport_util::Source<Target>;

/// The server address, login and pinned certificates of a connection.
///
/// A target built from a [`Credential`] or an [`EnrolmentToken`] always uses TLS with a pinned
/// certificate and needs no CA bundle. async-nats loads the system bundle regardless, so connecting
/// fails with `Invalid` if `SSL_CERT_FILE` or `SSL_CERT_DIR` names a missing path.
///
/// If the user is a public nkey (`U…`), the password must be its seed (`SU…`), and the server
/// receives only a signature. `Display` prints the address. `Debug` omits the password.
#[derive(Debug, Clone)]
pub struct Target {
    pub(crate) host: Host,
    pub(crate) port: u16,
    pub(crate) login: Login,
    pub(crate) auth: Auth,
    /// `None` disables TLS. Only [`Target::insecure_loopback`] does that.
    pub(crate) pinned: Option<Fingerprints>,
    principal: Principal,
}

/// An error building a [`Target`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TargetError {
    /// The URL has the scheme of another broker.
    #[error("the credential's URL is neither tls:// nor nats://")]
    NotNats,
    /// The URL lacks a user or a password.
    #[error("the credential's URL has no user and password")]
    NoLogin,
    /// The user has the format of a public nkey but is not a valid user key.
    #[error("the user looks like a public nkey but is not a valid user key")]
    NotAnNKey,
    /// The user is a public nkey and the password is not its seed.
    #[error("the password is not the seed of the user's nkey")]
    OtherSeed,
    /// The password is an nkey seed and the user is not its public key, so the seed would be sent.
    #[error("the password is the seed of an nkey, and the user is not that nkey")]
    SeedAsPassword,
    /// A plaintext target has a remote address.
    #[error("{0} is not a loopback address; remote connections require TLS")]
    NotLoopback(SocketAddr),
    /// The port is 0.
    #[error("port 0 is not a valid server port")]
    NoPort,
}

impl Target {
    /// Returns the target of a credential (protocol §5).
    ///
    /// # Errors
    /// Fails if the URL is not a NATS URL, has no login, or has an invalid nkey.
    pub fn of(credential: &Credential) -> Result<Self, TargetError> {
        let BrokerUrl::Nats { server } = credential.url() else { return Err(TargetError::NotNats) };
        let login = server.login().ok_or(TargetError::NoLogin)?.clone();
        let (principal, pinned) = (credential.principal().clone(), credential.fingerprints());
        Self::new(server.host().clone(), server.port(), login, principal, Some(pinned))
    }

    /// Returns the target of an enrolment token. Its user may only publish the enrolment request and
    /// receive the reply (protocol §5, §6).
    ///
    /// # Errors
    /// Fails if the URL is not a NATS URL or the login has an invalid nkey.
    pub fn of_enrolment(token: &EnrolmentToken) -> Result<Self, TargetError> {
        let BrokerUrl::Nats { server } = token.url() else { return Err(TargetError::NotNats) };
        let (login, pinned) = (token.login().clone(), token.fingerprints());
        Self::new(server.host().clone(), server.port(), login, Principal::from(token), Some(pinned))
    }

    /// Returns a target on this machine **without TLS**, for tests and benchmarks. The password is
    /// sent to any process that listens on `address`.
    ///
    /// # Errors
    /// Fails if the address is not a loopback address, the port is 0, or the nkey is invalid.
    pub fn insecure_loopback(
        address: SocketAddr,
        login: Login,
        principal: Principal,
    ) -> Result<Self, TargetError> {
        if !address.ip().is_loopback() {
            return Err(TargetError::NotLoopback(address));
        }
        if address.port() == 0 {
            return Err(TargetError::NoPort);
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
    ) -> Result<Self, TargetError> {
        Ok(Self { host, port, auth: Auth::of(&login)?, login, pinned: pinned.cloned(), principal })
    }

    /// Returns the principal that connects.
    #[must_use]
    pub fn principal(&self) -> &Principal {
        &self.principal
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.pinned.is_some() { "tls" } else { "nats" };
        write!(f, "{scheme}://{}:{}", self.host, self.port)
    }
}

impl From<TargetError> for TransportError {
    fn from(error: TargetError) -> Self {
        Self::new(ErrorKind::Invalid, Operation::Connect).detail(error.to_string()).caused_by(error)
    }
}

impl Destination for Target {
    fn of(credential: &Credential) -> Result<Self, TransportError> {
        Ok(Self::of(credential)?)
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
    fn of(login: &Login) -> Result<Self, TargetError> {
        let user = login.user();
        let seed = KeyPair::from_seed(login.password().expose()).ok();
        let is_base32 = user.bytes().all(|b| b.is_ascii_uppercase() || matches!(b, b'2'..=b'7'));
        if !(user.len() == 56 && user.starts_with('U') && is_base32) {
            return seed.map_or(Ok(Self::Password), |_| Err(TargetError::SeedAsPassword));
        }
        if !KeyPair::from_public_key(user).is_ok_and(|key| key.key_pair_type() == KeyPairType::User)
        {
            return Err(TargetError::NotAnNKey);
        }
        match seed {
            Some(seed) if seed.public_key() == user => Ok(Self::NKey),
            _ => Err(TargetError::OtherSeed),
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

    fn loopback(address: &str, user: &str, password: &str) -> Result<Target, TargetError> {
        let login = Login::new(user, Secret::new(password)).unwrap();
        let principal = Principal::Host { node: "n1".parse().unwrap() };
        Target::insecure_loopback(address.parse().unwrap(), login, principal)
    }

    #[test]
    fn credential_always_requires_pinned_tls() {
        for url in ["tls://u:p%40ss@bus.example", "nats://u:p%40ss@bus.example"] {
            let target = Target::of(&credential(url)).unwrap();
            assert_eq!(target.to_string(), "tls://bus.example:4222");
            assert_eq!(target.pinned.as_ref(), Some(credential(url).fingerprints()));
            assert_eq!(target.login.password().expose(), "p@ss");
            assert!(!format!("{target:?}").contains("p@ss"));
        }
        for url in ["amqps://u:p@bus.example", "mem:"] {
            assert_eq!(Target::of(&credential(url)).unwrap_err(), TargetError::NotNats);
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
        let target = Target::of_enrolment(&token("tls://bus.example")).unwrap();
        assert_eq!(target.principal().to_string(), "enrolment t0k3n");
        assert_eq!((target.login.user(), target.pinned.as_ref()), ("enrol.t0k3n", Some(&pins)));
        assert!(!format!("{target:?}").contains("hunter2"));
        let amqp = Target::of_enrolment(&token("amqps://bus.example"));
        assert_eq!(amqp.unwrap_err(), TargetError::NotNats);
    }

    #[test]
    fn plaintext_is_limited_to_loopback() {
        let target = |address| loopback(address, "u", "p");
        assert_eq!(target("127.0.0.1:4222").unwrap().to_string(), "nats://127.0.0.1:4222");
        assert_eq!(target("[::1]:4222").unwrap().to_string(), "nats://[::1]:4222");
        for remote in ["192.0.2.1:4222", "0.0.0.0:4222", "[2001:db8::1]:4222", "[::]:4222"] {
            let expected = TargetError::NotLoopback(remote.parse().unwrap());
            assert_eq!(target(remote).unwrap_err(), expected);
        }
        assert_eq!(target("127.0.0.1:0").unwrap_err(), TargetError::NoPort);
    }

    #[test]
    fn nkey_seed_is_accepted_only_with_its_public_key() {
        let key = |kind, byte| {
            let key = KeyPair::new_from_raw(kind, [byte; 32]).unwrap();
            (key.public_key(), key.seed().unwrap())
        };
        let (public, seed) = key(KeyPairType::User, 7);
        let auth = |user: &str, password: &str| {
            let target = loopback("127.0.0.1:4222", user, password);
            assert!(!format!("{target:?}").contains(&seed[4..20]));
            target.map(|target| target.auth)
        };
        assert_eq!(auth(&public, &seed), Ok(Auth::NKey));
        for (user, password) in [("mail.n1", "hunter2"), ("U", "SU"), (&"U".repeat(55), "p")] {
            assert_eq!(auth(user, password), Ok(Auth::Password), "{user}");
        }
        let (_, other_seed) = key(KeyPairType::User, 8);
        let (account, account_seed) = key(KeyPairType::Account, 7);
        for password in [other_seed.as_str(), &account_seed, "hunter2", &public, &seed[1..]] {
            assert_eq!(auth(&public, password), Err(TargetError::OtherSeed));
        }
        for user in ["mail.n1", &public[1..], &public.to_lowercase(), &account] {
            assert_eq!(auth(user, &seed), Err(TargetError::SeedAsPassword), "{user}");
        }
        assert_eq!(auth(&"U".repeat(56), &seed), Err(TargetError::NotAnNKey));
    }

    #[test]
    fn file_source_rereads_and_names_the_file_in_errors() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("mail.json");
        let source = Source::file(&path);
        let assert_invalid = |expected: &str| {
            let error = source.read().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid);
            assert_eq!(error.subject(), Some(&*path.to_string_lossy()));
            let text = format!("{error} {error:?}");
            assert!(text.contains(expected) && !text.contains("s3cr3t"), "{text}");
        };
        assert_invalid("No such file");
        for host in ["one.example", "two.example"] {
            std::fs::write(&path, document(&format!("tls://u:s3cr3t@{host}"))).unwrap();
            assert_eq!(source.read().unwrap().to_string(), format!("tls://{host}:4222"));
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
