//! The behaviour that long-running commands share, tested on `mesh federation`.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use mesh_tests::servers::nats::{HandshakeFirst, NatsConfig, NatsServer};
use mesh_tests::servers::{Certificate, Port};
use mesh_tests::wait::block_until;
use rustix::process::Signal;

use super::GONE;
use super::fixture::{ACME, Process, Realms};
use crate::TestDir;

const SERVE: &str = "federation serve acme/gateway.toml";

/// Requests `path` until the response contains `expected`.
fn wait_for_response(address: SocketAddr, path: &str, expected: &str) {
    block_until(|| {
        let mut stream = TcpStream::connect(address).unwrap();
        let mut response = String::new();
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).unwrap();
        stream.read_to_string(&mut response).unwrap();
        if response.contains(expected) { Ok(()) } else { Err(format!("{path}: {response}")) }
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn endpoints_follow_the_broker() {
    let (realms, server) = Realms::on_nats("service-endpoints").await;
    server.server().stop().await.unwrap();
    let port = Port::reserve().unwrap();
    let address = port.address();
    let command = format!("{SERVE} --http {}", port.address());
    let mut gateway = Process::start_logging(&realms.0, &command, "");
    assert!(gateway.log_until("waiting for the broker").contains("INFO"));
    wait_for_response(address, "/livez", " 200 OK");
    wait_for_response(address, "/readyz", " 503 Service");
    let (code, _, stderr) = realms.0.run(&command);
    assert!(code == 2 && stderr.contains("cannot listen on"), "{stderr}");

    server.server().start().await.unwrap();
    wait_for_response(address, "/readyz", " 200 OK");
    wait_for_response(address, "/metrics", "\nmesh_ready 1\n");
    wait_for_response(address, "/metrics", "\nmesh_federation_guard_passed");
    server.server().stop().await.unwrap();
    wait_for_response(address, "/readyz", " 503 Service");
    server.server().start().await.unwrap();
    wait_for_response(address, "/readyz", " 200 OK");
    assert_eq!(gateway.signal(Signal::TERM).exit_code(), Some(0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn readiness_follows_a_state_store_on_an_ordinary_server() {
    let dir = TestDir::new("service-state");
    let certificate = Certificate::local().unwrap();
    let config = NatsConfig::new().jetstream().tls(certificate.clone());
    let config = config.handshake_first(HandshakeFirst::Yes);
    let with_token = |token: &str| {
        dir.write("token", token);
        config.clone().with(format!("authorization {{ token: {token} }}"))
    };
    let server = NatsServer::launch(with_token("old")).await.unwrap();
    let port = Port::reserve().unwrap();
    dir.write("ca.pem", certificate.cert_pem());
    let file = format!(
        "realm = 'a'\nbackbone = 'memory'\nlocal = 'memory'\npolicy.default_access = 'deny'
         [state.nats]\nurl = '{}'\nroots = 'ca.pem'\ntls_first = true\ntoken_file = 'token'",
        server.url()
    );
    dir.write("gateway.toml", file);
    let command = format!("federation serve gateway.toml --http {}", port.address());
    let mut gateway = Process::start_logging(&dir, &command, "");
    assert_eq!(gateway.wait_for("listening")["state"], "nats");
    assert_eq!(server.jsz().await.unwrap()["streams"], 3);
    wait_for_response(port.address(), "/readyz", " 200 OK");

    server.stop().await.unwrap();
    wait_for_response(port.address(), "/readyz", " 503 Service");
    server.configure(with_token("new")).unwrap();
    server.start().await.unwrap();
    wait_for_response(port.address(), "/readyz", " 200 OK");
    let log = gateway.log_until("the gateway is ready again");
    assert!(log.contains("not ready healthy=true state_connected=false"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn waiting_ends_on_a_signal_or_a_bad_credential() {
    let (realms, server) = Realms::on_nats("service-waiting").await;
    let password = server.layout().user("gateway.acme").unwrap().password().expose();
    let valid = std::fs::read_to_string(realms.0.0.join("acme/backbone.json")).unwrap();
    for (document, expected) in
        [(&*valid.replace(password, "wrong"), "rejected the login"), ("{", "valid credential")]
    {
        realms.0.write("acme/backbone.json", document);
        let (code, _, stderr) = realms.0.run(SERVE);
        assert!(code == 2 && stderr.contains(expected), "{stderr}");
    }
    realms.0.write("acme/backbone.json", valid);
    server.server().stop().await.unwrap();
    for command in [SERVE, &Realms::command(ACME, &format!("watch {GONE}"))] {
        let mut process = Process::start_logging(&realms.0, command, "");
        process.log_until("waiting for the broker");
        assert_eq!(process.signal(Signal::TERM).exit_code(), Some(0));
    }
}
