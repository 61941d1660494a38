use mesh_core::mx::{CrossRealmEnvelopeLegacy, MxPath, ReplyEnvelopeLegacy};
use proptest::prelude::*;

use super::envelopes::{id, realm, unknown_fields, unsigned};
use super::{accepts_path, emits_path, envelope, error_body, mx_path, mx_principal, raw_json};

/// Generates the fields that legacy requests and legacy events share.
fn request_to(
    path: impl Strategy<Value = MxPath<'static>>,
) -> impl Strategy<Value = CrossRealmEnvelopeLegacy<'static>> {
    let required = (realm(), path, id());
    let optional_routing = (prop::option::of(realm()), prop::option::of(mx_path()));
    let numbers = (prop::option::of(unsigned()), prop::option::of(unsigned()));
    let raw_fields = (prop::option::of(mx_principal()), prop::option::of(raw_json()));
    let rest = (prop::option::of(id()), unknown_fields());
    (required, optional_routing, numbers, raw_fields, rest).prop_map(
        |(required, optional_routing, numbers, raw_fields, rest)| {
            let mut request = CrossRealmEnvelopeLegacy::new(required.0, required.1, required.2);
            (request.to_realm, request.from_path) = optional_routing;
            (request.timestamp, request.ttl_ms) = numbers;
            (request.principal, request.body) = raw_fields;
            (request.msg_id, request.unknown) = (rest.0.map(Into::into), rest.1);
            request
        },
    )
}

/// Generates legacy requests, addressed either to a command or, with a reply address, to an event
/// path.
pub fn legacy_request() -> impl Strategy<Value = CrossRealmEnvelopeLegacy<'static>> {
    let reply = (prop::option::of(realm()), prop::option::of(mx_path()));
    let to_command = (request_to(accepts_path()), reply);
    let reply_target = prop_oneof![
        (realm(), prop::option::of(mx_path())).prop_map(|(realm, path)| (Some(realm), path)),
        mx_path().prop_map(|path| (None, Some(path))),
    ];
    let to_event = (request_to(emits_path()), reply_target);
    prop_oneof![4 => to_command, 1 => to_event]
        .prop_map(|(mut request, reply)| {
            (request.reply_to_realm, request.reply_to_path) = reply;
            request
        })
        .boxed()
}

/// Generates legacy events.
pub fn legacy_event() -> impl Strategy<Value = CrossRealmEnvelopeLegacy<'static>> {
    request_to(emits_path()).boxed()
}

/// Generates legacy replies, including successful ones that also have an `error` field.
pub fn legacy_reply() -> impl Strategy<Value = ReplyEnvelopeLegacy<'static>> {
    let parts = (
        prop::option::of(realm()),
        prop::option::of(raw_json()),
        prop::option::of(error_body()),
        prop::option::of(unsigned()),
        unknown_fields(),
    );
    (id(), any::<bool>(), parts)
        .prop_map(|(id, ok, parts)| {
            let mut reply = ReplyEnvelopeLegacy::new(id, ok);
            (reply.from_realm, reply.body, reply.error, reply.timestamp, reply.unknown) = parts;
            reply
        })
        .boxed()
}

/// Generates encoded messages of any profile, as they arrive in a mailbox.
pub fn mailbox_bytes() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        3 => envelope().prop_filter_map("always valid", |envelope| envelope.encode().ok()),
        2 => legacy_request().prop_map(|request| request.encode()),
        1 => legacy_event().prop_map(|event| event.encode()),
        2 => legacy_reply().prop_map(|reply| reply.encode()),
    ]
    .boxed()
}
