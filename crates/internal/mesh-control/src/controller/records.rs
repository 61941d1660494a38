//! The stored records: `controller`, `node/<name>`, `release/<module>` and `build/<number>`.

use std::collections::{BTreeMap, BTreeSet};

use mesh_core::declaration::DeclarationRevision;
use mesh_core::name::{ModuleName, NodeName, ProvisionName, TokenId};
use mesh_core::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::{Build, GrantDisposal, NewToken, PortError, Release, ReleaseFailure};
use crate::messages::{
    Digest, Membership, ModuleReport, ModuleSpec, NodeKeys, NodeSpec, Report, Sealed,
};

/// The signing key's seed, and the epoch of the latest start.
#[derive(Serialize, Deserialize)]
pub(super) struct ControllerRecord {
    pub seed: [u8; 32],
    pub epoch: u64,
}

/// Everything about one node. It outlives the host until the tokens and grants are cleaned up.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct NodeRecord {
    pub host: Option<HostRecord>,
    pub tokens: BTreeMap<TokenId, Token>,
    pub grants: Vec<(GrantKey, Grant)>,
}

/// An enrolled host.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct HostRecord {
    pub keys: NodeKeys,
    pub tunnel: Option<String>,
    /// The digest of the plan that was last declared, or `None` to force a new declaration.
    pub inputs: Option<Digest>,
    /// Why that plan could not be declared, in which case `declared` is from an earlier one.
    pub failure: Option<String>,
    pub declared: Option<Declared>,
    pub report: Option<Report>,
    pub broker: Option<String>,
    /// The modules' versions in the last declaration that was reported as applied.
    pub versions: BTreeMap<ModuleName, String>,
    /// The modules whose output has been requested and has not arrived.
    pub logs: BTreeSet<ModuleName>,
}

/// The outcomes of a module's rollouts. The progress of one follows from the nodes' records.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ReleaseRecord {
    /// The release of the last successful rollout, or else the module's first one.
    pub accepted: Release,
    pub halted: Option<Halted>,
}

/// The latest rollout, if it has failed.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Halted {
    pub attempt: u64,
    pub failure: ReleaseFailure,
}

/// A declaration. It is stored sealed, so that a revision always has the same bytes.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Declared {
    pub revision: DeclarationRevision,
    pub spec: NodeSpec,
    /// Whether any report has arrived since the declaration was made.
    pub is_reported: bool,
}

/// An enrolment token whose user may exist on the broker.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Token {
    pub issued: NewToken,
    /// The original reply, once the token is spent.
    pub reply: Option<Membership>,
}

/// Identifies a grant within a node.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct GrantKey {
    pub module: ModuleName,
    pub provision: ProvisionName,
    pub provider: ModuleName,
}

/// A grant that may exist at the provider. Both intents are stored before the provider is called.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Grant {
    Requested,
    Granted { inputs: Digest, handover: Sealed },
    Withdrawing,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct BuildRecord {
    pub build: Build,
    /// The broker that has confirmed the request.
    pub published: Option<Side>,
}

/// One of the controller's brokers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Side {
    Target,
    Source,
}

/// The replacement of one record. An empty node, or a missing release or build, is deleted.
pub(super) enum Write {
    Node(NodeName, Box<NodeRecord>),
    Release(ModuleName, Option<Box<ReleaseRecord>>),
    Build(u64, Option<Box<BuildRecord>>),
}

impl Write {
    pub(super) fn encode(&self) -> Result<(String, Option<String>), PortError> {
        let (key, value) = match self {
            Self::Node(name, node) => {
                (format!("node/{name}"), (!node.is_empty()).then(|| serde_json::to_string(node)))
            }
            Self::Release(module, record) => {
                (format!("release/{module}"), record.as_ref().map(serde_json::to_string))
            }
            Self::Build(number, build) => {
                (format!("build/{number}"), build.as_ref().map(serde_json::to_string))
            }
        };
        Ok((key, value.transpose()?))
    }

    pub(super) fn decode(key: &str, value: &str) -> Option<Self> {
        Some(match key.split_once('/')? {
            ("node", name) => Self::Node(name.parse().ok()?, serde_json::from_str(value).ok()?),
            ("release", module) => {
                Self::Release(module.parse().ok()?, serde_json::from_str(value).ok()?)
            }
            ("build", number) => {
                Self::Build(number.parse().ok()?, serde_json::from_str(value).ok()?)
            }
            _ => return None,
        })
    }
}

impl NodeRecord {
    pub(super) fn is_empty(&self) -> bool {
        self.host.is_none() && self.tokens.is_empty() && self.grants.is_empty()
    }

    pub(super) fn grant(&self, key: &GrantKey) -> Option<&Grant> {
        self.grants.iter().find(|(other, _)| other == key).map(|(_, grant)| grant)
    }

    pub(super) fn set_grant(&mut self, key: &GrantKey, grant: Option<Grant>) {
        self.grants.retain(|(other, _)| other != key);
        self.grants.extend(grant.map(|grant| (key.clone(), grant)));
    }

    pub(super) fn enrol(&mut self, keys: NodeKeys, tunnel: Option<String>) {
        self.host = Some(HostRecord {
            keys,
            tunnel,
            inputs: None,
            failure: None,
            declared: None,
            report: None,
            broker: None,
            versions: BTreeMap::new(),
            logs: BTreeSet::new(),
        });
    }

    /// Makes all tokens unusable. Each stays until its user has been removed.
    pub(super) fn expire_tokens(&mut self) {
        for token in self.tokens.values_mut() {
            token.issued.expires = Timestamp::UNIX_EPOCH;
            token.reply = None;
        }
    }

    /// Forgets the host and everything that was sealed to it.
    pub(super) fn forget(&mut self, disposal: GrantDisposal) {
        self.host = None;
        self.expire_tokens();
        for (_, grant) in &mut self.grants {
            let is_kept = disposal == GrantDisposal::Keep && *grant != Grant::Withdrawing;
            *grant = if is_kept { Grant::Requested } else { Grant::Withdrawing };
        }
    }
}

impl HostRecord {
    pub(super) fn revision(&self) -> Option<DeclarationRevision> {
        self.declared.as_ref().map(|declared| declared.revision)
    }

    pub(super) fn applied(&self) -> Option<DeclarationRevision> {
        self.report.as_ref()?.applied
    }

    pub(super) fn spec(&self, module: &ModuleName) -> Option<&ModuleSpec> {
        self.declared.as_ref()?.spec.modules.iter().find(|spec| spec.name == *module)
    }

    /// Returns the module's state in the last report, unless that is about another release than the
    /// declared one.
    pub(super) fn module_report(&self, module: &ModuleName) -> Option<&ModuleReport> {
        let digest = self.spec(module)?.digest?;
        self.report.as_ref()?.modules.iter().find(|it| it.name == *module && it.digest == digest)
    }

    /// Returns `true` if the plan with this digest is declared, whether or not it is applied.
    pub(super) fn has_declared(&self, plan: Digest) -> bool {
        self.inputs == Some(plan) && self.failure.is_none()
    }
}
