//! The provisioning wire format (protocol §6).
//!
//! The controller calls a provider with a [`GrantRequest`], which returns [`Granted`], or with a
//! [`WithdrawRequest`]. Both are idempotent per [`ProvisionKey`]. The consumer receives the
//! credential as a [`Handover`].
//!
//! ```
//! use mesh_core::provision::{Granted, GrantRequest};
//!
//! let request = GrantRequest::decode(
//!     br#"{"provision": "database", "consumer": {"node": "n1", "module": "mail"},
//!          "contributed": {"schema": "mail"}}"#,
//! )?;
//! assert_eq!(request.key().to_string(), "database for mail on n1");
//!
//! let granted = Granted::decode(br#"{"credential": {"url": "db:s3cr3t@h"}}"#, &["url"])?;
//! assert_eq!(granted.field("url").unwrap().as_str(), r#""db:s3cr3t@h""#);
//! assert!(!format!("{granted:?}").contains("s3cr3t"));
//! # Ok::<(), mesh_core::provision::ProvisionError>(())
//! ```

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;

use crate::identity::Instance;
use crate::json::{JsonError, JsonText, Members, ObjectWriter, Value};
use crate::name::{NameError, NodeName, ProvisionName};
use crate::text::Printable;

/// The provider's grant tool, which only the controller may call.
pub const GRANT_TOOL: &str = "provision_grant";
/// The provider's withdrawal tool, which only the controller may call.
pub const WITHDRAW_TOOL: &str = "provision_withdraw";

/// Returns `true` for the two provisioning tools.
#[must_use]
pub fn is_reserved_tool(tool: &str) -> bool {
    matches!(tool, GRANT_TOOL | WITHDRAW_TOOL)
}

/// The idempotency key of a grant or withdrawal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProvisionKey {
    /// The provision name.
    pub provision: ProvisionName,
    /// The consuming module instance.
    pub consumer: Instance,
}

impl fmt::Display for ProvisionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} for {}", self.provision, self.consumer)
    }
}

/// A request to create or look up a consumer's instance: `{provision, consumer, contributed}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GrantRequest {
    key: ProvisionKey,
    contributed: JsonText,
}

/// A request to remove one consumer's instance: `{provision, consumer: {node, module}}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WithdrawRequest {
    key: ProvisionKey,
}

impl GrantRequest {
    /// Creates a request. `contributed` holds the consumer's parameters for the provider.
    ///
    /// # Errors
    /// Returns [`ProvisionProblem::Json`] unless `contributed` is an object with unique keys.
    pub fn new(key: ProvisionKey, contributed: JsonText) -> Result<Self, ProvisionError> {
        if let Err(error) = Members::parse(contributed.as_bytes()) {
            let problem = ProvisionProblem::Json(error);
            return Err(ProvisionError::new("contributed", problem));
        }
        Ok(Self { key, contributed })
    }

    /// Decodes a request, ignoring unknown fields. `contributed` defaults to `{}`.
    ///
    /// # Errors
    /// Returns [`ProvisionError`] with the field and the offset.
    pub fn decode(body: &[u8]) -> Result<Self, ProvisionError> {
        let fields = Members::parse(body).map_err(ProvisionError::json)?;
        let consumer = read_consumer(&fields)?;
        Self::read(&fields, consumer)
    }

    /// Like [`decode`](Self::decode), but also accepts the legacy forms: the module in `consumer`
    /// with the node in `node` or `known_node`, or the module in `from` with the node in `node` or
    /// `consumer`.
    ///
    /// # Errors
    /// Returns [`ProvisionError`] with the field and the offset.
    pub fn decode_legacy(
        body: &[u8],
        known_node: Option<&NodeName>,
    ) -> Result<Self, ProvisionError> {
        let fields = Members::parse(body).map_err(ProvisionError::json)?;
        let consumer = read_legacy_consumer(&fields, known_node)?;
        Self::read(&fields, consumer)
    }

    fn read(fields: &Members<'_>, consumer: Instance) -> Result<Self, ProvisionError> {
        let contributed = fields.value("contributed").map_or("{}", |value| value.text);
        let contributed = Bytes::copy_from_slice(contributed.as_bytes());
        Self::new(key(fields, consumer)?, JsonText::new(contributed).map_err(ProvisionError::json)?)
    }

    /// Encodes the request.
    #[must_use]
    pub fn encode(&self) -> JsonText {
        encode_request(&self.key, Some(&self.contributed))
    }

    /// Returns the provision and the consumer.
    #[must_use]
    pub fn key(&self) -> &ProvisionKey {
        &self.key
    }

    /// The JSON object that the consumer passes to the provider.
    #[must_use]
    pub fn contributed(&self) -> &JsonText {
        &self.contributed
    }
}

impl WithdrawRequest {
    /// Creates a request.
    #[must_use]
    pub fn new(key: ProvisionKey) -> Self {
        Self { key }
    }

    /// Decodes a request, ignoring unknown fields.
    ///
    /// # Errors
    /// Returns [`ProvisionError`] with the field and the offset.
    pub fn decode(body: &[u8]) -> Result<Self, ProvisionError> {
        let fields = Members::parse(body).map_err(ProvisionError::json)?;
        ProvisionKey::read(&fields).map(Self::new)
    }

    /// Decodes the current or a legacy form. See [`GrantRequest::decode_legacy`].
    ///
    /// # Errors
    /// Returns [`ProvisionError`] with the field and the offset.
    pub fn decode_legacy(
        body: &[u8],
        known_node: Option<&NodeName>,
    ) -> Result<Self, ProvisionError> {
        let fields = Members::parse(body).map_err(ProvisionError::json)?;
        let consumer = read_legacy_consumer(&fields, known_node)?;
        key(&fields, consumer).map(Self::new)
    }

    /// Encodes the request.
    #[must_use]
    pub fn encode(&self) -> JsonText {
        encode_request(&self.key, None)
    }

    /// Returns the provision and the consumer.
    #[must_use]
    pub fn key(&self) -> &ProvisionKey {
        &self.key
    }
}

impl ProvisionKey {
    /// Reads the members `provision` and `consumer`.
    fn read(fields: &Members<'_>) -> Result<Self, ProvisionError> {
        let consumer = read_consumer(fields)?;
        key(fields, consumer)
    }

    /// Writes the members `provision` and `consumer`.
    fn write(&self, document: &mut ObjectWriter<'_>) {
        document.string("provision", self.provision.as_str());
        document.object("consumer", |consumer| {
            consumer.string("node", self.consumer.node.as_str());
            consumer.string("module", self.consumer.module.as_str());
        });
    }
}

fn key(fields: &Members<'_>, consumer: Instance) -> Result<ProvisionKey, ProvisionError> {
    let provision = name(fields, "provision")?;
    Ok(ProvisionKey { provision, consumer })
}

fn encode_request(key: &ProvisionKey, contributed: Option<&JsonText>) -> JsonText {
    let mut body = Vec::new();
    ObjectWriter::write(&mut body, |request| {
        key.write(request);
        if let Some(contributed) = contributed {
            request.raw("contributed", &contributed.raw());
        }
    });
    JsonText::from_checked(body)
}

/// Reads `consumer: {node, module}`.
fn read_consumer(fields: &Members<'_>) -> Result<Instance, ProvisionError> {
    const FIELD: &str = "consumer";
    let Some(value) = fields.value(FIELD) else {
        return Err(ProvisionError::new(FIELD, ProvisionProblem::Missing));
    };
    if !value.text.starts_with('{') {
        let problem =
            ProvisionProblem::Expected { what: "an object {node, module}", offset: value.offset };
        return Err(ProvisionError::new(FIELD, problem));
    }
    let parts = fields.object(value).map_err(ProvisionError::json)?;
    Ok(Instance { node: name(&parts, "node")?, module: name(&parts, "module")? })
}

/// Reads the consumer in any form accepted by [`GrantRequest::decode_legacy`].
fn read_legacy_consumer(
    fields: &Members<'_>,
    known_node: Option<&NodeName>,
) -> Result<Instance, ProvisionError> {
    let is_object = |value: Value<'_>| value.text.starts_with('{');
    if fields.value("consumer").is_some_and(is_object) {
        return read_consumer(fields);
    }
    let has = |field| fields.value(field).is_some();
    if has("from") {
        // `node` takes precedence over `consumer`.
        let node = if has("node") { "node" } else { "consumer" };
        return Ok(Instance { node: name(fields, node)?, module: name(fields, "from")? });
    }
    let node = match known_node {
        Some(known) if !has("node") => known.clone(),
        _ => name(fields, "node")?,
    };
    Ok(Instance { node, module: name(fields, "consumer")? })
}

fn name<T>(fields: &Members<'_>, field: &'static str) -> Result<T, ProvisionError>
where
    T: for<'a> TryFrom<&'a str, Error = NameError>,
{
    let text = fields.text(field).map_err(|found| {
        let (what, offset) = (found.expected, found.offset);
        ProvisionError::new(field, ProvisionProblem::Expected { what, offset })
    })?;
    let Some(text) = text else {
        return Err(ProvisionError::new(field, ProvisionProblem::Missing));
    };
    T::try_from(&*text).map_err(|error| ProvisionError::new(field, ProvisionProblem::Name(error)))
}

/// The reply to a grant: `{credential: {…}}` with exactly the declared fields. `Debug` omits the
/// values.
#[derive(Clone, PartialEq, Eq)]
pub struct Granted(BTreeMap<String, JsonText>);

impl Granted {
    /// Creates a reply after checking `fields` against the declared ones.
    ///
    /// # Errors
    /// Returns [`ProvisionProblem::Missing`] or [`ProvisionProblem::NotPromised`] with the field.
    pub fn new<P: AsRef<str>>(
        fields: BTreeMap<String, JsonText>,
        promised: &[P],
    ) -> Result<Self, ProvisionError> {
        check(&fields, promised)?;
        Ok(Self(fields))
    }

    /// Creates a reply from a JSON object with the declared fields.
    ///
    /// # Errors
    /// Returns the errors of [`new`](Self::new), or [`ProvisionProblem::Json`] for an invalid
    /// object.
    pub fn of<P: AsRef<str>>(
        credential: &JsonText,
        promised: &[P],
    ) -> Result<Self, ProvisionError> {
        let credential = Members::parse(credential.as_bytes());
        let inside = |error| credential_error(ProvisionProblem::Json(error));
        Self::new(fields(&credential.map_err(inside)?)?, promised)
    }

    /// Checks that the credential has exactly the declared fields.
    ///
    /// # Errors
    /// Returns the errors of [`new`](Self::new).
    pub fn check<P: AsRef<str>>(&self, promised: &[P]) -> Result<(), ProvisionError> {
        check(&self.0, promised)
    }

    /// Decodes a reply, ignoring fields other than `credential`.
    ///
    /// # Errors
    /// Returns [`ProvisionError`] with the field and the offset.
    pub fn decode<P: AsRef<str>>(body: &[u8], promised: &[P]) -> Result<Self, ProvisionError> {
        let answer = Members::parse(body).map_err(ProvisionError::json)?;
        let granted = Self::read(&answer)?;
        granted.check(promised)?;
        Ok(granted)
    }

    /// Reads the member `credential` without checking its fields.
    fn read(answer: &Members<'_>) -> Result<Self, ProvisionError> {
        let Some(credential) = answer.value("credential") else {
            return Err(credential_error(ProvisionProblem::Missing));
        };
        let credential = answer.object(credential).map_err(ProvisionError::json)?;
        fields(&credential).map(Self)
    }

    /// Encodes as JSON, including the secrets.
    #[must_use]
    pub fn encode(&self) -> JsonText {
        let mut body = Vec::new();
        ObjectWriter::write(&mut body, |answer| self.write(answer));
        JsonText::from_checked(body)
    }

    /// Writes the member `credential`.
    fn write(&self, answer: &mut ObjectWriter<'_>) {
        answer.object("credential", |credential| {
            for (field, value) in &self.0 {
                credential.raw(field, &value.raw());
            }
        });
    }

    /// Returns the value of a field.
    #[must_use]
    pub fn field(&self, name: &str) -> Option<&JsonText> {
        self.0.get(name)
    }

    /// Iterates over the fields in name order.
    pub fn fields(&self) -> impl ExactSizeIterator<Item = (&str, &JsonText)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value))
    }

    /// Iterates over the field names in order.
    pub fn names(&self) -> impl ExactSizeIterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }
}

impl fmt::Debug for Granted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut map = f.debug_map();
        for name in self.names() {
            map.entry(&name, &format_args!("[redacted]"));
        }
        map.finish()
    }
}

/// Copies the members of a credential.
fn fields(credential: &Members<'_>) -> Result<BTreeMap<String, JsonText>, ProvisionError> {
    let text = |value: Value<'_>| JsonText::new(Bytes::copy_from_slice(value.text.as_bytes()));
    let fields = credential.iter().map(|(field, value)| Ok((field.to_owned(), text(value)?)));
    fields.collect::<Result<_, _>>().map_err(ProvisionError::json)
}

fn check<P: AsRef<str>>(
    fields: &BTreeMap<String, JsonText>,
    promised: &[P],
) -> Result<(), ProvisionError> {
    let promised = || promised.iter().map(AsRef::as_ref);
    if let Some(missing) = promised().find(|field| !fields.contains_key(*field)) {
        return Err(field_error(missing, ProvisionProblem::Missing));
    }
    match fields.keys().find(|field| promised().all(|p| p != **field)) {
        Some(extra) => Err(field_error(extra, ProvisionProblem::NotPromised)),
        None => Ok(()),
    }
}

fn credential_error(problem: ProvisionProblem) -> ProvisionError {
    ProvisionError::new("credential", problem)
}

fn field_error(field: &str, problem: ProvisionProblem) -> ProvisionError {
    ProvisionError::new(format!("credential.{field}"), problem)
}

/// The maximum size of a [`Handover`], in bytes.
pub const MAX_HANDOVER_BYTES: usize = 64 * 1024;

/// A granted credential for delivery to its consumer: `{provision, consumer, credential}`. The host
/// writes it to `<provision>.json` in the `MESH_PROVISIONS` directory. `Debug` omits the values.
///
/// It names its consumer, so that a misplaced file is detected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Handover {
    key: ProvisionKey,
    granted: Granted,
}

impl Handover {
    /// Creates a handover.
    #[must_use]
    pub fn new(key: ProvisionKey, granted: Granted) -> Self {
        Self { key, granted }
    }

    /// Decodes a handover, ignoring unknown fields. The credential's fields were checked when it
    /// was granted.
    ///
    /// # Errors
    /// Returns [`ProvisionError`] with the field and the offset.
    pub fn decode(body: &[u8]) -> Result<Self, ProvisionError> {
        let fields = Members::parse(body).map_err(ProvisionError::json)?;
        Ok(Self { key: ProvisionKey::read(&fields)?, granted: Granted::read(&fields)? })
    }

    /// Encodes as JSON, including the secrets.
    #[must_use]
    pub fn encode(&self) -> JsonText {
        let mut body = Vec::new();
        ObjectWriter::write(&mut body, |document| {
            self.key.write(document);
            self.granted.write(document);
        });
        JsonText::from_checked(body)
    }

    /// Returns the provision and the consumer.
    #[must_use]
    pub fn key(&self) -> &ProvisionKey {
        &self.key
    }

    /// Returns the credential.
    #[must_use]
    pub fn granted(&self) -> &Granted {
        &self.granted
    }

    /// Converts to the credential.
    #[must_use]
    pub fn into_granted(self) -> Granted {
        self.granted
    }
}

/// The error returned for an invalid provisioning message. Never contains a value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("provision: {}: {problem}", Printable(.field))]
#[non_exhaustive]
pub struct ProvisionError {
    /// The invalid field, or `"body"`.
    pub field: Cow<'static, str>,
    /// The kind of error.
    pub problem: ProvisionProblem,
}

/// The kinds of [`ProvisionError`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProvisionProblem {
    /// The input is not a JSON object with unique keys.
    #[error("{0}")]
    Json(JsonError),
    /// A required field is missing or `null`.
    #[error("missing")]
    Missing,
    /// A field has the wrong type.
    #[error("expected {what} at offset {offset}")]
    Expected {
        /// A description of the expected value.
        what: &'static str,
        /// Byte offset of the value.
        offset: usize,
    },
    /// A name is invalid.
    #[error("{0}")]
    Name(NameError),
    /// A credential field is not declared by the provision.
    #[error("not among the promised fields")]
    NotPromised,
}

impl ProvisionError {
    fn new(field: impl Into<Cow<'static, str>>, problem: ProvisionProblem) -> Self {
        let field = field.into();
        Self { field, problem }
    }

    fn json(error: JsonError) -> Self {
        Self::new("body", ProvisionProblem::Json(error))
    }
}
