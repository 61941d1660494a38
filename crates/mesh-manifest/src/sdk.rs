//! SDKs and the capabilities for which they have passed the conformance suite.

use std::fmt;

use mesh_core::name::SdkName;
use serde::{Deserialize, Serialize};

use super::bus::read_choice;
use super::diagnostic::Suggestions;
use super::field::{Field, expect_unique, strings_at_key};
use super::{Diagnostic, DiagnosticKind, MeshFile, ModuleManifest, Severity};

/// The name of the Rust SDK, which has passed every capability and needs no entry in `sdks`.
pub const BUILT_IN_SDK: &str = "mesh-sdk";

/// The `sdk` in the manifests of `mesh bridge`.
pub const BRIDGE_SDK: &str = "bridge";

/// The SDKs that need no entry in `sdks`, and the capabilities that they have passed on both brokers.
const BUILT_IN_SDKS: [(&str, &[SdkCapability]); 4] = {
    use SdkCapability::{Connection, Events, Tools};
    [
        (BUILT_IN_SDK, &SdkCapability::ALL),
        ("mesh-python", &[Connection, Events, Tools]),
        ("mesh-typescript", &[Connection, Events, Tools]),
        (BRIDGE_SDK, &[Connection, Events]),
    ]
};

/// An entry of the mesh file's `sdks`, as `mesh conformance run` prints it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Sdk {
    /// The name that manifests use in `sdk`.
    pub name: SdkName,
    /// The capabilities that the SDK has passed.
    pub passed: Vec<SdkCapability>,
    /// The brokers on which the SDK has passed all of `passed`. Empty if the entry does not say.
    pub brokers: Vec<BrokerKind>,
}

impl Sdk {
    /// Returns the capabilities of a built-in SDK, or `None` for any other SDK.
    #[must_use]
    pub fn built_in_capabilities(name: &SdkName) -> Option<&'static [SdkCapability]> {
        let found = BUILT_IN_SDKS.into_iter().find(|(built_in, _)| *built_in == name.as_str());
        found.map(|(_, passed)| passed)
    }
}

/// The protocol of a broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BrokerKind {
    /// RabbitMQ.
    Amqp,
    /// A NATS server or cluster, whether the mesh runs it or has adopted it.
    Nats,
}

impl BrokerKind {
    /// Returns the name that the mesh file uses.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Amqp => "amqp",
            Self::Nats => "nats",
        }
    }
}

/// A part of the protocol that an SDK implements, and that `mesh conformance run` tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SdkCapability {
    /// Connecting with a credential. Every module needs it.
    Connection,
    /// Publishing and handling events.
    Events,
    /// Serving and calling tools.
    Tools,
    /// Providing resources and reading grants.
    Provisioning,
}

impl SdkCapability {
    /// All capabilities.
    pub const ALL: [Self; 4] = [Self::Connection, Self::Events, Self::Tools, Self::Provisioning];

    /// Returns the lowercase name.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Connection => "connection",
            Self::Events => "events",
            Self::Tools => "tools",
            Self::Provisioning => "provisioning",
        }
    }
}

impl fmt::Display for SdkCapability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl MeshFile {
    /// Returns the entry for `sdk` in `sdks`. A built-in SDK usually has none.
    #[must_use]
    pub fn sdk_entry(&self, sdk: &SdkName) -> Option<&Sdk> {
        self.sdks.iter().find(|entry| entry.name == *sdk)
    }

    /// Returns the capabilities that `sdk` has passed, or `None` if the SDK is unknown. An entry in
    /// `sdks` takes precedence over a built-in SDK.
    #[must_use]
    pub fn passed_capabilities(&self, sdk: &SdkName) -> Option<&[SdkCapability]> {
        match self.sdk_entry(sdk) {
            Some(entry) => Some(&entry.passed),
            None => Sdk::built_in_capabilities(sdk),
        }
    }
}

impl ModuleManifest {
    /// Returns whether this is one direction of `mesh bridge`. A bridge skips the events that a bridge
    /// has emitted.
    #[must_use]
    pub fn is_bridge(&self) -> bool {
        self.sdk.as_ref().is_some_and(|sdk| sdk.as_str() == BRIDGE_SDK)
    }

    /// Returns the capabilities that the module needs from its SDK.
    ///
    /// ```
    /// use mesh_manifest::{ModuleManifest, SdkCapability};
    ///
    /// let mail = ModuleManifest::parse("mail.toml", "name = 'mail'\nversion = '1'\nemits = ['sent']")?;
    /// assert_eq!(mail.used_capabilities(), [SdkCapability::Connection, SdkCapability::Events]);
    /// # Ok::<(), mesh_manifest::Diagnostics>(())
    /// ```
    #[must_use]
    pub fn used_capabilities(&self) -> Vec<SdkCapability> {
        SdkCapability::ALL.into_iter().filter(|it| self.field_using(*it).is_some()).collect()
    }

    /// Returns the first field that needs `capability`.
    fn field_using(&self, capability: SdkCapability) -> Option<&'static str> {
        match capability {
            SdkCapability::Connection => Some("sdk"),
            SdkCapability::Events if !self.emits.is_empty() => Some("emits"),
            SdkCapability::Events if !self.consumes.is_empty() => Some("consumes"),
            SdkCapability::Tools if !self.tools.is_empty() => Some("tools"),
            SdkCapability::Tools if !self.calls.is_empty() => Some("calls"),
            SdkCapability::Provisioning if !self.provides.is_empty() => Some("provides"),
            SdkCapability::Provisioning if !self.requires.is_empty() => Some("requires"),
            _ => None,
        }
    }
}

/// Checks that the manifest's SDK, if it names one, has passed every capability that it uses.
pub(super) fn check_sdk(
    file: &MeshFile,
    manifest: &ModuleManifest,
    suggestions: Suggestions,
) -> Vec<Diagnostic> {
    let Some(sdk) = &manifest.sdk else { return Vec::new() };
    let Some(passed) = file.passed_capabilities(sdk) else {
        let known = file.sdks.iter().map(|entry| entry.name.as_str());
        let known = known.chain(BUILT_IN_SDKS.map(|(name, _)| name));
        let suggestion = suggestions.similar_name(sdk.as_str(), known);
        let suggestion = suggestion.and_then(|name| name.parse().ok());
        let kind = DiagnosticKind::UnknownSdk { sdk: sdk.clone(), suggestion };
        return vec![manifest.source.diagnostic(Severity::Error, "sdk", kind)];
    };
    let missing = SdkCapability::ALL.into_iter().filter(|it| !passed.contains(it));
    let diagnostics = missing.filter_map(|capability| {
        let module = manifest.name.clone();
        let sdk = sdk.clone();
        let kind = DiagnosticKind::MissingCapability { module, sdk, capability };
        Some(manifest.source.diagnostic(Severity::Error, manifest.field_using(capability)?, kind))
    });
    diagnostics.collect()
}

pub(super) fn read_sdks(array: &Field<'_>) -> Vec<Sdk> {
    let tables = array.tables(&["name", "passed"], &["brokers"]);
    expect_unique(strings_at_key(&tables, "name"));
    let choices = SdkCapability::ALL.map(|capability| (capability.as_str(), capability));
    let broker_choices = [BrokerKind::Nats, BrokerKind::Amqp].map(|kind| (kind.as_str(), kind));
    let sdks = tables.iter().filter_map(|table| {
        let passed = table.get("passed").list(|field| read_choice(field, choices));
        let brokers = table.get("brokers").list(|field| read_choice(field, broker_choices));
        Some(Sdk { name: table.get("name").parse()?, passed, brokers })
    });
    sdks.collect()
}
