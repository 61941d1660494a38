//! The provisioning wire format (protocol §6).
//!
//! The controller sends a provider a [`GrantRequest`] and gets back a [`GrantedCredential`]. A
//! [`WithdrawRequest`] undoes the grant. Both requests are idempotent per [`ProvisionKey`]. The
//! consumer, which is the module that requires the provision, receives the credential as a
//! [`Handover`].
//!
//! ```
//! use mesh_core::provision::{GrantRequest, GrantedCredential};
//!
//! let request = GrantRequest::decode(
//!     br#"{"provision": "database", "consumer": {"node": "n1", "module": "mail"},
//!          "contributed": {"schema": "mail"}}"#,
//! )?;
//! assert_eq!(request.key().to_string(), "database for mail on n1");
//!
//! let reply = br#"{"credential": {"url": "db:s3cr3t@h"}}"#;
//! let granted = GrantedCredential::decode(reply, &["url"])?;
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

/// A request to create or look up a consumer's instance of a provision, such as its own database:
/// `{provision, consumer, contributed}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GrantRequest {
    key: ProvisionKey,
    contributed: JsonText,
}

/// A request to remove one consumer's instance of a provision:
/// `{provision, consumer: {node, module}}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WithdrawRequest {
    key: ProvisionKey,
}

impl GrantRequest {
    /// Creates a request. `contributed` holds the consumer's parameters for the provider.
    ///
    /// # Errors
    /// Returns [`ProvisionErrorKind::Json`] unless `contributed` is an object with unique keys.
    pub fn new(key: ProvisionKey, contributed: JsonText) -> Result<Self, ProvisionError> {
        if let Err(error) = Members::parse(contributed.as_bytes()) {
            let kind = ProvisionErrorKind::Json(error);
            return Err(ProvisionError::new("contributed", kind));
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

    /// Like [`decode`](Self::decode), but also accepts two legacy forms:
    ///
    /// - The field `consumer` names the module, and the field `node` names the node. Without that
    ///   field, `known_node` is used.
    /// - The field `from` names the module, and the field `node` or else `consumer` names the node.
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
        Self::new(
            read_key(fields, consumer)?,
            JsonText::new(contributed).map_err(ProvisionError::json)?,
        )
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

    /// Returns the JSON object that the consumer passes to the provider.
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
        read_key(&fields, consumer).map(Self::new)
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
        read_key(fields, consumer)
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

fn read_key(fields: &Members<'_>, consumer: Instance) -> Result<ProvisionKey, ProvisionError> {
    let provision = read_name(fields, "provision")?;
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
        return Err(ProvisionError::new(FIELD, ProvisionErrorKind::Missing));
    };
    if !value.text.starts_with('{') {
        let kind = ProvisionErrorKind::Expected {
            expected: "an object {node, module}",
            offset: value.offset,
        };
        return Err(ProvisionError::new(FIELD, kind));
    }
    let parts = fields.object(value).map_err(ProvisionError::json)?;
    Ok(Instance { node: read_name(&parts, "node")?, module: read_name(&parts, "module")? })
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
        return Ok(Instance { node: read_name(fields, node)?, module: read_name(fields, "from")? });
    }
    let node = match known_node {
        Some(known) if !has("node") => known.clone(),
        _ => read_name(fields, "node")?,
    };
    Ok(Instance { node, module: read_name(fields, "consumer")? })
}

fn read_name<T>(fields: &Members<'_>, field: &'static str) -> Result<T, ProvisionError>
where
    T: for<'a> TryFrom<&'a str, Error = NameError>,
{
    let text = fields.text(field).map_err(|cause| {
        let expected = cause.expected;
        let offset = cause.offset;
        ProvisionError::new(field, ProvisionErrorKind::Expected { expected, offset })
    })?;
    let Some(text) = text else {
        return Err(ProvisionError::new(field, ProvisionErrorKind::Missing));
    };
    T::try_from(&*text).map_err(|error| ProvisionError::new(field, ProvisionErrorKind::Name(error)))
}

/// The reply to a grant: `{credential: {…}}` with exactly the fields that the provider's manifest
/// declares. `Debug` omits the values.
#[derive(Clone, PartialEq, Eq)]
pub struct GrantedCredential(BTreeMap<String, JsonText>);

impl GrantedCredential {
    /// Creates a reply after checking `fields` against the declared ones.
    ///
    /// # Errors
    /// Returns [`ProvisionErrorKind::Missing`] or [`ProvisionErrorKind::Undeclared`] with the field.
    pub fn new<P: AsRef<str>>(
        fields: BTreeMap<String, JsonText>,
        declared: &[P],
    ) -> Result<Self, ProvisionError> {
        check_fields(&fields, declared)?;
        Ok(Self(fields))
    }

    /// Creates a reply from a JSON object with the declared fields.
    ///
    /// # Errors
    /// Returns the errors of [`new`](Self::new), or [`ProvisionErrorKind::Json`] for an invalid
    /// object.
    pub fn from_json<P: AsRef<str>>(
        credential: &JsonText,
        declared: &[P],
    ) -> Result<Self, ProvisionError> {
        let credential = Members::parse(credential.as_bytes());
        let json_error = |error| credential_error(ProvisionErrorKind::Json(error));
        Self::new(copy_fields(&credential.map_err(json_error)?)?, declared)
    }

    /// Checks that the credential has exactly the declared fields.
    ///
    /// # Errors
    /// Returns the errors of [`new`](Self::new).
    pub fn check<P: AsRef<str>>(&self, declared: &[P]) -> Result<(), ProvisionError> {
        check_fields(&self.0, declared)
    }

    /// Decodes a reply, ignoring fields other than `credential`.
    ///
    /// # Errors
    /// Returns [`ProvisionError`] with the field and the offset.
    pub fn decode<P: AsRef<str>>(body: &[u8], declared: &[P]) -> Result<Self, ProvisionError> {
        let reply = Members::parse(body).map_err(ProvisionError::json)?;
        let granted = Self::read(&reply)?;
        granted.check(declared)?;
        Ok(granted)
    }

    /// Reads the member `credential` without checking its fields.
    fn read(reply: &Members<'_>) -> Result<Self, ProvisionError> {
        let Some(credential) = reply.value("credential") else {
            return Err(credential_error(ProvisionErrorKind::Missing));
        };
        let credential = reply.object(credential).map_err(ProvisionError::json)?;
        copy_fields(&credential).map(Self)
    }

    /// Encodes as JSON, including the secrets.
    #[must_use]
    pub fn encode(&self) -> JsonText {
        let mut body = Vec::new();
        ObjectWriter::write(&mut body, |reply| self.write(reply));
        JsonText::from_checked(body)
    }

    /// Writes the member `credential`.
    fn write(&self, reply: &mut ObjectWriter<'_>) {
        reply.object("credential", |credential| {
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

impl fmt::Debug for GrantedCredential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut map = f.debug_map();
        for name in self.names() {
            map.entry(&name, &format_args!("[redacted]"));
        }
        map.finish()
    }
}

/// Copies the members of a credential.
fn copy_fields(credential: &Members<'_>) -> Result<BTreeMap<String, JsonText>, ProvisionError> {
    let text = |value: Value<'_>| JsonText::new(Bytes::copy_from_slice(value.text.as_bytes()));
    let fields = credential.iter().map(|(field, value)| Ok((field.to_owned(), text(value)?)));
    fields.collect::<Result<_, _>>().map_err(ProvisionError::json)
}

fn check_fields<P: AsRef<str>>(
    fields: &BTreeMap<String, JsonText>,
    declared: &[P],
) -> Result<(), ProvisionError> {
    let declared = || declared.iter().map(AsRef::as_ref);
    if let Some(missing) = declared().find(|field| !fields.contains_key(*field)) {
        return Err(field_error(missing, ProvisionErrorKind::Missing));
    }
    match fields.keys().find(|field| declared().all(|p| p != **field)) {
        Some(extra) => Err(field_error(extra, ProvisionErrorKind::Undeclared)),
        None => Ok(()),
    }
}

fn credential_error(kind: ProvisionErrorKind) -> ProvisionError {
    ProvisionError::new("credential", kind)
}

fn field_error(field: &str, kind: ProvisionErrorKind) -> ProvisionError {
    ProvisionError::new(format!("credential.{field}"), kind)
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
    granted: GrantedCredential,
}

impl Handover {
    /// Creates a handover.
    #[must_use]
    pub fn new(key: ProvisionKey, granted: GrantedCredential) -> Self {
        Self { key, granted }
    }

    /// Decodes a handover, ignoring unknown fields. The credential's fields were checked when it
    /// was granted.
    ///
    /// # Errors
    /// Returns [`ProvisionError`] with the field and the offset.
    pub fn decode(body: &[u8]) -> Result<Self, ProvisionError> {
        let fields = Members::parse(body).map_err(ProvisionError::json)?;
        Ok(Self { key: ProvisionKey::read(&fields)?, granted: GrantedCredential::read(&fields)? })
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

    /// Converts to the credential.
    #[must_use]
    pub fn into_granted(self) -> GrantedCredential {
        self.granted
    }
}

/// The error returned for an invalid provisioning message. Never contains a value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("provision: {}: {kind}", Printable(.field))]
#[non_exhaustive]
pub struct ProvisionError {
    /// The invalid field, or `"body"`.
    pub field: Cow<'static, str>,
    /// The kind of error.
    pub kind: ProvisionErrorKind,
}

/// The kinds of [`ProvisionError`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProvisionErrorKind {
    /// The input is not a JSON object with unique keys.
    #[error("{0}")]
    Json(JsonError),
    /// A required field is missing or `null`.
    #[error("missing")]
    Missing,
    /// A field has the wrong type.
    #[error("expected {expected} at offset {offset}")]
    Expected {
        /// A description of the expected value.
        expected: &'static str,
        /// Byte offset of the value.
        offset: usize,
    },
    /// A name is invalid.
    #[error("{0}")]
    Name(NameError),
    /// A credential field is not declared by the provision.
    #[error("not declared by the provision")]
    Undeclared,
}

impl ProvisionError {
    fn new(field: impl Into<Cow<'static, str>>, kind: ProvisionErrorKind) -> Self {
        let field = field.into();
        Self { field, kind }
    }

    fn json(error: JsonError) -> Self {
        Self::new("body", ProvisionErrorKind::Json(error))
    }
}
