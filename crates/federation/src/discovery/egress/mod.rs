//! Restrictions on outbound connections, which prevent server-side request forgery.

mod address;
mod http;

#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::str::FromStr as _;

use ipnet::IpNet;
use url::{Host, Url};

pub use address::AddressKind;
pub use http::{FetchError, ResolveError, Resolver};
pub(super) use http::{Http, HttpLimits, SystemResolver};

/// The maximum length of a URL.
const MAX_URL_BYTES: usize = 2048;

/// The allowed destinations of outbound requests. By default, these are HTTPS URLs with port 443
/// and a host name that resolves only to public addresses.
///
/// Realm names and the URLs in discovery documents are untrusted. Internal addresses are therefore
/// denied, whether they appear in a URL or come from DNS, and connections use exactly the addresses
/// that were checked.
///
/// ```
/// use mesh_federation::discovery::Egress;
///
/// let egress = Egress::public().allow_network("10.20.0.0/16")?.allow_port(8443);
/// assert!(egress.check("https://10.20.1.1:8443/mx/1/in").is_ok());
/// assert!(egress.check("https://10.30.1.1/mx/1/in").is_err());
/// # Ok::<(), mesh_federation::discovery::EgressError>(())
/// ```
#[derive(Debug, Clone, Default)]
pub struct Egress {
    networks: Vec<IpNet>,
    hosts: Vec<String>,
    ports: Vec<u16>,
}

/// The reason why a URL, host name or address is not allowed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EgressError {
    /// The URL is malformed or longer than 2,048 bytes.
    #[error("invalid URL, or longer than {MAX_URL_BYTES} bytes")]
    Url,
    /// The scheme is not `https`.
    #[error("the URL scheme must be https")]
    Scheme,
    /// The URL has a user name, a password or a fragment.
    #[error("the URL must not contain a user name, password or fragment")]
    UserInfoOrFragment,
    /// The port is neither 443 nor explicitly allowed.
    #[error("port {0} is not allowed")]
    Port(u16),
    /// The host is an IP address outside the explicitly allowed networks. This applies to public
    /// addresses too.
    #[error("the IP address {0} is not in an allowed network; use a host name")]
    IpLiteral(IpAddr),
    /// At least one address of the host is neither public nor explicitly allowed.
    #[error("the host resolves to the {kind} address {address}")]
    Address {
        /// The denied address.
        address: IpAddr,
        /// The range that contains the address.
        kind: AddressKind,
    },
    /// The network is not in CIDR notation.
    #[error("invalid network: expected CIDR notation or an IP address")]
    Network,
}

impl Egress {
    /// Returns the default rules, which allow only public destinations.
    #[must_use]
    pub fn public() -> Self {
        Self::default()
    }

    /// Allows the addresses of a network such as `10.20.0.0/16` or `fd12::/48`, both in URLs and in
    /// DNS results.
    ///
    /// # Errors
    /// Returns [`EgressError::Network`] if `cidr` is invalid.
    pub fn allow_network(mut self, cidr: &str) -> Result<Self, EgressError> {
        let network = cidr
            .parse::<IpNet>()
            .or_else(|_| IpAddr::from_str(cidr).map(IpNet::from))
            .map_err(|_| EgressError::Network)?;
        self.networks.push(network);
        Ok(self)
    }

    /// Allows every address that `host` resolves to.
    #[must_use]
    pub fn allow_host(mut self, host: &str) -> Self {
        self.hosts.push(host.to_ascii_lowercase());
        self
    }

    /// Allows `port` in addition to 443.
    #[must_use]
    pub fn allow_port(mut self, port: u16) -> Self {
        self.ports.push(port);
        self
    }

    /// Checks a URL without resolving its host. The host's addresses are checked when connecting.
    ///
    /// # Errors
    /// See [`EgressError`].
    pub fn check(&self, url: &str) -> Result<(), EgressError> {
        self.parse_url(url).map(drop)
    }

    pub(super) fn parse_url(&self, text: &str) -> Result<Url, EgressError> {
        if text.len() > MAX_URL_BYTES {
            return Err(EgressError::Url);
        }
        let url = Url::parse(text).map_err(|_| EgressError::Url)?;
        if url.scheme() != "https" {
            return Err(EgressError::Scheme);
        }
        if !url.username().is_empty() || url.password().is_some() || url.fragment().is_some() {
            return Err(EgressError::UserInfoOrFragment);
        }
        let port = url.port_or_known_default().unwrap_or(443);
        if port != 443 && !self.ports.contains(&port) {
            return Err(EgressError::Port(port));
        }
        // The parser has already normalised forms such as `0x7f.1` and `2130706433` to addresses.
        match url.host() {
            Some(Host::Domain(_)) => Ok(url),
            Some(Host::Ipv4(address)) => self.check_literal(address.into()).map(|()| url),
            Some(Host::Ipv6(address)) => self.check_literal(address.into()).map(|()| url),
            None => Err(EgressError::Url),
        }
    }

    fn check_literal(&self, address: IpAddr) -> Result<(), EgressError> {
        if self.is_allowed_network(address) { Ok(()) } else { Err(EgressError::IpLiteral(address)) }
    }

    /// Checks one of the addresses that `host` resolved to.
    pub(super) fn check_address(&self, host: &str, address: IpAddr) -> Result<(), EgressError> {
        let Some(kind) = AddressKind::classify(address) else {
            return Ok(());
        };
        if self.is_allowed_network(address)
            || self.hosts.iter().any(|allowed| allowed.eq_ignore_ascii_case(host))
        {
            return Ok(());
        }
        Err(EgressError::Address { address, kind })
    }

    /// Returns whether an allowed network contains `address`. IPv4-mapped addresses count as IPv4.
    fn is_allowed_network(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.networks.iter().any(|network| network.contains(&address))
    }
}
