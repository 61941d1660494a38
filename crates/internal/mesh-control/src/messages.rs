//! The JSON messages between the controller, hosts and builders (protocol §2, §6).
//!
//! Readers ignore unknown fields. Everything that a stream stores is [`Signed`], so a message is
//! authenticated in the same way on every broker.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use mesh_core::credential::Secret;
use mesh_core::declaration::DeclarationRevision;
use mesh_core::message::{HeaderValue, Message, names};
use mesh_core::name::{ModuleName, NodeName, ProvisionName, SdkName, TokenId};
use mesh_core::subject::Subject;
use mesh_manifest::{Artefact, Run, SdkCapability};
pub use mesh_secrets::digest::Digest;
use mesh_secrets::format::{Format, UnsupportedFormat};
use mesh_secrets::{CryptoError, Identity, Recipient, decrypt, encrypt};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::signed::{self, SignError, SigningKey, VerifyError, VerifyingKey};

/// The time between a host's heartbeats.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// The time without a heartbeat after which a node is quiet.
pub(crate) const QUIET_AFTER: Duration = Duration::from_secs(30);
/// The maximum size of a [`Signed`] message's body.
pub const MAX_BODY_BYTES: usize = 120 * 1024;
/// The maximum size of a build's log.
pub const MAX_LOG_BYTES: usize = 8 * 1024;
/// The maximum size of each error in a report.
pub const MAX_ERROR_BYTES: usize = 512;
/// The maximum size of a module's recent output.
pub const MAX_OUTPUT_BYTES: usize = 16 * 1024;
/// The command in `mesh.ask.<node>.declare`, which asks the controller to publish the node's
/// declaration again. The request and the reply are `{}`.
pub(crate) const ASK_DECLARE: &str = "declare";

/// The format of the signed messages. A new optional field does not need a new one.
pub(crate) const FORMAT: Format = Format(1);

/// Refuses a body with another `format`, whatever shape the rest of it has.
pub(crate) fn check_format(body: &[u8]) -> Result<(), UnsupportedFormat> {
    #[derive(Deserialize)]
    struct Versioned {
        format: u64,
    }
    serde_json::from_slice(body).map_or(Ok(()), |Versioned { format }| FORMAT.check(format))
}

/// A message body with an Ed25519 signature in the `x-signature` header.
pub trait Signed: Serialize + DeserializeOwned {
    /// The kind that the signature covers, which prevents its use for another kind of message.
    const KIND: &'static str;

    /// Encodes and signs the body.
    ///
    /// # Errors
    /// Fails if the body or a header cannot be encoded, which is not expected.
    fn sign(&self, subject: Subject, key: &SigningKey) -> Result<Message, SignError> {
        let mut body = serde_json::to_value(self).map_err(SignError::new)?;
        body["format"] = FORMAT.0.into();
        let message = Message::new(subject, body.to_string());
        key.sign(Self::KIND, message.with_header(names::CONTENT_TYPE, HeaderValue::json()))
    }

    /// Decodes the body and checks its signature with the key that `key_for` selects for it.
    ///
    /// # Errors
    /// Returns a [`DecodeError`], which never quotes the message.
    fn verify(
        message: &Message,
        key_for: impl FnOnce(&Self) -> Option<VerifyingKey>,
    ) -> Result<Self, DecodeError> {
        let body = message.payload();
        if body.len() > MAX_BODY_BYTES {
            return Err(DecodeError::TooLarge(body.len()));
        }
        check_format(body)?;
        let decoded = serde_json::from_slice(body).map_err(|error| DecodeError::Malformed {
            line: error.line(),
            column: error.column(),
        })?;
        signed::key::verify(Self::KIND, message, key_for(&decoded).as_slice())?;
        Ok(decoded)
    }
}

/// The error returned by [`Signed::verify`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The body has this many bytes.
    #[error("the body has {0} bytes; the limit is {MAX_BODY_BYTES}")]
    TooLarge(usize),
    /// The body is not JSON of the expected shape.
    #[error("malformed body at line {line}, column {column}")]
    Malformed {
        /// The line, from 1.
        line: usize,
        /// The column, from 1.
        column: usize,
    },
    /// The sender runs another version.
    #[error(transparent)]
    Format(#[from] UnsupportedFormat),
    /// The signature is missing or invalid.
    #[error(transparent)]
    Signature(#[from] VerifyError),
}

/// A secret that is encrypted to one node, as ASCII-armored age text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sealed(String);

impl Sealed {
    /// Encrypts `secret`. The result differs each time.
    ///
    /// # Errors
    /// Fails if the encryption fails, which is not expected.
    pub fn new(secret: &Secret, node: &NodeKeys) -> Result<Self, CryptoError> {
        encrypt(secret, std::slice::from_ref(&node.sealing)).map(Self)
    }

    /// Decrypts the secret.
    ///
    /// # Errors
    /// Fails if the text is corrupt or was encrypted to another key.
    pub fn open(&self, identity: &Identity) -> Result<Secret, CryptoError> {
        decrypt(self.0.as_bytes(), identity)
    }
}

/// A node's public keys. The text form is `<sealing>.<signing>`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeKeys {
    /// The key to which credentials and grants are encrypted.
    pub sealing: Recipient,
    /// The key that verifies the node's reports and build outcomes.
    pub signing: VerifyingKey,
}

/// The error returned when parsing [`NodeKeys`]. It omits the input, which may be a private key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid public keys: expected `age1….KEY`, as printed by `mesh node keygen`")]
#[non_exhaustive]
pub struct NodeKeysError;

impl fmt::Display for NodeKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.sealing, self.signing)
    }
}

impl FromStr for NodeKeys {
    type Err = NodeKeysError;

    fn from_str(text: &str) -> Result<Self, NodeKeysError> {
        let (sealing, signing) = text.trim().split_once('.').ok_or(NodeKeysError)?;
        let keys = sealing.parse().ok().zip(signing.parse().ok());
        keys.map(|(sealing, signing)| Self { sealing, signing }).ok_or(NodeKeysError)
    }
}

/// One user's credential documents: [`Sealed`] in a declaration, and [`Secret`] otherwise.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserCredentials<T = Sealed> {
    /// The contents of the credential file.
    pub credential: T,
    /// The contents of the `.move` file, which exists only during a cutover (protocol §9).
    #[serde(rename = "move", skip_serializing_if = "Option::is_none")]
    pub staged: Option<T>,
}

/// The `content` of a [declaration](crate::signed::Declaration): a node's complete desired state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSpec {
    /// The modules, in name order.
    pub modules: Vec<ModuleSpec>,
    /// The host's own credentials. If they are absent, the host keeps those that it has.
    #[serde(flatten)]
    pub host: Option<UserCredentials>,
    /// The builder's credentials, on a node with `builder = true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub builder: Option<UserCredentials>,
    /// The modules whose recent output the node's reports must include.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub logs: BTreeSet<ModuleName>,
}

/// The desired state of one module on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModuleSpec {
    /// The module's name.
    pub name: ModuleName,
    /// The version in the module's manifest.
    pub version: String,
    /// The process. If it is absent, the host only writes the credentials and grants.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub run: Option<Run>,
    /// Identifies `version`, `run` and the values of its secrets. Only a change of it restarts the
    /// module. Default: the [`run_digest`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub digest: Option<Digest>,
    /// The text of the manifest that has this `run`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub manifest: Option<String>,
    /// The value of each of the [secrets](Run::secrets) in `run`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, Sealed>,
    /// The module's credentials.
    #[serde(flatten)]
    pub credentials: UserCredentials,
    /// One encoded [`Handover`](mesh_core::provision::Handover) per required provision.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub grants: BTreeMap<ProvisionName, Sealed>,
}

/// Returns the digest of the JSON form of `run`.
#[must_use]
pub fn run_digest(run: &Run) -> Digest {
    Digest::compute(serde_json::to_vec(run).unwrap_or_default())
}

/// A node's complete observed state, signed by the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The node, which must be the one in the subject.
    pub node: NodeName,
    /// The version of the host's `mesh`.
    pub version: Option<String>,
    /// The operating system's user that runs the host and its modules.
    pub user: Option<MachineUser>,
    /// Increases with each report, also across restarts.
    pub counter: u64,
    /// The revision of the declaration that `modules` reflects.
    pub applied: Option<DeclarationRevision>,
    /// What the host did with the last declaration that it received.
    pub result: DeclarationResult,
    /// The modules that have a [`run`](ModuleSpec::run), in name order.
    pub modules: Vec<ModuleReport>,
    /// Why the declaration was refused, or why its files could not be written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The recent output of the modules in [`NodeSpec::logs`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub logs: BTreeMap<ModuleName, String>,
}

impl Signed for Report {
    const KIND: &'static str = "report";
}

/// A user of the operating system.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineUser {
    /// The machine's host name.
    pub machine: String,
    /// The effective user ID.
    pub uid: u32,
}

impl MachineUser {
    /// Returns the user of this process.
    #[must_use]
    pub fn current() -> Self {
        let machine = rustix::system::uname().nodename().to_string_lossy().into_owned();
        Self { machine, uid: rustix::process::geteuid().as_raw() }
    }

    /// Returns whether this user can read the private files of `owner`.
    #[must_use]
    pub fn can_read(&self, owner: &Self) -> bool {
        self.machine == owner.machine && [0, owner.uid].contains(&self.uid)
    }
}

/// A host's response to a declaration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DeclarationResult {
    /// The declaration was newer than the stored one, and has replaced it.
    Applied,
    /// The declaration was already stored, or none has arrived since the host started.
    AlreadyApplied,
    /// The declaration was older than the stored one.
    Stale,
    /// The signature, the node or the content was invalid.
    Unverifiable,
}

/// The observed state of a module.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModuleReport {
    /// The module's name.
    pub name: ModuleName,
    /// The [digest](ModuleSpec::digest) that `state` refers to.
    pub digest: Digest,
    /// The state of the process.
    pub state: ModuleState,
    /// Whether the process has been ready for the `stable_for` of its `[run]` table.
    pub stable: bool,
    /// The number of restarts since `digest` changed or the host started.
    pub restarts: u32,
    /// The latest failure, in at most [`MAX_ERROR_BYTES`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The last lines that the process wrote before that failure, while it is the state.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub output: String,
}

/// The state of a module's process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ModuleState {
    /// The artefact is being installed, or the process is not ready yet.
    Starting,
    /// The process is ready.
    Running,
    /// The host has shut down.
    Stopped,
    /// The process has exited, could not be started, or was not ready in time. The state ends when a
    /// process has become stable.
    Failed,
}

/// The body of a heartbeat. It is not signed, so it can only cause a declaration to be sent again.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Heartbeat {
    /// The counter of the last report that the broker confirmed.
    pub counter: u64,
    /// The revision of the stored declaration.
    pub applied: Option<DeclarationRevision>,
    /// A random number that the host chooses when it starts. It reveals a copy of the machine.
    pub process: u32,
}

/// A node's request to join, signed with the signing key that it contains.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnrolmentRequest {
    /// The token's ID.
    pub token: TokenId,
    /// The token's secret.
    pub proof: String,
    /// The node, which must be the token's.
    pub node: NodeName,
    /// The node's public keys.
    pub keys: NodeKeys,
    /// The subject for the reply, which must be `_INBOX.enrol.<token>.reply`.
    pub reply: String,
    /// Opaque text of at most 4096 bytes, which the controller only records.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tunnel: Option<String>,
}

impl Signed for EnrolmentRequest {
    const KIND: &'static str = "enrolment";
}

impl fmt::Debug for EnrolmentRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EnrolmentRequest").field("node", &self.node).finish_non_exhaustive()
    }
}

/// The reply to an [`EnrolmentRequest`], signed by the controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnrolmentReply {
    /// The keys in the request. Two machines with the same token receive each other's replies.
    pub keys: NodeKeys,
    /// The decision, as the field `accepted` or `refused`.
    #[serde(flatten)]
    pub decision: EnrolmentDecision,
}

impl Signed for EnrolmentReply {
    const KIND: &'static str = "enrolment-reply";
}

/// The controller's decision about an enrolment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EnrolmentDecision {
    /// The node has joined.
    Accepted(Box<Membership>),
    /// The request was refused for this reason.
    Refused(String),
}

/// What a host needs to connect and to verify declarations. `mesh node add` prints it as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Membership {
    /// The node.
    pub node: NodeName,
    /// The host's credential.
    pub credential: Sealed,
    /// The host's `.move` file, during a cutover. After the switch, it needs that to receive anything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staged: Option<Sealed>,
    /// The key that signs declarations and build requests.
    pub controller_key: VerifyingKey,
}

/// A request to build a revision of a source, signed by the controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildRequest {
    /// 32 random hexadecimal digits.
    pub id: String,
    /// The build command's first argument, such as a repository URL.
    pub source: String,
    /// The build command's second argument, such as a commit.
    pub revision: String,
    /// Free text for the operator.
    pub reason: String,
    /// What the builder checks before it runs the command. Default: nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<SdkCheck>,
}

impl Signed for BuildRequest {
    const KIND: &'static str = "build-request";
}

/// What a module needs from its SDK. A build carries this instead of the module's manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SdkUsage {
    /// The module.
    pub module: ModuleName,
    /// The SDK that the manifest names.
    pub sdk: SdkName,
    /// The capabilities that the module uses.
    pub used: BTreeSet<SdkCapability>,
}

/// The capabilities that a module uses, and those that its SDK has passed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SdkCheck {
    /// The module, its SDK and the capabilities used.
    #[serde(flatten)]
    pub usage: SdkUsage,
    /// The capabilities that the SDK has passed, according to the applied mesh file.
    pub passed: BTreeSet<SdkCapability>,
}

/// The outcome of a build, signed by the node that ran it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildOutcome {
    /// The request's ID.
    pub id: String,
    /// The builder's node.
    pub node: NodeName,
    /// Whether the build succeeded. If so, there is an artefact.
    pub ok: bool,
    /// The file that was built.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub artefact: Option<Artefact>,
    /// The end of the command's output, in at most [`MAX_LOG_BYTES`].
    #[serde(default)]
    pub log: String,
}

impl Signed for BuildOutcome {
    const KIND: &'static str = "build-outcome";
}
