//! Strategies for federation envelopes. The large ones are boxed, because their value trees would
//! otherwise overflow the stack of a test thread.

use mesh_core::json::{RawJson, UnknownFields};
use mesh_core::mx::{
    Address, Decoded, EdgeCode, Envelope, ErrorBody, MsgType, MxPath, MxRealm, Party, decode,
};
use proptest::prelude::*;
use proptest::sample::select;

use super::texts::shallow_json;
use super::{few_paths, mx_path, raw_json, realm_name, text};
use crate::mesh::or_fail;

/// Generates any of the six message types.
fn msg_type() -> impl Strategy<Value = MsgType> {
    use MsgType::{Cmd, Evt, Nack, Result, Sub, Unsub};
    select(&[Cmd, Evt, Result, Sub, Unsub, Nack][..])
}

/// Generates realm names in their envelope representation.
pub(super) fn realm() -> impl Strategy<Value = MxRealm<'static>> {
    realm_name().prop_map(|name| MxRealm::from(&name).into_owned())
}

/// Generates non-empty message IDs.
pub(super) fn id() -> impl Strategy<Value = String> {
    prop_oneof![2 => "[a-z0-9-]{1,36}", 1 => text(1..=8)]
}

/// Generates small counts, realistic timestamps and arbitrary integers.
pub(super) fn unsigned() -> impl Strategy<Value = u64> {
    prop_oneof![2 => 0..10_u64, 1 => 1_600_000_000_000..1_900_000_000_000_u64, 1 => any::<u64>()]
}

/// Generates values of the `principal` field: a string, an `{iss, sub}` object with optional extra
/// claims, or another non-null JSON value without duplicate keys.
pub fn mx_principal() -> impl Strategy<Value = RawJson<'static>> {
    let name = text(0..=8).prop_map(|name| RawJson::string(&name));
    let claims = (text(0..=8), text(0..=8), prop::option::of(shallow_json()));
    let subject = claims.prop_filter_map("always valid", |(iss, sub, audience)| {
        let iss = RawJson::string(&iss);
        let sub = RawJson::string(&sub);
        let audience =
            audience.map_or_else(String::new, |audience| format!(r#","aud":{audience}"#));
        RawJson::new(format!(r#"{{"iss":{iss},"sub":{sub}{audience}}}"#)).ok()
    });
    let others = select(&["7", "true", "[\"ada\"]", "{}", r#"{"sub":"ada"}"#][..])
        .prop_filter_map("always valid", |text| RawJson::new(text).ok());
    prop_oneof![2 => name, 2 => subject, 1 => others].boxed()
}

/// Generates up to three fields that no protocol version defines.
pub(super) fn unknown_fields() -> impl Strategy<Value = UnknownFields<'static>> {
    let fields = prop::collection::btree_map(text(0..=6), shallow_json(), 0..=3);
    fields
        .prop_filter_map("always valid", |fields| {
            let fields = fields.iter();
            let fields = fields
                .map(|(key, value)| format!(",{}:{value}", RawJson::string(&format!("x-{key}"))));
            let reply =
                format!(r#"{{"ok":true,"correlationId":"c"{}}}"#, String::from_iter(fields));
            match decode(reply.as_bytes(), usize::MAX).ok()?.into_owned() {
                Decoded::LegacyReply(reply) => Some(reply.unknown),
                _ => None,
            }
        })
        .boxed()
}

/// Generates error bodies, with either a component's error code or a gateway's.
pub fn error_body() -> impl Strategy<Value = ErrorBody<'static>> {
    let component_error =
        (text(0..=8), text(0..=16)).prop_map(|(code, message)| ErrorBody::new(code, message));
    let gateway_error = (select(EdgeCode::ALL), text(0..=16))
        .prop_map(|(code, message)| ErrorBody::from_edge_code(code, message));
    let details = prop::option::of(non_null(shallow_json()));
    let error = prop_oneof![component_error, gateway_error];
    (error, details, unknown_fields())
        .prop_map(|(mut error, details, unknown)| {
            (error.details, error.unknown) = (details, unknown);
            error
        })
        .boxed()
}

/// Filters out `null`, which the decoder treats as an absent field.
fn non_null(
    values: impl Strategy<Value = RawJson<'static>>,
) -> impl Strategy<Value = RawJson<'static>> {
    values.prop_filter("null", |value| *value != RawJson::NULL)
}

fn address() -> impl Strategy<Value = Address<'static>> {
    (realm(), mx_path(), unknown_fields())
        .prop_map(|(realm, path, unknown)| {
            let mut address = Address::new(realm, path);
            address.unknown = unknown;
            address
        })
        .boxed()
}

fn party() -> impl Strategy<Value = Party<'static>> {
    let path = prop::option::of(mx_path());
    (realm(), path, unknown_fields())
        .prop_map(|(realm, path, unknown)| {
            let mut party = Party::new(realm, path);
            party.unknown = unknown;
            party
        })
        .boxed()
}

/// Generates MXENV/1 envelopes of every type, with any combination of optional fields.
///
/// Their realms are random, so a gateway drops them before its later guards. To test a guard or a
/// policy, use [`envelope_to`].
pub fn envelope() -> impl Strategy<Value = Envelope<'static>> {
    let ids = (id(), prop::option::of(id()), prop::option::of(text(0..=8)));
    let numbers = (prop::option::of(unsigned()), prop::option::of(unsigned()));
    let reply_to = prop::option::of(address().prop_map(Party::from));
    let raw_fields = (
        prop::option::of(mx_principal()),
        prop::option::of(non_null(raw_json())),
        prop::option::of(raw_json()),
    );
    let rest = (reply_to, prop::option::of(error_body()), unknown_fields());
    let routing = (msg_type(), party(), address());
    (routing, ids, numbers, raw_fields, rest)
        .prop_map(|(routing, ids, numbers, raw_fields, rest)| {
            let (kind, from, to) = routing;
            let mut envelope = Envelope::new(kind, from, to);
            envelope.msg_id = Some(ids.0.into());
            envelope.correlation_id = ids.1.map(Into::into);
            envelope.trace_id = ids.2.map(Into::into);
            (envelope.ttl, envelope.timestamp) = numbers;
            (envelope.principal, envelope.auth, envelope.body) = raw_fields;
            (envelope.reply_to, envelope.error, envelope.unknown) = rest;
            envelope
        })
        .boxed()
}

/// Generates envelopes of every type that pass the standard guards of `realm`, and so reach a custom
/// guard or a policy.
///
/// `senders` generates realm names, and `paths` generates destination paths. A regular expression
/// can serve as either. Include the names that your rule mentions and some that are nearly the same,
/// because random text would never match it.
///
/// The envelopes have no timestamp, so they are valid at any time. Build a new chain for each one,
/// or the replay and rate guards will reject some.
///
/// ```
/// use mesh_core::guard::{GuardChain, GuardConfig, HashSecret, Inbound, Now};
/// use mesh_core::mx::Profile;
/// use mesh_testkit::{clock::ManualClock, strategies::envelope_to};
///
/// let envelopes = envelope_to("shop", "acme|bank", r"(billing|stock)\.(accepts|emits)\.[a-z]{1,8}");
/// proptest::proptest!(|(envelope in envelopes)| {
///     let config = GuardConfig::new("shop".parse()?, HashSecret::new([0; 16]));
///     let chain = GuardChain::standard(config).build();
///     let inbound = Inbound::from_envelope(&envelope, Profile::MxEnv1, None, 0);
///     assert!(chain.check(&inbound, Now::from_clock(&ManualClock::new())).outcome.is_pass());
/// });
/// ```
///
/// # Panics
/// Panics if `realm`, or a generated sender or path, is invalid.
pub fn envelope_to(
    realm: &str,
    senders: impl Strategy<Value: Into<String>> + 'static,
    paths: impl Strategy<Value: Into<String>> + 'static,
) -> BoxedStrategy<Envelope<'static>> {
    let parse_realm =
        |name: String| or_fail(&format!("use the realm {name:?}"), MxRealm::new(name));
    let parse_path = |path: String| or_fail(&format!("use the path {path:?}"), MxPath::new(path));
    let realm = parse_realm(realm.to_owned());
    let routing = (msg_type(), senders, paths);
    (routing, id(), prop::option::of(mx_principal()), prop::option::of(shallow_json()))
        .prop_map(move |((kind, sender, path), id, principal, body)| {
            let reply_path = parse_path("client.accepts.reply".to_owned());
            let from = Party::new(parse_realm(sender.into()), Some(reply_path));
            let to = Address::new(realm.clone(), parse_path(path.into()));
            let mut envelope = Envelope::new(kind, from, to);
            envelope.correlation_id = Some(id.clone().into());
            envelope.msg_id = Some(id.into());
            envelope.principal = principal;
            envelope.body = body;
            envelope
        })
        .boxed()
}

/// Generates small envelopes for the standard guards, with two realms, frequently colliding IDs and
/// paths, and a low hop limit.
pub fn few_envelopes() -> impl Strategy<Value = Envelope<'static>> {
    let realm = || {
        select(&["shop", "acme.com"][..])
            .prop_filter_map("always valid", |name| MxRealm::new(name).ok())
    };
    let routing = (msg_type(), realm(), realm(), few_paths());
    let id = || select(&["m-1", "m-2", "m-3"][..]);
    let hops = prop::option::of(0..3_u64);
    (routing, id(), id(), hops).prop_map(|(routing, msg_id, correlation_id, ttl)| {
        let (kind, from, to, path) = routing;
        let from = Party::new(from, Some(path.clone()));
        let mut envelope = Envelope::new(kind, from, Address::new(to, path));
        envelope.msg_id = Some(msg_id.into());
        envelope.correlation_id = Some(correlation_id.into());
        envelope.ttl = ttl;
        envelope
    })
}
