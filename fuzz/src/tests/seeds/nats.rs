//! Stored headers and errors, as a nats-server writes them.

use mesh_testkit::strategies as any;

use super::{kind, made};
use crate::targets::{block, quoted};

pub(super) fn nats() -> Vec<Vec<u8>> {
    let mut seeds = vec![kind(3, "NATS/1.0\r\nNats-Msg-Id: 1\r\na:\tb \r\n\r\n")];
    seeds.extend(made(16, any::headers()).iter().map(|headers| kind(3, block(headers))));
    for name in ["mesh.events.mail.sent", "a\"\\\n\u{1b}é\u{202e}\u{e0001}"].map(quoted) {
        let denied = [
            format!("Publish to {name}"),
            format!("Publish with Reply of {name}"),
            format!("Subscription to {name} using queue {name}"),
            format!("Subscription to {name} (sid \"7\")"),
        ];
        seeds.extend(denied.map(|what| kind(4, format!("Permissions Violation for {what}"))));
    }
    let others = ["Invalid Subject", "Stale Connection", "User Authentication Revoked"];
    seeds.extend(others.map(|text| kind(4, text)));
    seeds
}
