//! Builds an AMQP endpoint the way an application does: by parsing a credential document.

use mesh_core::credential::Credential;
use mesh_core::identity::Principal;
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_transport_amqp::Endpoint;
use serde_json::json;

pub fn from_url(
    url: &str,
    fingerprint: &str,
    principal: &Principal,
) -> Result<Endpoint, TransportError> {
    let mut document = match principal {
        Principal::Module { node, module } => {
            json!({"node": node.as_str(), "module": module.as_str()})
        }
        Principal::Host { node } => json!({"kind": "host", "node": node.as_str()}),
        Principal::Builder { node } => json!({"kind": "builder", "node": node.as_str()}),
        Principal::Person { name } => json!({"kind": "person", "name": name.as_str()}),
        Principal::Controller { name } => json!({"kind": "controller", "name": name.as_str()}),
        Principal::Gateway { name } => json!({"kind": "gateway", "name": name.as_str()}),
        Principal::Enrolment { .. } => {
            return Err(invalid("an enrolment token cannot be used as a credential"));
        }
    };
    document["url"] = url.into();
    document["fingerprint"] = fingerprint.into();
    let credential = Credential::parse(document.to_string());
    let credential = credential.map_err(|error| invalid(error.to_string()))?;
    Endpoint::from_credential(&credential)
}

fn invalid(detail: impl Into<std::borrow::Cow<'static, str>>) -> TransportError {
    TransportError::new(ErrorKind::Invalid, Operation::Connect).with_detail(detail)
}
