//! Moving a mesh with hosts from RabbitMQ to NATS.

use mesh_tests::cutover::Predecessor;
use mesh_tests::servers::rabbit::RabbitConfig;

use super::*;

const CALL_AS_BOB: &str =
    "tool call web.node --credential .mesh/credentials/person.bob.json.age --identity bob.key";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_mesh_on_amqp_moves_in_one_rollout_and_the_predecessor_stays_connected() {
    let port = Port::reserve().unwrap();
    let config = RabbitConfig::new().plain_listener(port.address());
    let mut plane = Plane::on_rabbitmq(config.definitions(Predecessor::definitions())).await;
    let mut predecessor = Predecessor::connect(port.address()).await;
    plane.assign("web", "1", NODES, WEB);
    plane.start();
    let person = |name| format!("{{ name = '{name}', tools = ['web.node'] }}");
    let people = ["ada", "bob", "eve", "max"].map(person).join(", ");
    plane.project.edit("mesh.toml", "[bus]", &format!("people = [{people}]\n[bus]"));
    plane.apply();
    call_with_a_sealed_credential(&plane);
    for name in ["ada", "eve", "max"] {
        plane.project.ok(&[ISSUE, name, "--plain"]);
    }
    assert_contains!(plane.project.fails(&["cutover plan"]), "no NATS server");
    plane.project.edit("mesh.toml", "# listen", "listen");
    // Naming the target needs neither an approval nor a restart of `mesh up`.
    assert!(!plane.project.ok(&["apply"]).contains("mesh.cutover"));
    plane.project.ok(&["context add ada --credential .mesh/credentials/person.ada.json"]);
    let mut revoked = Vec::new();
    for verb in ["plan", "arm", "switch", "finish"] {
        plane.project.ok(&["cutover", verb]);
        match verb {
            "arm" => revoked.extend(revoke_while_connected(&plane.project, "person.eve").await),
            "switch" => revoked.extend(revoke_while_connected(&plane.project, "person.max").await),
            _ => {}
        }
        // No later step lets a revoked user back in.
        for file in &revoked {
            assert!(mesh_sdk::connect_without_store(file).await.is_err(), "{verb}: {file:?}");
        }
        plane.expect_next("n1.web", "handled n2");
        assert_contains!(plane.project.ok(&["tool list --context ada"]), "web.node");
        assert_contains!(plane.project.ok(&["tool call web.node --context ada"]), "\"n");
    }

    for (node, other) in [("n1", "n2"), ("n2", "n1")] {
        let module = format!("{node}.web");
        let receiver = format!("{other}.web");
        plane.expect_next(&module, "published");
        let published = plane.lines(&module, "published");
        let prefix = format!("handled {node}");
        block_until(|| plane.lines(&receiver, &prefix).contains(published.last().unwrap()));
        assert_eq!(plane.lines(&receiver, &prefix)[..published.len()], published);
        assert_eq!(plane.starts(&module), ["1"]);
        assert_eq!(plane.node(node).broker.as_deref(), Some("nats"));
        assert_eq!(plane.node(node).version.as_deref(), Some(env!("CARGO_PKG_VERSION")));
    }
    plane.project.ok(&[CALL_AS_BOB]);
    assert!(predecessor.is_connected().await);
    let retired = plane.project.run(1, &["cutover retire --quiet 1s --timeout 0s"]);
    assert_contains!(retired, "users: predecessor;");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn full_tier_mesh_on_amqp_can_choose_a_cluster_until_it_is_armed() {
    let mut plane = Plane::on_rabbitmq(RabbitConfig::new()).await;
    plane.assign("web", "1", NODES, WEB);
    plane.project.edit("mesh.toml", "# listen", "listen");
    plane.start();
    let ports = [[(); 4]; 3].map(|member| member.map(|()| Port::reserve().unwrap()));
    let single = plane.project.read("mesh.toml");
    let mut file = single.split_once("listen").unwrap().0.to_owned();
    for (name, ports) in ["a", "b", "c"].into_iter().zip(&ports) {
        let [client, route, admin, monitor] = ports.each_ref().map(Port::address);
        let keys = format!("client = '{client}'\nroute = '{route}'\nadmin = '{admin}'");
        file = format!("{file}[[bus.servers]]\nname = '{name}'\n{keys}\nmonitor = '{monitor}'\n");
    }
    plane.project.write("mesh.toml", file);
    assert_contains!(plane.project.fails(&["apply --yes"]), "stop `mesh up`");
    plane.stop("up", Signal::TERM);
    assert_contains!(plane.apply(), "mesh up");

    plane.spawn("up", plane.project.command(&["up --no-host"]));
    plane.expect("up", "3 members must be running");
    for name in ["a", "b", "c"] {
        let mut member =
            plane.project.command(&["bus run --dir", &format!(".mesh/bus/members/{name}")]);
        member.env("MESH_NATS_SERVER", find_program().unwrap());
        // The fixture stops processes in name order, and the members must be last.
        plane.spawn(&format!("zone-{name}"), member);
    }
    plane.expect("up", "everything but the cluster's members");
    for verb in ["arm", "switch"] {
        plane.project.ok(&["cutover", verb]);
    }
    plane.expect_next("n1.web", "handled n2");
    plane.project.ok(&["cutover rollback"]);
    plane.project.write("mesh.toml", single);
    assert_contains!(plane.project.run(1, &[APPLY]), "stay behind", "--prune");
}

/// Revokes a user during a cutover, and checks that both brokers close its connections. Returns
/// copies of its two credentials.
async fn revoke_while_connected(project: &Project, user: &str) -> Vec<PathBuf> {
    let mut copies = Vec::new();
    let mut connections = Vec::new();
    for (system, extension) in [("rabbitmq", "json"), ("nats", "json.move")] {
        let copy = format!("{user}.{system}.json");
        project.write(&copy, project.read(&format!(".mesh/credentials/{user}.{extension}")));
        let connection = mesh_sdk::connect_without_store(project.path(&copy)).await.unwrap();
        assert_eq!(connection.system(), system);
        copies.push(project.path(&copy));
        connections.push(connection);
    }
    project.ok(&[REVOKE, user]);
    for connection in connections {
        let mut states = connection.transport().states();
        wait(async { while states.next().await.is_some_and(|state| state.is_connected()) {} })
            .await;
    }
    copies
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_revoked_module_gets_a_new_secret_in_every_phase() {
    let mut plane = Plane::on_rabbitmq(RabbitConfig::new()).await;
    plane.assign("web", "1", NODES, WEB);
    plane.project.edit("mesh.toml", "# listen", "listen");
    plane.project.edit("mesh.toml", "[bus]", "people = [{ name = 'ada', tools = [] }]\n[bus]");
    plane.start();

    plane.project.ok(&["cutover arm"]);
    // Each command runs while the module is revoked. Its backlog keeps a drain from ending.
    for (command, phase, next) in [
        ("status", "armed", "arm"),
        ("switch --without n1.web", "switching", "switch"),
        ("status", "switched", "switch"),
        ("rollback", "rolling-back", "rollback"),
    ] {
        let leaked = revoke_web(&plane);
        block_until(|| {
            // It takes 20 s to recognise a revoked connection that RabbitMQ keeps listing.
            let mut run = plane.project.command(&["cutover", command, "--timeout 30s --json"]);
            let output = text(&run.output().unwrap().stdout);
            if output.contains(&format!(r#""phase":"{phase}""#)) { Ok(()) } else { Err(output) }
        });
        if next == "rollback" {
            assert_contains!(plane.project.run(1, &["cutover rollback"]), "is revoked");
        }
        rotate_web(&plane, phase, &leaked).await;
        plane.project.ok(&["cutover", next]);
        plane.expect_next("n1.web", "handled n2");
    }

    // A machine that is replaced after the switch can be reached only through NATS.
    for verb in ["arm", "switch"] {
        plane.project.ok(&["cutover", verb]);
    }
    for command in [[ROTATE, "controller"], [REVOKE, "n1.web"], [RESTORE, "n1.web"]] {
        plane.project.ok(&command);
    }
    plane.expect_next("n1.web", "handled n2");
    plane.project.ok(&["node remove n1"]);
    plane.stop("n1", Signal::TERM);
    fs::remove_dir_all(plane.machines.path().join("n1")).unwrap();
    plane.join("n1");
    plane.expect_next("n1.web", "handled n2");

    // A client that stays on RabbitMQ keeps `finish` from ending.
    plane.project.ok(&[ISSUE, "ada --plain"]);
    let ada = plane.project.path(".mesh/credentials/person.ada.json");
    let ada = mesh_sdk::connect_without_store(ada).await.unwrap();
    block_until(|| {
        plane.project.run(1, &["cutover finish --timeout 5s"]).contains("phase: finishing")
    });
    let leaked = revoke_web(&plane);
    rotate_web(&plane, "finishing", &leaked).await;
    ada.transport().close(TIMEOUT).await;
    plane.project.ok(&["cutover finish"]);

    plane.expect_next("n2.web", "published");
    let published = plane.lines("n2.web", "published");
    block_until(|| plane.lines("n1.web", "handled n2").contains(published.last().unwrap()));
    let mut handled = plane.lines("n1.web", "handled n2");
    // A revocation interrupts the event that is being handled.
    handled.dedup();
    assert_eq!(handled[..published.len()], published);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_hosted_module_gets_a_new_secret_and_release_in_every_phase() {
    let mut plane = Plane::on_rabbitmq(RabbitConfig::new()).await;
    plane.assign("web", "1", NODES, WEB);
    plane.project.edit("mesh.toml", "# listen", "listen");
    plane.project.edit("web.toml", "[run]", "[run]\nenv.API_KEY.file = 'key'");
    plane.project.write("key", "first");
    plane.start();
    let change_key = |plane: &Plane, key: &str| {
        plane.project.write("key", key);
        assert_contains!(plane.project.ok(&["apply"]), "web restarts with a new API_KEY");
        for module in ["n1.web", "n2.web"] {
            assert_eq!(plane.lines(module, "key").last().unwrap(), key);
        }
        plane.expect_next("n1.web", "handled n2");
    };
    for verb in ["arm", "switch"] {
        plane.project.ok(&["cutover", verb]);
        change_key(&plane, verb);
    }

    // A failed release is undone, and a change of permissions is refused.
    let manifest = plane.project.edit("web.toml", "VERSION = '1'", "VERSION = 'crashing'");
    plane.project.edit("web.toml", "stable_for = '0s'", "stable_for = '1m'");
    assert_contains!(plane.project.run(1, &["apply"]), "rolled back");
    plane.project.write("web.toml", manifest.replace("['tick']", "['tick', 'tock']"));
    assert_contains!(plane.project.fails(&[APPLY]), "`[run]` in web.toml during a cutover");
    plane.project.write("web.toml", manifest);

    // The rollback waits for the backlog of a module whose host is down.
    plane.stop("n1", Signal::TERM);
    (0..2).for_each(|_| plane.expect_next("n2.web", "published"));
    assert_contains!(plane.project.run(1, &["cutover rollback --timeout 5s"]), "rolling back");
    plane.restart_host("n1");
    change_key(&plane, "back");
    plane.project.ok(&["cutover rollback"]);
    plane.expect_next("n1.web", "handled n2");
}

const WEB_FILE: &str = ".mesh/credentials/n1.web.json";

/// Revokes `n1.web`, and waits until it has a backlog. Returns copies of its two credentials.
fn revoke_web(plane: &Plane) -> [PathBuf; 2] {
    let project = &plane.project;
    let backup = ".mesh/cutover/backups/n1.web.json";
    let source = if project.path(backup).exists() { backup } else { WEB_FILE };
    project.write("source.json", project.read(source));
    project.write("target.json", project.read(".mesh/cutover/credentials/n1.web.json"));
    project.ok(&[REVOKE, "n1.web"]);
    (0..2).for_each(|_| plane.expect_next("n2.web", "published"));
    ["source.json", "target.json"].map(|file| project.path(file))
}

/// Rotates `n1.web`, and checks that only its secrets change.
async fn rotate_web(plane: &Plane, phase: &str, leaked: &[PathBuf]) {
    let project = &plane.project;
    let observe = || {
        let output = project.command(&["cutover status --json"]).output().unwrap();
        let status: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(status["phase"], phase);
        let file = fs::read(project.path(&format!("{WEB_FILE}.move")));
        let staged = file.ok().map(|file| Credential::parse(file).unwrap().phase());
        let scheme = project.read(WEB_FILE).contains("amqps://");
        let fences = status["users"].as_array().unwrap().iter().map(|it| it["fenced"].clone());
        (staged, scheme, fences.collect::<Vec<_>>())
    };
    let (staged, scheme, mut fences) = observe();
    // The first user is the revoked one, which must get the fence that the other module has.
    assert_eq!(fences[0], Value::Null);
    fences[0] = fences[1].clone();
    project.ok(&[ROTATE, "n1.web"]);
    assert_eq!(observe(), (staged, scheme, fences), "{phase}");
    for file in leaked {
        assert!(mesh_sdk::connect_without_store(file).await.is_err(), "{phase}: {file:?}");
    }
    plane.expect_next("n1.web", "published");
}

fn call_with_a_sealed_credential(plane: &Plane) {
    let project = &plane.project;
    let key = project.ok(&["operator keygen bob.key"]);
    project.ok(&["operator issue bob --recipient", &key]);
    plane.expect_next("n1.web", "handled n2");
    project.ok(&[CALL_AS_BOB]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_rollback_reaches_the_hosts_and_finish_waits_for_a_dead_node() {
    let mut plane = Plane::on_rabbitmq(RabbitConfig::new()).await;
    plane.assign("web", "1", &["n1"], WEB);
    plane.project.edit("mesh.toml", "# listen", "listen");
    plane.start();
    for verb in ["arm", "switch", "rollback"] {
        plane.project.ok(&["cutover", verb]);
    }
    block_until(|| !plane.machines.path().join("n1/modules/web/credential.json.move").exists());
    plane.expect_next("n1.web", "handled n1");

    // Without `mesh up`, there is neither NATS nor a controller to reach the hosts.
    for verb in ["arm", "switch"] {
        plane.project.ok(&["cutover", verb]);
    }
    plane.stop("up", Signal::TERM);
    let output = plane.project.run(1, &["cutover rollback --unordered"]);
    assert!(!output.contains("until their host"), "{output}");
    plane.expect_next("n1.web", "handled n1");
    plane.up();
    plane.project.ok(&["cutover rollback"]);

    plane.stop("n2", Signal::TERM);
    plane.project.ok(&["cutover arm"]);
    plane.project.ok(&["cutover switch"]);
    let waiting = plane.project.run(1, &["cutover finish --timeout 1s"]);
    assert_contains!(waiting, "phase: switched", "waiting: host.n2", "--abandon host.<node>");
    plane.project.ok(&["cutover finish --abandon host.n2"]);
    plane.expect_next("n1.web", "handled n1");
    assert_eq!(plane.starts("n1.web"), ["1"]);
}
