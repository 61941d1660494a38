//! A strict parser for broker URLs. Missing logins get no defaults, and errors never quote input.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::Secret;
use crate::name::InstanceName;
use crate::percent::{self, PercentError};

/// A broker address and login.
///
/// ```text
/// amqps :// m : a%23b @ [::1] : 5671 / v%2Fw
/// ──┬──     ┬   ──┬──   ──┬──   ──┬─   ──┬──
///   scheme  user  password host   port   virtual host
/// ```
///
/// `Display` and `Debug` redact the password. Use [`expose`](Self::expose) to include it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum BrokerUrl {
    /// `amqps://`: RabbitMQ over TLS. The default port is 5671.
    Amqps {
        /// The broker.
        server: Server,
        /// The virtual host. Default: `/`.
        vhost: VirtualHost,
    },
    /// `tls://` or `nats://`: NATS, always over TLS. The default port is 4222.
    Nats {
        /// The broker.
        server: Server,
    },
    /// `mem:` or `mem:<name>`: a broker in this process.
    Memory {
        /// The instance name.
        name: Option<InstanceName>,
    },
}

/// The error returned for an invalid [`BrokerUrl`] or [`ServerUrl`]. Never contains the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("broker URL: {kind} at offset {offset}")]
#[non_exhaustive]
pub struct UrlError {
    /// The kind of error.
    pub kind: UrlErrorKind,
    /// The byte offset of the error.
    pub offset: usize,
}

/// The kinds of [`UrlError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UrlErrorKind {
    /// The scheme is not `amqps://`, `tls://`, `nats://` or `mem:`. TLS is mandatory.
    #[error("unsupported scheme (expected amqps://, tls://, nats:// or mem:)")]
    Scheme,
    /// The scheme of a [`ServerUrl`] is not `nats://`, `tls://`, `amqp://` or `amqps://`.
    #[error("unsupported scheme (expected nats://, tls://, amqp:// or amqps://)")]
    ServerScheme,
    /// A space, control character or non-ASCII character.
    #[error("space, control or non-ASCII character that is not percent-encoded")]
    Character,
    /// A `/ ? # @` in the user or password that is not percent-encoded.
    #[error("reserved character in the user or password (must be percent-encoded)")]
    Reserved,
    /// A `%` without two hexadecimal digits.
    #[error("invalid percent-encoding")]
    Escape,
    /// Percent-decoded bytes that are not UTF-8.
    #[error("invalid UTF-8 after percent-decoding")]
    Utf8,
    /// A control character in the user, password or virtual host.
    #[error("control character in the user, password or virtual host")]
    Control,
    /// The user is missing or empty.
    #[error("missing user")]
    User,
    /// The password is missing or empty.
    #[error("missing password")]
    Password,
    /// An invalid host name or address.
    #[error("invalid host")]
    Host,
    /// The port is not a number from 1 to 65535.
    #[error("invalid port (expected 1 to 65535)")]
    Port,
    /// A path in a NATS URL.
    #[error("unexpected path in a NATS URL")]
    Path,
    /// The virtual host is not one path segment of 1 to 255 bytes. Write a `/` inside it as `%2F`.
    #[error("invalid virtual host (expected one path segment, with `/` written as `%2F`)")]
    VirtualHost,
    /// A query or a fragment.
    #[error("unsupported query or fragment")]
    Query,
    /// An invalid name for an in-process broker.
    #[error("invalid name for an in-process broker")]
    Name,
}

impl FromStr for BrokerUrl {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Self, UrlError> {
        let (scheme, rest) = split_scheme(text)?;
        let rest_offset = text.len() - rest.len();
        match &*scheme {
            "mem" if rest.is_empty() => Ok(Self::Memory { name: None }),
            "mem" => match InstanceName::new(rest) {
                Ok(name) => Ok(Self::Memory { name: Some(name) }),
                Err(_) => fail_at(UrlErrorKind::Name, rest_offset),
            },
            "amqps" | "tls" | "nats" if rest.starts_with("//") => {
                let ServerUrl { protocol, server, .. } = ServerUrl::parse(text, false)?;
                Ok(match protocol {
                    Protocol::Nats => Self::Nats { server },
                    Protocol::Amqp { vhost } => Self::Amqps { server, vhost },
                })
            }
            _ => fail_at(UrlErrorKind::Scheme, 0),
        }
    }
}

/// The URL of any NATS or AMQP server, as other clients accept it.
///
/// Unlike a [`BrokerUrl`], which belongs to a credential, it does not imply TLS.
///
/// | URL | TLS | Default port |
/// |---|---|---|
/// | `nats://[user:password@ or token@]host[:port]` | no | 4222 |
/// | `tls://[user:password@ or token@]host[:port]` | yes | 4222 |
/// | `amqp://[user:password@]host[:port][/vhost]` | no | 5672 |
/// | `amqps://[user:password@]host[:port][/vhost]` | yes | 5671 |
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerUrl {
    /// The kind of broker.
    pub protocol: Protocol,
    /// Whether the scheme requires TLS.
    pub tls: bool,
    /// The address, and the user and password if present.
    pub server: Server,
    /// The authentication token of a NATS URL.
    pub token: Option<Secret>,
}

/// The wire protocol of a broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Protocol {
    /// NATS.
    Nats,
    /// AMQP 0-9-1.
    Amqp {
        /// The virtual host. Default: `/`.
        vhost: VirtualHost,
    },
}

impl FromStr for ServerUrl {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Self, UrlError> {
        Self::parse(text, true)
    }
}

impl ServerUrl {
    fn parse(text: &str, allow_token: bool) -> Result<Self, UrlError> {
        let (scheme, rest) = split_scheme(text)?;
        let (is_nats, tls, default_port, rest) = match (&*scheme, rest.strip_prefix("//")) {
            ("nats", Some(rest)) => (true, false, 4222, rest),
            ("tls", Some(rest)) => (true, true, 4222, rest),
            ("amqp", Some(rest)) => (false, false, 5672, rest),
            ("amqps", Some(rest)) => (false, true, 5671, rest),
            _ => return fail_at(UrlErrorKind::ServerScheme, 0),
        };
        let is_token = |text: &str| !text.is_empty() && !text.contains([':', '/', '?', '#']);
        let (token, rest) = match rest.split_once('@') {
            Some((token, host)) if allow_token && is_nats && is_token(token) => {
                (Some(Secret::new(decode_part(token, text.len() - rest.len())?)), host)
            }
            _ => (None, rest),
        };
        let (server, path, path_offset) =
            parse_server(rest, text.len() - rest.len(), default_port)?;
        let protocol = match (is_nats, path) {
            (true, "") => Protocol::Nats,
            (true, _) => return fail_at(UrlErrorKind::Path, path_offset),
            (false, _) => Protocol::Amqp { vhost: parse_vhost(path, path_offset)? },
        };
        Ok(Self { protocol, tls, server, token })
    }
}

/// Returns `text` without the login, query and fragment of any URL in it. Use it to print text that
/// may be a URL by mistake, such as a path.
///
/// ```
/// use mesh_core::credential::redact_url;
///
/// assert_eq!(redact_url("nats://ann:p@ss@bus:4222"), "nats://[redacted]@bus:4222");
/// assert_eq!(redact_url("/etc/mesh/ann@home.json"), "/etc/mesh/ann@home.json");
/// ```
#[must_use]
pub fn redact_url(text: &str) -> String {
    // Normalising a path replaces `://` with `:/`.
    let Some(colon) = text.find(":/") else { return text.to_owned() };
    let rest = text[colon + 1..].trim_start_matches('/');
    let prefix = &text[..text.len() - rest.len()];
    let (login, rest) = rest.rsplit_once('@').map_or(("", rest), |(_, rest)| ("[redacted]@", rest));
    format!("{prefix}{login}{}", rest.split(['?', '#']).next().unwrap_or_default())
}

/// Returns the lowercased scheme and the text after its colon.
fn split_scheme(text: &str) -> Result<(String, &str), UrlError> {
    if let Some(offset) = text.bytes().position(|b| !b.is_ascii_graphic()) {
        return fail_at(UrlErrorKind::Character, offset);
    }
    let (scheme, rest) = text.split_once(':').unwrap_or((text, ""));
    Ok((scheme.to_ascii_lowercase(), rest))
}

fn parse_vhost(path: &str, offset: usize) -> Result<VirtualHost, UrlError> {
    let vhost = match decode_part(path, offset)?.as_str() {
        // RabbitMQ reads `amqps://host/` as the empty virtual host. Users mean the default one.
        "" => VirtualHost::new("/"),
        _ if path.contains('/') => Err(UrlErrorKind::VirtualHost),
        name => VirtualHost::new(name),
    };
    vhost.or_else(|kind| fail_at(kind, offset))
}

impl BrokerUrl {
    /// Returns the server, or `None` for an in-process broker.
    #[must_use]
    pub fn server(&self) -> Option<&Server> {
        match self {
            Self::Amqps { server, .. } | Self::Nats { server } => Some(server),
            Self::Memory { .. } => None,
        }
    }

    /// Returns whether the server's host is `localhost` or a loopback address.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        let Some(server) = self.server() else { return false };
        match server.host().address() {
            Some(address) => address.is_loopback(),
            None => server.host().to_string() == "localhost",
        }
    }

    /// Replaces the login. Has no effect on an in-process broker.
    #[must_use]
    pub fn with_login(mut self, login: Login) -> Self {
        if let Self::Amqps { server, .. } | Self::Nats { server } = &mut self {
            *server = server.clone().with_login(login);
        }
        self
    }

    /// Returns the canonical URL, including the password and the port. NATS URLs use `tls://`.
    #[must_use]
    pub fn expose(&self) -> String {
        self.format_with(|login| encode(login.password().expose()))
    }

    fn format_with(&self, password: impl Fn(&Login) -> String) -> String {
        let authority = |server: &Server| {
            let login = server
                .login()
                .map(|login| format!("{}:{}@", encode(login.user()), password(login)));
            let login = login.unwrap_or_default();
            format!("{login}{}:{}", server.host(), server.port())
        };
        match self {
            Self::Amqps { server, vhost } => {
                format!("amqps://{}/{}", authority(server), encode(vhost.as_str()))
            }
            Self::Nats { server } => format!("tls://{}", authority(server)),
            Self::Memory { name: None } => "mem:".into(),
            Self::Memory { name: Some(name) } => format!("mem:{name}"),
        }
    }
}

impl fmt::Display for BrokerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.format_with(|_| "[redacted]".into()))
    }
}

/// Parses `[user:password@]host[:port]`. Also returns the path, without its `/`, and its offset.
fn parse_server(
    rest: &str,
    start: usize,
    default_port: u16,
) -> Result<(Server, &str, usize), UrlError> {
    let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
    let (authority, tail) = rest.split_at(end);
    if !authority.contains('@') && tail.contains('@') {
        return fail_at(UrlErrorKind::Reserved, start + end);
    }
    if let Some(query) = tail.find(['?', '#']) {
        return fail_at(UrlErrorKind::Query, start + end + query);
    }
    let (login, host_offset) = match authority.split_once('@') {
        None => (None, 0),
        Some((_, host)) if host.contains('@') => {
            return fail_at(UrlErrorKind::Reserved, start + authority.len() - host.len() - 1);
        }
        Some((userinfo, _)) => (Some(parse_login(userinfo, start)?), userinfo.len() + 1),
    };
    let (host, port) = split_port(&authority[host_offset..]);
    let parsed_host = Host::new(host).or_else(|kind| fail_at(kind, start + host_offset))?;
    let port_offset = start + host_offset + host.len() + 1;
    let port = match port {
        None => default_port,
        Some(text) if text.bytes().all(|b| b.is_ascii_digit()) => {
            text.parse().or_else(|_| fail_at(UrlErrorKind::Port, port_offset))?
        }
        Some(_) => return fail_at(UrlErrorKind::Port, port_offset),
    };
    let server =
        Server::new(parsed_host, port, login).or_else(|kind| fail_at(kind, port_offset))?;
    let path = tail.strip_prefix('/').unwrap_or(tail);
    Ok((server, path, start + rest.len() - path.len()))
}

/// Splits `host[:port]`.
fn split_port(address: &str) -> (&str, Option<&str>) {
    // A colon inside brackets belongs to an IPv6 address.
    let name_end = address.rfind(']').map_or(0, |bracket| bracket + 1);
    match address[name_end..].find(':') {
        Some(colon) => (&address[..name_end + colon], Some(&address[name_end + colon + 1..])),
        None => (address, None),
    }
}

fn parse_login(userinfo: &str, start: usize) -> Result<Login, UrlError> {
    let Some((user, password)) = userinfo.split_once(':') else {
        let missing = if userinfo.is_empty() { UrlErrorKind::User } else { UrlErrorKind::Password };
        return fail_at(missing, start + userinfo.len());
    };
    let password_offset = start + user.len() + 1;
    let user = decode_part(user, start)?;
    let password = Secret::new(decode_part(password, password_offset)?);
    Login::new(user, password).or_else(|kind| match kind {
        UrlErrorKind::Password => fail_at(kind, password_offset),
        _ => fail_at(kind, start),
    })
}

fn decode_part(text: &str, start: usize) -> Result<String, UrlError> {
    match percent::decode(text) {
        Ok(decoded) => Ok(decoded.into_owned()),
        Err(PercentError::BadEscape { offset }) => fail_at(UrlErrorKind::Escape, start + offset),
        Err(PercentError::NotUtf8 { offset }) => fail_at(UrlErrorKind::Utf8, start + offset),
    }
}

/// Percent-encodes everything but RFC 3986 unreserved characters.
fn encode(text: &str) -> String {
    const RESERVED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, RESERVED).to_string()
}

fn fail_at<T>(kind: UrlErrorKind, offset: usize) -> Result<T, UrlError> {
    Err(UrlError { kind, offset })
}

/// The host, port and login of a remote broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Server {
    host: Host,
    port: u16,
    login: Option<Login>,
}

impl Server {
    /// Creates a server address.
    ///
    /// # Errors
    /// Returns [`UrlErrorKind::Port`] if `port` is 0.
    pub fn new(host: Host, port: u16, login: Option<Login>) -> Result<Self, UrlErrorKind> {
        if port == 0 {
            return Err(UrlErrorKind::Port);
        }
        Ok(Self { host, port, login })
    }

    /// Replaces the login.
    #[must_use]
    pub fn with_login(self, login: Login) -> Self {
        Self { login: Some(login), ..self }
    }

    /// Returns the host.
    #[must_use]
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// Returns the TCP port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the login, which is always present in a [`Credential`](super::Credential).
    #[must_use]
    pub fn login(&self) -> Option<&Login> {
        self.login.as_ref()
    }
}

/// A non-empty user and password. Control characters are rejected, since NUL ends an AMQP user
/// name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Login {
    user: String,
    password: Secret,
}

impl Login {
    /// Validates the user and password.
    ///
    /// # Errors
    /// Returns [`UrlErrorKind::User`], [`UrlErrorKind::Password`] or [`UrlErrorKind::Control`].
    pub fn new(user: impl Into<String>, password: Secret) -> Result<Self, UrlErrorKind> {
        let user = user.into();
        if user.is_empty() {
            return Err(UrlErrorKind::User);
        }
        if password.expose().is_empty() {
            return Err(UrlErrorKind::Password);
        }
        if user.chars().chain(password.expose().chars()).any(char::is_control) {
            return Err(UrlErrorKind::Control);
        }
        Ok(Self { user, password })
    }

    /// Returns the user name.
    #[must_use]
    pub fn user(&self) -> &str {
        &self.user
    }

    /// Returns the password.
    #[must_use]
    pub fn password(&self) -> &Secret {
        &self.password
    }
}

/// An IP address or a lowercased host name of ASCII letters, digits, `-`, `_` and `.`.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Host(HostKind);

#[derive(Clone, PartialEq, Eq, Hash)]
enum HostKind {
    Name(Box<str>),
    Address(IpAddr),
}

impl Host {
    /// Parses a name, an IPv4 address, or an IPv6 address with or without brackets.
    ///
    /// # Errors
    /// Returns [`UrlErrorKind::Host`] for any other text.
    pub fn new(text: &str) -> Result<Self, UrlErrorKind> {
        let bracketed = text.strip_prefix('[').map(|rest| rest.strip_suffix(']'));
        if let Some(inside) = bracketed {
            let address = inside.and_then(|inside| inside.parse::<Ipv6Addr>().ok());
            return address.map(Self::from).ok_or(UrlErrorKind::Host);
        }
        if let Ok(address) = text.parse::<IpAddr>() {
            return Ok(Self(HostKind::Address(address)));
        }
        let is_label = |label: &str| {
            (1..=63).contains(&label.len())
                && label.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'))
        };
        // DNS resolvers treat a name that ends in a number as an IP address, and they disagree on
        // which address it means.
        let is_number = |label: &str| match label.strip_prefix("0x").or(label.strip_prefix("0X")) {
            Some(hex) => hex.bytes().all(|b| b.is_ascii_hexdigit()),
            None => label.bytes().all(|b| b.is_ascii_digit()),
        };
        let last = text.rsplit('.').next().unwrap_or_default();
        if text.len() > 253 || !text.split('.').all(is_label) || is_number(last) {
            return Err(UrlErrorKind::Host);
        }
        Ok(Self(HostKind::Name(text.to_ascii_lowercase().into())))
    }

    /// Returns the IP address, or `None` for a host name.
    #[must_use]
    pub fn address(&self) -> Option<IpAddr> {
        match self.0 {
            HostKind::Address(address) => Some(address),
            HostKind::Name(_) => None,
        }
    }
}

impl From<Ipv4Addr> for Host {
    fn from(address: Ipv4Addr) -> Self {
        Self(HostKind::Address(address.into()))
    }
}

impl From<Ipv6Addr> for Host {
    fn from(address: Ipv6Addr) -> Self {
        Self(HostKind::Address(address.into()))
    }
}

impl fmt::Display for Host {
    /// Formats the host for a URL, with brackets around an IPv6 address.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            HostKind::Name(name) => f.write_str(name),
            HostKind::Address(IpAddr::V4(address)) => address.fmt(f),
            HostKind::Address(IpAddr::V6(address)) => write!(f, "[{address}]"),
        }
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Host({self})")
    }
}

/// A RabbitMQ virtual host: 1 to 255 bytes without control characters.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct VirtualHost(Box<str>);

impl VirtualHost {
    /// Validates a name that is not percent-encoded.
    ///
    /// # Errors
    /// Returns [`UrlErrorKind::VirtualHost`] or [`UrlErrorKind::Control`].
    pub fn new(name: impl Into<Box<str>>) -> Result<Self, UrlErrorKind> {
        let name = name.into();
        if !(1..=255).contains(&name.len()) {
            return Err(UrlErrorKind::VirtualHost);
        }
        if name.chars().any(char::is_control) {
            return Err(UrlErrorKind::Control);
        }
        Ok(Self(name))
    }

    /// Returns the decoded name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}
