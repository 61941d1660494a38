//! The state directory, a cluster member's directory, and a backup.

use std::future::pending;
use std::sync::Arc;

use mesh_control::host::{Host, HostDir};
use mesh_control::process::ProcessRuntime;
use mesh_core::cutover::UserPhase;
use mesh_core::message::Message;
use mesh_core::topology::{ConsumerRef, StreamName};
use mesh_cutover::{FileJournal, Phase};
use mesh_server::cluster::{self, Cluster};
use mesh_tests::servers::rabbit::{RabbitConfig, RabbitServer};
use mesh_transport_util::SystemClock;

use super::*;

const FLOORS: &str = ".mesh/floors.json";
const RECEIVED_KEY: &str = ".mesh/host/modules/mail/state/key";
const RUN: &str = r#"[run]
command = ['sh', '-c', 'echo "$API_KEY" > "$MESH_STATE/key"; exec sleep 86400']
env.API_KEY = { file = 'api-key' }
signals_ready = false
stable_for = '0s'
"#;

/// Writes a mesh with the module `mail`, whose credential is in `creds`.
fn write_mesh(project: &Project, rest: &str) {
    project.write(
        "mesh.toml",
        format!("credentials = 'creds'\nassignments = [{MAIL_ASSIGNMENT}]\n{rest}"),
    );
    project.write("mail.toml", MAIL);
}

fn single_server(project: &Project) -> String {
    let [listen, monitor] = project.ports.each_ref().map(Port::address);
    format!("[bus]\nlisten = '{listen}'\nmonitor = '{monitor}'\n")
}

fn consumer() -> ConsumerRef {
    ConsumerRef::new(StreamName::Events, "n1_mail".parse().unwrap())
}

async fn publish(mail: &Connection, count: usize) {
    for _ in 0..count {
        let event = Message::new("mesh.events.mail.sent".parse().unwrap(), "1");
        mail.streams().unwrap().append(event, <_>::default()).await.unwrap();
    }
}

async fn record_single_server(project: &Project) {
    let people = format!("people = [{ADA}{{ name = 'bob', tools = [] }}]");
    let nodes = "nodes = [{ name = 'n1', builder = true }]";
    write_mesh(project, &format!("{nodes}\n{people}\n{}", single_server(project)));
    project.write("mail.toml", format!("{MAIL}{RUN}"));
    project.write("api-key", "throwaway");
    project.ok(&[APPLY]);
    let up = project.up();
    let recipient = project.ok(&["operator keygen ada.key"]);
    project.ok(&["operator issue ada --recipient", &recipient]);
    project.ok(&["operator issue bob --plain"]);
    project.ok(&[REVOKE, "person.bob"]);
    project.ok(&["build submit mail 4f2a --no-wait"]);
    project.ok(&[APPLY]);

    let mail = project.connect(MAIL_FILE).await.unwrap();
    publish(&mail, 2).await;
    let mut deliveries = mail.streams().unwrap().consume(consumer(), <_>::default()).await.unwrap();
    for _ in 0..2 {
        deliveries.next().await.unwrap().unwrap().ack().await.unwrap();
    }
    block_until(|| project.read(FLOORS).contains(r#""sequence": 2"#));
    drop(up);
    // From now on, only the encrypted copies have the secret.
    for file in ["api-key", RECEIVED_KEY] {
        fs::remove_file(project.path(file)).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn single_server_keeps_its_users_host_builds_and_floors() {
    for (project, _ports) in releases("single-server.txt", record_single_server).await {
        // This puts the recorded port into the host's credential, so `mesh up` renews it.
        assert_host_runs_stored_declaration(&project).await;
        assert_eq!(project.state("person.bob"), Some(State::Revoked));
        project
            .ok(&["credential open creds/person.ada.json.age --identity ada.key --out ada.json"]);
        let floors = project.read(FLOORS);
        let credential = project.read(MAIL_FILE);

        let _up = project.up();
        // The host cannot report if the controller has forgotten its keys.
        block_until(|| project.ok(&["node list"]).contains("mail 1 (running)"));
        let plan = project.ok(&["apply --dry-run"]);
        assert_contains!(plan, "permissions are unchanged\ndry run", "no module is restarted");
        assert_contains!(project.ok(&["build list"]), "4f2a");
        assert_consumer_is_recreated_at_its_floor(&project, &floors).await;
        assert_eq!(project.read(MAIL_FILE), credential);
    }
}

/// Runs the host without a broker, until its module has received the secret.
async fn assert_host_runs_stored_declaration(project: &Project) {
    let dir = HostDir::open(project.path(".mesh/host")).unwrap();
    let runtime = Arc::new(ProcessRuntime::new(dir.artefacts_dir()));
    let host = Host::new(dir, runtime, Arc::new(SystemClock::new())).unwrap();
    let key = || fs::read_to_string(project.path(RECEIVED_KEY)).unwrap_or_default();
    let has_key = wait_until(async || key() == "throwaway\n");
    host.run(pending::<Result<Connection, TransportError>>, has_key).await;
}

async fn assert_consumer_is_recreated_at_its_floor(project: &Project, floors: &str) {
    publish(&project.connect(MAIL_FILE).await.unwrap(), 3).await;
    let controller = project.connect(".mesh/credentials/controller.json").await.unwrap();
    let admin = controller.administration().unwrap();
    // Floors belong to one stream, which the archive does not contain.
    let created = admin.inspect(StreamName::Events).await.unwrap().unwrap().created;
    let mut floors: Value = serde_json::from_str(floors).unwrap();
    *floors.get_mut("stream_created").unwrap() = serde_json::json!(created);
    // Maintenance would overwrite the floor of a consumer that still exists.
    let lock = File::create(project.path(".mesh/floors.json.lock")).unwrap();
    lock.lock().unwrap();
    project.write(FLOORS, floors.to_string());
    admin.retire(&consumer()).await.unwrap();
    lock.unlock().unwrap();
    project.ok(&["apply"]);
    assert_eq!(admin.inspect_consumer(&consumer()).await.unwrap().unwrap().pending, 1);
}

fn start_member(project: &Project, name: &str) -> Supervisor {
    let dir = format!(".mesh/bus/members/{name}");
    let mut command = project.command(&["bus run --interval 50ms --dir", &dir]);
    command.env("MESH_NATS_SERVER", find_program().unwrap());
    Supervisor::spawn(command)
}

async fn record_cluster(project: &Project) {
    let names = ["a", "b", "c"];
    let ports = names.map(|_| [(); 4].map(|()| Port::reserve().unwrap()));
    let mut mesh = "nodes = [{ name = 'n1' }]\n".to_owned();
    for (name, ports) in names.iter().zip(&ports) {
        mesh += &format!("[[bus.servers]]\nname = '{name}'\n");
        for (key, port) in ["client", "route", "admin", "monitor"].iter().zip(ports) {
            mesh += &format!("{key} = '{}'\n", port.address());
        }
    }
    write_mesh(project, &mesh);
    let mut up = Supervisor::spawn(project.up_command("--no-host"));
    up.wait_for_line("waiting");
    let members = names.map(|name| start_member(project, name));
    up.wait_for_line("ready");
    drop((up, members));
    for name in ["b", "c"] {
        fs::remove_dir_all(project.path(".mesh/bus/members").join(name)).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn cluster_member_starts_and_follows_its_controller() {
    for (project, _ports) in releases("cluster.txt", record_cluster).await {
        let cluster = Cluster::open(&project.bus()).unwrap().unwrap();
        let dir = cluster.member_dir(&cluster.members()[0]);
        let topology = cluster::read_topology(&dir).unwrap().unwrap();
        assert!(topology.consumers().iter().any(|spec| spec.reference == consumer()));
        let term = || fs::read_to_string(cluster::term_file(&dir)).unwrap();
        let recorded_term = term();
        let mut member = start_member(&project, "a");
        member.wait_for_line("live");
        let status = cluster.sync(TIMEOUT).await.remove(0);
        assert!(status.is_confirmed(), "{status}");
        assert_eq!(term(), recorded_term);
    }
}

async fn record_backup(project: &Project) {
    let rabbit = RabbitServer::launch(RabbitConfig::new()).await.unwrap();
    let amqp = format!(
        "url = 'amqps://{}/mesh'\nfingerprint = '{}'",
        rabbit.address(),
        rabbit.fingerprint()
    );
    let bus = single_server(project);
    write_mesh(project, &format!("nodes = [{{ name = 'n1' }}]\n{bus}[bus.amqp]\n{amqp}\n"));
    let login = serde_json::json!({ "url": rabbit.management().url() });
    project.write(".mesh/management.json", login.to_string());
    project.ok(&[INSTALL]);
    let up = project.up_without_host();
    project.ok(&["cutover arm"]);
    project.ok(&["cutover switch --without n1.mail"]);
    project.ok(&["controller backup backup"]);
    drop(up);
    for dir in [".mesh", "creds"] {
        fs::remove_dir_all(project.path(dir)).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn backup_from_a_cutover_restores_its_phase_and_the_users_of_both_brokers() {
    for (project, _ports) in releases("backup.txt", record_backup).await {
        project.ok(&["controller restore backup"]);
        assert_eq!(FileJournal::phase(&project.path(".mesh/cutover")).unwrap(), Phase::Switched);
        let staged = Credential::parse(project.read("creds/n1.mail.json.move")).unwrap();
        assert_eq!(staged.phase(), UserPhase::Switched);
        let amqp = SecretStore::open(project.path(".mesh/secrets/amqp"), "test").unwrap();
        assert_eq!(amqp.state("n1.mail"), Some(State::Live));
        drop(amqp);
        let _bus = project.start();
        for file in ["creds/n1.mail.json.move", ".mesh/cutover/credentials/n1.mail.json"] {
            project.connect(file).await.unwrap();
        }
    }
}
