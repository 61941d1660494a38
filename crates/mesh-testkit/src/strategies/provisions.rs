use std::collections::BTreeMap;

use mesh_core::identity::Instance;
use mesh_core::json::{JsonError, JsonText};
use mesh_core::name::{ModuleName, NodeName, ProvisionName};
use mesh_core::provision::{GrantRequest, GrantedCredential, ProvisionKey, WithdrawRequest};
use proptest::prelude::*;
use proptest::sample::select;

use super::texts::shallow_json;
use super::{few_modules, few_nodes, json_object, module_name, node_name, provision_name, text};

fn key(
    provision: impl Strategy<Value = ProvisionName>,
    node: impl Strategy<Value = NodeName>,
    module: impl Strategy<Value = ModuleName>,
) -> impl Strategy<Value = ProvisionKey> {
    (provision, node, module).prop_map(|(provision, node, module)| ProvisionKey {
        provision,
        consumer: Instance { node, module },
    })
}

/// Generates provision keys.
pub fn provision_key() -> impl Strategy<Value = ProvisionKey> {
    key(provision_name(), node_name(), module_name())
}

/// Generates provision keys from two provisions, three modules and three nodes.
pub fn few_provision_keys() -> impl Strategy<Value = ProvisionKey> {
    let provision = select(&["database", "queue"][..])
        .prop_filter_map("always valid", |name| name.parse().ok());
    key(provision, few_nodes(), few_modules())
}

/// Generates grant requests.
pub fn grant_request() -> impl Strategy<Value = GrantRequest> {
    (provision_key(), json_object()).prop_filter_map("always valid", |(key, contributed)| {
        GrantRequest::new(key, contributed).ok()
    })
}

/// Generates withdrawal requests.
pub fn withdraw_request() -> impl Strategy<Value = WithdrawRequest> {
    provision_key().prop_map(WithdrawRequest::new)
}

/// Generates a granted credential and the names of the fields that its provider declares.
pub fn granted_credential() -> impl Strategy<Value = (GrantedCredential, Vec<String>)> {
    let fields = prop::collection::btree_map(text(1..=8), shallow_json(), 0..=4);
    fields.prop_filter_map("always valid", |fields| {
        let fields = fields.into_iter();
        let fields = fields.map(|(name, value)| Ok((name, JsonText::new(value.to_string())?)));
        let fields: BTreeMap<_, _> = fields.collect::<Result<_, JsonError>>().ok()?;
        let declared: Vec<String> = fields.keys().cloned().collect();
        Some((GrantedCredential::new(fields, &declared).ok()?, declared))
    })
}
