//! Test vectors for the federation wire formats, in `vectors/mx/*.json`.
//!
//! Each file has a runner: a function in `RUNNERS` that computes the output of its cases. The
//! checks are strict. A file without a runner, a runner without a file, an unknown key, a duplicate
//! case name, and an extra or missing output field all fail the test.

use std::collections::BTreeSet;

use mesh_core::guard::{Inbound, ReplayId};
use mesh_core::json::RawJson;
use mesh_core::mx::{
    Decoded, MailboxKind, MxUri, Topic, decode, decode_reply, escape, principal_key,
};
use mesh_core::name::RealmName;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::protocol::vectors::run_directory;

const MAX_BYTES: usize = 2048;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    protocol: String,
    cases: Vec<Case>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    name: String,
    input: Option<String>,
    input_hex: Option<String>,
    output: Option<Value>,
    error: Option<String>,
}

type Runner = fn(&[u8]) -> Result<Value, String>;

const RUNNERS: [(&str, Runner); 6] = [
    ("envelopes", |bytes| {
        let decoded = decode(bytes, MAX_BYTES).map_err(|e| e.to_string())?;
        Ok(envelope(decoded))
    }),
    ("mxesc1", |bytes| {
        let decoded = escape::decode(text(bytes)).map_err(|e| e.to_string())?;
        let canonical = escape::decode_canonical(text(bytes)).is_ok();
        assert_eq!(canonical, escape::encode(&decoded) == text(bytes));
        Ok(json!({"decoded": decoded, "canonical": canonical}))
    }),
    ("principals", |bytes| {
        let principal = RawJson::new(text(bytes)).map_err(|e| e.to_string())?;
        Ok(json!({"key": principal_key(&principal)}))
    }),
    ("replies", |bytes| Ok(reply(bytes))),
    ("topics", |bytes| {
        let topic = text(bytes).parse::<Topic>().map_err(|e| e.to_string())?;
        assert_eq!(topic.subject().expect("topic fits in a subject").as_str(), text(bytes));
        Ok(topic_parts(&topic))
    }),
    ("uri", |bytes| {
        let uri = MxUri::parse(text(bytes)).map_err(|e| e.to_string())?;
        let path = uri.path();
        Ok(json!({
            "realm": uri.realm().as_str(),
            "mounts": path.mount_segments().collect::<Vec<_>>(),
            "component": path.component_path(),
            "plane": path.plane().as_str(),
            "message": path.message_name(),
            "printed": uri.to_string(),
            "segmented": uri.segmented().to_string(),
        }))
    }),
];

fn envelope(decoded: Decoded<'_>) -> Value {
    let shape = match &decoded {
        Decoded::MxEnv(_) => "MxEnv",
        Decoded::LegacyRequest(_) => "LegacyRequest",
        Decoded::LegacyEvent(_) => "LegacyEvent",
        Decoded::LegacyReply(_) => "LegacyReply",
    };
    let encoded = match &decoded {
        Decoded::MxEnv(envelope) => envelope.encode().expect("decoded envelope can be encoded"),
        Decoded::LegacyRequest(request) | Decoded::LegacyEvent(request) => request.encode(),
        Decoded::LegacyReply(reply) => reply.encode(),
    };
    let mut output = json!({
        "shape": shape,
        "profile": decoded.profile().name(),
        "encoded": text(&encoded),
    });
    let mailbox = RealmName::new("acme.com").expect("valid realm name");
    let profile = decoded.profile();
    if let Some(envelope) = decoded.into_envelope(&mailbox) {
        let inbound = Inbound::from_envelope(&envelope, profile, None, encoded.len());
        let (ReplayId::Message(id) | ReplayId::Reply(id)) =
            inbound.replay_id().expect("envelope has an ID");
        output["replay"] = json!([inbound.from_realm, id]);
    }
    output
}

fn reply(bytes: &[u8]) -> Value {
    match decode_reply(bytes, MAX_BYTES) {
        Ok(body) => json!({"ok": body.as_str()}),
        Err(error) => {
            let mut failed = json!({"code": error.code, "message": error.message});
            if let Some(details) = &error.details {
                failed["details"] = details.as_str().into();
            }
            json!({ "failed": failed })
        }
    }
}

fn topic_parts(topic: &Topic) -> Value {
    match topic {
        Topic::Mailbox(MailboxKind::Legacy, realm) => {
            json!({"kind": "legacy mailbox", "realm": realm})
        }
        Topic::Mailbox(MailboxKind::LegacyRaw, realm) => {
            json!({"kind": "raw legacy mailbox", "realm": realm})
        }
        Topic::Mailbox(MailboxKind::Mx(shard), realm) => {
            json!({"kind": "mailbox", "realm": realm, "shard": shard.to_string()})
        }
        Topic::RouteInbox(realm, shard) => {
            json!({"kind": "route inbox", "realm": realm, "shard": shard.to_string()})
        }
        Topic::Internal(realm, path) => {
            json!({"kind": "internal", "realm": realm, "path": path.as_str()})
        }
        Topic::InternalReply(realm, id) => {
            json!({"kind": "internal reply", "realm": realm, "id": id.to_string()})
        }
        other => panic!("no vectors for {other:?}"),
    }
}

#[test]
fn federation_vectors_match() {
    run_directory("mx", &RUNNERS.map(|(name, _)| name), |name, path| {
        let file: File = serde_json::from_slice(&std::fs::read(path).unwrap()).expect(name);
        let names: BTreeSet<_> = file.cases.iter().map(|case| &case.name).collect();
        assert!(file.protocol.starts_with('§'), "{name} cites no protocol section");
        assert!(
            !names.is_empty() && names.len() == file.cases.len(),
            "{name}: no or duplicate cases"
        );
        let (_, runner) = RUNNERS.iter().find(|(known, _)| *known == name).unwrap();
        let failures = file.cases.iter().filter_map(|case| {
            let expected = match (&case.output, &case.error) {
                (Some(output), None) => Ok(output.clone()),
                (None, Some(error)) => Err(error.clone()),
                _ => panic!("{name}: {:?}: expected either an output or an error", case.name),
            };
            let actual = runner(&input(case));
            (actual != expected).then(|| {
                format!("{name}: {:?}: expected {expected:?}, found {actual:?}", case.name)
            })
        });
        failures.collect()
    });
}

fn input(case: &Case) -> Vec<u8> {
    match (&case.input, &case.input_hex) {
        (Some(text), None) => text.clone().into_bytes(),
        (None, Some(hex)) => hex
            .as_bytes()
            .chunks(2)
            .map(|pair| u8::from_str_radix(text(pair), 16).expect("hex digits"))
            .collect(),
        _ => panic!("{:?}: expected either `input` or `input_hex`", case.name),
    }
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).expect("UTF-8")
}
