//! Malformed input from the server, from the network before TLS, and from other clients.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::FutureExt;
use futures_util::future::join_all;
use mesh_testkit::fixtures;
use mesh_tests::servers::nats::{ClientActivity, FakeConfig, FakeNats, RawNats};
use mesh_transport_nats::{NatsKv, connect};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

use crate::nats::fixture::*;

/// async-nats panicked on these before version 0.53.
const FORMER_PANICS: [&str; 3] = [
    "-ERR\r\n",
    "MSG a 1 18446744073709551615\r\n",
    "HMSG a 1 18446744073709551600 18446744073709551610\r\n",
];

/// Starts a server that sends `greeting` to each client and then stays silent.
async fn greeting_server(greeting: Vec<u8>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let mut open = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.write_all(&greeting).await;
            open.push(stream);
        }
    });
    address
}

#[tokio::test]
async fn malformed_greeting_fails_without_panic() {
    let info = |extra: &str| format!("INFO {{\"server_id\":\"X\",\"headers\":true{extra}}}\r\n");
    let short = [
        "\r\n",
        "-ERR 'Authorization Violation'\r\n",
        "INFO \r\n",
        "INFO []\r\n",
        "INFO {\"max_payload\":-1}\r\n",
        "INFO {\"max_payload\":99999999999999999999999}\r\n",
        "GET / HTTP/1.1\r\n\r\n",
        "\u{16}\u{3}\u{1}\u{2}",
    ];
    let greetings = (short.into_iter().chain(FORMER_PANICS).map(str::to_owned))
        .chain(FORMER_PANICS.map(|line| info("") + line))
        .chain(
            ["x", "[", "\\\""].map(|part| info(&format!(",\"go\":\"{}\"", part.repeat(1 << 20)))),
        )
        .chain([format!("INFO {}\r\n", "[".repeat(100_000))])
        .map(String::into_bytes)
        .chain([vec![0; 1 << 20], b"-ERR '\xff'\r\n".to_vec(), b"INFO \xff\r\n".to_vec()]);
    join_all(greetings.map(|greeting| async {
        let address = greeting_server(greeting).await;
        for endpoint in [endpoint(address, "mail"), pinned_endpoint(address, &"ab".repeat(32))] {
            let options = NatsOptions { connect_timeout: Duration::from_millis(500), ..options() };
            let error = connect(endpoint, options).await.unwrap_err();
            assert!(error.to_string().len() < 1000, "{error}");
        }
    }))
    .await;
}

/// Connects to a fake server that responds to barriers, the round trips with which the adapter
/// confirms its earlier commands. Setting the returned flag mutes the server until the next
/// connection.
async fn fake_session(config: FakeConfig) -> (Arc<FakeNats>, Client, Arc<AtomicBool>) {
    let server = Arc::new(FakeNats::start(config).await.unwrap());
    let muted = Arc::new(AtomicBool::new(false));
    let fake = Arc::clone(&server);
    let flag = Arc::clone(&muted);
    tokio::spawn(async move {
        while let Ok(event) = fake.next_event().await {
            match event {
                ClientActivity::Opened(_) => flag.store(false, Ordering::Relaxed),
                _ if flag.load(Ordering::Relaxed) => {}
                ClientActivity::Line(line) if line.contains(".>.probe") => {
                    let _ = fake.broadcast("-ERR 'Invalid Subject'\r\n");
                }
                ClientActivity::Publish(marker) => {
                    let _ = fake.broadcast(denial(&format!("Publish to {:?}", marker.subject)));
                }
                _ => {}
            }
        }
    });
    let options = NatsOptions { ping_interval: Duration::from_millis(500), ..options() };
    let client = Client::new(endpoint(server.address(), "mail"), options).await;
    (server, client, muted)
}

fn denial(operation: &str) -> String {
    format!("-ERR 'Permissions Violation for {operation}'\r\n")
}

#[tokio::test]
async fn unexpected_server_input_costs_at_most_one_session() {
    let (server, client, _) = fake_session(FakeConfig::new()).await;
    let inputs = [
        "-ERR 'Invalid Subject'\r\n".repeat(500),
        "-ERR 'maximum subscriptions exceeded'\r\n".repeat(200),
        "PONG\r\n".repeat(500),
        denial("Publish to \"mesh.tools.mail.other\"").repeat(300),
        denial("Subscription to \"_INBOX.mail.n1.>.probe\""),
        denial("Publish to \"_INBOX.mail.n1.probe\""),
        denial("Publish to \"\\"),
        denial("Subscription to \"\\ud800\\xff\" using queue \"\\U00110000\""),
        format!("-ERR '{}'\r\n", "x".repeat(1 << 20)),
        format!("MSG _INBOX.mail.n1.ack.{:032x} 1 0\r\n\r\n", 0).repeat(300),
        "MSG mesh.tools.mail.open 99 0\r\n\r\n".to_owned(),
        "INFO {}\r\n".to_owned(),
        "INFO {\"max_payload\":0,\"ldm\":true}\r\n".to_owned(),
        "\r\n".to_owned(),
        "-ERR ''\r\n".to_owned(),
    ];
    for input in inputs.into_iter().chain(FORMER_PANICS.map(str::to_owned)) {
        let _ = server.broadcast(input);
        wait_until(async || client.transport().flush(TIMEOUT).await.is_ok()).await;
    }
}

#[tokio::test]
async fn only_consumers_controllers_and_buckets_require_a_recent_server() {
    let (server, client, _) = fake_session(FakeConfig::new().version("2.9.10")).await;
    client.subscribe(TOOL).await.unwrap();
    let consume = client.streams().unwrap().consume(consumer(), Default::default()).await;
    let controller = endpoint(server.address(), "mail").with_principal(fixtures::controller());
    let controller = connect(controller, options()).await;
    let buckets = NatsKv::connect(endpoint(server.address(), "mail"), options()).await;
    for error in [consume.unwrap_err(), controller.unwrap_err(), buckets.unwrap_err()] {
        assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
        assert!(error.to_string().contains("2.9.10"), "{error}");
    }
}

#[tokio::test]
async fn barrier_timeout_ends_session() {
    let (_server, client, muted) = fake_session(FakeConfig::new()).await;
    let mut messages = client.subscribe(TOOL).await.unwrap();
    muted.store(true, Ordering::Relaxed);
    // The server still replies to pings, so only the unanswered barrier (see `fake_session`)
    // reveals the failure.
    let error = client.reconnect_after(client.transport().flush(TIMEOUT)).await.unwrap_err();
    assert!(format!("{error:?}").contains("no response from the server"), "{error:?}");
    assert!(matches!(next_error(&mut messages).await, ReceiveError::Interrupted));
}

#[tokio::test]
async fn failed_connect_closes_its_socket() {
    // This server accepts the login and ignores barriers.
    let server = FakeNats::start(FakeConfig::new()).await.unwrap();
    let options = NatsOptions { connect_timeout: Duration::from_millis(500), ..options() };
    let error = connect(endpoint(server.address(), "mail"), options).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
    server.record_connection().await.unwrap();
}

/// async-nats would split a subject at a no-break space and read the rest as a subscription ID, and
/// would disconnect on a subject that is not UTF-8.
#[tokio::test]
async fn invalid_subjects_affect_no_other_subscription() {
    let fixture =
        Fixture::with_config(restricted(&["_INBOX.*.*.crm.>"], &["none"]), consumer_config(NEVER))
            .await;
    let client = fixture.connect("mail").await;
    let mut attacker = fixture.raw("restricted").await;
    let mut messages = client.subscribe(TOOL).await.unwrap();
    for id in 1..=60 {
        let subject = format!("_INBOX.mail.n1.crm.x\u{a0}{id}");
        attacker.publish(&subject, None, &[("x", "y")], b"smuggled").await.unwrap();
    }
    attacker.send(b"PUB _INBOX.mail.n1.crm.\xff\xfe 0\r\n\r\n").await.unwrap();
    assert!(attacker.flush().await.unwrap().errors.is_empty());
    client.publish(TOOL, "genuine").await.unwrap();
    assert_eq!(payload_text(&next(&mut messages).await), "genuine");
    assert_eq!(client.states().len(), 1);
}

#[tokio::test]
async fn no_header_block_closes_the_connection() {
    const PARTS: [&[u8]; 12] =
        [b"", b" ", b"503", b"99", b"a", b":", b"\r", b"\n", b"\r\n", b"\xff", b"\0", b"\xc2\xa0"];
    let fixture = Fixture::with_config(config(), consumer_config(NEVER)).await;
    let client = fixture.connect("mail").await;
    let mut attacker = fixture.raw(USER).await;
    let mut messages = client.subscribe(TOOL).await.unwrap();
    for start in ["", "NATS/1.0 ", "NATS/1.0\r\n", "NATS/1.0\r\na:"] {
        for first in PARTS {
            let rest = PARTS.iter().flat_map(|second| PARTS.map(|third| [*second, third].concat()));
            for block in rest.map(|rest| [start.as_bytes(), first, &rest].concat()) {
                let line = format!("HPUB {TOOL} {} {}\r\n", block.len(), block.len() + 1);
                attacker.send([line.as_bytes(), &block, b"x\r\n"].concat()).await.unwrap();
            }
            for _ in 0..PARTS.len().pow(2) {
                assert_eq!(payload_text(&next(&mut messages).await), "x");
            }
        }
    }
}

#[tokio::test]
async fn foreign_messages_on_the_deliver_subject_are_bounded_and_never_acknowledged() {
    async fn inject(attacker: &mut RawNats, subject: &str, count: u32) {
        for _ in 0..count {
            attacker.publish(subject, Some("evil"), &[], b"").await.unwrap();
        }
        attacker.flush().await.unwrap();
    }
    async fn wait_for_ack(observer: &mut RawNats, payload: &[u8]) {
        loop {
            let ack = observer.next().await.unwrap();
            assert_ne!(ack.subject, "evil");
            // Skip the acks with which the adapter checks that the consumer exists. They use the
            // highest possible sequence number.
            if ack.body == payload && !ack.subject.contains(&i64::MAX.to_string()) {
                return;
            }
        }
    }

    let fixture = Fixture::start().await;
    let client = fixture.connect("mail").await;
    let mut events = client.consume(fixture.consumer_config, 1).await;
    let mut attacker = fixture.raw(USER).await;
    let mut observer = fixture.raw(USER).await;
    for subject in ["evil", "$JS.ACK.EVENTS.n1_mail.>"] {
        observer.subscribe(subject, None).await.unwrap();
    }
    observer.flush().await.unwrap();
    client.append("held").await;
    let held = next(&mut events).await;

    attacker.subscribe("mesh.deliver.>", None).await.unwrap();
    let address = attacker.next().await.unwrap().subject;
    inject(&mut attacker, &address, 300).await;
    client.append("queued").await;
    // The adapter has read the injected messages by the time that it has sent two more pulls.
    for _ in 0..2 {
        attacker.next().await.unwrap();
    }
    let errors = std::iter::from_fn(|| events.next().now_or_never().flatten());
    let refused = |item: &Result<_, _>| matches!(item, Err(ReceiveError::Refused { .. }));
    assert_eq!(errors.filter(refused).count(), 256);
    held.ack().await.unwrap();
    let queued = next(&mut events).await;
    assert_eq!(
        (payload_text(queued.message()).as_str(), queued.info().delivery_count),
        ("queued", 1)
    );

    inject(&mut attacker, &address, 10).await;
    client.flush().await;
    drop((events, queued));
    client.flush().await;
    wait_for_ack(&mut observer, b"-NAK").await;
    assert!(observer.flush().await.unwrap().messages.iter().all(|ack| ack.subject != "evil"));
}
