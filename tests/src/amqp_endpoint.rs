//! Builds an AMQP endpoint from a credential, as an application does.

use mesh_core::credential::{Credential, Fingerprint};
use mesh_core::identity::Principal;
use mesh_core::port::TransportError;
use mesh_transport_amqp::Endpoint;

pub fn from_url(
    url: &str,
    fingerprint: &str,
    principal: &Principal,
) -> Result<Endpoint, TransportError> {
    let pin: Fingerprint = fingerprint.parse().unwrap();
    let credential = Credential::new(principal.clone(), url.parse().unwrap(), pin.into());
    Endpoint::from_credential(&credential.unwrap())
}
