use std::net::{Ipv4Addr, Ipv6Addr};

use mesh_core::credential::{
    BrokerUrl, ControllerKey, Credential, EnrolmentToken, Fingerprint, Fingerprints, Host, Login,
    Secret, Server, VirtualHost,
};
use mesh_core::identity::Principal;
use proptest::prelude::*;
use proptest::sample::select;

use super::texts::line;
use super::{instance_name, node_name, principal, token_id};

/// Generates certificate fingerprints.
fn fingerprint() -> impl Strategy<Value = Fingerprint> {
    any::<[u8; 32]>().prop_map(Fingerprint::from_bytes)
}

/// Generates a fingerprint and a string that parses to it, in either case, with optional colons and
/// an optional `sha256:` prefix.
pub fn fingerprint_with_text() -> impl Strategy<Value = (Fingerprint, String)> {
    let prefix = select(&["", "", "sha256:", "SHA256:"][..]);
    let upper = any::<bool>();
    let colon = select(&["", ":"][..]);
    (any::<[u8; 32]>(), prefix, upper, colon).prop_map(|(hash, prefix, upper, colon)| {
        let digits = hash.map(|byte| match upper {
            true => format!("{byte:02X}"),
            false => format!("{byte:02x}"),
        });
        let text = format!("{prefix}{}", digits.join(colon));
        (Fingerprint::from_bytes(hash), text)
    })
}

/// Generates lists of one to [`Fingerprints::MAX`] fingerprints.
fn fingerprints() -> impl Strategy<Value = Fingerprints> {
    prop::collection::vec(fingerprint(), 1..=Fingerprints::MAX)
        .prop_filter_map("always valid", Fingerprints::new)
}

/// Generates host names, IPv4 addresses and IPv6 addresses.
pub fn broker_host() -> impl Strategy<Value = Host> {
    let name = "([a-z0-9_-]{1,8}\\.){0,2}[a-z][a-zA-Z0-9-]{0,8}"
        .prop_filter_map("always valid", |name| Host::new(&name).ok());
    let v4 = any::<u32>().prop_map(|bits| Host::from(Ipv4Addr::from_bits(bits)));
    let v6 = any::<u128>().prop_map(|bits| Host::from(Ipv6Addr::from_bits(bits)));
    prop_oneof![3 => name, 1 => v4, 1 => v6]
}

/// Generates user names and passwords, including characters that a URL must escape.
fn login() -> impl Strategy<Value = Login> {
    (line(12), line(24)).prop_filter_map("always valid", |(user, password)| {
        Login::new(user, Secret::new(password)).ok()
    })
}

fn url_with(login: impl Strategy<Value = Option<Login>>) -> impl Strategy<Value = BrokerUrl> {
    let port = prop_oneof![select(&[4222_u16, 5671][..]), 1..=u16::MAX];
    let server = (broker_host(), port, login)
        .prop_filter_map("always valid", |(host, port, login)| Server::new(host, port, login).ok());
    let root = Just("/".to_owned());
    let vhost = prop_oneof![1 => root, 2 => line(12)]
        .prop_filter_map("always valid", |name| VirtualHost::new(name).ok());
    let name = prop::option::of(instance_name());
    let kind = prop_oneof![prop::option::of(vhost).prop_map(Ok), name.prop_map(Err),];
    (server, kind).prop_map(|(server, kind)| match kind {
        Ok(Some(vhost)) => BrokerUrl::Amqps { server, vhost },
        Ok(None) => BrokerUrl::Nats { server },
        Err(name) => BrokerUrl::Memory { name },
    })
}

/// Generates broker URLs of every scheme, with or without a login.
pub fn broker_url() -> impl Strategy<Value = BrokerUrl> {
    url_with(prop::option::of(login()))
}

/// Generates credentials for every kind of principal except enrolments, which use tokens.
pub fn credential() -> impl Strategy<Value = Credential> {
    let has_document = |principal: &Principal| !matches!(principal, Principal::Enrolment { .. });
    let principal = principal().prop_filter("enrolments use tokens", has_document);
    let url = url_with(login().prop_map(Some));
    (principal, url, fingerprints())
        .prop_filter_map("always valid", |(principal, url, fingerprints)| {
            Credential::new(principal, url, fingerprints.into()).ok()
        })
}

/// Generates a broker URL and a bootstrap document: a file that holds only that URL instead of a
/// full credential. The URL is written as plain text, a JSON string or a JSON object.
pub fn bootstrap_document() -> impl Strategy<Value = (BrokerUrl, String)> {
    let shape = select(&["U", " U\n", "\"U\"", "{\"url\": \"U\"}", "{\"x\":1,\"url\":\"U\"}"][..]);
    (url_with(login().prop_map(Some)), shape).prop_map(|(url, shape)| {
        let document = shape.replace('U', &url.expose());
        (url, document)
    })
}

/// Generates enrolment tokens.
pub fn enrolment_token() -> impl Strategy<Value = EnrolmentToken> {
    let key = any::<[u8; 32]>().prop_map(ControllerKey::from_bytes);
    let parts = (token_id(), line(32), node_name(), broker_url(), fingerprints(), key);
    parts.prop_filter_map("always valid", |(id, secret, node, url, fingerprints, key)| {
        EnrolmentToken::new(id, Secret::new(secret), node, url, fingerprints.into(), key).ok()
    })
}
