//! Seeds for messages from other realms.

use mesh_core::json::RawJson;
use mesh_core::mx::{
    Address, CrossRealmEnvelopeLegacy, Envelope, ErrorBody, MailboxKind, MsgType, MxPath, Party,
    Profile, ReplyMetadata, ReplyRoute, Shard, Topic, decode,
};
use mesh_core::name::RealmName;
use mesh_federation::discovery::Document;
use mesh_testkit::strategies as any;
use serde_json::json;

use super::{Seeds, sample, tagged};
use crate::targets::SEPARATOR;
use crate::targets::trust::signed_envelope;

const PATHS: [&str; 7] = [
    "stock.accepts.count",
    "stock.emits.changed",
    "project/daemon.project.accepts.scan",
    "_federation.accepts.subscribe",
    "_edge.emits.reply",
    "sessions.accepts.register",
    "admin.accepts.stop",
];
const REPLIES: [&str; 8] = [
    "[1]",
    r#"{"ok":true,"body":{"n":1.50}}"#,
    r#"{"ok":false,"error":{"code":"E","message":"m","details":[1]}}"#,
    r#"{"result":1e400}"#,
    r#"{"body":1,"more":2}"#,
    r#"{"error":{"code":"E"}}"#,
    "plain",
    "",
];

/// Requests with each kind of reply, repeated requests and unsolicited replies.
pub(super) fn inbound() -> Seeds {
    let shop = RealmName::new("shop")?;
    let acme = RealmName::new("acme.com")?;
    let from = Party::new(&shop, Some(MxPath::new("client.accepts.reply")?));
    let mut runs = Vec::new();
    for path in PATHS {
        let to = Address::new(&acme, MxPath::new(path)?);
        let mut envelope = Envelope::new(MsgType::Cmd, from.clone(), to);
        (envelope.msg_id, envelope.correlation_id) = (Some("m-1".into()), Some("c-1".into()));
        (envelope.trace_id, envelope.reply_to) = (Some("t-1".into()), Some(from.clone()));
        (envelope.timestamp, envelope.ttl) = (Some(1_000), Some(3));
        envelope.principal = Some(RawJson::new(r#"{"iss":"https://id","sub":"ada"}"#)?);
        envelope.body = Some(RawJson::new(r#"{"a":1e400,"_mx":{},"b":[true,null,"\u00e9"]}"#)?);
        let command = envelope.encode()?;
        for kind in [MsgType::Cmd, MsgType::Evt, MsgType::Sub, MsgType::Unsub] {
            envelope.kind = kind;
            for (step, reply) in (0..4).cycle().zip(REPLIES) {
                runs.push(vec![tagged(step, envelope.encode()?), tagged(4, reply), tagged(4, "1")]);
            }
        }

        let mut legacy = CrossRealmEnvelopeLegacy::new(&shop, MxPath::new(path)?, "c-1");
        (legacy.to_realm, legacy.reply_to_realm) = (Some((&acme).into()), Some((&shop).into()));
        (legacy.timestamp, legacy.ttl_ms) = (Some(1_000), Some(60_000));
        legacy.body = Some(RawJson::new("[1]")?);
        let step = tagged(1, legacy.encode());
        runs.push(vec![step.clone(), vec![6], step.clone(), vec![7], step.clone()]);
        runs.push(vec![step; 12]);

        for (bytes, profile) in [(command, Profile::MxEnv1), (legacy.encode(), Profile::Matrix3)] {
            let request =
                decode(&bytes, usize::MAX)?.into_envelope(&acme).ok_or("not a request")?;
            let route = ReplyRoute::for_request(&request, profile).ok_or("no reply route")?;
            let metadata = ReplyMetadata::new("m-2", 1_000);
            let error = ErrorBody::new("E", "m");
            let replies =
                [route.encode_ok(&metadata, &RawJson::NULL), route.encode_error(&metadata, &error)];
            runs.extend(replies.map(|reply| vec![tagged(0, &reply), tagged(1, &reply)]));
        }
    }
    Ok(runs.iter().map(|steps| steps.join(&SEPARATOR)).collect())
}

pub(super) fn realms() -> Seeds {
    let mut seeds = Vec::from(REPLIES.map(|reply| tagged(1, reply)));
    seeds.extend(sample(40, any::mailbox_bytes()).iter().map(|bytes| tagged(0, bytes)));
    seeds.extend(sample(12, any::internal_request()).iter().map(|call| tagged(1, call.encode())));
    seeds.extend(sample(16, any::mx_uri_with_text()).iter().map(|(_, uri)| tagged(2, uri)));
    for (shard, (realm, path)) in
        (0..).map(Shard).zip(sample(8, (any::realm_name(), any::mx_path())))
    {
        let mailboxes = [MailboxKind::Legacy, MailboxKind::LegacyRaw, MailboxKind::Mx(shard)];
        seeds.extend(mailboxes.map(|kind| tagged(2, kind.subject(&realm).as_str())));
        seeds.extend(Topic::internal(&realm, &path).map(|topic| tagged(2, topic.as_str())));
        let inbox = Topic::route_inbox(&realm, shard);
        seeds.extend([inbox.as_str(), realm.as_str(), path.as_str()].map(|text| tagged(2, text)));
    }

    let id = format!("{:032x}", 7);
    let mut bodies = vec![json!(null), json!({ "id": id, "leaseMs": 1 })];
    bodies.extend(["ada", "eve"].map(|key| json!({ "principalKey": key })));
    let realm = RealmName::new("acme.example")?;
    for (source, sink) in sample(10, (any::emits_path(), any::emits_path())) {
        let topic = Topic::internal(&realm, &source).ok().map(|topic| topic.to_string());
        bodies.push(json!({ "sourceTopic": topic, "sinkPath": sink.as_str() }));
        // Each body is valid both as a `subscribe` command and as a notice that a lease has ended
        // or missed events.
        bodies.extend(["ended", "missed"].map(|kind| {
            json!({
                "id": id, "sourcePath": source.as_str(), "sinkPath": sink.as_str(), "leaseMs": 9,
                "kind": kind, "reason": "expired", "atLeast": 3,
            })
        }));
    }
    seeds.extend(bodies.iter().map(|body| tagged(3, body.to_string())));
    Ok(seeds)
}

pub(super) fn trust() -> Seeds {
    let jwks = r#"{"keys":[{"kty":"OKP","crv":"Ed25519","kid":"k-1","use":"sig","alg":"EdDSA","x":"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"},{"kty":"EC","crv":"P-256","kid":"k-2","key_ops":["verify"],"x":"MKBCTNIcKUSDii11ySs3526iDZ8AiTo7Tu6KPAqv7D4","y":"4Etl6SRW2YiLUrN5vfvVHuhp7x8PxltmWWlbbM4IFyM"}]}"#;
    let key_sets = [jwks, r#"{"keys":[]}"#, r#"{"keys":[{"kty":"oct","kid":"a","k":"AA"}]}"#, "{}"];
    let mut seeds = Vec::from(key_sets.map(|keys| tagged(1, keys)));
    for realm in sample(5, any::realm_name()) {
        let document = Document::new(realm).with_profiles(Profile::ALL);
        seeds.push(tagged(0, document.to_json()));
        let document = document
            .with_shards(&[Shard(0), Shard(255)])
            .with_endpoint("https://a.example/mx")
            .with_jwks_uri("https://a.example/jwks.json")
            .with_jwks(&RawJson::new(jwks)?);
        seeds.push(tagged(0, document.to_json()));
    }
    let envelope = signed_envelope();
    let token = envelope.auth.as_ref().ok_or("no token")?.as_str();
    let signed = String::from_utf8(envelope.encode()?)?;
    seeds.extend([tagged(2, token), tagged(2, token.trim_matches('"')), tagged(3, &signed)]);
    let tampering = [("m-1", "m-2"), ("mail", "nail"), ("\"n\":1", "\"n\":2"), ("ada", "eve")];
    seeds.extend(tampering.map(|(from, to)| tagged(3, signed.replacen(from, to, 1))));
    Ok(seeds)
}
