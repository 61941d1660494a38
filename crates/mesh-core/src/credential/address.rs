use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::Protocol;
use super::{Host, Server, UrlErrorKind};
use crate::name::InstanceName;

/// The host and port of a server. The text form is `host:port`, with brackets around an IPv6
/// address.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ServerAddress {
    /// The host name or IP address.
    pub host: Host,
    /// The TCP port.
    pub port: u16,
}

impl ServerAddress {
    /// Returns an ID for the mesh on this server, for use where no credential gives one.
    #[must_use]
    pub fn mesh_id(&self, protocol: &Protocol) -> Option<InstanceName> {
        let host = self.host.to_string().to_ascii_lowercase();
        let vhost = match protocol {
            Protocol::Amqp { vhost } => vhost.as_str(),
            Protocol::Nats => "",
        };
        // The hash keeps names distinct, although the readable part is sanitised and truncated.
        let hash = siphasher::sip::SipHasher24::new().hash(format!("{host}/{vhost}").as_bytes());
        let host = host.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
        InstanceName::new(format!("{}-{host:.32}-{hash:016x}", self.port)).ok()
    }
}

impl FromStr for ServerAddress {
    type Err = UrlErrorKind;

    fn from_str(text: &str) -> Result<Self, UrlErrorKind> {
        let (host, port) = text.rsplit_once(':').ok_or(UrlErrorKind::Port)?;
        if host.contains(':') && !host.starts_with('[') {
            return Err(UrlErrorKind::Host);
        }
        let port = port.parse().ok().filter(|number| *number != 0 && !port.starts_with('+'));
        Ok(Self { port: port.ok_or(UrlErrorKind::Port)?, host: Host::new(host)? })
    }
}

impl fmt::Display for ServerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

impl TryFrom<String> for ServerAddress {
    type Error = UrlErrorKind;

    fn try_from(text: String) -> Result<Self, UrlErrorKind> {
        text.parse()
    }
}

impl From<ServerAddress> for String {
    fn from(address: ServerAddress) -> Self {
        address.to_string()
    }
}

impl From<&Server> for ServerAddress {
    fn from(server: &Server) -> Self {
        Self { host: server.host().clone(), port: server.port() }
    }
}
