//! Builds, installations and reports, with the same test bodies on NATS and on RabbitMQ.

use mesh_control::messages::Digest;
use mesh_tests::servers::rabbit::RabbitConfig;

use super::*;
use crate::console::Console;

macro_rules! on_both_brokers {
    ($($body:ident => $rabbitmq:ident),+) => {$(
        mod $body {
            use super::*;

            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "requires a broker"]
            async fn nats() {
                $body(Plane::on_nats()).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "requires a broker"]
            async fn $rabbitmq() {
                $body(Plane::on_rabbitmq(RabbitConfig::new()).await).await;
            }
        }
    )+};
}

// Starting RabbitMQ is slow, so the default tier runs only one of these on it.
on_both_brokers!(
    source_change_is_built_as_requested => rabbitmq,
    person_on_call_sees_only_what_is_granted => full_tier_rabbitmq,
    full_tier_no_call_fails_during_a_good_or_a_stuck_rollout => rabbitmq,
    full_tier_installation_completes_only_with_the_right_digest => rabbitmq,
    full_tier_unreachable_node_keeps_its_modules_and_catches_up_on_its_reports => rabbitmq,
    full_tier_request_of_a_killed_builder_is_redelivered => rabbitmq
);

/// Logs each run. The revision `broken` fails, and the first run of `slow` never ends.
const BUILD: &str = r#"#!/bin/sh -e
echo "build $PROBE_NODE $1 $2" >> logs/builds
if [ "$2" = broken ]; then echo 'syntax error' >&2; exit 1; fi
if [ "$2" = slow ] && mkdir attempted; then sleep 600; fi
echo "$1 at $2" > artefact
echo "$(cat digest)  $PWD/artefact"
"#;

/// Installs the build command, and returns the digest of the artefact for a revision of `web`.
fn install_build_command(plane: &Plane, revision: &str) -> String {
    let path = plane.machines.path();
    let digest = sha256(&format!("web at {revision}\n"));
    fs::write(path.join("digest"), &digest).unwrap();
    fs::write(path.join("build"), BUILD).unwrap();
    fs::set_permissions(path.join("build"), Permissions::from_mode(0o755)).unwrap();
    digest
}

fn sha256(text: &str) -> String {
    Digest::compute(text).to_string().trim_start_matches("sha256:").to_owned()
}

async fn source_change_is_built_as_requested(mut plane: Plane) {
    let digest = install_build_command(&plane, "4f2a");
    plane.start();
    let submit = |code, arguments, keys: &str| {
        plane.project.write("web.toml", format!("name = 'web'\nversion = '1'\n{keys}"));
        plane.project.run(code, &["build submit --manifest web.toml web", arguments])
    };
    assert_contains!(submit(2, "unknown", "sdk = 'mesh-py'"), "unknown SDK mesh-py");
    let sdks = "sdks = [{ name = 'mesh-py', passed = ['connection', 'events'] }]\n[bus]";
    plane.project.edit("mesh.toml", "[bus]", sdks);
    plane.apply();
    let output = submit(1, "refused", &format!("sdk = 'mesh-py'\n{WEB}"));
    assert_contains!(output, "the capability `tools`, which SDK mesh-py has not passed");
    let output = submit(0, "4f2a --note push", "sdk = 'mesh-py'\nemits = ['tick']");
    assert_contains!(output, "artefact = {", "file:///", &digest);
    assert_contains!(plane.project.run(1, &["build submit web broken"]), "syntax error");
    assert_contains!(plane.project.ok(&["build list"]), "4f2a", "broken");

    // Both nodes are builders, but each request that was not refused ran once.
    let builds = plane.lines("builds", "build");
    let requests: Vec<_> = builds.iter().map(|build| build.split_once(' ').unwrap().1).collect();
    assert_eq!(requests, ["web 4f2a", "web broken"]);
}

async fn full_tier_request_of_a_killed_builder_is_redelivered(mut plane: Plane) {
    let digest = install_build_command(&plane, "slow");
    plane.start();
    plane.spawn("submit", plane.project.command(&["build submit web slow"]));
    block_until(|| plane.machines.path().join("attempted").exists());
    let first = plane.lines("builds", "build").remove(0);
    plane.stop(first.split_once(' ').unwrap().0, Signal::KILL);

    assert_eq!(plane.wait("submit"), Some(0));
    assert_contains!(plane.log("submit"), &digest);
    let mut builds = plane.lines("builds", "build");
    builds.sort();
    assert_eq!(builds, ["n1 web slow", "n2 web slow"]);
}

/// Writes an artefact that starts the probe as `version`, and returns its URL and digest.
fn write_artefact(plane: &Plane, version: &str) -> (String, String) {
    let command = probe::command().map(|argument| format!("'{argument}'")).join(" ");
    let script = format!("#!/bin/sh\nPROBE_VERSION={version} exec {command}\n");
    let path = plane.machines.path().join(version);
    fs::write(&path, &script).unwrap();
    (format!("file://{}", path.display()), sha256(&script))
}

async fn full_tier_installation_completes_only_with_the_right_digest(mut plane: Plane) {
    let assign = |plane: &mut Plane, version: &str, url: &str, digest: &str| {
        let artefact = format!("artefact = {{ url = '{url}', sha256 = '{digest}' }}");
        plane.assign_with("web", version, NODES, WEB, &artefact);
    };
    let [(old_url, old_digest), (new_url, new_digest)] =
        ["old", "new"].map(|version| write_artefact(&plane, version));
    assign(&mut plane, "1", &old_url, &old_digest);
    plane.start();

    assign(&mut plane, "2", &new_url, &"0".repeat(64));
    assert_contains!(plane.project.run(1, &["apply"]), "n1", &new_digest, "rolled back");
    plane.expect_next("n1.web", "handled n2");
    assert_eq!(plane.starts("n2.web"), ["old"]);

    assign(&mut plane, "2", &new_url, &new_digest);
    plane.apply();
    plane.expect_starts("n1.web", &["old", "old", "new"]);
    plane.expect_starts("n2.web", &["old", "new"]);
    plane.expect_next("n1.web", "handled n2");
}

async fn full_tier_unreachable_node_keeps_its_modules_and_catches_up_on_its_reports(
    mut plane: Plane,
) {
    plane.assign("web", "1", NODES, WEB);
    plane.start();
    match &plane.rabbit {
        Some((_, proxy)) => {
            proxy.refuse(true).await.unwrap();
            proxy.cut().await;
        }
        None => assert_eq!(plane.stop("up", Signal::TERM), Some(0)),
    }

    // Modules die with their host, which restarts them from its disk, also after a crash.
    plane.stop("n2", Signal::KILL);
    block_until(|| !is_running(plane.pid("n2.web")));
    plane.restart_host("n2");
    plane.expect_starts("n2.web", &["1", "1"]);
    signal(plane.pid("n2.web"), Signal::KILL);
    plane.expect_starts("n2.web", &["1", "1", "1"]);

    match &plane.rabbit {
        Some((_, proxy)) => proxy.refuse(false).await.unwrap(),
        None => plane.up(),
    }
    block_until(|| {
        let node = plane.node("n2");
        node.state == NodeState::Complete && node.modules[0].restarts == 1
    });
    plane.expect_next("n1.web", "handled n2");
    assert_eq!(plane.starts("n1.web"), ["1"]);
}

async fn full_tier_no_call_fails_during_a_good_or_a_stuck_rollout(mut plane: Plane) {
    const THREE: &[&str] = &["n1", "n2", "n3"];
    plane.assign("web", "1", THREE, WEB);
    plane.assign("client", "1", &["n1"], "calls = ['web.node']");
    // The test itself is this module.
    plane.project.write("client.toml", "name = 'client'\nversion = '1'\ncalls = ['web.node']");
    plane.up();
    THREE.iter().for_each(|node| plane.join(node));
    plane.apply();

    let credential = plane.project.path(".mesh/credentials/n1.client.json");
    let connection = mesh_sdk::connect_without_store(credential).await.unwrap();
    let client = mesh_sdk::Broker::builder(connection).build().unwrap();
    let mut callers = tokio::task::JoinSet::new();
    let (stop, stopped) = tokio::sync::watch::channel(false);
    for _ in 0..4 {
        let client = client.clone();
        let stopped = stopped.clone();
        callers.spawn(async move {
            while !*stopped.borrow() {
                client.request::<_, _, String>(("web", "node"), &()).await.unwrap();
            }
        });
    }

    plane.assign("web", "2", THREE, WEB);
    plane.apply();
    plane.assign("web", "stuck", THREE, WEB);
    plane.project.edit("web.toml", "[run]", "[run]\nready_timeout = '2s'");
    let output = plane.project.run(1, &["apply"]);
    assert_contains!(output, "not ready after 2s", "n1 | this is version stuck", "rolled back");
    stop.send_replace(true);
    callers.join_all().await;
    assert_eq!(plane.starts("n1.web"), ["1", "2", "stuck", "2"]);
    assert_eq!(plane.starts("n3.web"), ["1", "2"]);
}

async fn person_on_call_sees_only_what_is_granted(mut plane: Plane) {
    plane.assign("shop", "1", &["n1"], "emits = ['poison']");
    plane.assign("stock", "1", &["n2"], "consumes = ['shop.poison']\ndelivery.max_attempts = 1");
    plane.start();
    plane.assign("late", "stuck", &["n2"], "");
    let project = &plane.project;
    block_until(|| project.ok(&["dlq list"]).contains("shop.poison"));
    project.edit("late.toml", "[run]", "[run]\nready_timeout = '2s'");
    let people = "people = [{ name = 'root', administrator = true },
        { name = 'sam', inspect = 'status' }, { name = 'cat', inspect = 'contents' }]\n[bus]";
    project.edit("mesh.toml", "[bus]", people);
    assert_contains!(project.run(1, &["apply --yes"]), "contents for cat", "not ready");
    let laptop = Project::empty();
    for name in ["root", "sam", "cat"] {
        project.ok(&["operator issue --plain", name]);
        laptop.write(name, project.read(&format!(".mesh/credentials/person.{name}.json")));
        laptop.chmod(name, 0o600);
    }

    assert_contains!(laptop.fails(&["status --credential root"]), "no `inspect` grant");
    for command in ["dlq list", "dlq show", "dlq groups --consumer stock"] {
        assert_eq!(laptop.ok(&[command, "--credential cat"]), project.ok(&[command]));
    }
    laptop.ok(&["context add prod --credential sam"]);
    assert_contains!(
        laptop.run(1, &["status"]),
        "n2.stock",
        "1 new dead letters",
        "module n2.late has failed"
    );
    for (code, command, content) in
        [(0, "dlq show", "hemlock"), (1, "status --json", "this is version")]
    {
        assert_contains!(laptop.run(code, &[command, "--credential cat"]), content);
        let output = laptop.run(code, &[command]);
        assert!(!output.contains(content) && !output.contains("always fails"), "{output}");
    }
    assert_contains!(laptop.fails(&["dlq list --consumer stok"]), "no user stok");
    assert_contains!(laptop.fails(&["dlq drop --all"]), "can only read");

    let console = Console::spawn(laptop.command(&["console"]));
    console.wait_for("snapshot", |it| it["status"]["Ok"]["dead_letters"]["count"] == 1);
    console.wait_for("dead-letters", |it| it["Ok"]["groups"][0]["error"] == "(hidden)");
    plane.stop("up", Signal::TERM);
    console.wait_for("snapshot", |it| it["status"]["Err"].is_object());
    laptop.fails(&["status"]);
}
