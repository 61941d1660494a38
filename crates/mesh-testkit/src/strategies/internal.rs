use mesh_core::json::RawJson;
use mesh_core::mx::{InternalRequest, LocalMeta, Profile};
use proptest::prelude::*;
use proptest::sample::select;

use super::envelopes::{id, realm};
use super::{mailbox_bytes, raw_json, subject, text};

/// Generates the metadata that a gateway adds to a request, with any combination of optional
/// fields.
fn local_meta() -> impl Strategy<Value = LocalMeta<'static>> {
    let texts = || prop::option::of(text(0..=8));
    let parts = (realm(), select(Profile::ALL), texts(), texts(), texts());
    parts
        .prop_filter_map("always valid", |(realm, profile, msg_id, key, trace_id)| {
            let mut meta = template()?.mx?;
            (meta.from_realm, meta.incoming_profile) = (realm, profile);
            meta.msg_id = msg_id.map(Into::into);
            meta.principal_key = key.map(Into::into);
            meta.trace_id = trace_id.map(Into::into);
            Some(meta)
        })
        .boxed()
}

/// Returns a request with every required field, for the caller to overwrite.
fn template() -> Option<InternalRequest<'static>> {
    const TEXT: &[u8] = br#"{"correlationId":"c","replyTo":"a",
        "_mx":{"fromRealm":"r","incomingProfile":"mxenv1"}}"#;
    InternalRequest::decode(TEXT, TEXT.len()).ok()
}

/// Generates the JSON of a message that stays within the depth limit when nested in one more
/// object.
fn raw_envelope() -> impl Strategy<Value = RawJson<'static>> {
    mailbox_bytes()
        .prop_filter_map("too deep", |bytes| {
            let text = String::from_utf8(bytes).ok()?;
            RawJson::new(format!("[{text}]")).ok()?;
            RawJson::new(text).ok()
        })
        .boxed()
}

/// Generates requests to a component, with or without gateway metadata.
pub fn internal_request() -> impl Strategy<Value = InternalRequest<'static>> {
    let optional = (prop::option::of(local_meta()), prop::option::of(raw_envelope()));
    (id(), subject(), raw_json(), optional)
        .prop_filter_map("always valid", |(id, to, params, optional)| {
            let mut request = template()?;
            request.correlation_id = id.into();
            (request.reply_to, request.params) = (to, params);
            (request.mx, request.envelope) = optional;
            Some(request)
        })
        .boxed()
}
