//! The tables and keys of a gateway's file.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::PathBuf;

use mesh_core::name::RealmName;
use serde::Deserialize;
use toml::Spanned;

use super::values::{
    self, AlgorithmName, Bus, Mailbox, ProfileName, Required as RequiredOf, Span, StageName, State,
};

/// A gateway's file.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Config {
    pub(crate) realm: RealmName,
    /// Its name among the gateways of its realm.
    pub(crate) gateway: Option<String>,
    #[serde(default = "values::usual_mailboxes")]
    pub(crate) mailboxes: Spanned<Vec<Mailbox>>,
    pub(crate) backbone: Bus,
    pub(crate) local: Bus,
    #[serde(default)]
    pub(crate) state: State,
    /// What realms are written to in of which nothing else is said.
    #[serde(default)]
    pub(crate) profile: ProfileName,
    #[serde(default)]
    pub(crate) limits: Limits,
    #[serde(default)]
    pub(crate) rate: Rate,
    #[serde(default)]
    pub(crate) policy: Policy,
    /// Guards that count and refuse nothing.
    #[serde(default)]
    pub(crate) shadow: Vec<Spanned<StageName>>,
    #[serde(default)]
    pub(crate) leases: Leases,
    #[serde(default)]
    pub(crate) sessions: Sessions,
    pub(crate) router: Option<Router>,
    pub(crate) security: Option<Security>,
    pub(crate) discovery: Option<Discovery>,
    #[serde(default)]
    pub(crate) peers: BTreeMap<RealmName, Peer>,
}

/// How much may be under way.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Limits {
    pub(crate) pending: Option<NonZeroUsize>,
    pub(crate) pending_per_realm: Option<NonZeroUsize>,
    pub(crate) max_bytes: Option<NonZeroUsize>,
    pub(crate) max_id_bytes: Option<NonZeroUsize>,
    /// How long a component has for its reply.
    pub(crate) timeout: Option<Span>,
    /// How long what is under way has when the gateway ends.
    pub(crate) close: Option<Span>,
    pub(crate) include_envelope: bool,
}

/// How much may come in.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Rate {
    pub(crate) per_realm: Option<Quota>,
    pub(crate) total: Option<Quota>,
    pub(crate) max_realms: Option<NonZeroUsize>,
}

/// So many at once, and so many a second from then on.
#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Quota {
    pub(crate) burst: std::num::NonZeroU32,
    pub(crate) per_second: std::num::NonZeroU32,
}

/// What other realms may reach.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Policy {
    /// How far the senders' clocks may be behind.
    pub(crate) leeway: Span,
    /// Paths that are closed to all.
    pub(crate) deny: Vec<Spanned<String>>,
    /// Whether realms may reach something that have no `allow` of their own.
    pub(crate) others: Others,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Others {
    #[default]
    Allow,
    Deny,
}

/// Leases of this realm's events.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Leases {
    pub(crate) lifetime: Option<Span>,
    pub(crate) longest: Option<Span>,
    pub(crate) per_realm: Option<NonZeroUsize>,
    pub(crate) total: Option<NonZeroUsize>,
}

/// Principals that are present somewhere.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Sessions {
    pub(crate) lifetime: Option<Span>,
    pub(crate) per_principal: Option<NonZeroUsize>,
    pub(crate) per_realm: Option<NonZeroUsize>,
    pub(crate) total: Option<NonZeroUsize>,
}

/// The realms above and right below.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Router {
    pub(crate) parent: Option<Spanned<RealmName>>,
    pub(crate) children: Vec<Spanned<RealmName>>,
}

/// Who has to prove itself, and how this realm does.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Security {
    pub(crate) required: Option<Spanned<RequiredOf>>,
    /// Realms whose legacy messages pass unproven.
    pub(crate) legacy: Vec<RealmName>,
    /// The file with this realm's private key, PEM.
    pub(crate) key: Option<Spanned<PathBuf>>,
    /// Its id in what is published.
    pub(crate) kid: Option<String>,
    pub(crate) algorithm: AlgorithmName,
}

impl Security {
    /// Who has to prove itself: all, unless told.
    pub(crate) fn required(&self) -> RequiredOf {
        self.required.as_ref().map(|required| required.get_ref().clone()).unwrap_or_default()
    }
}

/// How realms are found, and how this one is.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Discovery {
    /// Whether other realms are looked for.
    pub(crate) read: Option<bool>,
    /// Whether envelopes are posted straight to those that say where.
    pub(crate) direct: bool,
    /// Networks that are not public and may be connected to all the same.
    pub(crate) networks: Vec<Spanned<String>>,
    pub(crate) hosts: Vec<String>,
    pub(crate) ports: Vec<u16>,
    /// Certificates to trust instead of the system's, PEM.
    pub(crate) roots: Option<PathBuf>,
    pub(crate) serve: Option<Serve>,
}

/// Where this realm's document is served.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Serve {
    pub(crate) listen: SocketAddr,
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
    /// Where others post envelopes to, as they reach it; none is taken without.
    pub(crate) endpoint: Option<Spanned<String>>,
    /// The public keys that stand in the document: a JWKS.
    pub(crate) jwks: Option<PathBuf>,
}

/// What is said of one realm.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Peer {
    pub(crate) profile: Option<ProfileName>,
    /// What it may reach; nothing else then.
    pub(crate) allow: Option<Vec<Spanned<String>>>,
    pub(crate) rate: Option<Quota>,
    /// Its public keys: a JWKS.
    pub(crate) jwks: Option<PathBuf>,
    /// Where its document is, if not where its name says.
    pub(crate) document: Option<Spanned<String>>,
}
