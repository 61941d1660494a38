//! The lifecycle of a RabbitMQ test node.

use std::ffi::OsStr;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};
use std::{env, fmt, fs};

use mesh_policy::compose::rabbit as composed;
use mesh_transport_amqp::management::Release;
use parking_lot::Mutex;
use rustix::process::Signal;
use tokio::net::TcpStream;
use tokio::sync::OnceCell;
use tokio::time::sleep;

use super::account::random_secret;
use super::hosts::url;
use super::management::ADMINISTRATOR;
use super::paths::{NodePaths, write_private};
use super::users::Users;
use super::{Account, Definitions, Management, RabbitConfig, VirtualHost};
use crate::schedule::{self, Weight};
use crate::servers::install::RabbitInstallation;
use crate::servers::process::ChildProcess;
use crate::servers::{Certificate, Port, ServerError};

/// The environment variable that names the directory of a node that another process has
/// [shared](RabbitServer::share).
pub const SHARED_NODE_VARIABLE: &str = "MESH_TEST_RABBITMQ_NODE";

/// The time limit for starting or stopping a node. An idle machine needs about 7 s.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Executes a program in a new session, if `setsid` is installed. Linux gives each session its own
/// share of the CPU. A node that shares the session of busy tests can be starved for longer than
/// the clients' timeouts.
const IN_NEW_SESSION: &str = r#"exec $(command -v setsid) "$0""#;
/// The maximum number of launch attempts. A launch is retried if another process takes one of the
/// ports.
const LAUNCH_ATTEMPTS: usize = 5;
/// The file in a shared node's directory that holds its addresses and administrator password.
const SHARE_FILE: &str = "shared.json";

const NOT_RUNNING: ServerError =
    ServerError::State("the node is not running, or another process owns it");

/// Returns the node that tests share. Each test creates its own [`VirtualHost`] on it.
///
/// Under `cargo xtask test`, all test binaries use the same node, one binary at a time. Otherwise
/// the first caller launches a node that ends with the process. Do not stop it.
pub async fn shared() -> Result<&'static RabbitServer, ServerError> {
    schedule::declare(Weight::Normal);
    static SHARED: OnceCell<RabbitServer> = OnceCell::const_new();
    let connect = async || match env::var_os(SHARED_NODE_VARIABLE) {
        Some(directory) => RabbitServer::attach(Path::new(&directory)),
        None => RabbitServer::launch(RabbitConfig::new()).await,
    };
    SHARED.get_or_try_init(connect).await
}

/// A RabbitMQ node that listens on loopback with TLS, and has its own ports, directory, certificate
/// and Erlang port mapper.
///
/// The node and its data are removed when this value is dropped or the process is killed. Ports stay
/// the same across restarts. Launching takes seconds, so tests that do not stop the node should use
/// [`shared`].
pub struct RabbitServer {
    // Declared first so that the processes end before their directory is removed.
    state: Mutex<State>,
    installation: RabbitInstallation,
    certificate: Certificate,
    config: RabbitConfig,
    /// The configured definitions and the administrator.
    definitions: Definitions,
    management: Management,
    users: Users,
    paths: NodePaths,
}

/// What [`RabbitServer::change_member`] does to a member of a quorum queue.
#[derive(Debug, Clone, Copy)]
pub enum MemberChange {
    /// Asks the leader to hand over to this member.
    Lead,
    Stop,
    Start,
    /// Keeps it from answering, as an overloaded node does.
    Suspend,
    Resume,
}

#[derive(Default)]
struct State {
    node: Option<ChildProcess>,
    epmd: Option<ChildProcess>,
    definitions_loaded: bool,
}

impl RabbitServer {
    /// Launches a node and waits until it accepts connections and has all of its definitions.
    pub async fn launch(config: RabbitConfig) -> Result<Self, ServerError> {
        schedule::declare(Weight::Normal);
        Self::launch_from(RabbitInstallation::find()?, config).await
    }

    /// Like [`launch`](Self::launch), with a specific installation.
    pub async fn launch_from(
        installation: RabbitInstallation,
        config: RabbitConfig,
    ) -> Result<Self, ServerError> {
        let mut attempt = 1;
        loop {
            let server = Self::prepare(installation.clone(), config.clone())?;
            match server.start().await {
                Err(ServerError::Failed { log, .. })
                    if attempt < LAUNCH_ATTEMPTS && log.contains("eaddrinuse") =>
                {
                    attempt += 1;
                }
                started => return started.map(|()| server),
            }
        }
    }

    /// Launches the node `NAME@localhost` in a cluster with this one, whose port mapper it uses.
    pub async fn launch_peer(&self, name: &str) -> Result<Self, ServerError> {
        let name = format!("{name}@localhost");
        let config = RabbitConfig::new()
            .with("cluster_formation.peer_discovery_backend = classic_config")
            .with(format!("cluster_formation.classic_config.nodes.1 = {}", self.name()))
            .with(format!("cluster_formation.classic_config.nodes.2 = {name}"));
        let mut peer = Self::prepare(self.installation.clone(), config)?;
        peer.paths.join(&self.paths, name).map_err(ServerError::io("copying the Erlang cookie"))?;
        // The definitions come from the cluster. The readiness check logs in as its administrator,
        // so it passes only once the node has joined.
        peer.paths.write_config(&peer.config.render(&peer.paths, false))?;
        peer.state.lock().definitions_loaded = true;
        peer.management.password.clone_from(&self.management.password);
        peer.start().await?;
        Ok(peer)
    }

    fn prepare(
        installation: RabbitInstallation,
        config: RabbitConfig,
    ) -> Result<Self, ServerError> {
        let paths = NodePaths::reserve()?;
        let certificate = Certificate::local()?;
        let password = random_secret()?;
        let administrator = Account::new(ADMINISTRATOR, &password).tags("administrator");
        // The administrator comes first so that it exists even if a later row is rejected.
        let definitions =
            config.initial_definitions().prepend(Definitions::new().account("", &administrator));
        paths.populate(&installation, &certificate)?;
        paths.write_definitions(&definitions.to_json())?;
        paths.write_config(&config.render(&paths, true))?;
        Ok(Self {
            state: Mutex::default(),
            installation,
            certificate,
            management: Management::new(paths.ports.management, password),
            users: Users::from_definitions(&definitions),
            config,
            definitions,
            paths,
        })
    }

    /// Lets other processes use this node. Returns the value for [`SHARED_NODE_VARIABLE`].
    pub fn share(&self) -> Result<&Path, ServerError> {
        let details = serde_json::json!([self.paths.ports, self.management.password]);
        write_private(&self.directory().join(SHARE_FILE), &details.to_string())
            .map_err(ServerError::io("sharing the RabbitMQ node"))?;
        Ok(self.directory())
    }

    fn attach(directory: &Path) -> Result<Self, ServerError> {
        let (ports, password) = fs::read(directory.join(SHARE_FILE))
            .and_then(|bytes| Ok(serde_json::from_slice(&bytes)?))
            .map_err(ServerError::io(format!("reading the node in {SHARED_NODE_VARIABLE}")))?;
        let paths = NodePaths::borrowed(directory, ports);
        let (certificate, key) = paths.certificate_files();
        Ok(Self {
            state: Mutex::default(),
            installation: RabbitInstallation::find()?,
            certificate: Certificate::read(&certificate, &key)?,
            config: RabbitConfig::new(),
            definitions: Definitions::new(),
            management: Management::new(paths.ports.management, password),
            users: Users::default(),
            paths,
        })
    }

    /// Starts a stopped node with its stored data and waits until it accepts connections.
    pub async fn start(&self) -> Result<(), ServerError> {
        let deadline = Instant::now() + TIMEOUT;
        self.start_epmd(deadline).await?;
        {
            let mut state = self.state.lock();
            if state.node.is_some() {
                return Err(ServerError::State("the node is already running"));
            }
            let program = self.paths.program();
            let arguments = [OsStr::new("-c"), OsStr::new(IN_NEW_SESSION), program.as_os_str()];
            state.node = Some(self.spawn(Path::new("sh"), &arguments, self.directory())?);
        }
        self.wait_until_ready(deadline).await?;
        if !self.state.lock().definitions_loaded {
            self.verify_definitions().await?;
            // Load the definitions only once, or a restart would restore resources that a test
            // deleted.
            self.paths.write_config(&self.config.render(&self.paths, false))?;
            self.state.lock().definitions_loaded = true;
        }
        Ok(())
    }

    async fn start_epmd(&self, deadline: Instant) -> Result<(), ServerError> {
        let address = self.paths.ports.epmd;
        if self.paths.has_own_epmd() && self.state.lock().epmd.is_none() {
            let port = address.port().to_string();
            let ip = address.ip().to_string();
            let arguments = ["-port", &port, "-address", &ip].map(OsStr::new);
            let program = self.installation.erlang.join("epmd");
            let epmd = self.spawn(&program, &arguments, &self.paths.epmd_directory())?;
            self.state.lock().epmd = Some(epmd);
        }
        while TcpStream::connect(address).await.is_err() {
            if Instant::now() > deadline {
                return Err(self.failed("epmd did not start".to_owned()));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Spawns a program whose watchdog removes `cleanup` if the test process is killed.
    fn spawn(
        &self,
        program: &Path,
        arguments: &[&OsStr],
        cleanup: &Path,
    ) -> Result<ChildProcess, ServerError> {
        let environment = self.paths.environment(&self.installation);
        ChildProcess::start_with(program, arguments, &self.paths.open_log()?, cleanup, |command| {
            command.env_clear().envs(environment).current_dir(self.directory());
        })
        .map_err(ServerError::io(format!("starting {}", program.display())))
    }

    async fn wait_until_ready(&self, deadline: Instant) -> Result<(), ServerError> {
        let port = self.address().port().to_string();
        loop {
            if let Some(status) = self.exit_status()? {
                self.state.lock().node = None;
                return Err(self.failed(format!("RabbitMQ exited during startup: {status}")));
            }
            // The AMQP listener starts last, after the definitions are loaded.
            let health = async {
                self.management.get(&["health", "checks", "port-listener", &port]).await?;
                self.management.get(&["health", "checks", "virtual-hosts"]).await
            };
            match health.await {
                Ok(_) => return Ok(()),
                Err(error) if Instant::now() > deadline => {
                    return Err(self.failed(format!("not ready after {TIMEOUT:?}: {error}")));
                }
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Checks that the node has all configured definitions, because RabbitMQ stops importing at the
    /// first invalid entry without reporting an error.
    async fn verify_definitions(&self) -> Result<(), ServerError> {
        let exported = self.management.get(&["definitions"]).await?;
        let missing = self.definitions.missing_in(&exported, &composed::Definitions::sections());
        if missing.is_empty() {
            return Ok(());
        }
        Err(self.failed(format!("definitions were not imported: {}", missing.join("; "))))
    }

    /// Shuts the node down cleanly, or kills it after 120 s.
    pub async fn stop(&self) -> Result<(), ServerError> {
        self.signal(Signal::TERM)?;
        let deadline = Instant::now() + TIMEOUT;
        while self.exit_status()?.is_none() {
            if Instant::now() > deadline {
                self.kill()?;
                return Err(self.failed(format!("RabbitMQ did not stop within {TIMEOUT:?}")));
            }
            sleep(POLL_INTERVAL).await;
        }
        self.kill()
    }

    /// Kills the node with `SIGKILL` and waits until it has exited.
    pub fn kill(&self) -> Result<(), ServerError> {
        self.state.lock().node.take().map(drop).ok_or(NOT_RUNNING)
    }

    /// Stops and starts the node.
    pub async fn restart(&self) -> Result<(), ServerError> {
        self.stop().await?;
        self.start().await
    }

    /// Runs `rabbitmqctl` and returns its output. This takes about a second, so prefer
    /// [`management`](Self::management).
    pub async fn control(&self, arguments: &[&str]) -> Result<String, ServerError> {
        let failed = || ServerError::io(format!("running rabbitmqctl {}", arguments.join(" ")));
        let port = Port::reserve().map_err(failed())?;
        let number = port.address().port().to_string();
        let mut command = Command::new(self.installation.root.join("sbin/rabbitmqctl"));
        command
            .env_clear()
            .envs(self.paths.environment(&self.installation))
            .env("RABBITMQ_CTL_DIST_PORT_MIN", &number)
            .env("RABBITMQ_CTL_DIST_PORT_MAX", &number)
            .env(
                "RABBITMQ_CTL_ERL_ARGS",
                "-start_epmd false -kernel inet_dist_use_interface {127,0,0,1}",
            )
            .current_dir(self.directory())
            .args(arguments);
        let output = tokio::process::Command::from(command).output().await.map_err(failed())?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.success() {
            return Ok(stdout);
        }
        Err(ServerError::Rejected(stdout + &String::from_utf8_lossy(&output.stderr)))
    }

    /// Changes this node's member of a quorum queue, and leaves the node's other queues alone.
    pub async fn change_member(
        &self,
        vhost: &str,
        queue: &str,
        change: MemberChange,
    ) -> Result<(), ServerError> {
        let call = match change {
            MemberChange::Lead => "ra:transfer_leadership(Member, Member)",
            MemberChange::Stop => "ok = ra:stop_server(quorum_queues, Member)",
            MemberChange::Start => "ok = ra:restart_server(quorum_queues, Member)",
            MemberChange::Suspend => "ok = sys:suspend(Name)",
            MemberChange::Resume => "ok = sys:resume(Name)",
        };
        let script = format!(
            r#"{{ok, Queue}} = rabbit_amqqueue:lookup({{resource, <<"{vhost}">>, queue, <<"{queue}">>}}),
            {{Name, _}} = amqqueue:get_pid(Queue), Member = {{Name, node()}}, {call}."#
        );
        self.control(&["-n", self.name(), "eval", &script]).await.map(drop)
    }

    /// Creates an empty virtual host for one test.
    pub async fn virtual_host(&self) -> Result<VirtualHost, ServerError> {
        VirtualHost::create(self.address(), self.management.clone(), self.users.clone()).await
    }

    /// Returns the management API client.
    pub fn management(&self) -> &Management {
        &self.management
    }

    /// Returns the Erlang node name, such as `rabbit2@localhost`.
    pub fn name(&self) -> &str {
        &self.paths.name
    }

    /// Returns the address of the AMQP TLS listener.
    pub fn address(&self) -> SocketAddr {
        self.paths.ports.amqp
    }

    /// Returns the `amqps://` URL for an account and virtual host.
    pub fn url_for(&self, user: &str, password: &str, vhost: &str) -> String {
        url(self.address(), user, password, vhost)
    }

    /// Returns the process ID if this process started the node and it is running.
    pub fn pid(&self) -> Option<u32> {
        self.state.lock().node.as_ref().map(ChildProcess::pid)
    }

    /// Returns the server version, such as `4.2.5`.
    pub fn version(&self) -> String {
        self.installation.version.clone()
    }

    /// Returns whether the node closes a user's connections when the user's permissions change.
    pub fn disconnects_on_permission_change(&self) -> bool {
        Release::parse(&self.version()).is_some_and(Release::disconnects_on_permission_change)
    }

    /// Returns the log of all runs of the node.
    pub fn log(&self) -> String {
        self.paths.log()
    }

    /// Returns the node's certificate and key.
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Returns the certificate fingerprint for a credential to pin.
    pub fn fingerprint(&self) -> String {
        self.certificate.fingerprint()
    }

    /// Returns the directory that holds the node's files.
    pub fn directory(&self) -> &Path {
        &self.paths.directory
    }

    /// Sends a signal to the node, for example to freeze it.
    pub fn signal(&self, signal: Signal) -> Result<(), ServerError> {
        let state = self.state.lock();
        let node = state.node.as_ref().ok_or(NOT_RUNNING)?;
        node.signal(signal).map_err(ServerError::io("signalling RabbitMQ"))
    }

    fn failed(&self, message: String) -> ServerError {
        ServerError::Failed { message, log: self.log() }
    }

    fn exit_status(&self) -> Result<Option<ExitStatus>, ServerError> {
        let mut state = self.state.lock();
        let node = state.node.as_mut().ok_or(NOT_RUNNING)?;
        node.try_wait().map_err(ServerError::io("polling RabbitMQ"))
    }
}

impl fmt::Debug for RabbitServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RabbitServer")
            .field("address", &self.address())
            .field("pid", &self.pid())
            .finish_non_exhaustive()
    }
}
