//! The accounts of a mesh as the claims of NATS JWTs, for an operator's own tooling (protocol §4).
//!
//! The mesh signs nothing. Where a claim needs an account's public key, it has the account's name.

use std::collections::BTreeSet;

use mesh_core::permissions::{Permissions, Rules};
use mesh_core::topology::Export;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::nats::{PULL_THRESHOLD_SECONDS, ROUTE_DENY, STATE_BUCKET_BYTES, max_control_line};
use super::{Account, Composition, User};

/// The value of a limit that does not apply. A missing limit allows nothing.
const UNLIMITED: i64 = -1;

/// Everything that the owner of a server with JWT accounts must set up for a mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JwtExport {
    /// The accounts.
    pub accounts: Vec<JwtAccount>,
    /// The users that must have access.
    pub users: Vec<JwtUser>,
    /// The users whose JWTs must be revoked.
    pub revoked: Vec<RevokedUser>,
    /// The settings for the configuration of each member of a cluster.
    pub cluster_members: Value,
}

/// An account of a [`JwtExport`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JwtAccount {
    /// The name, with the mesh's prefix.
    pub name: String,
    /// The claims `limits`, `exports` and `imports`. Each export is private, so each import needs
    /// an activation token.
    pub nats: Value,
}

/// A user of a [`JwtExport`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JwtUser {
    /// The name in commands, such as `n1.shop`.
    pub name: String,
    /// The name of its account.
    pub account: String,
    /// The path at which its credential expects the `.creds` file.
    pub creds: String,
    /// The claims.
    pub nats: UserClaims,
}

/// A user that must no longer have access.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevokedUser {
    /// The name in commands.
    pub name: String,
    /// The path of its `.creds` file.
    pub creds: String,
}

/// The permissions in a user's JWT. The default value has none, and so allows everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UserClaims {
    #[serde(rename = "pub")]
    publish: SubjectClaims,
    #[serde(rename = "sub")]
    subscribe: SubjectClaims,
    #[serde(rename = "resp", skip_serializing_if = "Option::is_none")]
    responses: Option<ResponseClaims>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct SubjectClaims {
    allow: BTreeSet<String>,
    deny: BTreeSet<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct ResponseClaims {
    max: u64,
    /// In nanoseconds.
    ttl: u64,
}

impl JwtExport {
    /// Describes a mesh. `creds_file` returns the path of the `.creds` file for a user's name.
    #[must_use]
    pub fn new(
        composition: &Composition,
        revoked: Vec<RevokedUser>,
        creds_file: impl Fn(&str) -> String,
    ) -> Self {
        let accounts: BTreeSet<_> = composition.users().iter().map(User::account).collect();
        let account = |account| JwtAccount {
            name: account_name(composition, account),
            nats: account_claims(composition, account),
        };
        let user = |user: &User| JwtUser {
            name: user.display_name(),
            account: account_name(composition, user.account()),
            creds: creds_file(&user.display_name()),
            nats: UserClaims::from(&user.permissions()),
        };
        Self {
            accounts: accounts.into_iter().map(account).collect(),
            users: composition.users().iter().map(user).collect(),
            revoked,
            cluster_members: json!({
                "cluster": { "permissions": { "import": { "deny": ROUTE_DENY } } },
                "max_control_line": max_control_line(&composition.bus().limits),
            }),
        }
    }
}

fn account_name(composition: &Composition, account: Account) -> String {
    format!("{}{account}", composition.bus().account_prefix.as_str())
}

fn account_claims(composition: &Composition, account: Account) -> Value {
    let mut claims = json!({ "limits": {
        "subs": UNLIMITED, "data": UNLIMITED, "payload": UNLIMITED, "conn": UNLIMITED,
        "imports": UNLIMITED, "exports": UNLIMITED, "wildcards": true,
    } });
    let limits = &mut claims["limits"];
    match account {
        Account::Bus | Account::Mesh => limits["disk_storage"] = UNLIMITED.into(),
        Account::Edge => {
            limits["conn"] = composition.bus().limits.edge_connections.into();
            limits["subs"] = composition.bus().limits.edge_subscriptions.into();
        }
        Account::State(_) => {
            limits["disk_storage"] = UNLIMITED.into();
            limits["streams"] = 3.into();
            limits["max_bytes_required"] = true.into();
            limits["disk_max_stream_bytes"] = STATE_BUCKET_BYTES.into();
        }
        Account::Sys | Account::Backbone | Account::Realm(_) => {}
    }

    let exports = Export::all();
    if account == Account::Bus {
        claims["exports"] = exports.iter().map(export_claim).collect();
    } else if account == Account::Edge {
        let bus = account_name(composition, Account::Bus);
        claims["imports"] = exports.iter().map(|export| import_claim(export, &bus)).collect();
    }
    claims
}

/// Returns the fields that an export and its import have in common.
fn shared_claim(export: &Export) -> Value {
    let (kind, subject) = match export {
        Export::Stream(subject) => ("stream", subject),
        Export::Service(subject)
        | Export::StreamedService(subject)
        | Export::MappedService { subject, .. } => ("service", subject),
    };
    json!({ "name": subject.as_str(), "type": kind, "subject": subject.as_str() })
}

fn export_claim(export: &Export) -> Value {
    let mut claim = shared_claim(export);
    // Otherwise every account of the same operator could publish events and read deliveries.
    claim["token_req"] = true.into();
    if let Export::StreamedService(_) = export {
        claim["response_type"] = "Stream".into();
        claim["response_threshold"] = (PULL_THRESHOLD_SECONDS * 1_000_000_000).into();
    }
    claim
}

fn import_claim(export: &Export, bus: &str) -> Value {
    let mut claim = shared_claim(export);
    claim["account"] = bus.into();
    if let Export::MappedService { to, .. } = export {
        claim["local_subject"] = to.as_str().into();
    }
    claim
}

impl From<&Permissions> for UserClaims {
    fn from(permissions: &Permissions) -> Self {
        let responses = permissions.responses.map(|budget| ResponseClaims {
            max: budget.max.into(),
            ttl: u64::try_from(budget.expires.as_nanos()).unwrap_or(u64::MAX),
        });
        Self {
            publish: SubjectClaims::from(&permissions.publish),
            subscribe: SubjectClaims::from(&permissions.subscribe),
            responses,
        }
    }
}

impl From<&Rules> for SubjectClaims {
    fn from(rules: &Rules) -> Self {
        // An empty allow list would allow everything.
        if rules.allowed().is_empty() {
            return Self { allow: BTreeSet::new(), deny: [">".to_owned()].into() };
        }
        let allow = rules.allowed().iter().map(|rule| match &rule.group {
            Some(group) => format!("{} {group}", rule.filter),
            None => rule.filter.to_string(),
        });
        Self {
            allow: allow.collect(),
            deny: rules.denied().iter().map(ToString::to_string).collect(),
        }
    }
}
