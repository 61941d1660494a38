//! Changes of the bus that hosts and modules must survive.

use mesh_core::message::Message;
use mesh_core::port::{AppendOptions, Reason};

use super::*;

const MEMBERS: [&str; 3] = ["a", "b", "c"];
const WEB_FILE: &str = ".mesh/credentials/n1.web.json";

/// Returns the table of a member. Its ports are kept in `reserved`.
fn member(name: &str, reserved: &mut Vec<Port>) -> String {
    let mut table = format!("[[bus.servers]]\nname = '{name}'\n");
    for key in ["client", "route", "admin", "monitor"] {
        let port = Port::reserve().unwrap();
        table += &format!("{key} = '{}'\n", port.address());
        reserved.push(port);
    }
    table
}

impl Plane {
    /// Replaces the single server in the mesh file.
    fn list_members(&self, tables: &str) {
        let mesh = self.project.read("mesh.toml");
        let (before, _) = mesh.split_once("listen = ").unwrap();
        self.project.write("mesh.toml", format!("{before}{tables}"));
    }

    /// Starts a member in a copy of its directory, which is made at its first start.
    fn start_member(&mut self, name: &str) {
        if !self.project.path(name).exists() {
            let mut copy = Command::new("cp");
            copy.args(["-Rp", &format!(".mesh/bus/members/{name}"), name]);
            assert!(copy.current_dir(&self.project.dir).status().unwrap().success());
        }
        let mut command = self.project.command(&["bus run --interval 50ms --dir", name]);
        command.env("MESH_NATS_SERVER", find_program().unwrap());
        self.spawn(name, command);
    }

    /// Runs `mesh up` for the mesh in a subdirectory, as the process `name`.
    fn spawn_up(&mut self, name: &str, dir: &str) {
        self.spawn(name, self.project.command(&["up --no-host --mesh", dir]));
    }

    /// Starts a new cluster, with `mesh up` as the process `up`.
    fn start_cluster(&mut self, reserved: &mut Vec<Port>) {
        self.list_members(&MEMBERS.map(|name| member(name, reserved)).concat());
        self.start_listed_cluster();
    }

    fn start_listed_cluster(&mut self) {
        self.spawn_up("up", ".");
        self.expect("up", "members must be running");
        for name in MEMBERS {
            self.start_member(name);
        }
        self.expect("up", "ready: ");
    }

    fn output(&self, command: &str) -> String {
        text(&self.project.command(&[command]).output().unwrap().stdout)
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_members_trim_and_store_dead_letters_without_the_controller() {
    let mut ports = Vec::new();
    let mut plane = Plane::on_nats();
    plane.assign("web", "1", &["n1"], "");
    // Without `[run]` and builders, `apply` does not wait for a controller.
    let manifest = "name = 'web'\nversion = '1'\nemits = ['gone']\nconsumes = ['web.gone']";
    plane.project.write("web.toml", manifest);
    plane.project.edit("mesh.toml", ", builder = true", "");
    plane.project.edit("mesh.toml", "[bus]", "[bus]\nevents.max_messages_per_subject = 40");
    plane.start_cluster(&mut ports);
    plane.stop("up", Signal::TERM);
    // A member with the first topology would keep every event for the deleted consumer.
    plane.project.edit("mesh.toml", r#"nodes = ["n1"]"#, "nodes = ['n2']");
    assert_contains!(plane.project.ok(&[APPLY, "--prune"]), "deleted");
    plane.project.ok(&["credential rotate controller"]);

    let web = plane.project.connect(&WEB_FILE.replace("n1", "n2")).await.unwrap();
    let streams = web.streams().unwrap();
    let consumer = ConsumerRef::new(StreamName::Events, "n2_web".parse().unwrap());
    let mut deliveries = streams.consume(consumer, <_>::default()).await.unwrap();
    let deadline = Instant::now() + TIMEOUT;
    for number in 0..50 {
        let event = Message::new("mesh.events.web.gone".parse().unwrap(), "1");
        while let Err(error) = streams.append(event.clone(), AppendOptions::default()).await {
            assert!(Instant::now() < deadline, "event {number}: {error}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let delivery = deliveries.next().await.unwrap().unwrap();
        if number == 0 {
            delivery.terminate(Reason::new("failed")).await.unwrap();
        } else {
            delivery.ack().await.unwrap();
        }
    }
    block_until(|| plane.output("dlq list").contains("web.gone"));
    assert_eq!(plane.output("dlq list").matches("web.gone").count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn full_tier_restored_controller_supersedes_the_old_one() {
    let mut ports = Vec::new();
    let mut plane = Plane::on_nats();
    plane.assign("web", "1", &["n1"], WEB);
    plane.start_cluster(&mut ports);
    for file in ["mesh.toml", "web.toml"] {
        plane.project.write(&format!("new/{file}"), plane.project.read(file));
    }
    plane.project.ok(&["controller backup new/.mesh"]);
    plane.project.ok(&[ROTATE, "n1.web"]);
    for command in ["up", "apply", "credential revoke n1.web", "bus certificate finish"] {
        assert_contains!(plane.project.fails(&[command, "--mesh new"]), "another copy");
    }
    assert_contains!(plane.project.ok(&["controller restore new/.mesh --mesh new"]), "cannot tell");

    // Member c misses the takeover, and the old controller is still running.
    plane.stop("c", Signal::TERM);
    plane.project.run(1, &["credential revoke n1.web --mesh new"]);
    assert_eq!(plane.wait("up"), Some(2));
    assert_contains!(plane.log("up"), "this controller has been superseded");

    plane.start_member("c");
    block_until(|| plane.output("status").matches("is unreachable").count() == 0);
    for command in ["up", "controller run", "apply", "credential rotate n1.web"] {
        assert_contains!(plane.project.fails(&[command]), "superseded", "restored from a backup");
    }
    plane.spawn_up("new", "new");
    plane.expect("new", "ready: ");
    block_until(|| plane.output("status --mesh new").matches(" loaded").count() == 3);
    plane.project.assert_denied(&format!("new/{WEB_FILE}")).await;
}

/// Runs `mesh apply` and returns all that it prints. `web` keeps publishing, so on a busy machine an
/// attempt can be refused because a tick is in flight. Such an attempt is repeated.
fn apply_between_ticks(plane: &Plane, options: &str) -> String {
    let mut output = String::new();
    block_until(|| {
        let attempt = plane.project.command(&[APPLY, options]).output().unwrap();
        output = text(&attempt.stdout) + &text(&attempt.stderr);
        !output.contains("events for EVENTS/n1_web")
    });
    output
}

#[test]
#[ignore = "requires a broker"]
fn full_tier_drained_bus_grows_to_a_cluster_and_replaces_a_member() {
    let mut ports = Vec::new();
    let mut plane = Plane::on_nats();
    plane.assign("web", "1", &["n1"], WEB);
    let rejects = "emits = ['poison']\nconsumes = ['bad.poison']\ndelivery.max_attempts = 1";
    plane.assign("bad", "1", &["n2"], rejects);
    plane.start();
    block_until(|| plane.output("dlq list").contains("bad.poison"));

    let tables = MEMBERS.map(|name| member(name, &mut ports));
    plane.list_members(&tables.concat());
    assert_contains!(plane.project.fails(&[APPLY]), "not drained: 1 dead letters", "or drop");
    plane.project.ok(&["dlq drop --all"]);

    plane.stop("n2", Signal::TERM);
    let refusal = apply_between_ticks(&plane, "--prune --timeout 2s");
    assert_contains!(refusal, "the addresses of the members would be locked out", "n2 (");
    plane.project.ok(&["event publish poison {} --credential .mesh/credentials/n2.bad.json"]);
    let refusal = plane.project.fails(&[APPLY, "--prune"]);
    assert_contains!(refusal, "not drained", "1 events for EVENTS/n2_bad");
    // The module rejects its backlog, and the event that it publishes at each start.
    plane.restart_host("n2");
    block_until(|| plane.output("dlq list").matches("bad.poison").count() == 2);
    plane.project.ok(&["dlq drop --all"]);

    assert_contains!(apply_between_ticks(&plane, "--prune"), "members/c", "three members");
    for name in MEMBERS {
        plane.start_member(name);
    }
    plane.expect("up", "the cluster is running");
    plane.expect_next("n1.web", "handled");

    plane.project.edit("mesh.toml", &tables[0], &member("a", &mut ports));
    assert_contains!(plane.project.fails(&[APPLY]), "member a is still running");
    block_until(|| plane.output("status").contains("all replicas are current"));
    plane.stop("a", Signal::TERM);
    fs::remove_dir_all(plane.project.path("a")).unwrap();
    block_until(|| plane.output(APPLY).contains("members/a"));
    plane.start_member("a");
    block_until(|| plane.output("status").contains("all replicas are current"));
    // From here, nothing works without the new member.
    plane.stop("b", Signal::TERM);
    let confirmed = plane.lines("n1.web", "published").len() + 10;
    block_until(|| plane.lines("n1.web", "published").len() > confirmed);
    for number in plane.lines("n1.web", "published") {
        plane.expect("n1.web", &format!("handled n1 {number}\n"));
    }
    assert_eq!(plane.starts("n1.web").len(), 1);
}

#[test]
#[ignore = "full tier"]
fn full_tier_certificate_is_not_switched_until_an_offline_node_has_received_it() {
    let mut plane = Plane::on_nats();
    plane.up();
    plane.join("n1");
    plane.stop("n1", Signal::TERM);
    plane.project.ok(&["bus certificate stage --generate"]);
    let refusal = plane.project.fails(&["bus certificate switch --timeout 1s"]);
    assert_contains!(refusal, "would be locked out: n1");

    plane.restart_host("n1");
    plane.project.ok(&["bus certificate switch"]);
    plane.stop("n1", Signal::TERM);
    plane.project.ok(&["bus certificate finish"]);
    plane.restart_host("n1");
    block_until(|| plane.node("n1").is_current);
}

#[test]
#[ignore = "full tier"]
fn full_tier_checkout_with_a_state_of_its_own_notices_the_cluster() {
    let mut plane = Plane::on_nats();
    let mut reserved = Vec::new();
    plane.list_members(&MEMBERS.map(|name| member(name, &mut reserved)).concat());
    let checkout = plane.project.copy();
    checkout.ok(&[APPLY]);
    plane.start_listed_cluster();
    for command in [APPLY, "credential rotate controller"] {
        assert_contains!(checkout.fails(&[command]), "belongs to another mesh");
    }
}
