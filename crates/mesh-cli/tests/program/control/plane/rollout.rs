//! Rollouts while the store, the controller or a node is unavailable.

use mesh_core::message::Message;
use mesh_core::port::{AppendOptions, Position};

use super::*;

#[test]
#[ignore = "requires a broker"]
fn upgrade_rolls_out_to_two_nodes_although_the_controller_is_killed() {
    let mut plane = web_on_both_nodes();
    let old = plane.pid("n1.web");
    plane.signal("n2", Signal::STOP);
    plane.assign("web", "2", NODES, WEB);
    plane.spawn_apply();
    plane.expect_starts("n1.web", &["1", "2"]);
    plane.kill_controller();
    plane.signal("n2", Signal::CONT);

    assert_eq!(plane.wait("apply"), Some(0));
    assert!(!is_running(old));
    for node in NODES {
        plane.expect_starts(&format!("{node}.web"), &["1", "2"]);
        assert_eq!(plane.node(node).modules[0].version.as_deref(), Some("2"));
    }
    plane.expect_next("n1.web", "handled n2");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn push_is_held_while_the_store_is_stopped_and_then_applies_once() {
    let mut plane = web_on_both_nodes();
    let store = plane.stop_store();
    plane.assign("web", "2", &["n1"], WEB);
    plane.assign("idle", "1", &["n2"], "");
    plane.spawn_apply();
    // The crash causes a report, which the controller cannot store either.
    signal(plane.pid("n1.web"), Signal::KILL);
    plane.wait_for_redelivery().await;
    plane.expect_starts("n1.web", &["1", "1"]);
    plane.expect_next("n1.web", "published");
    assert!(plane.starts("n2.idle").is_empty());

    drop(store);
    assert_eq!(plane.wait("apply"), Some(0));
    plane.wait_for_control_queue(|queue| queue.backlog() == 0).await;
    plane.expect_starts("n1.web", &["1", "1", "2"]);
    plane.expect_starts("n2.idle", &["1"]);
    wait_until(|| !is_running(plane.pid("n2.web")));
}

/// Returns the sequence number and the message of the declaration that is stored for `n2`.
async fn declaration(controller: &Connection) -> (u64, Message) {
    let position = Position::LastBySubject("mesh.node.n2.declare".parse().unwrap());
    let stored = controller.administration().unwrap().read(StreamName::Nodes, position).await;
    stored.unwrap().map(|stored| (stored.sequence, stored.message)).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn returning_node_gets_only_the_newest_declaration_and_refuses_a_replayed_one() {
    let mut plane = web_on_both_nodes();
    let controller = plane.connect_as_controller().await;
    plane.stop("n2", Signal::TERM);
    let mut missed = Vec::new();
    for version in ["2", "3"] {
        let (before, _) = declaration(&controller).await;
        plane.assign("web", version, NODES, WEB);
        plane.spawn_apply();
        plane.expect("n1.web", &format!("started {version}"));
        let published = async { while declaration(&controller).await.0 == before {} };
        tokio::time::timeout(TIMEOUT, published).await.unwrap();
        missed.push(declaration(&controller).await.1);
        plane.stop("apply", Signal::KILL);
    }

    plane.restart_host("n2");
    plane.expect("n2.web", "started 3");
    wait_until(|| plane.node("n2").rollout == Rollout::Complete);
    let (starts, applied) = (plane.starts("n2.web"), plane.node("n2").applied);
    // The host may first have started version 1 from its disk.
    assert!(starts == ["1", "3"] || starts == ["1", "1", "3"], "{starts:?}");

    let expected_last = Some(declaration(&controller).await.0);
    let options = AppendOptions { expected_last, ..AppendOptions::default() };
    controller.streams().unwrap().append(missed.remove(0), options).await.unwrap();
    plane.expect("n2", "Stale");
    assert_eq!((plane.starts("n2.web"), plane.node("n2").applied), (starts, applied));
}

#[test]
#[ignore = "requires a broker"]
fn rollout_reaches_the_nodes_after_a_restore_from_an_older_backup() {
    let mut plane = web_on_both_nodes();
    let fresh = tempfile::tempdir().unwrap();
    plane.project.ok(&["controller backup", fresh.path().join(".mesh").to_str().unwrap()]);
    plane.assign("web", "2", NODES, WEB);
    plane.apply();
    plane.stop("up", Signal::TERM);

    plane.project.dir = fresh;
    plane.assign("web", "2", NODES, WEB);
    plane.up();
    plane.assign("web", "3", NODES, WEB);
    plane.apply();
    for module in ["n1.web", "n2.web"] {
        plane.expect_starts(module, &["1", "2", "3"]);
    }
    plane.expect_next("n1.web", "handled n2");
}

#[test]
#[ignore = "full tier"]
fn full_tier_apply_fails_for_a_quiet_node() {
    let mut plane = web_on_both_nodes();
    plane.stop("n2", Signal::KILL);
    plane.assign("web", "2", NODES, WEB);
    assert_contains!(plane.project.run(1, &["apply"]), "n2", "quiet");
    assert_contains!(plane.project.run(1, &["status"]), "n2", "quiet");
    assert_eq!(plane.node("n1").rollout, Rollout::Complete);
}
