//! Joining and leaving.

use mesh_control::messages::{EnrolmentDecision, EnrolmentReply};
use mesh_core::credential::EnrolmentToken;
use mesh_core::port::{ConsumeOptions, SubscribeOptions};
use mesh_transport_nats::Endpoint;

use super::*;

async fn connect_with(token: &EnrolmentToken) -> Result<Connection, TransportError> {
    connect(Endpoint::from_enrolment_token(token).unwrap(), NatsOptions::default()).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn node_enrols_over_tls_once_and_its_token_cannot_read_a_declaration() {
    let mut plane = Plane::on_nats();
    plane.up();
    assert_contains!(plane.project.fails(&["controller run"]), "already running");
    let text = plane.token("n2");
    let token = EnrolmentToken::parse(text.trim()).unwrap();

    let user = connect_with(&token).await.unwrap();
    let subject = "mesh.node.n2.declare".parse().unwrap();
    let subscribed = user.transport().subscribe(subject, SubscribeOptions::default()).await;
    assert_eq!(subscribed.unwrap_err().kind(), ErrorKind::Denied);
    let consumer = ConsumerRef::new(StreamName::Nodes, "n2".parse().unwrap());
    let consumed = user.streams().unwrap().consume(consumer, ConsumeOptions::default()).await;
    assert_eq!(consumed.unwrap_err().kind(), ErrorKind::Denied);

    plane.spawn("n2", plane.join_command("n2", &text));
    plane.expect("n2", "ready");
    plane.spawn("thief", plane.join_command("thief", &text));
    assert_eq!(plane.wait("thief"), Some(2));
    assert_contains!(plane.log("thief"), "used");
    block_until(|| plane.node("n2").state == NodeState::Complete);
    assert_eq!(plane.node("n1").state, NodeState::NotEnrolled);

    // The first report ends the token's account.
    block_until(|| !plane.project.read(".mesh/bus/nats-server.conf").contains(token.id().as_str()));
    for name in ["up", "n2", "thief"] {
        assert!(!plane.log(name).contains(token.secret().expose()), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_enrolment_held_by_naks_is_answered_at_the_inbox_in_its_payload() {
    let mut plane = Plane::on_nats();
    plane.up();
    let text = plane.token("n2");
    let token = EnrolmentToken::parse(text.trim()).unwrap();
    let user = connect_with(&token).await.unwrap();
    let inbox = format!("_INBOX.enrol.{}.reply", token.id()).parse().unwrap();
    let mut replies = user.transport().subscribe(inbox, SubscribeOptions::default()).await.unwrap();

    let store = plane.stop_store();
    plane.spawn("n2", plane.join_command("n2", &text));
    plane.wait_for_redelivery().await;
    // A suspended host cannot repeat its request, so the reply is to one that was held.
    plane.signal("n2", Signal::STOP);
    plane.kill_controller();
    drop(store);

    let reply = tokio::time::timeout(TIMEOUT, replies.next()).await.unwrap().unwrap().unwrap();
    let reply: EnrolmentReply = serde_json::from_slice(reply.payload()).unwrap();
    assert!(matches!(reply.decision, EnrolmentDecision::Accepted(_)), "{reply:?}");
    plane.signal("n2", Signal::CONT);
    block_until(|| plane.node("n2").state == NodeState::Complete);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn removal_revokes_the_accounts_and_withdraws_the_grants() {
    let mut plane = Plane::on_nats();
    plane.assign("bank", "1", &["n1"], "provides = [{ name = 'account', credential = ['user'] }]");
    plane.assign("shop", "1", NODES, "requires = [{ provision = 'account' }]");
    plane.start();
    plane.expect("n1.shop", "account user-of-n1");
    plane.expect("n2.shop", "account user-of-n2");
    // A module that started before its grant had arrived would have failed.
    plane.expect_starts("n2.shop", &["1"]);

    let files = ["credential.json", "builder.json", "modules/shop/credential.json"];
    for file in files {
        plane.project.write(file, fs::read(plane.machines.path().join("n2").join(file)).unwrap());
        plane.project.connect(file).await.unwrap();
    }
    plane.project.ok(&["node remove n2"]);
    for file in files {
        plane.project.assert_denied(file).await;
    }
    plane.expect("n1.bank", "withdrawn n2.shop");
    assert_eq!(plane.lines("n1.bank", "withdrawn"), ["n2.shop"]);

    // The name can be used again, and the old machine stays locked out.
    plane.stop("n2", Signal::TERM);
    fs::remove_dir_all(plane.machines.path().join("n2")).unwrap();
    plane.join("n2");
    plane.expect_starts("n2.shop", &["1", "1"]);
    for file in files {
        plane.project.assert_denied(file).await;
    }

    // A provider may delete data when it withdraws a grant, so that needs `--prune`.
    plane.assign("shop", "2", NODES, "");
    assert_contains!(plane.project.run(1, &["apply"]), "account", "--prune");
    assert_eq!(plane.node("n1").modules[1].desired_version, "1");
    assert_eq!(plane.lines("n1.bank", "withdrawn"), ["n2.shop"]);
    plane.project.ok(&["apply --prune"]);
    plane.expect("n1.bank", "withdrawn n1.shop");
}
