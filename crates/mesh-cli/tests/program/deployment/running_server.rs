//! Credential changes on a running server.

use mesh_core::credential::EnrolmentToken;
use mesh_core::message::Message;
use mesh_core::port::{PublishOptions, SubscribeOptions};
use mesh_core::time::Timestamp;
use mesh_secrets::Method;
use mesh_server::monitor::Monitor;
use mesh_transport_nats::Endpoint;

use super::*;

/// Returns the ID of the connection of `mail.n1` or `host.n1`.
async fn connection_id(project: &Project, name: &str) -> Value {
    let connz: Value = Monitor::new(project.ports[1].address()).get("/connz").await.unwrap();
    let mut connections = connz["connections"].as_array().unwrap().iter();
    connections.find(|client| client["name"].as_str().unwrap().contains(name)).unwrap()["cid"]
        .clone()
}

async fn wait_for_reconnect(connection: &Connection) {
    wait_until(async || connection.transport().flush(TIMEOUT).await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn rotated_client_reconnects_and_others_stay_connected() {
    let project = Project::composed("");
    let _supervisor = project.start();
    let mail = project.connect(MAIL_FILE).await.unwrap();
    let controller = project.connect(".mesh/credentials/controller.json").await.unwrap();
    let _host = project.connect("creds/host.n1.json").await.unwrap();
    let mail_id = connection_id(&project, "mail").await;
    let host_id = connection_id(&project, "host").await;
    project.write("old.json", project.read(MAIL_FILE));

    assert_eq!(project.json(0, &[ROTATE, "mail controller controller-edge"])["activation"], "live");
    project.assert_denied("old.json").await;
    wait_for_reconnect(&mail).await;
    wait_for_reconnect(&controller).await;
    assert_ne!(connection_id(&project, "mail").await, mail_id);
    assert_eq!(connection_id(&project, "host").await, host_id);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn revocation_closes_connections_which_return_after_a_restore() {
    let project = Project::composed("");
    let _supervisor = project.start();
    let mail = project.connect(MAIL_FILE).await.unwrap();
    let mut states = mail.transport().states();
    project.ok(&[REVOKE, "mail"]);
    wait(async { while states.next().await.unwrap().is_connected() {} }).await;
    project.ok(&[RESTORE, "mail"]);
    wait_for_reconnect(&mail).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn revocation_applies_while_the_composed_file_needs_a_restart() {
    let project = Project::composed("");
    let _supervisor = project.start();
    project.edit("mesh.toml", "[bus]", "[bus]\nstore_dir = 'elsewhere'");
    assert_contains!(project.run(1, &[APPLY]), "needs-restart");
    assert_contains!(project.ok(&[REVOKE, "n1.mail"]), "was reverted", "the change is live");
    project.assert_denied(MAIL_FILE).await;
    project.connect("creds/host.n1.json").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn enrolment_token_can_only_enrol_and_is_revoked_with_its_node() {
    let project = Project::composed("");
    let id = "n3-0123456789abcdef0123456789abcdef";
    let user = format!("enrol.{id}").parse().unwrap();
    let method = Method::Bcrypt { cost: 4 };
    let minted = project.store().mint(&user, method, Timestamp::UNIX_EPOCH).unwrap();
    // Other commands keep the token's user and its secret.
    project.ok(&[APPLY]);
    project.unconfirmed(&[ROTATE, "n1.mail"]);
    let _supervisor = project.start();
    let mail = Credential::parse(project.read(MAIL_FILE)).unwrap();
    let token = EnrolmentToken::new(
        id.parse().unwrap(),
        minted.login().password().clone(),
        "n3".parse().unwrap(),
        format!("tls://{}", project.ports[0].address()).parse().unwrap(),
        mail.trust().clone(),
        "A".repeat(43).parse().unwrap(),
    )
    .unwrap();
    assert!(!project.config().contains(token.secret().expose()));
    let enrol = || connect(Endpoint::from_enrolment_token(&token).unwrap(), NatsOptions::default());
    let node = enrol().await.unwrap();
    let subscribe = async |filter: &str| {
        node.transport()
            .subscribe(filter.parse().unwrap(), SubscribeOptions::default())
            .await
            .map(drop)
    };
    let publish = async |subject: &str| {
        node.transport()
            .publish(Message::new(subject.parse().unwrap(), "{}"), PublishOptions::default())
            .await
    };
    subscribe(&format!("_INBOX.enrol.{id}.reply")).await.unwrap();
    publish("mesh.control.enrol").await.unwrap();
    for subject in ["mesh.control.built", "mesh.control.n3.report", "mesh.ask.n3.status"] {
        assert_eq!(publish(subject).await.unwrap_err().kind(), ErrorKind::Denied, "{subject}");
    }
    for filter in ["_INBOX.enrol.>", "mesh.control.>", ">"] {
        assert_eq!(subscribe(filter).await.unwrap_err().kind(), ErrorKind::Denied, "{filter}");
    }

    assert_contains!(project.fails(&[ROTATE, &format!("enrol.{id}")]), "no user");
    project.ok(&[REVOKE, "--node n3"]);
    assert_eq!(enrol().await.unwrap_err().kind(), ErrorKind::Denied);
}

#[test]
#[ignore = "requires a broker"]
fn orphaned_server_blocks_confirmation_and_a_second_server() {
    let project = Project::composed("");
    let mut supervisor = project.start();
    let orphan = Orphan::without_watchdog(project.server_pid());
    supervisor.child.kill().unwrap();
    supervisor.child.wait().unwrap();
    let hint = format!("stop process {}", orphan.0);
    assert_contains!(project.fails(&[REVOKE, "n1.mail"]), "supervisor was killed", &hint);
    assert_contains!(project.ok(&[LIST]), "n1.mail: revoked (unconfirmed)");

    // The server's lock file reveals it even if the ports have changed, reload.json is missing or
    // the server does not respond.
    let ports = [(); 2].map(|()| Port::reserve().unwrap());
    for (old, new) in project.ports.iter().zip(&ports) {
        project.edit("mesh.toml", &old.address().to_string(), &new.address().to_string());
    }
    project.fails(&[APPLY]);
    let start = || text(&project.supervisor_command("").output().unwrap().stderr);
    assert_contains!(start(), &hint);
    fs::remove_file(project.bus().report_file()).unwrap();
    signal(orphan.0, Signal::STOP);
    assert_contains!(project.fails(&[REVOKE, "mail"]), "supervisor was killed");
    assert_contains!(start(), "still running");

    drop(orphan);
    block_until(|| !project.bus().has_server().unwrap());
    assert_eq!(project.apply(0)["activation"], "no-server");
    project.start();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn enrolling_again_ends_only_the_revocation_of_the_node() {
    let project = Project::composed("");
    let _up = project.up_without_host();
    project.ok(&[REVOKE, "mail"]);
    for command in ["node token n1 --replace", "node remove n1", "node token n1"] {
        let output = project.ok(&[command]);
        assert!(command.contains("remove") || output.contains("n1.mail stays revoked"), "{output}");
        project.assert_denied(MAIL_FILE).await;
    }
    project.connect("creds/builder.n1.json").await.unwrap();
    assert_contains!(project.run(1, &["perm can-i mail publish mail.sent"]), "(revoked)");
    assert_contains!(project.ok(&["perm explain mail"]), "revoked: it cannot log in");
    assert!(!project.ok(&["perm who mail.sent"]).contains("n1.mail"));
}
