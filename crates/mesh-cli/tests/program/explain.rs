//! `mesh uri|topic|explain envelope`.

use super::TestDir;
use super::snapshots::transcript;

#[test]
fn uris_and_topics() {
    let commands = [
        "explain uri MaTrIx://acme.com/project/x.y/-/daemon/project/emits/scanned",
        "explain uri matrix://shop/a.emits.b --json",
        "explain uri matrix://ann:secret@acme.com/mail.accepts.send",
        "explain uri matrix://acme.com/mail.send --json",
        "explain topic mesh.events.mail.letter.sent",
        "explain topic $JS.ACK.EVENTS.n1_mail.2.17.9.1700000000000000000.0",
        "explain topic mx/1/acme.com/project/daemon.accepts.scan",
        "explain topic serve.mail.send --exchange mesh.rpc",
        "explain topic mail.>",
        "explain topic a.#.b",
        "explain topic mesh.events.Mail.sent",
    ];
    insta::assert_snapshot!(transcript(&TestDir::new("explain-names"), &commands));
}

const ENVELOPES: &str = r#"{"msgType":"Cmd","to":{"realm":"acme.com","path":"a.accepts.m"},"from":{"realm":"shop"},"replyTo":{"realm":"shop","path":"b.accepts.r"},"msgId":"m1","correlationId":"c1","ttl":8,"timestamp":1700000000000,"auth":"eyJhbGciOi","body":{"z":1e400},"x9":1}
{"fromRealm":"shop","toPath":"stock.accepts.count","correlationId":"c-1"}
{"fromRealm":"shop","toPath":"stock.accepts.count","correlationId":"c-1"}
{"fromRealm":"shop","toPath":"stock.accepts.count","correlationId":"c-2","timestamp":1700000000000,"ttlMs":999}
{"fromRealm":"shop","toPath":"admin.accepts.stop","correlationId":"c-3"}
{"correlationId":"c-9","ok":false,"fromRealm":"shop","error":{"code":"MX.EDGE.TIMEOUT","message":"late"}}
{"id":"e-1","source":"mail","node":"n1","time":"2026-01-01T00:00:00Z","contentType":"application/json","data":{"a":1}}
{"correlationId":"c","replyTo":"mx/1/acme.com/_reply.00000000000000000000000000000001","params":{}}
{"fromRealm":"shop","fromRealm":"evil","toPath":"stock.accepts.count","correlationId":"c"}
"#;

const NATS_SUB: &str = r#"[#1] Received on "mesh.events.mail.letter.sent"
x-event-id: e-2
x-source: billing context
x-node: n1
x-time: 2026-01-01T00:00:00Z
content-type: application/json

{"to":"bob"}

[#2] Received on "mesh.events.mail.letter.sent"
x-event-id: e-3

{}

[#3] Received on "mesh.tools.mail.send" with reply "mesh.events.mail.letter.sent"
{}
"#;

#[test]
fn captures() {
    let dir = TestDir::new("explain-captures");
    dir.write("envelopes", ENVELOPES);
    dir.write("nats", NATS_SUB);
    let commands = [
        "explain envelope envelopes --realm acme.com --deny admin --at 2023-11-14T22:13:21Z",
        "explain envelope nats",
        "explain envelope nats --json",
    ];
    insta::assert_snapshot!(transcript(&dir, &commands));
}
