//! Inputs on which a target has failed.

use crate::targets;

#[test]
fn a_hash_that_another_field_holds_too_is_no_finding() {
    let record = serde_json::json!({
        "format": 1, "user": "mail.n1", "kind": "rabbit", "verifier": "a".repeat(48),
        "made": "2026-11-30T12:00:00Z", "sealedTo": [], "state": "live", "document": "a".repeat(64),
    });
    targets::run("records", format!("\0{record}\n").as_bytes());
}

#[test]
fn a_key_of_serde_jsons_own_in_definitions_is_no_finding() {
    let json = r#"{"users": [{"name": "a", "$serde_json::private::RawValue": 1}]}"#;
    targets::run("records", format!("\x02{json}").as_bytes());
}

#[test]
fn a_request_comes_back_without_the_mx_inside_its_envelope() {
    let request = r#"{"correlationId":"c","replyTo":"a","envelope":{"_mx":1}}"#;
    targets::run("realms", format!("\u{1}{request}").as_bytes());
}

#[test]
fn a_text_may_outgrow_a_header_by_its_escapes() {
    targets::run("names", &[b' '; 5_462]);
}

#[test]
fn a_header_that_came_without_its_escapes_may_be_too_long_to_send_on() {
    let event = "1 content-type:application/json x-event-id:i x-source:m x-node:n";
    for name in ["x-schema", "x-other"] {
        let text = format!("{event} x-time:2026-01-01T00:00:00Z {name}:{}", "é".repeat(2_731));
        let parts: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
        targets::run("events", &parts.join(&targets::SEPARATOR));
    }
}

#[test]
fn an_events_id_may_outgrow_the_brokers_by_its_escapes() {
    let event = "1 content-type:application/json x-source:m x-node:n x-time:2026-01-01T00:00:00Z";
    for spaces in [83, 84] {
        let text = format!("{event} x-event-id:a{}b", "%20".repeat(spaces));
        let parts: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
        targets::run("events", &parts.join(&targets::SEPARATOR));
    }
}
