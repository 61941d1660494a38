//! The broker address, login and pinned certificates of a connection.

use std::fmt;

use mesh_core::credential::{BrokerUrl, Credential, Fingerprints, Host, Login, VirtualHost};
use mesh_core::identity::Principal;
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_transport_util::BrokerEndpoint;

/// The broker address, login and pinned certificates of a connection.
///
/// An endpoint always uses TLS with a pinned certificate. No CA bundle is needed or read.
///
/// `Display` prints the address and the virtual host. `Debug` omits the password.
#[derive(Debug, Clone)]
pub struct Endpoint {
    host: Host,
    port: u16,
    vhost: VirtualHost,
    login: Login,
    principal: Principal,
    pinned: Fingerprints,
}

/// An error building an [`Endpoint`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EndpointError {
    /// The URL has the scheme of another broker.
    #[error("the credential's URL is not amqps://")]
    NotAmqp,
    /// The URL lacks a user or a password. There is no fallback to `guest`.
    #[error("the credential's URL must include a user and a password")]
    MissingLogin,
    /// The user name exceeds the 255 bytes that fit in the `user_id` property.
    #[error("the user name is {0} bytes; the maximum is 255")]
    UserTooLong(usize),
}

impl Endpoint {
    /// Returns the endpoint of a credential (protocol §5).
    ///
    /// # Errors
    /// Fails if the URL is not `amqps://`, has no login, or has a user name that is too long.
    pub fn from_credential(credential: &Credential) -> Result<Self, EndpointError> {
        let BrokerUrl::Amqps { server, vhost } = credential.url() else {
            return Err(EndpointError::NotAmqp);
        };
        let login = server.login().ok_or(EndpointError::MissingLogin)?;
        if login.user().len() > 255 {
            return Err(EndpointError::UserTooLong(login.user().len()));
        }
        Ok(Self {
            host: server.host().clone(),
            port: server.port(),
            vhost: vhost.clone(),
            login: login.clone(),
            principal: credential.principal().clone(),
            pinned: credential.fingerprints().clone(),
        })
    }

    /// Returns the principal that connects.
    #[must_use]
    pub fn principal(&self) -> &Principal {
        &self.principal
    }

    pub(crate) fn host(&self) -> &Host {
        &self.host
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    pub(crate) fn vhost(&self) -> &VirtualHost {
        &self.vhost
    }

    pub(crate) fn login(&self) -> &Login {
        &self.login
    }

    /// Returns the fingerprints of the certificates that the broker may present.
    pub(crate) fn pinned(&self) -> &Fingerprints {
        &self.pinned
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let vhost = self.vhost.as_str();
        write!(f, "amqps://{}:{} (virtual host {vhost:?})", self.host, self.port)
    }
}

impl From<EndpointError> for TransportError {
    fn from(error: EndpointError) -> Self {
        let detail = error.to_string();
        Self::new(ErrorKind::Invalid, Operation::Connect).with_detail(detail).with_source(error)
    }
}

impl BrokerEndpoint for Endpoint {
    fn from_credential(credential: &Credential) -> Result<Self, TransportError> {
        Ok(Self::from_credential(credential)?)
    }

    fn principal(&self) -> &Principal {
        self.principal()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credential(url: &str) -> Credential {
        let pin = "ab".repeat(32);
        let document = format!(
            r#"{{"url": "{url}", "fingerprint": "{pin}", "node": "n1", "module": "mail"}}"#
        );
        Credential::parse(document).unwrap()
    }

    #[test]
    fn parses_url_and_hides_password() {
        let endpoint =
            Endpoint::from_credential(&credential("amqps://m:a%23b@[::1]/v%2Fw")).unwrap();
        assert_eq!(endpoint.to_string(), "amqps://[::1]:5671 (virtual host \"v/w\")");
        assert_eq!((endpoint.login().user(), endpoint.login().password().expose()), ("m", "a#b"));
        assert_eq!(endpoint.pinned(), credential("amqps://m:p@h").fingerprints());
        assert!(!format!("{endpoint:?}").contains("a#b"));
    }

    #[test]
    fn rejects_url_with_other_scheme() {
        let error = Endpoint::from_credential(&credential("tls://u:p@bus.example")).unwrap_err();
        assert_eq!(error, EndpointError::NotAmqp);
        assert_eq!(TransportError::from(error).kind(), ErrorKind::Invalid);
    }

    #[test]
    fn rejects_user_longer_than_255_bytes() {
        let url = format!("amqps://{}:p@h", "u".repeat(256));
        assert_eq!(
            Endpoint::from_credential(&credential(&url)).unwrap_err(),
            EndpointError::UserTooLong(256)
        );
    }
}
