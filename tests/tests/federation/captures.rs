//! Envelopes, topics and addresses captured from the independent Python implementation.

use std::io::Write as _;
use std::path::Path;
use std::process::Stdio;

use mesh_core::json::RawJson;
use mesh_core::mx::{
    CrossRealmEnvelopeLegacy, Decoded, Envelope, ErrorBody, MailboxKind, MxPath, MxUri, Party,
    ReplyEnvelopeLegacy, decode, escape,
};
use mesh_core::name::RealmName;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::federation::interop::python;

const MAX_BYTES: usize = 1 << 20;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Captures {
    protocol: String,
    envelopes: Vec<ValidEnvelope>,
    #[serde(rename = "refused")]
    invalid: Vec<InvalidEnvelope>,
    mailboxes: Vec<Mailbox>,
    addresses: Vec<Address>,
    #[serde(rename = "noAddresses")]
    invalid_addresses: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ValidEnvelope {
    name: String,
    bytes: String,
    #[serde(rename = "says")]
    fields: Value,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct InvalidEnvelope {
    name: String,
    bytes: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Mailbox {
    realm: String,
    legacy: String,
    mxenv1: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Address {
    text: String,
    realm: String,
    mounts: Vec<String>,
    component: String,
    plane: String,
    message: String,
    path: String,
}

fn captures_json() -> String {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("vectors/federation/captures.json");
    std::fs::read_to_string(file).unwrap()
}

fn captures() -> Captures {
    let captures: Captures = serde_json::from_str(&captures_json()).unwrap();
    assert_eq!(captures.protocol, "§8");
    captures
}

#[test]
fn captures_match_current_python_output() {
    let output = python("captures").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(String::from_utf8(output.stdout).unwrap(), captures_json());
}

#[test]
fn rust_decodes_python_envelopes() {
    for capture in captures().envelopes {
        let decoded = decode(capture.bytes.as_bytes(), MAX_BYTES);
        let decoded = decoded.unwrap_or_else(|error| panic!("{}: {error}", capture.name));
        assert_eq!(describe(&decoded), capture.fields, "{}", capture.name);
    }
}

#[test]
fn rust_rejects_envelopes_that_python_rejects() {
    for capture in captures().invalid {
        assert!(decode(capture.bytes.as_bytes(), MAX_BYTES).is_err(), "{}", capture.name);
    }
}

#[test]
fn topics_and_addresses_are_the_same() {
    let captures = captures();
    for Mailbox { realm, legacy, mxenv1 } in captures.mailboxes {
        let name: RealmName = realm.parse().unwrap();
        assert_eq!(MailboxKind::Legacy.subject(&name).as_str(), legacy);
        assert_eq!(MailboxKind::default().subject(&name).as_str(), mxenv1);
        let escaped = legacy.strip_prefix("public.ingress.").unwrap();
        assert_eq!(escape::decode_canonical(escaped).unwrap(), realm);
    }
    for address in captures.addresses {
        let uri = MxUri::parse(&address.text).unwrap();
        let path = uri.path();
        assert_eq!(uri.realm().as_str(), address.realm);
        assert_eq!(path.mount_segments().collect::<Vec<_>>(), address.mounts);
        assert_eq!(path.component_path(), address.component);
        assert_eq!(path.plane().as_str(), address.plane);
        assert_eq!(path.message_name(), address.message);
        assert_eq!(path.as_str(), address.path);
    }
    for text in captures.invalid_addresses {
        assert!(MxUri::parse(&text).is_err(), "{text}");
    }
}

#[test]
fn python_decodes_rust_envelopes() {
    let captures = captures();
    let mut lines = String::new();
    for capture in &captures.envelopes {
        let bytes = match decode(capture.bytes.as_bytes(), MAX_BYTES).unwrap() {
            Decoded::MxEnv(envelope) => envelope.encode().unwrap(),
            Decoded::LegacyRequest(request) | Decoded::LegacyEvent(request) => request.encode(),
            Decoded::LegacyReply(reply) => reply.encode(),
        };
        lines.push_str(&json!(String::from_utf8(bytes).unwrap()).to_string());
        lines.push('\n');
    }
    let mut reader = python("read").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut input = reader.stdin.take().unwrap();
    let writer = std::thread::spawn(move || input.write_all(lines.as_bytes()));
    let output = reader.wait_with_output().unwrap();
    writer.join().unwrap().unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    let decoded: Vec<Value> =
        stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(decoded.len(), captures.envelopes.len());
    for (capture, actual) in captures.envelopes.iter().zip(decoded) {
        assert_eq!(actual, capture.fields, "{}", capture.name);
    }
}

/// Returns the fields of an envelope in the form that the Python implementation prints.
fn describe(decoded: &Decoded<'_>) -> Value {
    let mut fields = Fields::default();
    match decoded {
        Decoded::MxEnv(envelope) => fields.envelope(envelope),
        Decoded::LegacyRequest(request) => fields.request("Cmd", request),
        Decoded::LegacyEvent(request) => fields.request("Evt", request),
        Decoded::LegacyReply(reply) => fields.reply(reply),
    }
    fields.0.into()
}

#[derive(Default)]
struct Fields(Map<String, Value>);

impl Fields {
    fn insert(&mut self, key: &str, value: impl Into<Value>) {
        self.0.insert(key.to_owned(), value.into());
    }

    fn optional(&mut self, key: &str, value: Option<impl Into<Value>>) {
        if let Some(value) = value {
            self.insert(key, value);
        }
    }

    fn address(&mut self, name: &str, realm: Option<&str>, path: Option<&MxPath<'_>>) {
        self.optional(&format!("{name}Realm"), realm);
        self.optional(&format!("{name}Path"), path.map(MxPath::as_str));
    }

    fn party(&mut self, name: &str, party: Option<&Party<'_>>) {
        self.address(
            name,
            party.map(|party| party.realm.as_str()),
            party.and_then(|party| party.path.as_ref()),
        );
    }

    fn error_body(&mut self, error_body: Option<&ErrorBody<'_>>) {
        self.optional(
            "error",
            error_body.map(|error_body| {
                let mut error = json!({"code": error_body.code, "message": error_body.message});
                if let Some(details) = &error_body.details {
                    error["details"] = details.as_str().into();
                }
                error
            }),
        );
    }

    fn envelope(&mut self, e: &Envelope<'_>) {
        self.insert("profile", "mxenv1");
        self.insert("kind", e.kind.as_str());
        self.address("to", Some(e.to.realm.as_str()), Some(&e.to.path));
        self.party("from", Some(&e.from));
        self.party("reply", e.reply_to.as_ref());
        self.optional("msgId", e.msg_id.as_deref());
        self.optional("correlationId", e.correlation_id.as_deref());
        self.optional("ttl", e.ttl);
        self.optional("timestamp", e.timestamp);
        self.optional("traceId", e.trace_id.as_deref());
        self.optional("principal", e.principal.as_ref().map(RawJson::as_str));
        self.optional("body", e.body.as_ref().map(RawJson::as_str));
        self.error_body(e.error.as_ref());
    }

    fn request(&mut self, kind: &str, r: &CrossRealmEnvelopeLegacy<'_>) {
        self.insert("profile", "matrix3");
        self.insert("kind", kind);
        self.address("to", r.to_realm.as_ref().map(AsRef::as_ref), Some(&r.to_path));
        self.address("from", Some(r.from_realm.as_str()), r.from_path.as_ref());
        self.address(
            "reply",
            r.reply_to_realm.as_ref().map(AsRef::as_ref),
            r.reply_to_path.as_ref(),
        );
        self.optional("msgId", r.msg_id.as_deref());
        self.insert("correlationId", &*r.correlation_id);
        self.optional("timestamp", r.timestamp);
        self.optional("ttlMs", r.ttl_ms);
        self.optional("principal", r.principal.as_ref().map(RawJson::as_str));
        self.optional("body", r.body.as_ref().map(RawJson::as_str));
    }

    fn reply(&mut self, r: &ReplyEnvelopeLegacy<'_>) {
        self.insert("profile", "matrix3");
        self.insert("kind", if r.ok { "Result" } else { "Nack" });
        self.insert("correlationId", &*r.correlation_id);
        self.optional("fromRealm", r.from_realm.as_ref().map(|realm| realm.as_str()));
        self.optional("timestamp", r.timestamp);
        self.optional("body", r.body.as_ref().map(RawJson::as_str));
        self.error_body(r.error.as_ref());
    }
}
