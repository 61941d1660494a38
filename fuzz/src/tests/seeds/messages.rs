//! Seeds for JSON documents, events and credentials.

use std::fmt::Display;

use mesh_core::credential::Credential;
use mesh_core::dead_letter::{DeadLetter, DeadLetterReason};
use mesh_core::message::Headers;
use mesh_core::name::ConsumerName;
use mesh_core::port::{Limits, Reason};
use mesh_core::provision::Handover;
use mesh_core::subject::Subject;
use mesh_core::tool::ToolFailure;
use mesh_core::topology::{ConsumerRef, StreamName};
use mesh_testkit::strategies as any;

use super::{Seeds, sample, tagged};
use crate::targets::SEPARATOR;

pub(super) fn json() -> Vec<Vec<u8>> {
    let text = |text: &str| text.as_bytes().to_vec();
    let mut seeds: Vec<_> =
        sample(40, any::raw_json()).iter().map(|json| text(json.as_str())).collect();
    seeds.extend(sample(10, any::json_text()).iter().map(|json| text(json.as_str())));
    seeds.extend(sample(8, any::grant_request()).iter().map(|grant| text(grant.encode().as_str())));
    seeds.extend(
        sample(8, any::withdraw_request()).iter().map(|request| text(request.encode().as_str())),
    );
    for (key, (granted, _)) in sample(8, (any::provision_key(), any::granted_credential())) {
        seeds.push(text(granted.encode().as_str()));
        seeds.push(text(Handover::new(key, granted).encode().as_str()));
    }
    let handwritten = [
        r#"{"credential":{"user":"u","password":"p"}}"#,
        r#"{"a":1,"\u005fmx":{},"b":"\ud83d\ude00"}"#,
        r#"{"iss":"https://id","sub":"ada"}"#,
    ];
    seeds.extend(handwritten.map(text));
    seeds
}

/// Encodes the body followed by the headers.
fn message(
    headers: impl IntoIterator<Item = (impl Display, impl Display)>,
    body: &[u8],
) -> Vec<u8> {
    let headers = headers.into_iter().map(|(name, value)| format!("{name}:{value}").into_bytes());
    [body.to_vec()].into_iter().chain(headers).collect::<Vec<_>>().join(&SEPARATOR)
}

pub(super) fn events() -> Seeds {
    let mut seeds = Vec::new();
    for event in sample(20, any::event()) {
        let (headers, body) = event.structured();
        seeds.extend([message(event.headers(), event.data().as_bytes()), message(headers, &body)]);
    }
    let original = sample(8, (any::message(), any::timestamp()));
    let reasons =
        [DeadLetterReason::MaxDeliver, DeadLetterReason::Rejected, DeadLetterReason::Undecodable];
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
        seeds.push(message(dead.headers().iter(), dead.payload()));
        let mut headers = Headers::default();
        let body = ToolFailure::new("SHOP.SOLD_OUT", "none left").encode(&mut headers);
        seeds.push(message(headers.iter(), &body));
    }
    seeds.push(br#"{"sequence":7,"deliveries":3,"reason":"crashed: x","attempts":2}"#.to_vec());
    Ok(seeds)
}

pub(super) fn credentials() -> Seeds {
    let mut seeds = Vec::new();
    for credential in sample(16, any::credential()) {
        seeds.push(tagged(0, Credential::to_document(&credential)?.expose()));
    }
    for (_, document) in sample(8, any::bootstrap_document()) {
        seeds.push(tagged(0, document));
    }
    for token in sample(8, any::enrolment_token()) {
        seeds.push(tagged(1, token.to_text()?.expose()));
    }
    seeds.extend(sample(16, any::broker_url()).iter().map(|url| tagged(2, url.expose())));
    seeds.extend(sample(8, any::broker_host()).iter().map(|host| tagged(2, host.to_string())));
    Ok(seeds)
}
