//! A virtual host with a pika client, a standalone mesh, and the processes between them.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use mesh_tests::servers::install::find_python;
use mesh_tests::servers::nats::{NatsConfig, NatsServer};
use mesh_tests::servers::rabbit::{Account, RabbitServer, VirtualHost};
use mesh_tests::servers::{Port, Proxy};
use mesh_tests::wait::block_until;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{program, text};

const PASSWORD: &str = "hunter2";

/// The broker of the mesh.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Mesh {
    Nats,
    RabbitMq,
}

pub(super) struct Fixture {
    pub(super) nats: NatsServer,
    /// Carries the bridge's connections to the old services' virtual host.
    pub(super) proxy: Proxy,
    pub(super) hosts: [VirtualHost; 2],
    pub(super) env: Vec<(&'static str, String)>,
    /// The bridge's `RABBITMQ_URL`.
    pub(super) bridge_url: String,
    pika: Option<(Process, BufReader<ChildStdout>)>,
    dir: TempDir,
}

impl Fixture {
    pub(super) async fn new(rabbitmq: &RabbitServer, mesh: Mesh) -> Self {
        let hosts =
            [rabbitmq.virtual_host().await.unwrap(), rabbitmq.virtual_host().await.unwrap()];
        for host in &hosts {
            host.account(&Account::new("app", PASSWORD).all_permissions()).await.unwrap();
        }
        let [url, amqp_mesh] = hosts.each_ref().map(|host| host.url_for("app", PASSWORD));
        let nats = NatsServer::launch(NatsConfig::new().jetstream()).await.unwrap();
        let proxy = Proxy::start(rabbitmq.address()).await.unwrap();
        let [direct, proxied] = [rabbitmq.address(), proxy.address()].map(|it| it.to_string());
        let mut fixture = Self {
            bridge_url: url.replace(&direct, &proxied),
            env: vec![
                ("MESH_URL", if mesh == Mesh::Nats { nats.url() } else { amqp_mesh }),
                ("RABBITMQ_URL", url),
                ("SSL_CERT_FILE", "roots.pem".into()),
                ("MESH_STATE", "state".into()),
                ("MESH_BIN", env!("CARGO_BIN_EXE_mesh").into()),
                ("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/../../sdks/python").into()),
            ],
            nats,
            proxy,
            hosts,
            pika: None,
            dir: tempfile::tempdir().unwrap(),
        };
        assert!(fixture.bridge_url.contains(&proxied));
        fixture.write("roots.pem", rabbitmq.certificate().cert_pem());
        fixture.write("legacy.py", include_str!("legacy.py"));
        let mut remote = fixture.python_command("legacy.py remote");
        let mut child = remote.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let replies = BufReader::new(child.stdout.take().unwrap());
        fixture.pika = Some((fixture.process(child, "remote"), replies));
        fixture
    }

    pub(super) fn write(&self, name: &str, text: &str) {
        fs::write(self.dir.path().join(name), text).unwrap();
    }

    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns a file, such as the output of a process, or nothing if it does not exist yet.
    pub(super) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name)).unwrap_or_default()
    }

    /// Calls a function of `remote` in `legacy.py`.
    pub(super) fn pika(&mut self, call: &Value) -> Value {
        let (process, replies) = self.pika.as_mut().unwrap();
        writeln!(process.child.stdin.as_mut().unwrap(), "{call}").unwrap();
        serde_json::from_str(&replies.lines().next().expect("pika has failed").unwrap()).unwrap()
    }

    /// Asserts the bodies of the next messages in a queue.
    #[track_caller]
    pub(super) fn expect(&mut self, queue: &str, bodies: &[&str]) {
        for body in bodies {
            assert_eq!(self.receive(queue, "ack")["body"], *body);
        }
    }

    /// Returns the next message in a queue, after an `ack` or a `reject`.
    pub(super) fn receive(&mut self, queue: &str, outcome: &str) -> Value {
        block_until(|| self.pika(&json!(["depth", queue])) != 0);
        self.pika(&json!(["receive", queue, outcome]))
    }

    pub(super) fn command(&self, arguments: &str) -> Command {
        let mut command = program();
        command.args(arguments.split(' ')).current_dir(&self.dir).envs(self.env.clone());
        command
    }

    /// Runs a `mesh` command that must succeed, and returns its output.
    #[track_caller]
    pub(super) fn mesh(&self, arguments: &str) -> String {
        let output = self.command(arguments).output().unwrap();
        assert!(output.status.success(), "{arguments}: {output:?}");
        text(&output.stdout)
    }

    pub(super) fn python_command(&self, arguments: &str) -> Command {
        let mut command = Command::new(find_python().unwrap());
        command.args(["-B", "-u", "-W", "ignore::DeprecationWarning"]).args(arguments.split(' '));
        command.current_dir(&self.dir).envs(self.env.clone());
        command
    }

    /// Starts a script, which appends its output to the file `name`.
    pub(super) fn python(&self, name: &str, arguments: &str) -> Process {
        self.spawn(name, &mut self.python_command(arguments))
    }

    /// Starts a Python module with health endpoints, which it finds in `HTTP`.
    pub(super) fn module(&self, name: &str, source: &str) -> Process {
        self.write(&format!("{name}.py"), source);
        let port = Port::reserve().unwrap();
        let mut command = self.python_command(&format!("{name}.py"));
        let mut process = self.spawn(name, command.env("HTTP", port.address().to_string()));
        process.port = Some(port);
        process.ready()
    }

    /// Starts a bridge on the file `bridge.toml`.
    pub(super) fn start_bridge(&self) -> Process {
        let port = Port::reserve().unwrap();
        let mut command = self.command(&format!("bridge bridge.toml --http {}", port.address()));
        command.env("RABBITMQ_URL", &self.bridge_url).env("MESH_LOG", "debug,lapin=trace");
        let mut process = self.spawn("bridge", &mut command);
        process.port = Some(port);
        process
    }

    /// Starts a bridge for the module `shop`.
    pub(super) fn bridge(&self, routes: &str) -> Process {
        self.write("bridge.toml", &format!("module = 'shop'\n{routes}"));
        self.start_bridge()
    }

    pub(super) fn spawn(&self, name: &str, command: &mut Command) -> Process {
        let path = self.dir.path().join(name);
        command.stdout(File::options().create(true).append(true).open(&path).unwrap());
        // An earlier process of this name may still be writing to its log.
        let _ = fs::remove_file(path.with_extension("log"));
        command.stderr(File::create(path.with_extension("log")).unwrap());
        self.process(command.spawn().unwrap(), name)
    }

    fn process(&self, child: Child, name: &str) -> Process {
        Process { child, log: self.dir.path().join(name).with_extension("log"), port: None }
    }
}

/// A process that is killed when this is dropped.
pub(super) struct Process {
    child: Child,
    log: PathBuf,
    port: Option<Port>,
}

impl Process {
    pub(super) fn log(&self) -> String {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        assert!(!log.contains(PASSWORD), "{log}");
        log
    }

    /// Waits until the response for `path` contains `expected`.
    #[track_caller]
    pub(super) fn wait_for_http(&self, path: &str, expected: &str) {
        let get = || {
            let mut stream = TcpStream::connect(self.port.as_ref().unwrap().address())?;
            write!(stream, "GET {path} HTTP/1.0\r\n\r\n")?;
            std::io::read_to_string(stream)
        };
        block_until(|| get().is_ok_and(|response| response.contains(expected)));
    }

    #[track_caller]
    pub(super) fn ready(self) -> Self {
        self.wait_for_http("/readyz", "200 OK");
        self
    }

    /// Waits until the bridge is unready, and has logged why.
    #[track_caller]
    pub(super) fn waiting_for(self, obstacle: &str) -> Self {
        block_until(|| self.log().contains(obstacle));
        self.wait_for_http("/readyz", "503");
        self
    }

    #[track_caller]
    pub(super) fn wait_for_count(&self, route: &str, outcome: &str, count: usize) {
        self.wait_for_http("/metrics", &format!("{route}\",outcome=\"{outcome}\"}} {count}\n"));
    }

    /// Sends SIGTERM, and waits for a successful exit.
    #[track_caller]
    pub(super) fn stop(self) {
        self.stop_while(|_| {});
    }

    /// Like [`Self::stop`], and calls `meanwhile` after the signal.
    #[track_caller]
    pub(super) fn stop_while(mut self, meanwhile: impl FnOnce(&Self)) {
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        meanwhile(&self);
        assert!(block_until(|| self.child.try_wait().unwrap()).success(), "{}", self.log());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            let log = fs::read_to_string(&self.log).unwrap_or_default();
            let important = log.lines().filter(|it| !it.contains("DEBUG") && !it.contains("TRACE"));
            eprintln!("{}:\n{}", self.log.display(), Vec::from_iter(important).join("\n"));
        }
    }
}
