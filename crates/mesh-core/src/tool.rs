//! References to tools, and the wire format of a tool failure: two headers and a JSON body
//! (protocol §6).
//!
//! ```
//! use mesh_core::message::Headers;
//! use mesh_core::tool::ToolFailure;
//!
//! let failure = ToolFailure::new("NO_SUCH_ACCOUNT", "account 7 not found");
//! let mut headers = Headers::default();
//! let body = failure.encode(&mut headers);
//! assert_eq!(headers.value("Nats-Service-Error-Code"), Some("NO_SUCH_ACCOUNT"));
//! assert_eq!(ToolFailure::decode(&headers, &body), Some(failure));
//! ```

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::message::{HeaderValue, Headers, names};
use crate::name::{ModuleName, NameError, ToolName};
use crate::port::Reason;

/// A reference to a tool, written `<module>.<tool>`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ToolRef {
    /// The module that serves the tool.
    pub module: ModuleName,
    /// The tool.
    pub tool: ToolName,
}

/// The error returned for an invalid [`ToolRef`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ToolRefError {
    /// The `.` is missing.
    #[error("expected <module>.<tool>")]
    NoDot,
    /// The module name is invalid.
    #[error("{0}")]
    Module(NameError),
    /// The tool name is invalid. The offset is relative to that name.
    #[error("{0}")]
    Tool(NameError),
}

impl FromStr for ToolRef {
    type Err = ToolRefError;

    fn from_str(text: &str) -> Result<Self, ToolRefError> {
        let (module, tool) = text.split_once('.').ok_or(ToolRefError::NoDot)?;
        Ok(Self {
            module: ModuleName::new(module).map_err(ToolRefError::Module)?,
            tool: ToolName::new(tool).map_err(ToolRefError::Tool)?,
        })
    }
}

impl fmt::Display for ToolRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.module, self.tool)
    }
}

/// Error codes returned by the runtime.
pub mod codes {
    /// The input could not be decoded.
    pub const BAD_REQUEST: &str = "MESH.BAD_REQUEST";
    /// The handler panicked. The message is a reference to the tool's log.
    pub const PANICKED: &str = "MESH.HANDLER_PANICKED";
    /// The handler failed without an error code. The message is a reference to the tool's log.
    pub const FAILED: &str = "MESH.HANDLER_FAILED";
    /// The caller's timeout expired before the handler started, or cancelled the handler.
    pub const TIMED_OUT: &str = "MESH.TIMED_OUT";
    /// The provider's manifest does not declare the provision.
    pub const NOT_PROVIDED: &str = "MESH.NOT_PROVIDED";
    /// The credential that the provider created for a grant does not have the fields that its
    /// manifest declares.
    pub const BAD_CREDENTIAL: &str = "MESH.BAD_CREDENTIAL";
    /// The provider's grant store is unavailable.
    pub const GRANT_STORE_UNAVAILABLE: &str = "MESH.GRANT_STORE_UNAVAILABLE";
}

/// What a process tells its host about the calls of one tool, as one byte (protocol §2).
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum ToolHealth {
    /// The last call has succeeded.
    Succeeded = b'S',
    /// The last call has failed unexpectedly.
    Failed = b'F',
    /// At least [`MIN_FAILURES`](Self::MIN_FAILURES) calls have, and none has succeeded.
    Broken = b'B',
}

impl ToolHealth {
    /// What is added to `MESH_READY_FILE` to name the directory that has a file for each tool.
    pub const EXTENSION: &str = "tools";
    /// The number of failures from which a tool can be broken.
    pub const MIN_FAILURES: u32 = 5;
}

/// An error returned by a tool.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ToolFailure {
    /// A machine-readable code: 1 to 100 of `A–Z a–z 0–9 . _ -`.
    pub code: String,
    /// A human-readable message.
    #[serde(default)]
    pub message: String,
    /// Additional details as JSON.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub details: Option<Box<RawValue>>,
}

#[derive(Serialize, Deserialize)]
struct Body<T> {
    error: T,
}

impl ToolFailure {
    /// Creates a failure. Invalid characters in `code` become `_`, and an empty code becomes
    /// [`codes::FAILED`].
    #[must_use]
    pub fn new(code: impl AsRef<str>, message: impl Into<String>) -> Self {
        let sanitise = |c: char| {
            if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '_' }
        };
        let mut code: String = code.as_ref().chars().take(100).map(sanitise).collect();
        if code.is_empty() {
            code = codes::FAILED.to_owned();
        }
        Self { code, message: message.into(), details: None }
    }

    /// Sets the details.
    #[must_use]
    pub fn with_details(mut self, details: Box<RawValue>) -> Self {
        self.details = Some(details);
        self
    }

    /// Sets the error headers and returns the reply body.
    #[must_use]
    pub fn encode(&self, headers: &mut Headers) -> Bytes {
        let line = Reason::new(&self.message);
        for (name, text) in
            [(names::SERVICE_ERROR, line.as_str()), (names::SERVICE_ERROR_CODE, &self.code)]
        {
            // Both values are always valid header values. The body also contains the code and the
            // message.
            if let Ok(value) = HeaderValue::new(text.to_owned()) {
                headers.set(name, value);
            }
        }
        headers.set(names::CONTENT_TYPE, HeaderValue::json());
        // Serializing strings and raw JSON cannot fail.
        serde_json::to_vec(&Body { error: self }).unwrap_or_default().into()
    }

    /// Decodes a reply that has an error header. A well-formed body takes precedence over the
    /// headers.
    #[must_use]
    pub fn decode(headers: &Headers, body: &[u8]) -> Option<Self> {
        let code = headers.value(names::SERVICE_ERROR_CODE.as_str());
        let line = headers.value(names::SERVICE_ERROR.as_str());
        if code.is_none() && line.is_none() {
            return None;
        }
        if let Ok(Body { error }) = crate::json::from_slice::<Body<Self>>(body) {
            // The body is untrusted, so sanitise its code.
            return Some(Self { details: error.details, ..Self::new(error.code, error.message) });
        }
        Some(Self::new(code.unwrap_or_default(), line.unwrap_or_default()))
    }
}

impl PartialEq for ToolFailure {
    fn eq(&self, other: &Self) -> bool {
        let text = |failure: &Self| failure.details.as_ref().map(|d| d.get().to_owned());
        self.code == other.code && self.message == other.message && text(self) == text(other)
    }
}

impl Eq for ToolFailure {}

impl fmt::Display for ToolFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code, self.message)
    }
}

impl std::error::Error for ToolFailure {}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(failure: &ToolFailure) -> (Headers, Bytes, ToolFailure) {
        let mut headers = Headers::default();
        let body = failure.encode(&mut headers);
        let decoded = ToolFailure::decode(&headers, &body).unwrap();
        (headers, body, decoded)
    }

    #[test]
    fn failures_round_trip_with_details() {
        let details = RawValue::from_string(r#"{"n":12345678901234567890123}"#.to_owned()).unwrap();
        let failure = ToolFailure::new("X.Y", "two\nlines \u{7}").with_details(details);
        let (headers, body, decoded) = round_trip(&failure);
        assert_eq!(decoded, failure);
        assert_eq!(headers.value("Nats-Service-Error"), Some("two lines"));
        assert!(std::str::from_utf8(&body).unwrap().contains("12345678901234567890123"));
    }

    #[test]
    fn codes_are_sanitised_and_non_empty() {
        assert_eq!(ToolFailure::new("a b\r\n", "").code, "a_b__");
        assert_eq!(ToolFailure::new("", "").code, codes::FAILED);
        assert_eq!(ToolFailure::new("é".repeat(300), "").code.len(), 100);
        let (headers, _, decoded) = round_trip(&ToolFailure::new("", ""));
        assert_eq!(headers.value("Nats-Service-Error-Code"), Some(codes::FAILED));
        assert_eq!(decoded.code, codes::FAILED);
    }

    #[test]
    fn reply_without_error_headers_is_success() {
        let body = br#"{"error":{"code":"X","message":"y"}}"#;
        assert_eq!(ToolFailure::decode(&Headers::default(), body), None);
    }

    #[test]
    fn error_headers_suffice_without_body() {
        let mut headers = Headers::default();
        headers.set(names::SERVICE_ERROR, HeaderValue::new("gone").unwrap());
        let failure = ToolFailure::decode(&headers, b"not json").unwrap();
        assert_eq!((failure.code.as_str(), failure.message.as_str()), (codes::FAILED, "gone"));
    }
}
