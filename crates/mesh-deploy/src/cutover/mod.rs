//! Connects the orchestrator of `mesh-cutover` to a project's brokers, files and controller.
//!
//! Each command opens the journal, connects to both brokers in a [`Session`], runs one command of
//! the orchestrator, and closes the connections whatever the result. A command that changes
//! anything holds the journal's lock throughout, so only one runs at a time. One
//! [`Deadline`] covers the connections and the command.

pub(crate) mod target;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use mesh_control::controller::NodeState;
use mesh_core::identity::Principal;
use mesh_core::port::{self, Clock as _, Connection, Operation, TransportError};
use mesh_cutover::{
    CutoverError, FileCredentials, FileJournal, Hosts, Journal, Phase, Plan, Ports, Progress,
    Retirement, Status, StorageError, within_deadline,
};
use mesh_manifest::Isolation;
use mesh_transport_util::SystemClock;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout};

use crate::access::accounts::Stores;
use crate::broker::amqp::Amqp;
use crate::broker::context::{Context, Role};
use crate::broker::{Broker, Owner, issued};
use crate::deployment::Deployment;
use crate::error::{Error, ErrorKind, Result, error_chain};
use crate::event::Event;
use crate::project::{BrokerKind, Project, remove};

/// How often the controller looks for an interrupted rollback, and how long it waits after a failure.
const RESUME_INTERVAL: Duration = Duration::from_millis(250);
const RESUME_BACKOFF: Duration = Duration::from_secs(5);
/// How long a command waits for the journal while the controller may be using it.
const LOCK_TIMEOUT: Duration = Duration::from_secs(15);
/// How long an unordered rollback waits for NATS before it begins without it.
const OPEN_GRACE: Duration = Duration::from_secs(2);
/// How long it waits for the hosts. RabbitMQ keeps a late host's declaration.
const HOSTS_TIMEOUT: Duration = Duration::from_secs(20);
/// How long closing waits for a broker. Every request of a command has been answered or given up.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// What a command waits for, besides the steps of the orchestrator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    ConnectSource,
    ConnectTarget,
    Management,
    Controller,
    InformHosts,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ConnectSource => "connecting to RabbitMQ (the source)",
            Self::ConnectTarget => "connecting to NATS (the target)",
            Self::Management => "a request to the source broker's management API",
            Self::Controller => "a request to the controller",
            Self::InformHosts => "telling the hosts of the rollback",
        })
    }
}

/// The move of a running mesh from RabbitMQ (the source) to NATS (the target).
///
/// Call [`arm`](Self::arm), [`switch`](Self::switch) and [`finish`](Self::finish) in this order. Each
/// waits for up to the project's [timeout](Project::with_timeout). If its [`Status`] is not
/// `complete`, call it again. `docs/guides/cutover.md` describes the steps.
///
/// # Errors
/// A method fails with [`Blocked`](ErrorKind::Blocked) if a precondition does not hold or a broker
/// has not answered within the timeout, and with [`Refused`](ErrorKind::Refused) if it is out of order
/// or another step is running.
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
            let amqp = source_of(&self.project.applied_deployment()?)?;
            let management = amqp.management()?;
            let counts = session.deadline.limit(Step::Management, management.deliveries()).await;
            let counts = counts.ok().and_then(Result::ok).unwrap_or_default();
            source.deliveries = counts.into_values().reduce(u64::saturating_add);
        }
        Ok(status)
    }

    /// Closes NATS for events, and writes a NATS credential beside each RabbitMQ credential. It
    /// does not wait for the modules to connect; `switch` does. An adopted target first gets the
    /// changes that it has missed, for which this waits for its owner.
    pub async fn arm(&self) -> Result<Status> {
        // The journal is locked only once a running `apply` or rotation has ended.
        let deadline = Deadline::start(&self.project);
        let journal = {
            let mut stores = Stores::lock(&self.project, "mesh cutover arm").await?;
            deadline.limit(Step::Controller, self.refuse_during_rollout()).await??;
            let project = self.project.clone().with_timeout(deadline.remaining());
            Box::pin(target::catch_up(&project, &mut stores)).await?;
            self.lock_journal(&deadline).await?
        };
        let session = self.open_on(Reach::Both, journal, deadline).await?;
        session.close(session.orchestrator.arm().await).await
    }

    /// A cutover freezes the permissions, so `apply` could not make the removals after the rollout.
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
        let session = self.open_locked().await?;
        session.close(session.orchestrator.switch(&without).await).await
    }

    /// Moves the dead letters, replaces the credentials and deletes the mesh's RabbitMQ users. This
    /// cannot be undone. The backlog of the modules in `abandon` becomes dead letters.
    pub async fn finish(&self, abandon: &[String]) -> Result<Status> {
        let abandon = self.principals(abandon)?;
        let session = self.open_locked().await?;
        self.clean_up(&session, session.orchestrator.finish(&abandon).await).await
    }

    /// Finishes although RabbitMQ is permanently unreachable. The consumers that `switch` has not
    /// drained must be in `abandon`, and lose their backlog. It also works before `arm`, as soon as
    /// the applied files name a target.
    pub async fn finish_without_source(&self, abandon: &[String]) -> Result<Status> {
        let abandon = self.principals(abandon)?;
        let session = self.open_locked().await?;
        // A slow broker must not count as lost because the operator has chosen a short timeout.
        if session.given_up == Some(Step::ConnectSource) {
            return session
                .close(Err(CutoverError::TimedOut { step: Step::ConnectSource.to_string() }))
                .await;
        }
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
        let session = self.open_locked().await?;
        session.close(session.orchestrator.rollback().await).await
    }

    /// Returns to RabbitMQ at once, also during a switch, a rollback or an outage of NATS. Events
    /// can be reordered. If the mesh has hosts but no running controller, this briefly runs one.
    pub async fn rollback_unordered(&self) -> Result<Status> {
        self.note_data_loss()?;
        let run = async |session: Session| {
            session.close(session.orchestrator.rollback_unordered().await).await
        };
        let deadline = Deadline::start(&self.project);
        let open = async |reach| {
            self.open_on(reach, self.lock_journal(&deadline).await?, deadline.clone()).await
        };
        // The modules must not wait until the connection to a frozen server has timed out.
        let journal = self.lock_journal(&deadline).await?;
        let opened =
            timeout(OPEN_GRACE, self.open_on(Reach::Both, journal, deadline.clone())).await;
        let lacks_target = opened.is_err();
        let session = match opened {
            Ok(session) => session?,
            Err(_) => open(Reach::Source).await?,
        };
        let result = run(session).await;
        let is_pending = self.project.cutover_phase()? == Phase::RollingBack;
        if is_pending && self.project.applied_deployment()?.files.has_hosts() {
            self.inform_hosts().await;
        }
        if lacks_target && result.is_ok() { run(open(Reach::Both).await?).await } else { result }
    }

    /// A target that has lost its events looks like one that is drained.
    fn note_data_loss(&self) -> Result<()> {
        if let Some(alarm) = self.project.applied_deployment()?.brokers.data_loss_alarm() {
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
        // The service depends on this wait, so a short timeout does not end it.
        let deadline = Deadline::start(&self.project.clone().with_timeout(HOSTS_TIMEOUT));
        let result = tokio::select! {
            // This fails at once if a controller is running.
            Ok(never) = Box::pin(self.project.run_controller(|_| {})) => never,
            result = deadline.limit(Step::InformHosts, wait) => result,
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
        let source = source_of(&self.project.deployment()?)?;
        let api = source.management()?.api;
        let disposable = source.disposable_queues()?;
        let clock = SystemClock::new();
        Ok(mesh_cutover::retire(&api, &clock, &disposable, quiet, self.project.timeout).await?)
    }

    /// Moves the traffic for each rollback that could not do so itself. Otherwise, ordered modules
    /// would wait after its crash, and publishers would return to a `target` that had been down.
    pub(crate) async fn resume_rollbacks(self, target: &Connection) -> ! {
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

    async fn lock_journal(&self, deadline: &Deadline) -> Result<FileJournal> {
        self.project.create_state_dir()?;
        let deadline = Instant::now() + LOCK_TIMEOUT.min(deadline.remaining());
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

    /// Opens the session of a command that changes something. The wait for the lock is part of its
    /// timeout.
    async fn open_locked(&self) -> Result<Session> {
        let deadline = Deadline::start(&self.project);
        self.open_on(Reach::Both, self.lock_journal(&deadline).await?, deadline).await
    }

    async fn open(&self, journal: FileJournal) -> Result<Session> {
        self.open_on(Reach::Both, journal, Deadline::start(&self.project)).await
    }

    async fn open_on(
        &self,
        reach: Reach,
        journal: FileJournal,
        mut deadline: Deadline,
    ) -> Result<Session> {
        deadline.is_read_only = !journal.is_writable();
        let project = self.project.clone();
        let deployment = project.applied_deployment()?;
        deployment.note_unapplied_edits();
        let amqp = source_of(&deployment)?;
        let accounts = amqp.management()?.api;
        let Some(nats) = deployment.brokers.nats() else {
            let hint =
                "set `listen` under `[bus]` in the mesh file, then run `mesh apply` and `mesh up`";
            return Err(Error::refused("the mesh has no NATS server to move to", hint));
        };
        let credentials = Arc::new(deployment.cutover_credentials());

        // A step fails only if it needs a broker that is down.
        let controller =
            |broker| project.controller_endpoint(&project.controller_credential(broker));
        let timed_out = || TransportError::new(port::ErrorKind::TimedOut, Operation::Connect);
        let target = async {
            if reach == Reach::Source {
                return (Err(timed_out()), Err(timed_out()));
            }
            let connect = |credential| mesh_transport_nats::connect(credential, Default::default());
            let target = connect(controller(BrokerKind::Nats)).await;
            // With split accounts, the modules' processes answer only in their own account.
            let requests = if target.is_ok() && deployment.bus().isolation == Isolation::Split {
                connect(project.controller_endpoint(&project.controller_edge_credential())).await
            } else {
                target.clone()
            };
            (target, requests)
        };
        // The controller may be frozen together with its server.
        let hosts =
            async { if reach == Reach::Both { hosts(&deployment, &deadline).await } else { None } };
        let connect_source =
            || mesh_transport_amqp::connect(controller(BrokerKind::Amqp), Default::default());
        let source = async {
            match connect_source().await {
                // After a freeze, RabbitMQ closes the connections whose handshakes have timed out.
                Err(error) if error.kind() == port::ErrorKind::Disconnected => {
                    connect_source().await
                }
                result => result,
            }
        };
        let (source, target, hosts) = tokio::join!(
            deadline.limit(Step::ConnectSource, source),
            deadline.limit(Step::ConnectTarget, target),
            hosts,
        );
        let given_up = match (&source, &target) {
            (Err(_), _) => Some(Step::ConnectSource),
            (_, Err(_)) => Some(Step::ConnectTarget),
            _ => None,
        };
        let unanswered = || Err(timed_out().with_detail("no answer within the timeout"));
        let source = source.unwrap_or_else(|_| unanswered());
        let (target, requests) = target.unwrap_or_else(|_| (unanswered(), unanswered()));
        let connections = source.iter().chain(&target).chain(&requests).cloned().collect();
        // A step that works without RabbitMQ must not wait for it a second time.
        let is_source_up =
            source.as_ref().err().is_none_or(|it| it.kind() == port::ErrorKind::Denied);
        if is_source_up && journal.is_writable() {
            deadline.limit(Step::Management, <dyn Broker>::refuse_if_outdated(&amqp)).await??;
        }
        let ports = Ports {
            source,
            accounts: Arc::new(accounts),
            target,
            requests,
            clients: nats.clients()?,
            credentials: credentials.clone(),
            journal: Arc::new(RecordingJournal {
                journal,
                source: is_source_up.then_some(amqp),
                recorded: OnceCell::new(),
                deadline: deadline.clone(),
            }),
            clock: Arc::new(SystemClock::new()),
        };
        let reporter = deadline.clone();
        let orchestrator = mesh_cutover::Cutover::new(deployment.files.mesh().clone(), ports)
            .with_hosts(hosts)
            .with_restart_only(&self.principals(&self.restart_only)?)
            .with_timeout(deadline.remaining())
            .with_progress(move |step| reporter.report(step.clone()));
        let orchestrator = match nats.endpoint() {
            Ok(endpoint) => orchestrator.with_target_address(endpoint.url.to_string()),
            // A step that needs the target reports what is wrong with it.
            Err(_) => orchestrator,
        };
        Ok(Session { orchestrator, credentials, connections, deadline, given_up })
    }

    /// Leaves the state directory as if the mesh had always been on NATS.
    async fn forget_source(&self) -> Result<()> {
        let project = &self.project;
        let _stores = Stores::lock(project, "mesh cutover finish").await?;
        let deployment = project.applied_deployment()?;
        let nats = deployment.brokers.primary();
        // The orchestrator delivers only unencrypted credentials that replace an existing file.
        for account in nats.accounts() {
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
        if nats.owner() == Owner::Mesh {
            remove(&project.restored_marker())?;
        }
        remove(&project.target_credentials_dir())?;
        remove(&project.controller_credential(BrokerKind::Amqp))?;
        remove(&project.store_dir(BrokerKind::Amqp))
    }
}

/// The end of a command's timeout, and the observer of its progress.
#[derive(Debug, Clone)]
struct Deadline {
    project: Project,
    clock: Arc<SystemClock>,
    /// In the monotonic time of `clock`.
    time: Duration,
    /// Whether the command's only output is its result, so that progress becomes a note.
    is_read_only: bool,
}

impl Deadline {
    fn start(project: &Project) -> Self {
        let clock = Arc::new(SystemClock::new());
        let time = clock.monotonic().saturating_add(project.timeout);
        Self { project: project.clone(), clock, time, is_read_only: false }
    }

    fn remaining(&self) -> Duration {
        self.time.saturating_sub(self.clock.monotonic())
    }

    /// Reports `step` if `request` is slow, and gives it up at the deadline.
    async fn limit<T>(
        &self,
        step: Step,
        request: impl Future<Output = T> + Send,
    ) -> Result<T, CutoverError> {
        let report = |progress| self.report(progress);
        within_deadline(&*self.clock, self.time, step, report, Box::pin(request)).await
    }

    fn report(&self, progress: Progress) {
        if self.is_read_only {
            self.project.note(progress.message);
        } else {
            self.project.emit(Event::Cutover(progress));
        }
    }
}

/// The brokers that a session connects to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    Source,
    Both,
}

/// Records a change on RabbitMQ before a step first writes the journal. A step that is refused
/// writes nothing, and so leaves the other copies of the state directory current.
#[derive(Debug)]
struct RecordingJournal {
    journal: FileJournal,
    /// `None` if RabbitMQ is unreachable.
    source: Option<Amqp>,
    recorded: OnceCell<()>,
    deadline: Deadline,
}

impl RecordingJournal {
    async fn record_change(&self) -> Result<()> {
        let Some(source) = &self.source else { return Ok(()) };
        let management = source.management()?;
        // A step that needs the management API reports its failure.
        let Ok(Ok(export)) = self.deadline.limit(Step::Management, management.export()).await
        else {
            return Ok(());
        };
        self.deadline.limit(Step::Management, management.record_change(&export)).await?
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
    deadline: Deadline,
    /// The attempt to connect that the deadline has ended. If it ended both, that of the source.
    given_up: Option<Step>,
}

impl Session {
    async fn close<T>(&self, result: Result<T, CutoverError>) -> Result<T> {
        join_all(self.connections.iter().map(|it| it.transport().close(CLOSE_TIMEOUT))).await;
        match (result, self.given_up) {
            // The step has failed for lack of that connection.
            (Err(CutoverError::Broker { .. }), Some(step)) => {
                Err(CutoverError::TimedOut { step: step.to_string() }.into())
            }
            (result, _) => Ok(result?),
        }
    }
}

/// Returns RabbitMQ, also after the mesh has left it.
fn source_of(deployment: &Deployment) -> Result<Amqp> {
    let hint = "a mesh on RabbitMQ names it under `[bus.amqp]` in the mesh file";
    Amqp::new(Context::new(&deployment.project, &deployment.files, Role::Source))
        .ok_or_else(|| Error::refused("the mesh has no AMQP broker", hint))
}

/// Returns the controller if the cutover must wait for its nodes. A mesh without hosts needs none.
async fn hosts(deployment: &Deployment, deadline: &Deadline) -> Option<Arc<dyn Hosts>> {
    let controller = deployment.project.controller();
    let is_needed = deployment.files.has_hosts()
        || deadline.limit(Step::Controller, controller.is_running()).await.unwrap_or(true);
    (deployment.brokers.amqp().is_some() && is_needed).then(|| Arc::new(controller) as _)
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
            CutoverError::TimedOut { .. } => (
                ErrorKind::Blocked,
                "run the command again to continue, with a longer `--timeout` if the broker is slow; \
                 `mesh cutover status` says how to go on without it",
            ),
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
