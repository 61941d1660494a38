//! Inputs on which a target has failed.

use crate::targets;

#[test]
fn verifier_may_also_occur_in_another_field() {
    let record = serde_json::json!({
        "format": 1, "user": "mail.n1", "kind": "rabbit", "verifier": "a".repeat(48),
        "created": "2026-11-30T12:00:00Z", "recipients": [], "state": "live", "document": "a".repeat(64),
    });
    targets::run("records", format!("\0{record}\n").as_bytes());
}

#[test]
fn definitions_may_contain_serde_json_private_key() {
    let json = r#"{"users": [{"name": "a", "$serde_json::private::RawValue": 1}]}"#;
    targets::run("records", format!("\x02{json}").as_bytes());
}

#[test]
fn reencoded_request_drops_mx_from_envelope() {
    let request = r#"{"correlationId":"c","replyTo":"a","envelope":{"_mx":1}}"#;
    targets::run("realms", format!("\u{1}{request}").as_bytes());
}

#[test]
fn escaped_text_may_exceed_header_limit() {
    targets::run("names", &[b' '; 5_462]);
}

#[test]
fn unescaped_header_may_be_too_long_to_forward() {
    let event = "1 content-type:application/json x-event-id:i x-source:m x-node:n";
    for name in ["x-schema", "x-other"] {
        let text = format!("{event} x-time:2026-01-01T00:00:00Z {name}:{}", "é".repeat(2_731));
        let parts: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
        targets::run("events", &parts.join(&targets::SEPARATOR));
    }
}

#[test]
fn escaped_event_id_may_exceed_publish_id_limit() {
    let event = "1 content-type:application/json x-source:m x-node:n x-time:2026-01-01T00:00:00Z";
    for count in [83, 84] {
        let text = format!("{event} x-event-id:a{}b", "%".repeat(count));
        let parts: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
        targets::run("events", &parts.join(&targets::SEPARATOR));
    }
}
