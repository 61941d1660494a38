//! The inputs and results of composition.

use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::sync::Arc;

use mesh_core::identity::Principal;
use mesh_core::mx::MailboxKind;
use mesh_core::name::{InstanceName, RealmName, TokenId};
use mesh_core::permissions::{Direction, Effect, Permissions, ResponseBudget, Rule};
use mesh_core::port::QueueGroup;
use mesh_manifest::Diagnostic;
use sha2::{Digest as _, Sha256};

/// The contents of a mesh file or manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Source<'a> {
    /// The file name to use in diagnostics and grant locations.
    pub file: &'a str,
    /// The file's text.
    pub text: &'a str,
}

/// Inputs that are not in the mesh files: enrolment tokens, revoked users and gateways.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ComposeOptions {
    /// The enrolment tokens that are still unused.
    pub enrolments: BTreeSet<TokenId>,
    /// The names of revoked users, such as `person.ada`, who get no account.
    pub revoked: BTreeSet<String>,
    /// Gateways whose backbone is an account of this server.
    pub gateways: Vec<Gateway>,
}

/// A realm's gateway on a backbone (protocol §8).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gateway {
    /// The gateway's name.
    pub name: InstanceName,
    /// The gateway's realm.
    pub realm: RealmName,
    /// The kinds of its own mailboxes.
    pub kinds: Vec<MailboxKind>,
    /// The mailboxes that it publishes to.
    pub peers: Vec<(RealmName, MailboxKind)>,
    /// The queue group that the realm's gateways share.
    pub group: Option<QueueGroup>,
}

/// An account of the mesh's server (protocol §4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Account {
    /// The system account, which has no users.
    Sys,
    /// Contains the streams and the controller.
    Bus,
    /// Contains all other users, and their requests and replies.
    Edge,
    /// Contains everything in the one-account layout.
    Mesh,
    /// Contains the gateways of realms. It is rendered only if it has users.
    Backbone,
    /// Contains the shared gateway state of the realm with this [number](Self::realm_number). It is
    /// rendered only if it has users.
    State(u64),
    /// The internal bus of the realm with this [number](Self::realm_number). It is rendered only if
    /// it has users.
    Realm(u64),
}

impl Account {
    /// Returns the number in the names of a realm's accounts. It is derived from the realm's name,
    /// so adding or removing a realm never moves another realm's users or data.
    #[must_use]
    pub fn realm_number(realm: &RealmName) -> u64 {
        let digest = Sha256::digest(realm.as_str());
        digest.iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    /// Returns whether the account belongs to the federation rather than the mesh.
    #[must_use]
    pub fn is_federation(self) -> bool {
        matches!(self, Self::Backbone | Self::State(_) | Self::Realm(_))
    }
}

impl Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sys => f.write_str("SYS"),
            Self::Bus => f.write_str("BUS"),
            Self::Edge => f.write_str("EDGE"),
            Self::Mesh => f.write_str("MESH"),
            Self::Backbone => f.write_str("BACKBONE"),
            Self::State(realm) => write!(f, "STATE_{realm}"),
            Self::Realm(realm) => write!(f, "REALM_{realm}"),
        }
    }
}

/// A broker user and its grants.
///
/// A user's name consists of the two subject tokens that identify its inbox: `mail.n1`, `host.n1`,
/// `builder.n1`, `person.ada`, `enrol.<token>` or `gateway.<name>`. The controller's user is
/// `controller`. If the bus is split into the BUS and EDGE accounts, it also has `controller-edge`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    pub(super) name: String,
    pub(super) account: Account,
    pub(super) principal: Principal,
    pub(super) location: Option<FieldLocation>,
    pub(super) grants: Vec<Grant>,
    pub(super) responses: Option<ResponseBudget>,
}

impl User {
    /// Returns the login name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the name that commands and credential files use on every broker: `n1.mail` for a
    /// module, and otherwise the login name.
    #[must_use]
    pub fn display_name(&self) -> String {
        match self.principal {
            Principal::Module { .. } if !self.account.is_federation() => self.principal.amqp_user(),
            _ => self.name.clone(),
        }
    }

    /// Returns the user's nats-server account.
    #[must_use]
    pub fn account(&self) -> Account {
        self.account
    }

    /// Returns the user's principal. All controller instances share one user, whose principal has
    /// the default instance name, `c1`.
    #[must_use]
    pub fn principal(&self) -> &Principal {
        &self.principal
    }

    /// Returns the location of the user's definition in the mesh file, if it has one.
    #[must_use]
    pub fn location(&self) -> Option<&FieldLocation> {
        self.location.as_ref()
    }

    /// Returns the user's grants. Without any, everything is denied.
    #[must_use]
    pub fn grants(&self) -> &[Grant] {
        &self.grants
    }

    /// Returns the `allow_responses` limit, or `None` if the user can reply only to the inboxes
    /// that its publish grants cover.
    #[must_use]
    pub fn responses(&self) -> Option<ResponseBudget> {
        self.responses
    }

    /// Returns the grants as broker permissions.
    #[must_use]
    pub fn permissions(&self) -> Permissions {
        let grants = self.grants.iter();
        let rules = grants.map(|grant| (grant.direction, grant.effect, grant.rule.clone()));
        Permissions::from_rules(rules, self.responses)
    }
}

/// A permission rule and its origin.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Grant {
    /// Whether it applies to publishing or subscribing.
    pub direction: Direction,
    /// Whether it allows or denies.
    pub effect: Effect,
    /// The subject filter. A deny rule has no queue group.
    pub rule: Rule,
    /// The field or protocol rule that the grant is derived from.
    pub source: GrantSource,
}

/// The origin of a [`Grant`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GrantSource {
    /// A field in a manifest or the mesh file.
    Field(FieldLocation),
    /// A description of the protocol rule that applies to this kind of user.
    Rule(&'static str),
}

/// The location of a field, displayed as `file:line:column: field`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct FieldLocation {
    /// The [`Source::file`] name.
    pub file: Arc<str>,
    /// The one-based line.
    pub line: usize,
    /// The one-based column, in characters.
    pub column: usize,
    /// The field's path in the file, such as `emits[0]` or `people[1].tools[0]`.
    pub field: String,
}

impl Display for FieldLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}: {}", self.file, self.line, self.column, self.field)
    }
}

impl Display for GrantSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Field(location) => location.fmt(f),
            Self::Rule(description) => f.write_str(description),
        }
    }
}

/// An invalid or missing manifest. Its module gets no users, and other modules are not affected.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RejectedManifest {
    /// The module's name, if the assignment or the manifest reveals it.
    pub module: Option<String>,
    /// The manifest's file name, or the mesh file's if the manifest is missing.
    pub file: String,
    /// The errors, each with its location.
    pub diagnostics: Vec<Diagnostic>,
}

impl RejectedManifest {
    pub(super) fn new(module: Option<String>, diagnostic: Diagnostic) -> Self {
        Self { module, file: diagnostic.file.to_string(), diagnostics: vec![diagnostic] }
    }
}
