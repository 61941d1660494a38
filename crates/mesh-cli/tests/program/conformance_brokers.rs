//! The set-up and clean-up of `mesh conformance run`.

use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{fs, future, mem};

use futures_util::{StreamExt as _, stream};
use mesh_core::credential::Credential;
use mesh_tests::servers::{nats, rabbit};
use mesh_transport_amqp::management::ManagementApi;
use serde_json::json;
use tokio::io::{self, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream as Socket};

use super::{TestDir, program, text};

const RUST_DRIVER: &str = concat!("exec '", env!("CARGO_BIN_EXE_mesh"), "' conformance driver");

/// Runs the suite with `script` as the driver, and checks the exit code and that no files remain.
/// Returns stdout and the driver's credential.
fn run(dir: &TestDir, options: &str, script: &str, code: i32) -> (String, Credential) {
    let temporary = tempfile::tempdir().unwrap();
    let script = format!("cp \"$MESH_CREDENTIAL\" driver.json; {script}");
    let mut command = program();
    command.current_dir(&dir.0).env("TMPDIR", temporary.path());
    command.env("MESH_NATS_SERVER", nats::find_program().unwrap());
    command.args(["conformance", "run", "--timeout", "2m"]).args(options.split_whitespace());
    let output = command.args(["--", "sh", "-c", &script]).output().unwrap();
    let stdout = text(&output.stdout);
    let stderr = text(&output.stderr);
    assert_eq!((output.status.code(), &*stderr), (Some(code), ""), "{stdout}");
    assert_eq!(fs::read_dir(&temporary).unwrap().count(), 0);
    (stdout, Credential::parse(fs::read(dir.0.join("driver.json")).unwrap()).unwrap())
}

#[test]
#[ignore = "requires a broker"]
fn signal_stops_the_private_server() {
    let dir = TestDir::new("conformance-signal");
    for signal in ["INT", "TERM", "HUP"] {
        let (_, credential) = run(&dir, "", &format!("kill -{signal} $PPID; cat"), 130);
        let port = credential.url().server().unwrap().port();
        assert!(TcpStream::connect(("127.0.0.1", port)).is_err(), "{signal}");
    }
}

#[tokio::test]
#[ignore = "full tier"]
async fn full_tier_rust_driver_passes_on_rabbitmq_and_nothing_remains() {
    let dir = TestDir::new("conformance-rabbitmq");
    let server = rabbit::shared().await.unwrap();
    dir.write("api.json", json!({ "url": server.management().url() }).to_string());
    let address = server.address();
    let pin = server.fingerprint();
    let options = format!("--amqp amqps://{address} --management api.json --fingerprint {pin}");
    for (script, code, passed) in [("kill -INT $PPID; cat", 130, 0), (RUST_DRIVER, 0, 4)] {
        let (stdout, credential) = run(&dir, &options, script, code);
        assert_eq!(stdout.matches("passed (").count(), passed, "{stdout}");
        // The names of the virtual host and of all users contain the node's.
        let (_, node) = credential.principal().inbox_tokens();
        assert!(credential.url().to_string().ends_with(node));
        for resource in ["vhosts", "users"] {
            let list = server.management().get(&[resource]).await.unwrap().to_string();
            assert!(!list.contains(node), "{node} remains in {resource}");
        }
    }
}

/// Forwards a connection to the management API, and returns it unanswered at a `method` request.
async fn forward_until(method: &str, mut client: Socket, upstream: &str) -> Option<Socket> {
    let mut server = Socket::connect(upstream).await.unwrap();
    let (mut requests, mut to_client) = client.split();
    let (mut responses, mut to_server) = server.split();
    let mut chunk = Vec::new();
    let method = method.as_bytes();
    let forward = async {
        while requests.read_buf(&mut chunk).await? > 0 && !chunk.starts_with(method) {
            to_server.write_all(&mem::take(&mut chunk)).await?;
        }
        io::Result::Ok(())
    };
    tokio::select! { _ = forward => {}, _ = io::copy(&mut responses, &mut to_client) => {} }
    chunk.starts_with(method).then_some(client)
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn interrupted_hung_import_and_failed_clean_up_are_errors() {
    let dir = TestDir::new("conformance-clean-up");
    let server = rabbit::shared().await.unwrap();
    let url = server.management().url().to_string();
    let (login, upstream) = url.trim_end_matches('/').split_once('@').unwrap();
    dir.write("direct.json", json!({ "url": url }).to_string());
    for (method, message) in [("POST", "abandoned set-up"), ("DELETE", "cannot clean up")] {
        let api = TcpListener::bind("127.0.0.1:0").await.unwrap();
        dir.write(
            "api.json",
            json!({ "url": format!("{login}@{}", api.local_addr().unwrap()) }).to_string(),
        );
        let address = server.address();
        let pin = server.fingerprint();
        let options = format!("--amqp amqps://{address} --management api.json --fingerprint {pin}");
        let mut command = program();
        command
            .args(["conformance", "run", "--timeout", "1s"])
            .args(options.split(' '))
            .args(["--", "true"]);
        let child = command.current_dir(&dir.0).stderr(Stdio::piped()).spawn().unwrap();
        let mut matches = stream::poll_fn(move |context| api.poll_accept(context).map(Result::ok))
            .map(|(client, _)| forward_until(method, client, upstream))
            .buffer_unordered(16)
            .filter_map(future::ready);
        let unanswered = tokio::time::timeout(Duration::from_secs(120), matches.next()).await;
        drop(matches);
        Command::new("sh").args(["-c", &format!("kill -INT {}", child.id())]).status().unwrap();
        let _hung = (method == "POST").then_some(unanswered);
        let output = child.wait_with_output().unwrap();
        let stderr = text(&output.stderr);

        let node = stderr.split_whitespace().find(|word| word.starts_with("conformance-")).unwrap();
        let users =
            [format!("{node}.sample"), format!("{node}.peer"), format!("controller.{node}")];
        let direct = ManagementApi::from_file(&dir.0.join("direct.json"), node).unwrap();
        direct.delete_virtual_host(&users.each_ref().map(String::as_str)).await.unwrap();
        assert!(output.status.code() == Some(2) && stderr.contains(message), "{stderr}");
    }
}
