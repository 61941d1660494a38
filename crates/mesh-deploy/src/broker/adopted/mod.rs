//! What the two kinds of NATS server or cluster that someone else runs have in common.
//!
//! The mesh cannot change such a server. It writes a file for the owner, and waits until the client
//! port shows that the owner has acted on it:
//!
//! | Module | Accounts | The file has | It is live once |
//! |---|---|---|---|
//! | [`mod@include`] | In the server's configuration | Entries to include | Each member has the file's revision |
//! | [`jwt`] | JWTs | Claims to issue | Each `.creds` file has those claims, and logs in |
//!
//! In both cases, [`probe`] then checks that messages pass between the accounts. [`preflight`] runs
//! before anything is written.

pub(super) mod include;
pub(super) mod jwt;
mod preflight;
mod probe;

use std::time::Duration;

use mesh_admin::genesis::{self, Alarm, AlarmKind, SkippedCheck};
use mesh_manifest::AdoptedServer;
use mesh_secrets::Endpoint;
use mesh_secrets::atomic_write;
use mesh_secrets::digest::Digest;
use mesh_server::adoption::{AccountsFile, ManagedAccounts};
use mesh_server::monitor::Monitor;
use tokio::time::{Instant, sleep};

use super::activation::Activation;
use super::context::Context;
use super::health::{ConnectionLimit, Inspection, Scope, Server, Traffic, nats_alarms};
use crate::error::{Error, ErrorKind, Result};

/// Each poll before the owner has acted puts a refused login into the server's log.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Clone)]
pub(crate) struct Adopted {
    context: Context,
    pub(super) server: AdoptedServer,
    file: AccountsFile,
}

/// How far the owner has got with the accounts file.
enum Progress {
    /// The owner's next step.
    Waiting(String),
    /// Every member that answers has the accounts.
    Done(Activation),
}

/// Saves the old accounts when it is dropped, unless they have been taken out.
struct Rollback<'a> {
    server: &'a Adopted,
    old: Option<String>,
}

impl Drop for Rollback<'_> {
    fn drop(&mut self) {
        // If this fails, `status` reports the unfinished rotation.
        let _ = self.old.as_ref().map(|old| self.server.save(old));
    }
}

impl Adopted {
    /// `default_file` is the name of the accounts file in the state directory.
    fn new(context: Context, server: AdoptedServer, default_file: &str) -> Self {
        let path = match &server.accounts {
            Some(path) => context.project.resolve(path),
            None => context.project.state_dir().join(default_file),
        };
        Self { context, server, file: AccountsFile::new(path) }
    }

    fn endpoint(&self) -> Result<Endpoint> {
        let AdoptedServer { url, servers, trust, .. } = self.server.clone();
        let users = self.context.files.composition().users().iter();
        let creds_files = users.filter_map(|user| {
            Some((user.name().to_owned(), self.creds_file(&user.display_name())?))
        });
        let endpoint = self.context.endpoint(url, self.context.trust(&trust)?);
        Ok(Endpoint { servers, creds_files: creds_files.collect(), ..endpoint })
    }

    /// Returns the absolute path of a user's `.creds` file, if the server uses JWT accounts.
    fn creds_file(&self, name: &str) -> Option<String> {
        let dir = self.context.project.resolve(self.server.creds.as_ref()?);
        let path = std::path::absolute(&dir).unwrap_or(dir).join(format!("{name}.creds"));
        Some(path.to_string_lossy().into_owned())
    }

    fn accounts(&self) -> ManagedAccounts {
        ManagedAccounts::new(self.context.bus(), self.context.files.composition().users())
    }

    fn monitor(&self) -> Option<Monitor> {
        self.server.monitor.map(Monitor::new)
    }

    /// Replaces the accounts file. Its digest lets `status` notice if someone puts an older one back.
    fn save(&self, text: &str) -> Result<()> {
        self.file.write(text)?;
        Ok(self.digest_file().write(&Digest::compute(text).to_string())?)
    }

    fn is_as_saved(&self) -> Result<bool> {
        Ok(self.digest_file().read()? == Digest::compute(self.file.read()?).to_string())
    }

    /// Tells the operator what remains when the mesh stops using this server.
    pub(super) fn leaving_note(&self) -> String {
        format!(
            "{} keeps the mesh's accounts, and no later revocation reaches it; have its owner remove \
             those in {}",
            self.server.url,
            self.file.path().display()
        )
    }

    fn digest_file(&self) -> AccountsFile {
        AccountsFile::new(self.context.project.state_dir().join("mesh-accounts.digest"))
    }

    /// Records that the server has loaded the users, after which it must have one of our revisions.
    fn record_installation(&self) -> Result<()> {
        let project = &self.context.project;
        let restored = project.is_restored().then(|| project.restored_marker());
        for marker in restored.into_iter().chain([project.installed_marker()]) {
            atomic_write::write(&marker, b"", 0o600).map_err(Error::io(&marker))?;
        }
        Ok(())
    }

    /// Awaits the `publication` of new accounts, and saves the `old` ones again if it fails or is
    /// cancelled. Otherwise the owner's next reload would activate secrets that nobody has received.
    async fn or_roll_back(
        &self,
        old: Option<String>,
        publication: impl Future<Output = Result<Activation>>,
    ) -> Result<Activation> {
        let mut rollback = Rollback { server: self, old };
        let result = publication.await;
        if result.is_ok() {
            rollback.old = None;
        } else if rollback.old.is_some() {
            self.context.project.note(
                "the accounts file has the old secrets again; a server that has loaded the new \
                 ones refuses these users until you repeat this command or it loads that file",
            );
        }
        result
    }

    /// Returns whether this is the target of a future cutover, and does not answer. Nobody uses its
    /// credentials yet, so changes need not wait for it, and `arm` brings it up to date. That does not
    /// hold for the gateways of realms, which use it from the start.
    pub(super) async fn is_away(&self) -> bool {
        let is_dispensable = self.context.is_unused() && !self.context.files.has_realms();
        is_dispensable && self.greeting().await.is_err()
    }

    /// Like [`is_away`](Self::is_away), for a plan. A new server or a new address must answer.
    async fn stays_away(&self, old: Option<&Context>) -> bool {
        old.is_some_and(|old| old.bus().adopted == self.context.bus().adopted)
            && self.is_away().await
    }

    /// Ends a change that has reached only the file of a server that [is away](Self::is_away).
    fn defer(&self) -> Activation {
        let note = "the cutover's target does not answer; `mesh cutover arm` brings it up to date";
        self.context.project.note(note);
        Activation::Live
    }

    /// Lists what no client can check on a cluster.
    pub(super) async fn unverified(&self) -> Result<Vec<String>> {
        let mut parts = Vec::new();
        if self.greeting().await?.cluster.is_some() {
            parts.extend(self.unreached_members().await?);
            let file = self.file.path().display();
            parts.push(format!("the members' route denials and `max_control_line`, as in {file}"));
        }
        Ok(parts)
    }

    /// Polls until the project's timeout, and reports each new step that the owner must take.
    async fn wait_for_owner<F>(&self, check: impl Fn() -> F) -> Result<Activation>
    where
        F: Future<Output = Result<Progress>>,
    {
        let project = &self.context.project;
        let started = Instant::now();
        let mut requested = String::new();
        loop {
            let step = match check().await {
                Ok(Progress::Done(activation)) => return Ok(activation),
                Ok(Progress::Waiting(step)) => step,
                // The owner may restart the servers instead of reloading them.
                Err(error) => error.message,
            };
            if started.elapsed() >= project.timeout {
                let message = format!(
                    "the change is not live, and any access that it removes may remain: {step}"
                );
                let hint = "repeat this command, and resolve that while it waits; --timeout sets for how long";
                return Err(Error::new(ErrorKind::NeedsReload, message, hint));
            }
            if step != requested {
                project.note(format!("waiting for the server's owner: {step}"));
                requested = step;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Only an audit awaits the checks of the `accounts` and of the `imports` between them.
    async fn inspect_servers(
        &self,
        traffic: Traffic,
        inspection: &mut Inspection,
        accounts: impl Future<Output = Result<Progress>>,
        imports: impl Future<Output = Result<Progress>>,
    ) {
        let alarms = &mut inspection.alarms;
        if traffic == Traffic::Active {
            inspection.server = self.inspect_monitor(alarms).await;
        }
        // No events depend on the idle target of a cutover.
        let kind = match traffic {
            Traffic::Active => AlarmKind::Server,
            Traffic::Idle => AlarmKind::Configuration,
        };
        let outage = |error: Error| Alarm::new(kind, error.message, error.hint);
        match (inspection.scope, traffic) {
            (Scope::Live, Traffic::Idle) => {}
            (Scope::Live, Traffic::Active) => {
                alarms.extend(self.check_one_member().await.err().map(outage));
            }
            (Scope::Audit, _) => {
                match self.audit(accounts, imports).await {
                    Ok(progress) => {
                        alarms.extend(progress.alarm(kind));
                        alarms.extend(self.check_streams().await.err().map(outage));
                    }
                    Err(error) => alarms.push(outage(error)),
                }
                // A failure to connect has just become an alarm.
                let unreached = self.unreached_members().await.unwrap_or_default();
                alarms.extend(unreached.as_deref().map(not_checked));
            }
        }
    }

    async fn audit(
        &self,
        accounts: impl Future<Output = Result<Progress>>,
        imports: impl Future<Output = Result<Progress>>,
    ) -> Result<Progress> {
        if !self.is_as_saved()? {
            return Ok(restore_file());
        }
        let accounts = accounts.await?;
        if let Progress::Done(_) = accounts
            && let waiting @ Progress::Waiting(_) = imports.await?
        {
            return Ok(waiting);
        }
        Ok(accounts)
    }

    /// Returns `None` unless the mesh file names the monitoring port.
    async fn inspect_monitor(&self, alarms: &mut Vec<Alarm>) -> Option<Server> {
        let monitor = self.server.monitor?;
        let varz = Monitor::new(monitor).varz().await;
        if let Ok(varz) = &varz {
            let limit = ConnectionLimit(varz.max_connections, "the server's `max_connections`");
            alarms.extend(nats_alarms(&Monitor::new(monitor), varz, limit).await);
        }
        let error = varz.as_ref().err().map(ToString::to_string);
        Some(Server { monitor, varz: varz.ok(), disk: None, error, reload: None, live: None })
    }

    async fn inspect_streams(&self, inspection: &Inspection) -> Result<genesis::Status> {
        let mut status = inspection.read_streams(&self.context).await?;
        let disks = SkippedCheck::Other("the disks of an adopted server".to_owned());
        status.genesis.unsupported.push(disks);
        Ok(status)
    }
}

impl Progress {
    /// Fails unless every member has the accounts.
    fn require_done(self) -> Result<()> {
        let alarm = self.alarm(AlarmKind::Server);
        alarm.map_or(Ok(()), |it| Err(Error::unavailable(it.message, it.hint)))
    }

    /// `outage` is the kind of alarm for what stops events, or soon may.
    fn alarm(self, outage: AlarmKind) -> Option<Alarm> {
        match self {
            Self::Waiting(step) => {
                let message = "the mesh's latest accounts are not live on the server";
                Some(Alarm::new(AlarmKind::Configuration, message, step))
            }
            Self::Done(activation) => activation.unconfirmed().first().map(|silent| {
                let message = format!("{silent}; it may admit revoked users");
                Alarm::new(outage, message, "ask the server's owner to check the cluster")
            }),
        }
    }
}

fn not_checked(part: &str) -> Alarm {
    Alarm::new(AlarmKind::Notice, format!("not checked: {part}"), "see docs/reference/adoption.md")
}

/// The step for an accounts file that is missing or has been replaced.
fn restore_file() -> Progress {
    Progress::Waiting("restore the accounts file with `mesh apply`".to_owned())
}
