//! Documents that travel: JSON, events, envelopes, credentials, tokens.

use mesh_core::credential::Credential;
use mesh_core::dead_letter::{DeadLetter, DeadReason};
use mesh_core::message::Headers;
use mesh_core::mx::{MailboxKind, Profile, Shard, Topic};
use mesh_core::name::ConsumerName;
use mesh_core::port::{Limits, Reason};
use mesh_core::provision::Handover;
use mesh_core::subject::Subject;
use mesh_core::tool::ToolFailure;
use mesh_core::topology::{ConsumerRef, StreamName};
use mesh_testkit::strategies as any;

use super::{Seeds, kind, made};
use crate::targets::{CUT, Document, sealed};

pub(super) fn json() -> Vec<Vec<u8>> {
    let text = |text: &str| text.as_bytes().to_vec();
    let mut seeds: Vec<_> =
        made(40, any::raw_json()).iter().map(|json| text(json.as_str())).collect();
    seeds.extend(made(10, any::json_text()).iter().map(|json| text(json.as_str())));
    seeds.extend(made(8, any::grant_request()).iter().map(|grant| text(grant.encode().as_str())));
    seeds.extend(made(8, any::withdraw_request()).iter().map(|of| text(of.encode().as_str())));
    for (key, (granted, _)) in made(8, (any::provision_key(), any::granted())) {
        seeds.push(text(granted.encode().as_str()));
        seeds.push(text(Handover::new(key, granted).encode().as_str()));
    }
    let more = [
        r#"{"credential":{"user":"u","password":"p"}}"#,
        r#"{"a":1,"\u005fmx":{},"b":"\ud83d\ude00"}"#,
        r#"{"iss":"https://id","sub":"ada"}"#,
    ];
    seeds.extend(more.map(text));
    seeds
}

/// A message as the target takes it: the body, then the headers.
fn message(headers: impl IntoIterator<Item = (String, String)>, body: &[u8]) -> Vec<u8> {
    let mut parts = vec![body.to_vec()];
    let headers = headers.into_iter().map(|(name, value)| format!("{name}:{value}").into_bytes());
    parts.extend(headers);
    parts.join(&CUT)
}

fn owned(headers: &Headers) -> Vec<(String, String)> {
    headers.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

pub(super) fn events() -> Seeds {
    let text = |headers: Vec<(std::borrow::Cow<'static, str>, String)>| {
        headers.into_iter().map(|(name, value)| (name.into_owned(), value))
    };
    let mut seeds = Vec::new();
    for event in made(20, any::event()) {
        seeds.push(message(text(event.headers()), event.data().as_bytes()));
        let (headers, body) = event.structured();
        seeds.push(message(text(headers), &body));
    }
    let original = made(8, (any::message(), any::timestamp()));
    let reasons = [DeadReason::MaxDeliver, DeadReason::Terminated, DeadReason::Undecodable];
    for (index, (original, time)) in original.into_iter().enumerate() {
        let letter = DeadLetter {
            subject: Some(Subject::new("mesh.events.mail.sent")?),
            consumer: ConsumerRef::new(StreamName::Events, ConsumerName::new("n1_audit")?),
            sequence: Some(7),
            deliveries: Some(3),
            reason: reasons[index % reasons.len()],
            error: Some(Reason::new("no such\r\naccount")),
            time,
        };
        let dead = letter.to_message(Some(&original), &Limits::default());
        seeds.push(message(owned(dead.headers()), dead.payload()));
        let mut headers = Headers::default();
        let body = ToolFailure::new("SHOP.SOLD_OUT", "none left").encode(&mut headers);
        seeds.push(message(owned(&headers), &body));
    }
    Ok(seeds)
}

pub(super) fn realms() -> Vec<Vec<u8>> {
    let mut seeds: Vec<_> = made(40, any::mailbox_bytes()).iter().map(|of| kind(0, of)).collect();
    let requests = made(12, any::internal_request());
    seeds.extend(requests.iter().map(|request| kind(1, request.encode())));
    let replies = [
        r#"{"ok":true,"body":{"n":1.50}}"#,
        r#"{"ok":false,"error":{"code":"E","message":"m","details":[1]}}"#,
        r#"{"result":1e400}"#,
        r#"{"body":1,"more":2}"#,
        "plain",
    ];
    seeds.extend(replies.map(|reply| kind(1, reply)));
    let texts = made(16, any::mx_uri_spelt()).into_iter().map(|(_, text)| text);
    let paths = made(6, any::mx_path()).into_iter().map(|path| path.to_string());
    let mut texts: Vec<String> = texts.chain(paths).collect();
    for (index, (realm, path)) in made(8, (any::realm_name(), any::mx_path())).iter().enumerate() {
        let shard = Shard(u8::try_from(index).unwrap_or(0));
        let mailboxes = [MailboxKind::Legacy, MailboxKind::LegacyRaw, MailboxKind::Mx(shard)];
        texts.extend(mailboxes.map(|kind| kind.subject(realm).to_string()));
        texts.push(Topic::route_inbox(realm, shard).to_string());
        texts.extend(Topic::internal(realm, path).ok().map(|topic| topic.to_string()));
        texts.push(realm.to_string());
    }
    seeds.extend(texts.iter().map(|text| kind(2, text)));
    seeds
}

pub(super) fn credentials() -> Seeds {
    let mut seeds = Vec::new();
    for credential in made(16, any::credential()) {
        seeds.push(kind(0, Credential::to_document(&credential)?.expose()));
    }
    for (_, document) in made(8, any::bootstrap_document()) {
        seeds.push(kind(0, document));
    }
    for token in made(8, any::enrolment_token()) {
        seeds.push(kind(1, token.to_text()?.expose()));
    }
    seeds.extend(made(16, any::broker_url()).iter().map(|url| kind(2, url.expose())));
    seeds.extend(made(8, any::broker_host()).iter().map(|host| kind(2, host.to_string())));
    Ok(seeds)
}

pub(super) fn trust() -> Seeds {
    let mut seeds = Vec::new();
    let jwks = r#"{"keys":[{"kty":"OKP","crv":"Ed25519","kid":"k-1","use":"sig","alg":"EdDSA","x":"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"},{"kty":"EC","crv":"P-256","kid":"k-2","key_ops":["verify"],"x":"MKBCTNIcKUSDii11ySs3526iDZ8AiTo7Tu6KPAqv7D4","y":"4Etl6SRW2YiLUrN5vfvVHuhp7x8PxltmWWlbbM4IFyM"}]}"#;
    for (index, realm) in made(10, any::realm_name()).into_iter().enumerate() {
        let mut document = Document::new(realm).with_profiles(Profile::ALL);
        if index % 2 == 0 {
            document = document
                .with_shards(&[Shard(0), Shard(255)])
                .with_endpoint("https://a.example/mx")
                .with_jwks_uri("https://a.example/jwks.json")
                .with_jwks(&mesh_core::json::RawJson::new(jwks)?);
        }
        seeds.push(kind(0, document.to_json()));
    }
    seeds.push(kind(1, jwks));
    let sealed = sealed();
    let read = mesh_core::mx::decode(&sealed, usize::MAX)?;
    let auth = match read {
        mesh_core::mx::Decoded::MxEnv(envelope) => envelope.auth.ok_or("a token")?,
        _ => return Err("another profile".into()),
    };
    seeds.push(kind(2, auth.as_str()));
    seeds.push(kind(2, auth.as_string().ok_or("a text")?.as_ref()));
    seeds.push(kind(3, &sealed));
    // And what the target is to refuse, made of what it takes.
    let text = String::from_utf8(sealed)?;
    for (of, other) in [("m-1", "m-2"), ("mail", "nail"), ("\"n\":1", "\"n\":2"), ("ada", "eve")] {
        seeds.push(kind(3, text.replacen(of, other, 1)));
    }
    for jwks in [r#"{"keys":[]}"#, r#"{"keys":[{"kty":"oct","kid":"a","k":"AA"}]}"#, "{}"] {
        seeds.push(kind(1, jwks));
    }
    Ok(seeds)
}
