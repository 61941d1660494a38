//! Proptest strategies that generate valid values of the mesh's types.
//!
//! Most strategies cover the whole grammar of their type, in order to find parser bugs. Those named
//! `few_*` use a small alphabet, so that generated values often match or collide. Those named
//! `*_with_text` return a value together with one of the strings that parse to it.

mod bindings;
mod credentials;
mod envelopes;
mod events;
mod internal;
mod legacy;
mod manifests;
mod meshes;
mod messages;
mod mutations;
mod names;
mod permissions;
mod plans;
mod provisions;
mod subjects;
mod texts;
mod toml_text;
mod topologies;
mod uris;

use names::{few_nodes, few_tools, instance_name, person_name, provision_name, token_id};
use uris::{accepts_path, few_paths};

pub use crate::mesh::property::declared_event;
pub use bindings::{binding_pattern, few_bindings};
#[doc(hidden)]
pub use credentials::{
    bootstrap_document, broker_host, broker_url, credential, enrolment_token, fingerprint_with_text,
};
pub use envelopes::{envelope, envelope_to, error_body, few_envelopes, mx_principal};
pub use events::{event, event_id};
#[doc(hidden)]
pub use internal::internal_request;
#[doc(hidden)]
pub use legacy::{legacy_event, legacy_reply, legacy_request, mailbox_bytes};
pub use manifests::{event_pattern, few_patterns, mesh_file, module_manifest};
pub use meshes::{GeneratedMesh, mesh};
pub use messages::{header_name, header_value, headers, message, publish_id};
#[doc(hidden)]
pub use mutations::mutated_bytes;
pub use names::{
    consumer_name, event_name, few_events, few_modules, module_name, node_name, principal,
    queue_group, realm_name, tool_name,
};
pub use permissions::{permissions, rules};
pub use plans::fault_plan;
#[doc(hidden)]
pub use provisions::{
    few_provision_keys, grant_request, granted_credential, provision_key, withdraw_request,
};
pub use subjects::{few_filters, few_subjects, filter, subject};
pub use texts::{json_object, json_text, raw_json, text, timestamp};
pub use toml_text::TomlText;
pub use topologies::consumer_ref;
pub use uris::{emits_path, mx_path, mx_uri_forms, mx_uri_with_text};
