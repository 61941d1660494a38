//! A person is let in and shut out while the bus runs, without a restart of anything.

use std::fs;
use std::net::TcpListener;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use mesh_control::folder::{BusFolder, Outcome};
use mesh_core::credential::Credential;
use mesh_core::port::{Connection, ErrorKind, TransportError};
use mesh_tests::servers::Certificate;
use mesh_transport_nats::{NatsOptions, Target, connect};
use serde_json::Value;

use super::{Folder, program, text};

/// How long one thing may take on a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// `mesh bus run`, killed when dropped.
pub(crate) struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        use rustix::process::{Pid, Signal, kill_process};
        // Told first, so that it ends its server.
        if let Some(pid) = i32::try_from(self.0.id()).ok().and_then(Pid::from_raw) {
            let _ = kill_process(pid, Signal::TERM);
        }
        let deadline = Instant::now() + PATIENCE;
        while Instant::now() < deadline && self.0.try_wait().is_ok_and(|ended| ended.is_none()) {
            std::thread::sleep(Duration::from_millis(10));
        }
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

fn ports() -> [u16; 2] {
    let held = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    held.map(|port| port.local_addr().unwrap().port())
}

pub(crate) fn good(folder: &Folder, command: &str) -> Value {
    let run = program().current_dir(&folder.0).args(command.split(' ')).output().unwrap();
    assert_eq!(run.status.code(), Some(0), "{command}: {}", text(&run.stderr));
    serde_json::from_slice(&run.stdout).unwrap()
}

pub(crate) async fn connected(folder: &Folder, file: &str) -> Result<Connection, TransportError> {
    let credential = Credential::parse(fs::read(folder.0.join(file)).unwrap()).unwrap();
    connect(Target::of(&credential).unwrap(), NatsOptions::default()).await
}

/// A mesh, composed.
fn composed(name: &str, bus: &str) -> Folder {
    let folder = Folder::new(name);
    let [listen, monitor] = ports();
    let people = "people = [{ name = 'ada', tools = [] }, { name = 'bob', administrator = true }]";
    let places = format!("listen = '127.0.0.1:{listen}'\nmonitor = '127.0.0.1:{monitor}'");
    folder.write(
        "mesh.toml",
        format!(
            "nodes = [{{ name = 'n1' }}]\n{people}\n[[assignments]]\nmodule = 'mail'\nmanifest = 'mail.toml'\n\
             nodes = ['n1']\n[bus]\n{places}\n{bus}\n"
        ),
    );
    folder.write("mail.toml", "name = 'mail'\nversion = '1'\nemits = ['sent']\n");
    let certificate = Certificate::local().unwrap();
    folder.write("bus/tls/cert.pem", certificate.cert_pem());
    folder.write("bus/tls/key.pem", certificate.key_pem());
    std::os::unix::fs::DirBuilderExt::mode(&mut fs::DirBuilder::new(), 0o700)
        .create(folder.0.join("store"))
        .unwrap();
    good(
        &folder,
        "--json perm compose --mesh mesh.toml --store store --out bus --credentials given",
    );
    folder
}

/// A mesh, composed, and its bus, which runs.
pub(crate) fn raised(name: &str, bus: &str) -> (Running, Folder) {
    let folder = composed(name, bus);
    (started(&folder), folder)
}

/// Its bus, which runs.
fn started(folder: &Folder) -> Running {
    let server = mesh_tests::servers::nats::find_program().unwrap();
    let server = server.display().to_string();
    let running = program()
        .current_dir(&folder.0)
        .args(["bus", "run", "--dir", "bus", "--interval", "200ms", "--server", &server])
        .stdout(Stdio::null())
        .stderr(fs::File::create(folder.0.join("log")).unwrap())
        .spawn()
        .unwrap();
    let mut running = Running(running);
    let bus = BusFolder::at(folder.0.join("bus"));
    let deadline = Instant::now() + PATIENCE;
    while bus.report().unwrap().is_none_or(|report| report.outcome != Outcome::Live) {
        let log = || fs::read_to_string(folder.0.join("log")).unwrap();
        assert_eq!(running.0.try_wait().unwrap(), None, "it ended: {}", log());
        assert!(Instant::now() < deadline, "{}", log());
        std::thread::sleep(Duration::from_millis(20));
    }
    running
}

#[tokio::test(flavor = "multi_thread")]
async fn who_is_issued_a_credential_is_in_at_once_and_who_is_revoked_is_out() {
    for (name, bus) in [("live-bcrypt", ""), ("live-nkey", "secrets = 'nkey'")] {
        let (_running, folder) = raised(name, bus);
        let places = "--mesh mesh.toml --store store --bus bus";
        let issue = |who: &str, more: &str| {
            let command =
                format!("--json operator issue {who} --plain --out {who}.json {places}{more}");
            good(&folder, &command)
        };
        assert_eq!(issue("bob", "")["reached"], "live");
        let bob = connected(&folder, "bob.json").await.unwrap();
        assert_eq!(issue("ada", "")["reached"], "live");
        // Not a moment later: it was handed over when it counted.
        let ada = connected(&folder, "ada.json").await.unwrap();
        let mut states = ada.transport().states();
        let revoked = good(&folder, "--json operator revoke ada --store store --bus bus");
        assert_eq!(revoked["reached"], "live");
        let lost = async {
            while let Some(state) = states.next().await {
                if !state.is_connected() {
                    return;
                }
            }
        };
        tokio::time::timeout(PATIENCE, lost).await.expect("ada's connection goes on");
        let refused = connected(&folder, "ada.json").await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Denied, "{refused}");
        bob.transport().flush(PATIENCE).await.unwrap();
        // Another secret lets ada in again, and the one before doesn't.
        fs::rename(folder.0.join("ada.json"), folder.0.join("old.json")).unwrap();
        assert_eq!(issue("ada", " --rotate")["reached"], "live");
        connected(&folder, "ada.json").await.unwrap();
        let refused = connected(&folder, "old.json").await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Denied, "{refused}");
        ada.transport().close(Duration::from_secs(1)).await;
    }
}

/// A server that nobody watches any more, killed when dropped.
struct Left(rustix::process::Pid);

impl Left {
    fn end(&self) {
        let _ = rustix::process::kill_process(self.0, rustix::process::Signal::KILL);
    }
}

impl Drop for Left {
    fn drop(&mut self) {
        self.end();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_is_said_to_be_out_while_a_server_runs_on_whose_supervisor_was_killed() {
    let (mut running, folder) = raised("live-orphan", "");
    let places = "--mesh mesh.toml --store store --bus bus";
    good(&folder, &format!("--json operator issue ada --plain --out ada.json {places}"));
    let bus = BusFolder::at(folder.0.join("bus"));
    let (pid, left) = left_alone(&mut running, &bus);
    // What it runs with is what it should.
    let compose = "--json perm compose --mesh mesh.toml --store store --out bus";
    assert_eq!(good(&folder, compose)["reached"], "live");

    let revoke = "operator revoke ada --store store --bus bus";
    let run = program().current_dir(&folder.0).args(revoke.split(' ')).output().unwrap();
    let told = text(&run.stderr);
    assert_eq!(run.status.code(), Some(2), "{told}");
    assert!(told.contains("supervisor was killed"), "{told}");
    assert!(
        told.contains(&format!("end process {pid}, then run `mesh bus run --dir bus`")),
        "{told}"
    );
    connected(&folder, "ada.json").await.expect("the server knows of nothing");
    left.end();
    let deadline = Instant::now() + PATIENCE;
    while connected(&folder, "ada.json").await.is_ok() {
        assert!(Instant::now() < deadline, "the server goes on");
    }
    assert_eq!(good(&folder, &format!("--json {revoke}"))["reached"], "no-bus");
}

/// The one that was started and killed by `raised`, whose server lives.
fn left_alone(running: &mut Running, bus: &BusFolder) -> (u32, Left) {
    let pid = bus.report().unwrap().and_then(|report| report.pid).unwrap();
    running.0.kill().unwrap();
    running.0.wait().unwrap();
    (pid, Left(i32::try_from(pid).ok().and_then(rustix::process::Pid::from_raw).unwrap()))
}

/// A new supervisor asked at the ports that its own file names: where these were others by then, it started a second
/// server on the streams of the first.
#[tokio::test(flavor = "multi_thread")]
async fn no_second_server_is_started_beside_one_whose_supervisor_was_killed_whatever_the_ports() {
    let (mut running, folder) = raised("live-two", "");
    let bus = BusFolder::at(folder.0.join("bus"));
    let (pid, left) = left_alone(&mut running, &bus);
    let mesh = fs::read_to_string(folder.0.join("mesh.toml")).unwrap();
    let [listen, monitor] = ports();
    let lines = mesh.lines().map(|line| match line.split_once(" = '127.0.0.1:") {
        Some(("listen", _)) => format!("listen = '127.0.0.1:{listen}'\n"),
        Some(("monitor", _)) => format!("monitor = '127.0.0.1:{monitor}'\n"),
        _ => format!("{line}\n"),
    });
    folder.write("mesh.toml", lines.collect::<String>());
    let compose = "perm compose --mesh mesh.toml --store store --out bus";
    let run = |command: &str| {
        let run = program().current_dir(&folder.0).args(command.split(' ')).output().unwrap();
        (run.status.code(), text(&run.stderr))
    };
    let server = mesh_tests::servers::nats::find_program().unwrap();
    let start = format!("bus run --dir bus --server {}", server.display());
    // Also where nothing tells of it any more.
    for forgotten in [false, true] {
        if forgotten {
            fs::remove_file(bus.report_file()).unwrap();
        }
        let (code, told) = run(compose);
        assert_eq!(code, Some(2), "{told}");
        assert!(told.contains("its supervisor was killed"), "{told}");
        let (code, told) = run(&start);
        assert_eq!(code, Some(2), "{told}");
        assert!(told.contains("runs on, and its supervisor was killed"), "{told}");
        assert_eq!(told.contains(&format!("end process {pid} first")), !forgotten, "{told}");
    }
    left.end();
    let deadline = Instant::now() + PATIENCE;
    while bus.has_server().unwrap() {
        assert!(Instant::now() < deadline, "the server goes on");
        std::thread::sleep(Duration::from_millis(10));
    }
    assert_eq!(good(&folder, &format!("--json {compose}"))["reached"], "no-bus");
    let again =
        program().current_dir(&folder.0).args(start.split(' ')).stdout(Stdio::null()).spawn();
    let _running = Running(again.unwrap());
    while bus.report().unwrap().is_none_or(|report| report.outcome != Outcome::Live) {
        assert!(Instant::now() < deadline, "it does not start");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// A server that is stopped says nothing, and goes on with what it had when it is continued.
#[tokio::test(flavor = "multi_thread")]
async fn nobody_is_said_to_be_out_while_a_server_that_says_nothing_lives() {
    let (mut running, folder) = raised("live-stopped", "");
    let places = "--mesh mesh.toml --store store --bus bus";
    good(&folder, &format!("--json operator issue ada --plain --out ada.json {places}"));
    let bus = BusFolder::at(folder.0.join("bus"));
    let (pid, left) = left_alone(&mut running, &bus);
    rustix::process::kill_process(left.0, rustix::process::Signal::STOP).unwrap();
    let revoke = "operator revoke ada --store store --bus bus";
    let run = program().current_dir(&folder.0).args(revoke.split(' ')).output().unwrap();
    let told = text(&run.stderr);
    assert_eq!(run.status.code(), Some(2), "{told}");
    assert!(told.contains(&format!("process {pid} runs on with what it had")), "{told}");
    rustix::process::kill_process(left.0, rustix::process::Signal::CONT).unwrap();
    connected(&folder, "ada.json").await.expect("the server knows of nothing");
}

/// Two files may name one folder for their streams: the second server read, and wrote, what the first one had open.
#[tokio::test(flavor = "multi_thread")]
async fn no_second_server_is_started_on_the_streams_of_another_bus() {
    let streams = Folder::new("live-streams");
    let store = format!("store_dir = '{}'", streams.0.join("streams").display());
    let (_running, one) = raised("live-streams-one", &store);
    let other = composed("live-streams-other", &store);
    let start = |folder: &Folder| {
        let server = mesh_tests::servers::nats::find_program().unwrap();
        let mut program = program();
        program.current_dir(&folder.0).args(["bus", "run", "--dir", "bus", "--server"]);
        program.arg(server).stdout(Stdio::null());
        program
    };
    let run = start(&other).output().unwrap();
    let told = text(&run.stderr);
    assert_eq!(run.status.code(), Some(2), "{told}");
    assert!(told.contains("another server that runs keeps its streams here"), "{told}");
    assert!(told.contains("a `store_dir` of its own"), "{told}");
    // The first is as it was, and what was tried stands in nobody's way.
    assert!(BusFolder::at(one.0.join("bus")).has_server().unwrap());
    assert!(!BusFolder::at(other.0.join("bus")).has_server().unwrap());
    // One folder may be both.
    let (_both, folder) = raised("live-streams-both", "store_dir = '.'");
    assert!(BusFolder::at(folder.0.join("bus")).has_server().unwrap());
    good(
        &one,
        "--json operator issue bob --plain --out bob.json --mesh mesh.toml --store store --bus bus",
    );
    connected(&one, "bob.json").await.unwrap();
}

#[test]
fn a_certificates_key_that_everybody_may_read_is_warned_of() {
    use std::os::unix::fs::PermissionsExt as _;

    let folder = composed("live-key", "");
    for (mode, is_told) in [(0o644, true), (0o600, false)] {
        let key = folder.0.join("bus/tls/key.pem");
        fs::set_permissions(key, fs::Permissions::from_mode(mode)).unwrap();
        let running = started(&folder);
        let report = BusFolder::at(folder.0.join("bus")).report().unwrap().unwrap();
        let told =
            report.warnings.iter().any(|told| told.contains("may read the certificate's key"));
        assert_eq!(told, is_told, "{mode:o}: {:?}", report.warnings);
        drop(running);
    }
}
