//! Connects the orchestrator of `mesh-cutover` to a project's brokers, files and controller.
//!
//! Each command opens the journal, connects to both brokers in a [`Session`], runs one command of
//! the orchestrator, and closes the connections whatever the result. A command that changes
//! anything holds the journal's lock throughout, so only one runs at a time.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mesh_admin::monitor::Clients;
use mesh_control::controller::NodeState;
use mesh_core::identity::Principal;
use mesh_core::manifest::Isolation;
use mesh_core::port::{self, ClientDirectory, Connection, Operation, TransportError};
use mesh_cutover::{
    CutoverError, FileCredentials, FileJournal, Hosts, Journal, Phase, Plan, Ports, Retirement,
    Status, StorageError,
};
use mesh_sdk::CredentialProvider;
use mesh_transport_util::SystemClock;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout};

use crate::accounts::Stores;
use crate::broker::adopted::AdoptedClients;
use crate::broker::amqp::Amqp;
use crate::deployment::Deployment;
use crate::error::{Error, ErrorKind, Result, error_chain};
use crate::event::Event;
use crate::project::{BrokerKind, Project, remove};
use crate::{broker, connect, issued, status};

/// How often the controller looks for an interrupted rollback, and how long it waits after a failure.
const RESUME_INTERVAL: Duration = Duration::from_millis(250);
const RESUME_BACKOFF: Duration = Duration::from_secs(5);
/// How long a command waits for the journal while the controller may be using it.
const LOCK_TIMEOUT: Duration = Duration::from_secs(15);
/// How long an unordered rollback waits for NATS before it begins without it.
const OPEN_GRACE: Duration = Duration::from_secs(2);
/// How long it waits for the hosts. RabbitMQ keeps a late host's declaration.
const HOSTS_TIMEOUT: Duration = Duration::from_secs(20);

/// The move of a running mesh from RabbitMQ (the source) to NATS (the target).
///
/// Call [`arm`](Self::arm), [`switch`](Self::switch) and [`finish`](Self::finish) in this order. Each
/// waits for up to the project's [timeout](Project::with_timeout). If its [`Status`] is not
/// `complete`, call it again. `docs/guides/cutover.md` describes the steps.
///
/// # Errors
/// A method fails with [`Blocked`](ErrorKind::Blocked) if a precondition does not hold, and with
/// [`Refused`](ErrorKind::Refused) if it is out of order or another step is running.
#[derive(Debug)]
pub struct Cutover {
    project: Project,
    restart_only: Vec<String>,
}

impl Project {
    /// Returns the cutover from `[bus.amqp]` to the NATS server of the applied mesh file.
    #[must_use]
    pub fn cutover(&self) -> Cutover {
        Cutover { project: self.clone(), restart_only: Vec::new() }
    }
}

impl Cutover {
    /// Tells `plan` and `arm` that these users, which cannot switch live, work on NATS after a
    /// restart. Default: none.
    #[must_use]
    pub fn with_restart_only(self, users: Vec<String>) -> Self {
        Self { restart_only: users, ..self }
    }

    /// Lists the blockers, backlogs and changes in behaviour. It changes nothing.
    pub async fn plan(&self) -> Result<Plan> {
        let session = self.open(self.read_journal()).await?;
        session.close(session.orchestrator.plan().await).await
    }

    /// Returns the phase, and what the cutover is waiting for.
    pub async fn status(&self) -> Result<Status> {
        let session = self.open(self.read_journal()).await?;
        let mut status = session.close(session.orchestrator.status().await).await?;
        // AMQP does not count deliveries, but the management API does.
        if let Some(source) = &mut status.source {
            let deployment = self.project.applied_deployment()?;
            let counts = Amqp::new(&deployment)?.deliveries().await.unwrap_or_default();
            source.deliveries = counts.into_values().reduce(u64::saturating_add);
        }
        Ok(status)
    }

    /// Closes NATS for events, and writes a NATS credential beside each RabbitMQ credential. It
    /// does not wait for the modules to connect; `switch` does.
    pub async fn arm(&self) -> Result<Status> {
        // The journal is locked only once a running `apply` or rotation has ended.
        let journal = {
            let _stores = Stores::lock(&self.project, "mesh cutover arm").await?;
            self.refuse_during_rollout().await?;
            self.lock_journal().await?
        };
        let session = self.open(journal).await?;
        session.close(session.orchestrator.arm().await).await
    }

    /// A cutover freezes the mesh files, so `apply` could not complete or revert the rollout.
    async fn refuse_during_rollout(&self) -> Result<()> {
        let releases = self.project.controller().status().await.unwrap_or_default().releases;
        if self.project.cutover_phase()?.is_active() {
            return Ok(());
        }
        match releases.iter().find(|release| release.is_active) {
            Some(release) => Err(Error::refused(
                format!("cannot start a cutover during the rollout of {}", release.module),
                "wait for it with `mesh apply`, then run this command again",
            )),
            None => Ok(()),
        }
    }

    /// Moves the traffic to NATS, and proves that RabbitMQ is drained. The users in `without` may be
    /// offline.
    pub async fn switch(&self, without: &[String]) -> Result<Status> {
        let without = self.principals(without)?;
        let session = self.open(self.lock_journal().await?).await?;
        session.close(session.orchestrator.switch(&without).await).await
    }

    /// Moves the dead letters, replaces the credentials and deletes the mesh's RabbitMQ users. This
    /// cannot be undone. The backlog of the modules in `abandon` becomes dead letters.
    pub async fn finish(&self, abandon: &[String]) -> Result<Status> {
        let abandon = self.principals(abandon)?;
        let session = self.open(self.lock_journal().await?).await?;
        self.clean_up(&session, session.orchestrator.finish(&abandon).await).await
    }

    /// Finishes although RabbitMQ is permanently unreachable. The consumers that `switch` has not
    /// drained must be in `abandon`, and lose their backlog. It also works before `arm`, as soon as
    /// the applied files name a target.
    pub async fn finish_without_source(&self, abandon: &[String]) -> Result<Status> {
        let abandon = self.principals(abandon)?;
        let session = self.open(self.lock_journal().await?).await?;
        self.clean_up(&session, session.orchestrator.finish_without_source(&abandon).await).await
    }

    /// Closes the session of a `finish`. If that is complete, deletes what a rollback would need.
    async fn clean_up(
        &self,
        session: &Session,
        result: Result<Status, CutoverError>,
    ) -> Result<Status> {
        let status = session.close(result).await?;
        if status.phase == Phase::Finished {
            session.credentials.remove_backups()?;
            self.forget_source().await?;
        }
        Ok(status)
    }

    /// Returns to RabbitMQ, and keeps the order of events.
    pub async fn rollback(&self) -> Result<Status> {
        self.note_data_loss()?;
        let session = self.open(self.lock_journal().await?).await?;
        session.close(session.orchestrator.rollback().await).await
    }

    /// Returns to RabbitMQ at once, also during a switch, a rollback or an outage of NATS. Events
    /// can be reordered. If the mesh has hosts but no running controller, this briefly runs one.
    pub async fn rollback_unordered(&self) -> Result<Status> {
        self.note_data_loss()?;
        let run = async |session: Session| {
            session.close(session.orchestrator.rollback_unordered().await).await
        };
        let result = match timeout(OPEN_GRACE, self.open(self.lock_journal().await?)).await {
            Ok(session) => run(session?).await,
            // The modules must not wait until the connection to a frozen server has timed out.
            Err(_) => {
                run(self.open_on(Brokers::Source, self.lock_journal().await?).await?).await?;
                run(self.open(self.lock_journal().await?).await?).await
            }
        };
        let is_pending = self.project.cutover_phase()? == Phase::RollingBack;
        if is_pending && self.project.applied_deployment()?.has_hosts() {
            self.inform_hosts().await;
        }
        result
    }

    /// A target that has lost its events looks like one that is drained.
    fn note_data_loss(&self) -> Result<()> {
        if let Some(alarm) = status::data_loss_alarm(&self.project.applied_deployment()?) {
            self.project
                .note(format!("{}; a rollback cannot recover its unhandled events", alarm.message));
        }
        Ok(())
    }

    /// Waits until the hosts have their `.move` files. `mesh up` ends with its NATS server, so there
    /// may be no controller to declare them.
    async fn inform_hosts(&self) {
        let mut problem = String::new();
        let wait = async {
            loop {
                problem = match self.project.controller().status().await {
                    Ok(mut status) => {
                        status
                            .nodes
                            .retain(|it| it.state != NodeState::NotEnrolled && !it.is_current);
                        let names = Vec::from_iter(status.nodes.iter().map(|it| it.name.as_str()));
                        if names.is_empty() {
                            return;
                        }
                        format!("no report from {}", names.join(", "))
                    }
                    Err(error) => error.message,
                };
                sleep(RESUME_INTERVAL).await;
            }
        };
        let result = tokio::select! {
            // This fails at once if a controller is running.
            Ok(never) = Box::pin(self.project.run_controller(|_| {})) => match never {},
            result = timeout(HOSTS_TIMEOUT, wait) => result,
        };
        if result.is_err() {
            self.project.note(format!(
                "modules wait for NATS until their host has learned of the rollback ({problem}); \
                 if a host is stopped, also that of `mesh up`, start it with `mesh up --join`"
            ));
        }
    }

    /// Checks that the source has no clients at all for the period `quiet`, and then no messages,
    /// shovels or federation upstreams. It stops nothing.
    pub async fn retire(&self, quiet: Duration) -> Result<Retirement> {
        let deployment = self.project.deployment()?;
        let api = Amqp::new(&deployment)?.api;
        let disposable = broker::queues::disposable(&deployment)?;
        let clock = SystemClock::new();
        Ok(mesh_cutover::retire(&api, &clock, &disposable, quiet, self.project.timeout).await?)
    }

    /// Moves the traffic for each rollback that could not do so itself. Otherwise, ordered modules
    /// would wait after its crash, and publishers would return to a `target` that had been down.
    pub(crate) async fn resume_rollbacks(self, target: &Connection) -> Infallible {
        let dir = self.project.cutover_dir();
        loop {
            sleep(RESUME_INTERVAL).await;
            // A running command holds the lock, and reports an unreadable journal.
            if FileJournal::has_pending_rollback(&dir).unwrap_or(false)
                && target.transport().flush(port::DEFAULT_TIMEOUT).await.is_ok()
                && let Ok(journal) = FileJournal::lock(&dir)
                && let Err(error) = self.resume_rollback(journal).await
            {
                tracing::warn!(%error, "cannot resume the rollback; retrying");
                sleep(RESUME_BACKOFF).await;
            }
        }
    }

    async fn resume_rollback(&self, journal: FileJournal) -> Result<()> {
        let session = self.open(journal).await?;
        session.close(session.orchestrator.resume_rollback().await).await
    }

    fn principals(&self, names: &[String]) -> Result<BTreeSet<Principal>> {
        let files = self.project.files()?;
        names.iter().map(|name| Ok(files.user(name)?.principal().clone())).collect()
    }

    fn read_journal(&self) -> FileJournal {
        FileJournal::read_only(&self.project.cutover_dir())
    }

    async fn lock_journal(&self) -> Result<FileJournal> {
        self.project.create_state_dir()?;
        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            let error = match FileJournal::lock(&self.project.cutover_dir()) {
                Ok(journal) => return Ok(journal),
                Err(error) => error,
            };
            // The controller holds the lock briefly when it resumes a rollback.
            let may_be_controller = self.project.cutover_phase()? == Phase::RollingBack;
            if !may_be_controller || Instant::now() >= deadline {
                let hint = "`mesh cutover status` shows the progress";
                return Err(Error::refused(error_chain(&*error), hint));
            }
            sleep(RESUME_INTERVAL).await;
        }
    }

    async fn open(&self, journal: FileJournal) -> Result<Session> {
        self.open_on(Brokers::Both, journal).await
    }

    async fn open_on(&self, brokers: Brokers, journal: FileJournal) -> Result<Session> {
        let project = self.project.clone();
        let deployment = project.applied_deployment()?;
        deployment.note_unapplied_edits();
        let accounts = Amqp::new(&deployment)?.api;
        if !deployment.has_nats() {
            let hint =
                "set `listen` under `[bus]` in the mesh file, then run `mesh apply` and `mesh up`";
            return Err(Error::refused("the mesh has no NATS server to move to", hint));
        }
        let credentials = FileCredentials::new(
            &deployment.credentials_dir(),
            &project.target_credentials_dir(),
            &project.cutover_dir(),
        );
        let credentials = Arc::new(credentials.with_store(project.store_dir(BrokerKind::Nats)));

        // A step fails only if it needs a broker that is down.
        let controller =
            |broker| CredentialProvider::from_file(project.controller_credential(broker));
        let target = async {
            if brokers == Brokers::Source {
                return Err(TransportError::new(port::ErrorKind::TimedOut, Operation::Connect));
            }
            mesh_transport_nats::connect(controller(BrokerKind::Nats), Default::default()).await
        };
        let (source, target) = tokio::join!(
            mesh_transport_amqp::connect(controller(BrokerKind::Amqp), Default::default()),
            target,
        );
        // With split accounts, the modules' processes answer only in their own account.
        let requests = if target.is_ok() && deployment.bus().isolation == Isolation::Split {
            let edge = CredentialProvider::from_file(project.controller_edge_credential());
            mesh_transport_nats::connect(edge, Default::default()).await
        } else {
            target.clone()
        };
        let connections = source.iter().chain(&target).chain(&requests).cloned().collect();
        // A step that works without RabbitMQ must not wait for it a second time.
        let is_source_up =
            source.as_ref().err().is_none_or(|it| it.kind() == port::ErrorKind::Denied);
        if is_source_up && journal.is_writable() {
            deployment.refuse_if_outdated_on(BrokerKind::Amqp).await?;
        }
        let ports = Ports {
            source,
            accounts: Arc::new(accounts),
            target,
            requests,
            clients: clients(&deployment)?,
            credentials: credentials.clone(),
            journal: Arc::new(RecordingJournal {
                journal,
                source: is_source_up.then(|| deployment.clone()),
                recorded: OnceCell::new(),
            }),
            clock: Arc::new(SystemClock::new()),
        };
        // The controller may be frozen together with its server.
        let hosts = if brokers == Brokers::Both { hosts(&deployment).await } else { None };
        let orchestrator = mesh_cutover::Cutover::new(deployment.files.mesh().clone(), ports)
            .with_hosts(hosts)
            .with_restart_only(&self.principals(&self.restart_only)?)
            .with_timeout(project.timeout)
            .with_progress(move |step| project.emit(Event::Cutover(step.clone())));
        Ok(Session { orchestrator, credentials, connections })
    }

    /// Leaves the state directory as if the mesh had always been on NATS.
    async fn forget_source(&self) -> Result<()> {
        let project = &self.project;
        let _stores = Stores::lock(project, "mesh cutover finish").await?;
        // The orchestrator delivers only unencrypted credentials that replace an existing file.
        for account in project.applied_deployment()?.accounts(BrokerKind::Nats) {
            let is_delivered = issued::read(&account.file, &account, BrokerKind::Nats).is_some();
            for file in [account.encrypted_file(), account.file] {
                let name = file.file_name().unwrap_or_default();
                let waiting = project.target_credentials_dir().join(name);
                if !is_delivered && waiting.exists() {
                    issued::write(&file, &issued::read_text(&waiting)?)?;
                    project.note(format!(
                        "{} needs the new credential in {}",
                        account.name,
                        file.display()
                    ));
                }
            }
        }
        if project.applied_deployment()?.runs_nats() {
            remove(&project.restored_marker())?;
        }
        remove(&project.target_credentials_dir())?;
        remove(&project.controller_credential(BrokerKind::Amqp))?;
        remove(&project.store_dir(BrokerKind::Amqp))
    }
}

/// The brokers that a session connects to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Brokers {
    Source,
    Both,
}

/// Records a change on RabbitMQ before a step first writes the journal. A step that is refused
/// writes nothing, and so leaves the other copies of the state directory current.
#[derive(Debug)]
struct RecordingJournal {
    journal: FileJournal,
    /// `None` if RabbitMQ is unreachable.
    source: Option<Deployment>,
    recorded: OnceCell<()>,
}

impl RecordingJournal {
    async fn record_change(&self) -> Result<()> {
        let Some(deployment) = &self.source else { return Ok(()) };
        let amqp = Amqp::new(deployment)?;
        // A step that needs the management API reports its failure.
        let Ok(export) = amqp.export().await else { return Ok(()) };
        amqp.record_change(&export).await
    }
}

#[async_trait]
impl Journal for RecordingJournal {
    async fn load(&self) -> Result<Option<String>, StorageError> {
        self.journal.load().await
    }

    async fn save(&self, document: String) -> Result<(), StorageError> {
        self.recorded.get_or_try_init(|| self.record_change()).await?;
        self.journal.save(document).await
    }
}

/// The orchestrator for one step, with its connections.
struct Session {
    orchestrator: mesh_cutover::Cutover,
    credentials: Arc<FileCredentials>,
    connections: Vec<Connection>,
}

impl Session {
    async fn close<T>(&self, result: Result<T, CutoverError>) -> Result<T> {
        for connection in &self.connections {
            connect::close(connection.clone()).await;
        }
        Ok(result?)
    }
}

fn clients(deployment: &Deployment) -> Result<Arc<dyn ClientDirectory>> {
    if !deployment.runs_nats() {
        return Ok(Arc::new(AdoptedClients(deployment.clone())));
    }
    let users =
        deployment.files.composition().users().iter().filter(|it| !it.account().is_federation());
    let logins = users.map(|user| (user.name().to_owned(), user.principal().clone()));
    Ok(Arc::new(Clients::new(broker::monitors(deployment)?, logins.collect())))
}

/// Returns the controller if the cutover must wait for its nodes. A mesh without hosts needs none.
async fn hosts(deployment: &Deployment) -> Option<Arc<dyn Hosts>> {
    let controller = deployment.project.controller();
    let is_needed = deployment.has_hosts() || controller.is_running().await;
    (deployment.is_on_amqp() && is_needed).then(|| Arc::new(controller) as _)
}

impl From<CutoverError> for Error {
    fn from(error: CutoverError) -> Self {
        let (kind, hint) = match &error {
            CutoverError::OutOfOrder { .. } => {
                (ErrorKind::Refused, "`mesh cutover status` shows the next command")
            }
            CutoverError::Blocked(findings) if findings.iter().any(|it| it.code == "finished") => {
                (ErrorKind::Refused, "`mesh status` shows the mesh on NATS")
            }
            CutoverError::Blocked(_) => {
                (ErrorKind::Blocked, "resolve this, then run the command again")
            }
            CutoverError::Broker { source, .. } if source.kind() == port::ErrorKind::Denied => (
                ErrorKind::Unavailable,
                "check the login in .mesh/management.json, and run `mesh apply`",
            ),
            CutoverError::Broker { .. } => (
                ErrorKind::Unavailable,
                "check that NATS (the target) and RabbitMQ (the source) are running; to go on \
                 without NATS, see `mesh cutover rollback --unordered`, and if RabbitMQ is \
                 permanently lost, `mesh cutover finish --source-lost`",
            ),
            _ => (ErrorKind::Storage, "run `mesh cutover status`"),
        };
        Self::new(kind, error_chain(&error), hint)
    }
}
