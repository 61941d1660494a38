//! Rollouts while the store, the controller or a node is unavailable.

use mesh_core::message::Message;
use mesh_core::port::{AppendOptions, Position};

use mesh_tests::servers::nats::RawNats;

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
#[ignore = "full tier"]
async fn full_tier_push_is_held_while_the_store_is_stopped_and_then_applies_once() {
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
    block_until(|| !is_running(plane.pid("n2.web")));
}

#[test]
#[ignore = "full tier"]
fn full_tier_host_waits_for_a_raised_shutdown_timeout() {
    let mut plane = Plane::on_nats();
    // By default, the host would kill this after 23 s.
    let script = r#"trap "sleep 25; echo finished >> $PROBE_LOGS/job; exit" TERM
        echo started >> $PROBE_LOGS/job; sleep 3600 & wait"#;
    let run = format!("command = ['sh', '-c', {script:?}]\nsignals_ready = false");
    plane.assign_with("job", "1", &["n1"], "delivery.shutdown_timeout = '1m'", &run);
    plane.start();
    plane.expect("job", "started");
    assert_eq!(plane.stop("n1", Signal::TERM), Some(0));
    assert_eq!(plane.log("job"), "started\nfinished\n");
}

/// Returns the sequence number and the message of the declaration that is stored for `n2`.
async fn declaration(controller: &Connection) -> (u64, Message) {
    let position = Position::LastBySubject("mesh.node.n2.declare".parse().unwrap());
    let stored = controller.require_log().unwrap().read(StreamName::Nodes, position).await;
    stored.unwrap().map(|stored| (stored.sequence, stored.message)).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_returning_node_gets_only_the_newest_declaration_and_refuses_a_replayed_one() {
    let mut plane = web_on_both_nodes();
    let controller = plane.connect_as_controller().await;
    plane.stop("n2", Signal::TERM);
    let mut missed = Vec::new();
    for version in ["2", "3"] {
        plane.assign("web", version, NODES, WEB);
        plane.spawn_apply();
        plane.expect("n1.web", &format!("started {version}"));
        let expected = format!(r#""version":"{version}""#);
        let published = async {
            while !text(declaration(&controller).await.1.payload()).contains(&expected) {}
        };
        tokio::time::timeout(TIMEOUT, published).await.unwrap();
        missed.push(declaration(&controller).await.1);
        plane.stop("apply", Signal::KILL);
    }

    plane.restart_host("n2");
    plane.expect("n2.web", "started 3");
    block_until(|| plane.node("n2").state == NodeState::Complete);
    let starts = plane.starts("n2.web");
    let applied = plane.node("n2").applied;
    // The host may first have started version 1 from its disk.
    assert!(starts == ["1", "3"] || starts == ["1", "1", "3"], "{starts:?}");

    let expected_last = Some(declaration(&controller).await.0);
    let options = AppendOptions { expected_last, ..AppendOptions::default() };
    controller.streams().unwrap().append(missed.remove(0), options).await.unwrap();
    plane.expect("n2", "Stale");
    assert_eq!((plane.starts("n2.web"), plane.node("n2").applied), (starts, applied));
}

#[test]
#[ignore = "full tier"]
fn full_tier_rollout_reaches_the_nodes_after_a_restore_from_an_older_backup() {
    let mut plane = web_on_both_nodes();
    let fresh = tempfile::tempdir().unwrap();
    plane.project.ok(&["controller backup", fresh.path().join("backup").to_str().unwrap()]);
    plane.assign("web", "2", NODES, WEB);
    plane.apply();
    plane.stop("up", Signal::TERM);

    plane.project.dir = fresh;
    plane.assign("web", "2", NODES, WEB);
    assert_contains!(plane.project.ok(&["controller restore backup"]), "cannot tell");
    plane.up();
    plane.assign("web", "3", NODES, WEB);
    plane.apply();
    for module in ["n1.web", "n2.web"] {
        // Until its turn, a node may have returned to the backup's release.
        assert_eq!(plane.starts(module).last().unwrap(), "3");
    }
    plane.expect_next("n1.web", "handled n2");
}

#[test]
#[ignore = "full tier"]
fn full_tier_removals_wait_for_a_release_that_stays_up_and_a_failed_one_remains_unapplied() {
    const PROVIDES: &str = "provides = [{ name = 'account', credential = ['user'] }]";
    const OLD: &str = "emits = ['tick']\nrequires = [{ provision = 'account' }]";
    let mut plane = Plane::on_nats();
    plane.assign("db", "1", &["n2"], PROVIDES);
    plane.assign("web", "1", NODES, OLD);
    plane.start();

    plane.assign("web", "crashing", NODES, "emits = ['tock']");
    plane.project.edit("web.toml", "stable_for = '0s'", "stable_for = '1m'");
    let output = plane.project.run(1, &["apply --yes --prune"]);
    assert_contains!(output, "web crashing on n1", "something broke", "rolled back");
    assert_eq!(plane.starts("n2.web"), ["1"]);
    assert_eq!(plane.starts("n1.web").last().unwrap(), "1");
    plane.expect_next("n1.web", "published");
    assert!(plane.lines("n2.db", "withdrawn").is_empty());
    assert_contains!(plane.project.ok(&["apply --dry-run"]), "from version 1 to crashing", "tock");
    let logs = plane.project.ok(&["logs web"]);
    assert_contains!(logs, "n1 | this is version crashing", "n2 | this is version 1");

    plane.assign("web", "2", NODES, "emits = ['tock']");
    plane.project.ok(&["apply --yes --prune"]);
    block_until(|| plane.lines("n2.db", "withdrawn").len() == 2);
    plane.project.ok(&["status"]);
}

#[test]
#[ignore = "full tier"]
fn full_tier_events_that_a_removed_pattern_collects_during_a_rollout_need_prune() {
    let mut plane = Plane::on_nats();
    plane.assign("shop", "1", &["n2"], "emits = ['tock', 'late']");
    plane.assign("stock", "1", &["n1"], "consumes = ['shop.tock', 'shop.late']");
    plane.start();

    // The new release is ready only once the test has published an event.
    let gate = plane.machines.path().join("gate");
    let script = format!(
        "until [ -e {} ]; do sleep 0.1; done; touch $MESH_READY_FILE; sleep 3600",
        gate.display()
    );
    let run = format!("command = ['sh', '-c', 'echo waiting; {script}']");
    plane.assign_with("stock", "2", &["n1"], "consumes = ['shop.tock']", &run);
    plane.spawn_apply();
    plane.expect("n1", "stock | waiting");
    plane.project.ok(&["event publish late {} --credential .mesh/credentials/n2.shop.json"]);
    fs::write(gate, "").unwrap();

    assert_eq!(plane.wait("apply"), Some(1));
    assert_contains!(plane.log("apply"), "mesh apply --prune", "shop.late");
    plane.project.ok(&["apply --prune"]);
}

#[test]
#[ignore = "full tier"]
fn full_tier_events_for_a_release_that_is_rolled_back_are_kept() {
    let mut plane = Plane::on_nats();
    plane.assign("shop", "1", &["n2"], "emits = ['tock', 'late']");
    plane.assign("stock", "1", &["n1"], "consumes = ['shop.tock']");
    plane.start();

    let gate = plane.machines.path().join("gate");
    let script =
        format!("echo waiting; until [ -e {} ]; do sleep 0.1; done; exit 1", gate.display());
    let run = format!("command = ['sh', '-c', '{script}']");
    plane.assign_with("stock", "2", &["n1"], "consumes = ['shop.tock', 'shop.late']", &run);
    plane.spawn_apply();
    plane.expect("n1", "stock | waiting");
    plane.project.ok(&["event publish late {} --credential .mesh/credentials/n2.shop.json"]);
    fs::write(gate, "").unwrap();

    assert_eq!(plane.wait("apply"), Some(1));
    assert_contains!(plane.log("apply"), "rolled back", "shop.late would be dropped", "--prune");
}

#[test]
#[ignore = "full tier"]
fn full_tier_superseded_apply_does_not_report_success() {
    let mut plane = web_on_both_nodes();
    plane.assign("web", "stuck", NODES, WEB);
    plane.spawn_apply();
    block_until(|| (plane.log("n1.web") + &plane.log("n2.web")).contains("started stuck"));
    plane.assign("web", "3", NODES, WEB);
    plane.apply();
    assert_eq!(plane.wait("apply"), Some(2), "{}", plane.log("apply"));
}

#[test]
#[ignore = "full tier"]
fn full_tier_previous_release_that_no_longer_starts_is_not_reported_as_restored() {
    let mut plane = Plane::on_nats();
    let script = plane.machines.path().join("web.sh");
    let run = format!("command = ['sh', '{}']", script.display());
    fs::write(&script, "touch $MESH_READY_FILE; sleep 3600").unwrap();
    plane.assign_with("web", "1", &["n1"], "", &run);
    plane.start();

    fs::write(&script, "echo overwritten").unwrap();
    plane.assign_with("web", "2", &["n1"], "", &run);
    assert_contains!(plane.project.run(1, &["apply"]), "node n1: failed", "not restored");
}

#[test]
#[ignore = "requires a broker"]
fn secret_reaches_only_its_module_and_a_new_value_is_rolled_out() {
    let mut plane = web_on_both_nodes();
    plane.project.edit("web.toml", "[run]", "[run]\nenv.API_KEY.variable = 'WEB_KEY'");
    assert_contains!(plane.project.run(2, &["apply"]), "WEB_KEY", "missing");
    // A new source needs approval, but a new value does not.
    for (key, command, code) in
        [("s3cr3t-0", "apply", 1), ("s3cr3t-1", APPLY, 0), ("s3cr3t-2", "apply", 0)]
    {
        let mut apply = plane.project.command(&[command]);
        apply.env("WEB_KEY", key);
        plane.spawn("apply", apply);
        assert_eq!(plane.wait("apply"), Some(code));
    }
    assert_contains!(plane.apply(), "web keeps its API_KEY");
    assert_eq!(plane.lines("n2.web", "key"), ["s3cr3t-1", "s3cr3t-2"]);
    assert_contains!(plane.project.ok(&["logs web --node n2"]), "n2 | the key is [redacted]");
    assert_contains!(plane.log("n2"), "web | the key is [redacted]");

    let mut search = Command::new("grep");
    search.args(["-rlD", "skip", "s3cr3t-"]).arg(plane.project.path(""));
    search
        .args(["n2", "logs/n2", "logs/up", "logs/apply"].map(|it| plane.machines.path().join(it)));
    assert_eq!(text(&search.output().unwrap().stdout), "");
}

#[test]
#[ignore = "requires a broker"]
fn artefact_is_downloaded_through_the_proxy_of_the_host() {
    let proxy = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut plane = Plane::on_nats();
    let artefact =
        format!("artefact = {{ url = 'https://files.invalid/web', sha256 = '{:064}' }}", 0);
    plane.assign_with("web", "1", &["n1"], "", &artefact);
    plane.up();
    let mut host = plane.join_command("n1", &plane.token("n1"));
    host.env("HTTPS_PROXY", format!("http://{}", proxy.local_addr().unwrap()));
    plane.spawn("n1", host);

    proxy.set_nonblocking(true).unwrap();
    block_until(|| proxy.accept().is_ok());
}

#[test]
#[ignore = "full tier"]
fn full_tier_quiet_node_is_reported_and_catches_up() {
    let mut plane = web_on_both_nodes();
    plane.stop("n1", Signal::KILL);
    plane.assign("web", "2", NODES, WEB);
    assert_contains!(plane.apply(), "node n1: quiet", "node n2: complete");
    assert_contains!(plane.project.run(1, &["status"]), "n1", "quiet");
    plane.restart_host("n1");
    plane.expect("n1.web", "started 2");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_replies_that_a_module_redirects_to_a_host_are_ignored() {
    let mut plane = web_on_both_nodes();
    let file = ".mesh/credentials/n1.web.json";
    let credential: Value = serde_json::from_str(&plane.project.read(file)).unwrap();
    let address = plane.project.ports[0].address();
    let pin = credential["fingerprint"][0].as_str().unwrap();
    let mut module = RawNats::connect_tls(address, pin, false).await.unwrap();
    let login = plane.project.login(file);
    module.login(login.user(), login.password().expose()).await.unwrap();
    let flood = tokio::spawn(async move {
        loop {
            module
                .publish("mesh.info.n1_web", Some("mesh.deliver.NODES.n1"), &[], b"")
                .await
                .unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    plane.expect("n1", "ignoring messages");
    plane.assign("web", "2", NODES, WEB);
    plane.apply();
    flood.abort();
    let log = plane.log("n1");
    assert!(log.lines().count() < 50 && !log.contains("Unverifiable"), "{log}");
}

#[test]
#[ignore = "full tier"]
fn full_tier_release_that_breaks_a_tool_halts_on_the_first_node() {
    let mut plane = Plane::on_nats();
    plane.assign("web", "1", NODES, WEB);
    plane.assign("caller", "1", &["n2"], "calls = ['web.node']");
    plane.start();
    plane.expect("n2.caller", "called n1");

    plane.assign("web", "throwing", NODES, WEB);
    plane.project.edit("web.toml", "'0s'", "'10s'");
    let output = plane.project.run(1, &["apply"]);
    assert_contains!(output, "every call of its tool node", r#"stable_for = "0s""#, "rolled back");
    assert_eq!(plane.starts("n1.web"), ["1", "throwing", "1"]);
    assert_eq!(plane.starts("n2.web"), ["1"]);

    plane.expect_next("n2.caller", "called n1");
    plane.assign("web", "throwing", NODES, WEB);
    plane.apply();
}
