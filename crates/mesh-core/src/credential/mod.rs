//! Credentials and broker URLs (protocol §5).
//!
//! A [`Credential`] is *scoped*: it belongs to one principal. A [`Bootstrap`] is a plain URL
//! without a principal, used before the mesh can issue credentials. [`Document`] parses either. A
//! new node joins with an [`EnrolmentToken`].
//!
//! This module does no I/O: the caller reads the file named by `MESH_CREDENTIAL`. Passwords never
//! appear in `Debug` or `Display` output or in errors.
//!
//! ```
//! use mesh_core::credential::{BrokerUrl, Credential};
//!
//! let credential = Credential::parse(format!(
//!     r#"{{"url": "tls://n1_mail:p%40ss@bus.example", "fingerprint": "{}",
//!         "node": "n1", "module": "mail"}}"#,
//!     "ab".repeat(32),
//! ))?;
//! let BrokerUrl::Nats { server } = credential.url() else { panic!() };
//! let login = server.login().unwrap();
//! assert_eq!((login.user(), login.password().expose()), ("n1_mail", "p@ss"));
//! assert_eq!(server.port(), 4222);
//! assert!(format!("{credential:?}").contains("[redacted]"));
//! # Ok::<(), mesh_core::credential::CredentialError>(())
//! ```

mod address;
mod fingerprint;
mod secret;
mod trust;
mod url;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

pub use address::ServerAddress;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use base64::engine::{DecodePaddingMode, Engine};
use base64::{DecodeError, alphabet};
use bytes::Bytes;
pub use fingerprint::{Fingerprint, FingerprintError, Fingerprints};
pub use secret::{InsecureFileMode, Secret};
use serde::Serialize;
pub use trust::ServerTrust;
pub use url::{
    BrokerUrl, Host, Login, Protocol, Server, ServerUrl, UrlError, UrlErrorKind, VirtualHost,
    redact_url,
};

use crate::cutover::UserPhase;
use crate::identity::Principal;
use crate::json::{JsonError, JsonErrorKind, JsonText, Members, ValueError, expect_string};
use crate::name::{
    ConsumerName, EventName, InstanceName, ModuleName, NameError, NodeName, TokenId,
};
use crate::text;

/// The maximum size of a credential document or enrolment token, in bytes.
pub const MAX_DOCUMENT_BYTES: usize = 64 * 1024;

/// A scoped credential, which belongs to one principal. It holds the principal, a broker URL and
/// the server certificates to accept.
///
/// A document with any of `fingerprint`, `ca`, `creds`, `node`, `module`, `name` or `kind` must
/// contain every field that its kind requires. Unknown fields are ignored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credential {
    principal: Principal,
    url: BrokerUrl,
    servers: Vec<ServerAddress>,
    trust: ServerTrust,
    creds: Option<String>,
    mesh: Option<InstanceName>,
    consumer: Option<ConsumerName>,
    legacy: LegacyModules,
    successors: Successors,
    phase: Option<UserPhase>,
}

/// The modules that inherit queues through a bridge, each with the events that its queues become.
pub type Successors = BTreeMap<ModuleName, BTreeSet<EventName>>;

/// The modules on an AMQP bus that implement only the legacy protocol, and so do not identify
/// themselves with `user_id` (protocol §7).
///
/// In a credential, this is the optional field `legacy`: `true` or a list of module names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LegacyModules {
    /// The listed modules. The default is an empty list.
    Listed(BTreeSet<ModuleName>),
    /// Every client of the bus.
    All,
}

impl Default for LegacyModules {
    fn default() -> Self {
        Self::Listed(BTreeSet::new())
    }
}

impl LegacyModules {
    /// Returns whether `module` is a legacy module.
    #[must_use]
    pub fn contains(&self, module: &ModuleName) -> bool {
        match self {
            Self::Listed(modules) => modules.contains(module),
            Self::All => true,
        }
    }

    /// Returns whether the bus has no legacy modules.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Listed(modules) if modules.is_empty())
    }
}

/// Formats as `all modules`, `no modules` or a comma-separated list.
impl fmt::Display for LegacyModules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str("all modules"),
            Self::Listed(modules) if modules.is_empty() => f.write_str("no modules"),
            Self::Listed(modules) => {
                f.write_str(&Vec::from_iter(modules.iter().map(ModuleName::as_str)).join(", "))
            }
        }
    }
}

/// An unscoped broker URL, used before the mesh can issue credentials. It has no principal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bootstrap {
    url: BrokerUrl,
}

/// The contents of the file named by `MESH_CREDENTIAL`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "nearly every document is the larger kind")]
pub enum Document {
    /// A document that names its principal.
    Scoped(Credential),
    /// A plain URL, a JSON string containing a URL, or an object with only `url`.
    Bootstrap(Bootstrap),
}

impl Document {
    /// Parses either form, ignoring surrounding whitespace.
    ///
    /// # Errors
    /// Returns [`CredentialError`] with the field and, if known, the offset.
    pub fn parse(document: impl AsRef<[u8]>) -> Result<Self, CredentialError> {
        let document = document.as_ref();
        check_size(document)?;
        let text = text::decode(document)
            .map_err(|cause| error(DOCUMENT, CredentialErrorKind::Encoding(cause)))?;
        let document = text.as_bytes();
        let start = document.iter().position(|b| !b.is_ascii_whitespace());
        match start.map(|start| document[start]) {
            Some(b'{') => {}
            Some(b'"') => {
                let text = JsonText::new(Bytes::copy_from_slice(document))
                    .map_err(|cause| error(DOCUMENT, CredentialErrorKind::Json(cause)))?;
                let text: String = text
                    .decode()
                    .map_err(|_| error(DOCUMENT, json_error(JsonErrorKind::Unexpected, 0)))?;
                return Bootstrap::from_url(&text).map(Self::Bootstrap);
            }
            _ => return Bootstrap::from_url(text.trim_ascii()).map(Self::Bootstrap),
        }
        let fields = FieldReader::new(document)?;
        let scoped = ["kind", "fingerprint", "ca", "creds", "node", "module", "name"];
        if scoped.iter().any(|field| fields.has(field)) {
            Credential::read(&fields).map(Self::Scoped)
        } else {
            Bootstrap::from_url(&fields.required("url")?).map(Self::Bootstrap)
        }
    }
}

impl Credential {
    /// Creates a credential.
    ///
    /// # Errors
    /// Returns [`CredentialErrorKind::Url`] if a remote `url` lacks a user and password.
    pub fn new(
        principal: Principal,
        url: BrokerUrl,
        trust: ServerTrust,
    ) -> Result<Self, CredentialError> {
        Ok(Self::from_parts(principal, require_login(url)?, trust))
    }

    /// Creates a credential that logs in to NATS with the user JWT and seed in the `.creds` file at
    /// `path`.
    ///
    /// # Errors
    /// Returns [`CredentialErrorKind::Expected`] unless `url` is a NATS URL without a login, and
    /// [`CredentialErrorKind::Missing`] if `path` is empty.
    pub fn with_creds_file(
        principal: Principal,
        url: BrokerUrl,
        trust: ServerTrust,
        path: String,
    ) -> Result<Self, CredentialError> {
        if !matches!(&url, BrokerUrl::Nats { server } if server.login().is_none()) {
            let expected = "a tls:// URL without a login, because `creds` is set,";
            return Err(error("url", CredentialErrorKind::Expected { expected, offset: 0 }));
        }
        if path.is_empty() {
            return Err(error("creds", CredentialErrorKind::Missing));
        }
        Ok(Self { creds: Some(path), ..Self::from_parts(principal, url, trust) })
    }

    fn from_parts(principal: Principal, url: BrokerUrl, trust: ServerTrust) -> Self {
        Self {
            principal,
            url,
            servers: Vec::new(),
            trust,
            creds: None,
            mesh: None,
            consumer: None,
            legacy: LegacyModules::default(),
            successors: Successors::new(),
            phase: None,
        }
    }

    /// Parses a scoped credential document.
    ///
    /// # Errors
    /// Returns [`CredentialError`], with [`CredentialErrorKind::Unscoped`] for a bootstrap URL.
    pub fn parse(document: impl AsRef<[u8]>) -> Result<Self, CredentialError> {
        match Document::parse(document)? {
            Document::Scoped(credential) => Ok(credential),
            Document::Bootstrap(_) => Err(error(DOCUMENT, CredentialErrorKind::Unscoped)),
        }
    }

    fn read(fields: &FieldReader<'_>) -> Result<Self, CredentialError> {
        let kind = fields.optional("kind")?;
        let principal = match kind.as_deref() {
            None | Some("module") => {
                Principal::Module { node: fields.name("node")?, module: fields.name("module")? }
            }
            Some("host") => Principal::Host { node: fields.name("node")? },
            Some("builder") => Principal::Builder { node: fields.name("node")? },
            Some("person") => Principal::Person { name: fields.name("name")? },
            // A controller may be identified by its node.
            Some("controller") if !fields.has("name") && fields.has("node") => {
                Principal::Controller { name: fields.name("node")? }
            }
            Some("controller") => Principal::Controller { name: fields.name("name")? },
            Some("gateway") => Principal::Gateway { name: fields.name("name")? },
            Some(_) => {
                let kinds = "module, host, builder, person, controller or gateway";
                return Err(fields.expected("kind", kinds));
            }
        };
        let mesh = fields.has("mesh").then(|| fields.name("mesh")).transpose()?;
        let consumer = fields.has("consumer").then(|| fields.name("consumer")).transpose()?;
        let legacy = fields.legacy()?;
        let successors = fields.successors()?;
        let phase = fields.phase()?;
        let credential = match fields.optional("creds")? {
            Some(path) => Self::with_creds_file(principal, fields.url()?, fields.trust()?, path)?,
            None => Self::new(principal, fields.url()?, fields.trust()?)?,
        };
        let servers = fields.servers()?;
        Ok(Self { servers, mesh, consumer, legacy, successors, phase, ..credential })
    }

    /// Sets the [members of the cluster](Self::servers).
    #[must_use]
    pub fn with_servers(self, servers: Vec<ServerAddress>) -> Self {
        Self { servers, ..self }
    }

    /// Returns the members of the cluster, which share the login and the accepted certificates.
    /// The URL names one of them. Default: none, for a single server.
    #[must_use]
    pub fn servers(&self) -> &[ServerAddress] {
        &self.servers
    }

    /// Sets the legacy modules of the bus.
    #[must_use]
    pub fn with_legacy(self, legacy: LegacyModules) -> Self {
        Self { legacy, ..self }
    }

    /// Returns the legacy modules of the bus. Default: none.
    #[must_use]
    pub fn legacy(&self) -> &LegacyModules {
        &self.legacy
    }

    /// Sets the [`consumer`](Self::consumer).
    #[must_use]
    pub fn with_consumer(self, consumer: Option<ConsumerName>) -> Self {
        Self { consumer, ..self }
    }

    /// Returns the module's event consumer on NATS, or `None` for the default, `<node>_<module>`.
    #[must_use]
    pub fn consumer(&self) -> Option<&ConsumerName> {
        self.consumer.as_ref()
    }

    /// Sets the modules for which a bridge with this credential may take queues.
    #[must_use]
    pub fn with_successors(self, successors: Successors) -> Self {
        Self { successors, ..self }
    }

    /// Returns the key `for` of the module's assignment. Its issuer has checked that each of these
    /// modules consumes its events.
    #[must_use]
    pub fn successors(&self) -> &Successors {
        &self.successors
    }

    /// Sets the [`phase`](Self::phase).
    #[must_use]
    pub fn with_phase(self, phase: UserPhase) -> Self {
        Self { phase: Some(phase), ..self }
    }

    /// Returns the phase of the cutover, which only a `.move` file names. Default: `Armed`.
    #[must_use]
    pub fn phase(&self) -> UserPhase {
        self.phase.unwrap_or_default()
    }

    /// Sets the [ID of the mesh](Self::mesh).
    #[must_use]
    pub fn with_mesh(self, mesh: InstanceName) -> Self {
        Self { mesh: Some(mesh), ..self }
    }

    /// Returns the ID of the mesh that issued the credential, if it has one. The ID is random and
    /// not secret. It separates the state of different meshes on one machine.
    #[must_use]
    pub fn mesh(&self) -> Option<&InstanceName> {
        self.mesh.as_ref()
    }

    /// Returns the name that selects the mesh's state on this machine: the [ID](Self::mesh), or else
    /// a name derived from the broker's host, port and virtual host. Returns `None` for `mem:`.
    #[must_use]
    pub fn mesh_id(&self) -> Option<InstanceName> {
        let server = self.url.server()?;
        if self.mesh.is_some() {
            return self.mesh.clone();
        }
        let protocol = match &self.url {
            BrokerUrl::Amqps { vhost, .. } => Protocol::Amqp { vhost: vhost.clone() },
            _ => Protocol::Nats,
        };
        ServerAddress::from(server).mesh_id(&protocol)
    }

    /// Returns the principal.
    #[must_use]
    pub fn principal(&self) -> &Principal {
        &self.principal
    }

    /// Returns the broker URL. A remote URL has a user and password, unless there is a
    /// [`.creds` file](Self::creds_file).
    #[must_use]
    pub fn url(&self) -> &BrokerUrl {
        &self.url
    }

    /// Returns the path of the `.creds` file with which to log in, if the server uses JWT accounts.
    #[must_use]
    pub fn creds_file(&self) -> Option<&str> {
        self.creds.as_deref()
    }

    /// Returns the server certificates to accept.
    #[must_use]
    pub fn trust(&self) -> &ServerTrust {
        &self.trust
    }

    /// Serializes the credential, including the password.
    ///
    /// # Errors
    /// Returns [`CredentialErrorKind::Expected`] for an enrolment principal, which uses a token
    /// instead.
    pub fn to_document(&self) -> Result<Secret, CredentialError> {
        let (kind, name) = self.principal.inbox_tokens();
        let mut wire = CredentialWire {
            kind: Some(kind),
            url: self.url.expose(),
            servers: &self.servers,
            fingerprint: self.trust.fingerprint_field(),
            ca: self.trust.ca(),
            creds: self.creds_file(),
            mesh: self.mesh.as_ref().map(InstanceName::as_str),
            consumer: self.consumer.as_ref(),
            successors: Some(&self.successors).filter(|it| !it.is_empty()),
            phase: self.phase,
            legacy: match &self.legacy {
                LegacyModules::All => Some(true.into()),
                LegacyModules::Listed(modules) if modules.is_empty() => None,
                LegacyModules::Listed(modules) => {
                    Some(modules.iter().map(ModuleName::as_str).collect())
                }
            },
            ..CredentialWire::default()
        };
        match &self.principal {
            Principal::Module { node, module } => {
                wire.kind = None;
                wire.node = Some(node.as_str());
                wire.module = Some(module.as_str());
                // The legacy protocol has no list of fingerprints.
                let has_one_pin = self.trust.pins().is_some_and(|pins| pins.iter().len() == 1);
                if self.legacy.contains(module) && has_one_pin {
                    wire.fingerprint = wire.fingerprint.map(|mut list| list[0].take());
                }
            }
            Principal::Host { .. } | Principal::Builder { .. } => wire.node = Some(name),
            Principal::Person { .. } | Principal::Controller { .. } | Principal::Gateway { .. } => {
                wire.name = Some(name);
            }
            Principal::Enrolment { .. } => {
                let expected = "a principal other than an enrolment";
                return Err(error("kind", CredentialErrorKind::Expected { expected, offset: 0 }));
            }
        }
        // Serializing strings cannot fail.
        Ok(Secret::new(serde_json::to_string(&wire).unwrap_or_default()))
    }
}

/// The JSON document of a [`Credential`].
#[derive(Serialize, Default)]
struct CredentialWire<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<&'a str>,
    url: String,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    servers: &'a [ServerAddress],
    #[serde(skip_serializing_if = "Option::is_none")]
    fingerprint: Option<serde_json::Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ca: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    creds: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    module: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    mesh: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    consumer: Option<&'a ConsumerName>,
    #[serde(skip_serializing_if = "Option::is_none")]
    legacy: Option<serde_json::Value>,
    #[serde(rename = "for", skip_serializing_if = "Option::is_none")]
    successors: Option<&'a Successors>,
    #[serde(skip_serializing_if = "Option::is_none")]
    phase: Option<UserPhase>,
}

impl Bootstrap {
    /// Parses a plain URL, a JSON string containing a URL, or an object with only `url`.
    ///
    /// # Errors
    /// Returns [`CredentialError`], with [`CredentialErrorKind::Scoped`] for a scoped credential.
    pub fn parse(document: impl AsRef<[u8]>) -> Result<Self, CredentialError> {
        match Document::parse(document)? {
            Document::Bootstrap(bootstrap) => Ok(bootstrap),
            Document::Scoped(_) => Err(error(DOCUMENT, CredentialErrorKind::Scoped)),
        }
    }

    fn from_url(text: &str) -> Result<Self, CredentialError> {
        require_login(url(text)?).map(|url| Self { url })
    }

    /// Returns the broker URL. A remote URL always has a user and password.
    #[must_use]
    pub fn url(&self) -> &BrokerUrl {
        &self.url
    }
}

fn json_error(kind: JsonErrorKind, offset: usize) -> CredentialErrorKind {
    CredentialErrorKind::Json(JsonError { kind, offset })
}

impl From<&Credential> for Principal {
    fn from(credential: &Credential) -> Self {
        credential.principal().clone()
    }
}

/// base64url that is encoded without padding and decoded with or without.
const BASE64URL: GeneralPurpose = GeneralPurpose::new(
    &alphabet::URL_SAFE,
    GeneralPurposeConfig::new()
        .with_encode_padding(false)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// The token with which a node joins the mesh: the base64url encoding of `{url, fingerprint, id,
/// secret, node, controllerKey}`, with `servers` for a cluster. `ca` can replace `fingerprint`.
/// Unknown fields are ignored.
///
/// The fingerprint lets the node authenticate the broker, and the controller's key lets it verify
/// the reply to its enrolment request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnrolmentToken {
    url: BrokerUrl,
    servers: Vec<ServerAddress>,
    trust: ServerTrust,
    id: TokenId,
    /// The login made of the user name `enrol.<id>` and the token's secret.
    token_login: Login,
    node: NodeName,
    controller_key: ControllerKey,
}

/// The controller's Ed25519 public key. The text form is base64url.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct ControllerKey([u8; 32]);

impl EnrolmentToken {
    /// Creates a token for `node`.
    ///
    /// # Errors
    /// Returns [`CredentialErrorKind::Missing`] if `secret` is empty, and
    /// [`CredentialErrorKind::Expected`] if it contains a control character.
    pub fn new(
        id: TokenId,
        secret: Secret,
        node: NodeName,
        url: BrokerUrl,
        trust: ServerTrust,
        controller_key: ControllerKey,
    ) -> Result<Self, CredentialError> {
        // An enrolment user has the same name on every broker.
        let user = Principal::Enrolment { token: id.clone() }.amqp_user();
        let token_login = Login::new(user, secret).map_err(|kind| {
            let missing = matches!(kind, UrlErrorKind::Password);
            let expected = CredentialErrorKind::Expected {
                expected: "text without control characters",
                offset: 0,
            };
            error("secret", if missing { CredentialErrorKind::Missing } else { expected })
        })?;
        Ok(Self { url, servers: Vec::new(), trust, id, token_login, node, controller_key })
    }

    /// Sets the [members of the cluster](Self::servers).
    #[must_use]
    pub fn with_servers(self, servers: Vec<ServerAddress>) -> Self {
        Self { servers, ..self }
    }

    /// Returns the members of the cluster, as [`Credential::servers`] does.
    #[must_use]
    pub fn servers(&self) -> &[ServerAddress] {
        &self.servers
    }

    /// Parses the base64url text, ignoring surrounding whitespace.
    ///
    /// # Errors
    /// Returns [`CredentialError`] with the field and, if known, the offset.
    pub fn parse(text: &str) -> Result<Self, CredentialError> {
        check_size(text.as_bytes())?;
        let document = BASE64URL
            .decode(text.trim_ascii())
            .map_err(|cause| error(DOCUMENT, base64_error(&cause)))?;
        let fields = FieldReader::new(&document)?;
        let key: ControllerKey = fields
            .required("controllerKey")?
            .parse()
            .map_err(|kind| error("controllerKey", kind))?;
        let token = Self::new(
            fields.name("id")?,
            Secret::new(fields.required("secret")?),
            fields.name("node")?,
            fields.url()?,
            fields.trust()?,
            key,
        )?;
        Ok(token.with_servers(fields.servers()?))
    }

    /// Encodes the token as base64url, including the secret.
    ///
    /// # Errors
    /// Does not fail in practice, since all fields are strings.
    pub fn to_text(&self) -> Result<Secret, CredentialError> {
        #[derive(Serialize)]
        #[serde(rename_all = "camelCase")]
        struct Wire<'a> {
            url: String,
            #[serde(skip_serializing_if = "<[_]>::is_empty")]
            servers: &'a [ServerAddress],
            #[serde(skip_serializing_if = "Option::is_none")]
            fingerprint: Option<serde_json::Value>,
            #[serde(skip_serializing_if = "Option::is_none")]
            ca: Option<&'a str>,
            id: &'a TokenId,
            secret: &'a str,
            node: &'a NodeName,
            controller_key: String,
        }
        let wire = Wire {
            url: self.url.expose(),
            servers: &self.servers,
            fingerprint: self.trust.fingerprint_field(),
            ca: self.trust.ca(),
            id: &self.id,
            secret: self.secret().expose(),
            node: &self.node,
            controller_key: self.controller_key.to_string(),
        };
        match serde_json::to_vec(&wire) {
            Ok(document) => Ok(Secret::new(BASE64URL.encode(document))),
            Err(_) => Err(error(DOCUMENT, CredentialErrorKind::Missing)),
        }
    }

    /// Returns the token ID.
    #[must_use]
    pub fn id(&self) -> &TokenId {
        &self.id
    }

    /// Returns the secret.
    #[must_use]
    pub fn secret(&self) -> &Secret {
        self.token_login.password()
    }

    /// Returns the login from the URL if present, and otherwise `enrol.<id>` with the secret.
    #[must_use]
    pub fn login(&self) -> &Login {
        self.url.server().and_then(Server::login).unwrap_or(&self.token_login)
    }

    /// Returns the node that the token enrols.
    #[must_use]
    pub fn node(&self) -> &NodeName {
        &self.node
    }

    /// Returns the broker URL, which need not contain a login.
    #[must_use]
    pub fn url(&self) -> &BrokerUrl {
        &self.url
    }

    /// Returns the server certificates to accept.
    #[must_use]
    pub fn trust(&self) -> &ServerTrust {
        &self.trust
    }

    /// Returns the key that must sign the controller's reply.
    #[must_use]
    pub fn controller_key(&self) -> &ControllerKey {
        &self.controller_key
    }
}

impl ControllerKey {
    /// Wraps a raw key.
    #[must_use]
    pub const fn from_bytes(key: [u8; 32]) -> Self {
        Self(key)
    }
}

impl FromStr for ControllerKey {
    type Err = CredentialErrorKind;

    fn from_str(text: &str) -> Result<Self, CredentialErrorKind> {
        let bytes = BASE64URL.decode(text).map_err(|cause| base64_error(&cause))?;
        let expected = "32 bytes in base64url";
        match bytes.try_into() {
            Ok(key) => Ok(Self(key)),
            Err(_) => Err(CredentialErrorKind::Expected { expected, offset: 0 }),
        }
    }
}

impl fmt::Display for ControllerKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&BASE64URL.encode(self.0))
    }
}

impl fmt::Debug for ControllerKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ControllerKey({self})")
    }
}

/// Keeps only the offset, because base64's own message would quote part of the secret.
fn base64_error(cause: &DecodeError) -> CredentialErrorKind {
    let offset = match *cause {
        DecodeError::InvalidByte(offset, _) | DecodeError::InvalidLastSymbol { offset, .. } => {
            offset
        }
        DecodeError::InvalidLength(length) => length,
        DecodeError::InvalidPadding => 0,
    };
    CredentialErrorKind::Base64 { offset }
}

impl From<&EnrolmentToken> for Principal {
    fn from(token: &EnrolmentToken) -> Self {
        Self::Enrolment { token: token.id().clone() }
    }
}

/// The field name for errors that concern the whole document.
const DOCUMENT: &str = "document";

struct FieldReader<'a>(Members<'a>);

impl<'a> FieldReader<'a> {
    fn new(document: &'a [u8]) -> Result<Self, CredentialError> {
        match Members::parse(document) {
            Ok(fields) => Ok(Self(fields)),
            Err(cause) => Err(error(DOCUMENT, CredentialErrorKind::Json(cause))),
        }
    }

    fn has(&self, field: &str) -> bool {
        self.0.value(field).is_some()
    }

    fn optional(&self, field: &'static str) -> Result<Option<String>, CredentialError> {
        match self.0.text(field) {
            Ok(text) => Ok(text.map(Into::into)),
            Err(cause) => Err(type_error(field, cause)),
        }
    }

    fn required(&self, field: &'static str) -> Result<String, CredentialError> {
        self.optional(field)?.ok_or_else(|| error(field, CredentialErrorKind::Missing))
    }

    fn name<T>(&self, field: &'static str) -> Result<T, CredentialError>
    where
        T: TryFrom<String, Error = NameError>,
    {
        T::try_from(self.required(field)?)
            .map_err(|cause| error(field, CredentialErrorKind::Name(cause)))
    }

    fn url(&self) -> Result<BrokerUrl, CredentialError> {
        url(&self.required("url")?)
    }

    fn servers(&self) -> Result<Vec<ServerAddress>, CredentialError> {
        let list = self.0.value("servers").map_or("[]", |value| value.text);
        serde_json::from_str(list).map_err(|_| self.expected("servers", "a list of host:port"))
    }

    fn trust(&self) -> Result<ServerTrust, CredentialError> {
        match self.optional("ca")? {
            None => self.fingerprints().map(ServerTrust::Pinned),
            // Ignoring either field would accept certificates that its author meant to exclude.
            Some(_) if self.has("fingerprint") => {
                Err(self.expected("ca", "either `ca` or `fingerprint`"))
            }
            Some(text) if text == ServerTrust::SYSTEM => Ok(ServerTrust::SystemRoots),
            Some(text) if text.contains(ServerTrust::PEM_BEGIN) => {
                Ok(ServerTrust::Authorities(text))
            }
            Some(_) => Err(self.expected("ca", "certificates in PEM format, or \"system\",")),
        }
    }

    /// Reads one fingerprint or a list.
    fn fingerprints(&self) -> Result<Fingerprints, CredentialError> {
        const FIELD: &str = "fingerprint";
        let Some(value) = self.0.value(FIELD) else {
            return Err(error(FIELD, CredentialErrorKind::Missing));
        };
        let texts: Vec<String> = if value.text.starts_with('[') {
            serde_json::from_str(value.text).map_err(|_| ())
        } else {
            expect_string(value).map(|one| vec![one.into()]).map_err(|_| ())
        }
        .map_err(|()| self.expected(FIELD, "a fingerprint or a list of them"))?;
        let fingerprints: Result<Vec<Fingerprint>, _> =
            texts.iter().map(|text| text.parse()).collect();
        let fingerprints =
            fingerprints.map_err(|cause| error(FIELD, CredentialErrorKind::Fingerprint(cause)))?;
        Fingerprints::new(fingerprints).ok_or_else(|| self.expected(FIELD, "1 to 8 fingerprints"))
    }

    fn legacy(&self) -> Result<LegacyModules, CredentialError> {
        match self.0.value("legacy").map(|value| value.text) {
            None | Some("false") => Ok(LegacyModules::default()),
            Some("true") => Ok(LegacyModules::All),
            Some(list) => serde_json::from_str(list)
                .map(LegacyModules::Listed)
                .map_err(|_| self.expected("legacy", "true, false or a list of module names")),
        }
    }

    fn successors(&self) -> Result<Successors, CredentialError> {
        serde_json::from_str(self.0.value("for").map_or("{}", |value| value.text))
            .map_err(|_| self.expected("for", "an object with a list of events for each module"))
    }

    fn phase(&self) -> Result<Option<UserPhase>, CredentialError> {
        let phases = "armed, switching, switched, rolling-back or unordered";
        let phase = self.optional("phase")?.map(|name| serde_json::from_value(name.into()));
        phase.transpose().map_err(|_| self.expected("phase", phases))
    }

    /// Returns the error for a field with an unexpected value.
    fn expected(&self, field: &'static str, expected: &'static str) -> CredentialError {
        let offset = self.0.value(field).map_or(0, |value| value.offset);
        error(field, CredentialErrorKind::Expected { expected, offset })
    }
}

fn url(text: &str) -> Result<BrokerUrl, CredentialError> {
    text.parse().map_err(|cause| error("url", CredentialErrorKind::Url(cause)))
}

/// Requires a login for remote brokers, so that a client library's default is never used.
fn require_login(url: BrokerUrl) -> Result<BrokerUrl, CredentialError> {
    match url.server() {
        Some(server) if server.login().is_none() => {
            let cause = UrlError { kind: UrlErrorKind::User, offset: 0 };
            Err(error("url", CredentialErrorKind::Url(cause)))
        }
        _ => Ok(url),
    }
}

fn check_size(document: &[u8]) -> Result<(), CredentialError> {
    let found = document.len();
    if found > MAX_DOCUMENT_BYTES {
        return Err(error(DOCUMENT, CredentialErrorKind::TooLarge { found }));
    }
    Ok(())
}

fn error(field: &'static str, kind: CredentialErrorKind) -> CredentialError {
    CredentialError { field, kind }
}

fn type_error(field: &'static str, cause: ValueError) -> CredentialError {
    let ValueError { expected, offset } = cause;
    error(field, CredentialErrorKind::Expected { expected, offset })
}

/// The error returned for an invalid credential, bootstrap URL or token. Never contains the input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid {field}: {kind}")]
#[non_exhaustive]
pub struct CredentialError {
    /// The invalid field, or `"document"`.
    pub field: &'static str,
    /// The kind of error.
    pub kind: CredentialErrorKind,
}

/// The kinds of [`CredentialError`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CredentialErrorKind {
    /// The input is longer than [`MAX_DOCUMENT_BYTES`].
    #[error("{found} bytes long, at most {MAX_DOCUMENT_BYTES} are allowed")]
    TooLarge {
        /// The actual length in bytes.
        found: usize,
    },
    /// The input is not UTF-8.
    #[error("{0}")]
    Encoding(text::NotUtf8),
    /// The input is invalid JSON or has a duplicate key.
    #[error("{0}")]
    Json(JsonError),
    /// The token is not valid base64url.
    #[error("invalid base64url at offset {offset}")]
    Base64 {
        /// Byte offset in the token.
        offset: usize,
    },
    /// A required field is missing.
    #[error("missing")]
    Missing,
    /// A value has the wrong type or format.
    #[error("expected {expected} at offset {offset}")]
    Expected {
        /// A description of the expected value.
        expected: &'static str,
        /// Byte offset of the value in the document.
        offset: usize,
    },
    /// A name is invalid.
    #[error("{0}")]
    Name(NameError),
    /// The URL is invalid. The offset is relative to the URL.
    #[error("{} at offset {}", .0.kind, .0.offset)]
    Url(UrlError),
    /// A fingerprint is invalid. The offset is relative to the fingerprint.
    #[error("{0}")]
    Fingerprint(FingerprintError),
    /// Expected a scoped credential but found only a broker URL.
    #[error(
        "expected a credential with an identity and a certificate fingerprint, found only a broker URL"
    )]
    Unscoped,
    /// Expected a bootstrap URL but found a scoped credential.
    #[error("expected only a broker URL, found a full credential")]
    Scoped,
}
