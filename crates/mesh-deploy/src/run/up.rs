//! Runs the mesh's server, its controller and this machine's host.
//!
//! They start in that order and stop in the opposite one, because the host's last report needs the
//! other two. The controller and the host are restarted when they fail. The server never is.

use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, future};

use mesh_admin::genesis::ONE_ACCOUNT_WARNING;
use mesh_control::controller::{NodeState, Status};
use mesh_control::host::HostDir;
use mesh_core::credential::ServerAddress;
use mesh_core::identity::Principal;
use mesh_core::name::{ModuleName, NodeName};
use mesh_manifest::{AssignedModule, Isolation};
use mesh_server::supervisor::{Command, LogSink, Shutdown, Supervisor};
use mesh_transport_util::SystemClock;
use serde::Serialize;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::server;
use super::service::{Launcher, Service, Supervised};
use crate::access::accounts::{self, Stores};
use crate::apply::{self, growth};
use crate::broker::own::cluster;
use crate::broker::own::server::OwnServer;
use crate::broker::{Action, Broker, Owner, streams, tls};
use crate::cutover::target;
use crate::deployment::Deployment;
use crate::error::{Error, ErrorKind, Result};
use crate::project::{Project, lock_process, remove, undeclared_installation};

/// The pause after a failed start of a cutover's target.
const TARGET_RETRY: Duration = Duration::from_secs(5);
const APPLY_POLL: Duration = Duration::from_millis(250);

/// The options of [`Project::up`].
#[derive(Debug, Clone, Default)]
pub struct UpOptions {
    /// The node that this machine hosts.
    pub host: LocalHost,
    /// The nats-server executable. Default: the one in `MESH_NATS_SERVER`, or else in `PATH`.
    pub nats_server: Option<PathBuf>,
    /// Runs the controller and the host as child processes, so that a crash of one affects nothing
    /// else. Default: they are tasks of this process, and the host builds nothing.
    pub launcher: Option<Arc<dyn Launcher>>,
}

/// The node whose modules run on the controller's machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum LocalHost {
    /// The same node as last time, or else the first one.
    #[default]
    Automatic,
    /// This node.
    Node(NodeName),
    /// No host runs on this machine.
    Disabled,
}

/// What [`Project::up`] has started.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct Ready {
    /// The address of the broker that carries the events.
    pub url: String,
    /// The address of the NATS server that a cutover moves to.
    pub target: Option<String>,
    /// The client addresses of a cluster's members.
    pub servers: Vec<ServerAddress>,
    /// The node of the local host.
    pub node: Option<NodeName>,
    /// The modules that hosts start.
    pub managed: Vec<ModuleName>,
    /// The credential files of the other modules.
    pub credentials: Vec<PathBuf>,
    /// Whether the mesh files have edits, which only [`Project::apply`] deploys.
    pub needs_apply: bool,
    /// A description of the cutover that is under way.
    pub cutover: Option<String>,
    /// Whether a module runs as the owner of the state directory, and so can read every secret: the
    /// local host starts it, or its credential is in that directory. Never without a local host.
    pub shares_user: bool,
}

impl Ready {
    /// The remedy for [`shares_user`](Self::shares_user).
    pub const SHARED_USER_HINT: &str =
        "in production, run modules as another user, as docs/guides/systemd.md shows";
}

/// A mesh that is starting or running. Dropping this handle and its [`commands`](Self::commands)
/// stops the mesh in the background.
#[derive(Debug)]
#[must_use = "dropping the handle stops the mesh"]
pub struct Running {
    commands: mpsc::Sender<Command>,
    ready: watch::Receiver<Option<Result<Ready>>>,
    task: JoinHandle<Result<Option<Shutdown>>>,
}

impl Running {
    /// Waits until the broker has its streams and the controller answers.
    ///
    /// # Errors
    /// Fails if the mesh could not be started, or was stopped first.
    pub async fn ready(&mut self) -> Result<Ready> {
        let result = self.ready.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        result.unwrap_or_else(|| {
            Err(Error::new(ErrorKind::NotRunning, "the mesh has stopped", "see the log"))
        })
    }

    /// Returns a sender of commands. A second [`Command::Stop`] stops the server without waiting for
    /// the host. The other commands have no effect on a broker that the mesh does not run.
    #[must_use]
    #[doc(hidden)]
    pub fn commands(&self) -> mpsc::Sender<Command> {
        self.commands.clone()
    }

    /// Waits until the mesh is stopped or its server exits. Returns the server's exit, if it ran one.
    ///
    /// # Errors
    /// Fails if the mesh could not be started.
    pub async fn wait(self) -> Result<Option<Shutdown>> {
        self.task.await?
    }

    /// Stops the host with its modules, the controller and the server.
    ///
    /// # Errors
    /// The errors of [`wait`](Self::wait).
    pub async fn stop(self) -> Result<Option<Shutdown>> {
        // This fails only if the mesh has stopped already.
        let _ = self.commands.send(Command::Stop).await;
        self.wait().await
    }
}

impl Project {
    /// Starts the mesh's own NATS server, if it has a single one, the controller and a local host.
    /// [`Running::ready`] reports the result.
    ///
    /// The first start applies the mesh files. If that needs an [approval](crate::Approval), as on a
    /// broker that someone else runs, it waits for [`apply`](Self::apply) instead. Later starts use
    /// the files as last applied.
    ///
    /// # Panics
    /// Panics outside a Tokio runtime.
    pub fn up(&self, options: UpOptions) -> Running {
        let (commands, receiver) = mpsc::channel(8);
        let (announce, ready) = watch::channel(None);
        let up = Up {
            controller: Supervised::new(Service::Controller, self, options.launcher.clone()),
            host: Supervised::new(Service::Host, self, options.launcher.clone()),
            project: self.clone(),
            options,
            announce,
            has_grown: AtomicBool::new(false),
            has_server: AtomicBool::new(false),
        };
        let task = tokio::spawn(async move {
            let result = up.run(receiver).await;
            result.inspect_err(|error| _ = up.announce.send(Some(Err(error.clone()))))
        });
        Running { commands, ready, task }
    }
}

struct Up {
    project: Project,
    options: UpOptions,
    controller: Supervised,
    host: Supervised,
    announce: watch::Sender<Option<Result<Ready>>>,
    /// Whether a cluster has replaced the server that this started.
    has_grown: AtomicBool,
    /// Whether this has started a server.
    has_server: AtomicBool,
}

impl Up {
    async fn run(&self, mut commands: mpsc::Receiver<Command>) -> Result<Option<Shutdown>> {
        let _lock = self.check_and_lock()?;
        let (to_server, server_commands) = mpsc::channel(8);
        let start = async {
            let (deployment, stores) = self.prepare().await?;
            let mut supervisor = None;
            if let Some(server) = deployment.brokers.own_server() {
                supervisor = Some(self.start_server(server).await?);
            }
            Ok::<_, Error>((deployment, stores, supervisor))
        };
        let (deployment, stores, supervisor) = tokio::select! {
            started = Box::pin(start) => started?,
            () = self.until_stop(&mut commands, &to_server) => return Ok(None),
        };

        let (target_started, target_server) = oneshot::channel();
        let server = async move {
            let supervisor = match supervisor {
                Some(supervisor) => supervisor,
                None => target_server.await.ok()?,
            };
            Some(supervisor.run(server_commands).await)
        };
        let server_exit = async {
            to_server.closed().await;
            if self.has_grown.load(Ordering::Relaxed) {
                future::pending::<()>().await;
            }
        };
        let services = async {
            let result = tokio::select! {
                Err(error) = Box::pin(self.serve(&deployment, stores, &to_server)) => Err(error),
                () = self.until_stop(&mut commands, &to_server) => Ok(()),
                () = server_exit => Ok(()),
                never = Box::pin(self.serve_target(&deployment, target_started)) => never,
            };
            self.stop_services(&mut commands).await;
            let _ = to_server.send(Command::Stop).await;
            result
        };
        let (shutdown, result) = tokio::join!(server, services);
        result.map(|()| shutdown)
    }

    async fn start_server(&self, server: &OwnServer) -> Result<Supervisor<'static>> {
        if let Some(warning) = server.check_disk() {
            self.project.note(warning);
        }
        let mut settings =
            server::settings(self.project.bus_dir(), self.options.nats_server.as_deref())?;
        settings.log = LogSink::new(server::log_line);
        let clock = Arc::new(SystemClock::new());
        let supervisor = Supervisor::start(settings, clock, server::log_event).await?;
        self.has_server.store(true, Ordering::Relaxed);
        Ok(supervisor)
    }

    /// Starts the NATS server that a later `apply` names as a cutover's target. A failure is only
    /// logged and retried, because the modules are still working on RabbitMQ.
    async fn serve_target(
        &self,
        first: &Deployment,
        started: oneshot::Sender<Supervisor<'static>>,
    ) -> ! {
        let mut started = Some(started);
        if first.brokers.nats().is_none() {
            while let Err(error) = self.start_target(&mut started).await {
                tracing::warn!("cannot start the cutover's target; retrying: {error}");
                tokio::time::sleep(TARGET_RETRY).await;
            }
        }
        future::pending().await
    }

    async fn start_target(
        &self,
        started: &mut Option<oneshot::Sender<Supervisor<'static>>>,
    ) -> Result<()> {
        target::until_named(&self.project, |nats| nats.owner() == Owner::Mesh).await;
        let (deployment, stores) = self.prepare().await?;
        if let Some(server) = deployment.brokers.own_server().filter(|_| started.is_some()) {
            self.check_server(server)?;
            let supervisor = self.start_server(server).await?;
            if let Some(started) = started.take() {
                drop(started.send(supervisor));
            }
        }
        self.create_streams(&deployment, stores).await
    }

    /// Checks what would make the start fail, and then excludes a second `up`.
    fn check_and_lock(&self) -> Result<fs::File> {
        let deployment = self.project.deployment()?;
        deployment.files.require_valid()?;
        if let LocalHost::Node(node) = &self.options.host
            && !deployment.files.file().nodes.contains(node)
        {
            let hint = "add it to the mesh file and run `mesh apply`, or pass another --node";
            return Err(Error::invalid(format!("the mesh has no node {node}"), hint));
        }
        if let Some(server) = deployment.brokers.own_server() {
            self.check_server(server)?;
        }
        self.project.create_state_dir()?;
        lock_process(&self.project.state_dir(), "`mesh up`")
    }

    fn check_server(&self, server: &OwnServer) -> Result<()> {
        server::find(self.options.nats_server.as_deref())?;
        server.check_start()
    }

    /// Applies the files if that has never happened, and writes the server's configuration. The
    /// stores stay locked until the streams exist, which makes a concurrent `apply` wait.
    async fn prepare(&self) -> Result<(Deployment, Stores)> {
        let project = &self.project;
        if project.applied_sources()?.is_none() {
            self.first_apply().await?;
        } else if project.files()?.file().bus.isolation == Isolation::OneAccount {
            project.note(ONE_ACCOUNT_WARNING);
        }
        let mut stores = Stores::lock(project, "mesh up").await?;
        let deployment = project.applied_deployment()?;
        deployment.note_unapplied_edits();
        if let Some(broker) = deployment.brokers.own() {
            broker.refuse_if_outdated().await?;
            accounts::sync(broker, &mut stores).await?;
            // Only `apply` gives a restored state to a broker that someone else runs.
            if deployment.brokers.primary().owner() == Owner::Mesh {
                remove(&project.restored_marker())?;
            }
            if let Some(step) = tls::pending_step(&project.bus_dir(), &deployment.bus().tls) {
                project.note(step);
            }
        }
        Ok((deployment, stores))
    }

    /// Applies the files, or waits for `apply` if that needs a person's approval. Exiting would leave
    /// the person no container in which to run the command.
    async fn first_apply(&self) -> Result<()> {
        let project = &self.project;
        // Planning would fail until the operator has saved RabbitMQ's login.
        let reason = if project.deployment()?.brokers.primary().owner() == Owner::Other {
            undeclared_installation("mesh apply")
        } else {
            let plan = project.plan().await?;
            plan.notes().iter().for_each(|note| project.note(note));
            match apply::check_approvals(&plan, &[]) {
                Ok(()) => return project.apply_to_brokers(&plan, &[]).await.map(drop),
                Err(error) => error,
            }
        };
        project.note(format!("waiting for the first `mesh apply`: {reason}"));
        while !project.applied_file().exists() {
            tokio::time::sleep(APPLY_POLL).await;
        }
        Ok(())
    }

    async fn serve(
        &self,
        deployment: &Deployment,
        stores: Stores,
        server: &mpsc::Sender<Command>,
    ) -> Result<!> {
        self.create_streams(deployment, stores).await?;
        let status = self.start_controller().await?;
        let node = self.join_locally(deployment, &status).await.unwrap_or_else(|error| {
            self.project.note(format!("running without a local host: {error}"));
            None
        });
        let has_host = node.is_some();
        let _ = self.announce.send(Some(Ok(describe(deployment, node.clone())?)));
        let control = async {
            tokio::select! {
                never = self.controller.supervise() => never,
                () = growth::until_applied(&self.project) => {}
            }
            Box::pin(self.move_to_cluster(server, node)).await?;
            self.controller.supervise().await
        };
        tokio::select! {
            result = control => result,
            never = self.host.supervise(), if has_host => Ok(never),
            error = cluster::until_superseded(&self.project) => Err(error),
        }
    }

    /// Replaces the single server by the cluster that has been applied. The host keeps running.
    async fn move_to_cluster(
        &self,
        server: &mpsc::Sender<Command>,
        node: Option<NodeName>,
    ) -> Result<()> {
        tracing::info!("stopping the single server, because a cluster replaces it");
        self.has_grown.store(true, Ordering::Relaxed);
        self.controller.stop().await;
        let _ = server.send(Command::Stop).await;
        server.closed().await;

        let (deployment, stores) = self.prepare().await?;
        self.create_streams(&deployment, stores).await?;
        self.start_controller().await?;
        let ready = describe(&deployment, node)?;
        tracing::info!("the cluster is running at {}", ready.url);
        let _ = self.announce.send(Some(Ok(ready)));
        Ok(())
    }

    /// Creates the streams on the mesh's own servers, if it has any, and then releases the stores.
    async fn create_streams(&self, deployment: &Deployment, mut stores: Stores) -> Result<()> {
        let Some(broker) = deployment.brokers.own() else { return Ok(()) };
        if let Some(cluster) = deployment.brokers.own_cluster() {
            let cluster = cluster.open()?;
            growth::forget_server(&self.project)?;
            // Users can still be revoked while the members are being started.
            drop(stores);
            // A new cluster cannot create its streams until every member has joined.
            let needed = if broker.context().has_streams() { 2 } else { 3 };
            cluster::wait_for_members(&self.project, &cluster, needed).await?;
            stores = Stores::lock(&self.project, "mesh up").await?;
            if self.project.applied_sources()?.as_ref() != Some(&deployment.files.sources) {
                return Err(Error::refused(
                    "`mesh apply` has run in the meantime",
                    "run `mesh up` again",
                ));
            }
        }
        for drift in streams::reconcile(broker, Vec::new()).await? {
            tracing::warn!(
                "{}: {} differs from the mesh files; see `mesh status`",
                drift.object,
                drift.field
            );
        }
        remove(&self.project.growth_marker())?;
        streams::record_seat(None, broker.context()).await?;
        drop(stores);
        Ok(())
    }

    /// Starts the controller, and returns its first status. Fails if it exits before that.
    async fn start_controller(&self) -> Result<Status> {
        let first_status = async {
            loop {
                if let Ok(status) = self.project.controller().status().await {
                    return status;
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::select! {
            exit = self.controller.run() => Err(Error::unavailable(exit, "see the controller's error above")),
            status = first_status => Ok(status),
        }
    }

    /// Registers `.mesh/host` with the controller, which also renews the host's credential.
    async fn join_locally(
        &self,
        deployment: &Deployment,
        status: &Status,
    ) -> Result<Option<NodeName>> {
        let requested = match &self.options.host {
            LocalHost::Disabled => return Ok(None),
            LocalHost::Node(node) => Some(node),
            LocalHost::Automatic => None,
        };
        for broker in deployment.brokers.iter() {
            broker.prepare(Action::RunHost).await?;
        }
        let dir = HostDir::open(self.project.host_dir())?;
        let joined = dir.identity().map(|(node, _)| node);
        let node = requested.or(joined.as_ref()).or(status.nodes.first().map(|first| &first.name));
        let Some(node) = node else { return Ok(None) };
        dir.check_node(node)?;

        // Joining again would undo `remove_node`, or take the place of a replacement machine.
        let is_enrolled =
            status.nodes.iter().any(|it| it.name == *node && it.state != NodeState::NotEnrolled);
        if joined.is_some() && !is_enrolled {
            let hint = "enrol it again with `mesh node token NODE | mesh up --join --token-file -`, \
                        or delete .mesh/host and pass another --node";
            return Err(Error::refused(format!("node {node} has been removed"), hint));
        }
        let membership = self.project.controller().add_node(node.clone(), dir.keys()).await;
        let hint = "if another machine has the node, pass --node or --no-host".to_owned();
        dir.join(&membership.map_err(|error| Error { hint, ..error })?)?;
        tracing::info!("this machine hosts node {node}");
        Ok(Some(node.clone()))
    }

    /// Passes commands on to the server until one asks to stop, or the handle is dropped.
    async fn until_stop(
        &self,
        commands: &mut mpsc::Receiver<Command>,
        server: &mpsc::Sender<Command>,
    ) {
        while let Some(command) = commands.recv().await.filter(|command| *command != Command::Stop)
        {
            if self.has_server.load(Ordering::Relaxed) {
                // This fails while the server is busy with earlier commands.
                let _ = server.try_send(command);
            }
        }
    }

    /// Stops the host and the controller. A second request to stop cuts this short.
    async fn stop_services(&self, commands: &mut mpsc::Receiver<Command>) {
        let mut stop = pin!(async {
            self.host.stop().await;
            self.controller.stop().await;
        });
        tokio::select! {
            () = &mut stop => {}
            Some(Command::Stop) = commands.recv() => {}
        }
    }
}

fn describe(deployment: &Deployment, node: Option<NodeName>) -> Result<Ready> {
    let manifests = deployment.files.mesh().modules().map(|module| &module.manifest);
    let managed: Vec<_> =
        manifests.filter(|it| it.run.is_some()).map(|it| it.name.clone()).collect();
    let mut unmanaged = deployment.brokers.primary().accounts();
    unmanaged.retain(
        |it| matches!(&it.principal, Principal::Module { module, .. } if !managed.contains(module)),
    );
    let state_dir = deployment.project.state_dir();
    let is_hosted_here = |it: &AssignedModule| {
        it.manifest.run.is_some() && node.as_ref().is_some_and(|node| it.nodes.contains(node))
    };
    let shares_user = deployment.files.mesh().modules().any(is_hosted_here)
        || (node.is_some() && unmanaged.iter().any(|it| it.file.starts_with(&state_dir)));
    let url = |broker: &dyn Broker| broker.endpoint().map(|endpoint| endpoint.url.to_string());
    Ok(Ready {
        url: url(deployment.brokers.active()?)?,
        target: deployment.brokers.target().map(|target| url(&**target)).transpose()?,
        servers: deployment.bus().servers.iter().map(|member| member.client.clone()).collect(),
        node,
        managed,
        credentials: unmanaged.into_iter().map(|account| account.file).collect(),
        needs_apply: deployment.project.differs_from(&deployment.files),
        cutover: deployment.project.cutover_note(),
        shares_user,
    })
}
